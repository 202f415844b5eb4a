//! The worker side of scheduling: accepts assignments and reports results to the leader.
//!
//! A worker runs one task at a time (guarantee P8). It accepts an assignment only if it comes from
//! the newest known leader (fencing, guarantee P10), carries the current token, and names a loaded
//! model, and only while it is idle. The driver fetches, decodes and runs the inputs.
//!
//! The worker reports its status on every change, to every new leader, and every half second. The
//! token is incremented with each result:
//!
//! ```text
//! leader ── Assign, token 7 ──────────▶ worker    It runs the task.
//!        ◀── Report, result, token 8 ──           It sends the result once.
//!        ── Assign, token 8 ──────────▶
//! ```
//!
//! If a leader expects token 7 and receives token 8 without a result, the result went to another
//! leader, or was lost in transit or in a crash. The leader then reassigns the inputs.

use std::collections::BTreeMap;
use std::time::Duration;

use dlc_protocol::failpoints;
use dlc_protocol::failpoints::Failpoint;
use dlc_protocol::parts::WriterStatus;
use dlc_protocol::scheduler::{Assignment, RunningTask, TaskResult, WorkerReport, WorkerStatus};
use dlc_protocol::types::{Incarnation, JobId, NodeId, Term, Time};

use crate::loaded_models::LoadedModels;
use crate::row_store::RowStore;
use crate::sources::Sources;

/// Interval at which a worker reports its status.
pub(crate) const STATUS_INTERVAL: Duration = Duration::from_millis(500);

/// The bits of a token from this position upward hold the node's incarnation.
pub(super) const INCARNATION_SHIFT: u32 = 32;

/// One node's scheduling state: its leader, its token and its running task.
#[derive(Clone, Debug, Default)]
pub struct Worker {
    term: Term,
    leader: Option<NodeId>,
    token: u64,
    running: Option<RunningTask>,
    /// Whether the driver was asked to end the running task early.
    is_stopping: bool,
    /// Sent with the next report.
    result: Option<TaskResult>,
    /// The node's models. Call [`Worker::report_now`] after changing them.
    pub models: LoadedModels,
    /// The directories that the node can read. Call [`Worker::report_now`] after they change.
    pub sources: Sources,
    /// See [`WorkerStatus::writable`].
    pub writable: Vec<String>,
    /// See [`WorkerStatus::is_unconfined`].
    pub is_unconfined: bool,
    /// The state of the node's writers. Call [`Worker::report_now`] after changing it.
    pub writers: BTreeMap<JobId, WriterStatus>,
    /// The rows that the node holds.
    pub rows: RowStore,
    /// See [`WorkerStatus::is_draining`]. Call [`Worker::report_now`] after changing it.
    pub is_draining: bool,
    /// Number of images that this node processes in parallel.
    parallelism: u16,
    report_at: Time,
}

impl Worker {
    /// Creates an idle worker that processes `parallelism` images at a time, and may read below
    /// `shares`.
    pub fn new(parallelism: u16, shares: Vec<String>) -> Worker {
        Worker { parallelism, sources: Sources::new(shares), ..Worker::default() }
    }

    /// Sets the node's incarnation. Idempotent.
    ///
    /// Call it before the first leader is known. The tokens of this process then exceed those of
    /// earlier ones, so a leader that missed the restart sees that the old task has ended.
    pub fn handle_incarnation(&mut self, incarnation: Incarnation) {
        self.token = self.token.max(incarnation.0 << INCARNATION_SHIFT);
    }

    /// Handles Raft's current term, and its leader if one is known.
    pub fn handle_leader(&mut self, term: Term, leader: Option<NodeId>) {
        // A term has at most one leader, so it stays valid while Raft has merely lost touch with
        // it.
        if term > self.term || (term == self.term && leader.is_some() && leader != self.leader) {
            self.term = term;
            self.leader = leader;
            self.report_now();
        }
    }

    /// Makes the next report due immediately.
    pub fn report_now(&mut self) {
        self.report_at = Time(0);
    }

    /// Returns whether the assignment is accepted. If so, the caller must run the task and then
    /// call [`Worker::handle_result`].
    pub fn accept(&mut self, now: Time, from: &NodeId, assignment: &Assignment) -> bool {
        // The sender is deposed, and may not know that yet (guarantee P10).
        if assignment.id.term < self.term {
            return false;
        }
        // Only a leader assigns tasks, and its assignment may arrive before Raft announces it.
        self.handle_leader(assignment.id.term, Some(from.clone()));
        // An old token marks the retransmission of a task that has ended.
        let busy = self.running.is_some() || assignment.token != self.token;
        if busy && !failpoints::is_active(Failpoint::TwoTasksAtOnce)
            || assignment.inputs.is_empty()
            || !self.models.loaded().contains_key(&assignment.model)
        {
            // Correct the leader's view of this worker.
            self.report_now();
            return false;
        }
        self.models.mark_needed(&assignment.model);
        // The next periodic report confirms the task, unless its result comes first.
        self.report_at = now + STATUS_INTERVAL;
        let inputs = assignment.inputs.iter().map(|input| input.index).collect();
        self.running = Some(RunningTask { id: assignment.id, job: assignment.job, inputs });
        self.is_stopping = false;
        self.rows.begin_task(assignment.job, assignment.hold.as_deref());
        true
    }

    /// Returns whether the caller should now end the running task early, because its job
    /// `has_ended`. It returns `true` at most once for each task.
    pub fn poll_stop(&mut self, has_ended: impl FnOnce(JobId) -> bool) -> bool {
        let Some(running) = &self.running else { return false };
        if self.is_stopping || !has_ended(running.job) {
            return false;
        }
        self.is_stopping = true;
        true
    }

    /// Ends the running task and reports its result. Results of other tasks are ignored.
    pub fn handle_result(&mut self, mut result: TaskResult) {
        if let Some(task) = self.running.take_if(|running| running.id == result.id) {
            self.token += 1;
            result.limit();
            self.rows.end_task(task.job, &mut result);
            self.result = Some(result);
            self.report_now();
        }
    }

    /// Returns the leader, which may be this node, and the report for it if one is due.
    pub fn poll_output(&mut self, now: Time) -> Option<(NodeId, WorkerReport)> {
        if now < self.report_at {
            return None;
        }
        let leader = self.leader.clone()?;
        self.report_at = now + STATUS_INTERVAL;
        let status = self.status(now);
        let result = self.result.take();
        Some((leader, WorkerReport { status, result }))
    }

    /// Returns when the next report or the next check of a directory is due.
    pub fn poll_timeout(&self) -> Option<Time> {
        let report_at = self.leader.as_ref().map(|_| self.report_at);
        [report_at, self.sources.poll_timeout()].into_iter().flatten().min()
    }

    fn status(&self, now: Time) -> WorkerStatus {
        // Failures that concern no job or trial are left out, to bound the size of the status.
        let failed = self.models.failed(now).filter(|(model, _)| !self.models.is_idle(model));
        WorkerStatus {
            term: self.term,
            token: self.token,
            running: self.running.clone(),
            models: self.models.loaded().clone(),
            failed_models: failed
                .map(|(model, failure)| (model.clone(), failure.clone()))
                .collect(),
            parallelism: self.parallelism,
            is_unconfined: self.is_unconfined,
            shares: self.sources.shares.clone(),
            sources: self.sources.answers(),
            writable: self.writable.clone(),
            writers: self.writers.clone(),
            held_jobs: self.rows.jobs(),
            is_draining: self.is_draining,
        }
    }
}
