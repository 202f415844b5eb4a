//! Repair on real disks: a leaving node hands off its replicas, corrupt replicas are detected and
//! replaced, and old versions are garbage-collected.

use std::os::unix::fs::FileExt as _;
use std::path::Path;

use rustix::process::Signal;
use serde_json::{Value, json};
use test_support::{Cluster, TIMEOUT, wait_until};

/// Starts a cluster of `count` nodes, each with these extra arguments.
fn cluster(dir: &Path, count: usize, arguments: &[&str]) -> Cluster {
    let mut cluster = Cluster::without_models(dir);
    for number in 1..=count {
        let name = format!("n{number}");
        let arguments = [&["--join"], arguments].concat();
        cluster.start_with(&name, &arguments).unwrap();
    }
    cluster.wait_for_voters();
    cluster
}

/// Corrupts a file in place, so that a concurrent reader never sees it truncated.
pub fn flip_a_bit(path: &Path) {
    let bytes = std::fs::read(path).unwrap();
    let offset = bytes.len() / 3;
    let file = std::fs::File::options().write(true).open(path).unwrap();
    file.write_all_at(&[bytes[offset] ^ 4], offset as u64).unwrap();
}

#[test]
fn a_leaving_node_hands_off_its_replicas_first() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let mut cluster = cluster(dir, 5, &[]);
    std::fs::write(dir.join("local.bin"), vec![9; 2_000_000]).unwrap();
    for number in 0..6 {
        cluster.ok("n1", &["put", "local.bin", &format!("file{number}")]);
    }
    cluster.wait_for_replicas(6 * 4);
    let leaver = cluster.holders("n1", "file0").pop().unwrap();
    let survivor = cluster.nodes.keys().find(|name| **name != leaver);
    let survivor = survivor.unwrap().clone();
    let left = cluster.json(&leaver, &["leave"]);
    // `leave` returns only when every file has four replicas on other nodes.
    assert_eq!(left["short"], 0);
    for number in 0..6 {
        let holders = cluster.holders(&survivor, &format!("file{number}"));
        let others = holders.iter().filter(|name| **name != leaver);
        assert_eq!(others.count(), 4, "file{number}: {holders:?}");
    }
    let status = cluster.nodes.get_mut(&leaver).unwrap().wait(TIMEOUT);
    assert!(status.unwrap().success());
    let expected = format!("asked {leaver} to leave");
    wait_until("the others know who requested the leave", TIMEOUT, || {
        let events = &cluster.json(&survivor, &["why", &leaver])["events"];
        events.to_string().contains(&expected)
    });
    let log = std::fs::read_to_string(cluster.dir.join(format!("{survivor}.log"))).unwrap();
    assert!(log.contains("is the coordinator") && !log.contains(&expected), "{log}");
}

/// A successful `leave` would tell the operator that the node's data directory is safe to delete.
#[test]
fn leave_fails_if_no_other_live_node_has_a_replica() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let mut cluster = Cluster::with_nodes(dir, 2);
    std::fs::write(dir.join("in"), "text").unwrap();
    cluster.ok("n1", &["put", "in", "a"]);
    cluster.wait_for_replicas(2);
    cluster.nodes["n1"].signal(Signal::STOP);
    wait_until("n2 is alone", TIMEOUT, || cluster.members("n2").len() == 1);
    let error = cluster.refused("n2", &["leave"]);
    assert!(error.contains("no other live node has replicas of 1"), "{error}");
    let status = cluster.nodes.get_mut("n2").unwrap().wait(TIMEOUT);
    assert!(status.unwrap().success());
}

/// Returns the JSON report and the error message of an `fsck` that finds damage.
fn failing_fsck(cluster: &Cluster) -> (Value, String) {
    let output = cluster.dlc("n2", &["--json", "fsck"]);
    assert_eq!(output.status, 1, "{output:?}");
    (serde_json::from_str(&output.stdout).unwrap(), output.stderr)
}

#[test]
fn fsck_names_a_lost_version_until_its_file_is_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let cluster = cluster(dir, 2, &["--scrub", "0"]);
    for bytes in [300_000, 600_000] {
        std::fs::write(dir.join("local.bin"), vec![9; bytes]).unwrap();
        cluster.ok("n1", &["put", "local.bin", "a.bin"]);
    }
    cluster.wait_for_replicas(4);
    for node in ["n1", "n2"] {
        let newest =
            cluster.blobs(node).into_iter().max_by_key(|path| path.metadata().unwrap().len());
        flip_a_bit(&newest.unwrap());
    }
    let (found, error) = failing_fsck(&cluster);
    let damage = json!({ "file": "a.bin", "version": 1, "nodes": ["n1", "n2"], "state": "lost" });
    assert_eq!(found["damaged"], json!([damage]));
    assert!(error.contains("1 file version is lost"), "{error}");

    wait_until("the coordinator knows", TIMEOUT, || {
        cluster.json("n1", &["under"])["files"][0]["copies"] == 0
    });
    let again = cluster.dlc("n1", &["fsck"]);
    let is_named =
        again.stdout.lines().any(|line| line.contains("a_v1.bin") && line.contains("lost"));
    assert!(again.status == 1 && is_named, "{again:?}");
    cluster.ok("n1", &["delete", "a.bin"]);
    assert_eq!(cluster.json("n1", &["fsck"])["damaged"], json!([]));
}

