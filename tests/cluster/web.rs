//! The HTTP API: authentication, limits, remote access over HTTPS, and the image endpoints.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;

use serde_json::Value;
use test_support::digits::{Split, write_digits};
use test_support::namespaces::{command_in, run_in_hub};
use test_support::{Cluster, Process, TIMEOUT, executable, namespaces, wait_until, write_examples};

/// A raw `POST` request.
struct Post<'a> {
    addr: &'a str,
    /// Path and query.
    target: String,
    headers: String,
    body: &'a [u8],
}

impl Post<'_> {
    /// Sends the head and the body, without reading the response.
    fn begin(&self) -> TcpStream {
        let mut stream = TcpStream::connect(self.addr).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        let Post { target, headers, addr, .. } = self;
        let head = format!("POST {target} HTTP/1.1\r\nHost: {addr}\r\n{headers}\r\n");
        stream.write_all(head.as_bytes()).unwrap();
        stream.write_all(self.body).unwrap();
        stream
    }

    fn send(&self) -> (u16, Value) {
        let mut response = Vec::new();
        self.begin().read_to_end(&mut response).unwrap();
        let response = String::from_utf8_lossy(&response);
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        let json = serde_json::from_str(body).unwrap_or(Value::Null);
        (head[9..12].parse().unwrap(), json)
    }
}

/// Posts `body` to `target`, and returns the status code and the JSON body (or `Null`).
pub fn send(addr: &str, target: String, headers: &str, body: &[u8]) -> (u16, Value) {
    let headers = format!("Content-Length: {}\r\n{headers}", body.len());
    let post = Post { addr, target, headers, body };
    post.send()
}

#[test]
fn classifying_over_http_requires_a_token() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let Some(labels) = write_digits(&dir.join("digits"), Split::Test, 40) else {
        return;
    };
    let mut cluster = Cluster::new(dir);
    cluster.start_with("n1", &["--join", "--http", "127.0.0.1:0"]).unwrap();
    cluster.wait_for_members(1);
    let page = cluster.json("n1", &["page"]);
    let here = page["here"].as_str().unwrap().strip_prefix("http://");
    let (addr, token) = here.unwrap().split_once("/sort?token=").unwrap();
    let image = |number: usize| {
        std::fs::read(dir.join(format!("digits/digit{number}.png"))).expect("a digit")
    };
    let post = |query: &str, headers: &str, body: &[u8]| {
        let target = format!("/api/classify?model=lenet&{query}");
        send(addr, target, headers, body)
    };
    let with_token = format!("token={token}");

    // Concurrently, so that the requests are batched.
    let classify = |number: &usize| post(&with_token, "", &image(*number));
    let indices: Vec<usize> = (0..labels.len()).collect();
    let rows = std::thread::scope(|scope| {
        let threads: Vec<_> = indices.iter().map(|it| scope.spawn(|| classify(it))).collect();
        let rows = threads.into_iter().map(|it| it.join().unwrap());
        rows.collect::<Vec<_>>()
    });
    let is_correct = |((status, row), label): &(&(u16, Value), &u8)| {
        assert_eq!(*status, 200, "{row}");
        row["label"] == label.to_string()
    };
    let correct = rows.iter().zip(&labels).filter(is_correct).count();
    assert!(correct > 35, "{correct} of {}", labels.len());
    let best = post("top=3", &format!("Authorization: Bearer {token}\r\n"), &image(0)).1;
    assert_eq!(best["top"].as_array().map(Vec::len), Some(3), "{best}");

    for (query, headers, body, status) in [
        ("", "", &image(0)[..], 401),
        ("token=x", "", &image(0), 401),
        (&with_token, "Origin: http://attacker.example\r\n", &image(0), 403),
        (&with_token, "", b"no image", 400),
        (&with_token, "", b"", 400),
        (&format!("{with_token}&top=9"), "", &image(0), 400),
        (&format!("{with_token}&model=none"), "", &image(0), 404),
        (&format!("{with_token}&model=../x"), "", &image(0), 400),
    ] {
        assert_eq!(post(query, headers, body).0, status, "{query} {headers}");
    }
    let large = Post {
        addr,
        target: format!("/api/classify?{with_token}"),
        headers: "Content-Length: 10000000000\r\n".into(),
        body: &[],
    };
    assert_eq!(large.send().0, 413);
    // Stalled uploads do not block other clients.
    let slow = Post { headers: "Content-Length: 1000000\r\n".into(), ..large };
    let slow: Vec<TcpStream> = (0..400).map(|_| slow.begin()).collect();
    let (status, response) = post(&with_token, "", &image(1));
    assert_eq!(status, 200, "{response}");
    drop(slow);

    let Some(elsewhere) = page["elsewhere"].as_str() else {
        return test_support::skipped("this machine has no external address for the page");
    };
    let curl = |url: &str| {
        let args = ["--silent", "--insecure", "--output", "/dev/null", "--write-out"];
        let mut curl = Command::new("curl");
        let output = curl.args(args).args(["%{http_code}", url]).output().ok()?;
        Some(String::from_utf8_lossy(&output.stdout).into_owned())
    };
    let Some(status) = curl(elsewhere) else {
        return test_support::skipped("curl is not installed");
    };
    assert_eq!(status, "200");
    let without = elsewhere.split('?').next().unwrap();
    assert_eq!(curl(without).unwrap(), "401");
    let closed = cluster.json("n1", &["page", "off"]);
    assert_eq!(closed["elsewhere"], Value::Null);
    // Another node on this machine may have taken the port by now.
    assert_ne!(curl(elsewhere).unwrap(), "200");
    // `page off` has revoked the old token.
    assert_eq!(post(&with_token, "", &image(0)).0, 401);
    let again = cluster.json("n1", &["page"]);
    let new = again["elsewhere"].as_str().unwrap();
    assert_eq!(curl(new).unwrap(), "200");
    assert_eq!(curl(&format!("{}?{with_token}", new.split('?').next().unwrap())).unwrap(), "401");
    assert_eq!(again["fingerprint"].as_str().map(str::len), Some(95));
}

