//! The page of a job in a real browser, and the tokens and the images behind it.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use dlc_messages::datasets::TEMPORARY_TTL;
use serde_json::{Value, json};
use test_support::detectors::{red_rectangle, yolov8};
use test_support::onnx::{columns, save_model};
use test_support::{Browser, Cluster, TIMEOUT, skipped, wait_until};

use crate::dashboard::{get, send};
use crate::shards::{parquet_shard, png, tar_shard};
use crate::stall::Stall;

/// Text that would inject an HTML element into the page if it were not escaped.
const MARKUP: &str = "\"><hr id='injected'>";
const IMAGES: usize = 30;

/// Starts nodes with web servers. `n1` has no share, so its pages need the others for the images.
pub fn start_cluster(dir: &Path, nodes: usize) -> Cluster {
    let mut cluster = Cluster::without_models(dir);
    let photos = dir.join("photos");
    for number in 1..=nodes {
        let share = ["--share", photos.to_str().unwrap()];
        let share = if number == 1 { &[][..] } else { &share };
        let options = [&["--join", "--http", "127.0.0.1:0"], share].concat();
        cluster.start_with(&format!("n{number}"), &options).unwrap();
    }
    cluster.wait_for_voters();
    cluster
}

pub fn dashboard_url(cluster: &Cluster, node: &str) -> String {
    cluster.json(node, &["dashboard"])["url"].as_str().unwrap().into()
}

pub fn split_url(url: &str) -> (SocketAddr, String) {
    let (addr, token) = url["http://".len()..].split_once("/dashboard#token=").unwrap();
    (addr.parse().unwrap(), token.into())
}

pub fn says(text: &str) -> String {
    format!("document.body.innerText.includes({})", json!(text))
}

pub fn choose(page: &mut Browser, id: &str, value: &str) {
    page.evaluate(&format!(
        "{id}.value = {}; {id}.dispatchEvent(new Event('change'))",
        json!(value)
    ));
}

/// Returns the first page of a job's gallery. One request counts rows only for a bounded time, so
/// this asks until all are counted, as the page does.
fn counted_gallery(addr: SocketAddr, token: &str, job: usize) -> Value {
    let mut gallery = Value::Null;
    wait_until("the gallery has counted all rows", TIMEOUT, || {
        let body = get(addr, &format!("/api/jobs/{job}/gallery?token={token}")).1;
        gallery = serde_json::from_str(&body).unwrap();
        gallery["counting"] != true
    });
    gallery
}

/// Writes a detector with a malicious label, images with malicious names, and a corrupt image.
fn write_hostile_job(dir: &Path) {
    fs::write(dir.join("yolo.onnx"), yolov8()).unwrap();
    fs::write(dir.join("labels.txt"), format!("ball\n{MARKUP}")).unwrap();
    fs::create_dir(dir.join("photos")).unwrap();
    for index in 0..IMAGES as u32 {
        let image = red_rectangle(180, 120, [3 * index, 20, 3 * index + 60, 60]);
        image.save(dir.join(format!("photos/{index:02} {MARKUP}#?%.png"))).unwrap();
    }
    fs::write(dir.join(format!("photos/corrupt {MARKUP}.png")), b"\x89PNG\r\n\x1a\n").unwrap();
    red_rectangle(180, 120, [0; 4]).save(dir.join("photos/last.png")).unwrap();
}

/// JavaScript that tests whether each image is red in the middle of its box, and gray beside it.
const BOXES_FIT: &str = "
Promise.all([...document.querySelectorAll('.picture:has([src]):has(rect)')].map(async (picture) => {
    const image = picture.querySelector('img');
    await image.decode();
    const context = new OffscreenCanvas(180, 120).getContext('2d');
    context.drawImage(image, 0, 0, 180, 120);
    const { x, y, width, height } = picture.querySelector('rect').getBBox();
    const isRed = (left) => context.getImageData(left, y + height / 2, 1, 1).data[1] < 60;
    return isRed(x + width - 5) && !isRed(x + width + 5);
})).then((fits) => fits.length > 0 && fits.every(Boolean))";

