//! Compares the rows and the figures on the page of a job with those of its table, in a real
//! browser.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead as _, BufReader, Cursor, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::path::Path;

use image::{GrayImage, ImageFormat};
use serde_json::{Value, json};
use test_support::detectors::{red_rectangle, yolov8};
use test_support::minio::{self, Minio, SECRET_KEY};
use test_support::namespaces::{HOST_OF_OTHER_MACHINE, in_network_namespace, on_other_machine};
use test_support::onnx::{columns, save_model};
use test_support::{Browser, Cluster, Process, skipped};

use crate::job_page::{choose, says};

const PROMPT: &str = "What is the <total>?";
const ANSWER: &str = "Total:\t9.99";
const RECEIPT: (u32, u32) = (1_240, 1_754);
const ESCAPE: u8 = 27;
const RIGHT: u8 = 39;
const ENLARGED: &str = "document.querySelector(':popover-open')";

/// A node, and the directory or the bucket that has its images.
struct Site {
    cluster: Cluster,
    minio: Option<Minio>,
    root: String,
}

impl Site {
    fn start(dir: &Path, http: &str, minio: Option<Minio>) -> Site {
        let at = |name: &str| dir.join(name).display().to_string();
        let root = if minio.is_some() { format!("s3://{}", minio::BUCKET) } else { at("images") };
        for directory in ["images", "tables"] {
            fs::create_dir(at(directory)).unwrap();
        }
        let mut cluster = Cluster::without_models(dir);
        let endpoint = format!("local=http://{}/v1", start_chat_server());
        let grants = ["--share", &root, "--writable", &at("tables"), "--endpoint", &endpoint];
        let options = [&["--join", "--http", http], &grants[..]].concat();
        let mut command = cluster.node_command("n1", &options);
        if let Some(minio) = &minio {
            minio::configure(&mut command, minio.addr, SECRET_KEY);
        }
        cluster.nodes.insert("n1".into(), Process::start(command, &dir.join("n1.log")).unwrap());
        cluster.wait_for_members(1);
        Site { cluster, minio, root }
    }

    fn put(&self, name: &str, content: &[u8]) {
        if let Some(minio) = &self.minio {
            return minio.put(name, content);
        }
        let path = Path::new(&self.root).join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }

    /// Runs the job with the id `job`, which may have error rows.
    fn infer(&self, job: u32, model: &str, dataset: &str, options: &[&str]) -> Table {
        let dataset = format!("{}/{dataset}/", self.root);
        let output = self.cluster.dlc("n1", &[&["infer", model, &dataset], options].concat());
        let printed = output.stdout + &output.stderr;
        let accuracy = printed.lines().find(|line| line.starts_with("Accuracy")).map(String::from);
        let file = format!("{job}.jsonl");
        self.cluster.dlc("n1", &["results", &job.to_string(), &file]);
        let rows = fs::read_to_string(self.cluster.dir.join(file)).expect(&printed);
        let rows = rows.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        Table { job, rows, accuracy }
    }
}

/// The rows of a job, and the accuracy that its command has printed.
struct Table {
    job: u32,
    rows: Vec<Value>,
    accuracy: Option<String>,
}

impl Table {
    /// Returns the sorted names of the rows that `passes` accepts.
    fn files(&self, passes: impl Fn(&Value) -> bool) -> Vec<String> {
        let rows = self.rows.iter().filter(|row| passes(row));
        let mut files = Vec::from_iter(rows.map(|row| row["file"].as_str().unwrap().to_string()));
        files.sort();
        files
    }

    /// Counts the labels of all rows, or of all their boxes.
    fn labels(&self) -> Value {
        let mut counts: BTreeMap<&str, u64> = BTreeMap::new();
        for row in &self.rows {
            let found = row["boxes"].as_array().map_or(std::slice::from_ref(row), Vec::as_slice);
            for label in found.iter().filter_map(|found| found["label"].as_str()) {
                *counts.entry(label).or_default() += 1;
            }
        }
        json!(counts)
    }
}