/// An option for the node on machine 1, and the host that it must then print for machine 2.
const ADVERTISED_HOSTS: [(&str, &str); 4] = [
    ("--introducer=10.77.0.2:6000", "10.77.0.2"),
    // The cluster is on this machine only.
    ("--introducer=127.0.0.1:6000", "10.77.0.2"),
    ("--advertise=10.77.0.9:70", "10.77.0.9"),
    ("--introducer=[fd77::2]:6000", "[fd77::2]"),
];

#[test]
fn other_machines_open_the_printed_addresses() {
    if !namespaces::is_in_hub() {
        let test_name = "other_machines_open_the_printed_addresses";
        return run_in_hub("addresses for other machines", test_name, 2);
    }
    if Command::new("curl").arg("-V").output().is_err() {
        return test_support::skipped("curl is not installed");
    }
    let ip = |machine: usize, arguments: &str| {
        let mut ip = command_in(machine, "ip");
        let status = ip.args(arguments.split(' ')).status().unwrap();
        assert!(status.success(), "{arguments}");
    };
    ip(1, "addr add 10.77.0.9/24 dev eth0");
    ip(1, "addr add fd77::2/64 dev eth0 nodad");
    ip(2, "addr add fd77::3/64 dev eth0 nodad");
    ip(1, "route add default via 10.77.0.254");
    for (option, expected) in ADVERTISED_HOSTS {
        let dir = tempfile::tempdir().unwrap();
        let (_node, dashboard) = start_public_node(dir.path(), option);
        let opened = page(dir.path(), &[]);
        let elsewhere = opened["elsewhere"].as_str().unwrap();
        let token = std::fs::read_to_string(dir.path().join("n1/token")).unwrap();
        let dashboard = format!("{dashboard}?token={}", token.trim());
        for url in [elsewhere, &dashboard] {
            assert!(url.starts_with(&format!("https://{expected}:")), "{option}: {url}");
            assert_eq!(namespaces::http_status(2, url), "200", "{option}: {url}");
            assert_eq!(
                namespaces::http_status(2, &url.replace("https:", "http:")),
                "403",
                "{option}: {url}"
            );
        }
        page(dir.path(), &["off"]);
        assert_eq!(namespaces::http_status(2, elsewhere), "000", "{option}: the port is closed");
    }
    ip(1, "link set eth0 down");
    let dir = tempfile::tempdir().unwrap();
    let _node = start_public_node(dir.path(), "--introducer=127.0.0.1:6000");
    assert_eq!(page(dir.path(), &[])["elsewhere"], Value::Null);
}

