//! `make bench SUITE=jobs`: jobs on a cluster on this machine.
//!
//! `PARTS` selects from:
//!
//! - `stages`: the CPU time per image of each stage, and of the busiest thread;
//! - `feed`: how busy simulated GPUs are kept;
//! - `large-node`: how busy a node of 96 cores keeps 8 GPUs from a bucket;
//! - `fairness`: the rates of two concurrent jobs;
//! - `rerun`: the same command again over a million inputs, with 1 % new ones;
//! - `many-parts`: reruns of a table of 10,000 parts in MinIO, and their cost per part;
//! - `table-rows`: reruns of a table of a million embeddings in MinIO, and their cost per row.

mod fairness;
mod feed;
mod large_node;
mod large_tables;
mod linked_images;
mod reruns;
mod slow_bucket;
mod stages;
mod thread_times;

use std::process::ExitCode;

use test_support::parts::run_parts;

/// A node decodes with this allocator, so decoding alone is measured with it too.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    run_parts(&[
        ("stages", stages::measure),
        ("feed", feed::measure),
        ("large-node", large_node::measure),
        ("fairness", fairness::measure),
        ("rerun", reruns::measure_rerun),
        ("many-parts", large_tables::measure_many_parts),
        ("table-rows", large_tables::measure_rows),
    ])
}
