//! Routes each event to the job or the node that it concerns.

use std::collections::BTreeSet;
use std::sync::Arc;

use dlc_messages::client::Refusal;
use dlc_messages::scheduler::held::PartFailure;
use dlc_messages::scheduler::listing::ListRequest;
use dlc_messages::scheduler::splits::ReadReply;
use dlc_messages::scheduler::writer::{InspectionReply, LookupReply};
use dlc_messages::scheduler::{TaskReport, WorkerReport, WorkerStatus};
use dlc_types::source::listing::{ListedFile, ListedPage};
use dlc_types::{BlobId, JobId, NodeId, Time};

use super::Scheduler;
#[cfg(doc)]
use super::SchedulerOutput;
use super::agenda::Change;
use super::job_file::JobFile;
use super::task::AssignedTask;
use crate::state::Jobs;

/// The log, the members, and the time.
impl Scheduler {
    /// Catches up with the changes that were applied to `state` since the last call.
    pub fn handle_applied(&mut self, state: &Jobs) {
        if self.revision != Some(state.revision()) {
            self.revision = Some(state.revision());
            self.catch_up(state);
        }
    }

    /// Brings all jobs in line with the log, the nodes and the loaded pages.
    fn catch_up(&mut self, state: &Jobs) {
        self.jobs.catch_up(self.term, state, &self.nodes);
        for node in self.nodes.records_mut() {
            node.forget_logged_row(|job, input| self.jobs.is_unlogged(job, input));
        }
        self.outbox.proposals().resize(self.nodes.count(), self.jobs.running().count());
        self.agenda.record(Change::Major);
    }

    /// Suspects the inputs that may have crashed the previous leader. Call this before the first
    /// assignment, once the entries of earlier terms are applied.
    pub fn handle_takeover(&mut self, state: &Jobs) {
        self.handle_applied(state);
        for job in state.unfinished() {
            self.jobs[job.id].handle_takeover(job);
        }
    }

    /// Handles a membership change. `staying` holds the live members that are not leaving.
    ///
    /// Every other node loses its leases. `has_failed` distinguishes a crash, which an input may
    /// have caused, from a graceful leave.
    pub fn handle_members(
        &mut self,
        state: &Jobs,
        staying: &BTreeSet<NodeId>,
        has_failed: &dyn Fn(&NodeId) -> bool,
    ) {
        self.handle_applied(state);
        for node in self.nodes.set_members(staying) {
            if has_failed(&node) {
                self.jobs.handle_crash_or_hang(&node);
            }
            self.jobs.running_mut().for_each(|active| active.remove_node(&node));
        }
        // The limit on open pages depends on the number of nodes.
        self.catch_up(state);
    }

    /// Ends the leases of the nodes whose tasks are late, and fires the other timers.
    pub fn handle_timeout(&mut self, now: Time, state: &Jobs) {
        self.handle_applied(state);
        let is_overdue = |task| self.jobs.deadline(task).is_some_and(|at| at <= now);
        let overdue = self.nodes.tasks().filter(|(_, task)| is_overdue(task));
        let late_nodes = Vec::from_iter(overdue.map(|(node, _)| node.clone()));
        for node in &late_nodes {
            // The node keeps the task, because it runs one task at a time (guarantee P8), and its
            // result may still be the first to arrive.
            self.nodes.record_mut(node).task_mut().expect("the node has a task").mark_late();
            // An input may have hung the decoder, and would hang the next node too.
            self.jobs.handle_crash_or_hang(node);
        }
        let mut has_fired = self.outbox.expire_timer(now) || !late_nodes.is_empty();
        for node in self.nodes.records_mut() {
            has_fired |= node.expire_load_wait(now);
        }
        if has_fired {
            self.agenda.record(Change::Major);
        }
    }
}

/// The workers' reports.
impl Scheduler {
    /// Handles a report from the worker on `node`, which the caller identifies by its connection.
    pub fn handle_report(&mut self, now: Time, state: &Jobs, node: &NodeId, report: WorkerReport) {
        self.handle_applied(state);
        // A node that is leaving still reports, but must get no further task.
        let Some(record) = self.nodes.get(node) else { return };
        let mut affected = Vec::from_iter(report.leases.iter().map(|lease| lease.job));
        affected.extend(record.task().map(AssignedTask::job));
        affected.extend(report.status.running.as_ref().map(|task| task.job));
        let before = if record.is_routine(&report) {
            self.jobs.classify(node, &affected)
        } else {
            Change::Major
        };

        let WorkerReport { status, result, leases } = report;
        // The result goes first. The status beside it says that the node is idle, which alone would
        // mean that the result was lost.
        if let Some(result) = result {
            self.handle_result(now, state, node, result);
        }
        // A delayed status could bring back a task that has ended, or end a task that is running.
        if status.term == self.term && !self.nodes[node].is_stale(&status) {
            self.handle_status(now, node, status);
            for lease in leases {
                // The node drops the lease of an ended job when its log shows that end.
                let Some(active) = self.jobs.get_running_mut(lease.job) else { continue };
                active.handle_lease_report(node, lease);
            }
        }
        let after = self.jobs.classify(node, &affected);
        self.agenda.record(before.max(after));
    }

