//! `train NAME DATASET` and `infer --report` on a private node.

use std::fs;
use std::io::Cursor;
use std::ops::Range;
use std::path::Path;

use image::{ImageFormat, Rgb, RgbImage};
use serde_json::{Value, json};
use test_support::onnx::{columns, save_model};

use crate::standalone::{dlc, text};

/// Writes images for `columns.onnx` in which `column` is bright.
fn write_class(directory: &Path, column: u32, count: u8) {
    fs::create_dir_all(directory).unwrap();
    // A test image that is a copy of a training image would not count.
    let dark = if directory.iter().any(|name| name == "val") { 40 } else { 9 };
    for shade in 150..150 + count {
        let image =
            RgbImage::from_fn(4, 4, |x, _| Rgb([if x == column { shade } else { dark }; 3]));
        image.save(directory.join(format!("{shade}.png"))).unwrap();
    }
}

/// Runs `line`, and returns its standard output if `status` is 0, and otherwise its errors.
#[track_caller]
fn run(home: &Path, line: &str, status: i32) -> String {
    let output = dlc(home, &Vec::from_iter(line.split(' '))).output().unwrap();
    assert_eq!(output.status.code(), Some(status), "{line}: {output:?}");
    text(if status == 0 { &output.stdout } else { &output.stderr })
}

#[test]
fn a_probe_outlives_its_private_node_and_a_report_shows_its_accuracy() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    save_model(home.join("columns.onnx"), columns(3, 4));
    write_class(&home.join("sides/train/left"), 0, 6);
    write_class(&home.join("elsewhere"), 3, 6);
    std::os::unix::fs::symlink("../../elsewhere", home.join("sides/train/right")).unwrap();
    write_class(&home.join("sides/val/left"), 0, 3);
    // This image is mislabelled, so only the held-out accuracy is below 100 %.
    write_class(&home.join("sides/val/right"), 0, 1);
    fs::write(home.join("sides/val/broken.png"), "no image").unwrap();
    let train = "--json train mine sides --model columns.onnx";
    let trained: Value = serde_json::from_str(&run(home, train, 0)).unwrap();
    assert_eq!(trained["labels"], json!(["left", "right"]));
    assert_eq!([&trained["images"], &trained["accuracy"]], [16.0, 0.75]);

    // Training on a linear probe uses its backbone, so the new probe does not depend on the first.
    run(home, "train second sides --model mine", 0);
    let saved = fs::read_to_string(home.join(".local/share/dlc/models/second.toml")).unwrap();
    assert!(saved.contains("/columns.onnx\""), "{saved}");

    // Another release may convert the same backbone to a file with other bytes.
    let digest = saved.lines().find(|line| line.starts_with("digest = ")).unwrap();
    let earlier = saved.replace(digest, &format!("digest = \"{}\"", "0".repeat(64)));
    fs::write(home.join(".local/share/dlc/models/second.toml"), earlier).unwrap();
    assert!(run(home, "infer second sides/val/left --out -", 0).contains("150.png,left,"));

    let report = || fs::read_to_string(home.join("page.html")).unwrap();
    for out in ["rows.csv", "table/"] {
        run(home, &format!("infer mine sides/val --out {out} --report page.html"), 3);
        assert!(report().contains("75.00 % (3 of 4") && report().contains("broken.png"));
        assert_eq!(report().matches("<img ").count(), 1 + 4, "the mistake, and the sample");
        fs::remove_file(home.join("page.html")).unwrap();
    }
    run(home, "infer mine sides/val/left --task embedding --out e.jsonl --report page.html", 0);
    assert_eq!(report().matches("<img ").count(), 2 * 2 + 3 * 3, "the pairs, and the neighbors");
    assert!(!report().contains("Accuracy"));
    run(home, "infer mine sides/val/left --task raw --out r.jsonl --report page.html", 0);
    assert_eq!(report().matches("</b> [").count(), 3);
    run(home, "infer mine sides --out other.csv --report rows.csv", 1);
    assert!(!home.join("other.csv").exists(), "the refusal precedes the job");

    fs::create_dir(home.join("sides/train/corrupt")).unwrap();
    for number in 0..5 {
        fs::write(home.join(format!("sides/train/corrupt/{number}.png")), "no image").unwrap();
    }
    assert!(run(home, train, 1).contains("\"corrupt\" has 0 usable images"));
    write_class(&home.join("sides/unsorted"), 1, 5);
    assert!(run(home, train, 1).contains("mix splits and classes"));
}

