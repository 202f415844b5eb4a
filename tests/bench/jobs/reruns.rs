//! Jobs that write parts, and the same command again: over a million inputs with a few new ones,
//! and over many rows of shards.
//!
//! `INPUTS` sets the size of the first job, in multiples of 1,000, and `ROWS` the size of the
//! second.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::time::Instant;

use serde_json::Value;
use test_support::embeddings::tar_of;
use test_support::measurements::{env_number, memory_kib, record};
use test_support::onnx::save_model;
use test_support::{Cluster, Process, dlc_command};

use crate::linked_images::{IMAGES, link_images, write_images, write_model};

const NODES: [&str; 3] = ["n1", "n2", "n3"];

/// Runs `infer` to its end. Returns its `--json` object and its time in seconds.
fn infer(cluster: &Cluster, arguments: &[&str]) -> (Value, f64) {
    let started = Instant::now();
    let arguments = [&["--json", "infer"], arguments].concat();
    let output = dlc_command(cluster.nodes["n1"].addr, &cluster.dir, &arguments).output();
    let output = output.expect("`dlc` starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    (serde_json::from_slice(&output.stdout).expect("JSON"), started.elapsed().as_secs_f64())
}

pub fn measure_rerun(dir: &Path) {
    let share = dir.join("rerun-share");
    write_images(&share.join("images"));
    let mut cluster = Cluster::without_models(&dir.join("rerun"));
    write_model(&cluster.dir);
    let path = share.to_string_lossy();
    for name in NODES {
        let arguments = ["--join", "--share", &path, "--writable", &path];
        cluster.start_with(name, &arguments).expect("start the node");
    }
    cluster.wait_for_voters();
    let inputs: usize = env_number("INPUTS", 1_000_000);
    let new = (inputs / 100).next_multiple_of(IMAGES);
    let run = |root: &Path, out: &str| {
        let out = format!("{path}/{out}/");
        infer(&cluster, &["columns.onnx", &root.to_string_lossy(), "--out", &out])
    };
    let root = link_images(&share, inputs);
    let (first, first_seconds) = run(&root, "table");
    assert_eq!(first["computed"], inputs);
    let (_, computing) = run(&link_images(&share, new), "new");
    for number in 0..new / IMAGES {
        let link = root.join(format!("{}-new", number * inputs / new));
        symlink("../images", link).expect("create the link");
    }
    let started = Instant::now();
    let listed = dlc_datasets::local_images(&root).expect("it is readable");
    assert_eq!(listed.count(), inputs + new);
    let listing = started.elapsed().as_secs_f64();
    let (second, seconds) = run(&root, "table");
    assert_eq!([&second["computed"], &second["rows"]], [new, inputs + new]);
    println!("first run {first_seconds:.1} s; listing {listing:.1} s; computing {computing:.1} s");
    record("jobs.rerun.seconds", seconds, "s");
    record("jobs.rerun.floor", listing + computing, "s");
    let peak = |node: &Process| memory_kib(&node.child.id().to_string(), "VmHWM");
    let megabytes = cluster.nodes.values().map(peak).max().unwrap_or(0) * 1_024 / 1_000_000;
    record("jobs.rerun.memory", megabytes as f64, "MB");
}

pub fn measure_many_rows(dir: &Path) {
    const SHARD_ROWS: usize = 10_000;
    let share = dir.join("many-rows-share");
    fs::create_dir(&share).expect("create the directory");
    let image = share.join("tiny.ppm");
    image::RgbImage::new(4, 4).save(&image).expect("write the image");
    let write_shard = |name: &str, rows: usize| {
        fs::write(share.join(name), tar_of(std::iter::repeat_n(&image, rows))).expect("write it")
    };
    write_shard("shard", SHARD_ROWS);
    let rows: usize = env_number("ROWS", 20_000_000);
    for number in 0..rows / SHARD_ROWS {
        symlink("shard", share.join(format!("{number}.tar"))).expect("create the link");
    }
    // One node is the coordinator, the worker and the writer, so no process of a cluster needs
    // more.
    let mut cluster = Cluster::without_models(&dir.join("many-rows"));
    save_model(cluster.dir.join("tiny.onnx"), test_support::onnx::columns(3, 4));
    let path = share.to_string_lossy();
    cluster
        .start_with("n1", &["--join", "--share", &path, "--writable", &path])
        .expect("it starts");
    cluster.wait_for_voters();
    let command = ["tiny.onnx", &format!("{path}/*.tar"), "--out", &format!("{path}/table/")];
    let (first, first_seconds) = infer(&cluster, &command);
    assert_eq!(first["rows"], rows);

    // One shard vanishes, and another one loses half of its rows.
    for name in ["0.tar", "1.tar"] {
        fs::remove_file(share.join(name)).expect("remove the link");
    }
    write_shard("1.tar", SHARD_ROWS / 2);
    let (second, seconds) = infer(&cluster, &[&command[..], &["--prune"]].concat());
    assert_eq!([&second["computed"], &second["removed"]], [SHARD_ROWS / 2, SHARD_ROWS * 3 / 2]);
    println!("first run {first_seconds:.1} s; second run {seconds:.1} s");
    let peak = memory_kib(&cluster.nodes["n1"].child.id().to_string(), "VmHWM");
    record("jobs.many_rows.memory", (peak * 1_024 / 1_000_000) as f64, "MB");
}
