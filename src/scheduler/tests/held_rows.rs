//! Tests of the rows that workers hold in memory: when they are written, and what happens if that
//! fails. A *part* is a Parquet file of rows, and an *order* tells a worker to write one.

use std::time::Duration;

use dlc_protocol::job::OutputSpec;
use dlc_protocol::outcome::{Outcome, RESULT_BYTES_MAX};
use dlc_protocol::parts::RunId;
use dlc_protocol::results::{LoggedPart, RowSpan};
use dlc_protocol::scheduler::JobControl;
use dlc_protocol::scheduler::held::{
    HoldOrder, PART_BYTES, PartFailure, PartOrder, PartReport, PartTarget, StagingArea,
};
use dlc_protocol::types::{BlobId, JobId, Time, WallTime};
use test_fixtures::{blob, inputs, row};

use super::sealing::{leader, logged_part};
use super::{Leader, NO_INPUTS, node_id};
use crate::SchedulerOutput;
use crate::pages::Pages;
use crate::part_orders::PartRequest;
use crate::row_store::{OrderAction, RowStore};

const JOB: JobId = JobId(0);

/// A job of embeddings with one input per task, and the rows on its workers.
struct Cluster {
    leader: Leader,
}

impl Cluster {
    fn new(input_count: u32, nodes: &str) -> Cluster {
        let leader = leader(inputs(input_count).into(), OutputSpec::embedding(), nodes, 1);
        Cluster { leader }
    }

    fn store(&mut self, name: char) -> &mut RowStore {
        &mut self.leader.worker(name).rows
    }

    /// Lets the task of a node end with `outcome` after a second, and applies the log.
    fn finish(&mut self, name: char, outcome: Outcome) {
        self.leader.wait(900);
        self.leader.finish_task(name, outcome);
        self.leader.wait(100);
        self.leader.jobs.uptime = self.leader.now.since(Time(0));
        for task in std::mem::take(&mut self.leader.proposals).concat() {
            self.leader.jobs.record_rows(&task);
        }
        self.leader.drain();
    }

    fn succeed(&mut self, name: char) {
        self.finish(name, row([7; 3_072]));
    }

    fn take_request(&mut self) -> PartRequest {
        match self.leader.file_outputs.remove(0) {
            SchedulerOutput::WritePart(request) => request,
            other => panic!("{other:?}"),
        }
    }

    fn order(&mut self, request: &PartRequest) -> PartOrder {
        self.leader.stored_count += 1;
        PartOrder {
            job: JOB,
            id: blob(9, self.leader.stored_count),
            name: RowSpan::of(&request.inputs).part_name(JOB),
            inputs: request.inputs.clone(),
            errors: request.errors.clone(),
            format: self.leader.job().part_format(),
            labels: None,
            target: PartTarget::Destination(StagingArea {
                root: "/out".into(),
                run: RunId(0),
                epoch: 1,
            }),
            is_cancelled: false,
        }
    }

    /// Carries out the next order, which must be for this node. Returns the input indices of the
    /// written rows.
    fn write_part(&mut self, name: char) -> Vec<u32> {
        let request = self.take_request();
        assert_eq!(request.node, node_id(name));
        let order = self.order(&request);
        let OrderAction::Write(rows) = self.store(name).handle_order(Time(0), &order) else {
            panic!("{name} does not write {order:?}");
        };
        let mut part = LoggedPart { inputs: request.inputs, ..logged_part(0..1) };
        part.file.blob.id = order.id;
        assert!(self.leader.jobs.commit_part(&part));
        self.store(name).handle_written(&PartReport {
            job: JOB,
            id: order.id,
            result: Some(Ok(part)),
        });
        self.end_order(name, Ok(order.id));
        rows.iter().map(|row| row.index).collect()
    }

    fn end_order(&mut self, name: char, result: Result<BlobId, PartFailure>) {
        let Leader { scheduler, jobs, now, .. } = &mut self.leader;
        scheduler.handle_part(*now, jobs, JOB, &node_id(name), result);
        self.leader.drain();
    }

    fn control(&mut self, control: JobControl) {
        self.leader.jobs.control(JOB, control).unwrap();
        self.leader.drain();
    }

    /// Returns the failure with which a node answers `order` after this many `seconds`, if any.
    fn failure(&mut self, name: char, order: &PartOrder, seconds: u64) -> Option<PartFailure> {
        match self.store(name).handle_order(Time(0) + Duration::from_secs(seconds), order) {
            OrderAction::Reply(report) => report.result?.err(),
            OrderAction::Write(_) => None,
        }
    }
}

#[test]
fn the_interval_between_parts_grows_from_30_seconds_to_ten_minutes() {
    let mut cluster = Cluster::new(3_000, "a");
    let mut sizes = Vec::new();
    for count in 1..=3_000 {
        cluster.succeed('a');
        assert_eq!(cluster.leader.stats(0).count, count, "a row counts when it is computed");
        assert_eq!(cluster.leader.info().problem, None);
        if !cluster.leader.file_outputs.is_empty() {
            sizes.push(cluster.write_part('a').len());
        }
    }
    // There is one row per second, so a part's size is its interval in seconds. The last part is
    // written as soon as all rows exist.
    let (_, timed) = sizes.split_last().unwrap();
    assert!(timed.is_sorted() && timed[0] == 30 && timed.ends_with(&[600, 600]), "{sizes:?}");
    assert_eq!(sizes.iter().sum::<usize>(), 3_000);
}

