//! The rate of LeNet jobs with batch size 1 on five nodes, while 1,000 unauthenticated connections
//! besiege the coordinator, relative to their rate just before (guarantee P12).
//!
//! The attacker shares the cores, so its own work counts against us. `ROUNDS` defaults to 7.

use std::path::Path;
use std::time::{Duration, Instant};

use test_support::digits::{Split, write_digits};
use test_support::measurements::{env_number, max, median, memory_kib, record};
use test_support::{Attackers, Cluster};

const CONNECTIONS: usize = 1_000;
const INPUTS: usize = 60_000;
/// Enough work for one measurement on a fast machine.
const BACKLOG: u64 = 500_000;
/// The time for an attack to build up, or for the node to close its connections.
const SETTLE_TIME: Duration = Duration::from_secs(2);
const WINDOW: Duration = Duration::from_secs(6);

pub fn measure(dir: &Path) {
    if write_digits(dir, Split::Training, INPUTS).is_none() {
        return;
    }
    let cluster = Cluster::with_nodes(dir, 5);
    cluster.ok("n1", &["train", "lenet"]);
    cluster.ok("n1", &["upload_data", "digit.png", &INPUTS.to_string()]);
    let coordinator = &cluster.nodes[&cluster.wait_for_coordinator("n1")];
    let memory = || memory_kib(&coordinator.child.id().to_string(), "VmRSS") as f64 / 1_024.0;
    let round = |_| {
        let quiet = job_rate(&cluster);
        let memory_before = memory();
        let _attackers = Attackers::besiege(&[coordinator.addr], CONNECTIONS);
        let besieged = job_rate(&cluster);
        println!("  {quiet:.0} queries/s, then {besieged:.0}");
        (besieged / quiet, memory() - memory_before)
    };
    let (ratios, growths): (Vec<f64>, Vec<f64>) = (0..env_number("ROUNDS", 7)).map(round).unzip();
    record("jobs.siege.ratio", median(ratios), "");
    record("jobs.siege.memory", max(&growths), "MiB");
}

/// Submits jobs until there is enough work, and returns their queries per second.
fn job_rate(cluster: &Cluster) -> f64 {
    let finished = || cluster.finished_queries("n1").iter().sum::<u64>();
    let backlog =
        || cluster.finished_queries("n1").iter().map(|done| INPUTS as u64 - done).sum::<u64>();
    while backlog() < BACKLOG {
        cluster.ok("n1", &["infer", "lenet", "digit.png", "1"]);
    }
    std::thread::sleep(SETTLE_TIME);
    let before = finished();
    let started = Instant::now();
    std::thread::sleep(WINDOW);
    let rate = (finished() - before) as f64 / started.elapsed().as_secs_f64();
    assert!(backlog() > 0, "the jobs ended before their rate was measured");
    rate
}
