//! What the leader asks of its driver: outputs, and a time at which to reconcile again.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use dlc_messages::scheduler::leases::{LeaseUpdate, LeaseVersion};
use dlc_messages::scheduler::listing::ListRequest;
use dlc_messages::scheduler::splits::ReadOrder;
use dlc_messages::scheduler::writer::LookupRequest;
use dlc_messages::scheduler::{Assignment, AssignmentId, FinishedTask, JobCommand};
use dlc_types::part_format::StagingArea;
use dlc_types::parts::InspectionRequest;
use dlc_types::{JobId, NodeId, Term, Time};

use super::job_file::JobFile;
use super::proposals::Proposals;
use crate::Retransmitter;
#[cfg(doc)]
use crate::Scheduler;

/// An action for the driver of a [`Scheduler`]. A receiving node may be the leader itself.
#[derive(Clone, Debug, PartialEq)]
pub enum SchedulerOutput {
    /// Send the assignment to this node. The caller must first
    /// set the assignment's `parameters` to the location of the job's zero-shot head, if any.
    Assign(NodeId, Box<Assignment>),
    /// Append the tasks to the log as `JobCommand::TasksFinished`.
    Propose(Vec<FinishedTask>),
    /// Append this command to the log.
    Log(JobCommand),
    /// Send the request to this node.
    List(NodeId, ListRequest),
    /// Send the request to this node, which is the job's writer.
    Lookup(NodeId, LookupRequest),
    /// Send the request to this node.
    Inspect(NodeId, InspectionRequest),
    /// Send the update of its lease to this node.
    Lease(NodeId, LeaseUpdate),
    /// Send the order to this node.
    ReadShards(NodeId, ReadOrder),
    /// Read the page of this job that begins with this input, and call
    /// [`Scheduler::handle_page`].
    LoadPage(JobId, u32),
    /// Replicate the file, append its commands to the log, and call [`Scheduler::handle_stored`].
    Store(JobFile),
    /// Have the worker write a part, commit that part in the log, and call
    /// [`Scheduler::handle_part`].
    WritePart(PartRequest),
    /// Tell this draining node that its rows are stored and it may go.
    Drained(NodeId),
}

/// Asks the driver to have a worker write held rows as one part.
#[derive(Clone, Debug, PartialEq)]
pub struct PartRequest {
    /// The job that the rows belong to.
    pub job: JobId,
    /// The worker that holds the rows.
    pub node: NodeId,
    /// The inputs of the rows, in order. There is at least one.
    pub inputs: Vec<Range<u32>>,
    /// The inputs for which the worker holds error rows.
    pub errors: Vec<Range<u32>>,
    /// Where to stage the part. If this is `None`, the part goes to SDFS.
    pub staging: Option<StagingArea>,
}

/// The outputs that the driver has not polled yet, and the timer for the next reconciliation.
///
/// Each reconciliation begins by clearing the timer. So whatever waits for a time must set the
/// timer each time, or its job stands still until an unrelated event.
#[derive(Clone, Debug, Default)]
pub(crate) struct Outbox {
    term: Term,
    /// The last sequence number that was used for an assignment or a lease update.
    counter: u64,
    outputs: VecDeque<SchedulerOutput>,
    proposals: Proposals,
    timer: Option<Time>,
}

impl Outbox {
    pub(crate) fn new(term: Term) -> Outbox {
        Outbox { term, ..Outbox::default() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.outputs.is_empty()
    }

    pub(crate) fn push(&mut self, output: SchedulerOutput) {
        self.outputs.push_back(output);
    }

    pub(crate) fn log(&mut self, command: JobCommand) {
        self.push(SchedulerOutput::Log(command));
    }

    pub(crate) fn pop(&mut self) -> Option<SchedulerOutput> {
        self.outputs.pop_front()
    }

    pub(crate) fn next_assignment_id(&mut self) -> AssignmentId {
        self.counter += 1;
        AssignmentId { term: self.term, counter: self.counter }
    }

    pub(crate) fn next_lease_version(&mut self) -> LeaseVersion {
        self.counter += 1;
        LeaseVersion { term: self.term, counter: self.counter }
    }

    /// Returns the finished tasks and the splits that wait to share a log entry.
    pub(crate) fn proposals(&mut self) -> &mut Proposals {
        &mut self.proposals
    }

    pub(crate) fn propose_at(&self) -> Option<Time> {
        self.proposals.deadline()
    }

    /// Turns the waiting proposals into outputs if they are due. Returns whether they were.
    pub(crate) fn propose_if_due(&mut self, now: Time) -> bool {
        if self.propose_at().is_none_or(|at| now < at) {
            return false;
        }
        while let Some(tasks) = self.proposals.take_tasks() {
            self.push(SchedulerOutput::Propose(tasks));
        }
        while let Some(splits) = self.proposals.take_splits() {
            self.log(JobCommand::AddSplits(splits));
        }
        true
    }

    pub(crate) fn timer(&self) -> Option<Time> {
        self.timer
    }

    pub(crate) fn clear_timer(&mut self) {
        self.timer = None;
    }

    /// Returns whether the timer has fired, and clears it if so.
    pub(crate) fn expire_timer(&mut self, now: Time) -> bool {
        self.timer.take_if(|at| *at <= now).is_some()
    }

    /// Reconciles no later than `at`, which must be in the future, or the leader would spin.
    pub(crate) fn wake_at(&mut self, at: Time) {
        self.timer = Some(self.timer.map_or(at, |earlier| earlier.min(at)));
    }

    /// Returns whether `request` is due, and otherwise sets the timer for it.
    pub(crate) fn is_due(&mut self, now: Time, request: Retransmitter) -> bool {
        if request.is_due(now) {
            return true;
        }
        // A stopped timer awaits an event, after which the leader reconciles anyway.
        if let Some(at) = request.deadline() {
            self.wake_at(at);
        }
        false
    }

    /// Calls [`Retransmitter::poll`], and sets the timer for the next transmission.
    pub(crate) fn must_send(
        &mut self,
        now: Time,
        request: &mut Retransmitter,
        interval: Duration,
    ) -> bool {
        let is_due = request.poll(now, interval);
        if let Some(at) = request.deadline() {
            self.wake_at(at);
        }
        is_due
    }
}
