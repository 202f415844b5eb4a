//! `make bench-jobs`: the throughput of a cluster on this machine, compared with the same work
//! without a cluster.
//!
//! `PARTS` selects from:
//!
//! - `accuracy`: LeNet and ResNet-50 on their test sets;
//! - `lenet`, `resnet50`: jobs, compared with our own backend on one thread per core;
//! - `feed`: how busy simulated GPUs are kept;
//! - `limits`: whether jobs name the stage that limits them;
//! - `fairness`: the rates of two concurrent jobs;
//! - `siege`: the rate of a job during an attack by unauthenticated clients;
//! - `photographs`: `classify`, compared with a Python script using Pillow and ONNX Runtime;
//! - `zero-shot`: zero-shot and linear probe accuracy;
//! - `held-out`: labels, search and probes on photographs that no threshold has seen;
//! - `cold-cache`, `warm-cache`: latency with a cold and a warm embedding cache;
//! - `large-cache`: one new photograph beside a million cached ones;
//! - `large`: ten million inputs in one job over a share;
//! - `many`: a million inputs, and a thousand concurrent jobs;
//! - `unreadable`: a job over MinIO in which a tenth of the objects cannot be read;
//! - `shards`: tar shards in MinIO, compared with their images in a directory;
//! - `rerun`: the same command again over a million inputs, with 1 % new ones;
//! - `many-rows`: the memory of a job over 20 million rows of shards, and of the same command again;
//! - `lost-cluster`: a job from MinIO to MinIO that a new cluster completes.

mod accuracy;
mod baseline;
mod cache;
mod fairness;
mod feed;
mod held_out;
mod large;
mod many;
mod photographs;
mod reruns;
mod shards;
mod siege;
mod throughput;
mod unreadable;
mod zero_shot;

use std::process::ExitCode;

use test_support::parts::run_parts;

fn main() -> ExitCode {
    run_parts(&[
        ("accuracy", accuracy::measure),
        ("lenet", throughput::measure_lenet),
        ("resnet50", throughput::measure_resnet),
        ("feed", feed::measure),
        ("limits", feed::measure_limits),
        ("fairness", fairness::measure),
        ("siege", siege::measure),
        ("photographs", photographs::measure),
        ("zero-shot", zero_shot::measure_accuracy),
        ("held-out", held_out::measure),
        ("cold-cache", zero_shot::time_cold_cache),
        ("warm-cache", cache::time_warm_cache),
        ("large-cache", cache::time_large_cache),
        ("large", large::measure),
        ("many", many::measure),
        ("unreadable", unreadable::measure),
        ("shards", shards::measure),
        ("rerun", reruns::measure_rerun),
        ("many-rows", reruns::measure_many_rows),
        ("lost-cluster", reruns::measure_lost_cluster),
    ])
}
