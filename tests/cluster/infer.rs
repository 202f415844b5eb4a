//! `infer --out`, with a cluster and without one, and the local paths that `infer` takes.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use image::RgbImage;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use test_support::onnx::{columns, save_model};
use test_support::{Cluster, TIMEOUT, dlc_command, key_file, wait_until};

use crate::stall::Stall;
use crate::standalone::{directories, dlc, nodes, text};

pub const IMAGES: usize = 20;

/// Writes the classifier `net.onnx`, and [`IMAGES`] images in `photos`.
pub fn write_model_and_photos(dir: &Path) {
    save_model(dir.join("net.onnx"), columns(3, 4));
    fs::create_dir(dir.join("photos")).unwrap();
    for index in 0..IMAGES {
        RgbImage::new(4, 4).save(dir.join(format!("photos/{index}.png"))).unwrap();
    }
}

/// Starts `command`, and returns once its job is blocked on the last image in `photos`.
pub fn start_stalled(dir: &Path, mut command: Command) -> (Child, Stall) {
    let stall = Stall::new([dir.join(format!("photos/{}.png", IMAGES - 1))].into_iter());
    let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    wait_until("the job runs", TIMEOUT, || stall.is_reached());
    (child, stall)
}

/// Interrupts `command` while its job runs, and returns its stderr.
fn interrupt(dir: &Path, command: Command) -> String {
    let (child, _stall) = start_stalled(dir, command);
    kill_process(Pid::from_child(&child), Signal::INT).unwrap();
    let output = child.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(130), "{output:?}");
    text(&output.stderr)
}

#[test]
fn a_private_node_writes_the_table_and_ends_with_the_command() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    write_model_and_photos(home);
    fs::write(home.join("photos/0.png"), b"\x89PNG\r\n\x1a\n").unwrap();
    fs::write(home.join("photos/notes.txt"), "no image").unwrap();
    symlink("photos", home.join("link")).unwrap();
    let infer = || dlc(home, &["--json", "infer", "net.onnx", "link/", "--out", "rows.csv"]);

    let output = infer().output().unwrap();
    assert_eq!(output.status.code(), Some(3), "{output:?}");
    let counts: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(["job", "rows", "errors", "skipped"].map(|key| &counts[key]), [0, 20, 1, 1]);
    assert!(!text(&output.stderr).contains("`results"), "{output:?}");
    let table = fs::read_to_string(home.join("rows.csv")).unwrap();
    assert_eq!(table.lines().count(), 1 + IMAGES);

    let message = interrupt(home, infer());
    assert!(message.contains("discarded"), "{message}");
    assert_eq!(fs::read_to_string(home.join("rows.csv")).unwrap(), table);
    assert_eq!((nodes(home).len(), directories(home)), (0, 0));
}

#[test]
fn a_cluster_gets_a_job_only_if_its_table_can_be_written() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    write_model_and_photos(dir);
    fs::create_dir(dir.join("private")).unwrap();
    fs::write(dir.join("mine.csv"), "file,label\n").unwrap();
    fs::write(dir.join("private/shard.tar"), "").unwrap();
    symlink(dir.join("photos"), dir.join("private/link")).unwrap();
    let share = dir.join("photos").display().to_string();
    let mut cluster = Cluster::without_models(dir);
    cluster.start_with("n1", &["--join", "--share", &share]).unwrap();
    cluster.wait_for_members(1);
    let words = |line: &'static str| Vec::from_iter(line.split(' '));

    // The model does not exist, which shows that these checks run before the model is prepared.
    for (line, reason) in [
        ("infer no.onnx photos --out rows.txt", "cannot tell the format"),
        ("infer no.onnx photos --out rows.csv --embeddings", "CSV cannot hold"),
        ("infer no.onnx photos --out mine.csv", "not an earlier output"),
        ("infer no.onnx photos --out nowhere/rows.csv", "No such file"),
        ("infer no.onnx ./nowhere --out rows.csv", "cannot open the directory ./nowhere"),
        ("infer no.onnx net.onnx", "is a file, but no image"),
        ("infer no.onnx private/*.tar", "no live node shares"),
    ] {
        let error = cluster.refused("n1", &words(line));
        assert!(error.contains(reason), "{line}: {error}");
    }

    let infer = words("infer net.onnx private/link --out rows.csv");
    let message = interrupt(dir, dlc_command(cluster.nodes["n1"].addr, dir, &infer));
    assert!(message.contains("`results 0 rows.csv`"), "{message}");
    cluster.ok("n1", &["wait", "0"]);
    cluster.ok("n1", &["results", "0", "rows.csv"]);
    let error = cluster.refused("n1", &words("evaluate 0 --annotations mine.csv"));
    assert!(error.contains("has no boxes"), "{error}");

    let table = fs::read_to_string(dir.join("rows.csv")).unwrap();
    let error = cluster.refused("n1", &["infer", "net", &(share + "/gone"), "--out", "rows.csv"]);
    assert!(error.contains("job 1 has failed"), "{error}");
    assert_eq!(fs::read_to_string(dir.join("rows.csv")).unwrap(), table);

    // A dataset takes precedence over a directory of the same name, unless the argument is written
    // as a path.
    cluster.ok("n1", &["upload_data", "photos", "2"]);
    assert_eq!(cluster.ok("n1", &words("infer net photos --out -")).lines().count(), 1 + 2);
    assert_eq!(cluster.ok("n1", &words("infer net ./private/../photos --out -")), table.trim_end());

    let one = cluster.ok("n1", &words("infer net ./photos/1.png --out -"));
    assert!(one.lines().skip(1).map(|row| row.split(',').next()).eq([Some("1.png")]), "{one}");
}