/// Returns a wide PNG file that is bright only at its left or right edge, outside a center crop.
fn wide_image(side: &str, shade: u8) -> Vec<u8> {
    let bright = if side == "left" { 0..4 } else { 12..16 };
    let image =
        RgbImage::from_fn(16, 4, |x, _| Rgb([if bright.contains(&x) { shade } else { 9 }; 3]));
    let mut file = Cursor::new(Vec::new());
    image.write_to(&mut file, ImageFormat::Png).unwrap();
    file.into_inner()
}

/// Writes a WebDataset with wide images of each side in these `shades`. Only `wrong.png` is mislabelled.
fn write_shard(path: &Path, shades: Range<u8>) {
    let mut shard = tar::Builder::new(fs::File::create(path).unwrap());
    let mut add_sample = |key: &str, image: &[u8], label: &str| {
        for (extension, content) in [("png", image), ("cls", label.as_bytes())] {
            let mut header = tar::Header::new_ustar();
            header.set_size(content.len() as u64);
            shard.append_data(&mut header, format!("{key}.{extension}"), content).unwrap();
        }
    };
    for side in ["left", "right"] {
        for shade in shades.clone() {
            add_sample(&format!("{side}{shade}"), &wide_image(side, shade), side);
        }
    }
    add_sample("wrong", &wide_image("left", 200), "right");
    shard.finish().unwrap();
}

#[test]
fn a_probe_sees_the_whole_images_of_shards_and_reports_their_label_errors() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    save_model(home.join("columns.onnx"), columns(3, 4));
    fs::create_dir_all(home.join("shards/data")).unwrap();
    write_shard(&home.join("shards/data/train-0.tar"), 150..210);
    write_shard(&home.join("shards/data/test-0.tar"), 240..242);
    let train = |line: &str| -> Value {
        let line = format!("--json train {line} --model columns.onnx");
        serde_json::from_str(&run(home, &line, 0)).unwrap()
    };
    let whole = train("whole shards --report page.html");
    // The wrong test image is a copy of a training image, so it does not count.
    assert_eq!([&whole["images"], &whole["accuracy"]], [126.0, 1.0]);
    let report = fs::read_to_string(home.join("page.html")).unwrap();
    // Both wrong images are copies of `left200.png`.
    assert!(report.contains("Copies with different labels: 3 images"), "{whole}");
    for split in ["train", "test"] {
        assert!(report.contains(&format!("<img alt=\"data/{split}-0.tar/wrong.png\"")), "{split}");
    }

    // A saved probe keeps its preprocessing.
    let cropped = train("cropped shards/data/train-*.tar --keep-crop");
    assert!(cropped["accuracy"].as_f64().unwrap() < 0.6, "{cropped}");
    fs::write(home.join("left.png"), wide_image("left", 170)).unwrap();
    fs::write(home.join("right.png"), wide_image("right", 170)).unwrap();
    let rows = run(home, "infer whole ./*.png --out -", 0);
    assert!(rows.contains("left.png,left,") && rows.contains("right.png,right,"), "{rows}");
    assert!(!run(home, "models show cropped", 0).contains("resize = [4, 4]"));
}

#[test]
fn a_table_of_results_is_no_dataset_but_a_list_is() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    save_model(home.join("columns.onnx"), columns(3, 4));
    write_class(&home.join("sides/left"), 0, 5);
    write_class(&home.join("sides/right"), 3, 5);
    for table in ["table/", "rows.parquet", "rows.jsonl", "rows.csv"] {
        run(home, &format!("infer columns.onnx sides --out {table}"), 0);
        for command in [format!("infer lenet {table} --out -"), format!("train mine {table}")] {
            let error = run(home, &command, 1);
            assert!(error.contains(&format!("{table} is a table of results")), "{error}");
        }
    }

    // Beside its images, a table is a usable list. But its labels are predictions.
    fs::rename(home.join("rows.csv"), home.join("sides/rows.csv")).unwrap();
    run(home, "infer columns.onnx sides/rows.csv --out -", 0);
    for command in ["train mine sides/rows.csv", "train mine sides/rows.csv --column file"] {
        assert!(run(home, command, 1).contains("and not predictions"));
    }
    let rows = fs::read_to_string(home.join("sides/rows.csv")).unwrap();
    fs::write(home.join("sides/corrected.csv"), rows.replacen("confidence", "old", 1)).unwrap();
    run(home, "train mine sides/corrected.csv --model columns.onnx", 0);

    let mut list = String::from("file,label\n");
    for shade in 150..155 {
        list += &format!("sides/left/{shade}.png,a\nsides/right/{shade}.png,b\n");
    }
    fs::write(home.join("list.csv"), list).unwrap();
    let trained = run(home, "train listed list.csv --model columns.onnx", 0);
    assert!(trained.contains("100.00 % (10 of 10 images)"), "{trained}");
}
