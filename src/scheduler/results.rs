//! Handling of worker reports on the leader.
//!
//! This module detects the end of a task, accepts its rows or requeues its inputs, and batches
//! finished tasks into log entries. For a large row, the log records only which worker holds it.

use std::collections::BTreeMap;

use dlc_protocol::failpoints;
use dlc_protocol::failpoints::Failpoint;
use dlc_protocol::omissions::Tally;
use dlc_protocol::outcome::Outcome;
use dlc_protocol::scheduler::{
    FinishedTask, LoggedRow, RunningTask, TaskResult, WorkerReport, WorkerStatus,
};
use dlc_protocol::stages::Stage;
use dlc_protocol::types::{JobId, NodeId, Time};

use crate::blame::{Attempt, Readers};
use crate::jobs::{Job, Jobs};
use crate::retries::RETRY_INTERVAL;
use crate::worker::{INCARNATION_SHIFT, STATUS_INTERVAL};
use crate::{
    ActiveJob, PROPOSAL_BYTES_MAX, PROPOSAL_DELAY_MAX, PROPOSAL_DELAY_MIN, PROPOSAL_DELAY_PER_JOB,
    PROPOSAL_DELAY_PER_NODE, PROPOSAL_ROWS_MAX, Scheduler, Task, WorkerRecord,
};

impl Scheduler {
    /// Handles a report from the worker on `node`, which the caller identifies by its connection.
    pub fn handle_report(&mut self, now: Time, jobs: &Jobs, node: &NodeId, report: WorkerReport) {
        self.handle_applied(jobs);
        let WorkerReport { mut status, result } = report;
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
        // Every node reports twice a second. Only a change is worth a visit of all jobs.
        let is_as_capable = |earlier: &WorkerStatus| {
            earlier.models == status.models
                && earlier.sources == status.sources
                && earlier.is_draining == status.is_draining
        };
        let competition_stale = !record.status.as_ref().is_some_and(is_as_capable);
        let has_same_writers = |earlier: &WorkerStatus| {
            earlier.writers == status.writers && earlier.writable == status.writable
        };
        self.files_stale |= competition_stale
            || status.is_draining
            || !record.status.as_ref().is_some_and(has_same_writers);
        let previous = record.status.replace(status);
        let has_restarted =
            previous.is_some_and(|old| old.token >> INCARNATION_SHIFT < token >> INCARNATION_SHIFT);
        match (running, &mut record.task) {
            (Some(running), Some(task)) if task.id == running.id => task.resend = None,
            // An earlier leader assigned this task.
            (Some(RunningTask { id, job, inputs }), _) => {
                self.drop_task(now, node);
                self.begin_task(jobs, node, Task::new(id, token, job, inputs, now));
            }
            (None, _) => self.handle_idle(now, node, token),
        }
        // A node can crash and return before the failure detector notices.
        if has_restarted {
            self.handle_node_failure();
        }
        self.competition_stale |= competition_stale;
        self.wake();
    }

    /// Handles a report that `node` is idle.
    ///
    /// If its token is newer than its task's, the task has ended and the result was lost. A task
    /// that the node rejects because it lacks the model is dropped too, or it would be resent
    /// forever.
    fn handle_idle(&mut self, now: Time, node: &NodeId, token: u64) {
        let record = &self.nodes[node];
        let Some(task) = &record.task else { return };
        let active = self.jobs.get(&task.job);
        let lacks_model = active.is_none_or(|active| !record.has_loaded(&active.model));
        // With the same token, the report may just have crossed the assignment on its way.
        if token > task.token || (lacks_model && now.since(task.dispatched) >= STATUS_INTERVAL) {
            self.drop_task(now, node);
        }
    }

