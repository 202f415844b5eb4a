//! Handles the workers' reports on the leader: notices the end of a task, and accepts its rows.
//! For a large row, the log records only which worker holds it.
//!
//! A report carries a *token*, a counter that the worker increments with each result. Its high bits
//! rise when the node restarts. A *lease* is the inputs of a job that one node owns. A *control* is
//! a known good input that a task reads again to test the source.

use std::sync::Arc;

use dlc_protocol::failpoints::{self, Failpoint};
use dlc_protocol::metrics::stages::Stage;
use dlc_protocol::outcome::Outcome;
use dlc_protocol::parts::Identity;
use dlc_protocol::scheduler::held::RowHead;
use dlc_protocol::scheduler::input_set::InputSet;
use dlc_protocol::scheduler::leases::Input;
use dlc_protocol::scheduler::{
    FinishedTask, HeldByTask, LoggedRow, RunningTask, TaskReport, WorkerReport, WorkerStatus,
};
use dlc_protocol::source::omissions::Tally;
use dlc_protocol::types::{NodeId, Time};

use crate::blame::Attempt;
use crate::jobs::{Job, Jobs};
use crate::load_waits::LoadWaits;
use crate::worker::{INCARNATION_SHIFT, STATUS_INTERVAL};
use crate::{ActiveJob, AssignedTask, Scheduler, WorkerRecord};

impl Scheduler {
    /// Handles a report from the worker on `node`, which the caller identifies by its connection.
    pub fn handle_report(&mut self, now: Time, jobs: &Jobs, node: &NodeId, report: WorkerReport) {
        self.handle_applied(jobs);
        let WorkerReport { mut status, result, leases } = report;
        // The result goes first. The status beside it says that the node is idle, which alone would
        // mean that the result was lost.
        if let Some(result) = result {
            self.handle_result(now, jobs, node, result);
        }
        // A node that is leaving still reports, but must get no further task.
        let Some(record) = self.nodes.get_mut(node) else {
            return;
        };
        // A delayed status could bring back a task that has ended, or end a task that is running.
        if status.term != self.term || is_stale(record, &status) {
            return;
        }
        let running = status.running.take();
        let token = status.token;
        // Every node reports twice a second. Only a change is worth planning all jobs again.
        let competition_stale = record.status.as_ref().is_none_or(|earlier| {
            earlier.models != status.models
                || earlier.failed_models != status.failed_models
                || earlier.overdue_models != status.overdue_models
                || earlier.sources != status.sources
                || earlier.is_draining != status.is_draining
        });
        let writers_changed = record.status.as_ref().is_none_or(|earlier| {
            earlier.writers != status.writers || earlier.writable != status.writable
        });
        self.needs_visit |= competition_stale || status.is_draining || writers_changed;
        let previous = record.status.replace(status);
        let has_restarted =
            previous.is_some_and(|old| old.token >> INCARNATION_SHIFT < token >> INCARNATION_SHIFT);
        // A node can crash and return before the failure detector notices.
        if has_restarted {
            record.load_waits = LoadWaits::default();
            self.suspect_leases(node);
            self.revoke_leases(node);
        }
        let record = self.nodes.get_mut(node).expect("the node has just reported");
        match (running, &mut record.task) {
            (Some(running), Some(task)) if task.id == running.id => task.resend = None,
            // An earlier leader assigned this task.
            (Some(RunningTask { id, job, inputs }), _) => {
                self.drop_task(node);
                self.begin_task(node, AssignedTask::new(id, token, job, inputs, now));
            }
            (None, _) => self.handle_idle(now, node, token),
        }
        for lease in leases {
            self.handle_lease_report(node, lease);
        }
        self.competition_stale |= competition_stale;
        self.wake();
    }

    /// Handles a report that `node` is idle.
    ///
    /// The node increments its `token` with each result. If the token is newer than its task's, the
    /// task has ended and the result was lost. A task that the node rejects because it lacks the
    /// model is dropped too, or it would be resent forever.
    fn handle_idle(&mut self, now: Time, node: &NodeId, token: u64) {
        let record = &self.nodes[node];
        let Some(task) = &record.task else { return };
        let active = self.jobs.get(&task.job);
        let lacks_model = active.is_none_or(|active| !record.has_loaded(&active.model));
        // With the same token, the report may just have crossed the assignment on its way.
        if token > task.token || (lacks_model && now.since(task.dispatched) >= STATUS_INTERVAL) {
            self.drop_task(node);
        }
    }

