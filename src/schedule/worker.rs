//! The node's side of scheduling: when it accepts a task, and how its result reaches the
//! leader.
//!
//! Decides: one task at a time (P8). A worker accepts an assignment only from the newest leader
//! that it knows (fencing, P10), only while idle, only with the current token, and only for a
//! network that it has loaded. Leaves to others: fetching, decoding and classifying.
//!
//! The worker keeps its last result until the leader has it. Until then, each of its reports is a `Done`. The token
//! rises with each result:
//!
//! ```text
//! leader ── Assign, token 7 ──▶ worker    It runs the task.
//!        ◀── Done, token 8 ────           It repeats the result until one of these comes:
//!        ── DoneAck ──────────▶           The leader has no other task for it.
//!        ── Assign, token 8 ──▶           The leader can know this token only from the result.
//! ```
//!
//! If a leader waits for token 7 and gets a `Status` with token 8, the result went to another leader, or was lost with
//! the process: the task is over.

use std::collections::VecDeque;

use super::REPEAT_INTERVAL;
use super::networks::Networks;
use crate::planted::{self, Bug};
use crate::types::{Incarnation, JobId, NodeId, Term, Time};
use crate::wire::schedule::{
    Assignment, AssignmentId, LoadFailure, ModelKey, Outcome, ScheduleMessage, TaskTimes,
    WorkerStatus,
};

/// Maximum number of loaded networks in one status, and most failed ones. The leader does not use the
/// others.
pub const STATUS_MODELS_MAX: usize = 1_024;

/// The node's incarnation takes the bits of a token from here on.
pub(super) const INCARNATION_SHIFT: u32 = 32;

#[derive(Clone, Debug, PartialEq)]
pub enum WorkerOutput {
    /// Run this, then call `handle_task_done`. Never emitted while another task runs.
    Run(Assignment),
    /// Send to the leader, which may be this node.
    ToLeader {
        leader: NodeId,
        /// `Status` or `Done`.
        message: ScheduleMessage,
    },
}

#[derive(Clone, Debug)]
struct TaskResult {
    id: AssignmentId,
    job: JobId,
    rows: Vec<(u32, Outcome)>,
    times: TaskTimes,
}

#[derive(Clone, Debug)]
pub struct Worker {
    now: Time,
    term: Term,
    leader: Option<NodeId>,
    token: u64,
    running: Option<(AssignmentId, JobId, Vec<u32>)>,
    result: Option<TaskResult>,
    pub networks: Networks,
    /// Images that this machine computes at once.
    images: u16,
    accepted: VecDeque<Assignment>,
    report_due: bool,
    report_at: Time,
}

impl Worker {
    /// `images` as in [`WorkerStatus`].
    pub fn new(now: Time, images: u16) -> Worker {
        Worker {
            now,
            term: Term(0),
            leader: None,
            token: 0,
            running: None,
            result: None,
            networks: Networks::default(),
            images,
            accepted: VecDeque::new(),
            report_due: false,
            report_at: now,
        }
    }

    /// Sets the node's incarnation. It must be called before the first leader is known: the
    /// tokens of this process are then higher than those of earlier ones, and a leader that
    /// missed the restart sees that the old task is over. Further calls are harmless.
    pub fn handle_incarnation(&mut self, now: Time, incarnation: Incarnation) {
        self.now = now;
        self.token = self.token.max(incarnation.0 << INCARNATION_SHIFT);
    }

    /// Consensus is in this term, and has this leader if one is known.
    pub fn handle_leader(&mut self, now: Time, term: Term, leader: Option<NodeId>) {
        self.now = now;
        if term < self.term || (term == self.term && leader.is_none()) {
            return;
        }
        if term > self.term || leader != self.leader {
            self.term = term;
            self.leader = leader;
            self.report_due = true;
        }
    }