#[test]
fn the_page_follows_a_detection_job_through_a_failover() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    write_hostile_job(dir);
    let mut cluster = start_cluster(dir, 4);
    let coordinator = cluster.wait_for_coordinator("n1");
    let viewed = if coordinator == "n1" { "n2" } else { "n1" };
    let url = dashboard_url(&cluster, viewed);
    let Some(mut page) = Browser::open(&url, 1280) else {
        return skipped("chromium is not installed");
    };
    // Block the last image, so that the job cannot end before it is paused.
    let stall = Stall::new([dir.join("photos/last.png")].into_iter());
    cluster.ok(viewed, &["infer", "yolo.onnx", "./photos", "1"]);
    page.wait_for("!!document.querySelector('.job a')");
    page.click(".job a");
    page.wait_for("document.querySelectorAll('[src] + svg rect').length >= 8");
    page.click("[name=pause]");
    page.wait_for(&says("paused"));
    assert_eq!(page.evaluate(BOXES_FIT), true);
    assert_eq!(page.evaluate("document.querySelector('.picture text').getBBox().width"), 0);
    assert_eq!(
        page.evaluate("document.querySelector('.tiles li').innerText.includes('<hr')"),
        true
    );

    cluster.kill(&coordinator);
    page.wait_for(&says(&format!("running without {coordinator}")));
    drop(stall);
    page.click("[name=resume]");
    page.wait_for(&says("completed"));
    for text in ["32 of 32 images", "1 failed", "Limited by", "CPU", "float32", "In all 32 rows"] {
        page.wait_for(&says(text));
    }
    choose(&mut page, "label", MARKUP);
    page.wait_for(&says("30 of 32 rows match"));
    choose(&mut page, "below", "0.5");
    page.wait_for("matches.textContent.startsWith('0 of 32 rows')");
    assert_eq!(page.evaluate("tiles.children.length"), 0);
    let table = page.download("[name=download]", &dir.join("job-0.parquet"));
    assert!(table.starts_with(b"PAR1") && table.ends_with(b"PAR1"));

    let phone = Browser::open(&format!("{url}&job=0"), 390).unwrap();
    choose(&mut page, "below", "");
    for (name, mut page) in [("desktop", page), ("phone", phone)] {
        page.wait_for("document.querySelectorAll('[src] + svg rect').length >= 4");
        assert_eq!(page.evaluate("document.getElementById('injected')"), Value::Null);
        assert_eq!(page.evaluate("document.documentElement.scrollWidth > innerWidth"), false);
        page.check_accessibility(&format!("job page, {name}"));
    }

    let (addr, _) = split_url(&url);
    let mut anonymous = Browser::open(&format!("http://{addr}/#job=0"), 1280).unwrap();
    anonymous.wait_for(&format!("{} && {}", says("need a token"), says("32 of 32 images")));
    let is_private = "!/photos|injected/.test(document.body.innerHTML) && !document.images.length";
    assert_eq!(anonymous.evaluate(is_private), true);
    anonymous.check_accessibility("job page without a token");
}

/// A pause makes all workers write their rows to parts, while the galleries read those rows.
#[test]
fn a_gallery_misses_no_row_that_moves_to_a_part() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    write_hostile_job(dir);
    let cluster = start_cluster(dir, 4);
    let servers = ["n1", "n2", "n3", "n4"].map(|node| split_url(&dashboard_url(&cluster, node)));
    let count_rows = |(addr, token): &(SocketAddr, String)| {
        counted_gallery(*addr, token, 0)["sampled"].as_u64().unwrap()
    };
    let _stall = Stall::new([dir.join("photos/last.png")].into_iter());
    cluster.ok("n1", &["infer", "yolo.onnx", "./photos", "1"]);
    // The blocked task may have other images too.
    let expected = IMAGES as u64 - 4;
    wait_until("the workers hold rows", TIMEOUT, || count_rows(&servers[0]) >= expected);

    let is_paused = AtomicBool::new(false);
    let pause = std::thread::scope(|scope| {
        for server in &servers {
            scope.spawn(|| {
                while !is_paused.load(Ordering::Relaxed) {
                    let rows = count_rows(server);
                    assert!(rows >= expected, "only {rows} rows");
                }
            });
        }
        // The command ends when the parts are stored.
        let pause = cluster.dlc("n1", &["pause", "0"]);
        is_paused.store(true, Ordering::Relaxed);
        pause
    });
    assert_eq!(pause.status, 0, "{}", pause.stderr);
}