/// Starts a server that cuts off its answer to a large image, and gives [`ANSWER`] to any other.
fn start_chat_server() -> SocketAddr {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let addr = listener.local_addr().unwrap();
    std::thread::spawn(move || listener.incoming().flatten().try_for_each(answer_call));
    addr
}

fn answer_call(mut stream: TcpStream) -> std::io::Result<()> {
    let mut reader = BufReader::new(&stream);
    let head = (&mut reader).lines().map_while(Result::ok).take_while(|line| !line.is_empty());
    let length_of =
        |line: String| line.to_lowercase().strip_prefix("content-length: ")?.parse::<usize>().ok();
    let length: usize = head.filter_map(length_of).sum();
    reader.read_exact(&mut vec![0; length])?;
    let reason = if length > 20_000 { "length" } else { "stop" };
    let body =
        json!({ "choices": [{ "message": { "content": ANSWER }, "finish_reason": reason }] });
    let body = body.to_string();
    let head = "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Type: application/json";
    write!(stream, "{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len())
}

fn png(image: impl Into<image::DynamicImage>) -> Vec<u8> {
    let mut file = Cursor::new(Vec::new());
    image.into().write_to(&mut file, ImageFormat::Png).unwrap();
    file.into_inner()
}

/// Draws an image that the model classifies as `cat` for the `column` 0, and as `dog` for 1.
fn pet(column: u32) -> Vec<u8> {
    png(GrayImage::from_fn(2, 2, |x, _| [if x == column { 255 } else { 0 }].into()))
}

struct Tables {
    classifier: Table,
    repeated: Table,
    detector: Table,
    prompt: Table,
}

fn run_jobs(site: &Site) -> Tables {
    let dir = &site.cluster.dir;
    save_model(dir.join("net.onnx"), columns(3, 2));
    fs::create_dir(dir.join("detector")).unwrap();
    fs::write(dir.join("detector/yolo.onnx"), yolov8()).unwrap();
    fs::write(dir.join("labels.txt"), "cat\ndog").unwrap();
    // The directories are class numbers. 14 of the 76 images are broken, and 4 others are mistaken.
    let name = |number: u32| format!("pets/{}/{number:02}.png", number % 2);
    for number in 0..76 {
        let image = pet(if number >= 72 { (number + 1) % 2 } else { number % 2 });
        site.put(&name(number), if number < 14 { &image[..20] } else { &image });
    }
    let classifier = site.infer(0, "net.onnx", "pets", &["--also", "again=net.onnx", "--out", "-"]);
    let out = format!("{}/tables/pets/", dir.display());
    site.infer(1, "net.onnx", "pets", &["--out", &out]);
    for number in 0..2 {
        site.put(&name(number), &pet(number));
    }
    let repeated = site.infer(2, "net.onnx", "pets", &["--out", &out]);

    for number in 0..30 {
        let image = red_rectangle(180, 120, [3 * number, 20, 3 * number + 60, 60]);
        site.put(&format!("boxes/{number:02}.png"), &png(image));
    }
    let detector = site.infer(3, "detector/yolo.onnx", "boxes", &["--out", "-"]);

    site.put("scans/0.png", &pet(0));
    site.put("scans/1.png", &pet(1));
    let lines = GrayImage::from_fn(RECEIPT.0, RECEIPT.1, |x, y| [(x * y % 251) as u8].into());
    site.put("scans/receipt.png", &png(lines));
    let options = ["--endpoint", "local", "--prompt", PROMPT, "--out", "-"];
    Tables { classifier, repeated, detector, prompt: site.infer(4, "vlm", "scans", &options) }
}

fn show(page: &mut Browser, table: &Table) {
    page.evaluate(&format!(
        "location.hash = location.hash.replace(/&?job=\\d+|$/, '&job={}')",
        table.job
    ));
    let rows = format!("of {} rows, newest first", table.rows.len());
    let title = format!("document.title === 'Job {}'", table.job);
    page.wait_for(&format!("{title} && {} && {}", says(&rows), says("Nodes")));
}

/// Waits for the page to count `expected`, and then checks that paging shows just these files.
#[track_caller]
fn assert_pages_have(page: &mut Browser, expected: &[String]) {
    page.wait_for(&format!("first.max === '{}' && first.value === '1'", expected.len()));
    let mut files = Vec::new();
    loop {
        let shown = page.evaluate("[...tiles.querySelectorAll('.file')].map((file) => file.title)");
        files.extend(serde_json::from_value::<Vec<String>>(shown).unwrap());
        if page.evaluate("document.getElementById('older-rows').ariaDisabled") == "true" {
            break;
        }
        page.click("#older-rows");
        page.wait_for(&format!("first.value === '{}'", files.len() + 1));
    }
    files.sort();
    assert_eq!(files, expected);
}

/// JavaScript that returns the counts of the chart of labels.
const LABEL_COUNTS: &str = "Object.fromEntries([...labels.querySelectorAll('.name')]
    .map((name) => [name.title, name.nextSibling.value]))";

