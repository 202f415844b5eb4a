//! How fast each node computes one job, as its tasks in this term have shown.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dlc_messages::scheduler::TaskReport;
use dlc_messages::timeouts::TASK_DEADLINE_MIN;
use dlc_types::input_result::InputFailure;
use dlc_types::metrics::stages::{Stage, StageTimes};
use dlc_types::{NodeId, Time};

use super::task::AssignedTask;
use crate::state::ASSIGNED_WINDOW;

/// The time limit of a task until a task of its job has been timed.
pub(crate) const DEADLINE_UNMEASURED: Duration = Duration::from_secs(120);
/// A task is late once it takes this multiple of its estimated duration.
const DEADLINE_FACTOR: u32 = 8;
/// `status` warns about a node only if it has waited longer than this for a job's files.
const FETCH_WAIT_WARNING: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, Default)]
struct NodeStats {
    last_assigned: Time,
    /// The number of tiles or boxes that remained to be computed after the node's last task.
    regions_left: u32,
    /// Whether a GPU has computed the node's last task.
    is_on_gpu: bool,
    // The next three fields are totals over the node's finished tasks.
    queries: u32,
    elapsed: Duration,
    /// How long the tasks have waited for files from other nodes.
    waited: Duration,
}

/// The timings of one job's tasks.
#[derive(Clone, Debug, Default)]
pub(crate) struct Speeds {
    nodes: BTreeMap<NodeId, NodeStats>,
    /// The longest time per query of a finished task.
    slowest_query: Option<Duration>,
    /// When a task last left an image unfinished.
    last_unfinished: Option<Time>,
    /// Whether the job could have run faster with a faster source, when its last task ended.
    awaits_source: bool,
}

impl Speeds {
    pub(crate) fn record_assignment(&mut self, node: &NodeId, task: &AssignedTask) {
        self.nodes.entry(node.clone()).or_default().last_assigned = task.dispatched();
    }

    /// Records what `task` shows about the speed of `node`, which has spent the time `elapsed` on
    /// it.
    pub(crate) fn record_result(
        &mut self,
        now: Time,
        node: &NodeId,
        task: &AssignedTask,
        report: &TaskReport,
        elapsed: Duration,
    ) {
        // Failed inputs count as queries, except for URLs and unreadable files. Those may fail at
        // once, and would make the model look fast.
        let failures = report.failures.iter().filter(|(input, failure)| {
            input.content.url().is_none() && !matches!(failure, InputFailure::Unreadable(_))
        });
        let queries =
            (report.computed.count() + failures.count() + usize::from(task.has_canary())) as u32;
        let begun = queries + report.unfinished.count() as u32;
        self.slowest_query = self.slowest_query.max(task.age(now).checked_div(begun));
        if !report.unfinished.is_empty() {
            self.last_unfinished = Some(now);
        }
        // A task without any progress says nothing about the node's speed.
        if report.computed.is_empty() && report.unfinished.is_empty() {
            return;
        }
        let stats = self.nodes.entry(node.clone()).or_default();
        stats.regions_left = report.regions_left;
        stats.is_on_gpu = report.stages.is_on_gpu;
        stats.queries += queries;
        stats.elapsed += elapsed;
        stats.waited = stats.waited.saturating_add(report.waited);
    }

    pub(crate) fn set_awaits_source(&mut self, awaits_source: bool) {
        self.awaits_source = awaits_source;
    }

    /// Assigns the `idle` time of a node between two tasks to a stage. A free node gets a task as
    /// soon as there are inputs, so the time counts as reading if the job awaits its source.
    pub(crate) fn classify_idle(&self, idle: Option<Duration>) -> StageTimes {
        let mut times = StageTimes::default();
        if let Some(idle) = idle {
            times.add(if self.awaits_source { Stage::Reading } else { Stage::Waiting }, idle);
        }
        times
    }

    pub(crate) fn has_started(&self) -> bool {
        !self.nodes.is_empty()
    }

    pub(crate) fn last_assigned(&self, node: &NodeId) -> Option<Time> {
        Some(self.nodes.get(node)?.last_assigned)
    }

    /// Returns the nodes that have got a task within the [`ASSIGNED_WINDOW`].
    pub(crate) fn assigned_recently(&self, now: Time) -> BTreeSet<NodeId> {
        let recent =
            self.nodes.iter().filter(|(_, stats)| now.since(stats.last_assigned) < ASSIGNED_WINDOW);
        recent.map(|(node, _)| node.clone()).collect()
    }

    /// Returns the number of queries in the finished tasks of `node`.
    pub(crate) fn queries(&self, node: &NodeId) -> usize {
        self.nodes.get(node).map_or(0, |stats| stats.queries as usize)
    }

    /// Returns whether `node` is known to compute this job on its CPU. It may do so although the
    /// model is loaded on its GPUs, if their rows have disagreed.
    pub(crate) fn is_on_cpu(&self, node: &NodeId) -> bool {
        self.nodes.get(node).is_some_and(|stats| stats.queries > 0 && !stats.is_on_gpu)
    }

    /// Returns the total duration of the finished tasks of `node`.
    pub(crate) fn elapsed(&self, node: &NodeId) -> Duration {
        self.nodes.get(node).map_or(Duration::ZERO, |stats| stats.elapsed)
    }

    /// Estimates the time per query on `node` from that node's tasks. If the node has finished no
    /// task, the tasks of all nodes count. Returns `None` before the first result.
    pub(crate) fn query_time(&self, node: &NodeId) -> Option<Duration> {
        if let Some(stats) = self.nodes.get(node)
            && let Some(time) = stats.elapsed.checked_div(stats.queries)
        {
            return Some(time);
        }
        let elapsed: Duration = self.nodes.values().map(|stats| stats.elapsed).sum();
        elapsed.checked_div(self.nodes.values().map(|stats| stats.queries).sum())
    }

    /// Returns how long `task` may take before it is late.
    pub(crate) fn time_limit(&self, task: &AssignedTask) -> Duration {
        // The slowest query counts and not the mean, so that a slow machine does not look hung.
        let Some(query_time) = self.slowest_query else { return DEADLINE_UNMEASURED };
        let queries = (task.inputs().count() + usize::from(task.has_canary())) as u32;
        TASK_DEADLINE_MIN.max(query_time * queries * DEADLINE_FACTOR)
    }

    /// Returns whether `node` spends most of its time waiting for files from other nodes.
    pub(crate) fn is_fetch_bound(&self, node: &NodeId) -> bool {
        self.nodes
            .get(node)
            .is_some_and(|stats| stats.waited > FETCH_WAIT_WARNING.max(stats.elapsed / 2))
    }

    /// Returns when a task last left an image unfinished.
    pub(crate) fn last_unfinished(&self) -> Option<Time> {
        self.last_unfinished
    }

    /// Returns the number of tiles or boxes that the last task of `node` has left.
    pub(crate) fn regions_left(&self, node: &NodeId) -> u64 {
        self.nodes.get(node).map_or(0, |stats| stats.regions_left.into())
    }
}
