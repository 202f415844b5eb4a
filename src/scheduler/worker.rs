//! The node's side of scheduling: when it accepts a task, and how its result reaches the
//! leader.
//!
//! Decides: one task at a time (P8). A worker accepts an assignment only from the newest leader
//! that it knows (fencing, P10), only while idle, only with the current token, and only for a
//! network that it has loaded. Leaves to others: fetching, decoding and classifying.
//!
//! The worker reports its status at each change, to each new leader, and every half second. The token
//! rises with each result:
//!
//! ```text
//! leader ── Assign, token 7 ──────────▶ worker    It runs the task.
//!        ◀── Report, result, token 8 ──           It sends the result once.
//!        ── Assign, token 8 ──────────▶
//! ```
//!
//! If a leader waits for token 7 and gets token 8 without a result, the result went to another leader, or was lost on the
//! way or with the process. The leader then hands the inputs out again.

use dlc_protocol::failpoints;
use dlc_protocol::failpoints::Bug;
use dlc_protocol::scheduler::{Assignment, AssignmentId, Report, TaskResult, WorkerStatus};
use dlc_protocol::types::{Incarnation, JobId, NodeId, Term, Time};

use crate::REPEAT_INTERVAL;
use crate::loaded_models::Networks;

/// Maximum number of loaded networks in one status, and most failed ones. The leader does not use the
/// others.
pub const STATUS_MODELS_MAX: usize = 1_024;

/// The node's incarnation takes the bits of a token from here on.
pub(super) const INCARNATION_SHIFT: u32 = 32;

#[derive(Clone, Debug, Default)]
pub struct Worker {
    term: Term,
    leader: Option<NodeId>,
    token: u64,
    running: Option<(AssignmentId, JobId, Vec<u32>)>,
    /// Goes with the next report.
    result: Option<TaskResult>,
    /// A change must be followed by [`Worker::report_at_once`].
    pub networks: Networks,
    /// Images that this machine computes at once.
    images: u16,
    report_at: Time,
}

impl Worker {
    /// `images` as in [`WorkerStatus`].
    pub fn new(images: u16) -> Worker {
        Worker { images, ..Worker::default() }
    }

    /// Sets the node's incarnation. It must be called before the first leader is known: the
    /// tokens of this process are then higher than those of earlier ones, and a leader that
    /// missed the restart sees that the old task is over. Further calls are harmless.
    pub fn handle_incarnation(&mut self, incarnation: Incarnation) {
        self.token = self.token.max(incarnation.0 << INCARNATION_SHIFT);
    }

    /// Consensus is in this term, and has this leader if one is known.
    pub fn handle_leader(&mut self, term: Term, leader: Option<NodeId>) {
        if term > self.term || (term == self.term && leader.is_some() && leader != self.leader) {
            (self.term, self.leader) = (term, leader);
            self.report_at_once();
        }
    }

    pub fn report_at_once(&mut self) {
        self.report_at = Time(0);
    }

    /// Returns whether the node must run this task. Its end is [`Worker::handle_result`].
    pub fn accept(&mut self, now: Time, from: &NodeId, assignment: &Assignment) -> bool {
        if assignment.id.term < self.term {
            return false;
        }
        self.handle_leader(assignment.id.term, Some(from.clone()));
        let busy = self.running.is_some() || assignment.token != self.token;
        if busy && !failpoints::is(Bug::TwoTasksAtOnce)
            || assignment.inputs.is_empty()
            || !self.networks.loaded().contains(&assignment.model)
        {
            // Show the leader the actual state.
            self.report_at_once();
            return false;
        }
        // The next regular report shows the task, unless its result comes first.
        self.report_at = now + REPEAT_INTERVAL;
        let inputs = assignment.inputs.iter().map(|input| input.index).collect();
        self.running = Some((assignment.id, assignment.job, inputs));
        true
    }

    pub fn handle_result(&mut self, result: TaskResult) {
        if self.running.take_if(|running| running.0 == result.id).is_some() {
            self.token += 1;
            self.result = Some(result);
            self.report_at_once();
        }
    }

    /// The report that is due, and the leader that gets it. That may be this node.
    pub fn poll_output(&mut self, now: Time) -> Option<(NodeId, Report)> {
        let leader = self.leader.clone().filter(|_| self.report_at <= now)?;
        self.report_at = now + REPEAT_INTERVAL;
        let (status, result) = (self.status(now), self.result.take());
        Some((leader, Report { status, result }))
    }

    /// When [`Worker::poll_output`] has the next report, if ever.
    pub fn poll_timeout(&self) -> Option<Time> {
        self.leader.as_ref().map(|_| self.report_at)
    }

    fn status(&self, now: Time) -> WorkerStatus {
        let loaded = self.networks.loaded().iter().take(STATUS_MODELS_MAX);
        let failed = self.networks.failed(now).take(STATUS_MODELS_MAX);
        WorkerStatus {
            term: self.term,
            token: self.token,
            running: self.running.clone(),
            models: loaded.cloned().collect(),
            failed_models: failed.map(|(model, why)| (model.clone(), why.clone())).collect(),
            images: self.images,
        }
    }
}
