//! `make demo`: shows the two promises of the specification on seven local nodes. Two jobs keep
//! their rates within 10 % of each other, and the cluster survives three simultaneous failures.
//!
//! The exit status is 0 only if every check passes. The checks count rows and replicas, so a busy
//! machine only makes the demo slower.

mod datasets;

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use indicatif::HumanCount;
use test_support::{Cluster, executable, root, wait_until};

use self::datasets::Dataset;

const NODES: usize = 7;
const FAILURES: usize = 3;
const REPLICAS: usize = 4;
const BATCH_SIZE: u64 = 1;
/// The rates are compared once either job has gained this many rows.
const COMPARED_ROWS: u64 = 200;
const GAP_MAX_PERCENT: u64 = 10;
const TIMEOUT: Duration = Duration::from_secs(900);

// Running tasks must not fail the comparison. A fair job is behind by at most one task per node,
// and by the task with which the other job has taken the lead. That holds at both ends of the
// comparison.
const _: () = assert!(100 * 2 * (NODES as u64 + 1) * BATCH_SIZE < GAP_MAX_PERCENT * COMPARED_ROWS);

fn main() {
    std::panic::set_hook(Box::new(|panic| {
        let reason = panic.payload_as_str().unwrap_or("unknown error");
        eprintln!("demo FAILED: {reason}\nThe nodes' logs are in run/demo/");
    }));
    if let Err(error) = demo() {
        panic!("{error:#}");
    }
}

fn demo() -> Result<()> {
    let started = Instant::now();
    let dir = root().join("run/demo");
    if dir.exists() {
        let old = || format!("removing {}, left by the last demo", dir.display());
        std::fs::remove_dir_all(&dir).with_context(old)?;
    }
    let datasets =
        [datasets::flowers(root(), &dir.join("flowers"))?, datasets::digits(&dir.join("digits"))?];
    let mut cluster = start_cluster(&dir)?;
    submit_jobs(&cluster, &datasets);
    let rates = compare_rates(&cluster)?;
    let recovery = kill_nodes(&mut cluster, &datasets)?;
    show(&cluster, "list_mem");
    println!("The other nodes finish the jobs, and replace the lost replicas.\n");
    cluster.wait_for_jobs(console(&cluster), TIMEOUT);
    show(&cluster, "job_info");
    let [flowers, digits] = [0, 1].map(|job| check_results(&cluster, job, &datasets[job as usize]));
    let rows = HumanCount(datasets.iter().map(|dataset| dataset.labels.len() as u64).sum());
    let files = HumanCount(wait_for_repair(&cluster) as u64);
    let dlc = executable("dlc");
    let dlc = dlc.strip_prefix(root()).unwrap_or(&dlc).display();

    println!("demo passed in {} s\n", started.elapsed().as_secs());
    println!("  Rates      {rates}");
    println!("  Recovery   {recovery}");
    println!("  Rows       {rows} rows for {rows} images, each exactly once");
    println!("  Replicas   all {files} files have {REPLICAS} replicas again");
    println!("  Accuracy   {digits}");
    println!("             {flowers}\n");
    println!("Next, try a model from Hugging Face, on these images or on your own:\n");
    println!("  {dlc} infer microsoft/resnet-50 run/demo/flowers -o rows.csv");
    Ok(())
}

/// Returns the live node that gets the demo's commands.
fn console(cluster: &Cluster) -> &str {
    cluster.nodes.keys().next().expect("some nodes survive")
}

/// Runs a command, and prints the command and its output.
fn show(cluster: &Cluster, line: &str) {
    println!("$ {line}");
    let arguments: Vec<&str> = line.split(' ').collect();
    println!("{}\n", cluster.ok(console(cluster), &arguments));
}

/// Returns the numbers of rows of the flowers and of the digits.
fn count_rows(cluster: &Cluster) -> [u64; 2] {
    cluster.finished_queries(console(cluster)).try_into().expect("there are two jobs")
}

fn start_cluster(dir: &Path) -> Result<Cluster> {
    println!("An introducer and {NODES} nodes start on this machine.\n");
    let mut cluster = Cluster::new(dir);
    for number in 1..=NODES {
        // The nodes share one machine. With all its cores each, they would only need more memory.
        let started = cluster.start_with(&format!("n{number}"), &["--join", "--threads", "1"]);
        started.map_err(|reason| anyhow!("node n{number} cannot start: {reason}"))?;
    }
    cluster.wait_for_voters();
    show(&cluster, "list_mem");
    Ok(cluster)
}

