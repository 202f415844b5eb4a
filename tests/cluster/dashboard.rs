//! A node's read-only HTTP endpoints (`/metrics`, `/healthz`, `/api`), and the dashboard in a real
//! browser.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::Value;
use test_support::digits::{Split, write_digits};
use test_support::{Browser, Cluster, TIMEOUT, wait_until};

/// Starts the node `name` with `--http`. Returns the address that it prints, and the API token.
pub fn start(cluster: &mut Cluster, dir: &Path, name: &str, http: &str) -> (SocketAddr, String) {
    cluster.start_with(name, &["--join", "--http", http]).unwrap();
    address_and_token(dir, name)
}

/// Waits for the HTTP address that the node `name` prints, and for its API token.
pub fn address_and_token(dir: &Path, name: &str) -> (SocketAddr, String) {
    let read = |file| std::fs::read_to_string(dir.join(file)).unwrap_or_default();
    let mut found = None;
    wait_until("the node prints the address", TIMEOUT, || {
        let log = read(format!("{name}.log"));
        let token = read(format!("{name}/token"));
        let url = log.lines().find_map(|line| line.strip_prefix("dashboard ")?.split('/').nth(2));
        found = url
            .filter(|_| token.ends_with('\n'))
            .map(|addr| (addr.parse().unwrap(), token.trim().to_string()));
        found.as_ref().is_some_and(|(_, token)| !log.contains(token))
    });
    found.unwrap()
}

/// Sends `request` and returns the status and the body.
pub fn send(addr: SocketAddr, request: &str) -> (u16, String) {
    let mut stream = TcpStream::connect(addr).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.write_all(request.as_bytes()).unwrap();
    let mut response = Vec::new();
    stream.read_to_end(&mut response).unwrap();
    // The body may be an image.
    let response = String::from_utf8_lossy(&response);
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    (head[9..12].parse().unwrap(), body.into())
}

pub fn get(addr: SocketAddr, path: &str) -> (u16, String) {
    send(addr, &format!("GET {path} HTTP/1.1\r\nHost: localhost:1\r\n\r\n"))
}

/// Parses the Prometheus text format into values by series. Each metric must be declared first.
pub fn parse_metrics(page: &str) -> BTreeMap<String, f64> {
    let mut types = BTreeMap::new();
    let mut values = BTreeMap::new();
    for line in page.lines() {
        if let Some(declared) = line.strip_prefix("# TYPE ") {
            let (name, kind) = declared.split_once(' ').unwrap();
            assert_eq!(types.insert(name, kind), None, "{name} is declared twice");
        } else if !line.starts_with("# HELP ") {
            let (series, value) = line.rsplit_once(' ').unwrap();
            let name = series.split('{').next().unwrap();
            let base =
                ["_sum", "_count", "_bucket"].iter().find_map(|suffix| name.strip_suffix(suffix));
            let base = base.unwrap_or(name);
            let kind = types.get(base).unwrap_or_else(|| panic!("{name} has no type"));
            assert_eq!(*kind == "counter", name.ends_with("_total"), "{line}");
            assert_eq!(values.insert(series.into(), value.parse().unwrap()), None, "{line}");
        }
    }
    values
}

