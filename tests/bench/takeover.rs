//! `make bench SUITE=takeover`: failover time of ten jobs on seven real nodes after the coordinator
//! fails.
//!
//! `ROUNDS` (default 5) is the number of failures of each kind. `PARTS` selects from `killed` and
//! `stopped`.

mod recovery;

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use test_support::digits::{Split, write_digits};
use test_support::measurements::{env_number, record_spread};
use test_support::parts::run_parts;
use test_support::{Cluster, Failure};

use crate::recovery::time_outage;

const NODES: usize = 7;
/// The number of inputs of each job: the whole MNIST training set.
const INPUTS: usize = 60_000;
/// Number of concurrent jobs. Each outlasts a round.
const JOBS: usize = 10;
const BATCH: &str = "2";
const TIMEOUT: Duration = Duration::from_secs(300);

fn main() -> ExitCode {
    run_parts(&[
        ("killed", |dir| run(dir, "killed", Failure::Killed)),
        ("stopped", |dir| run(dir, "stopped", Failure::Stopped)),
    ])
}

fn run(dir: &Path, name: &str, failure: Failure) {
    if write_digits(dir, Split::Training, INPUTS).is_none() {
        return;
    }
    let mut cluster = Cluster::with_nodes(dir, NODES);
    cluster.ok("n1", &["train", "lenet"]);
    cluster.ok("n1", &["upload_data", "digit.png", &INPUTS.to_string()]);
    let mut jobs = 0;
    let rounds = (0..env_number("ROUNDS", 5)).map(|_| round(&mut cluster, failure, &mut jobs));
    let rounds: Vec<f64> = rounds.collect();
    end_jobs(&cluster, "n1", jobs);
    record_spread(&format!("takeover.{name}"), &rounds, "s");
}

/// Injects one failure and repairs it. Returns the seconds until the jobs had new rows.
fn round(cluster: &mut Cluster, failure: Failure, jobs: &mut u64) -> f64 {
    let names: Vec<String> = cluster.nodes.keys().cloned().collect();
    keep_jobs_running(cluster, &names[0], jobs);
    let leader = cluster.coordinator(&names[0]).expect("a coordinator");
    let observer = names.iter().find(|name| **name != leader).expect("a standby");
    let observer = cluster.nodes[observer].addr;
    let seconds = time_outage(observer, || cluster.fail(&leader, failure));
    cluster.recover(&leader, failure);
    cluster.wait_for_members(NODES);
    // Let the restored node load the model and become a standby.
    std::thread::sleep(Duration::from_secs(2));
    seconds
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