#[test]
fn fsck_finds_a_corrupt_replica_which_is_then_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let cluster = cluster(dir, 5, &[]);
    std::fs::write(dir.join("local.bin"), vec![9; 300_000]).unwrap();
    cluster.ok("n1", &["put", "local.bin", "a"]);
    cluster.wait_for_replicas(4);
    let report = cluster.json("n2", &["fsck"]);
    assert_eq!((&report["corrupt"], &report["under"]), (&0.into(), &0.into()));
    assert_eq!(report["checked"], 4);
    let holder = cluster.holders("n1", "a").remove(0);
    let file = cluster.blobs(&holder).remove(0);
    flip_a_bit(&file);
    let (found, error) = failing_fsck(&cluster);
    assert_eq!(found["corrupt"], 1, "{found}");
    let damage = json!({ "file": "a", "version": 0, "nodes": [holder], "state": "repairing" });
    assert_eq!(found["damaged"], json!([damage]));
    assert!(error.contains("No file is lost"), "{error}");
    cluster.wait_for_replicas(4);
    wait_until("the replica is replaced", TIMEOUT, || {
        cluster.json("n1", &["under"])["files"] == json!([])
            && cluster.holders("n1", "a").len() == 4
    });
    assert_eq!(cluster.json("n3", &["fsck"])["corrupt"], 0);
}

#[test]
fn the_scrubber_finds_a_corrupt_replica_in_the_background() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    // 0.001 hours: the scrubber reads every replica once in 3.6 s.
    let cluster = cluster(dir, 2, &["--scrub", "0.001"]);
    std::fs::write(dir.join("local.bin"), vec![9; 300_000]).unwrap();
    cluster.ok("n1", &["put", "local.bin", "a"]);
    cluster.wait_for_replicas(2);
    let file = cluster.blobs("n2").remove(0);
    flip_a_bit(&file);
    wait_until("the scrubber detects the corruption", TIMEOUT, || {
        cluster.json("n2", &["stats"])["blobs_corrupt"] != 0
    });
    wait_until("the replica is replaced", TIMEOUT, || {
        file.exists() && cluster.json("n1", &["under"])["total"] == 0
    });
    assert!(dir.join("n2/corrupt").join(file.file_name().unwrap()).exists());
}

/// Nothing reads the file and scrubbing is off, so only the startup check can find the damage.
#[test]
fn a_replica_that_was_truncated_while_its_node_was_down_is_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let mut cluster = cluster(dir, 2, &["--scrub", "0"]);
    std::fs::write(dir.join("local.bin"), vec![9; 300_000]).unwrap();
    cluster.ok("n1", &["put", "local.bin", "a"]);
    cluster.wait_for_replicas(2);
    cluster.kill("n2");
    let file = cluster.blobs("n2").remove(0);
    let intact = std::fs::read(&file).unwrap();
    std::fs::write(&file, &intact[..4096]).unwrap();
    cluster.start_with("n2", &["--join", "--scrub", "0"]).unwrap();
    wait_until("the replica is replaced", TIMEOUT, || {
        std::fs::read(&file).is_ok_and(|content| content == intact)
    });
    assert_eq!(cluster.json("n2", &["stats"])["blobs_corrupt"], 1);
}

#[test]
fn keep_versions_bounds_the_versions_of_every_file() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let cluster = cluster(dir, 2, &[]);
    let put = |number: usize| {
        std::fs::write(dir.join("local.bin"), vec![number as u8; 100 + number]).unwrap();
        cluster.json("n1", &["put", "local.bin", "a"])["version"].clone()
    };
    for number in 0..4 {
        assert_eq!(put(number), number);
    }
    assert_eq!(cluster.json("n2", &["keep-versions"])["keep"], serde_json::Value::Null);
    assert_eq!(cluster.json("n2", &["keep-versions", "2"])["keep"], 2);
    let versions = || {
        let got = cluster.json("n2", &["get-versions", "a", "9", "got"]);
        let got = got["versions"].as_array().unwrap().clone();
        got.iter().map(|entry| entry["version"].as_u64().unwrap()).collect::<Vec<_>>()
    };
    assert_eq!(versions(), [3, 2]);
    assert_eq!(put(4), 4);
    assert_eq!(versions(), [4, 3]);
    cluster.wait_for_replicas(2 * 2);
    assert_eq!(cluster.json("n1", &["keep-versions"])["keep"], 2);
    cluster.ok("n1", &["keep-versions", "all"]);
    put(5);
    assert_eq!(versions(), [5, 4, 3]);
}
