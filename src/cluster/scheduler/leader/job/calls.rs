//! The tasks of a job whose model is an endpoint. See [`dlc_types::calls`].
//!
//! The server sets the rate of such a job, so the job takes no part in fair sharing. A node gets a
//! task as soon as it has room for new inputs, and otherwise every [`COLLECTION_INTERVAL`].
//!
//! Each call may cost money. So an input with a call is never stolen, and a node goes on
//! collecting its answers while the job is paused, or while the node drains. A node that crashes or
//! hangs, in any job, loses its calls with its leases. A node whose server is
//! gone gives up its calls and unloads the model, and then loses its lease like any such node.

use std::time::Duration;

use dlc_messages::scheduler::{FinishedTask, JobCommand, TaskReport};
use dlc_types::failure::LoadFailure;
use dlc_types::metrics::stages::{Stage, StageTimes};
use dlc_types::{InputSet, NodeId, Time};

use super::ActiveJob;
use crate::leader::blame::RETRY_INTERVAL;
use crate::leader::context::Context;
use crate::leader::nodes::{Nodes, WorkerRecord};
use crate::leader::task::AssignedTask;
use crate::state::BATCH_MAX;

/// How often a node without room for new inputs collects its answers.
const COLLECTION_INTERVAL: Duration = Duration::from_millis(100);

/// What the leader knows about the calls of one job on one node.
#[derive(Clone, Debug, Default)]
pub(super) struct NodeCalls {
    /// How many more inputs the node has asked for.
    room: usize,
    /// When the node's last task has ended, if that task has left calls without an answer.
    waiting_since: Option<Time>,
    // Only a task with rows goes into the log. It carries these figures of the tasks before it.
    unlogged_stages: StageTimes,
}

impl ActiveJob {
    pub(crate) fn calls_endpoint(&self) -> bool {
        self.settings.calls_endpoint
    }

    /// Returns whether `node` awaits answers from its server.
    pub(crate) fn has_calls_on(&self, node: &NodeId) -> bool {
        self.calls_endpoint() && self.leases.has_unfinished(node)
    }

    /// Returns whether the node could collect answers, even if it must get no new input.
    pub(super) fn can_collect_on(&self, node: &WorkerRecord) -> bool {
        self.calls_endpoint() && node.has_loaded(self.model()) && !node.is_late()
    }

    /// Returns the maximum number of new inputs in the node's next task.
    pub(super) fn room_on(&self, name: &NodeId, node: &WorkerRecord) -> usize {
        if self.is_throttled() || !self.admits(name, node) {
            return 0;
        }
        let reported = self.calls.get(name).map_or(0, |calls| calls.room);
        // Only a task reports the room, and a task needs an input.
        let room = if self.leases.has_unfinished(name) { reported } else { reported.max(1) };
        room.min(self.settings.batch.unwrap_or(BATCH_MAX) as usize)
    }

    /// Returns when `node` should next collect its answers.
    fn collection_time(&self, node: &NodeId) -> Time {
        let waiting_since = self.calls.get(node).and_then(|calls| calls.waiting_since);
        waiting_since.map_or(Time(0), |since| since + COLLECTION_INTERVAL)
    }

    /// Returns whether the node should now start calls, or collect answers.
    pub(super) fn are_calls_due(&self, now: Time, name: &NodeId, node: &WorkerRecord) -> bool {
        if self.room_on(name, node) > 0 && self.has_inputs_for(name) {
            return true;
        }
        self.has_calls_on(name) && self.can_collect_on(node) && self.collection_time(name) <= now
    }

    /// Leases as many inputs to `node` as it has room for, and returns them.
    pub(super) fn take_new_calls(&mut self, ctx: &Context, node: &NodeId) -> InputSet {
        // An input with a call cannot be stolen, so the last inputs are spread over all nodes.
        let share = self.leases.waiting().div_ceil(ctx.nodes.count());
        let size = self.room_on(node, &ctx.nodes[node]).min(share);
        let more = self.grants().for_task(ctx, node, size, 0);
        self.grant(ctx.job, node, &more);
        self.leases.next_inputs(node, size)
    }

