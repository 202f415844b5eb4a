//! Scalability: one job with a million inputs and 999 small jobs on a single node. Measures the
//! node's memory and the latency of commands under that load.

use std::path::Path;
use std::time::{Duration, Instant};

use test_support::digits::{Split, write_digits};
use test_support::{Cluster, measurements};

const INPUTS: usize = 1_000_000;
/// With the large job this makes 1,000, the cluster's limit of unfinished jobs.
const SMALL_JOBS: usize = 999;
const SMALL_INPUTS: usize = 1_000;
const REPETITIONS: usize = 20;
const COMMANDS: [&[&str]; 4] =
    [&["job_stats"], &["job_info"], &["tail", "0", "10"], &["ls", "digit7.png"]];
const TIMEOUT: Duration = Duration::from_secs(900);

pub fn measure(dir: &Path) {
    let files = dir.join("many");
    if write_digits(&files, Split::Test, SMALL_INPUTS).is_none() {
        return;
    }
    for number in 0..SMALL_INPUTS {
        let file = |stem: &str| files.join(format!("{stem}{number}.png"));
        std::fs::copy(file("digit"), file("small")).expect("copy the file");
    }
    test_support::repeat_files(&files.join("digit.png"), SMALL_INPUTS, INPUTS);
    let cluster = Cluster::with_nodes(&dir.join("many-cluster"), 1);
    cluster.ok("n1", &["train", "lenet"]);
    let upload = |stem: &str, count: usize| {
        let pattern = files.join(format!("{stem}.png")).display().to_string();
        let before = memory(&cluster);
        let start = Instant::now();
        cluster.ok("n1", &["upload_data", &pattern, &count.to_string()]);
        let description = format!("{count} files stored");
        report(&cluster, &description, start, before, count);
    };
    upload("digit", INPUTS);
    upload("small", SMALL_INPUTS);
    let before = memory(&cluster);
    let start = Instant::now();
    submit(&cluster, "digit.png");
    report(&cluster, "the large job submitted", start, before, INPUTS);
    time_commands(&cluster, "with the large job running");
    let before = memory(&cluster);
    let start = Instant::now();
    let submissions = (0..SMALL_JOBS).map(|_| submit(&cluster, "small.png"));
    let mut times: Vec<Duration> = submissions.collect();
    times.sort();
    let millis = |time: Duration| time.as_secs_f64() * 1e3;
    let description = format!(
        "{SMALL_JOBS} small jobs submitted (median {:.1} ms, slowest {:.1} ms)",
        millis(times[SMALL_JOBS / 2]),
        millis(times[SMALL_JOBS - 1])
    );
    report(&cluster, &description, start, before, SMALL_JOBS);
    time_commands(&cluster, "with all jobs running");
    wait_for_jobs(&cluster);
}

/// Submits a job and returns the latency, including the startup of `dlc`.
fn submit(cluster: &Cluster, dataset: &str) -> Duration {
    let start = Instant::now();
    cluster.ok("n1", &["infer", "lenet", dataset, "32"]);
    start.elapsed()
}

fn time_commands(cluster: &Cluster, when: &str) {
    let mut slowest = Vec::new();
    for args in COMMANDS {
        let time = || {
            let start = Instant::now();
            cluster.ok("n1", args);
            start.elapsed()
        };
        let worst = (0..REPETITIONS).map(|_| time()).max().unwrap_or_default();
        slowest.push(format!("{} {} ms", args[0], worst.as_millis()));
    }
    println!("{when}, slowest of {REPETITIONS}: {}", slowest.join(", "));
}

fn wait_for_jobs(cluster: &Cluster) {
    let finished_queries = || cluster.finished_queries("n1").iter().sum::<u64>();
    let start = Instant::now();
    let before = finished_queries();
    assert_eq!(cluster.wait_for_jobs("n1", TIMEOUT), SMALL_JOBS + 1);
    let after = finished_queries();
    let seconds = start.elapsed().as_secs_f64();
    let expected = (INPUTS + SMALL_JOBS * SMALL_INPUTS) as u64;
    assert_eq!(after, expected, "each input has its row");
    let rate = (after - before) as f64 / seconds;
    println!("all {expected} inputs have a row; {rate:.0} queries/s over the remaining work");
    println!("{:.0} MB at the end", memory(cluster) / 1e6);
}

/// Resident memory of the node, in bytes.
fn memory(cluster: &Cluster) -> f64 {
    let process = cluster.nodes["n1"].child.id().to_string();
    measurements::memory_kib(&process, "VmRSS") as f64 * 1_024.0
}

fn report(cluster: &Cluster, description: &str, start: Instant, before: f64, count: usize) {
    let elapsed = start.elapsed();
    let after = memory(cluster);
    println!(
        "{description} in {:.2} s; {:.0} MB resident, an increase of {:.0} bytes per item",
        elapsed.as_secs_f64(),
        after / 1e6,
        (after - before) / count as f64
    );
}
