//! Tests of ephemeral jobs: growing inputs, the delivery of rows, and task sizes.

use dlc_protocol::job::{JobSpec, OutputSpec};
use dlc_protocol::outcome::{Outcome, RESULT_BYTES_MAX};
use dlc_protocol::scheduler::{AssignmentId, LoggedRow, RunningTask, WorkerStatus};
use dlc_protocol::staging::{Delivery, RowCursor};
use dlc_protocol::types::{JobId, ServerId, StorageId, Term};
use test_fixtures::model;

use super::{Leader, NO_INPUTS, node_id};
use crate::buffer::BUFFER_BYTES_MAX;
use crate::jobs::{Inputs, Jobs};

const JOB: JobId = JobId(0);

/// Returns a leader of `nodes` with an ephemeral job that has no inputs yet.
fn leader(nodes: &str, parallelism: u16) -> Leader {
    let mut jobs = Jobs::default();
    let spec = JobSpec::ephemeral(model("lenet").key(), "", OutputSpec::embedding());
    super::start(&mut jobs, spec, Inputs::Staged { holder: None });
    let mut leader = Leader::elected(jobs, nodes);
    leader.parallelism = parallelism;
    for name in nodes.chars() {
        leader.report(name, leader.status(0), None);
    }
    leader
}

impl Leader {
    fn add_inputs(&mut self, holder: char, total: u32) {
        let holder = ServerId { node: node_id(holder), storage: StorageId(0) };
        self.jobs.add_inputs(JOB, &holder, total);
        self.drain();
    }

    fn deliver(&mut self, cursor: RowCursor) -> Delivery {
        self.scheduler.deliver(self.now, &self.jobs, JOB, cursor).expect("the job runs")
    }
}

fn embedding() -> Outcome {
    test_fixtures::row([7; 1_536])
}

#[test]
fn rows_are_delivered_until_acknowledged_and_only_then_logged() {
    let mut leader = leader("a", 1);
    leader.add_inputs('a', 2);
    leader.finish_task('a', embedding());
    let first = leader.deliver(RowCursor::default());
    assert_eq!(first.rows, [(0, embedding())]);
    assert_eq!(leader.deliver(RowCursor::default()), first, "the reply was lost");
    assert_eq!(leader.deliver(RowCursor { term: Term(0), tasks: 9 }), first, "an earlier leader's");
    leader.wait(1_000);
    assert_eq!(leader.rows(), []);
    leader.finish_task('a', embedding());
    assert_eq!(leader.deliver(first.cursor).rows, [(1, embedding())]);
    leader.wait(1_000);
    assert_eq!(leader.rows(), [(0, LoggedRow::Delivered { is_error: false })]);
}

#[test]
fn a_client_that_takes_no_rows_holds_up_its_job_and_gets_them_in_small_replies() {
    let mut leader = leader("a", 1);
    leader.add_inputs('a', 100);
    let large = test_fixtures::row(vec![7; RESULT_BYTES_MAX]);
    let mut tasks = 1;
    while !leader.finish_task('a', large.clone()).is_empty() {
        tasks += 1;
    }
    assert_eq!(tasks, BUFFER_BYTES_MAX / RESULT_BYTES_MAX);
    let first = leader.deliver(RowCursor::default());
    assert_eq!(first.rows.len(), 1);
    leader.deliver(first.cursor);
    leader.drain();
    assert_eq!(leader.inputs('a'), [tasks as u32]);
}

#[test]
fn inputs_can_be_added_but_only_by_their_holder() {
    let mut leader = leader("a", 2);
    assert_eq!(leader.inputs('a'), NO_INPUTS);
    leader.add_inputs('a', 1);
    assert_eq!(leader.finish_task('a', embedding()), NO_INPUTS);
    leader.add_inputs('b', 9);
    assert_eq!(leader.inputs('a'), NO_INPUTS);
    leader.add_inputs('a', 3);
    assert_eq!(leader.inputs('a'), [1, 2]);
}

/// Seed 1508 of the simulator.
#[test]
fn a_task_may_be_reported_before_a_new_leader_has_applied_its_inputs() {
    let mut leader = leader("ab", 1);
    let id = AssignmentId { term: Term(0), counter: 1 };
    let running = Some(RunningTask { id, job: JOB, inputs: vec![0] });
    leader.report('a', WorkerStatus { running, ..leader.status(0) }, None);
    leader.add_inputs('a', 2);
    assert_eq!(leader.inputs('b'), [1]);
}

#[test]
fn tasks_shrink_when_few_inputs_are_left() {
    for (inputs, size) in [(1_000, 64), (40, 8), (70, 16)] {
        let mut leader = leader("ab", 8);
        leader.add_inputs('a', inputs);
        leader.wait(10);
        assert_eq!(leader.finish_task('a', embedding()).len(), size, "{inputs} inputs");
    }
}

#[test]
fn an_input_that_a_node_cannot_read_is_left_to_its_holder() {
    let mut leader = leader("ab", 1);
    leader.add_inputs('b', 2);
    leader.finish_task('a', Outcome::Unavailable("no route".into()));
    leader.wait(2_000);
    assert_eq!(leader.inputs('a'), NO_INPUTS, "it would fail again");
    assert_eq!(leader.finish_task('b', embedding()), [0]);
}