#[test]
fn a_full_part_is_written_at_once_and_two_stop_the_tasks_of_their_worker() {
    let mut cluster = Cluster::new(100, "a");
    let rows_per_part = (PART_BYTES as usize / RESULT_BYTES_MAX) as u32;
    let large = row(vec![1; RESULT_BYTES_MAX]);
    // The last task is assigned before the log has the rows of the task before it.
    for _ in 0..=2 * rows_per_part {
        cluster.finish('a', large.clone());
    }
    assert_eq!(cluster.leader.inputs('a'), NO_INPUTS);
    assert_eq!(cluster.write_part('a'), Vec::from_iter(0..rows_per_part));
    assert_eq!(cluster.leader.inputs('a'), [2 * rows_per_part + 1]);
}

#[test]
fn pause_and_cancel_store_the_rows_so_far() {
    let mut cluster = Cluster::new(100, "a");
    cluster.succeed('a');
    cluster.control(JobControl::Pause);
    cluster.succeed('a');
    assert_eq!(cluster.write_part('a'), [0, 1], "one part has the last task too");
    cluster.control(JobControl::Resume);
    cluster.succeed('a');
    cluster.control(JobControl::Cancel);
    assert!(!cluster.leader.job().may_end());
    assert_eq!(cluster.write_part('a'), [2]);
    assert!(cluster.leader.job().may_end());
}

#[test]
fn the_row_of_a_speculative_task_that_has_lost_is_not_written() {
    let mut cluster = Cluster::new(4, "ab");
    cluster.succeed('b');
    let slow_task = cluster.leader.inputs('b');
    cluster.succeed('a');
    cluster.succeed('a');
    cluster.leader.wait(5_000);
    assert_eq!(cluster.leader.inputs('a'), slow_task);
    cluster.succeed('a');
    cluster.succeed('b');
    assert!(cluster.write_part('a').contains(&slow_task[0]));
    assert_eq!(cluster.write_part('b').len(), 1);
}

#[test]
fn the_rows_of_a_lost_worker_are_subtracted_and_computed_again() {
    let mut cluster = Cluster::new(3, "ab");
    cluster.succeed('a');
    cluster.succeed('b');
    assert_eq!(cluster.leader.stats(0).count, 2);
    cluster.leader.set_members("a", true);
    cluster.leader.apply_logged();
    assert_eq!(cluster.leader.stats(0).count, 1);
    cluster.succeed('a');
    cluster.succeed('a');
    assert_eq!(cluster.write_part('a'), [0, 1, 2]);
}

#[test]
fn a_new_leader_has_the_rows_of_its_predecessor_written() {
    let mut cluster = Cluster::new(2, "a");
    cluster.succeed('a');
    let rows = cluster.store('a').clone();
    cluster.leader = Leader::elected(cluster.leader.jobs, "a");
    *cluster.store('a') = rows;
    cluster.leader.report('a', cluster.leader.status(5), None);
    cluster.succeed('a');
    assert_eq!(cluster.write_part('a'), [0, 1]);
}

#[test]
fn the_rows_of_a_part_that_is_lost_from_sdfs_are_computed_again() {
    let mut cluster = Cluster::new(1, "a");
    cluster.succeed('a');
    cluster.leader.lost.push(blob(9, 1));
    assert_eq!(cluster.write_part('a'), [0]);
    cluster.leader.wait(10_000);
    assert_eq!(cluster.leader.file_outputs, [], "it neither ends nor gives up on the holders");
    cluster.leader.wait(8_000);
    cluster.leader.apply_logged();
    assert_eq!(cluster.leader.job().row_count, 0);
    cluster.succeed('a');
    assert_eq!(cluster.write_part('a'), [0]);
    cluster.leader.commit_file();
    assert!(cluster.leader.job().completed.is_some());
}

#[test]
fn another_node_computes_the_rows_of_a_worker_whose_uploads_keep_failing() {
    let mut cluster = Cluster::new(1, "ab");
    cluster.succeed('a');
    for _ in 0..=30 {
        cluster.leader.wait(2_000);
        cluster.take_request();
        cluster.end_order('a', Err(PartFailure::Upload("no route".into())));
    }
    cluster.leader.assert_problem("a cannot store its rows in SDFS");
    cluster.leader.apply_logged();
    assert_eq!(cluster.leader.inputs('b'), [0]);
}

#[test]
fn a_failure_after_a_restart_does_not_stand_in_for_the_lost_result() {
    let mut cluster = Cluster::new(1, "a");
    cluster.succeed('a');
    let head = Pages::default().input(cluster.leader.job(), 0).head;
    let store = cluster.store('a');
    *store = RowStore::default();
    store.begin_task(JOB, &HoldOrder { submitted: WallTime(0), drop_count: 0 });
    store.hold(JOB, head.complete(Outcome::Error("the mount is gone".into())));
    let request = cluster.take_request();
    let order = cluster.order(&request);
    assert_eq!(cluster.failure('a', &order, 0), Some(PartFailure::RowsLost(request.inputs)));
}

#[test]
fn a_destination_that_hangs_fails_its_order_and_gets_no_second_thread() {
    let mut cluster = Cluster::new(1, "a");
    cluster.succeed('a');
    let request = cluster.take_request();
    let first = cluster.order(&request);
    assert_eq!(cluster.failure('a', &first, 0), None);
    assert_eq!(cluster.failure('a', &first, 44), None);
    for order in [first, cluster.order(&request)] {
        assert!(matches!(cluster.failure('a', &order, 45), Some(PartFailure::Destination(_))));
    }
}

#[test]
fn the_loss_of_a_worker_leaves_the_tasks_of_the_others_alone() {
    let mut cluster = Cluster::new(100, "ab");
    cluster.succeed('a');
    cluster.succeed('b');
    cluster.leader.set_members("a", true);
    cluster.leader.apply_logged();
    let active = &cluster.leader.scheduler.jobs[&JOB];
    assert!(active.query_time(&node_id('a')).is_some(), "the job has started afresh");
}