#[test]
fn a_token_of_the_dashboard_shows_images_of_rows_but_submits_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    save_model(dir.join("net.onnx"), columns(3, 4));
    fs::create_dir(dir.join("photos")).unwrap();
    fs::write(dir.join("photos/29.png"), png(29)).unwrap();
    fs::write(dir.join("photos/list.txt"), "29.png\n").unwrap();
    fs::write(dir.join("photos/0.tar"), tar_shard(0)).unwrap();
    fs::write(dir.join("photos/0.parquet"), parquet_shard(0)).unwrap();
    let cluster = start_cluster(dir, 2);
    cluster.ok("n1", &["upload_data", "photos", "--name", "stored"]);
    let (addr, token) = split_url(&dashboard_url(&cluster, "n1"));
    let get_json = |path: &str| -> Value {
        serde_json::from_str(&get(addr, &format!("{path}?token={token}")).1).unwrap()
    };

    let datasets =
        ["./photos", "./photos/list.txt", "./photos/0.tar", "./photos/0.parquet", "stored"];
    for (job, dataset) in datasets.into_iter().enumerate() {
        cluster.ok("n1", &["--json", "infer", "net.onnx", dataset, "--task", "raw", "--out", "-"]);
        let row = counted_gallery(addr, &token, job)["rows"][0]["row"].take();
        let path = format!("/api/jobs/{job}/images/{}", row.as_str().unwrap());
        let image = get_image(addr, &format!("{path}?token={token}"));
        assert_eq!(image.get_pixel(200, 200).0, [29; 3], "{dataset}");
        assert_eq!(get(addr, &path).0, 401);
    }
    assert_eq!(get_json("/api/jobs/0/images/29.png")["code"], "not_found");

    let status = |method: &str, path: &str, token: &str| {
        let head = format!("Host: localhost\r\nAuthorization: Bearer {token}\r\nContent-Length: 0");
        send(addr, &format!("{method} {path} HTTP/1.1\r\n{head}\r\n\r\n")).0
    };
    assert_eq!(status("POST", "/api/jobs", &token), 403);
    assert_eq!(status("GET", "/api/dashboard", &token), 404);
    let (expiry, mac) = token.split_once('_').unwrap();
    let prolonged = format!("{}_{mac}", expiry.parse::<u64>().unwrap() + 1);
    let keyring = dlc_client::Keyring::load(&test_support::key_file(dir)).unwrap();
    for token in [prolonged, keyring.expiring_tokens(1_000).remove(0)] {
        assert_eq!(status("GET", "/api/jobs", &token), 401);
    }
}

/// The row of a stranger's table can name a private image, but not that image's version.
#[test]
fn the_rows_of_a_table_show_only_the_images_that_they_were_computed_from() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let at = |name: &str| dir.join(name).display().to_string();
    save_model(at("net.onnx"), columns(3, 4));
    for directory in ["photos", "tables"] {
        fs::create_dir(at(directory)).unwrap();
    }
    fs::write(at("photos/list.txt"), "0.png\n").unwrap();
    let mut cluster = Cluster::without_models(dir);
    let grants = ["--share", &at("photos"), "--writable", &at("tables")];
    cluster
        .start_with("n1", &[&["--join", "--http", "127.0.0.1:0"], &grants[..]].concat())
        .unwrap();
    cluster.wait_for_members(1);
    let write_images = |shade| {
        fs::write(at("photos/0.png"), png(shade)).unwrap();
        fs::write(at("photos/0.tar"), tar_shard(0)).unwrap();
        fs::write(at("photos/0.parquet"), parquet_shard(0)).unwrap();
    };
    let infer = |dataset: &str, table: &str, options: &[&str]| {
        let out = at(&format!("tables/{table}/"));
        let arguments = ["infer", "net.onnx", dataset, "--task", "raw", "--out", &out];
        cluster.ok("n1", &[&arguments, options].concat());
    };
    let (addr, token) = split_url(&dashboard_url(&cluster, "n1"));
    let image_status = |job: usize| {
        let row = counted_gallery(addr, &token, job)["rows"][0]["row"].take();
        get(addr, &format!("/api/jobs/{job}/images/{}?token={token}", row.as_str().unwrap())).0
    };
    write_images(1);
    let datasets = ["./photos", "./photos/list.txt", "./photos/0.tar", "./photos/0.parquet"];
    for (job, dataset) in datasets.into_iter().enumerate() {
        infer(dataset, &job.to_string(), &["--append"]);
        assert_eq!(image_status(job), 200, "{dataset}");
    }

    write_images(2);
    for (job, dataset) in datasets.into_iter().enumerate() {
        assert_eq!(image_status(job), 404, "{dataset}");
    }
    fs::write(at("photos/new.png"), png(3)).unwrap();
    infer("./photos/n*.png", "0", &["--report", "report.html"]);
    let report = fs::read_to_string(at("report.html")).unwrap();
    assert_eq!(report.matches("<figure>").count(), 2);
    assert!(report.contains("alt=\"new.png") && !report.contains("alt=\"0.png"));
}

