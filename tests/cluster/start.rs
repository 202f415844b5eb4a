//! What the start of a model costs, counted in bytes and runners instead of seconds.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::DirEntryExt as _;
use std::path::Path;
use std::process::Command;

use serde_json::Value;
use test_support::detectors::{DETR_FILES, detr};
use test_support::onnx::{file, floats, graph, integer, integers, node, value};
use test_support::{Cluster, executable};

use crate::custom_models::draw_bars;
use crate::standalone::{dlc, text};

/// The size of the weights of [`write_model`]. All else that a command writes is far smaller.
const WEIGHTS_BYTES: usize = 8 << 20;

/// Writes a model that predicts the brightest column, and whose weights all have this `value`.
fn write_model(path: &Path, weight: f32) {
    let count = WEIGHTS_BYTES / size_of::<f32>();
    let weights = floats("weights", &[count as i64], &vec![weight; count]);
    let sums = [integers("axes", &[1, 2]), integer("keepdims", 0)];
    let nodes = [
        node("ReduceMean", &["image"], &["sums"], &sums),
        node("ReduceMax", &["weights"], &["bias"], &[]),
        node("Add", &["sums", "bias"], &["columns"], &[]),
    ];
    let inputs = [value("image", 1, &[-1, 3, 4, 4])];
    let model = file(graph(&nodes, &[weights], &inputs, &[value("columns", 1, &[-1, 4])]));
    test_support::onnx::save_model(path, model);
    fs::write(path.with_file_name("labels.txt"), "a\nb\nc\nd\n").unwrap();
}

/// Runs `dlc infer`, and returns how many bytes the command and its node have written.
fn count_written(home: &Path, arguments: &str) -> usize {
    // A process's counters include those of the children that it has waited for.
    let script = format!(r#""$0" --node private infer {arguments} >&2 && cat /proc/$$/io"#);
    let mut command = Command::new("sh");
    command.args(["-c", &script]).arg(executable("dlc")).current_dir(home);
    let output = command.env("XDG_CACHE_HOME", home).env("TMPDIR", home).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let counters = text(&output.stdout);
    counters.lines().find_map(|line| line.strip_prefix("wchar: ")?.parse().ok()).unwrap()
}

#[test]
fn a_private_node_copies_a_model_once_and_never_again() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    draw_bars(&home.join("bars"));
    write_model(&home.join("one.onnx"), 1.0);
    write_model(&home.join("two.onnx"), 2.0);
    let copies = |arguments| count_written(home, arguments) / WEIGHTS_BYTES;
    assert_eq!(copies("one.onnx bars -o rows.csv"), 1);
    assert_eq!(copies("one.onnx bars -o rows.csv"), 0);
    assert_eq!(copies("one.onnx bars --also two=two.onnx -o rows.jsonl"), 1);
    assert_eq!(copies("two.onnx bars --also one=one.onnx -o other.jsonl"), 0);
    assert_eq!(copies("resnet50 bars -o flowers.csv"), 0);
}

#[test]
fn only_a_run_with_something_to_compute_starts_a_runner() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    draw_bars(&home.join("bars"));
    write_model(&home.join("one.onnx"), 1.0);
    write_model(&home.join("two.onnx"), 2.0);
    fs::write(home.join("list.txt"), "bars/bar0.png\nbars/bar1.png\n").unwrap();
    // Each runner that starts without findings leaves some.
    let findings = home.join(".cache/dlc/findings");
    let run = |arguments: &[&str]| {
        let _ = fs::remove_dir_all(&findings);
        let output = dlc(home, &["--node=private", "--json", "infer"]).args(arguments).output();
        let output = output.unwrap();
        let summary: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        assert!(summary["seconds"].as_f64() <= summary["total_seconds"].as_f64(), "{summary}");
        (output.status.code().unwrap(), summary["computed"].as_u64(), findings.exists())
    };
    assert_eq!(run(&["one.onnx", "bars", "-o", "table/"]), (0, Some(4), true));
    assert_eq!(run(&["one.onnx", "bars", "-o", "table/"]), (0, Some(0), false));
    assert_eq!(run(&["one.onnx", "list.txt", "-o", "listed/"]), (0, Some(2), true));
    assert_eq!(run(&["one.onnx", "list.txt", "-o", "listed/"]), (0, Some(0), false));
    // The table refuses another model, and the model refuses an option.
    assert_eq!(run(&["two.onnx", "bars", "-o", "table/"]), (1, Some(0), false));
    assert_eq!(run(&["one.onnx", "bars", "--tile", "64", "-o", "boxes.jsonl"]), (1, None, false));

    fs::copy(home.join("bars/bar0.png"), home.join("bars/new.png")).unwrap();
    assert_eq!(run(&["one.onnx", "bars", "-o", "table/"]), (0, Some(1), true));
}