    fn handle_result(&mut self, now: Time, state: &Jobs, node: &NodeId, report: TaskReport) {
        let Some(task) = self.nodes.record_mut(node).finish_task(now, &report) else { return };
        // The job may have been aborted, or have ended without this task.
        let Some(active) = self.jobs.get_running_mut(task.job()) else { return };
        let job = state.job(task.job()).expect("an active job is in the log");
        let finished = active.handle_result(now, job, &self.nodes, node, &task, &report);
        let record = self.nodes.record_mut(node);
        if active.calls_endpoint() {
            // The calls also take some of the node's cores between the tasks. So the other jobs
            // need more than half of the time to keep half of their rate.
            record.yield_until(now + 2 * task.age(now));
        } else if !report.unfinished.is_empty() {
            record.yield_until(now + task.age(now));
        }
        let logged = finished.rows.iter().map(|(input, _)| *input);
        let Some(last) = logged.chain(finished.held.inputs.indexes()).next_back() else { return };
        record.record_row(job.id, last);
        self.outbox.proposals().add_task(now, finished);
        // After the last task there is nothing to batch with, and a delay would only hold up the
        // end.
        if !job.is_listing() && active.leases().outstanding() == 0 {
            self.outbox.proposals().close_by(now);
        }
    }

    fn handle_status(&mut self, now: Time, node: &NodeId, mut status: WorkerStatus) {
        let running = status.running.take();
        let token = status.token;
        let record = self.nodes.record_mut(node);
        let has_restarted = record.update_status(status);
        // A node can crash and return before the failure detector notices.
        if has_restarted {
            self.jobs.handle_crash_or_hang(node);
        }
        let Some(running) = running else {
            let active = record.task().and_then(|task| self.jobs.get_running(task.job()));
            if record.has_lost_task(now, active.map(|active| active.model())) {
                self.jobs.drop_task(node, record);
            }
            return;
        };
        if let Some(task) = record.task_mut().filter(|task| task.id() == running.id) {
            return task.confirm();
        }
        // An earlier leader has assigned this task.
        self.jobs.drop_task(node, record);
        self.jobs.begin_task(node, record, AssignedTask::adopt(now, running, token));
    }
}

/// The answers to the leader's outputs. An answer that is no longer awaited is ignored.
impl Scheduler {
    /// Handles the reply of `node` to a [`SchedulerOutput::List`].
    pub fn handle_listed(
        &mut self,
        state: &Jobs,
        node: &NodeId,
        asked: &ListRequest,
        page: ListedPage,
    ) {
        self.handle_applied(state);
        let Some((active, job)) = self.jobs.get_mut(asked.job).zip(state.job(asked.job)) else {
            return;
        };
        if asked.lost_inputs.is_none() {
            if active.discovery_mut().handle_listed(job, node, asked, page) {
                self.agenda.record(Change::Major);
            }
        } else if active.discovery_mut().handle_listed_again(job, asked, page) {
            self.catch_up(state);
        }
    }

    /// Handles the replies of `node` to a [`SchedulerOutput::ReadShards`].
    pub fn handle_shards_read(
        &mut self,
        now: Time,
        state: &Jobs,
        node: &NodeId,
        job: JobId,
        replies: Vec<ReadReply>,
    ) {
        self.handle_applied(state);
        if let Some((active, job)) = self.jobs.get_running_mut(job).zip(state.job(job)) {
            active.handle_shards_read(now, job, &self.nodes, node, replies);
            self.agenda.record(Change::Major);
        }
    }

    /// Handles the writer's reply to a [`SchedulerOutput::Lookup`].
    pub fn handle_lookup_reply(&mut self, reply: LookupReply) {
        if let Some(active) = self.jobs.get_running_mut(reply.job) {
            active.discovery_mut().handle_lookup_reply(reply);
            self.agenda.record(Change::Major);
        }
    }

    /// Handles the reply of `node` to a [`SchedulerOutput::Inspect`].
    pub fn handle_inspected(&mut self, node: &NodeId, reply: InspectionReply) {
        let Some(active) = self.jobs.get_mut(reply.job) else { return };
        if active.output_mut().handle_inspected(node, reply) {
            self.agenda.record(Change::Major);
        }
    }

    /// Completes a [`SchedulerOutput::LoadPage`]. `first` is the index of the page's first input.
    /// `files` is `None` if the page could not be read.
    pub fn handle_page(
        &mut self,
        now: Time,
        state: &Jobs,
        job: JobId,
        first: u32,
        files: Option<Arc<[ListedFile]>>,
    ) {
        self.handle_applied(state);
        if let Some((active, job)) = self.jobs.get_mut(job).zip(state.job(job)) {
            active.discovery_mut().handle_page(now, job, first, files);
            self.catch_up(state);
        }
    }

    /// Completes a [`SchedulerOutput::Store`]. `Ok` means that `file` is replicated, and that the
    /// log commands that record it have been applied.
    pub fn handle_stored(&mut self, now: Time, file: &JobFile, result: Result<(), Refusal>) {
        if let Some(active) = self.jobs.get_mut(file.job) {
            active.handle_stored(now, file, result);
            self.agenda.record(Change::Major);
        }
    }

    /// Completes a [`SchedulerOutput::WritePart`]: the log entry of the part is applied, or else
    /// the order has failed.
    pub fn handle_part(
        &mut self,
        now: Time,
        state: &Jobs,
        job: JobId,
        node: &NodeId,
        result: Result<BlobId, PartFailure>,
    ) {
        self.handle_applied(state);
        let Some((active, job)) = self.jobs.get_mut(job).zip(state.job(job)) else { return };
        for command in active.output_mut().handle_part(now, job, &self.nodes, node, result) {
            self.outbox.log(command);
        }
        self.agenda.record(Change::Major);
    }
}