#[test]
fn the_read_only_api_matches_the_commands() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    if write_digits(&dir.join("digits"), Split::Test, 40).is_none() {
        return;
    }
    let mut cluster = Cluster::new(dir);
    let (addr, token) = start(&mut cluster, dir, "n1", "127.0.0.1:0");
    wait_until("the node is healthy", TIMEOUT, || get(addr, "/healthz").0 == 200);
    cluster.ok("n1", &["upload_data", "digits"]);
    cluster.ok("n1", &["infer", "lenet", "digits", "--out", "-"]);
    cluster.ok("n1", &["put", "digits/digit0.png", "a b/1.png"]);

    let values = || parse_metrics(&get(addr, "/metrics").1);
    // Poll, because the server caches its responses.
    for (metric, counter) in [
        ("dlc_queries_total", "images_classified"),
        ("dlc_task_duration_seconds_count", "tasks"),
        ("dlc_received_file_bytes_total", "blob_bytes_stored"),
    ] {
        wait_until(metric, TIMEOUT, || cluster.json("n1", &["stats"])[counter] == values()[metric]);
    }
    assert_eq!(values()["dlc_queries_total"], 40.0);
    assert_eq!(values()["dlc_members{state=\"alive\"}"], 1.0);

    let api = |path: &str| {
        let (status, body) = get(addr, &format!("{path}?token={token}"));
        (status, serde_json::from_str::<Value>(&body).unwrap())
    };
    assert_eq!(api("/api/ls/a%20b%2F1.png"), (200, cluster.json("n1", &["ls", "a b/1.png"])));
    let (status, state) = api("/api/status");
    assert_eq!((status, &state["coordinator"]), (200, &"n1".into()));
    wait_until("the stored bytes are shown", TIMEOUT, || {
        let store = cluster.json("n1", &["store"]);
        let files = store["files"].as_array().unwrap().iter();
        let bytes: u64 = files.map(|file| file["bytes"].as_u64().unwrap()).sum();
        api("/api/status").1["files"]["bytes"] == bytes
    });
    for (path, expected) in [
        ("/api/delete/x", 404),
        ("/api/models", 200),
        ("/api/models/remove/x", 404),
        ("/api/nothing", 404),
        ("/api/tail/x/1", 400),
        ("/x", 404),
    ] {
        assert_eq!(get(addr, path).0, expected, "{path}");
    }
    // Without a token, local users see statistics, but no file names or labels.
    cluster.ok("n1", &["upload_data", "digits/digit.png", "3"]);
    let job = cluster.json("n1", &["infer", "lenet", "digit.png", "1"])["job"].take();
    cluster.wait_for_jobs("n1", TIMEOUT);
    cluster.ok("n1", &["delete", "digit0.png"]);
    for command in
        ["ls", "store", "datasets", "job_info", "status", "why/n1", &format!("tail/{job}/9")]
    {
        let path = format!("/api/{command}");
        wait_until(&path, TIMEOUT, || api(&path).1.to_string().contains("digit"));
        let (status, body) = get(addr, &path);
        assert!(!body.contains("\"confidence\":0"), "{path}: {body}");
        assert!(
            status == 200 && !body.contains("digit") && !body.contains("\"label\":\""),
            "{path}: {body}"
        );
    }
    assert_eq!(get(addr, "/api/ls/digit1.png").0, 401);
    let foreign = "GET /api/ls HTTP/1.1\r\nHost: attacker.example\r\n\r\n";
    assert_eq!(send(addr, foreign).0, 403);
    assert_eq!(send(addr, &foreign.replace("/api/ls", "/static/api.js")).0, 403);
    for (method, status) in [("PUT", 405), ("POST", 401)] {
        let request = format!("{method} /api/leave HTTP/1.1\r\nHost: localhost\r\n\r\n");
        assert_eq!(send(addr, &request).0, status);
    }

    // Idle connections do not block other clients.
    let silent: Vec<TcpStream> = (0..200).map(|_| TcpStream::connect(addr).unwrap()).collect();
    assert_eq!(get(addr, "/healthz").0, 200);
    drop(silent);
}

#[test]
fn other_machines_need_the_token() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::without_models(dir.path());
    let (addr, token) = start(&mut cluster, dir.path(), "n1", "0.0.0.0:0");
    for (path, status) in
        [("/".into(), 401), ("/?token=x".into(), 401), (format!("/?token={token}"), 200)]
    {
        assert_eq!(get(addr, &path).0, status, "{path}");
    }
    // Assets are public, but not to other sites.
    assert_eq!(get(addr, "/static/api.js").0, 200);
    let foreign = "GET /static/api.js HTTP/1.1\r\nOrigin: http://attacker.example\r\n\r\n";
    assert_eq!(send(addr, foreign).0, 403);
    assert_eq!(get(addr, "/static/../api/status").0, 404);
    let mode = dir.path().join("n1/token").metadata().unwrap().mode();
    assert_eq!(mode & 0o007, 0);
    let bearer = format!("GET / HTTP/1.1\r\nAuthorization: Bearer {token}\r\n\r\n");
    assert_eq!(send(addr, &bearer).0, 200);

    // Health checks need no token, and the metrics token gives access only to `/metrics`.
    wait_until("the node is ready", TIMEOUT, || get(addr, "/healthz").0 == 200);
    assert_eq!([get(addr, "/livez").0, get(addr, "/metrics").0], [200, 401]);
    let metrics_token = std::fs::read_to_string(dir.path().join("n1/metrics-token")).unwrap();
    for (path, status) in [("/metrics", 200), ("/api/status", 401), ("/api/jobs", 401)] {
        assert_eq!(
            get(addr, &format!("{path}?token={}", metrics_token.trim())).0,
            status,
            "{path}"
        );
    }
}

