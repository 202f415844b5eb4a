//! `train NAME FOLDER` and `infer --report` on a private node, and the hints for what 0.2 removed.

use std::fs;
use std::path::Path;

use image::{Rgb, RgbImage};
use serde_json::{Value, json};
use test_support::onnx::columns;

use crate::standalone::{dlc, text};

/// Writes images for `columns.onnx` in which `column` is bright.
fn write_class(directory: &Path, column: u32, count: u8) {
    fs::create_dir_all(directory).unwrap();
    for shade in 150..150 + count {
        let image = RgbImage::from_fn(4, 4, |x, _| Rgb([if x == column { shade } else { 9 }; 3]));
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
    fs::write(home.join("columns.onnx"), columns(3, 4)).unwrap();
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

#[test]
fn what_was_removed_names_its_replacement() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    write_class(&home.join("photos"), 0, 1);
    let saved = home.join(".local/share/dlc/models");
    fs::create_dir_all(&saved).unwrap();
    fs::write(saved.join("pets.toml"), "name = \"pets\"\nbackbone = \"siglip\"\n").unwrap();
    for (line, status, advice) in [
        ("classify --sort-into sorted photos", 2, "dlc infer MODEL DIR"),
        ("infer lenet photos --out - --sort-into sorted", 2, "sort_photographs.py"),
        ("--node private find dog photos", 2, "search_table.py"),
        ("infer siglip photos --out -", 1, "dlc infer google/siglip-base-patch16-224"),
        ("infer pets photos --out -", 1, "train it again"),
    ] {
        let error = run(home, line, status);
        assert!(error.contains(advice), "{line}: {error}");
    }
}