/// Runs `dlc --json page` on machine 1.
fn page(dir: &Path, arguments: &[&str]) -> Value {
    let mut dlc = command_in(1, executable("dlc"));
    dlc.current_dir(dir).args(["--cluster-key", "cluster.key", "--json"]).args([
        "--node",
        "127.0.0.1:7000",
        "page",
    ]);
    let output = dlc.args(arguments).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    serde_json::from_slice(&output.stdout).unwrap()
}

/// Starts a node on machine 1 that listens on all interfaces. Also returns its dashboard URL.
fn start_public_node(dir: &Path, option: &str) -> (Process, String) {
    let mut command = command_in(1, executable("node"));
    command.args(["--listen", "0.0.0.0:7000", "--http", "0.0.0.0:0", option]);
    let node = namespaces::start(command, dir, "n1");
    let mut dashboard = None;
    wait_until("the node prints the address", TIMEOUT, || {
        let log = std::fs::read_to_string(dir.join("n1.log")).unwrap();
        let mut lines = log.lines();
        dashboard = lines.find_map(|line| Some(line.strip_prefix("dashboard ")?.to_string()));
        dashboard.is_some()
    });
    (node, dashboard.unwrap())
}

/// The page can use photos that only the node can read, but no other files on its machine.
#[test]
fn a_node_serves_photos_only_from_the_allowed_directories() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let directory = dir.join("photos");
    std::fs::create_dir_all(directory.join("inner")).unwrap();
    let image = image::RgbImage::from_pixel(400, 300, image::Rgb([200, 0, 0]));
    for file in ["photos/inner/red.png", "secret.png"] {
        image.save(dir.join(file)).unwrap();
    }
    std::fs::write(directory.join("notes.txt"), "no photograph").unwrap();
    std::os::unix::fs::symlink(dir.join("secret.png"), directory.join("link.png")).unwrap();
    let mut cluster = Cluster::without_models(dir);
    let photos = directory.to_str().unwrap();
    let options = ["--join", "--http", "127.0.0.1:0", "--share", photos];
    cluster.start_with("n1", &options).unwrap();
    cluster.wait_for_members(1);
    let page = cluster.json("n1", &["page", "off"]);
    let here = page["here"].as_str().unwrap().strip_prefix("http://");
    let (addr, token) = here.unwrap().split_once("/sort?token=").unwrap();
    let request = |path: &str| {
        let target = format!("/api/photos?token={token}&path={photos}{path}");
        send(addr, target, "", b"")
    };
    let all = send(addr, format!("/api/photos?token={token}"), "", b"");
    assert_eq!(all.1["folders"], serde_json::json!([photos]));
    let (status, found) = request("");
    assert_eq!(status, 200, "{found}");
    let found = found["photographs"].as_array().unwrap();
    let files: Vec<_> = found.iter().map(|it| it["file"].as_str().unwrap()).collect();
    assert_eq!(files, [format!("{photos}/inner/red.png")]);
    for (path, status) in [
        ("/inner/red.png", 200),
        ("/notes.txt", 400),
        ("/none.png", 403),
        ("/link.png", 403),
        ("/../secret.png", 403),
        ("/..", 403),
    ] {
        assert_eq!(request(path).0, status, "{path}");
    }
    assert_eq!(send(addr, "/api/photos".into(), "", b"").0, 401);
}

