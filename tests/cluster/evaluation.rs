//! `evaluate` on real jobs, with a model whose predictions the tests choose.

use std::path::Path;
use std::process::Command;

use dlc_types::Rng;
use image::{ImageBuffer, Luma, Rgb, RgbImage};
use serde_json::json;
use test_support::onnx::{columns, save_model};
use test_support::{Browser, Cluster, TIMEOUT, skipped};

/// Text that would inject an HTML element into the report if it were not escaped.
const MARKUP: &str = "\"><hr id='injected'>";

/// A file of a dataset.
struct Example {
    file: String,
    truth: String,
    /// The index of the label that the model predicts, or `None` for a corrupt file.
    predicted: Option<u32>,
}

/// Writes `bars.onnx` with these labels, and the dataset `val` with its `labels.csv`. The model's
/// confidence falls from each example to the next, for the first hundred.
fn write_model_and_dataset(dir: &Path, labels: &[&str], examples: &[Example]) {
    let size = labels.len() as u32;
    save_model(dir.join("bars.onnx"), columns(3, size.into()));
    std::fs::write(dir.join("labels.txt"), labels.join("\n")).unwrap();
    std::fs::create_dir(dir.join("val")).unwrap();
    let mut csv = String::from("file,label\n");
    for (index, Example { file, truth, predicted }) in examples.iter().enumerate() {
        let path = dir.join("val").join(file);
        let shade = 255 - (index % 100) as u8;
        let pixel = |x, _| Rgb([if Some(x) == *predicted { shade } else { 9 }; 3]);
        RgbImage::from_fn(size, size, pixel).save(&path).unwrap();
        if predicted.is_none() {
            std::fs::write(&path, &std::fs::read(&path).unwrap()[..40]).unwrap();
        }
        csv += &format!("\"{}\",\"{}\"\n", file.replace('"', "\"\""), truth.replace('"', "\"\""));
    }
    std::fs::write(dir.join("val/labels.csv"), csv).unwrap();
}

fn run_job(cluster: &Cluster, dataset: &str) {
    cluster.ok("n1", &["infer", "bars.onnx", dataset, "16"]);
    cluster.wait_for_jobs("n1", TIMEOUT);
}

/// Writes the report of `job`, and returns how many of its mistakes have an image.
fn count_thumbnails(cluster: &Cluster, job: &str) -> usize {
    cluster.ok("n1", &["evaluate", job, "--report", "report.html"]);
    let html = std::fs::read_to_string(cluster.dir.join("report.html")).unwrap();
    let (mistakes, sample) = html.split_once("Sample of the results").unwrap();
    let (sample, errors) = sample.split_once("1 error row<").unwrap();
    assert_eq!([mistakes, sample, errors].map(|part| part.matches("<figure>").count()), [4, 7, 1]);
    assert!(!html.contains("<hr"), "{html}");
    mistakes.matches("<img").count()
}

fn write_pets(dir: &Path) {
    let example = |file: &str, truth: &str, predicted| Example {
        file: format!("{file}.png"),
        truth: truth.into(),
        predicted,
    };
    let examples = [
        example("right", "cat", Some(0)),
        example("foreign", "cat", Some(3)),
        example("corrupt", "cat", None),
        example("misspelled", "Dog", Some(1)),
        example(MARKUP, MARKUP, Some(0)),
        example("markup", MARKUP, Some(2)),
        example("wrong", "cat", Some(2)),
        example("unlabelled", "", Some(0)),
    ];
    write_model_and_dataset(dir, &["cat", "dog", MARKUP, "bird"], &examples);
}

