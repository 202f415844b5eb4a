//! Time to re-create the replica of a large file after its node is killed.

use std::path::Path;
use std::time::{Duration, Instant};

use test_support::measurements::record;

use crate::{NODES, start_cluster};

const LARGE_BYTES: usize = 40_000_000;
const TIMEOUT: Duration = Duration::from_secs(120);

pub fn measure(dir: &Path) {
    let mut cluster = start_cluster(dir);
    let source = dir.join("source");
    std::fs::write(&source, vec![5; LARGE_BYTES]).expect("write the file");
    cluster.ok("n1", &["put", source.to_str().expect("a UTF-8 path"), "large"]);
    let leader = cluster.coordinator("n1").expect("a coordinator");
    let holders = cluster.holders(&leader, "large");
    let victim = holders.iter().find(|name| **name != leader);
    let killed = Instant::now();
    cluster.kill(victim.expect("a holder other than the coordinator"));
    let detected = seconds_until(killed, || cluster.members(&leader).len() < NODES);
    let repaired = seconds_until(killed, || cluster.json(&leader, &["under"])["total"] == 0);
    record("sdfs.repair.40mb.detection", detected, "s");
    record("sdfs.repair.40mb.seconds", repaired - detected, "s");
}

/// Returns the time from `start` until `condition` holds.
fn seconds_until(start: Instant, condition: impl Fn() -> bool) -> f64 {
    while !condition() {
        assert!(start.elapsed() < TIMEOUT, "the file is not repaired");
        std::thread::sleep(Duration::from_millis(5));
    }
    start.elapsed().as_secs_f64()
}
