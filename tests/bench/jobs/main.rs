//! `make bench-jobs`: the throughput of a cluster on this machine, compared with the same work
//! without a cluster.
//!
//! `PARTS` selects from:
//!
//! - `lenet`, `resnet50`: jobs, compared with our own backend on one thread per core;
//! - `photographs`: `classify`, compared with a Python script using Pillow and ONNX Runtime;
//! - `zero-shot`: zero-shot and linear probe accuracy;
//! - `held-out`: labels, search, keywords and probes on photographs that no threshold has seen;
//! - `cold-cache`, `warm-cache`: latency with a cold and a warm embedding cache;
//! - `large-cache`: one new photograph beside a million cached ones;
//! - `page`: responsiveness of the sorter page;
//! - `large`: ten million inputs in one job over a share;
//! - `many`: a million inputs, and a thousand concurrent jobs.
//!
//! `NODES` (default 1), `BATCHES` and `ROUNDS` (default 5) size the comparisons. Both sides read,
//! decode and classify the files and write the rows. Their runs alternate, and the median ratio is
//! reported.

mod baseline;
mod cache;
mod held_out;
mod large;
mod many;
mod photographs;
mod zero_shot;

use std::path::Path;
use std::time::{Duration, Instant};

use dlc_client::Client;
use dlc_inference::torch;
use dlc_protocol::client::{JobStats, ReadRequest, Reply};
use test_support::digits::{Split, write_digits};
use test_support::measurements::{env_number, env_numbers, verdict};
use test_support::{Cluster, wait_until};

use self::baseline::Baseline;
use self::photographs::PythonBaseline;

const TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The files that both sides classify: `STEM0.EXTENSION`, `STEM1.EXTENSION` …
pub struct Workload {
    model: &'static str,
    stem: &'static str,
    extension: &'static str,
    count: usize,
    /// Number of concurrent jobs over the same files. The baseline reads the files as many times.
    jobs: usize,
    batches: &'static [usize],
    /// The required ratio of the cluster's throughput to the baseline's.
    min_ratio: f64,
}

const LENET: Workload = Workload {
    model: "lenet",
    stem: "digit",
    extension: "png",
    count: 60_000,
    jobs: 4,
    batches: &[1, 5, 10, 32],
    min_ratio: 0.9,
};

const RESNET: Workload = Workload {
    model: "imagenet",
    stem: "flower",
    extension: "jpg",
    count: 240,
    jobs: 2,
    batches: &[1, 2, 4, 10],
    min_ratio: 0.95,
};

fn main() {
    // Use the same libtorch settings as `node`.
    torch::reexec_with_library_env().ok();
    let parts: Vec<String> = std::env::args().skip(1).collect();
    let is_selected = |part: &str| parts.is_empty() || parts.iter().any(|it| it == part);
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let files = dir.path().join("files");
    if is_selected("many") {
        many::measure(dir.path());
    }
    if is_selected("large") {
        large::measure(dir.path());
    }
    if is_selected("photographs")
        && let Some(script) = PythonBaseline::find()
    {
        photographs::measure(dir.path(), &script);
    }
    if is_selected("zero-shot") {
        zero_shot::measure_accuracy(dir.path());
    }
    if is_selected("held-out") {
        held_out::measure(dir.path());
    }
    if is_selected("cold-cache")
        && let Some(script) = PythonBaseline::find()
    {
        zero_shot::time_cold_cache(dir.path(), &script);
    }
    if is_selected("warm-cache") {
        cache::time_warm_cache(dir.path());
    }
    if is_selected("large-cache") {
        cache::time_large_cache(dir.path());
    }
    if is_selected("page") {
        zero_shot::time_page(dir.path());
    }
    if is_selected("lenet") && write_digits(&files, Split::Training, LENET.count).is_some() {
        compare(&LENET, dir.path());
    }
    if is_selected("resnet50") && write_flowers(&files, RESNET.count).is_some() {
        compare(&RESNET, dir.path());
    }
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

fn compare(workload: &Workload, dir: &Path) {
    let files = dir.join("files");
    println!(
        "{}: {} files, {} times, queries/s of the cluster and the baseline (median ratio; target: \
         at least {})",
        workload.model, workload.count, workload.jobs, workload.min_ratio
    );
    println!("nodes  batch    cluster   baseline   ratio");
    let baseline = Baseline::load(workload.model);
    for nodes in env_numbers("NODES", &[1]) {
        let home = dir.join(format!("{}-{nodes}", workload.model));
        let cluster = Cluster::with_nodes(&home, nodes);
        cluster.ok("n1", &["train", workload.model]);
        let pattern = files.join(format!("{}.{}", workload.stem, workload.extension));
        let pattern = pattern.display().to_string();
        let count = workload.count.to_string();
        cluster.ok("n1", &["upload_data", &pattern, &count]);
        for batch in env_numbers("BATCHES", workload.batches) {
            let round = |_| {
                let cluster_rate = run_jobs(&cluster, workload, batch);
                let baseline_rate = baseline.run(workload, &files, batch);
                eprintln!("  batch {batch}: {cluster_rate:.0} {baseline_rate:.0}");
                [cluster_rate / baseline_rate, cluster_rate, baseline_rate]
            };
            let mut results: Vec<[f64; 3]> = (0..env_number("ROUNDS", 5)).map(round).collect();
            results.sort_by(|a, b| a[0].total_cmp(&b[0]));
            let [ratio, cluster_rate, baseline_rate] = results[results.len() / 2];
            let verdict = verdict(ratio >= workload.min_ratio);
            println!(
                "{nodes:>5} {batch:>6} {cluster_rate:>10.0} {baseline_rate:>10.0} {ratio:>7.2} \
                 {verdict}"
            );
        }
    }
}

/// Returns the queries per second from the first submission to the last row.
fn run_jobs(cluster: &Cluster, workload: &Workload, batch: usize) -> f64 {
    let mut client = Client::new(cluster.nodes["n1"].addr, test_support::keyring());
    let dataset = format!("{}.{}", workload.stem, workload.extension);
    let args = ["infer", workload.model, &dataset, &batch.to_string()];
    let start = Instant::now();
    let submit = || cluster.json("n1", &args)["job"].as_u64().expect("a number");
    let submitted: Vec<u64> = (0..workload.jobs).map(|_| submit()).collect();
    let mut elapsed = Duration::ZERO;
    wait_until("every input has its row", TIMEOUT, || {
        std::thread::sleep(POLL_INTERVAL);
        elapsed = start.elapsed();
        match client.request(ReadRequest::Jobs) {
            Ok(Reply::Jobs(jobs)) => {
                let jobs = jobs.iter().map(|job| &job.stats);
                let own_jobs = jobs.filter(|job| submitted.contains(&job.job.0));
                let is_done = |job: &JobStats| job.errors == 0 && job.count == job.total;
                own_jobs.filter(|job| is_done(job)).count() == submitted.len()
            }
            other => panic!("{other:?}"),
        }
    });
    cluster.wait_for_jobs("n1", TIMEOUT);
    (workload.count * workload.jobs) as f64 / elapsed.as_secs_f64()
}
