//! The throughput of jobs, compared with our own backend on one thread per core.
//!
//! `NODES` (default 1), `BATCHES` and `ROUNDS` (default 3) size the comparisons. Both sides read,
//! decode and classify the files and write the rows. Their runs alternate, and the round with the
//! median ratio is reported.

use std::path::Path;
use std::time::{Duration, Instant};

use dlc_client::Client;
use dlc_protocol::client::{ReadRequest, Reply};
use test_support::digits::{Split, write_digits};
use test_support::measurements::{env_number, env_numbers, record};
use test_support::{Cluster, wait_until};

use crate::baseline::Baseline;

const TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The files that both sides classify: `STEM0.EXTENSION`, `STEM1.EXTENSION` …
pub struct Workload {
    model: &'static str,
    pub stem: &'static str,
    pub extension: &'static str,
    pub count: usize,
    batches: &'static [usize],
}

const LENET: Workload = Workload {
    model: "lenet",
    stem: "digit",
    extension: "png",
    count: 60_000,
    batches: &[1, 5, 32],
};

const RESNET: Workload =
    Workload { model: "imagenet", stem: "flower", extension: "jpg", count: 240, batches: &[1, 10] };

pub fn measure_lenet(dir: &Path) {
    if write_digits(&dir.join("files"), Split::Training, LENET.count).is_some() {
        compare("lenet", &LENET, dir);
    }
}

pub fn measure_resnet(dir: &Path) {
    if write_flowers(&dir.join("files"), RESNET.count).is_some() {
        compare("resnet50", &RESNET, dir);
    }
}

/// Writes `count` images as `flower0.jpg`, `flower1.jpg` and so on. Returns `None` if the dataset
/// is missing.
pub fn write_flowers(dir: &Path, count: usize) -> Option<()> {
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

fn compare(name: &str, workload: &Workload, dir: &Path) {
    let files = dir.join("files");
    let baseline = Baseline::load(workload.model);
    let cluster = Cluster::with_nodes(&dir.join("cluster"), env_number("NODES", 1));
    cluster.ok("n1", &["train", workload.model]);
    let pattern = files.join(format!("{}.{}", workload.stem, workload.extension));
    let pattern = pattern.display().to_string();
    let count = workload.count.to_string();
    cluster.ok("n1", &["upload_data", &pattern, &count]);
    for batch in env_numbers("BATCHES", workload.batches) {
        let round = |_| {
            let cluster_rate = run_job(&cluster, workload, batch);
            let baseline_rate = baseline.run(workload, &files, batch);
            eprintln!("  batch {batch}: {cluster_rate:.0} {baseline_rate:.0}");
            [cluster_rate / baseline_rate, cluster_rate, baseline_rate]
        };
        let mut results: Vec<[f64; 3]> = (0..env_number("ROUNDS", 3)).map(round).collect();
        results.sort_by(|a, b| a[0].total_cmp(&b[0]));
        let [_, cluster_rate, baseline_rate] = results[results.len() / 2];
        record(&format!("jobs.{name}.batch-{batch}.rate"), cluster_rate, "images/s");
        record(&format!("jobs.{name}.batch-{batch}.baseline"), baseline_rate, "images/s");
    }
}

/// Returns the queries per second from the submission to the last row.
fn run_job(cluster: &Cluster, workload: &Workload, batch: usize) -> f64 {
    let mut client = Client::new(cluster.nodes["n1"].addr, test_support::keyring());
    let dataset = format!("{}.{}", workload.stem, workload.extension);
    let args = ["infer", workload.model, &dataset, &batch.to_string()];
    let start = Instant::now();
    let submitted = cluster.json("n1", &args)["job"].as_u64().expect("a number");
    let mut elapsed = Duration::ZERO;
    wait_until("every input has its row", TIMEOUT, || {
        std::thread::sleep(POLL_INTERVAL);
        elapsed = start.elapsed();
        match client.request(ReadRequest::Jobs) {
            Ok(Reply::Jobs(jobs)) => {
                let mut jobs = jobs.iter().map(|job| &job.stats);
                jobs.any(|job| job.job.0 == submitted && job.errors == 0 && job.count == job.total)
            }
            other => panic!("{other:?}"),
        }
    });
    cluster.wait_for_jobs("n1", TIMEOUT);
    workload.count as f64 / elapsed.as_secs_f64()
}
