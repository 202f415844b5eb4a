//! Uploaded datasets on real processes: exact file lists, labels, replacement and download.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};
use test_support::digits::{Split, read_digits};
use test_support::{Cluster, TIMEOUT};

/// Writes files whose content is their path.
fn write_files(dir: &Path, paths: &[&str]) {
    for path in paths {
        fs::create_dir_all(dir.join(path).parent().unwrap()).unwrap();
        fs::write(dir.join(path), path).unwrap();
    }
}

/// Returns the names that `ls` prints with these arguments.
fn list(cluster: &Cluster, arguments: &[&str]) -> Value {
    let listed = cluster.json("n1", &[&["ls"], arguments].concat());
    listed["files"].as_array().unwrap().iter().map(|entry| entry["file"].clone()).collect()
}

#[test]
fn a_pattern_dataset_is_exactly_its_last_upload() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let cluster = Cluster::with_nodes(dir, 2);
    write_files(dir, &["a/val10.png", "a/val2.png", "a/val1.png", "b/val_hard1.png"]);
    fs::write(dir.join("a/labels.csv"), "file,label\nval2.png,\"a, b\"\n").unwrap();
    let uploaded = cluster.ok("n1", &["upload_data", "a/val.png", "5"]);
    assert!(uploaded.contains("only 3 in a, fewer than the 5"), "{uploaded}");
    cluster.ok("n2", &["upload_data", "b/val_hard.png", "1"]);
    let dataset = ["--dataset", "val.png"];
    assert_eq!(list(&cluster, &dataset), json!(["val1.png", "val2.png", "val10.png"]));
    let smaller = cluster.json("n2", &["upload_data", "a/val.png", "2"]);
    assert_eq!([&smaller["uploaded"], &smaller["skipped"], &smaller["deleted"]], [2, 2, 1]);
    assert_eq!(list(&cluster, &[]), json!(["val1.png", "val2.png", "val_hard1.png"]));

    cluster.ok("n1", &["put", "b/val_hard1.png", "val1.png"]);
    cluster.ok("n1", &["delete", "val2.png"]);
    assert_eq!(cluster.json("n1", &["download_data", "val.png", "got"])["downloaded"], 2);
    for file in ["val1.png", "val2.png", "labels.csv"] {
        let read = |parent| fs::read_to_string(dir.join(parent).join(file)).unwrap();
        assert_eq!(read("got"), read("a"));
    }
    fs::write(dir.join("got/labels.csv"), "mine").unwrap();
    let again = cluster.dlc("n1", &["download_data", "val.png", "got"]);
    assert!(again.stderr.contains("labels were not saved"), "{again:?}");
    assert_eq!(fs::read_to_string(dir.join("got/labels.csv")).unwrap(), "mine");

    cluster.ok("n1", &["delete", "--dataset", "val.png"]);
    let twice = cluster.refused("n1", &["delete", "--dataset", "val.png"]);
    assert!(twice.contains("val_hard.png"), "{twice}");
    assert_eq!(list(&cluster, &[]), json!(["val1.png", "val_hard1.png"]));
    assert!(cluster.ok("n1", &["why", "n1"]).contains("delete dataset \"val.png\""));
}

#[test]
fn a_mistyped_name_is_not_taken_for_a_pattern() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::with_nodes(dir.path(), 1);
    let files = ["notes.txt", "pets-test/1.png", "pets-train/1.png"];
    write_files(dir.path(), &files);
    for file in files {
        cluster.ok("n1", &["put", file, file]);
    }
    for (line, reason) in [
        ("delete --dataset n", "needs an extension"),
        ("delete --dataset x*", "matches no file"),
        ("download_data pets got", "needs an extension"),
        ("download_data pets/ got", "matches no file"),
        ("upload_data n 1", "needs an extension"),
        ("infer lenet pets", "needs an extension"),
        ("infer lenet pets.jpg", "matches no file"),
    ] {
        let error = cluster.refused("n1", &Vec::from_iter(line.split(' ')));
        assert!(error.contains(reason), "{line}: {error}");
        assert_eq!(error.contains("nodes share"), line.starts_with("infer"), "{line}: {error}");
    }
    // `infer` has also published its model.
    let user_files = || {
        let mut names: Vec<String> = serde_json::from_value(list(&cluster, &[])).unwrap();
        names.retain(|name| !name.starts_with("models/"));
        names
    };
    assert_eq!(user_files(), files);

    assert_eq!(cluster.json("n1", &["download_data", "pets-*/1.png", "got"])["downloaded"], 2);
    assert!(dir.path().join("got/pets-train/1.png").exists());
    cluster.ok("n1", &["delete", "--dataset", "*-test/"]);
    cluster.ok("n1", &["delete", "--dataset", "n*"]);
    assert_eq!(user_files(), ["pets-train/1.png"]);
}

