//! Detection jobs with a tiny detector: through a failure, and under `evaluate`.

use std::fs;
use std::path::Path;
use std::process::Stdio;

use serde_json::{Value, json};
use test_support::detectors::{red_rectangle, yolov8};
use test_support::{Browser, Cluster, TIMEOUT, dlc_command, skipped, wait_until};

use crate::stall::Stall;

/// Text that would inject an HTML element into the report if it were not escaped.
const MARKUP: &str = "\"><hr id='injected'>";

/// Returns the corners of the rectangle in image `index`. Each image has a different rectangle.
fn corners(index: usize) -> [u32; 4] {
    let x = 10 * (index % 10) as u32;
    let y = 10 * (index / 10) as u32;
    [x, y, x + 60, y + 40]
}

/// Writes `yolo.onnx` and `count` images in `photos`, and starts nodes that share `photos`.
fn start_cluster(dir: &Path, nodes: usize, count: usize) -> Cluster {
    fs::write(dir.join("yolo.onnx"), yolov8()).unwrap();
    let photos = dir.join("photos");
    fs::create_dir(&photos).unwrap();
    for index in 0..count {
        red_rectangle(180, 120, corners(index)).save(photos.join(format!("{index}.png"))).unwrap();
    }
    let mut cluster = Cluster::without_models(dir);
    for number in 1..=nodes {
        let options = ["--join", "--share", photos.to_str().unwrap()];
        cluster.start_with(&format!("n{number}"), &options).unwrap();
    }
    cluster.wait_for_voters();
    cluster
}

#[test]
fn each_image_has_its_box_although_the_coordinator_is_killed() {
    const IMAGES: usize = 40;
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let mut cluster = start_cluster(dir, 3, IMAGES);
    let coordinator = cluster.wait_for_coordinator("n1");
    let survivor = if coordinator == "n1" { "n2" } else { "n1" };

    // Block the last image, so that the job cannot end before the failure.
    let stall = Stall::new([dir.join(format!("photos/{}.png", IMAGES - 1))].into_iter());
    let infer = ["infer", "yolo.onnx", "photos", "2", "--out", "boxes.jsonl"];
    let mut command = dlc_command(cluster.nodes[survivor].addr, dir, &infer);
    let command = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    wait_until("a task has the last image", TIMEOUT, || stall.is_reached());
    cluster.kill(&coordinator);
    drop(stall);
    let output = command.wait_with_output().unwrap();
    assert!(output.status.success(), "{output:?}");

    let table = fs::read_to_string(dir.join("boxes.jsonl")).unwrap();
    assert_eq!(table.lines().count(), IMAGES);
    for (index, line) in table.lines().enumerate() {
        let row: Value = serde_json::from_str(line).unwrap();
        assert_eq!(row["file"], format!("{index}.png"));
        let [found] = &row["boxes"].as_array().unwrap()[..] else { panic!("{row}") };
        assert_eq!(found["label"], "brick");
        for (side, expected) in corners(index).into_iter().enumerate() {
            let actual = found["box"][side].as_f64().unwrap();
            assert!((actual - f64::from(expected)).abs() < 2.0, "{row}");
        }
    }
}

/// Returns COCO annotations. Image 0 has its true box, image 1 has a box of another class, image 2
/// is not annotated, and image 9 is not in the dataset.
fn annotations() -> Value {
    let image = |id: u8| json!({ "id": id, "file_name": format!("val/{id}.png") });
    json!({
        "images": [image(0), image(1), image(9)],
        "categories": [{ "id": 3, "name": "brick" }, { "id": 8, "name": MARKUP }],
        "annotations": [
            { "image_id": 0, "category_id": 3, "bbox": [0, 0, 60, 40] },
            { "image_id": 1, "category_id": 8, "bbox": [10, 0, 60, 40] },
        ],
    })
}

#[test]
fn boxes_are_compared_with_annotations_and_drawn() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let cluster = start_cluster(dir, 1, 3);
    fs::write(dir.join("coco.json"), annotations().to_string()).unwrap();
    cluster.ok("n1", &["infer", "yolo.onnx", "./photos/"]);
    cluster.ok("n1", &["wait", "0"]);
    fs::write(dir.join("config.json"), "{}").unwrap();
    assert!(cluster.refused("n1", &["evaluate", "0"]).contains("--annotations"));
    let malformed = cluster.refused("n1", &["evaluate", "0", "--annotations", "config.json"]);
    assert!(malformed.contains("config.json: missing field `images`"), "{malformed}");

    let evaluate = ["evaluate", "0", "--annotations", "coco.json", "--report", "report.html"];
    let evaluation = cluster.json("n1", &evaluate);
    // The job had the default threshold.
    assert!(evaluation["map50"].is_null(), "{evaluation}");
    let brick = &evaluation["classes"][1];
    assert_eq!([&brick["precision"], &brick["recall"]], [0.5, 1.0], "{evaluation}");
    assert_eq!(["images", "missing", "unannotated"].map(|key| &evaluation[key]), [2, 1, 1]);
    assert_eq!(evaluation["unknown_labels"], json!([MARKUP]));
    let text = cluster.ok("n1", &evaluate);
    assert!(text.contains("--threshold 0") && text.contains("\"val/9.png\""), "{text}");
    let html = || fs::read_to_string(dir.join("report.html")).unwrap();
    assert!(!html().contains("<hr"));
    match Browser::open(&format!("file://{}", dir.join("report.html").display()), 390) {
        Some(mut page) => {
            page.wait_for("[...document.images].filter(image => image.naturalWidth).length === 2");
            assert_eq!(page.evaluate("document.images[0].alt"), "1.png");
            let missed = "document.querySelector('figure .box-missed rect')";
            let width = format!("{missed}.getBBox().width * {missed}.getScreenCTM().a");
            let share = page.evaluate(&format!("{width} / document.images[0].width"));
            assert!((share.as_f64().unwrap() - 1.0 / 3.0).abs() < 0.01, "{share}");
            assert_eq!(page.evaluate("document.documentElement.scrollWidth <= innerWidth"), true);
            assert!(page.console.is_empty(), "{:?}", page.console);
        }
        None => skipped("chromium is not installed"),
    }

    cluster.ok("n1", &["evaluate", "0", "--report", "report.html"]);
    assert_eq!(html().matches("<g class=\"box-detected\"").count(), 3);
}
