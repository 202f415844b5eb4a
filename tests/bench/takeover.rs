//! `make bench-takeover`: failover time of ten jobs on seven real nodes after the coordinator or a
//! worker fails.
//!
//! `ROUNDS` (default 20) is the number of failures of each kind. `KINDS` selects from `killed`,
//! `stopped`, `worker-killed`, `worker-stopped` and `cut`. Links are cut between network
//! namespaces.
//!
//! Each failure yields two measurements, in seconds since the failure:
//!
//! - when a client sees the count of finished queries rise again;
//! - when throughput has recovered: the start of the first second in which the survivors reach 95 %
//!   of their steady-state rate, which is measured from four to eight seconds after the failure.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use dlc_client::Client;
use dlc_protocol::client::{ReadRequest, Reply};
use test_support::digits::{Split, write_digits};
use test_support::measurements::{env_number, median, verdict};
use test_support::namespaces::run_in_hub;
use test_support::{Cluster, Failure, namespaces, wait_until};

/// The argument that marks the re-execution of this program inside the hub's network namespace.
const INSIDE: &str = "takeover-inside-the-hub";
const NODES: usize = 7;
/// The whole training set.
const INPUTS: usize = 60_000;
/// Number of concurrent jobs. Each outlasts a round.
const JOBS: usize = 10;
const BATCH: &str = "2";
const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);
/// Jobs are stuck if they finish no query within this time.
const TIMEOUT: Duration = Duration::from_secs(30);

/// A kind of failure.
struct Scenario {
    /// Its name in the `KINDS` environment variable.
    name: &'static str,
    failure: Failure,
    /// Whether a worker fails instead of the coordinator.
    targets_worker: bool,
    /// The upper limit for both measurements, in seconds.
    limit: f64,
}

const fn kind(name: &'static str, failure: Failure, targets_worker: bool, limit: f64) -> Scenario {
    Scenario { name, failure, targets_worker, limit }
}

const KINDS: [Scenario; 4] = [
    kind("killed", Failure::Killed, false, 1.5),
    kind("stopped", Failure::Stopped, false, 4.0),
    kind("worker-killed", Failure::Killed, true, 1.5),
    kind("worker-stopped", Failure::Stopped, true, 3.5),
];
const CUT: Scenario = kind("cut", Failure::LinkDown, false, 4.0);

/// The count of finished queries at a time.
type Sample = (Instant, u64);

fn main() {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let dir = dir.path();
    if write_digits(dir, Split::Training, INPUTS).is_none() {
        return;
    }
    if std::env::args().nth(1).as_deref() == Some(INSIDE) {
        return run(namespaces::cluster(dir, NODES), &[&CUT]);
    }
    let selected = std::env::var("KINDS").unwrap_or_default();
    let is_selected =
        |kind: &&Scenario| selected.is_empty() || selected.split(',').any(|it| it == kind.name);
    println!(
        "One of {NODES} real nodes fails while ten jobs run: the coordinator or a worker (seconds)"
    );
    println!("                                    p50    max   target");
    let kinds: Vec<&Scenario> = KINDS.iter().filter(is_selected).collect();
    if !kinds.is_empty() {
        run(Cluster::with_nodes(dir, NODES), &kinds);
    }
    if is_selected(&&CUT) {
        run_in_hub("A cut link", INSIDE, NODES);
    }
}

fn run(mut cluster: Cluster, kinds: &[&Scenario]) {
    let rounds: usize = env_number("ROUNDS", 20);
    cluster.ok("n1", &["train", "lenet"]);
    cluster.ok("n1", &["upload_data", "digit.png", &INPUTS.to_string()]);
    let mut jobs = 0;
    for kind in kinds {
        let mut results = Vec::new();
        let Scenario { name: what, limit, .. } = kind;
        for number in 1..=rounds {
            let [count, rate] = round(&mut cluster, kind, &mut jobs);
            eprintln!("{what}, round {number}: count rises {count:.2}, rate recovers {rate:.2}");
            results.push([count, rate]);
        }
        for (index, name) in ["count rises", "rate recovers"].iter().enumerate() {
            let times: Vec<f64> = results.iter().map(|result| result[index]).collect();
            let max = times.iter().copied().fold(0.0, f64::max);
            println!(
                "{what}: {name:<16} {:>6.2} {max:>6.2}   max {limit}: {} ({rounds} rounds)",
                median(times),
                verdict(max <= *limit)
            );
        }
    }
    check_results(&cluster, jobs);
}