    /// Accepts the result of the node's current task, even if that task is late. The results of
    /// other tasks are ignored.
    fn handle_result(&mut self, now: Time, jobs: &Jobs, node: &NodeId, report: TaskReport) {
        let Some(record) = self.nodes.get_mut(node) else { return };
        let Some(task) = record.task.take_if(|task| task.id == report.id) else { return };
        self.competition_stale |= task.late;
        record.idle_since = Some((task.job, now));
        self.wake();
        // The job may have been cancelled, or have ended without this task.
        let Some(job) = jobs.job(task.job).filter(|job| self.jobs.contains_key(&job.id)) else {
            return;
        };

        let evidence = self.weigh_reads(now, job, node, &task, &report.reads);
        let mut finished = finished_task(now, job, node, &task, &report);
        let active = self.jobs.get_mut(&job.id).expect("the job is active");
        active.leases.stop(node);
        active.accept_rows(now, job, &report, &mut finished);
        if !report.failures.is_empty() {
            let readers = self.readers(&self.jobs[&job.id]);
            let attempt = Attempt { now, job, node, evidence, readers: &readers };
            self.judge_failures(&attempt, &report.failures, &mut finished);
        }
        self.record_speed(now, job, node, &task, &report);
        self.queue_proposal(now, job, finished);
    }

    /// Gives each failed input of a task its error row in `finished`, or sets it aside for a retry.
    fn judge_failures(
        &mut self,
        attempt: &Attempt,
        failures: &[(Arc<Input>, Outcome)],
        finished: &mut FinishedTask,
    ) {
        let active = self.jobs.get_mut(&attempt.job.id).expect("the job is active");
        let mut immediate = InputSet::default();
        for (input, outcome) in failures {
            let index = input.head.index;
            // The input has a row already, or another node is trying it.
            if !active.leases.is_open_to(attempt.node, index) {
                continue;
            }
            if let Outcome::Error(_) = outcome {
                active.widen_suspicion(index);
            }
            if active.retries.handle_failure(attempt, &self.nodes, input, outcome) {
                active.accept_error(attempt.job, input, outcome, finished);
                continue;
            }
            active.leases.put_aside(&index.into());
            if active.retries.needs_control(index) {
                // An immediate retry of an unreadable input would take the place of readable
                // inputs.
                active.fairness.record_failures(1);
            } else {
                immediate.insert(index..index + 1);
            }
        }
        active.lease_retries(attempt.now, attempt.readers, &immediate);
        self.needs_visit = true;
    }

    /// Records what `task` shows about the speed of `node`, and of the job's source.
    fn record_speed(
        &mut self,
        now: Time,
        job: &Job,
        node: &NodeId,
        task: &AssignedTask,
        report: &TaskReport,
    ) {
        let active = self.jobs.get_mut(&job.id).expect("the job is active");
        let record = self.nodes.get_mut(node).expect("the node has had a task");
        let elapsed = now.since(task.dispatched);
        // Failed inputs count as queries, except for URLs and unreadable files. Those may fail at
        // once, and would make the model look fast.
        let failures = report.failures.iter().filter(|(input, outcome)| {
            input.content.url().is_none() && !matches!(outcome, Outcome::Unreadable(_))
        });
        let queries =
            (report.computed.count() + failures.count() + usize::from(task.has_control)) as u32;
        let begun = queries + report.unfinished.count() as u32;
        active.slowest_query = active.slowest_query.max(elapsed.checked_div(begun));
        active.awaits_source = (job.is_listing() || active.has_urls) && !active.is_throttled();
        if active.awaits_source && !active.in_memory.is_empty() && active.leases.count_of(node) == 0
        {
            active.shard_reads.widen_window(node, record.parallelism());
        }
        // Plan the leases again if the node has lost its leases by missing a deadline, or has no
        // inputs left to read ahead.
        self.needs_visit |= task.late || active.reads_ahead() && active.leases.count_of(node) == 0;
        if !report.unfinished.is_empty() {
            active.last_unfinished = Some(now);
            record.continue_at = now + elapsed;
        }
        // A task without any progress says nothing about the node's speed.
        if report.computed.is_empty() && report.unfinished.is_empty() {
            return;
        }
        record.has_read.insert(job.id);
        let stats = active.node_stats.entry(node.clone()).or_default();
        stats.regions_left = report.regions_left;
        stats.queries += queries;
        stats.elapsed += elapsed;
        stats.waited = stats.waited.saturating_add(report.waited);
    }

