//! Job throughput while the replicas of a dead node are re-created, compared with that of the same
//! jobs on the same survivors after the repair (guarantee P5).

use std::path::Path;
use std::time::{Duration, Instant};

use dlc_client::Client;
use dlc_protocol::client::{ReadRequest, Reply};
use test_support::digits::{Split, write_digits};
use test_support::measurements::record;
use test_support::{Cluster, wait_until};

use crate::NODES;

const INPUTS: usize = 60_000;
const JOBS: usize = 40;
const BATCH: &str = "1";
const LARGE_FILES: usize = 10;
const LARGE_BYTES: usize = 25_000_000;
/// Each poll costs the coordinator a few milliseconds.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long the rate is measured after the repair.
const BASELINE_DURATION: Duration = Duration::from_secs(30);
const TIMEOUT: Duration = Duration::from_secs(120);

pub fn measure(dir: &Path) {
    if write_digits(dir, Split::Training, INPUTS).is_none() {
        return;
    }
    let mut cluster = Cluster::with_nodes(dir, NODES);
    cluster.ok("n1", &["train", "lenet"]);
    cluster.ok("n1", &["upload_data", "digit.png", &INPUTS.to_string()]);
    for number in 0..LARGE_FILES {
        std::fs::write(dir.join("large"), vec![number as u8; LARGE_BYTES]).expect("write the file");
        cluster.ok("n1", &["put", "large", &format!("large{number}")]);
    }
    for _ in 0..JOBS {
        cluster.ok("n1", &["infer", "lenet", "digit.png", BATCH]);
    }
    std::thread::sleep(Duration::from_secs(2));
    let leader = cluster.coordinator("n1").expect("a coordinator");
    let names: Vec<String> = cluster.nodes.keys().cloned().collect();
    let victim = names.iter().find(|name| **name != leader).expect("others");
    let mut client = Client::new(cluster.nodes[&leader].addr, test_support::keyring());
    cluster.kill(victim);
    wait_until("the failure is detected", TIMEOUT, || missing_replicas(&mut client) > 0);
    let replicas = missing_replicas(&mut client);
    let (before, _) = progress(&mut client);
    let start = Instant::now();
    wait_until("the replicas are repaired", TIMEOUT, || {
        std::thread::sleep(POLL_INTERVAL);
        missing_replicas(&mut client) == 0
    });
    let seconds = start.elapsed().as_secs_f64();
    let (repaired, _) = progress(&mut client);
    std::thread::sleep(BASELINE_DURATION);
    let (end, total) = progress(&mut client);
    assert!(end < total, "the jobs ended before the rate after the repair was measured");
    let during = (repaired - before) as f64 / seconds;
    let after = (end - repaired) as f64 / BASELINE_DURATION.as_secs_f64();
    println!("{during:.0} queries/s during the repair, then {after:.0}");
    record("sdfs.jobs-during-repair.replicas", replicas as f64, "");
    record("sdfs.jobs-during-repair.seconds", seconds, "s");
    record("sdfs.jobs-during-repair.ratio", during / after, "");
}

fn missing_replicas(client: &mut Client) -> u64 {
    match client.request(ReadRequest::UnderReplicated) {
        Ok(Reply::UnderReplicated(under)) => under.total,
        other => panic!("{other:?}"),
    }
}

/// Returns the total numbers of finished queries and of inputs over all jobs.
fn progress(client: &mut Client) -> (u64, u64) {
    match client.request(ReadRequest::Jobs) {
        Ok(Reply::Jobs(jobs)) => {
            jobs.iter().fold((0, 0), |sum, job| (sum.0 + job.stats.count, sum.1 + job.stats.total))
        }
        other => panic!("{other:?}"),
    }
}