#[test]
fn a_tree_keeps_its_paths_and_a_refused_upload_changes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let cluster = Cluster::with_nodes(dir, 1);
    write_files(dir, &["pets/cat/old/1.jpg", "pets/dog/1.jpg", "pets/notes.txt"]);
    assert!(cluster.refused("n1", &["upload_data", "pet"]).contains("not a directory"));
    assert_eq!(cluster.json("n1", &["upload_data", "pets/"])["dataset"], "pets");
    cluster.ok("n1", &["upload_data", "pets", "1", "--name", "pets2"]);
    write_files(dir, &["pets/cat/new.jpg", "pets/dog/line\nbreak.jpg"]);
    assert!(cluster.refused("n1", &["upload_data", "pets"]).contains("break.jpg"));
    let files = json!(["pets/cat/old/1.jpg", "pets/dog/1.jpg", "pets2/cat/old/1.jpg"]);
    assert_eq!(list(&cluster, &[]), files);
    let info = cluster.json("n1", &["datasets"])["datasets"][0].take();
    assert_eq!([&info["files"], &info["labelled"], &info["classes"]], [2, 2, 2], "{info}");

    assert_eq!(cluster.json("n1", &["download_data", "pets/", "got"])["downloaded"], 2);
    assert_eq!(fs::read_to_string(dir.join("got/cat/old/1.jpg")).unwrap(), "pets/cat/old/1.jpg");
    assert!(!dir.join("got/labels.csv").exists());
    fs::create_dir(dir.join("links")).unwrap();
    std::os::unix::fs::symlink(dir.join("pets/dog"), dir.join("links/cat")).unwrap();
    let error = cluster.refused("n1", &["download_data", "pets", "links"]);
    assert!(error.contains("links/cat is a link"), "{error}");
    assert!(!dir.join("pets/dog/old").exists());
}

#[test]
fn the_rows_of_a_tree_have_its_relative_paths_and_labels() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let Some(digits) = read_digits(Split::Test, 5) else {
        return;
    };
    let mut expected = std::collections::BTreeMap::new();
    for (number, (label, bytes)) in digits.iter().enumerate() {
        let file = format!("{label}/{number}.png");
        write_files(&dir.join("next"), &[&file]);
        fs::create_dir_all(dir.join(format!("digits/{label}"))).unwrap();
        fs::write(dir.join("digits").join(&file), bytes).unwrap();
        expected.insert(file, Ok(label.to_string()));
    }
    fs::write(dir.join("next/labels.csv"), "file,label\n7/0.png,other\n").unwrap();
    let cluster = Cluster::with_nodes(dir, 1);
    cluster.ok("n1", &["upload_data", "digits"]);
    cluster.ok("n1", &["upload_data", "next", "--name", "digits2"]);
    cluster.ok("n1", &["infer", "lenet", "digits/", "1"]);
    fs::remove_dir_all(dir.join("digits")).unwrap();
    fs::rename(dir.join("next"), dir.join("digits")).unwrap();
    cluster.ok("n1", &["upload_data", "digits"]);
    cluster.ok("n1", &["delete", "--dataset", "digits"]);
    cluster.wait_for_jobs("n1", TIMEOUT);
    assert_eq!(cluster.result("n1", 0), expected);
    let info = cluster.json("n1", &["job_info"])["jobs"][0].take();
    assert!(info["labelled"] == 5 && info["accuracy"] == 1.0, "{info}");
}