/// Two dashboards, at phone and desktop widths, follow the cluster through jobs, a node failure and
/// the repair.
#[test]
fn the_dashboard_shows_job_progress_a_failure_and_the_repair() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    if write_digits(&dir.join("digits"), Split::Test, 100).is_none() {
        return;
    }
    let mut cluster = Cluster::new(dir);
    let (addr, _) = start(&mut cluster, dir, "n1", "127.0.0.1:0");
    wait_until("the node is healthy", TIMEOUT, || get(addr, "/healthz").0 == 200);
    let open = |width| Browser::open(&format!("http://{addr}/"), width);
    let (Some(phone), Some(desktop)) = (open(390), open(1600)) else {
        return test_support::skipped("chromium is not installed");
    };
    let mut pages = [phone, desktop];
    // Five nodes, so that a failure leaves files under-replicated.
    for name in ["n2", "n3", "n4", "n5"] {
        cluster.start(name);
    }
    cluster.wait_for_voters();
    for page in &mut pages {
        page.wait_for("document.querySelectorAll('[data-state=alive]').length === 5");
    }
    cluster.json("n1", &["train", "lenet"]);
    // The unreadable file keeps the jobs in progress, and counts as under-replicated for as long as
    // it is in the dataset.
    cluster.upload_with_unreadable("n1", "digits/digit.png", 100);
    let shows = |job, text| {
        format!("document.querySelector('.job[data-job=\"{job}\"]')?.innerText.includes('{text}')")
    };
    for job in ["0", "1"] {
        cluster.json("n1", &["infer", "lenet", "digit.png", "1"]);
        for page in &mut pages {
            page.wait_for(&format!("{} && {}", shows(job, "images/s"), shows(job, "100 of 101")));
        }
        pages[0].wait_for("/[1-9][\\d.]* images/.test(load.innerText)");
        cluster.ok("n1", &["pause", job]);
        pages[0].wait_for(&shows(job, "paused"));
    }
    cluster.kill("n3");
    cluster.wait_for_members(4);
    let says = |text| format!("document.body.innerText.includes('{text}')");
    pages[0].wait_for(&says("under-replicated"));
    // The repair has only just begun.
    assert_eq!(pages[0].evaluate("files.innerText.includes('left')"), false);
    pages[0].check_accessibility("jobs and a repair");
    for job in ["0", "1"] {
        cluster.ok("n1", &["cancel", job]);
    }
    cluster.ok("n1", &["upload_data", "digits/digit.png", "100"]);
    for page in &mut pages {
        page.wait_for("document.querySelector('[data-name=n3]').dataset.state === 'failed'");
        page.wait_for(&says("fully replicated"));
        page.wait_for("events.textContent.includes('a repair has copied')");
        page.wait_for(&says("survives the failure of any one node"));
        page.wait_for(&says("is the coordinator"));
        page.wait_for("document.querySelectorAll('.ended').length === 2");
        page.wait_for("/images in [\\d.]+ s.*accuracy \\d+\\.\\d\\d %/.test(document.querySelector('.ended').innerText)");
        assert_eq!(page.evaluate("document.documentElement.scrollWidth > innerWidth"), false);
        page.check_accessibility("at rest");
        assert!(page.console.is_empty(), "{:?}", page.console);
    }
}

