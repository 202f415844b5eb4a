//! `make bench-takeover`: failover time of ten jobs on seven real nodes after the coordinator or a
//! worker fails.
//!
//! `ROUNDS` (default 12) is the number of failures of each kind. `PARTS` selects from `none`,
//! `killed`, `stopped`, `worker-killed`, `worker-stopped` and `cut`. Links are cut between network
//! namespaces.
//!
//! Each failure yields two measurements, in seconds since the failure:
//!
//! - when a client sees the count of finished queries rise again;
//! - when throughput has recovered: the start of the first second in which the survivors reach 95 %
//!   of their steady-state rate, which is measured from four to eight seconds after the failure.

use std::path::Path;
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use dlc_client::Client;
use dlc_protocol::client::{ReadRequest, Reply};
use test_support::digits::{Split, write_digits};
use test_support::measurements::{env_number, record_spread};
use test_support::namespaces::{is_in_hub, run_in_hub};
use test_support::parts::run_parts;
use test_support::{Cluster, Failure, namespaces};

const NODES: usize = 7;
/// The whole training set.
const INPUTS: usize = 60_000;
/// Number of concurrent jobs. Each outlasts a round.
const JOBS: usize = 10;
const BATCH: &str = "2";
const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);
const TIMEOUT: Duration = Duration::from_secs(300);

/// The node that fails.
#[derive(Clone, Copy)]
enum Victim {
    Coordinator,
    Worker,
    /// A control, which shows how much the rate varies by itself.
    Nobody,
}

/// The count of finished queries at a time.
type Sample = (Instant, u64);

fn main() -> ExitCode {
    use Victim::{Coordinator, Nobody, Worker};
    if is_in_hub() {
        return run_parts(&[("cut", |dir| run(dir, "cut", Coordinator, Failure::LinkDown))]);
    }
    run_parts(&[
        ("none", |dir| run(dir, "none", Nobody, Failure::Killed)),
        ("killed", |dir| run(dir, "killed", Coordinator, Failure::Killed)),
        ("stopped", |dir| run(dir, "stopped", Coordinator, Failure::Stopped)),
        ("worker-killed", |dir| run(dir, "worker-killed", Worker, Failure::Killed)),
        ("worker-stopped", |dir| run(dir, "worker-stopped", Worker, Failure::Stopped)),
        ("cut", |_| run_in_hub("A cut link", "cut", NODES)),
    ])
}

fn run(dir: &Path, name: &str, victim: Victim, failure: Failure) {
    if write_digits(dir, Split::Training, INPUTS).is_none() {
        return;
    }
    let mut cluster = match failure {
        Failure::LinkDown => namespaces::cluster(dir, NODES),
        _ => Cluster::with_nodes(dir, NODES),
    };
    cluster.ok("n1", &["train", "lenet"]);
    cluster.ok("n1", &["upload_data", "digit.png", &INPUTS.to_string()]);
    let mut jobs = 0;
    let mut resumed = Vec::new();
    let mut recovered = Vec::new();
    for number in 1..=env_number("ROUNDS", 12) {
        let [count, rate] = round(&mut cluster, victim, failure, &mut jobs);
        eprintln!("round {number}: count rises {count:.2}, rate recovers {rate:.2}");
        resumed.push(count);
        recovered.push(rate);
    }
    end_jobs(&cluster, "n1", jobs);
    record_spread(&format!("takeover.{name}.resumed"), &resumed, "s");
    record_spread(&format!("takeover.{name}.recovered"), &recovered, "s");
}

/// Injects one failure and repairs it. Returns when the count rose and when the rate recovered.
fn round(cluster: &mut Cluster, victim: Victim, failure: Failure, jobs: &mut u64) -> [f64; 2] {
    let names: Vec<String> = cluster.nodes.keys().cloned().collect();
    keep_jobs_running(cluster, &names[0], jobs);
    let leader = cluster.coordinator(&names[0]).expect("a coordinator");
    let others: Vec<&String> = names.iter().filter(|name| **name != leader).collect();
    let observer = others[0].clone();
    let victim = match victim {
        Victim::Worker => others.last().copied(),
        Victim::Coordinator => Some(&leader),
        Victim::Nobody => None,
    };
    let addr = cluster.nodes[&observer].addr;
    let samples = Mutex::new(Vec::new());
    let stop = AtomicBool::new(false);
    let failed = std::thread::scope(|scope| {
        scope.spawn(|| sample(Client::new(addr, test_support::keyring()), &samples, &stop));
        std::thread::sleep(Duration::from_secs(2));
        let failed = Instant::now();
        if let Some(victim) = victim {
            cluster.fail(victim, failure);
        }
        std::thread::sleep(Duration::from_secs(9));
        stop.store(true, Ordering::Relaxed);
        failed
    });
    if let Some(victim) = victim {
        cluster.recover(victim, failure);
        cluster.wait_for_members(NODES);
        // Let the restored node load the model and become a standby.
        std::thread::sleep(Duration::from_secs(2));
    }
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
        let counts = cluster.finished_queries(node);
        let running = &counts[counts.len() - JOBS..];
        if running.iter().all(|count| *count < INPUTS as u64 * 4 / 10) {
            return;
        }
        end_jobs(cluster, node, *jobs);
    }
    for _ in 0..JOBS {
        cluster.ok(node, &["infer", "lenet", "digit.png", BATCH]);
        *jobs += 1;
    }
}

/// Checks that the first of the running jobs ends with one row for each input, without errors.
/// The others, up to `jobs`, are cancelled, because they would take many minutes.
fn end_jobs(cluster: &Cluster, node: &str, jobs: u64) {
    let first = jobs - JOBS as u64;
    for job in first + 1..jobs {
        cluster.ok(node, &["cancel", &job.to_string()]);
    }
    cluster.wait_for_jobs(node, TIMEOUT);
    let rows = cluster.result(node, first);
    assert_eq!(rows.len(), INPUTS, "job {first}");
    assert!(rows.values().all(Result::is_ok), "job {first} has errors");
    println!("job {first}: one row for each of its {INPUTS} inputs");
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
