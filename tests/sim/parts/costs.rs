//! Counts the requests with which a writer opens, rewrites and closes a table of many parts.

use dlc_types::parts::{RunId, WriterActivity};
use dlc_types::source::listing::ListedFile;

use super::dataset::{Health, image, members};
use super::lone_writer::{Coordinator, PART_ROWS, Run};
use super::storage::{Costs, MemoryStorage};

const PARTS: usize = 320;
const ROWS: usize = PARTS * PART_ROWS;
const CONCURRENCY: usize = 32;
/// These parts are so small that one request reads both the index and the footer.
const OPENING_READS: usize = PARTS;
/// The number of requests that a run may need besides those for its parts.
const OVERHEAD: usize = 200;

/// Runs a job over `files` in a cluster that is too large to merge any parts.
fn run(storage: &MemoryStorage, id: u64, files: Vec<ListedFile>) -> Costs {
    finish(storage, Coordinator::of_files(RunId(id), files))
}

fn finish(storage: &MemoryStorage, mut coordinator: Coordinator) -> Costs {
    coordinator.orders.node_count = PARTS;
    let end = Run::new(coordinator).finish(storage);
    assert!(matches!(end, WriterActivity::Closed(Some(_))), "{end:?}");
    storage.take_costs()
}

fn loose_files() -> Vec<ListedFile> {
    (0..ROWS).map(|number| image(&number.to_string(), 0, Health::Good)).collect()
}

/// Checks that a run has listed the destination only a few times.
fn assert_few_listings(costs: Costs) {
    assert!(costs.listed_files <= 8 * PARTS, "{costs:?}");
}

#[test]
fn a_rerun_with_nothing_new_reads_many_indexes_at_once() {
    for files in [loose_files(), members(ROWS as u64, 0)] {
        let storage = MemoryStorage::new(CONCURRENCY);
        assert_few_listings(run(&storage, 1, files.clone()));
        let parts = storage.part_names();
        assert_eq!(parts.len(), PARTS);
        let costs = run(&storage, 2, files);
        assert_eq!(costs.part_reads, OPENING_READS);
        assert!(costs.requests <= PARTS + OVERHEAD, "{costs:?}");
        // The other batches change the table lease and the manifest, one file at a time.
        assert!(costs.batches <= 2 * PARTS / CONCURRENCY + 30, "{costs:?}");
        assert_few_listings(costs);
        assert_eq!(storage.part_names(), parts);
    }
}

#[test]
fn a_part_with_a_large_index_is_opened_with_two_requests() {
    const LARGE_PARTS: usize = 12;
    let storage = MemoryStorage::new(2);
    let mut files = loose_files();
    files.truncate(LARGE_PARTS * PART_ROWS);
    // The index has the true labels.
    for file in &mut files {
        file.truth = Some("a long label ".repeat(1_000));
    }
    run(&storage, 1, files.clone());
    // The size of the indexes is not known in the first batch, whose parts need a third request.
    assert_eq!(run(&storage, 2, files).part_reads, 2 + 2 * LARGE_PARTS);
}

#[test]
fn pruning_rewrites_several_parts_at_once() {
    let storage = MemoryStorage::new(CONCURRENCY);
    let mut files = loose_files();
    run(&storage, 1, files.clone());
    // Every fourth part loses one row.
    for part in (0..PARTS).step_by(4).rev() {
        files.remove(part * PART_ROWS);
    }
    let rewritten = PARTS / 4;
    // The results of vanished inputs are counted without decoding any part.
    assert_eq!(run(&storage, 2, files.clone()).part_reads, OPENING_READS);
    assert_eq!(storage.rows().len(), ROWS);

    let costs = finish(&storage, Coordinator::of_files(RunId(3), files).pruning());
    assert_eq!(storage.rows().len(), ROWS - rewritten);
    assert_eq!(costs.part_reads, OPENING_READS + rewritten);
    // Eight parts are rewritten together, which takes about 15 batches.
    assert!(costs.batches <= 20 * rewritten / 8, "{costs:?}");
    assert_few_listings(costs);
}

#[test]
fn a_new_revision_of_a_large_shard_reads_each_index_once_more() {
    let storage = MemoryStorage::new(CONCURRENCY);
    run(&storage, 1, members(ROWS as u64, 0));
    let costs = run(&storage, 2, members(ROWS as u64, 1));
    assert_eq!(storage.rows().len(), ROWS);
    // The old parts are opened, and then the old and the new parts are compared.
    assert_eq!(costs.part_reads, OPENING_READS + 2 * PARTS);
    assert_few_listings(costs);
}
