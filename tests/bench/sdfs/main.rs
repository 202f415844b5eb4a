//! `make bench-sdfs`: SDFS on six nodes that share this machine's disk. The baselines are plain
//! file operations, measured in the same run.
//!
//! `PARTS` selects from `files`, `sparse`, `small`, `planner`, `repair`, `jobs-during-repair` and
//! `restart`. `ROUNDS` is the number of repetitions, of which the median is reported.
//! The times include the startup of `dlc`.

mod baseline;
mod files;
mod jobs_during_repair;
mod planner;
mod repair;
mod restart;
mod small;
mod sparse;

use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use test_support::parts::run_parts;
use test_support::{Cluster, measurements};

const NODES: usize = 6;

fn main() -> ExitCode {
    run_parts(&[
        ("files", files::measure),
        ("sparse", sparse::measure),
        ("small", small::measure),
        ("planner", planner::measure),
        ("repair", repair::measure),
        ("jobs-during-repair", jobs_during_repair::measure),
        ("restart", restart::measure),
    ])
}

fn start_cluster(dir: &Path) -> Cluster {
    let mut cluster = Cluster::without_models(dir);
    cluster.start_nodes(NODES);
    cluster
}

fn rounds(default: usize) -> usize {
    measurements::env_number("ROUNDS", default)
}

/// Returns the seconds that `work` takes.
fn time(work: impl FnOnce()) -> f64 {
    let start = Instant::now();
    work();
    start.elapsed().as_secs_f64()
}

/// Returns the largest growth of any node's memory since `before`, in MiB.
fn memory_growth(cluster: &Cluster, before: &[u64]) -> f64 {
    let now = memory(cluster).into_iter().zip(before);
    let growth = now.map(|(now, before)| now.saturating_sub(*before));
    growth.max().unwrap_or(0) as f64
}

/// Returns the anonymous resident memory of each node in MiB, which excludes mapped files.
fn memory(cluster: &Cluster) -> Vec<u64> {
    let ids = cluster.nodes.values().map(|node| node.child.id());
    ids.map(|id| measurements::memory_kib(&id.to_string(), "RssAnon") / 1024).collect()
}

/// Polls `probe` until it returns `Some`. Returns `None` after `timeout`.
fn poll<T>(timeout: Duration, mut probe: impl FnMut() -> Option<T>) -> Option<T> {
    let deadline = Instant::now() + timeout;
    while Instant::now() < deadline {
        if let Some(found) = probe() {
            return Some(found);
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    None
}
