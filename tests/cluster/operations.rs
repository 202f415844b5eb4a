//! Routine operations on real processes: shutdowns, repeated uploads, a full job queue and low
//! memory. The simulator (`tests/sim`) covers elections, slow links and `leave`.

use std::fs;
use std::process::Command;

use rustix::process::Signal;
use test_support::digits::{Split, write_digits};
use test_support::{Cluster, Process, TIMEOUT, wait_until};

#[test]
fn one_of_two_machines_keeps_working_without_the_other() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    if write_digits(dir, Split::Test, 1).is_none() {
        return;
    }
    let mut cluster = Cluster::with_nodes(dir, 2);
    let voter = cluster.wait_for_coordinator("n1");
    let other = if voter == "n1" { "n2" } else { "n1" };
    let mut stopped = cluster.nodes.remove(&voter).unwrap();
    stopped.signal(Signal::TERM);
    assert!(stopped.wait(TIMEOUT).unwrap().success());
    cluster.ok(other, &["put", "digit0.png", "evening"]);

    cluster.start(&voter);
    cluster.wait_for_members(2);
    cluster.kill(other);
    assert!(cluster.refused(&voter, &["models"]).contains(&format!("(missing: {other})")));
}

#[test]
fn a_second_upload_sends_only_what_is_new() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let cluster = Cluster::with_nodes(dir, 1);
    (0..6).for_each(|number| fs::write(dir.join(format!("p{number}.bin")), [number; 999]).unwrap());
    cluster.ok("n1", &["upload_data", "p.bin", "4"]);
    fs::write(dir.join("p1.bin"), [9; 999]).unwrap();
    // Lose the only replica of one file.
    let last = cluster.blobs("n1").into_iter().max().unwrap();
    fs::remove_file(last).unwrap();
    cluster.refused("n1", &["fsck"]);
    wait_until("the coordinator knows", TIMEOUT, || cluster.json("n1", &["under"])["total"] == 1);
    let second = cluster.json("n1", &["upload_data", "p.bin", "6"]);
    assert_eq!([&second["uploaded"], &second["skipped"], &second["replaced"]], [6, 2, 2]);
    let files = cluster.json("n1", &["ls"])["files"].clone();
    let versions = files.as_array().unwrap().iter().map(|file| file["version"].as_u64().unwrap());
    assert_eq!(Vec::from_iter(versions), [0, 1, 0, 1, 0, 0]);
    assert_eq!(cluster.json("n1", &["upload_data", "p.bin", "6"])["skipped"], 6);
}

#[test]
fn a_full_job_queue_refuses_jobs_and_can_be_cancelled() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    if write_digits(dir, Split::Test, 1).is_none() {
        return;
    }
    let mut cluster = Cluster::with_nodes(dir, 1);
    cluster.ok("n1", &["train", "resnet50"]);
    // Large enough that no job finishes before the test does.
    test_support::repeat_files(&dir.join("digit.png"), 1, 2000);
    cluster.ok("n1", &["upload_data", "digit.png", "2000"]);
    let node = cluster.nodes.get_mut("n1").unwrap();
    (0..1000).for_each(|_| node.write_line("infer resnet50 digit.png 1"));
    while node.read_line(TIMEOUT).unwrap() != "job 999" {}
    assert!(cluster.refused("n1", &["infer", "resnet50", "digit.png", "1"]).contains("cancel all"));
    cluster.ok("n1", &["cancel", "all"]);
    let jobs = cluster.json("n1", &["job_info"])["jobs"].clone();
    let is_cancelled = |job: &&serde_json::Value| job["status"] == "CANCELLED";
    assert_eq!(jobs.as_array().unwrap().iter().filter(is_cancelled).count(), 1000);
}

/// The test bind-mounts its own file over the node's `/proc/meminfo`.
#[test]
fn a_node_rejects_a_model_that_exceeds_free_memory_and_keeps_working() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    if write_digits(dir, Split::Test, 1).is_none() {
        return;
    } else if !rustix::process::geteuid().is_root() {
        return test_support::skipped("only root can mount over /proc/meminfo");
    }
    let set_free = |megabytes: u64| {
        fs::write(dir.join("meminfo"), format!("MemAvailable: {megabytes}000 kB\n")).unwrap()
    };
    set_free(40);
    let mut cluster = Cluster::new(dir);
    let node = cluster.node_command("n1", &["--join"]);
    let mut small = Command::new("unshare");
    small.args(["-m", "sh", "-c", "mount --bind meminfo /proc/meminfo && exec \"$@\"", "sh"]);
    small.current_dir(dir).arg(node.get_program()).args(node.get_args());
    cluster.nodes.insert("n1".into(), Process::start(small, &dir.join("n1.log")).unwrap());
    cluster.wait_for_members(1);
    let error = cluster.refused("n1", &["train", "resnet50"]);
    assert!(error.contains("resnet50: not enough free memory"), "{error}");
    // Still little, but enough to warm up a small model.
    set_free(200);
    cluster.ok("n1", &["infer", "lenet", "./digit0.png", "--out", "-"]);
}
