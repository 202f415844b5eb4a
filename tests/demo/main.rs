//! `make demo`: five local nodes classify the 10,000 MNIST test digits and the test split of the
//! flowers dataset concurrently, while a worker and the coordinator are killed. The results are
//! checked and evaluated, and the exit status is 0 only if every check passes.

mod datasets;

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use test_support::{Cluster, root, wait_until};

use self::datasets::Dataset;

const NODES: usize = 5;
const BATCH_SIZE: &str = "4";
/// Which node is killed at what percentage of the flowers job, which is nearly all of the work.
const KILLS: [(&str, u64); 2] = [("worker", 20), ("coordinator", 60)];
const TIMEOUT: Duration = Duration::from_secs(300);

fn main() {
    std::panic::set_hook(Box::new(|panic| {
        let reason = panic.payload_as_str().unwrap_or("unknown error");
        eprintln!("demo FAILED: {reason}\nThe nodes' logs are in run/demo/");
    }));
    if let Err(error) = demo() {
        panic!("{error:#}");
    }
}

/// Runs a command on a node, and prints the command and its output.
fn show(cluster: &Cluster, node: &str, line: &str) {
    println!("$ {line}");
    let arguments: Vec<&str> = line.split(' ').collect();
    println!("{}\n", cluster.ok(node, &arguments));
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
    println!("an introducer and {NODES} nodes on this machine:");
    let mut cluster = Cluster::with_nodes(&dir, NODES);
    for line in ["list_mem", "list_self", "train"] {
        show(&cluster, "n1", line);
    }
    for (dataset, directory) in datasets.iter().zip(["flowers", "digits"]) {
        let before = Instant::now();
        let count = dataset.labels.len();
        let upload = format!("upload_data {directory}/{} {count}", dataset.name);
        show(&cluster, "n1", &upload);
        println!(
            "({:.0} files/s, 4 replicas each)\n",
            count as f64 / before.elapsed().as_secs_f64()
        );
    }
    show(&cluster, "n1", "ls digit0.png");

    let before = Instant::now();
    for dataset in &datasets {
        let line = format!("infer {} {} {BATCH_SIZE}", dataset.model, dataset.name);
        show(&cluster, "n1", &line);
        // On a slow machine, the digits would otherwise finish before ResNet-50 is loaded.
        wait_until("all nodes work on the job", TIMEOUT, || {
            let jobs = cluster.json("n1", &["job_stats"])["jobs"].take();
            let newest = jobs.as_array().and_then(|jobs| jobs.last());
            newest.is_some_and(|job| job["assigned_nodes"].as_array().map(Vec::len) == Some(NODES))
        });
    }
    kill_nodes(&mut cluster, &datasets);
    let node = cluster.nodes.keys().next().context("a survivor")?;
    cluster.wait_for_jobs(node, TIMEOUT);
    println!("(classified in {:.1} s, both kills included)\n", before.elapsed().as_secs_f64());

    for line in ["job_info", "job_stats", "list_mem"] {
        show(&cluster, node, line);
    }
    for (job, dataset) in (0..).zip(&datasets) {
        evaluate(&cluster, node, job, dataset);
    }
    println!("demo passed in {:.0} s", started.elapsed().as_secs_f64());
    Ok(())
}

/// Checks every row of a job, and shows and checks its evaluation if it has true labels.
fn evaluate(cluster: &Cluster, node: &str, job: u64, dataset: &Dataset) {
    show(cluster, node, &format!("tail {job} 3"));
    show(cluster, node, &format!("get {job}.csv {job}.csv"));
    let correct = dataset.check_rows(&cluster.result(node, job));
    println!();
    if dataset.accuracy_min.is_some() {
        show(cluster, node, &format!("evaluate {job} --report {job}.html"));
        dataset.check_evaluation(&cluster.json(node, &["evaluate", &job.to_string()]), correct);
    }
}

/// Kills a worker and then the coordinator while the jobs run.
fn kill_nodes(cluster: &mut Cluster, datasets: &[Dataset]) {
    let totals: Vec<u64> = datasets.iter().map(|dataset| dataset.labels.len() as u64).collect();
    for (role, percent) in KILLS {
        let names: Vec<String> = cluster.nodes.keys().cloned().collect();
        let leader = cluster.coordinator(&names[0]).expect("a coordinator");
        let is_victim = |name: &&String| (**name == leader) == (role == "coordinator");
        let victim = names.iter().rfind(is_victim).expect("a victim");
        let survivor = names.iter().find(|name| *name != victim);
        let survivor = survivor.expect("a survivor");
        wait_until("enough flowers are classified", TIMEOUT, || {
            cluster.finished_queries(survivor)[0] * 100 >= percent * totals[0]
        });
        let before = cluster.finished_queries(survivor);
        cluster.kill(victim);
        let progress = datasets.iter().zip(&before);
        let progress: Vec<String> = progress
            .map(|(dataset, count)| format!("{count} of {} {}", dataset.labels.len(), dataset.name))
            .collect();
        println!("killed the {role} {victim} (SIGKILL) at {}", progress.join(" and "));
        let after = cluster.finished_queries(survivor);
        for (job, dataset) in datasets.iter().enumerate() {
            let name = dataset.name;
            let before = before[job];
            let after = after[job];
            assert!(
                after < totals[job],
                "{name} finished before {victim} was killed, so the demo does not show recovery"
            );
            assert!(
                after >= before,
                "{name} lost finished queries when {victim} was killed: {before}, then {after}"
            );
        }
    }
    println!();
}
