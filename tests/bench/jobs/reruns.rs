//! A job that writes parts, and the same command again with a few new inputs.
//!
//! `INPUTS` sets the size of the job, in multiples of 1,000.

use std::os::unix::fs::symlink;
use std::path::Path;
use std::time::Instant;

use serde_json::Value;
use test_support::measurements::{env_number, memory_kib, record};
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