/// Replays the requests of a sorter page on which a user labels two kinds of flowers.
#[test]
fn a_few_labelled_images_give_predictions_for_the_others() {
    if !test_support::root().join("models/siglip.onnx").exists() {
        return test_support::skipped("models/siglip.onnx is missing; `make models` fetches it");
    }
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::new(dir.path());
    cluster.start_with("n1", &["--join", "--http", "127.0.0.1:0"]).unwrap();
    cluster.wait_for_members(1);
    let page = cluster.json("n1", &["page", "off"]);
    let here = page["here"].as_str().unwrap().strip_prefix("http://");
    let (addr, token) = here.unwrap().split_once("/sort?token=").unwrap();
    let post = |path: &str, body: &[u8]| {
        let (status, json) = send(addr, format!("/api/{path}?token={token}"), "", body);
        (status, json)
    };
    let images = ["daisy", "tulips"].map(|kind| {
        let add = |file| {
            let (status, json) = post("examples", &std::fs::read(file).unwrap());
            assert_eq!(status, 200, "{json}");
            json["image"].as_str().unwrap().to_string()
        };
        let files = write_examples(kind, 12, &dir.path().join(kind));
        files.iter().map(add).collect::<Vec<String>>()
    });
    let [daisies, tulips] = &images;
    let train_request = |count: usize, name: Option<&str>| {
        let others = [&daisies[count..], &tulips[count..]].concat();
        let train_request = serde_json::json!({
            "labels": { "daisy": daisies[..count], "tulip": tulips[..count] },
            "images": others, "name": name,
        });
        post("train", train_request.to_string().as_bytes())
    };
    let (status, trained) = train_request(5, Some("flowers"));
    assert_eq!(status, 200, "{trained}");
    let proposals = trained["proposals"].as_array().unwrap();
    let labels = proposals.iter().map(|it| it["label"].as_str().unwrap());
    let correct = labels.enumerate().filter(|(n, label)| *label == ["daisy", "tulip"][n / 7]);
    assert!(correct.count() >= 12, "{trained}");
    let rows = cluster.ok("n1", &["classify", "--model", "flowers", "daisy"]);
    assert!(rows.matches(",daisy,").count() > rows.lines().count() / 2);

    assert_eq!(train_request(2, None).0, 200);
    for invalid in ["imagenet", "", "../x", "a b", "x.onnx", "resnet"] {
        assert_eq!(train_request(5, Some(invalid)).0, 400, "{invalid}");
    }
    assert_eq!(train_request(4, Some("flowers")).0, 409);
    let again = serde_json::json!({ "labels": { "a": daisies, "b": tulips }, "name": "flowers", "replace": true });
    assert_eq!(post("train", again.to_string().as_bytes()).0, 200);

    // Another user removes the model. The copies cached by the node and by this user must not
    // resurrect it.
    let daisy =
        std::fs::read(dir.path().join("daisy").read_dir().unwrap().next().unwrap().unwrap().path())
            .unwrap();
    let classify =
        || send(addr, format!("/api/classify?model=flowers&token={token}"), "", &daisy).0;
    assert_eq!(classify(), 200);
    let mut remove = test_support::dlc_command(
        cluster.nodes["n1"].addr,
        dir.path(),
        &["models", "remove", "flowers"],
    );
    assert!(
        remove.env("XDG_DATA_HOME", dir.path().join("other")).output().unwrap().status.success()
    );
    assert_eq!(classify(), 404);
    cluster.refused("n1", &["classify", "--model", "flowers", "daisy"]);
    assert!(!cluster.ok("n1", &["models"]).contains("flowers"));

    // HEIC is decoded in a subprocess, so a truncated file cannot harm the node.
    let heic = include_bytes!("../../data/fixtures/half-red.heic");
    let (status, truncated) = post("examples", &heic[..heic.len() / 2]);
    if truncated["code"] == "heif_unavailable" {
        assert_eq!(status, 500);
        test_support::skipped("libheif is not installed");
    } else {
        assert_eq!(status, 400, "{truncated}");
        let (status, json) = post("examples", heic);
        assert_eq!(status, 200, "{json}");
    }
    for (train_request, status) in [
        ("{}", 400),
        (r#"{"labels": {"a": ["x"]}}"#, 400),
        (r#"{"words": ["a\tb"]}"#, 400),
        (r#"{"labels": {"a\n": ["x"], "b": ["y"]}}"#, 400),
        (r#"{"labels": {"a": ["x"], "b": ["y"]}}"#, 409),
    ] {
        assert_eq!(post("train", train_request.as_bytes()).0, status, "{train_request}");
    }
}
