//! Accepts the rows of a finished task, and judges its failures. For a held row, the log records
//! only which worker has it.

use std::sync::Arc;

use dlc_messages::scheduler::held::RowHead;
use dlc_messages::scheduler::leases::Input;
use dlc_messages::scheduler::{FinishedTask, HeldByTask, LoggedRow, TaskReport};
use dlc_types::failpoints::Failpoint;
use dlc_types::input_result::InputFailure;
use dlc_types::metrics::stages::Stage;
use dlc_types::outcome::Outcome;
use dlc_types::parts::Identity;
use dlc_types::source::omissions::Tally;
use dlc_types::{InputSet, NodeId, Time, failpoints};

use super::ActiveJob;
use crate::leader::blame::Attempt;
use crate::leader::input_kind::InputKind;
use crate::leader::nodes::Nodes;
use crate::leader::task::AssignedTask;
use crate::state::Job;

impl ActiveJob {
    /// Handles the result of the `task` of `node`. Returns the log's record of it, which has only
    /// the accepted rows.
    pub(crate) fn handle_result(
        &mut self,
        now: Time,
        job: &Job,
        nodes: &Nodes,
        node: &NodeId,
        task: &AssignedTask,
        report: &TaskReport,
    ) -> FinishedTask {
        let evidence = self.source.weigh_reads(now, job, node, task, report);
        let mut finished = finished_task(now, job, node, task, report);
        self.leases.stop(node);
        self.accept_rows(now, job, report, &mut finished);
        if !report.failures.is_empty() {
            let attempt = Attempt { now, job, node, evidence, readers: &self.readers(nodes) };
            self.judge_failures(&attempt, &report.failures, &mut finished);
        }
        if !report.computed.is_empty() || !report.unfinished.is_empty() {
            self.source.handle_progress(node);
        }
        let mut elapsed = task.age(now);
        if self.calls_endpoint() {
            elapsed = self.record_calls(now, task, report, &mut finished);
        }
        self.speeds.record_result(now, node, task, report, elapsed);
        let is_fetching = job.is_listing() || self.discovery.kind() == InputKind::Urls;
        let awaits_source = is_fetching && !self.is_throttled();
        self.speeds.set_awaits_source(awaits_source);
        if awaits_source && self.leases.count_of(node) == 0 {
            self.discovery.widen_window(node, nodes[node].parallelism());
        }
        finished
    }

    /// Adds the new rows of `report` to `finished`.
    fn accept_rows(
        &mut self,
        now: Time,
        job: &Job,
        report: &TaskReport,
        finished: &mut FinishedTask,
    ) {
        let node = &finished.node;
        let mut computed = report.computed.clone();
        if job.logs_rows() {
            // A malformed report must not finish an input whose row it lacks.
            computed = computed.lowest(report.rows.len());
        }
        // Another task may have been faster. Only the first row of an input counts.
        let mut accepted = self.leases.finish(node, &computed);
        if failpoints::is_active(Failpoint::RowTwice) {
            accepted = computed.clone();
        }
        self.retries.handle_read(node, &report.unfinished);
        self.retries.handle_read(node, &accepted);
        self.retries.forget(&accepted);
        let mut bytes = report.held_bytes as usize;
        for (input, row) in computed.indexes().zip(&report.rows) {
            bytes += row.0.len();
            if accepted.contains(&input) {
                finished.rows.push((input, job.prefixes.compress(&Outcome::Row(row.clone()))));
            }
        }
        self.output.count_rows(computed.count(), bytes);
        for (warning, rows) in &report.warnings {
            let count = rows.inputs.common(&accepted).count();
            if count > 0 {
                finished.warnings.add_many(warning, &rows.example, count as u64);
            }
        }
        if !accepted.is_empty() {
            self.runners.handle_row();
            finished.canaries = self.source.renew(now, job, &report.canaries);
        }
        if !job.logs_rows() {
            finished.held.inputs = accepted;
        }
    }

    /// Gives each failed input of a task its error row in `finished`, or sets it aside for a retry.
    fn judge_failures(
        &mut self,
        attempt: &Attempt,
        failures: &[(Arc<Input>, InputFailure)],
        finished: &mut FinishedTask,
    ) {
        let mut immediate = InputSet::default();
        for (input, failure) in failures {
            let index = input.head.index;
            // The input has a row already, or another node is trying it.
            if !self.leases.is_open_to(attempt.node, index) {
                continue;
            }
            if let InputFailure::Error(_) = failure {
                self.suspects.handle_error(index);
            }
            if self.retries.handle_failure(attempt, &self.source, input, failure) {
                self.accept_error(attempt.job, input, failure, finished);
                continue;
            }
            self.leases.put_aside(&index.into());
            if self.retries.needs_canary(index) {
                // An immediate retry would take the place of readable inputs. And without a charge,
                // a job whose source fails slowly would always be served next.
                self.share.record_surplus(1);
            } else {
                immediate.insert(index..index + 1);
            }
        }
        self.lease_retries(attempt.now, attempt.readers, &immediate);
    }

    /// Turns the final failure of `input` into an error row. If the input could not be read and may
    /// have an earlier result, its row is settled as unread, so that it replaces no result.
    fn accept_error(
        &mut self,
        job: &Job,
        input: &Input,
        failure: &InputFailure,
        finished: &mut FinishedTask,
    ) {
        let index = input.head.index;
        let reason = failure.reason().to_string();
        self.retries.forget(&index.into());
        self.leases.finish_anywhere(&index.into());
        self.output.count_rows(1, 0);
        // The image at a URL is assumed never to change. If the URL has had a result, then anything
        // else that its server sends, such as a login page, is a failure to read.
        let is_unread =
            matches!(failure, InputFailure::Unavailable(_) | InputFailure::Unreadable(_))
                || input.content.url().is_some();
        if is_unread && may_have_result(job, &input.head) {
            self.output.settle([input.head.clone().complete(Outcome::Unread(reason))]);
        } else if job.logs_rows() {
            finished.rows.push((index, LoggedRow::Small(Outcome::Error(reason))));
        } else {
            finished.held.inputs.insert(index..index + 1);
            finished.held.errors.insert(index..index + 1);
        }
    }
}

/// Returns the log's record of `task`, still without rows.
fn finished_task(
    now: Time,
    job: &Job,
    node: &NodeId,
    task: &AssignedTask,
    report: &TaskReport,
) -> FinishedTask {
    let elapsed = task.age(now);
    let mut stages = report.stages;
    // The node cannot measure how long the assignment and the result were under way.
    stages.add(Stage::Waiting, elapsed.saturating_sub(report.duration));
    stages.merge(task.idle());
    FinishedTask {
        job: job.id,
        node: node.clone(),
        elapsed: elapsed.as_nanos() as u64,
        stages,
        warnings: Tally::default(),
        rows: Vec::new(),
        canaries: Vec::new(),
        held: HeldByTask { bytes: report.held_bytes, ..HeldByTask::default() },
        choice: job.statistics.choices().unrecorded(node, &report.choice),
        usage: None,
    }
}

/// Returns whether the job's table may have an earlier result for the row with this `head`. A
/// member of a shard may have a result from another revision of the shard, even though the lookup
/// of earlier rows has found none.
fn may_have_result(job: &Job, head: &RowHead) -> bool {
    let Some((run, identity)) = job.table_run().zip(head.identity) else { return false };
    if job.inputs.listing().is_some_and(|listing| !listing.source.selection.is_repeated()) {
        return false;
    }
    // Only an input that is new in this run has `new_serial`.
    identity.serial() != Identity::new_serial(run.first_epoch, head.index)
}