    /// Accepts the result of the node's current task, even if it is late. Results of other tasks
    /// are ignored, because their inputs have been requeued.
    fn handle_result(&mut self, now: Time, jobs: &Jobs, node: &NodeId, result: TaskResult) {
        let record = self.nodes.get_mut(node);
        let Some(task) = record.and_then(|record| record.task.take_if(|task| task.id == result.id))
        else {
            return;
        };
        self.wake();
        self.nodes.entry(node.clone()).or_default().idle_since = Some((task.job, now));
        // The job may have been cancelled, or have ended without this task.
        let Some(job) = jobs.job(task.job).filter(|job| self.jobs.contains_key(&job.id)) else {
            return;
        };
        // Dead URLs take no time, and would make the model look fast.
        let is_timed = |(_, outcome): &&(u32, Outcome)| !matches!(outcome, Outcome::Unreadable(_));
        let outcome_count = result.rows.iter().filter(is_timed).count().min(task.inputs.len());
        let held_row_bytes = result.held_bytes / result.rows.len().max(1) as u64;
        let rows = self.accept_outcomes(now, job, node, &task, result.rows, &result.suspended);
        let active = self.jobs.get_mut(&job.id).expect("the job is active");
        let elapsed = now.since(task.dispatched);
        let queries = outcome_count as u32;
        let begun = queries + result.suspended.len() as u32;
        active.slowest_query = active.slowest_query.max(elapsed.checked_div(begun));
        active.awaits_source =
            (job.is_listing() || active.backlog.has_urls()) && !active.is_throttled();
        let mut stages = result.stages;
        // The node cannot measure how long the assignment and the result were under way.
        stages.add(Stage::Waiting, elapsed.saturating_sub(result.duration));
        stages.merge(&task.idle);
        // A task without any progress says nothing about the node's speed.
        if !rows.is_empty() && queries > 0 || begun > queries {
            let stats = active.node_stats.entry(node.clone()).or_default();
            stats.regions_left = result.regions_left;
            stats.queries += queries;
            stats.elapsed += elapsed;
            stats.waited = stats.waited.saturating_add(result.waited);
        }
        // The inputs of a late task were released at its deadline.
        self.release(now, task.job, if task.late { &[] } else { &task.inputs });
        if !rows.is_empty() {
            let record = FinishedTask {
                job: job.id,
                node: node.clone(),
                elapsed: elapsed.as_nanos() as u64,
                stages,
                warnings: self.count_warnings(job, &rows, &result.warnings),
                rows: rows.iter().map(|row| (row.0, self.logged_row(job, row))).collect(),
                controls: self.new_controls(now, job, &rows),
                held_bytes: held_row_bytes * rows.len() as u64,
            };
            self.queue_proposal(now, job, record, &rows);
        }
        if !result.suspended.is_empty() {
            self.suspend(now, job, node, &result.suspended, elapsed);
        }
    }

    /// Counts those of a task's `warnings` that concern its accepted `rows`.
    fn count_warnings(
        &self,
        job: &Job,
        rows: &[(u32, Outcome)],
        warnings: &BTreeMap<u32, String>,
    ) -> Tally {
        let pages = &self.files[&job.id].pages;
        let mut tally = Tally::default();
        for (input, _) in rows {
            let Some(warning) = warnings.get(input) else { continue };
            // A new leader may get a result before it has loaded the page with the names.
            let example = if pages.has(job, &job.page_of(*input)) {
                pages.head(job, *input).file
            } else {
                format!("input {input}")
            };
            tally.add(warning, &example);
        }
        tally
    }

    /// Returns those `outcomes` of a task that become rows.
    fn accept_outcomes(
        &mut self,
        now: Time,
        job: &Job,
        node: &NodeId,
        task: &Task,
        mut outcomes: Vec<(u32, Outcome)>,
        suspended: &[u32],
    ) -> Vec<(u32, Outcome)> {
        outcomes.truncate(task.inputs.len());
        let evidence = self.weigh_outcomes(now, job, node, task, &outcomes, suspended);
        let has_failure = outcomes.iter().any(|(_, outcome)| outcome.is_error());
        let readers =
            if has_failure { self.readers(&self.jobs[&job.id]) } else { Readers::default() };
        let attempt = Attempt { now, job, node, evidence, readers };
        let active = self.jobs.get_mut(&job.id).expect("the job is active");
        outcomes
            .retain(|(input, outcome)| active.accept(&attempt, task.inputs.len(), *input, outcome));
        outcomes.into_iter().map(|(input, outcome)| (input, give_up(job, outcome))).collect()
    }

    /// Ends the task of `node` without a result.
    pub(super) fn drop_task(&mut self, now: Time, node: &NodeId) {
        let task = self.nodes.get_mut(node).and_then(|record| record.task.take());
        // The inputs of a late task were released at its deadline.
        if let Some(task) = task.filter(|task| !task.late) {
            self.release(now, task.job, &task.inputs);
        }
    }

    /// Returns what the log records of an accepted row.
    fn logged_row(&self, job: &Job, (input, outcome): &(u32, Outcome)) -> LoggedRow {
        if job.spec.logs_rows() {
            return job.prefixes.compress(outcome);
        }
        match outcome {
            Outcome::Row(_) => LoggedRow::Held,
            // The worker would write an error row, but a failure to read must not replace a result
            // (guarantee P20). So this row reaches the job's writer as a note.
            Outcome::Unavailable(_) if self.files[&job.id].pages.may_have_result(job, *input) => {
                LoggedRow::Small(outcome.clone())
            }
            _ => LoggedRow::HeldError,
        }
    }

    /// Queues the `record` of a task with these accepted `rows` for the log.
    fn queue_proposal(
        &mut self,
        now: Time,
        job: &Job,
        record: FinishedTask,
        rows: &[(u32, Outcome)],
    ) {
        let last_row = rows.last().map(|(input, _)| (job.id, *input));
        self.nodes.entry(record.node.clone()).or_default().last_row = last_row;
        let job_count = self.jobs.len() as u32;
        let active = self.jobs.get_mut(&job.id).expect("rows are accepted only for active jobs");
        active.accepted_rows += rows.len();
        active.accepted_bytes += record.held_bytes as usize;
        active.accepted_bytes += rows.iter().map(|(_, outcome)| outcome.bytes()).sum::<usize>();
        self.competition_stale |= active.sync_share();
        let is_complete = active.backlog.uncomputed(job.row_count) == 0;
        let delay =
            PROPOSAL_DELAY_PER_NODE * self.nodes.len() as u32 + PROPOSAL_DELAY_PER_JOB * job_count;
        let delay = delay.clamp(PROPOSAL_DELAY_MIN, PROPOSAL_DELAY_MAX);
        // After the last task there is nothing to batch with, and a delay would only hold up the
        // end.
        let due = if is_complete { now } else { now + delay };
        self.propose_at = self.proposal_due().map_or(due, |earlier| earlier.min(due));
        self.finished.push_back(record);
    }

