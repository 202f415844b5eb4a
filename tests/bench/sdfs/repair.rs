//! Time to re-create the replicas of a killed node: one large file, then 10,000 small ones.

use std::path::Path;
use std::time::{Duration, Instant};

use test_support::Cluster;
use test_support::measurements::record;

use crate::{NODES, baseline, poll, start_cluster};

const LARGE_BYTES: usize = 40_000_000;
const SMALL_FILES: usize = 10_000;
const TIMEOUT: Duration = Duration::from_secs(120);

pub fn measure(dir: &Path) {
    let mut cluster = start_cluster(dir);
    let source = dir.join("source");
    std::fs::write(&source, vec![5; LARGE_BYTES]).expect("write the file");
    cluster.ok("n1", &["put", source.to_str().expect("a UTF-8 path"), "large"]);
    let repair = kill_holder(&mut cluster, "large");
    record("sdfs.repair.40mb.detection", repair.detected, "s");
    record("sdfs.repair.40mb.seconds", repair.seconds, "s");
    for number in 0..100 {
        let content = vec![number as u8; 300];
        std::fs::write(dir.join(format!("digit{number}.png")), content).expect("write the file");
    }
    test_support::repeat_files(&dir.join("digit.png"), 100, SMALL_FILES);
    cluster.ok("n1", &["upload_data", "digit.png", &SMALL_FILES.to_string()]);
    wait_for_repair(&cluster, "n1");
    let repair = kill_holder(&mut cluster, "digit0.png");
    let rate = repair.replicas / repair.seconds;
    let baseline_dir = dir.join("limits");
    std::fs::create_dir_all(&baseline_dir).expect("create the directory");
    let plain = baseline::write_small_files(&baseline_dir, repair.replicas as usize, 300, 1);
    let baseline = repair.replicas / plain.as_secs_f64();
    record("sdfs.repair.small.rate", rate, "files/s");
    record("sdfs.repair.small.baseline", baseline, "files/s");
}

struct Repair {
    /// Seconds until the failure was detected.
    detected: f64,
    /// Seconds from then until every file was fully replicated.
    seconds: f64,
    /// Number of replicas that were missing.
    replicas: f64,
}

/// Kills a holder of `file` that is not the coordinator, and restarts it after the repair.
fn kill_holder(cluster: &mut Cluster, file: &str) -> Repair {
    let leader = cluster.coordinator("n1").expect("a coordinator");
    let holders = cluster.holders(&leader, file);
    let victim = holders.iter().find(|name| **name != leader);
    let victim = victim.expect("a holder other than the coordinator");
    let start = Instant::now();
    cluster.kill(victim);
    let detected = poll(TIMEOUT, || {
        let members = cluster.members(&leader).len();
        (members < NODES).then(|| start.elapsed().as_secs_f64())
    });
    let detected = detected.expect("the failure is detected");
    let replicas = missing_replicas(cluster, &leader);
    let repaired = wait_for_repair(cluster, &leader);
    let seconds = repaired.duration_since(start).as_secs_f64() - detected;
    cluster.start(victim);
    cluster.wait_for_members(NODES);
    wait_for_repair(cluster, &leader);
    Repair { detected, seconds, replicas }
}

fn missing_replicas(cluster: &Cluster, node: &str) -> f64 {
    cluster.json(node, &["under"])["total"].as_f64().expect("a number")
}

fn wait_for_repair(cluster: &Cluster, node: &str) -> Instant {
    let repaired_at = || (missing_replicas(cluster, node) == 0.0).then(Instant::now);
    poll(TIMEOUT, repaired_at).expect("the files are repaired")
}
