//! Detection, raw outputs and exact embeddings, from tiny ONNX files to rows, and edited manifests.

use std::io::Cursor;
use std::path::Path;

use image::imageops::rotate270;
use image::{ImageFormat, Rgb, RgbImage};
use serde_json::{Value, json};
use test_support::detectors::{self, DETR_FILES, red_rectangle};
use test_support::onnx::{file, floats, graph, integer, integers, node, value};
use test_support::{Cluster, forge};

/// Runs a job on the dataset `images`, and returns its rows.
#[track_caller]
fn infer(cluster: &Cluster, model: &str, options: &[&str]) -> Vec<Value> {
    let job =
        cluster.json("n1", &[&["infer", model, "images"], options].concat())["job"].to_string();
    cluster.ok("n1", &["wait", &job]);
    let rows = cluster.ok("n1", &["--json", "results", &job, "-"]);
    rows.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

fn write_model(directory: &Path, model: &[u8], files: &[(&str, &str)]) {
    std::fs::create_dir_all(directory).unwrap();
    std::fs::write(directory.join("model.onnx"), model).unwrap();
    for (name, content) in files {
        std::fs::write(directory.join(name), content).unwrap();
    }
}

/// Encodes `upright` as a rotated JPEG with an EXIF orientation, like a camera held on its side.
fn rotated_jpeg(upright: &RgbImage) -> Vec<u8> {
    let mut jpeg = Cursor::new(Vec::new());
    rotate270(upright).write_to(&mut jpeg, ImageFormat::Jpeg).unwrap();
    let mut jpeg = jpeg.into_inner();
    jpeg.splice(2..2, forge::segment(0xe1, &[b"Exif\0\0", &forge::exif(6)[..]].concat()));
    jpeg
}

#[test]
fn boxes_are_in_pixels_of_the_upright_full_size_image() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    std::fs::create_dir(dir.join("images")).unwrap();
    let expected = [(320, 160, [200, 20, 280, 60]), (640, 960, [40, 600, 240, 880])];
    let [wide, tall] =
        expected.map(|(width, height, corners)| red_rectangle(width, height, corners));
    wide.save(dir.join("images/0.png")).unwrap();
    std::fs::write(dir.join("images/1.jpg"), rotated_jpeg(&tall)).unwrap();
    red_rectangle(50, 50, [0; 4]).save(dir.join("images/2.png")).unwrap();
    write_model(&dir.join("yolo"), &detectors::yolov8(), &[]);
    write_model(&dir.join("detr"), &detectors::detr(), &DETR_FILES);
    let cluster = Cluster::with_nodes(dir, 1);
    cluster.ok("n1", &["upload_data", "images"]);
    for model in ["yolo/model.onnx", "detr/model.onnx"] {
        let rows = infer(&cluster, model, &[]);
        for (row, (width, height, corners)) in rows.iter().zip(expected) {
            assert_eq!([&row["width"], &row["height"]], [width, height], "{model}: {row}");
            let [found] = &row["boxes"].as_array().unwrap()[..] else { panic!("{model}: {row}") };
            assert_eq!(found["label"], "brick");
            let mut pairs = found["box"].as_array().unwrap().iter().zip(corners);
            let input_pixel = f64::from(width.max(height)) / 160.0;
            let is_near = |(found, corner): (&Value, u32)| {
                (found.as_f64().unwrap() - f64::from(corner)).abs() <= input_pixel
            };
            assert!(pairs.all(is_near), "{model}: {row}");
        }
        assert_eq!(rows[2]["boxes"], json!([]));
        assert_eq!(infer(&cluster, model, &["--threshold", "0.95"])[0]["boxes"], json!([]));
    }
}

/// A model with a fixed batch of 4 and a signed 8-bit input. Its outputs are the mean of each
/// channel as `color`, the red one as `age`, and the index of the largest as `channel`.
fn two_heads() -> Vec<u8> {
    let nodes = [
        node("Cast", &["x"], &["floats"], &[integer("to", 1)]),
        node(
            "ReduceMean",
            &["floats"],
            &["color"],
            &[integers("axes", &[2, 3]), integer("keepdims", 0)],
        ),
        node("MatMul", &["color", "red"], &["age"], &[]),
        node("ArgMax", &["color"], &["channel"], &[integer("axis", 1), integer("keepdims", 0)]),
    ];
    let outputs = [value("age", 1, &[4, 1]), value("color", 1, &[4, 3]), value("channel", 7, &[4])];
    let red = floats("red", &[3, 1], &[1.0, 0.0, 0.0]);
    file(graph(&nodes, &[red], &[value("x", 3, &[4, 3, 8, 8])], &outputs))
}

#[test]
fn a_model_with_several_heads_runs_as_the_options_or_an_edited_manifest_say() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    std::fs::create_dir(dir.join("images")).unwrap();
    RgbImage::from_pixel(9, 9, Rgb([131, 124, 255])).save(dir.join("images/0.png")).unwrap();
    let settings = r#"{"size": 8, "image_mean": 0.50196078, "image_std": 0.00392157}"#;
    let files = [("labels.txt", "red\ngreen\nblue"), ("preprocessor_config.json", settings)];
    write_model(&dir.join("net"), &two_heads(), &files);
    let cluster = Cluster::with_nodes(dir, 1);
    cluster.ok("n1", &["upload_data", "images"]);
    let model = "net/model.onnx";
    let error = cluster.refused("n1", &["infer", model, "images"]);
    assert!(error.contains("\"age\" [1], \"color\" [3]") && error.contains("--output"), "{error}");

    let raw = json!({
        "file": "0.png", "error": null, "age": 3.0, "color": [3.0, -4.0, 127.0], "channel": 2,
    });
    assert_eq!(infer(&cluster, model, &["--task", "raw"]), std::slice::from_ref(&raw));
    let embedding = infer(&cluster, "model", &["--task", "embedding", "--output", "color"]);
    assert_eq!(embedding[0]["embedding"], json!([3.0, -4.0, 127.0]));
    assert_eq!(infer(&cluster, model, &["--output", "color"])[0]["label"], "blue");
    assert_eq!(infer(&cluster, "model", &[]), [raw], "the other choice has its own name");

    let manifest = cluster.ok("n1", &["models", "show", "net"]);
    let edited = manifest.replace("[input]", "[input]\nbgr = true");
    std::fs::write(dir.join("net/model.toml"), &edited).unwrap();
    assert_eq!(infer(&cluster, model, &[])[0]["label"], "red", "{edited}");
}