fn submit_jobs(cluster: &Cluster, datasets: &[Dataset; 2]) {
    for (dataset, directory) in datasets.iter().zip(["flowers", "digits"]) {
        show(
            cluster,
            &format!("upload_data {directory}/{} {}", dataset.name, dataset.labels.len()),
        );
    }
    show(cluster, "ls digit0.png");
    show(cluster, "train");
    for dataset in datasets {
        show(cluster, &format!("infer {} {} {BATCH_SIZE}", dataset.model, dataset.name));
    }
}

/// Checks that both jobs gain rows equally fast from now on, and returns the line of the summary.
fn compare_rates(cluster: &Cluster) -> Result<String> {
    let before = count_rows(cluster);
    println!("LeNet is far faster than ResNet-50, but the two jobs must get equal rates.\n");
    let mut gains = [0, 0];
    for rows in [COMPARED_ROWS / 2, COMPARED_ROWS] {
        wait_until("the jobs gain rows", TIMEOUT, || {
            let now = count_rows(cluster);
            gains = [now[0] - before[0], now[1] - before[1]];
            gains.iter().any(|gain| *gain >= rows)
        });
        show(cluster, "job_stats");
    }
    let [flowers, digits] = gains;
    let gap = 100.0 * flowers.abs_diff(digits) as f64 / flowers.max(digits) as f64;
    let line = format!(
        "a gap of {gap:.1} % (limit: {GAP_MAX_PERCENT} %): {flowers} flowers to {digits} digits"
    );
    ensure!(gap <= GAP_MAX_PERCENT as f64, "the rates have {line}");
    Ok(line)
}

/// Kills the coordinator and two other nodes at once, and waits until both jobs gain rows again.
/// Returns the line of the summary.
fn kill_nodes(cluster: &mut Cluster, datasets: &[Dataset; 2]) -> Result<String> {
    let coordinator = cluster.wait_for_coordinator(console(cluster));
    let others = cluster.nodes.keys().rev().filter(|name| **name != coordinator);
    let others = Vec::from_iter(others.take(FAILURES - 1).cloned());
    let victims = Vec::from_iter(others.iter().chain([&coordinator]).map(String::as_str));
    let before = count_rows(cluster);
    let killed = Instant::now();
    cluster.kill_all(&victims);
    println!(
        "Killed at once (SIGKILL): {}, and the coordinator {coordinator}.\n",
        others.join(", ")
    );
    // Only a new coordinator can answer, and it knows all rows that the old one has committed.
    let inherited = count_rows(cluster);
    for (job, Dataset { name, labels, .. }) in datasets.iter().enumerate() {
        ensure!(inherited[job] >= before[job], "{name} has lost rows in the failure");
        ensure!(inherited[job] < labels.len() as u64, "{name} ended before the failure");
    }
    wait_until("both jobs gain rows again", TIMEOUT, || {
        let now = count_rows(cluster);
        now[0] > inherited[0] && now[1] > inherited[1]
    });
    let seconds = killed.elapsed().as_secs_f64();
    Ok(format!(
        "both jobs had new rows {seconds:.1} s after {FAILURES} of {NODES} nodes were killed"
    ))
}

/// Checks every row of `job`, and its accuracy. Returns the line of the summary.
fn check_results(cluster: &Cluster, job: u64, dataset: &Dataset) -> String {
    let node = console(cluster);
    let model = dataset.model;
    let correct = dataset.check_rows(&cluster.result(node, job));
    if let Err(reason) = dataset.accuracy_min {
        return format!("{model} has none: {reason}");
    }
    dataset.check_evaluation(&cluster.json(node, &["evaluate", &job.to_string()]), correct);
    format!("{model} has {:.1} %", 100.0 * correct as f64 / dataset.labels.len() as f64)
}

/// Waits until each file has all its replicas, and returns the number of files.
fn wait_for_repair(cluster: &Cluster) -> usize {
    assert_eq!(cluster.nodes.len(), REPLICAS, "each survivor must get each file");
    let count = |node: &str, command| {
        cluster.json(node, &[command])["files"].as_array().expect("a list of files").len()
    };
    let node = console(cluster);
    wait_until("no file lacks a replica", TIMEOUT, || count(node, "under") == 0);
    // The nodes themselves must confirm what the coordinator says.
    let files = count(node, "ls");
    for node in cluster.nodes.keys() {
        wait_until("each node stores each file", TIMEOUT, || count(node, "store") >= files);
    }
    files
}