#[test]
fn the_dashboard_that_is_opened_after_a_failover_has_it_in_its_chart() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    if write_digits(&dir.join("digits"), Split::Test, 20).is_none() {
        return;
    }
    let mut cluster = Cluster::with_nodes(dir, 3);
    cluster.upload_with_unreadable("n1", "digits/digit.png", 20);
    cluster.ok("n1", &["infer", "lenet", "digit.png", "1"]);
    let first = cluster.wait_for_coordinator("n1");
    let survivor = if first == "n1" { "n2" } else { "n1" };
    let (addr, _) = address_and_token(dir, survivor);
    wait_until("the node has sampled the job twice", TIMEOUT, || {
        let chart: Value = serde_json::from_str(&get(addr, "/api/rates").1).unwrap();
        chart["jobs"]["0"][1].is_object()
    });
    cluster.kill(&first);
    cluster.wait_for_members(2);
    let second = cluster.wait_for_coordinator(survivor);
    // The page sees no running job, so it can have the job's line only from the node.
    cluster.ok(survivor, &["cancel", "all"]);

    let Some(mut page) = Browser::open(&format!("http://{addr}/"), 1280) else {
        return test_support::skipped("chromium is not installed");
    };
    page.wait_for(&format!("rates.textContent.includes('{first} failed')"));
    page.wait_for(&format!("rates.textContent.includes('{second} took over')"));
    let left = |selector| format!("rates.querySelector('{selector}').getBBox().x");
    let begins_earlier = format!("{} < {}", left("[data-job]"), left(".incident line"));
    assert_eq!(page.evaluate(&begins_earlier), true);
    assert!(page.console.is_empty(), "{:?}", page.console);
}

/// JavaScript that tests whether the line of each running job ends in the upper half of the chart.
const RUNNING_JOBS_ARE_HIGH: &str = "
[...document.querySelectorAll('.job[data-job]')].map(({ dataset }) => {
    const line = rates.querySelector(`[data-job='${dataset.job}']`);
    const y = line?.getPointAtLength(line.getTotalLength()).y;
    return y > 0 && y < rates.clientHeight / 2;
}).join() === 'true,true'";

#[test]
fn the_pages_suit_a_fast_job_that_a_slow_job_holds_back() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    if write_digits(&dir.join("digits"), Split::Test, 5_000).is_none() {
        return;
    }
    let mut cluster = Cluster::new(dir);
    let digits = dir.join("digits").display().to_string();
    cluster.start_with("n1", &["--join", "--http", "127.0.0.1:0", "--share", &digits]).unwrap();
    cluster.wait_for_members(1);
    let (addr, token) = address_and_token(dir, "n1");
    let Some(mut page) = Browser::open(&format!("http://{addr}/#token={token}"), 1280) else {
        return test_support::skipped("chromium is not installed");
    };
    // The fast job runs alone first, and so leaves a far higher rate in the chart.
    cluster.ok("n1", &["infer", "lenet", &digits, "1"]);
    cluster.ok("n1", &["wait", "0"]);
    cluster.ok("n1", &["infer", "resnet50", &digits, "5"]);
    cluster.ok("n1", &["infer", "lenet", &digits, "5"]);
    page.wait_for("jobs.innerText.includes('held to the rate of job 1')");
    page.wait_for(RUNNING_JOBS_ARE_HIGH);
    page.wait_for("rates.querySelector('.band')?.getBBox().width > 0");
    for event in ["job 0 (lenet) has completed", "job 1 (resnet50) was submitted"] {
        page.wait_for(&format!("events.innerText.includes('{event}')"));
    }
    let jobs = cluster.json("n1", &["status"])["jobs"].take();
    assert!(jobs[2]["eta_s"].is_null() && jobs[1]["held_back_by"].is_null(), "{jobs}");

    page.click("[data-job='2'] a");
    page.wait_for("document.body.innerText.includes('dlc weight 2 W')");
    page.wait_for("document.body.innerText.includes('Limited by fairness')");
    assert_eq!(page.evaluate("nodes.scrollWidth > nodes.clientWidth"), false);
    page.wait_for("!!document.querySelector('.picture [src]')");
    page.evaluate("live.checked = false");
    let is_enlarged = "document.querySelector('.picture').clientHeight === innerHeight";
    for expected in [true, false] {
        page.click(".picture");
        assert_eq!(page.evaluate(is_enlarged), expected);
    }
    assert!(page.console.is_empty(), "{:?}", page.console);
}