fn check_classifier(page: &mut Browser, table: &Table, accuracy: &str) {
    show(page, table);
    assert_eq!(table.accuracy.as_deref(), Some(accuracy));
    assert_eq!(page.evaluate("accuracy.textContent"), accuracy);
    assert_eq!(page.evaluate(LABEL_COUNTS), table.labels());
    assert_pages_have(page, &table.files(|_| true));

    choose(page, "label", "dog");
    assert_pages_have(page, &table.files(|row| row["label"] == "dog"));
    choose(page, "label", "");
    page.click("#mistakes");
    assert_pages_have(page, &["0/72.png", "0/74.png", "1/73.png", "1/75.png"].map(String::from));
    page.wait_for(&says("true: cat"));

    page.click("#errors");
    assert_pages_have(page, &table.files(|row| row["error"].is_string()));
    let reasons = "Object.fromEntries([...tiles.querySelectorAll('.reason')]
        .map((reason) => [reason.nextElementSibling.title, reason.textContent]))";
    for (file, reason) in page.evaluate(reasons).as_object().unwrap() {
        assert_eq!(table.files(|row| row["file"] == *file && row["error"] == *reason).len(), 1);
    }
    page.check_accessibility("errors");
}

fn check_enlarged_view(page: &mut Browser) {
    let shows = |file: &str| format!("{ENLARGED}?.querySelector('.file').title === '{file}'");
    page.click(".tile:last-child .picture");
    page.wait_for(&format!("{} && history.state?.isEnlarged", shows("06.png")));
    page.wait_for(&format!("{ENLARGED}.querySelector('text').getBBox().width > 0"));
    page.wait_for(&format!("!!{ENLARGED}.querySelector('[data-is-large]')"));
    page.check_accessibility("enlarged boxes");
    // The arrow key goes on to the next page.
    page.press("ArrowRight", RIGHT);
    page.wait_for(&shows("05.png"));
    page.press("Escape", ESCAPE);
    page.wait_for(&format!("!{ENLARGED} && !history.state"));
    assert_eq!(page.evaluate("document.activeElement.title"), "Enlarge 05.png");

    page.click(".picture");
    page.wait_for(&format!("{} && history.state?.isEnlarged", shows("05.png")));
    page.evaluate("history.back()");
    page.wait_for(&format!("!{ENLARGED} && document.title === 'Job 3'"));
}

/// Enlarges the receipt, and checks that each of its pixels can be seen.
fn check_receipt(page: &mut Browser) {
    page.click("figure:has(.reason) .picture");
    let (width, height) = RECEIPT;
    page.wait_for(&format!("{ENLARGED}?.querySelector('img').naturalHeight === {height}"));
    page.check_accessibility("enlarged receipt");
    page.click(":popover-open .zoom");
    assert_eq!(page.evaluate(&format!("{ENLARGED}.querySelector('img').clientWidth")), width);
    page.press("Escape", ESCAPE);
    page.wait_for(&format!("!{ENLARGED}"));
}