    /// Releases the inputs of a task that has ended or is late.
    pub(super) fn release(&mut self, now: Time, job: JobId, inputs: &[u32]) {
        let Some(active) = self.jobs.get_mut(&job) else {
            return;
        };
        active.backlog.stop(inputs);
        self.competition_stale |= active.sync_share();
        if active.backlog.has_deferred() {
            self.retry_at.get_or_insert(now + RETRY_INTERVAL);
        }
    }

    pub(super) fn proposal_due(&self) -> Option<Time> {
        (!self.finished.is_empty()).then_some(self.propose_at)
    }

    /// Returns the finished tasks that fit into one proposal, if one is due.
    pub(super) fn next_proposal(&mut self, now: Time) -> Option<Vec<FinishedTask>> {
        if now < self.proposal_due()? {
            return None;
        }
        self.take_proposal()
    }

    /// Returns the finished tasks that fit into one proposal, even if that is not due yet.
    pub fn take_proposal(&mut self) -> Option<Vec<FinishedTask>> {
        if self.finished.is_empty() {
            return None;
        }
        let mut rows = 0;
        let mut bytes = 0;
        let fitting = self.finished.iter().take_while(|task| {
            rows += task.rows.len();
            bytes += logged_bytes(task);
            rows <= PROPOSAL_ROWS_MAX && bytes <= PROPOSAL_BYTES_MAX
        });
        // A task that exceeds the limits by itself must not block the queue.
        let count = fitting.count().max(1);
        Some(self.finished.drain(..count).collect())
    }
}

impl ActiveJob {
    /// Returns whether `outcome` becomes the row of `input`.
    fn accept(
        &mut self,
        attempt: &Attempt,
        task_size: usize,
        input: u32,
        outcome: &Outcome,
    ) -> bool {
        // Another task was faster, or the input is a control. The first row wins (guarantee P7).
        if !self.backlog.needs_row(attempt.job, input) {
            return failpoints::is_active(Failpoint::RowTwice);
        }
        let becomes_row = match outcome {
            _ if self.backlog.is_url(input) => {
                self.accept_url(attempt.node, task_size, input, outcome)
            }
            Outcome::Row(_) => {
                self.blame.handle_read(attempt.node, input);
                true
            }
            // The bytes were read, so the source is not at fault.
            Outcome::Error(_) => {
                self.blame.handle_read(attempt.node, input);
                self.backlog.confirm_error(attempt.node, task_size, input)
            }
            Outcome::Unavailable(_) => {
                self.backlog.set_aside(input);
                self.blame.handle_failure(attempt, input)
            }
            Outcome::Unreadable(_) => {
                self.blame.forget(input);
                true
            }
            // The node was not ready or is still reading, which is no evidence against the input.
            Outcome::Postponed(_) | Outcome::Retained => {
                self.backlog.set_aside(input);
                self.blame.handle_postponed(input);
                false
            }
        };
        if becomes_row {
            self.backlog.finish(input);
        } else if self.blame.is_set_aside(input) {
            self.fairness.record_failures(1);
        }
        becomes_row
    }
}

/// Returns whether `status` predates the node's last known status. For a given token, a node is
/// first idle and then running.
fn is_stale(record: &WorkerRecord, status: &WorkerStatus) -> bool {
    let confirmed = |task: &Task| task.resend.is_none() && task.token == status.token;
    let superseded = status.running.is_none() && record.task.as_ref().is_some_and(confirmed);
    let previous = record.status.as_ref();
    previous.is_some_and(|previous| status.token < previous.token || superseded)
}

/// Turns an input that has stayed unreadable into an error row. In a job with a destination, that
/// depends on whether the input has an earlier result: see [`Scheduler::logged_row`].
fn give_up(job: &Job, outcome: Outcome) -> Outcome {
    match outcome {
        Outcome::Unavailable(reason) | Outcome::Unreadable(reason) => match job.writing {
            Some(_) => Outcome::Unavailable(reason),
            None => Outcome::Error(reason),
        },
        outcome => outcome,
    }
}

/// Returns the size of the rows that the log would carry for `task`.
fn logged_bytes(task: &FinishedTask) -> usize {
    let bytes = |row: &LoggedRow| if let LoggedRow::Small(small) = row { small.bytes() } else { 0 };
    task.rows.iter().map(|(_, row)| bytes(row)).sum()
}