#[test]
fn the_status_names_a_failed_coordinator_its_successor_and_the_lack_of_failover() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::with_nodes(dir.path(), 3);
    cluster.wait_for_voters();
    let first = cluster.wait_for_coordinator("n1");
    let survivor = if first == "n1" { "n2" } else { "n1" };
    wait_until("the cluster has failover", TIMEOUT, || {
        cluster.ok(survivor, &["status"]).contains("survives the failure of any one node")
    });
    cluster.kill(&first);
    cluster.wait_for_members(2);
    let second = cluster.wait_for_coordinator(survivor);
    let status = cluster.ok(survivor, &["status"]);
    assert!(
        status.contains(&format!("Failed: {first}")) && status.contains("No failover:"),
        "{status}"
    );
    let events = cluster.json(survivor, &["status"])["events"].to_string();
    assert!(events.contains(&format!("{second} is the coordinator")), "{events}");
}

/// Starts a node, and opens its dashboard with the token. Returns `None` if the test is skipped.
fn open_with_token(cluster: &mut Cluster, dir: &Path) -> Option<(Browser, SocketAddr, String)> {
    let (addr, token) = start(cluster, dir, "n1", "127.0.0.1:0");
    let Some(mut page) = Browser::open(&format!("http://{addr}/?token={token}"), 1280) else {
        test_support::skipped("chromium is not installed");
        return None;
    };
    page.wait_for("health.textContent === 'healthy' && files.innerText.includes('only one copy')");
    page.wait_for("failover.innerText.startsWith('No failover')");
    Some((page, addr, token))
}

/// The dashboard must reject a modified script, which another account on the machine could serve or
/// could have left in the browser's cache.
#[test]
fn the_dashboard_does_not_run_a_module_that_was_tampered_with() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::without_models(dir.path());
    let Some((mut page, ..)) = open_with_token(&mut cluster, dir.path()) else { return };
    let tampered = "window.isCompromised = true; export let utf8, toHex, randomBytes;";
    page.reload_with_script("*/static/bytes.js", tampered);
    assert_eq!(page.evaluate("window.isCompromised === undefined"), true);
    assert!(page.console.iter().any(|entry| entry.to_string().contains("integrity")));
}

/// Impersonates a node by answering every request with `{}`. Returns the request heads received.
fn impersonate_node(listener: TcpListener) -> Arc<Mutex<String>> {
    let received = Arc::new(Mutex::new(String::new()));
    let shared = received.clone();
    let serve = move |mut stream: TcpStream, received: Arc<Mutex<String>>| {
        let lines = BufReader::new(&stream).lines().map_while(Result::ok);
        lines
            .take_while(|line| !line.is_empty())
            .for_each(|line| *received.lock() += &(line + "\n"));
        let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Type: text/html\r\nContent-Length: 2\r\nConnection: close\r\n\r\n{}");
        let _ = stream.read(&mut [0]);
    };
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let received = shared.clone();
            std::thread::spawn(move || serve(stream, received));
        }
    });
    received
}

#[test]
fn another_account_that_takes_over_the_port_does_not_get_the_token() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::without_models(dir.path());
    let Some((mut page, addr, token)) = open_with_token(&mut cluster, dir.path()) else { return };
    let is_refused = "health.textContent.includes('does not know this token')";
    // Change the signed text, to imitate a proof that was relayed from a node on another port.
    page.evaluate(
        "crypto.subtle.sign = (algorithm, key, text) => SubtleCrypto.prototype.sign.call(
            crypto.subtle, algorithm, key,
            new TextEncoder().encode(new TextDecoder().decode(text).replace(/^\\d+/, '1')))",
    );
    page.wait_for(is_refused);
    page.evaluate("delete crypto.subtle.sign");
    page.wait_for("health.textContent === 'healthy'");

    cluster.kill("n1");
    page.wait_for("health.textContent.includes('does not respond')");
    let received = impersonate_node(TcpListener::bind(addr).unwrap());
    page.wait_for(is_refused);
    page.reload();
    let received = received.lock();
    assert!(received.contains("GET / ") && !received.contains(&token), "{received}");
}

#[test]
fn a_flood_of_different_paths_does_not_fail_the_health_checks() {
    let dir = tempfile::tempdir().unwrap();
    let _cluster = Cluster::with_nodes(dir.path(), 1);
    let (addr, _) = address_and_token(dir.path(), "n1");
    for round in 0..10 {
        for number in 0..30 {
            assert_ne!(get(addr, &format!("/api/unknown-{round}-{number}")).0, 503);
        }
        assert_eq!(get(addr, "/livez").0, 200);
    }
}
