//! Job throughput while the replicas of a dead node are re-created, compared with that of the same
//! jobs on the same survivors after the repair (guarantee P5).
//!
//! Each of `ROUNDS` (default 1) rounds has a new cluster. The median one is reported.

use std::path::Path;
use std::time::{Duration, Instant};

use dlc_client::Client;
use dlc_protocol::client::{ReadRequest, Reply};
use test_support::digits::{Split, write_digits};
use test_support::measurements::record;
use test_support::{Cluster, wait_until};

use crate::{NODES, rounds};

const INPUTS: usize = 60_000;
/// Jobs are submitted until this many queries are waiting.
const BACKLOG: u64 = 600_000;
const BATCH: &str = "1";
const LARGE_FILES: usize = 10;
const LARGE_BYTES: usize = 25_000_000;
/// Each poll costs the coordinator a few milliseconds.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long the rate is measured after the repair.
const BASELINE_DURATION: Duration = Duration::from_secs(60);
const TIMEOUT: Duration = Duration::from_secs(900);

/// What one round has measured.
struct Repair {
    replicas: u64,
    seconds: f64,
    /// The jobs' rate during the repair, relative to their rate after it.
    ratio: f64,
}

pub fn measure(dir: &Path) {
    if write_digits(dir, Split::Training, INPUTS).is_none() {
        return;
    }
    let mut repairs: Vec<Repair> = (0..rounds(1)).map(|_| measure_round(dir)).collect();
    repairs.sort_by(|a, b| a.ratio.total_cmp(&b.ratio));
    let median = &repairs[repairs.len() / 2];
    record("sdfs.jobs-during-repair.replicas", median.replicas as f64, "");
    record("sdfs.jobs-during-repair.seconds", median.seconds, "s");
    record("sdfs.jobs-during-repair.ratio", median.ratio, "");
}

/// Starts a cluster in `dir`, which stores the digits and the large files.
fn start_cluster(digits: &Path, dir: &Path) -> Cluster {
    let cluster = Cluster::with_nodes(dir, NODES);
    let pattern = digits.join("digit.png");
    cluster.ok("n1", &["train", "lenet"]);
    cluster.ok("n1", &["upload_data", &pattern.to_string_lossy(), &INPUTS.to_string()]);
    for number in 0..LARGE_FILES {
        std::fs::write(dir.join("large"), vec![number as u8; LARGE_BYTES]).expect("write the file");
        cluster.ok("n1", &["put", "large", &format!("large{number}")]);
    }
    cluster
}

fn measure_round(digits: &Path) -> Repair {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let mut cluster = start_cluster(digits, dir.path());
    let leader = cluster.wait_for_coordinator("n1");
    let victim = cluster.nodes.keys().find(|name| **name != leader).expect("others").clone();
    let mut client = Client::new(cluster.nodes[&leader].addr, test_support::keyring());
    keep_jobs_running(&cluster, &leader);
    cluster.kill(&victim);
    wait_until("the failure is detected", TIMEOUT, || missing_replicas(&mut client) > 0);
    let replicas = missing_replicas(&mut client);
    let start = Instant::now();
    let during = job_rate_until(&cluster, &leader, || missing_replicas(&mut client) == 0);
    let seconds = start.elapsed().as_secs_f64();
    let end = Instant::now() + BASELINE_DURATION;
    let after = job_rate_until(&cluster, &leader, || Instant::now() >= end);
    println!("{replicas} replicas in {seconds:.0} s: {during:.0} queries/s, then {after:.0}");
    Repair { replicas, seconds, ratio: during / after }
}

/// Returns the queries per second from now until `is_over`.
fn job_rate_until(cluster: &Cluster, node: &str, mut is_over: impl FnMut() -> bool) -> f64 {
    let before = keep_jobs_running(cluster, node);
    let start = Instant::now();
    let mut finished = before;
    wait_until("the measurement is over", TIMEOUT, || {
        std::thread::sleep(POLL_INTERVAL);
        finished = keep_jobs_running(cluster, node);
        is_over()
    });
    (finished - before) as f64 / start.elapsed().as_secs_f64()
}

/// Refills the backlog, and returns the number of finished queries.
fn keep_jobs_running(cluster: &Cluster, node: &str) -> u64 {
    let counts = cluster.finished_queries(node);
    let waiting: u64 = counts.iter().map(|count| INPUTS as u64 - count).sum();
    for _ in (waiting..BACKLOG).step_by(INPUTS) {
        cluster.ok(node, &["infer", "lenet", "digit.png", BATCH]);
    }
    counts.iter().sum()
}

fn missing_replicas(client: &mut Client) -> u64 {
    match client.request(ReadRequest::UnderReplicated) {
        Ok(Reply::UnderReplicated(under)) => under.total,
        other => panic!("{other:?}"),
    }
}
