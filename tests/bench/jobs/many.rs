//! Scalability: one job with a million inputs and 999 small jobs on a single node. Measures the
//! node's memory and the latency of commands under that load. `INPUTS` sizes the large job.

use std::path::Path;
use std::time::{Duration, Instant};

use test_support::Cluster;
use test_support::digits::{Split, write_digits};
use test_support::measurements::{env_number, max, median, memory_kib, record};

use crate::zero_shot::seconds;

/// With the large job this makes 1,000, the cluster's limit of unfinished jobs.
const SMALL_JOBS: usize = 999;
const SMALL_INPUTS: usize = 1_000;
const SINGLE_INPUTS: usize = 200_000;
const REPETITIONS: usize = 20;
const COMMANDS: [&[&str]; 4] =
    [&["job_stats"], &["job_info"], &["tail", "1", "10"], &["ls", "digit7.png"]];
const TIMEOUT: Duration = Duration::from_secs(900);

pub fn measure(dir: &Path) {
    let inputs = env_number("INPUTS", 1_000_000);
    let files = dir.join("many");
    if write_digits(&files, Split::Test, SMALL_INPUTS).is_none() {
        return;
    }
    for number in 0..SMALL_INPUTS {
        let file = |stem: &str| files.join(format!("{stem}{number}.png"));
        std::fs::copy(file("digit"), file("small")).expect("copy the file");
        std::fs::copy(file("digit"), file("single")).expect("copy the file");
    }
    test_support::repeat_files(&files.join("single.png"), SMALL_INPUTS, SINGLE_INPUTS);
    test_support::repeat_files(&files.join("digit.png"), SMALL_INPUTS, inputs);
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
    upload("digit", inputs);
    upload("small", SMALL_INPUTS);
    upload("single", SINGLE_INPUTS);
    let before = memory(&cluster);
    let start = Instant::now();
    record("jobs.many.submit-large", submit(&cluster, "digit.png"), "s");
    report(&cluster, "the large job submitted", start, before, inputs);
    let before = memory(&cluster);
    let start = Instant::now();
    let submissions = (0..SMALL_JOBS).map(|_| submit(&cluster, "small.png"));
    record("jobs.many.submit-small", median(submissions.collect()), "s");
    report(&cluster, "the small jobs submitted", start, before, SMALL_JOBS);
    record("jobs.many.slowest-command", slowest_command(&cluster), "s");
    wait_for_jobs(&cluster, inputs);
    // Last, because the history has room for no further job.
    record("jobs.many.single-rate", single_rate(&cluster), "images/s");
}

/// Submits a job and returns the latency in seconds, including the startup of `dlc`.
fn submit(cluster: &Cluster, dataset: &str) -> f64 {
    let start = Instant::now();
    cluster.ok("n1", &["infer", "lenet", dataset, "32"]);
    start.elapsed().as_secs_f64()
}

/// Returns the rate of one job with the same batch size.
fn single_rate(cluster: &Cluster) -> f64 {
    submit(cluster, "single.png");
    cluster.ok("n1", &["wait", &(SMALL_JOBS + 1).to_string()]);
    let jobs = cluster.json("n1", &["job_stats"])["jobs"].take();
    jobs.as_array().and_then(|jobs| jobs.last()?["rate_total"].as_f64()).expect("a rate")
}

/// Returns the longest latency of any command, in seconds.
fn slowest_command(cluster: &Cluster) -> f64 {
    let time = |args: &[&str]| seconds(|| drop(cluster.ok("n1", args)));
    max(&Vec::from_iter((0..REPETITIONS).flat_map(|_| COMMANDS.map(time))))
}

fn wait_for_jobs(cluster: &Cluster, inputs: usize) {
    let finished_queries = || cluster.finished_queries("n1").iter().sum::<u64>();
    let start = Instant::now();
    let before = finished_queries();
    assert_eq!(cluster.wait_for_jobs("n1", TIMEOUT), SMALL_JOBS + 1);
    let after = finished_queries();
    let elapsed = start.elapsed().as_secs_f64();
    let expected = (inputs + SMALL_JOBS * SMALL_INPUTS) as u64;
    assert_eq!(after, expected, "each input has its row");
    let rate = (after - before) as f64 / elapsed;
    record("jobs.many.rate", rate, "images/s");
    record("jobs.many.memory", memory(cluster) / 1e6, "MB");
}

/// Resident memory of the node, in bytes.
fn memory(cluster: &Cluster) -> f64 {
    let process = cluster.nodes["n1"].child.id().to_string();
    memory_kib(&process, "VmRSS") as f64 * 1_024.0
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
