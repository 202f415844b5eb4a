//! A writer keeps its table lease, its state and the staged parts while its storage throttles.

use std::time::Duration;

use dlc_tables::Storage as _;
use dlc_types::parts::{DestinationFile, RunId, WriterActivity};

use super::checks::History;
use super::dataset::{Night, images, members};
use super::lone_writer::{Coordinator, Run};
use super::storage::{MemoryStorage, Mishap};

fn highest_table_lease(storage: &MemoryStorage) -> u32 {
    let epoch_of = |file: &DestinationFile| match file {
        DestinationFile::TableLease(epoch) => Some(*epoch),
        _ => None,
    };
    storage.files.read().keys().filter_map(epoch_of).max().expect("a lease")
}

#[test]
fn runs_complete_under_one_lease_each_if_a_third_of_the_requests_fail() {
    for seed in 0..24 {
        let storage = MemoryStorage::new(4);
        let mut history = History::default();
        for number in 0..7 {
            // A table lease whose creation has seemed to fail is taken over if it cannot be read
            // either, so it is acquired first.
            storage.throttle(0, seed);
            storage.plan(Mishap::None);
            let mut run = Run::new(Coordinator::new(Night::new(seed, number)));
            run.advance(2, &storage, &mut history);
            storage.throttle(30, 10 * seed + u64::from(number));
            run.complete(&storage, &mut history);
            assert_eq!(highest_table_lease(&storage), u32::from(number) + 1, "seed {seed}");
            assert!(!storage.has_staged_files(), "seed {seed}");
        }
    }
}

#[test]
fn an_outage_at_any_step_costs_no_staged_part_and_no_second_opening() {
    let earlier = MemoryStorage::new(4);
    Run::new(Coordinator::of_files(RunId(1), members(24, 0))).finish(&earlier);
    let mut healthy_reads = None;
    for steps in (0..150).rev() {
        let storage = earlier.copy();
        let mut run = Run::new(Coordinator::of_files(RunId(2), members(24, 1)));
        for _ in 0..steps {
            run.step_unchecked(&storage);
        }
        assert!(steps < 149 || run.has_ended(), "the last steps of the run are not tried");
        let reads = storage.take_costs().part_reads;
        if !run.has_ended() {
            wait_out_outage(&mut run, &storage);
        }
        assert!(matches!(run.finish(&storage), WriterActivity::Closed(Some(_))), "step {steps}");
        let reads = reads + storage.take_costs().part_reads;
        assert_eq!(reads, *healthy_reads.get_or_insert(reads), "step {steps}");
        assert_eq!((highest_table_lease(&storage), storage.rows().len()), (2, 24), "step {steps}");
    }
}

/// Lets all requests of the writer fail for a minute, and checks that it backs off.
fn wait_out_outage(run: &mut Run, storage: &MemoryStorage) {
    storage.throttle(100, 0);
    let end = run.now + Duration::from_secs(60);
    while run.now < end && !run.has_ended() {
        run.step_writer(storage);
    }
    let requests = storage.take_costs().requests;
    // There are about 20 attempts, and the batches are halved until they have one request.
    assert!(requests < 20 + 2 * storage.concurrency(), "the writer has sent {requests} requests");
    let is_stalled = matches!(run.activity, WriterActivity::Stalled { is_throttled: true, .. });
    assert!(is_stalled || run.has_ended(), "{:?}", run.activity);
    storage.throttle(0, 0);
}

#[test]
fn a_superseded_file_that_reappears_is_deleted_before_the_table_is_complete() {
    let storage = MemoryStorage::default();
    Run::new(Coordinator::of_files(RunId(1), images("abc"))).finish(&storage);
    let old = DestinationFile::Part(storage.part_names()[0]);
    let content = storage.files.read()[&old].clone();
    let mut run = Run::new(Coordinator::of_files(RunId(2), images("ab")).pruning());
    while storage.files.read().contains_key(&old) {
        assert!(!run.has_ended(), "the run has not rewritten the part");
        run.step_unchecked(&storage);
    }
    storage.files.write().insert(old, content);
    run.finish(&storage);
    assert_eq!(storage.rows().len(), 2);
}

#[test]
fn a_throttled_writer_makes_fewer_requests_at_once() {
    let storage = MemoryStorage::new(32);
    let mut first = Coordinator::of_files(RunId(1), members(900, 0));
    // So many nodes may leave many small parts.
    first.orders.node_count = 100;
    Run::new(first).finish(&storage);
    let mut run = Run::new(Coordinator::of_files(RunId(2), members(900, 0)));
    storage.take_costs();
    while storage.take_costs().largest_batch < 32 {
        run.step_writer(&storage);
    }
    wait_out_outage(&mut run, &storage);
    while storage.take_costs().part_reads == 0 {
        run.step_writer(&storage);
    }
    run.step_writer(&storage);
    assert!((1..=4).contains(&storage.take_costs().largest_batch));
    assert_eq!(run.activity, WriterActivity::Working);
}
