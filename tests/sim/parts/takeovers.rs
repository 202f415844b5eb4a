//! Tests of takeovers between the writers of a table, without a cluster. The first writer is paused
//! at each step in turn, a successor takes over and completes, and then the first writer wakes up.

use std::collections::BTreeMap;
use std::time::Duration;

use dlc_tables::{Goal, Writer, WriterOrders};
use dlc_types::Time;
use dlc_types::parts::{DestinationFile, RunId, WriterActivity};

use super::checks::History;
use super::dataset::{Night, images};
use super::lone_writer::{Coordinator, Run};
use super::storage::{MemoryEnvironment, MemoryStorage};

fn complete_nights_before(night: Night, storage: &MemoryStorage) -> History {
    let mut history = History::default();
    for number in 0..night.number {
        Run::new(Coordinator::new(Night { number, ..night })).complete(storage, &mut history);
    }
    history
}

/// Pauses a writer at each step in turn, and completes the job that `succeed` returns. The paused
/// writer must not change the table once it has been deposed.
fn pause_at_every_step(succeed: impl Fn(&Coordinator) -> Coordinator) {
    let mut has_merged = false;
    let mut has_pruned = false;
    for seed in 0..12 {
        let number = 1 + seed as u8 % 6;
        let earlier = MemoryStorage::new(1 + seed as usize / 6 * 2);
        let earlier_history = complete_nights_before(Night::new(seed, number), &earlier);
        for steps in 0.. {
            let storage = earlier.copy();
            let mut history = earlier_history.clone();
            let mut paused = Run::new(Coordinator::new(Night::new(seed, number)));
            paused.advance(steps, &storage, &mut history);
            has_merged |= paused.has_ended() && count_parts(&storage) == 1;
            let successor = succeed(&paused.coordinator);
            let is_other_run = successor.night != paused.coordinator.night;
            Run::new(successor).complete(&storage, &mut history);
            has_pruned |= history.has_pruned;
            if paused.has_ended() {
                assert!(steps > 20, "seed {seed} has had nothing to do");
                break;
            }
            // A job that has not begun simply becomes the next run.
            if !is_other_run || paused.coordinator.orders.first_epoch.is_some() {
                let completed = storage.files.read().clone();
                paused.advance(100, &storage, &mut history);
                assert!(
                    *storage.files.read() == completed,
                    "a deposed writer has changed the table: seed {seed}, step {steps}"
                );
            }
        }
    }
    assert!(has_merged, "no writer was paused while it merged parts");
    assert!(has_pruned, "no writer was paused while it pruned");
}

fn count_parts(storage: &MemoryStorage) -> usize {
    dlc_tables::list_parts(storage).expect("it is in memory").len()
}

#[test]
fn a_hundred_nights_never_leave_more_than_ten_parts() {
    for seed in 0..4 {
        let storage = MemoryStorage::default();
        let mut history = History::default();
        for number in 0..100 {
            Run::new(Coordinator::new(Night::new(seed, number))).complete(&storage, &mut history);
            assert!(count_parts(&storage) <= 10, "seed {seed}, night {number}");
        }
    }
}

#[test]
fn a_paused_writer_changes_nothing_after_its_job_has_completed() {
    pause_at_every_step(|paused| {
        let orders = WriterOrders { generation: 2, ..paused.orders.clone() };
        Coordinator { orders, ..paused.clone() }
    });
}

#[test]
fn a_paused_writer_changes_nothing_after_another_cluster_has_completed() {
    pause_at_every_step(|paused| {
        Coordinator::new(Night { number: paused.night.number + 2, ..paused.night })
    });
}

/// Seed 1405: the successor reads the table lease, and is then paused while the first writer goes
/// on.
#[test]
fn a_paused_successor_continues_where_its_predecessor_has_stopped() {
    for seed in 0..12 {
        let night = Night::new(seed, 1 + seed as u8 % 5);
        let earlier = MemoryStorage::new(1 + seed as usize / 6 * 2);
        let earlier_history = complete_nights_before(night, &earlier);
        for steps in 0.. {
            let storage = earlier.copy();
            let mut history = earlier_history.clone();
            let mut first = Run::new(Coordinator::new(night));
            while !matches!(first.coordinator.orders.goal, Goal::Complete(_)) {
                first.step(&storage, &mut history);
            }
            let orders = WriterOrders { generation: 2, ..first.coordinator.orders.clone() };
            let mut successor = Run::new(Coordinator { orders, ..first.coordinator.clone() });
            successor.step(&storage, &mut history);
            first.advance(steps, &storage, &mut history);
            successor.complete(&storage, &mut history);
            if first.has_ended() {
                break;
            }
        }
    }
}

/// Seed 1195: no list is readable, and the writer is replaced while it removes the error row of the
/// list that stands for the stale entries.
#[test]
fn a_successor_removes_the_same_error_rows_as_its_predecessor() {
    let night = Night::new(398, 3);
    assert!(night.unread_paths().len() > 1);
    let earlier = MemoryStorage::default();
    let earlier_history = complete_nights_before(night, &earlier);
    for steps in 0.. {
        let storage = earlier.copy();
        let mut history = earlier_history.clone();
        let mut first = Run::new(Coordinator::new(night));
        first.advance(steps, &storage, &mut history);
        if first.has_ended() {
            break;
        }
        first.coordinator.orders.generation += 1;
        Run::new(first.coordinator).complete(&storage, &mut history);
    }
}