    /// Records the end of `task`, and gives `finished` the figures of the calls. Returns the time
    /// that the node has spent on the job since its previous task ended.
    pub(super) fn record_calls(
        &mut self,
        now: Time,
        task: &AssignedTask,
        report: &TaskReport,
        finished: &mut FinishedTask,
    ) -> Duration {
        let calls = self.calls.entry(finished.node.clone()).or_default();
        let elapsed = now.since(calls.waiting_since.unwrap_or(task.dispatched()));
        calls.room = report.calls.room as usize;
        calls.waiting_since = (!report.unfinished.is_empty()).then_some(now);
        self.unlogged_usage.add(report.calls.usage);
        calls.unlogged_stages.merge(&report.stages);
        calls.unlogged_stages.add(Stage::Waiting, elapsed.saturating_sub(report.stages.total()));
        if !finished.held.inputs.is_empty() {
            finished.stages = std::mem::take(&mut calls.unlogged_stages);
            finished.usage = Some(std::mem::take(&mut self.unlogged_usage));
            finished.elapsed = report.calls.latency.as_nanos() as u64;
        }
        elapsed
    }

    /// Counts the calls of `node`, which is about to lose its lease, as lost. Some of them may
    /// still have been in its queue.
    pub(super) fn lose_calls(&mut self, node: &NodeId) {
        if self.calls.remove(node).is_some()
            && let Some(lease) = self.leases.of(node)
        {
            self.unlogged_usage.lost_calls += lease.unfinished().len() as u64;
        }
    }

    /// Sets the timer for the next collection, and fails the job if all its servers refuse it.
    pub(super) fn plan_calls(&mut self, ctx: &mut Context) {
        for (node, _) in ctx.nodes.iter().filter(|(node, _)| self.has_calls_on(node)) {
            if ctx.now < self.collection_time(node) {
                ctx.outbox.wake_at(self.collection_time(node));
            }
        }
        // A failed job accepts no more rows, so all answers must be in the log first.
        let is_computing = ctx.nodes.records().any(|node| node.timely_task(self.id()).is_some());
        if is_computing || self.output.unlogged_rows(&self.leases) > 0 {
            return;
        }
        if !ctx.job.is_done_computing()
            && let Some(reason) = self.find_refusal(ctx.nodes)
        {
            ctx.outbox.log(JobCommand::Fail { job: self.id(), reason });
            // The proposal may be lost, so it is repeated until the log has it.
            ctx.outbox.wake_at(ctx.now + RETRY_INTERVAL);
        }
    }

    /// Returns why a server refuses the job, unless some node may yet work on the job.
    fn find_refusal(&self, nodes: &Nodes) -> Option<String> {
        let mut refusal = None;
        for node in nodes.records().filter(|node| self.may_have_access(node)) {
            match node.load_failure(self.model())? {
                LoadFailure::Refused(reason) => refusal = Some(reason.clone()),
                LoadFailure::NoEndpoint(_) => {}
                LoadFailure::Unavailable(_) | LoadFailure::RunnerFailing(_) => return None,
            }
        }
        refusal
    }

    /// Says why no node can call a server, if that is the case.
    pub(super) fn explain_servers(&self, nodes: &Nodes) -> Option<String> {
        let is_working = |node| self.can_collect_on(node) && self.may_have_access(node);
        if !self.calls_endpoint() || nodes.records().any(is_working) {
            return None;
        }
        // A node without the endpoint is a cause only if all nodes lack it.
        let lacks_endpoint = |failure: &LoadFailure| matches!(failure, LoadFailure::NoEndpoint(_));
        let failures = Vec::from_iter(nodes.load_failures(self.model()));
        let (node, failure) = failures.iter().min_by_key(|(_, failure)| lacks_endpoint(failure))?;
        if lacks_endpoint(failure) && failures.len() < nodes.count() {
            return None;
        }
        Some(format!("on {node}, {}", failure.reason()))
    }

    /// Says that the servers are slow, if some node awaits answers.
    pub(super) fn explain_calls(&self, nodes: &Nodes) -> Option<String> {
        let (node, _) = nodes.iter().find(|(node, _)| self.has_calls_on(node))?;
        Some(format!(
            "{node} awaits answers from its server. If that is unusual, check the server's log and \
             load"
        ))
    }
}