#[test]
fn a_job_is_evaluated_even_after_its_dataset_is_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    write_pets(dir);
    let cluster = Cluster::with_nodes(dir, 1);
    cluster.ok("n1", &["upload_data", "val"]);
    run_job(&cluster, "val");
    let evaluation = cluster.json("n1", &["evaluate", "0"]);
    assert_eq!([&evaluation["correct"], &evaluation["labelled"]], [2, 7], "{evaluation}");
    assert_eq!(evaluation["confusion"], json!([[1, 0, 1, 0], [0, 0, 0, 1], [1, 0, 1, 2]]));
    let cat = json!({
        "label": "cat", "support": 4, "precision": 0.5, "recall": 0.25,
        "predicted": 2, "errors": 1,
    });
    assert_eq!(evaluation["classes"][2], cat);
    assert_eq!(evaluation["unknown_labels"], json!(["Dog"]));
    assert_eq!(evaluation["mistakes"][0]["file"], "foreign.png");
    let text = cluster.ok("n1", &["evaluate", "0"]);
    for expected in ["28.57 % (2 of 7 labelled images)", "\"Dog\" (did you mean \"dog\"?)"] {
        assert!(text.contains(expected), "{text}");
    }

    assert_eq!(count_thumbnails(&cluster, "0"), 4);
    match Browser::open(&format!("file://{}", dir.join("report.html").display()), 390) {
        Some(mut page) => {
            page.wait_for("[...document.images].filter(it => it.naturalWidth).length === 4 + 7");
            assert_eq!(page.evaluate("document.documentElement.scrollWidth <= innerWidth"), true);
            assert!(page.console.is_empty(), "{:?}", page.console);
        }
        None => skipped("chromium is not installed"),
    }
    cluster.refused("n1", &["evaluate", "0", "--report", "val/right.png"]);

    cluster.ok("n1", &["delete", "--dataset", "val"]);
    assert_eq!(cluster.json("n1", &["evaluate", "0"]), evaluation);
    assert_eq!(count_thumbnails(&cluster, "0"), 0);

    cluster.ok("n1", &["put", "val/right.png", "loose0.png"]);
    run_job(&cluster, "loose.png");
    let error = cluster.refused("n1", &["evaluate", "1"]);
    assert!(error.contains("labels.csv"), "{error}");
}

#[test]
fn the_report_reads_images_from_a_share() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    write_pets(dir);
    let share = dir.join("val").display().to_string();
    let mut cluster = Cluster::new(dir);
    cluster.start_with("n1", &["--join", "--share", &share]).unwrap();
    cluster.wait_for_members(1);
    run_job(&cluster, &share);
    std::fs::remove_file(dir.join("val/wrong.png")).unwrap();
    assert_eq!(count_thumbnails(&cluster, "0"), 3);
}

/// Starts a node, and writes `tables/val/` for the dataset `val`, which has four correct images.
fn start_with_table(dir: &Path) -> Cluster {
    let example = |number: u32| Example {
        file: format!("{number}.png"),
        truth: "cat".into(),
        predicted: Some(0),
    };
    write_model_and_dataset(dir, &["cat", "dog"], &Vec::from_iter((0..4).map(example)));
    let [share, tables] = ["val", "tables"].map(|name| dir.join(name).display().to_string());
    std::fs::create_dir(&tables).unwrap();
    let mut cluster = Cluster::without_models(dir);
    cluster.start_with("n1", &["--join", "--share", &share, "--writable", &tables]).unwrap();
    cluster.wait_for_members(1);
    cluster.ok("n1", &["infer", "bars.onnx", "val", "--out", "tables/val/"]);
    cluster
}

#[test]
fn only_the_parts_of_a_complete_manifest_are_evaluated() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = start_with_table(dir.path());
    let table = dir.path().join("tables/val");
    let manifest = std::fs::read(table.join("_manifest.json")).unwrap();
    let manifest: serde_json::Value = serde_json::from_slice(&manifest).unwrap();
    let part = manifest["parts"][0]["name"].as_str().unwrap();
    let evaluate = ["evaluate", "tables/val/", "--dataset", "val"];

    std::fs::copy(table.join(part), table.join("surplus.parquet")).unwrap();
    assert_eq!(cluster.json("n1", &evaluate)["labelled"], 4);

    std::fs::remove_file(table.join(part)).unwrap();
    let refusal = cluster.refused("n1", &evaluate);
    assert!(refusal.contains(part) && refusal.contains("restore"), "{refusal}");

    std::fs::rename(table.join("surplus.parquet"), table.join(part)).unwrap();
    std::fs::remove_file(table.join("_manifest.json")).unwrap();
    let text = cluster.ok("n1", &evaluate);
    assert!(text.contains("4 of 4") && text.contains("no _manifest.json"), "{text}");
}