    pub fn handle_message(&mut self, now: Time, from: &NodeId, message: ScheduleMessage) {
        self.now = now;
        match message {
            ScheduleMessage::Query { term } => {
                if self.accept_term(from, term) {
                    self.report_due = true;
                }
            }
            ScheduleMessage::Assign { term, assignment } => {
                if self.accept_term(from, term) {
                    self.handle_assign(assignment);
                }
            }
            ScheduleMessage::DoneAck { id } => {
                self.result.take_if(|result| result.id == id);
            }
            // These are for leaders.
            ScheduleMessage::Status(_) | ScheduleMessage::Done { .. } => {}
        }
    }

    /// Fencing: refuses a term below the highest one seen, and adopts a higher one.
    fn accept_term(&mut self, from: &NodeId, term: Term) -> bool {
        if term < self.term {
            return false;
        }
        self.handle_leader(self.now, term, Some(from.clone()));
        true
    }

    fn handle_assign(&mut self, assignment: Assignment) {
        let model = (assignment.model.clone(), assignment.digest);
        let busy = self.running.is_some() || assignment.token != self.token;
        if busy && !planted::is(Bug::TwoTasksAtOnce)
            || assignment.inputs.is_empty()
            || !self.networks.loaded().contains(&model)
        {
            // Show the leader the actual state.
            self.report_due = true;
            return;
        }
        // The leader can know the token only from the result.
        self.result = None;
        // The next regular report shows the task, unless its result comes first.
        self.report_due = false;
        self.report_at = self.now + REPEAT_INTERVAL;
        let inputs = assignment.inputs.iter().map(|input| input.index).collect();
        self.running = Some((assignment.id, assignment.job, inputs));
        self.accepted.push_back(assignment);
    }

    /// The running task has ended, with one row for each of its inputs.
    pub fn handle_task_done(
        &mut self,
        now: Time,
        id: AssignmentId,
        rows: Vec<(u32, Outcome)>,
        times: TaskTimes,
    ) {
        self.now = now;
        let Some((_, job, _)) = self.running.take_if(|running| running.0 == id) else {
            return;
        };
        self.token += 1;
        self.result = Some(TaskResult {
            id,
            job,
            rows,
            times,
        });
        self.report_due = true;
    }

    /// See [`Networks::handle_loaded`].
    pub fn handle_loaded(&mut self, now: Time, network: ModelKey, result: Result<(), LoadFailure>) {
        self.now = now;
        self.networks.handle_loaded(now, network, result);
        self.report_due = true;
    }

    pub fn handle_unloaded(&mut self, now: Time, networks: &[ModelKey]) {
        self.now = now;
        self.networks.handle_unloaded(networks);
        self.report_due = true;
    }

    pub fn handle_timeout(&mut self, now: Time) {
        self.now = now;
        self.report_due |= self.leader.is_some() && self.report_at <= now;
    }

    pub fn poll_output(&mut self) -> Option<WorkerOutput> {
        if let Some(assignment) = self.accepted.pop_front() {
            return Some(WorkerOutput::Run(assignment));
        }
        let leader = self.leader.clone().filter(|_| self.report_due)?;
        self.report_due = false;
        self.report_at = self.now + REPEAT_INTERVAL;
        let status = self.status();
        let message = match &self.result {
            Some(result) => ScheduleMessage::Done {
                id: result.id,
                job: result.job,
                rows: result.rows.clone(),
                times: result.times,
                status,
            },
            None => ScheduleMessage::Status(status),
        };
        Some(WorkerOutput::ToLeader { leader, message })
    }

    /// When [`Worker::handle_timeout`] is due, if ever.
    pub fn poll_timeout(&self) -> Option<Time> {
        self.leader.as_ref().map(|_| self.report_at)
    }

    pub fn status(&self) -> WorkerStatus {
        let loaded = self.networks.loaded().iter().take(STATUS_MODELS_MAX);
        let failed = self.networks.failed(self.now).take(STATUS_MODELS_MAX);
        WorkerStatus {
            term: self.term,
            token: self.token,
            running: self.running.clone(),
            models: loaded.cloned().collect(),
            failed_models: failed
                .map(|(model, why)| (model.clone(), why.clone()))
                .collect(),
            images: self.images,
        }
    }
}