/// Returns whether a table lease records the format of the dataset, on which the next run relies.
fn has_dataset_format(storage: &MemoryStorage) -> bool {
    let files = storage.files.read();
    let mut leases =
        files.iter().filter(|(file, _)| matches!(file, DestinationFile::TableLease(_)));
    leases.any(|(_, content)| {
        let record: serde_json::Value = serde_json::from_slice(content).expect("a lease is JSON");
        record["settings"]["dataset_format"].is_string()
    })
}

#[test]
fn a_successor_keeps_the_dataset_format_that_its_predecessor_has_recorded() {
    let storage = MemoryStorage::default();
    let mut history = History::default();
    let mut first = Run::new(Coordinator::new(Night::new(0, 0)));
    while !matches!(first.coordinator.orders.goal, Goal::Complete(_)) {
        first.step(&storage, &mut history);
    }
    // The successor reads the table lease before the first writer records the format.
    let orders = WriterOrders { generation: 2, ..first.coordinator.orders.clone() };
    let mut successor = Run::new(Coordinator { orders, ..first.coordinator.clone() });
    successor.step(&storage, &mut history);
    while !has_dataset_format(&storage) {
        assert!(!first.has_ended(), "the first writer has recorded no format");
        first.step(&storage, &mut history);
    }
    successor.complete(&storage, &mut history);
    assert!(has_dataset_format(&storage));
}

#[cfg(feature = "failpoints")]
#[test]
#[should_panic(expected = "a deposed writer has changed the table")]
fn fencing_failpoints_are_caught() {
    use dlc_types::failpoints::{Failpoint, activate};

    activate(Some(Failpoint::DeposedWriterPublishes));
    a_paused_writer_changes_nothing_after_its_job_has_completed();
}

/// A writer is paused at each step in turn. The user deletes the part that it has rewritten, and
/// restores the vanished image, so the next run needs the file that the first writer would delete.
#[test]
fn a_late_deletion_loses_no_row_after_the_user_has_deleted_the_new_version() {
    let earlier = MemoryStorage::default();
    Run::new(Coordinator::of_files(RunId(1), images("abc"))).finish(&earlier);
    for steps in 0.. {
        let storage = earlier.copy();
        let mut paused = Run::new(Coordinator::of_files(RunId(2), images("ab")).pruning());
        for _ in 0..steps {
            paused.step_unchecked(&storage);
        }
        if paused.has_ended() {
            break;
        }
        for name in storage.part_names().into_iter().filter(|name| name.version.is_some()) {
            storage.files.write().remove(&DestinationFile::Part(name));
        }
        Run::new(Coordinator::of_files(RunId(3), images("abc"))).finish(&storage);
        paused.step_writer(&storage);
        assert_eq!(storage.rows().len(), 3, "step {steps}");
    }
}

/// A writer that prunes a whole part is paused at each step in turn, and the next run needs that
/// part.
#[test]
fn a_late_pruning_loses_no_row_after_the_images_have_returned() {
    let earlier = MemoryStorage::default();
    Run::new(Coordinator::of_files(RunId(1), images("abcdef"))).finish(&earlier);
    for steps in 0.. {
        let storage = earlier.copy();
        let mut paused = Run::new(Coordinator::of_files(RunId(2), images("abc")).pruning());
        for _ in 0..steps {
            paused.step_unchecked(&storage);
        }
        if paused.has_ended() {
            break;
        }
        Run::new(Coordinator::of_files(RunId(3), images("abcdef"))).finish(&storage);
        paused.step_writer(&storage);
        assert_eq!(storage.rows().len(), 6, "step {steps}");
    }
}

/// Each failpoint breaks one of the rules by which a part is rewritten.
#[cfg(feature = "failpoints")]
#[test]
fn rewriting_failpoints_are_caught() {
    use dlc_types::failpoints::{Failpoint, activate};

    for failpoint in [
        Failpoint::PartOverwritten,
        Failpoint::RewrittenPartOutranks,
        Failpoint::SupersededPartKept,
    ] {
        activate(Some(failpoint));
        let test = a_paused_writer_changes_nothing_after_another_cluster_has_completed;
        assert!(std::panic::catch_unwind(test).is_err(), "{failpoint:?} was not caught");
    }
    activate(Some(Failpoint::PartDeletedUnfenced));
    let test = a_late_pruning_loses_no_row_after_the_images_have_returned;
    assert!(std::panic::catch_unwind(test).is_err(), "PartDeletedUnfenced was not caught");
}