#[test]
fn a_later_start_repeats_no_test_pass() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    draw_bars(&home.join("bars"));
    // Without its `config.json`, only a test run shows that this model is a detector.
    fs::write(home.join("detr.onnx"), detr()).unwrap();
    fs::write(home.join("labels.txt"), "ball\nbrick\n").unwrap();
    fs::write(home.join(DETR_FILES[1].0), DETR_FILES[1].1).unwrap();
    // Each test pass replaces the file of its finding, which changes the inode.
    let run = || {
        let infer = ["--node=private", "infer", "detr.onnx", "bars", "-o", "boxes.jsonl"];
        let output = dlc(home, &infer).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        let findings = fs::read_dir(home.join(".cache/dlc/findings")).unwrap().flatten();
        let inodes = BTreeSet::from_iter(findings.map(|file| (file.file_name(), file.ino())));
        (inodes, fs::read_to_string(home.join("boxes.jsonl")).unwrap())
    };
    let first = run();
    assert_eq!(first.0.len(), 3, "the detector's outputs, the measurements and the warm-up");
    assert_eq!(run(), first);
}

#[test]
fn a_late_load_that_fails_ends_the_command_and_frees_the_table() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    draw_bars(&home.join("bars"));
    write_model(&home.join("one.onnx"), 1.0);
    let pack = |shard: &str| {
        let mut archive = tar::Builder::new(fs::File::create(home.join(shard)).unwrap());
        archive.append_dir_all("", home.join("bars")).unwrap();
    };
    let run = |program: &Path| {
        let mut command = Command::new(program);
        command.args(["--node=private", "infer", "lenet", "*.tar", "-o", "table/"]);
        command.current_dir(home).env("DLC_MODELS", test_support::root().join("models"));
        command.output().unwrap()
    };
    pack("first.tar");
    assert!(run(&executable("dlc")).status.success());
    pack("second.tar");
    // These programs lack `torch-runner`. Another process writes them, or they could be busy.
    let mut copy = Command::new("cp");
    assert!(copy.args(["dlc", "node"].map(executable)).arg(home).status().unwrap().success());
    let failed = run(&home.join("dlc"));
    assert_eq!(failed.status.code(), Some(1), "{failed:?}");
    assert!(text(&failed.stderr).contains("libtorch"), "{failed:?}");
    let next = run(&executable("dlc"));
    assert!(next.status.success() && !text(&next.stderr).contains("waits"), "{next:?}");
}

#[test]
fn a_cluster_stores_the_weights_of_joined_models_once() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    draw_bars(&dir.join("bars"));
    write_model(&dir.join("one.onnx"), 1.0);
    write_model(&dir.join("two.onnx"), 2.0);
    let cluster = Cluster::with_nodes(dir, 1);
    cluster.ok("n1", &["infer", "one.onnx", "bars", "--also", "two=two.onnx", "-o", "a.jsonl"]);
    cluster.ok("n1", &["infer", "two.onnx", "bars", "--also", "one=one.onnx", "-o", "b.jsonl"]);
    let sizes = cluster.blobs("n1").into_iter().flat_map(fs::metadata).map(|file| file.len());
    assert_eq!(sizes.sum::<u64>() / WEIGHTS_BYTES as u64, 2);

    // The joined model keeps the weights of its models.
    let models = cluster.json("n1", &["models"])["models"].clone();
    let is_joined = |model: &&Value| model["source"] == "one --also two=two";
    let joined = models.as_array().unwrap().iter().find(is_joined).unwrap();
    for name in ["one", "two"] {
        cluster.ok("n1", &["models", "remove", name]);
    }
    cluster.ok("n1", &["infer", joined["name"].as_str().unwrap(), "bars", "-o", "c.jsonl"]);
    assert_eq!(fs::read(dir.join("c.jsonl")).unwrap(), fs::read(dir.join("a.jsonl")).unwrap());
}