#[test]
fn the_gallery_counts_large_rows_but_does_not_send_their_kept_values() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    save_model(dir.join("net.onnx"), columns(3, 4));
    fs::create_dir(dir.join("photos")).unwrap();
    fs::write(dir.join("photos/0.png"), png(0)).unwrap();
    let record = format!("{}\n", json!({ "path": "0.png", "note": "n".repeat(512 << 10) }));
    fs::write(dir.join("photos/list.jsonl"), record.repeat(70)).unwrap();
    let cluster = start_cluster(dir, 2);
    let infer = ["infer", "net.onnx", "./photos/list.jsonl", "--task", "classification"];
    cluster.ok("n1", &[&infer[..], &["--keep", "note"]].concat());
    cluster.ok("n1", &["wait", "0"]);
    let (addr, token) = split_url(&dashboard_url(&cluster, "n1"));
    let gallery = counted_gallery(addr, &token, 0);
    assert_eq!(gallery["sampled"], 70);
    let bytes = gallery.to_string().len();
    assert!(bytes < 100_000, "{bytes} bytes");
}

#[test]
fn true_labels_and_an_accuracy_are_shown_if_the_model_has_most_classes() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    save_model(dir.join("net.onnx"), columns(3, 2));
    fs::write(dir.join("labels.txt"), "cat\ndog").unwrap();
    // The model classifies each of these images as a cat.
    let image = image::GrayImage::from_fn(2, 2, |x, _| [if x == 0 { 255 } else { 0 }].into());
    for class in ["pets/cat", "pets/dog", "pets/fox", "zoo/cat", "zoo/elk", "zoo/fox"] {
        fs::create_dir_all(dir.join("photos").join(class)).unwrap();
        image.save(dir.join("photos").join(class).join("0.png")).unwrap();
    }
    let cluster = start_cluster(dir, 2);
    for dataset in ["./photos/pets", "./photos/zoo"] {
        cluster.ok("n1", &["infer", "net.onnx", dataset, "--out", "-"]);
    }
    assert!(cluster.json("n1", &["evaluate", "1"])["accuracy"].is_null());
    for (job, is_judged) in [(0, true), (1, false)] {
        let url = format!("{}&job={job}", dashboard_url(&cluster, "n1"));
        let Some(mut page) = Browser::open(&url, 1280) else {
            return skipped("chromium is not installed");
        };
        page.wait_for(&format!("tiles.children.length === 3 && {}", says("took ")));
        assert_eq!(page.evaluate(&says("Accuracy: 33.33 %")), is_judged);
        assert_eq!(page.evaluate(&says("true: fox")), is_judged);
        assert_eq!(page.evaluate(&says("true: cat")), false);
        page.check_accessibility("job page with true labels");
    }
}

/// JavaScript that tests whether the first pixel of each image has the shade in its file's name.
const SHADES_FIT: &str = "
Promise.all([...document.querySelectorAll('figure:has([src])')].map(async (figure) => {
    const image = figure.querySelector('img');
    await image.decode();
    const context = new OffscreenCanvas(4, 4).getContext('2d');
    context.drawImage(image, 0, 0);
    const shade = parseInt(figure.querySelector('.file').textContent);
    return Math.abs(context.getImageData(0, 0, 1, 1).data[0] - shade) < 10;
})).then((fits) => fits.every(Boolean))";

#[test]
fn the_page_of_embeddings_shows_the_images_of_nearest_neighbors() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    save_model(dir.join("net.onnx"), columns(3, 4));
    fs::create_dir(dir.join("photos")).unwrap();
    for shade in [100, 130, 160, 190, 220] {
        let image =
            image::GrayImage::from_fn(4, 4, |x, _| [if x < 2 { shade } else { 255 }].into());
        image.save(dir.join(format!("photos/{shade} {MARKUP}.png"))).unwrap();
    }
    // The page searches only 2,000 rows of this list.
    fs::write(dir.join("photos/list.txt"), format!("100 {MARKUP}.png\n").repeat(2_001)).unwrap();
    let cluster = start_cluster(dir, 2);
    for dataset in ["./photos/*.png", "./photos/list.txt"] {
        cluster.ok("n1", &["--json", "infer", "net.onnx", dataset, "--task=embedding", "--out=-"]);
    }
    let url = dashboard_url(&cluster, "n1");
    let (addr, token) = split_url(&url);
    let gallery = counted_gallery(addr, &token, 1).to_string();
    assert!(
        gallery.contains("a sample, the rows around this page, and compares 2,000 embeddings"),
        "{gallery}"
    );

    let Some(mut page) = Browser::open(&format!("{url}&job=0"), 390) else {
        return skipped("chromium is not installed");
    };
    page.wait_for(&says("all rows, and compares 5 embeddings"));
    page.wait_for("document.querySelectorAll('.neighbors [src]').length === 5 * 4");
    let shades =
        "[...tiles.firstChild.querySelectorAll('.file')].map((file) => parseInt(file.title))";
    assert_eq!(page.evaluate(shades), json!([220, 190, 160, 130]));
    assert_eq!(page.evaluate(SHADES_FIT), true);
    assert_eq!(page.evaluate("document.getElementById('injected')"), Value::Null);
    assert_eq!(page.evaluate("document.documentElement.scrollWidth > innerWidth"), false);
    page.check_accessibility("job page with neighbors");
}