/// Injects one failure and repairs it. Returns when the count rose and when the rate recovered.
fn round(cluster: &mut Cluster, kind: &Scenario, jobs: &mut u64) -> [f64; 2] {
    let names: Vec<String> = cluster.nodes.keys().cloned().collect();
    keep_jobs_running(cluster, &names[0], jobs);
    let leader = cluster.coordinator(&names[0]).expect("a coordinator");
    let others: Vec<&String> = names.iter().filter(|name| **name != leader).collect();
    let observer = others[0].clone();
    let victim = if kind.targets_worker { others[others.len() - 1].clone() } else { leader };
    let addr = cluster.nodes[&observer].addr;
    let samples = Mutex::new(Vec::new());
    let stop = AtomicBool::new(false);
    let failed = std::thread::scope(|scope| {
        scope.spawn(|| sample(Client::new(addr, test_support::keyring()), &samples, &stop));
        std::thread::sleep(Duration::from_secs(2));
        let failed = Instant::now();
        cluster.fail(&victim, kind.failure);
        std::thread::sleep(Duration::from_secs(9));
        stop.store(true, Ordering::Relaxed);
        failed
    });
    cluster.recover(&victim, kind.failure);
    cluster.wait_for_members(NODES);
    // Let the restored node load the model and become a standby.
    std::thread::sleep(Duration::from_secs(2));
    recovery(&samples.into_inner().expect("the sampler did not panic"), failed)
}

/// Returns the last count sampled at or before `moment`.
fn count_at(samples: &[Sample], moment: Instant) -> u64 {
    let before = samples.iter().rev().find(|(when, _)| *when <= moment);
    before.map_or(0, |(_, count)| *count)
}

/// Starts a new set of jobs if a running one has at most 60 % of its inputs left.
fn keep_jobs_running(cluster: &Cluster, node: &str, jobs: &mut u64) {
    if *jobs > 0 {
        let counts = counts(&mut Client::new(cluster.nodes[node].addr, test_support::keyring()))
            .expect("an answer");
        let running = &counts[counts.len() - JOBS..];
        if running.iter().all(|count| *count < INPUTS as u64 * 4 / 10) {
            return;
        }
        finish_jobs(cluster, node);
    }
    for _ in 0..JOBS {
        cluster.ok(node, &["infer", "lenet", "digit.png", BATCH]);
        *jobs += 1;
    }
}

/// Waits for all jobs as long as they make progress, which takes minutes on a slow machine.
fn finish_jobs(cluster: &Cluster, node: &str) {
    let mut client = Client::new(cluster.nodes[node].addr, test_support::keyring());
    let mut remaining = || {
        let counts = counts(&mut client).expect("a reply");
        counts.iter().map(|count| INPUTS as u64 - count).sum::<u64>()
    };
    let start = Instant::now();
    let initial = remaining();
    while let before @ 1.. = remaining() {
        wait_until("the jobs make progress", TIMEOUT, || {
            std::thread::sleep(Duration::from_millis(200));
            remaining() < before
        });
    }
    eprintln!("the last {initial} queries took {:.0?}", start.elapsed());
    cluster.wait_for_jobs(node, TIMEOUT);
}

/// Returns the number of finished queries of each job.
fn counts(client: &mut Client) -> Option<Vec<u64>> {
    match client.request(ReadRequest::Jobs) {
        Ok(Reply::Jobs(jobs)) => Some(jobs.iter().map(|job| job.stats.count).collect()),
        _ => None,
    }
}

fn sample(mut client: Client, samples: &Mutex<Vec<Sample>>, stop: &AtomicBool) {
    while !stop.load(Ordering::Relaxed) {
        if let Some(counts) = counts(&mut client) {
            let total = counts.iter().sum();
            samples.lock().expect("the sampler did not panic").push((Instant::now(), total));
        }
        std::thread::sleep(SAMPLE_INTERVAL);
    }
}

/// Returns the seconds from the failure until the count rose, and until the rate recovered.
fn recovery(samples: &[Sample], failed: Instant) -> [f64; 2] {
    let at = |moment: Instant| count_at(samples, moment);
    let since = |moment: Instant| moment.saturating_duration_since(failed).as_secs_f64();
    // Results that were in flight when the node failed can still arrive.
    let grace = failed + Duration::from_millis(50);
    let count_at_failure = at(grace);
    let risen = samples.iter().find(|(when, count)| *when > grace && *count > count_at_failure);
    let risen = risen.map_or(f64::INFINITY, |(when, _)| since(*when));
    let second = Duration::from_secs(1);
    let from = failed + 4 * second;
    let until = failed + 8 * second;
    let rate = (at(until) - at(from)) as f64 / 4.0;
    let later = samples.iter().map(|(when, _)| *when);
    let recovered = later
        .filter(|when| *when >= failed && *when <= until)
        .find(|when| (at(*when + second) - at(*when)) as f64 >= 0.95 * rate);
    [risen, recovered.map_or(f64::INFINITY, since)]
}

/// Checks that every job has one row for each input, without errors.
fn check_results(cluster: &Cluster, jobs: u64) {
    let node = cluster.nodes.keys().next().expect("a running node");
    finish_jobs(cluster, node);
    for job in 0..jobs {
        let rows = cluster.result(node, job);
        assert_eq!(rows.len(), INPUTS, "job {job}");
        assert!(rows.values().all(Result::is_ok), "job {job} has errors");
    }
    println!("{jobs} jobs of {INPUTS} inputs: one row per input, none lost or duplicated");
}
