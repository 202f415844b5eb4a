//! What it costs to open, close and rewrite a large table of embeddings, in MinIO behind 30 ms of
//! latency.
//!
//! The cost per row is measured on tables as a job writes them, and the cost per part on tables
//! that are [cut](cutting) into tiny parts. Each cost is the slope between two tables whose sizes
//! differ by a factor of ten. `ROWS` scales all tables. It is 20,000 or a multiple of 100,000.

mod cutting;
mod dataset;
mod proxy;
mod rig;

use std::path::Path;

use test_support::measurements::{env_number, record};

use self::dataset::{Dataset, Layout};
use self::rig::{Rig, Run};

/// The number of rows in each part of a table that is cut.
const PART_ROWS: usize = 10;
/// The number of rows in each shard of a table that is not cut.
const SHARD_ROWS: usize = 1_000;

fn largest_row_count() -> usize {
    env_number("ROWS", 1_000_000)
}

fn largest_part_count() -> usize {
    largest_row_count() / 100
}

/// The two reruns of one table.
struct Reruns {
    /// The number of the table's parts or rows, whichever the benchmark varies.
    size: usize,
    unchanged: Run,
    /// The rerun after 0.2 % of the inputs were deleted.
    shrunk: Run,
}

impl Reruns {
    fn measure(rig: &Rig, dataset: &Dataset, size: usize) -> Reruns {
        let rows = dataset.rows() as u64;
        let unchanged = rig.run(dataset, "nothing new");
        assert_eq!([unchanged.count("computed"), unchanged.count("rows")], [0, rows]);
        let deleted = dataset.delete_some() as u64;
        let shrunk = rig.run(dataset, "after the deletions");
        assert_eq!(["computed", "removed"].map(|key| shrunk.count(key)), [0, deleted]);
        Reruns { size, unchanged, shrunk }
    }
}

/// Records the figures of the `large` table below `id`, and their slopes per `unit` of its size.
fn record_reruns(id: &str, unit: &str, small: &Reruns, large: &Reruns) {
    let growth = (large.size - small.size) as f64;
    for (rerun, small, large) in [
        ("unchanged", &small.unchanged, &large.unchanged),
        ("shrunk", &small.shrunk, &large.shrunk),
    ] {
        let id = format!("{id}.{rerun}");
        record(&format!("{id}.seconds"), large.seconds(), "s");
        record(&format!("{id}.requests"), large.requests() as f64, "");
        let micros = (large.seconds() - small.seconds()) * 1e6;
        record(&format!("{id}.time_per_{unit}"), micros / growth, "µs");
        for (role, node) in [("writer", rig::WRITER), ("coordinator", rig::COORDINATOR)] {
            record(&format!("{id}.{role}_memory"), large.peak_bytes(node) / 1e6, "MB");
            let bytes = large.peak_bytes(node) - small.peak_bytes(node);
            record(&format!("{id}.{role}_memory_per_{unit}"), bytes / growth, "bytes");
        }
    }
}

/// Starts a store, and has a job write the table of a new dataset into it.
fn write_table(dir: &Path, layout: Layout, rows: usize) -> Option<(Rig, Dataset)> {
    println!("{rows} rows from {}", layout.name());
    let rig = Rig::start(dir)?;
    let dataset = Dataset::write(&rig.share(), layout, rows);
    assert_eq!(rig.run(&dataset, "first run").count("computed"), rows as u64);
    Some((rig, dataset))
}

fn write_cut_table(dir: &Path, layout: Layout, parts: usize) -> Option<(Rig, Dataset)> {
    let (rig, dataset) = write_table(dir, layout, parts * PART_ROWS)?;
    cutting::cut_table(rig.store(), PART_ROWS);
    Some((rig, dataset))
}

pub fn measure_many_parts(dir: &Path) {
    let parts = largest_part_count();
    for layout in [Layout::Shards { rows: PART_ROWS }, Layout::Files] {
        let measure = |parts| {
            let (rig, dataset) = write_cut_table(dir, layout, parts)?;
            let reruns = Reruns::measure(&rig, &dataset, parts);
            assert_eq!(reruns.unchanged.parts(), parts, "the rerun has merged parts");
            Some(reruns)
        };
        let (Some(small), Some(large)) = (measure(parts / 10), measure(parts)) else { return };
        record_reruns(&format!("jobs.many_parts.{}", layout.name()), "part", &small, &large);
    }
}

pub fn measure_rows(dir: &Path) {
    let rows = largest_row_count();
    for layout in [Layout::Shards { rows: SHARD_ROWS }, Layout::Files] {
        let measure = |rows| {
            let (rig, dataset) = write_table(dir, layout, rows)?;
            Some(Reruns::measure(&rig, &dataset, rows))
        };
        let (Some(small), Some(large)) = (measure(rows / 10), measure(rows)) else { return };
        record_reruns(&format!("jobs.table_rows.{}", layout.name()), "row", &small, &large);
    }
}