fn get_image(addr: SocketAddr, path: &str) -> image::RgbImage {
    let url = format!("http://{addr}{path}");
    let curl = std::process::Command::new("curl").args(["-s", "--noproxy", "*", &url]).output();
    let jpeg = curl.unwrap().stdout;
    let image = image::load_from_memory_with_format(&jpeg, image::ImageFormat::Jpeg);
    image.unwrap_or_else(|_| panic!("{}", String::from_utf8_lossy(&jpeg))).into_rgb8()
}

/// JavaScript that expands the status that the page fetches to 100 nodes and 100 jobs.
const ENLARGE: &str = "const real = fetch; window.fetch = async (...request) => {
    const status = await (await real(...request)).json();
    const chart = { jobs: { 0: [{ age_ms: 0, rate: 400, weight: 1 }] }, marks: [] };
    if (request[0] == '/api/rates') return Response.json(chart);
    const hundred = (make) => Array.from({ length: 100 }, (_, index) => make(index));
    status.members = hundred((index) => ({
        name: `gpu-${index}`, addr: `10.0.0.${index}:7000`, state: index == 40 ? 'suspect' : 'alive',
        role: index == 0 ? 'coordinator' : index < 7 ? 'standby' : 'worker' }));
    status.jobs = hundred((job) => ({
        job, type: 'dinov2-small', dataset: `s3://photos/2026/day-${job}`, status: 'IN_PROGRESS',
        seconds: 60, count: 97 * job, total: 10000, rate_10s: 400 + job % 7, weight: 1, errors: 0,
        assigned_nodes: status.members.map((member) => member.name),
        problem: job == 77 ? 'no live node shares its directory' : null }));
    return Response.json(status);
}";

#[test]
fn the_overview_stays_short_with_a_hundred_nodes_and_jobs() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = start_cluster(dir.path(), 1);
    let (addr, _) = split_url(&dashboard_url(&cluster, "n1"));
    wait_until("the node is healthy", TIMEOUT, || get(addr, "/healthz").0 == 200);
    for width in [1280, 390] {
        let Some(mut page) = Browser::open(&format!("http://{addr}/"), width) else {
            return skipped("chromium is not installed");
        };
        page.evaluate(ENLARGE);
        page.wait_for(&format!("{} && {}", says("100 active, 1 waiting"), says("suspect: gpu-40")));
        assert_eq!(page.evaluate("document.querySelector('.job').dataset.job"), "77");
        assert_eq!(page.evaluate("document.documentElement.scrollHeight < 2 * innerHeight"), true);
        assert_eq!(page.evaluate("document.documentElement.scrollWidth > innerWidth"), false);
        page.check_accessibility(&format!("large overview, {width}"));
    }
}

#[test]
fn the_page_says_once_that_uploaded_images_have_expired() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    save_model(dir.join("net.onnx"), columns(3, 4));
    crate::custom_models::draw_bars(&dir.join("photos"));
    let cluster = start_cluster(dir, 1);
    cluster.ok("n1", &["infer", "net.onnx", "photos", "-o", "-"]);
    wait_until("the upload has expired", TEMPORARY_TTL + TIMEOUT, || {
        !cluster.ok("n1", &["ls"]).contains("dlc-temporary")
    });
    let url = cluster.json("n1", &["dashboard", "0"])["url"].take();
    let Some(mut page) = Browser::open(url.as_str().unwrap(), 1280) else {
        return skipped("chromium is not installed");
    };
    page.wait_for("document.querySelectorAll('.picture:not(:has(img))').length === 4");
    let text = page.evaluate("document.body.innerText").to_string();
    assert!(text.matches("expired").count() == 1 && !text.contains("no preview"), "{text}");
}