#[test]
fn a_cluster_frees_the_rows_of_a_job_only_once_its_file_and_report_are_written() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    write_model_and_photos(dir);
    let share = dir.join("photos").display().to_string();
    let mut cluster = Cluster::without_models(dir);
    cluster.start_with("n1", &["--join", "--share", &share]).unwrap();
    cluster.wait_for_members(1);
    let words = |line: &'static str| Vec::from_iter(line.split(' '));
    let bytes = |command: &str, prefix: &str| -> u64 {
        let files = cluster.json("n1", &[command])["files"].take();
        let files = files.as_array().unwrap().iter();
        let files = files.filter(|file| file["file"].as_str().unwrap().starts_with(prefix));
        files.map(|file| file["bytes"].as_u64().unwrap()).sum()
    };

    // Job 0 cannot write its table, and job 1 cannot write its report.
    for line in [
        "infer net.onnx photos --out gone/rows.csv",
        "infer net.onnx photos --out rows.csv --report gone/page.html",
    ] {
        fs::create_dir(dir.join("gone")).unwrap();
        let command = dlc_command(cluster.nodes["n1"].addr, dir, &words(line));
        let (child, stall) = start_stalled(dir, command);
        fs::remove_dir(dir.join("gone")).unwrap();
        drop(stall);
        assert_eq!(child.wait_with_output().unwrap().status.code(), Some(1));
    }
    cluster.ok("n1", &words("infer net.onnx photos --out -"));
    for job in ["0", "1", "2"] {
        assert_eq!(cluster.ok("n1", &["results", job, "-"]).lines().count(), 1 + IMAGES);
        let name = format!("{job}.csv");
        assert!(bytes("store", &format!("{name}/rows")) > 0);
        assert_eq!(bytes("ls", &name), bytes("store", &name));
    }

    fs::write(dir.join("photos/0.png"), b"\x89PNG\r\n\x1a\n").unwrap();
    let output = cluster.dlc("n1", &words("infer net.onnx photos --out rows.csv --report r.html"));
    assert_eq!(output.status, 3, "{output:?}");
    assert_eq!((bytes("ls", "3.csv"), bytes("store", "3.csv")), (0, 0));
    assert_eq!(cluster.finished_queries("n1")[3], IMAGES as u64);
    let file = dir.canonicalize().unwrap().join("rows.csv").display().to_string();
    for line in ["results 3 -", "tail 3 1", "get 3.csv x", "evaluate 3", "ls 3.csv", "wait 3"] {
        let output = cluster.dlc("n1", &words(line));
        assert!(output.status != 0 && output.stderr.contains(&file), "{line}: {output:?}");
    }
}

#[test]
fn the_node_that_the_client_contacts_lists_the_dataset_and_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    write_model_and_photos(dir);
    let share = dir.join("photos").display().to_string();
    let mut cluster = Cluster::without_models(dir);
    for name in ["n1", "n2"] {
        cluster.start_with(name, &["--join", "--share", &share]).unwrap();
    }
    cluster.wait_for_members(2);
    for name in ["n1", "n2"] {
        let summary = cluster.ok(name, &["infer", "net.onnx", "photos", "--out", "rows.csv"]);
        assert!(summary.contains(&format!("listed by node {name}")), "{summary}");
    }
    let summary = cluster.ok("n1", &["wait", "1"]);
    assert!(summary.contains("listed by node n2") && summary.contains("rows.csv"), "{summary}");
}

#[test]
fn a_private_node_is_offered_and_works_beside_a_running_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    write_model_and_photos(dir);
    let mut cluster = Cluster::without_models(dir);
    cluster.start_with("n1", &["--join"]).unwrap();
    cluster.wait_for_members(1);
    let infer = ["infer", "net.onnx", "photos", "--out", "rows.csv"];
    let error = cluster.refused("n1", &["infer", "net.onnx", "photos", "--out", "table/"]);
    assert!(error.contains("DLC_NODE=private"), "{error}");

    // When a cluster key is set, `dlc` starts a private node only with `DLC_NODE=private`.
    let private = |arguments| {
        let mut command = dlc(dir, arguments);
        command.env("DLC_NODE", "private").env("DLC_CLUSTER_KEY", key_file(dir)).output().unwrap()
    };
    let output = private(&infer);
    assert!(output.status.success(), "{output:?}");
    assert_eq!(fs::read_to_string(dir.join("rows.csv")).unwrap().lines().count(), 1 + IMAGES);
    assert!(cluster.finished_queries("n1").is_empty());
    assert_eq!(private(&["ls"]).status.code(), Some(2));
}