    /// Queues a task for the log, unless none of its rows was accepted.
    fn queue_proposal(&mut self, now: Time, job: &Job, task: FinishedTask) {
        let active = self.jobs.get_mut(&job.id).expect("the job is active");
        self.competition_stale |= active.sync_fairness();
        let logged = task.rows.iter().map(|(input, _)| *input);
        let Some(last_input) = logged.chain(task.held.inputs.indexes()).next_back() else { return };
        self.nodes.entry(task.node.clone()).or_default().last_row = Some((job.id, last_input));
        // After the last task there is nothing to batch with, and a delay would only hold up the
        // end.
        let is_last = !job.is_listing() && active.leases.outstanding() == 0;
        self.propose_by(if is_last { now } else { now + self.proposal_delay() });
        self.finished.push_back(task);
    }

    /// Ends the task of `node` without a result. The node's report says which inputs it still has.
    fn drop_task(&mut self, node: &NodeId) {
        let task = self.nodes.get_mut(node).and_then(|record| record.task.take());
        self.competition_stale |= task.as_ref().is_some_and(|task| task.late);
        if let Some(active) = task.and_then(|task| self.jobs.get_mut(&task.job)) {
            active.leases.stop(node);
            self.competition_stale |= active.sync_fairness();
        }
    }
}

impl ActiveJob {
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
        self.accepted_rows += computed.count();
        self.accepted_bytes += report.held_bytes as usize;
        for (input, row) in computed.indexes().zip(&report.rows) {
            self.accepted_bytes += row.0.len();
            if accepted.contains(&input) {
                finished.rows.push((input, job.prefixes.compress(&Outcome::Row(row.clone()))));
            }
        }
        for (warning, rows) in &report.warnings {
            let count = rows.inputs.common(&accepted).count();
            if count > 0 {
                finished.warnings.add_many(warning, &rows.example, count as u64);
            }
        }
        if !accepted.is_empty() {
            self.runners_failing_since = None;
            finished.canaries = self.controls.renew(now, job, report.canaries.clone());
        }
        if !job.logs_rows() {
            finished.held.inputs = accepted;
        }
    }

    /// Turns the final failure of `input` into an error row. If the input could not be read and may
    /// have an earlier result, the row is [left to the node that manages the output
    /// table](crate::settled).
    fn accept_error(
        &mut self,
        job: &Job,
        input: &Input,
        outcome: &Outcome,
        finished: &mut FinishedTask,
    ) {
        let index = input.head.index;
        let reason = outcome.row().expect_err("a row is never a final failure").to_string();
        self.retries.forget(&index.into());
        self.accepted_rows += 1;
        let is_unread = matches!(outcome, Outcome::Unavailable(_) | Outcome::Unreadable(_));
        if is_unread && may_have_result(job, &input.head) {
            return self.settle(input.head.clone().complete(Outcome::Unavailable(reason)));
        }
        self.leases.finish_anywhere(&index.into());
        if job.logs_rows() {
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
    let elapsed = now.since(task.dispatched);
    let mut stages = report.stages;
    // The node cannot measure how long the assignment and the result were under way.
    stages.add(Stage::Waiting, elapsed.saturating_sub(report.duration));
    stages.merge(&task.idle);
    FinishedTask {
        job: task.job,
        node: node.clone(),
        elapsed: elapsed.as_nanos() as u64,
        stages,
        warnings: Tally::default(),
        rows: Vec::new(),
        canaries: Vec::new(),
        held: HeldByTask { bytes: report.held_bytes, ..HeldByTask::default() },
        choice: job.choices.unrecorded(node, &report.choice),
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
    // A serial is a row id in the table. Only an input that is new in this run has `new_serial`.
    identity.serial() != Identity::new_serial(run.first_epoch, head.index)
}

/// Returns whether `status` predates the node's last known status. The node's fencing token
/// increases with each task result. For a given token, the node is first idle and then running.
fn is_stale(record: &WorkerRecord, status: &WorkerStatus) -> bool {
    let Some(previous) = &record.status else { return false };
    if status.token < previous.token {
        return true;
    }
    // An idle status is stale if the node has already confirmed a task with the same token.
    let Some(task) = &record.task else { return false };
    status.running.is_none() && task.resend.is_none() && task.token == status.token
}