#[test]
fn each_reader_warns_of_vanished_inputs_unless_the_table_has_append() {
    const WARNING: &str = "The table has 1 result whose input has vanished";
    let dir = tempfile::tempdir().unwrap();
    let cluster = start_with_table(dir.path());
    std::fs::remove_file(dir.path().join("val/3.png")).unwrap();
    for (job, option) in [(1, ""), (2, " --append")] {
        let is_expected = option.is_empty();
        let infer = format!("infer bars.onnx val --out tables/val/{option}");
        let summary = cluster.json("n1", &Vec::from_iter(infer.split(' ')));
        assert_eq!(summary["accuracy"].is_null(), is_expected);
        for line in [
            format!("evaluate {job} --report {job}.html"),
            "evaluate tables/val/ --dataset val".into(),
            "evaluate tables/val/ --report table.html".into(),
            format!("results {job} {job}.parquet"),
            format!("get {job}.csv {job}.csv"),
            format!("tail {job} 1"),
        ] {
            let output = cluster.dlc("n1", &Vec::from_iter(format!("--json {line}").split(' ')));
            assert_eq!(output.status, 0, "{line}: {output:?}");
            assert_eq!(output.stderr.contains(WARNING), is_expected, "{line}: {output:?}");
        }
        let report = std::fs::read_to_string(dir.path().join(format!("{job}.html"))).unwrap();
        assert_eq!(report.contains(WARNING), is_expected);
    }
}

#[test]
fn absent_files_foreign_labels_and_twelve_bit_images_are_reported() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    write_pets(dir);
    std::fs::remove_file(dir.join("val/wrong.png")).unwrap();
    std::fs::create_dir_all(dir.join("scans/monday")).unwrap();
    let scan = ImageBuffer::from_pixel(4, 4, Luma([4_000u16]));
    for name in ["1.png", "2.tif"] {
        scan.save(dir.join("scans/monday").join(name)).unwrap();
    }
    let share = dir.display().to_string();
    let mut cluster = Cluster::new(dir);
    cluster.start_with("n1", &["--join", "--share", &format!("{share}/val")]).unwrap();
    cluster.wait_for_members(1);
    for dataset in ["val", "scans"] {
        cluster.ok("n1", &["upload_data", dataset]);
    }
    for (job, dataset) in [("0", "val"), ("1", &format!("{share}/val"))] {
        run_job(&cluster, dataset);
        assert_eq!(cluster.json("n1", &["evaluate", job])["missing"], 1);
        assert!(cluster.ok("n1", &["evaluate", job]).contains("1 of the 7 labelled files"));
    }

    cluster.ok("n1", &["infer", "bars.onnx", "scans"]);
    let notices = cluster.dlc("n1", &["wait", "2"]).stderr;
    let evaluation = cluster.json("n1", &["evaluate", "2"]);
    assert!(evaluation["accuracy"].is_null(), "{evaluation}");
    assert_eq!(evaluation["unknown_labels"], json!(["monday"]));
    let jobs = cluster.json("n1", &["job_info"]).to_string();
    assert_eq!(jobs.matches("\"accuracy\":null").count(), 1, "{jobs}");
    assert!(
        ["2 error rows", "16-bit", "monday/"].iter().all(|text| notices.contains(text)),
        "{notices}"
    );
}

/// Compares the metrics with scikit-learn's, for a model whose labels only partly overlap with the
/// true classes.
#[test]
fn the_metrics_match_scikit_learn() {
    let python = test_support::Reference::Data.program("python");
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let labels = ["2", "10", "ant", "Bee", "élan", "never predicted", "x", "y", "bird"];
    let truths = ["2", "10", "ant", "Bee", "élan", "never predicted", "Ant", ""];
    let mut rng = Rng::new(1);
    let mut draw = |count: usize| (rng.next_f32() * count as f32) as usize;
    let examples = (0..1000).map(|index| {
        let truth = draw(truths.len());
        let predicted = if draw(2) == 0 { truth } else { draw(labels.len()) };
        let predicted = (labels[predicted] != "never predicted").then_some(predicted as u32);
        Example { file: format!("{index}.png"), truth: truths[truth].into(), predicted }
    });
    write_model_and_dataset(dir, &labels, &examples.collect::<Vec<_>>());
    let cluster = Cluster::with_nodes(dir, 1);
    cluster.ok("n1", &["upload_data", "val"]);
    run_job(&cluster, "val");
    cluster.ok("n1", &["get", "0.csv", "rows.csv"]);
    let evaluation = cluster.ok("n1", &["--json", "evaluate", "0"]);
    std::fs::write(dir.join("evaluation.json"), evaluation).unwrap();
    let script = test_support::root().join("tests/reference/evaluation.py");
    let files = ["val/labels.csv", "rows.csv", "evaluation.json"].map(|name| dir.join(name));
    assert!(Command::new(python).arg(script).args(files).status().unwrap().success());
}
