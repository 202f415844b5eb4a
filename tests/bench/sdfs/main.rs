//! `make bench SUITE=sdfs`: SDFS on six nodes that share this machine's disk. The baselines are plain
//! file operations, measured in the same run.
//!
//! `PARTS` selects from `files` and `repair`. `ROUNDS` is the number of repetitions, of which the
//! median is reported. The times include the startup of `dlc`.

mod baseline;
mod files;
mod repair;

use std::path::Path;
use std::process::ExitCode;
use std::time::Instant;

use test_support::parts::run_parts;
use test_support::{Cluster, measurements};

const NODES: usize = 6;

fn main() -> ExitCode {
    run_parts(&[("files", files::measure), ("repair", repair::measure)])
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
