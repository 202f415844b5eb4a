//! A LeNet job joins a running ResNet-50 job, on 10 nodes. Their query rates should be equal within
//! 10 % (guarantee P9).
//!
//! Rates are compared over a sliding window in which each node finishes ten batches of the first
//! job. A shorter window would mostly measure which tasks happen to be in flight.

use std::path::Path;
use std::time::{Duration, Instant};

use dlc_client::Client;
use dlc_messages::client::{JobStats, ReadRequest, Reply};
use test_support::digits::{Split, write_digits};
use test_support::measurements::{env_number, record};
use test_support::{Cluster, wait_until};

const INPUTS: usize = 3_000;
const BATCH: u64 = 2;
/// The length of the measurement, in windows.
const WINDOWS: u64 = 3;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(10);
const TIMEOUT: Duration = Duration::from_secs(300);

struct Sample {
    /// Seconds since the submission of the second job.
    seconds: f64,
    /// The queries that each job has finished since the second job was submitted.
    counts: [u64; 2],
    /// Whether a task of the second job has been assigned.
    has_started: bool,
}

pub fn measure(dir: &Path) {
    let files = dir.join("files");
    if write_flowers(&files, INPUTS).and(write_digits(&files, Split::Test, INPUTS)).is_none() {
        return;
    }
    let nodes = env_number("NODES", 10);
    let cluster = Cluster::with_nodes(&dir.join("cluster"), nodes);
    for (model, pattern) in [("imagenet", "../files/flower.jpg"), ("lenet", "../files/digit.png")] {
        cluster.ok("n1", &["train", model]);
        cluster.ok("n1", &["upload_data", pattern, &INPUTS.to_string()]);
    }
    let window = 10 * nodes as u64 * BATCH;
    let samples = run_both(&cluster, WINDOWS * window);
    record_samples(&format!("jobs.fairness.{nodes}"), &samples, window);
}

/// Writes `count` images as `flower0.jpg`, `flower1.jpg` and so on. Returns `None` if the dataset
/// is missing.
fn write_flowers(dir: &Path, count: usize) -> Option<()> {
    let Some(dataset_dir) = test_support::flowers_dir() else {
        test_support::skipped("data/flowers is missing; `make data-flowers` fetches it");
        return None;
    };
    std::fs::create_dir_all(dir).expect("create the directory");
    let flowers = test_support::test_split(&dataset_dir);
    for (number, (_, file)) in (0..count).zip(flowers.iter().cycle()) {
        std::fs::write(dir.join(format!("flower{number}.jpg")), file).expect("write the file");
    }
    Some(())
}

/// Starts both jobs, and samples them until the first has finished `queries` beside the second.
fn run_both(cluster: &Cluster, queries: u64) -> Vec<Sample> {
    let mut client = Client::new(cluster.nodes["n1"].addr, test_support::keyring());
    let mut jobs = || -> Vec<JobStats> {
        match client.request(ReadRequest::Jobs) {
            Ok(Reply::Jobs(jobs)) => jobs.into_iter().map(|job| job.stats).collect(),
            other => panic!("{other:?}"),
        }
    };
    cluster.ok("n1", &["infer", "imagenet", "flower.jpg", &BATCH.to_string()]);
    wait_until("all nodes work on the first job", TIMEOUT, || {
        let job = &jobs()[0];
        job.count > 0 && job.assigned_nodes.len() == cluster.nodes.len()
    });
    let before = jobs()[0].count;
    let submitted = Instant::now();
    cluster.ok("n1", &["infer", "lenet", "digit.png", &BATCH.to_string()]);
    let mut samples: Vec<Sample> = Vec::new();
    while samples.last().is_none_or(|sample| sample.counts[0] < queries) {
        assert!(submitted.elapsed() < TIMEOUT, "the first job makes too little progress");
        let jobs = jobs();
        samples.push(Sample {
            seconds: submitted.elapsed().as_secs_f64(),
            counts: [jobs[0].count - before, jobs[1].count],
            has_started: jobs[1].served > 0,
        });
        std::thread::sleep(SAMPLE_INTERVAL);
    }
    samples
}

fn record_samples(id: &str, samples: &[Sample], window: u64) {
    let started = samples.iter().find(|sample| sample.has_started).expect("the second job starts");
    record(&format!("{id}.started"), started.seconds, "s");
    // If the counts never stay together, this is the length of the whole measurement.
    let last_unfair = samples.iter().rfind(|sample| !is_fair(sample.counts)).unwrap_or(started);
    record(&format!("{id}.settled"), last_unfair.seconds, "s");
    let windows = samples.iter().filter_map(|end| {
        let start = samples.iter().rfind(|sample| sample.counts[0] + window <= end.counts[0])?;
        Some(is_fair([0, 1].map(|job| end.counts[job] - start.counts[job])))
    });
    let windows: Vec<bool> = windows.collect();
    let fair = windows.iter().filter(|is_fair| **is_fair).count();
    record(&format!("{id}.fair-windows"), 100.0 * fair as f64 / windows.len() as f64, "%");
}

/// Returns whether two counts are within 10 % of the larger one.
fn is_fair([first, second]: [u64; 2]) -> bool {
    first > 0 && 10 * first.abs_diff(second) <= first.max(second)
}