/// Seeds 982 and 5275: a paused writer wakes up, and never learns that its job has ended.
#[test]
fn a_writer_that_is_cut_off_from_the_log_does_not_block_the_next_job() {
    for steps_before_pause in 2..20 {
        let storage = MemoryStorage::default();
        let mut history = History::default();
        let environment = MemoryEnvironment { storage: &storage, stored: BTreeMap::new() };
        let mut stale = Writer::new(Coordinator::new(Night::new(0, 0)).orders);
        for _ in 0..steps_before_pause {
            stale.step(Time(0), &environment);
        }
        let mut next = Run::new(Coordinator::new(Night::new(0, 1)));
        for _ in 0..1_000 {
            next.advance(1, &storage, &mut history);
            stale.step(next.now, &environment);
        }
        next.complete(&storage, &mut history);
    }
}

#[test]
fn a_job_fails_if_one_of_its_parts_is_deleted() {
    for has_successor in [false, true] {
        let storage = MemoryStorage::default();
        let mut history = History::default();
        let mut run = Run::new(Coordinator::new(Night::new(0, 0)));
        while !matches!(run.coordinator.orders.goal, Goal::Complete(_)) {
            run.step(&storage, &mut history);
        }
        let is_part = |file: &DestinationFile, _: &mut _| matches!(file, DestinationFile::Part(_));
        storage.files.write().extract_if(.., is_part).next().expect("a part");
        if has_successor {
            run.coordinator.orders.generation += 1;
            run = Run::new(run.coordinator);
        }
        run.advance(1_000, &storage, &mut history);
        assert!(matches!(run.activity, WriterActivity::Refused(_)), "{:?}", run.activity);
    }
}

#[test]
fn a_second_job_is_refused_while_the_lease_is_renewed() {
    let storage = MemoryStorage::default();
    let mut history = History::default();
    let mut first = Run::new(Coordinator::new(Night::new(0, 0)));
    let mut second = Run::new(Coordinator::new(Night::new(0, 1)));
    first.advance(2, &storage, &mut history);
    second.advance(2, &storage, &mut history);
    assert!(matches!(second.activity, WriterActivity::Waiting(_)), "{:?}", second.activity);
    while first.coordinator.orders.first_epoch.is_none() {
        first.step(&storage, &mut history);
    }
    first.now = first.now + Duration::from_secs(5);
    first.advance(4, &storage, &mut history);
    second.advance(2, &storage, &mut history);
    assert!(matches!(second.activity, WriterActivity::Refused(_)), "{:?}", second.activity);
    first.complete(&storage, &mut history);
    assert!(!storage.has_staged_files());
}

/// A worker stages a part while the successor is fencing off the deposed writer, and the deposed
/// writer learns of that part.
#[test]
fn a_deposed_writer_renames_no_part_that_was_staged_later() {
    for successor_steps in 2..8 {
        let storage = MemoryStorage::default();
        let mut history = History::default();
        let mut first = Run::new(Coordinator::new(Night::new(0, 0)));
        while first.coordinator.orders.first_epoch.is_none() {
            first.step(&storage, &mut history);
        }
        let orders = WriterOrders { generation: 2, ..first.coordinator.orders.clone() };
        let mut successor = Run::new(Coordinator { orders, ..first.coordinator.clone() });
        successor.advance(successor_steps, &storage, &mut history);
        first.advance(30, &storage, &mut history);
        assert_eq!(count_parts(&storage), 0, "a part was renamed after the lease was lost");
        successor.complete(&storage, &mut history);
        assert!(!storage.has_staged_files());
    }
}

#[cfg(feature = "failpoints")]
#[test]
#[should_panic(expected = "renamed after the lease was lost")]
fn renaming_failpoints_are_caught() {
    use dlc_types::failpoints::{Failpoint, activate};

    activate(Some(Failpoint::RenameAfterLeaseLost));
    a_deposed_writer_renames_no_part_that_was_staged_later();
}

#[test]
fn small_parts_are_merged_only_if_there_are_more_than_ten_per_node() {
    let storage = MemoryStorage::default();
    let mut history = History::default();
    let mut counts = Vec::new();
    for number in 0..20 {
        let mut coordinator = Coordinator::new(Night::new(3, number));
        coordinator.orders.node_count = 2;
        Run::new(coordinator).complete(&storage, &mut history);
        counts.push(count_parts(&storage));
    }
    assert!((11..=20).contains(counts.iter().max().expect("a night")), "{counts:?}");
}

/// Workers must stop staging parts once a staged part has vanished. Otherwise a writer that cannot
/// read the files of its workers would lose every part.
#[test]
fn workers_stop_staging_once_a_staged_part_has_vanished() {
    let storage = MemoryStorage::default();
    let mut history = History::default();
    let mut run = Run::new(Coordinator::new(Night::new(0, 0)));
    let mut vanished = 0;
    for _ in 0..1_000 {
        run.coordinator.update_orders(&storage, run.staging_epoch);
        let is_staged =
            |file: &DestinationFile, _: &mut _| matches!(file, DestinationFile::StagedPart { .. });
        vanished += storage.files.write().extract_if(.., is_staged).count();
        run.advance(1, &storage, &mut history);
    }
    assert_eq!(vanished, 1);
    run.complete(&storage, &mut history);
}