fn check_pages(url: &str, width: u32, tables: &Tables) {
    let Some(mut page) = Browser::open(url, width) else {
        return skipped("chromium is not installed");
    };
    let page = &mut page;
    show(page, &tables.classifier);
    page.wait_for("/again: (cat|dog) [\\d.]+ %/.test(tiles.textContent)");
    page.wait_for("!!document.querySelector('.picture [src]')");
    page.check_accessibility(&format!("classifier, {width}"));
    check_classifier(page, &tables.classifier, "Accuracy: 76.32 % (58 of 76 labelled images)");
    check_classifier(page, &tables.repeated, "Accuracy: 78.95 % (60 of 76 labelled images)");
    page.wait_for(&says("2 images computed, 74 unchanged · 12 error rows"));
    // The overview knows only the accuracy of the two images.
    let overview = page.evaluate("document.querySelector('.ended[data-job=\"2\"]').textContent");
    assert!(!overview.as_str().unwrap().contains("accuracy"), "{overview}");

    show(page, &tables.detector);
    assert_eq!(page.evaluate(LABEL_COUNTS), tables.detector.labels());
    check_enlarged_view(page);

    show(page, &tables.prompt);
    assert_pages_have(page, &tables.prompt.files(|_| true));
    for text in [PROMPT, ANSWER, "--max-tokens", "a server"] {
        page.wait_for(&says(text));
    }
    assert_eq!(page.evaluate("document.documentElement.scrollWidth > innerWidth"), false);
    page.check_accessibility(&format!("prompt, {width}"));
    check_receipt(page);
}

#[test]
fn pages_and_reports_have_the_rows_and_the_figures_of_their_tables() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let site = Site::start(dir, "127.0.0.1:0", None);
    let tables = run_jobs(&site);
    let url = site.cluster.json("n1", &["dashboard"])["url"].take();
    check_pages(url.as_str().unwrap(), 1280, &tables);

    let report = |job: &str, file: &str, dataset: &str| {
        site.cluster.dlc("n1", &["results", job, file]);
        let dataset = format!("{}/{dataset}", site.root);
        site.cluster.ok("n1", &["evaluate", file, "--dataset", &dataset, "--report", "page.html"]);
        fs::read_to_string(dir.join("page.html")).unwrap()
    };
    let page = report("0", "pets.parquet", "pets");
    assert_eq!(page.matches("class=\"reason\"").count(), 14);
    assert!(page.contains("<b>again:</b> cat") && page.contains("<th>Mistakes</th>"));
    for file in ["scans.csv", "scans.jsonl", "scans.parquet"] {
        assert_eq!(report("4", file, "scans").matches(&format!("</b> {ANSWER}<")).count(), 2);
    }
    let url = format!("file://{}/page.html", dir.display());
    let Some(mut page) = Browser::open(&url, 1280) else { return };
    page.wait_for(&says(PROMPT));
    check_receipt(&mut page);
}

#[test]
fn the_pages_are_the_same_with_a_bucket_and_over_https_from_another_machine() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let result = in_network_namespace(|| {
        let Some(minio) = Minio::start(&dir.join("minio"), Ipv4Addr::LOCALHOST.into()) else {
            return;
        };
        let site = Site::start(dir, "0.0.0.0:6080", Some(minio));
        let tables = run_jobs(&site);
        let token = fs::read_to_string(dir.join("n1/token")).unwrap();
        let url = format!("https://{HOST_OF_OTHER_MACHINE}:6080/?token={}", token.trim());
        on_other_machine(|| check_pages(&url, 390, &tables)).unwrap();
    });
    if let Err(reason) = result {
        skipped(&reason);
    }
}
