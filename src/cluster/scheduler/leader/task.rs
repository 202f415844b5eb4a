//! The leader's record of one task.

use std::time::Duration;

use dlc_messages::scheduler::{Assignment, AssignmentId, RunningTask};
use dlc_types::metrics::stages::StageTimes;
use dlc_types::{InputSet, JobId, Time};

use crate::Retransmitter;
use crate::worker::STATUS_INTERVAL;

/// Retransmission interval of an assignment. It is longer than
/// [`STATUS_INTERVAL`], so that a status can confirm the task first.
const RESEND_INTERVAL: Duration = STATUS_INTERVAL.saturating_add(Duration::from_millis(250));

/// The task that a node is running, or has been told to run.
#[derive(Clone, Debug)]
pub(crate) struct AssignedTask {
    task: RunningTask,
    /// The worker's fencing token, by which it refuses a delayed or duplicated assignment.
    token: u64,
    has_canary: bool,
    dispatched: Time,
    /// How long the node was idle before this task, if its previous task was of the same job.
    idle: StageTimes,
    /// Whether the deadline has passed, so that the node has lost its leases.
    is_late: bool,
    /// The assignment, until the node's status has confirmed the task. A duplicate is harmless,
    /// because a token is valid only once.
    unconfirmed: Option<(Assignment, Retransmitter)>,
}

impl AssignedTask {
    /// Records an `assignment` that is sent at `now`.
    pub(crate) fn new(now: Time, assignment: &Assignment, idle: StageTimes) -> AssignedTask {
        let Assignment { id, job, token, ref inputs, .. } = *assignment;
        AssignedTask {
            has_canary: assignment.canary.is_some(),
            idle,
            unconfirmed: Some((assignment.clone(), Retransmitter::at(now + RESEND_INTERVAL))),
            ..AssignedTask::adopt(now, RunningTask { id, job, inputs: inputs.clone() }, token)
        }
    }

    /// Records a task that an earlier leader has assigned.
    pub(crate) fn adopt(now: Time, task: RunningTask, token: u64) -> AssignedTask {
        AssignedTask {
            task,
            token,
            has_canary: false,
            dispatched: now,
            idle: StageTimes::default(),
            is_late: false,
            unconfirmed: None,
        }
    }

    pub(crate) fn id(&self) -> AssignmentId {
        self.task.id
    }

    pub(crate) fn job(&self) -> JobId {
        self.task.job
    }

    pub(crate) fn inputs(&self) -> &InputSet {
        &self.task.inputs
    }

    pub(crate) fn token(&self) -> u64 {
        self.token
    }

    pub(crate) fn has_canary(&self) -> bool {
        self.has_canary
    }

    pub(crate) fn dispatched(&self) -> Time {
        self.dispatched
    }

    pub(crate) fn age(&self, now: Time) -> Duration {
        now.since(self.dispatched)
    }

    pub(crate) fn idle(&self) -> &StageTimes {
        &self.idle
    }

    pub(crate) fn is_late(&self) -> bool {
        self.is_late
    }

    pub(crate) fn mark_late(&mut self) {
        self.is_late = true;
    }

    pub(crate) fn is_confirmed(&self) -> bool {
        self.unconfirmed.is_none()
    }

    pub(crate) fn confirm(&mut self) {
        self.unconfirmed = None;
    }

    pub(crate) fn resend_at(&self) -> Option<Time> {
        self.unconfirmed.as_ref()?.1.deadline()
    }

    /// Returns the assignment if it must be sent again.
    pub(crate) fn poll_retransmission(&mut self, now: Time) -> Option<Assignment> {
        let (assignment, retransmitter) = self.unconfirmed.as_mut()?;
        retransmitter.poll(now, RESEND_INTERVAL).then(|| assignment.clone())
    }
}
