//! `make bench SUITE=jobs`: jobs on a cluster on this machine.
//!
//! `PARTS` selects from:
//!
//! - `accuracy`: LeNet and ResNet-50 on their test sets;
//! - `stages`: the CPU time per image of each stage, and of the busiest thread;
//! - `feed`: how busy simulated GPUs are kept;
//! - `large-node`: how busy a node of 96 cores keeps 8 GPUs from a bucket;
//! - `also`: three models in one job, compared with three jobs;
//! - `fairness`: the rates of two concurrent jobs;
//! - `shards`: tar shards in MinIO, compared with their images in a directory;
//! - `embeddings`: a search and five labels for a million embeddings, compared with NumPy;
//! - `duplicates`: the duplicates among a million embeddings, compared with faiss;
//! - `lease-holder`: the CPU time that the holder of a table lease needs per embedding;
//! - `rerun`: the same command again over a million inputs, with 1 % new ones;
//! - `many-rows`: the memory of a job over 20 million rows of shards, and of its second run;
//! - `many-parts`: reruns of a table of 10,000 parts in MinIO, and their cost per part;
//! - `table-rows`: reruns of a table of a million embeddings in MinIO, and their cost per row;
//! - `throttling`: a job that rewrites 1,000 parts, while 30 % of the requests get SlowDown.

mod accuracy;
mod embeddings;
mod extra_models;
mod fairness;
mod feed;
mod large_node;
mod large_tables;
mod lease_holder;
mod linked_images;
mod reruns;
mod shards;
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
        ("accuracy", accuracy::measure),
        ("stages", stages::measure),
        ("feed", feed::measure),
        ("also", extra_models::measure),
        ("large-node", large_node::measure),
        ("fairness", fairness::measure),
        ("shards", shards::measure),
        ("embeddings", embeddings::measure),
        ("duplicates", embeddings::measure_duplicates),
        ("lease-holder", lease_holder::measure),
        ("rerun", reruns::measure_rerun),
        ("many-rows", reruns::measure_many_rows),
        ("many-parts", large_tables::measure_many_parts),
        ("table-rows", large_tables::measure_rows),
        ("throttling", large_tables::measure_throttling),
    ])
}
