//! Answers the questions that dispatch asks about a running job, such as whether it has work for a
//! node, and how fast that node is.
//!
//! A *lease* is the inputs of the job that one node owns, and a *free* input has no owner.

use crate::controls::Controls;
use crate::fairness::StrideState;
use crate::jobs::{BATCH_MAX, Job};
use crate::leases::Leases;
use crate::new_splits::NewSplits;
use crate::retries::Retries;
use crate::settled::SettledRows;
use crate::shard_reads::ShardReads;
use crate::{ActiveJob, WorkerRecord};

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dlc_protocol::scheduler::input_set::InputSet;
use dlc_protocol::types::{NodeId, Term, Time};

/// `status` warns about a node only if it has waited longer than this for a job's files.
const FETCH_WAIT_WARNING: Duration = Duration::from_secs(1);
/// Maximum size of a job's rows that the leader has accepted from workers, but whose Raft log
/// entries are not applied yet. At this size the job gets no new task. The limits per worker do not
/// cover these rows.
const UNLOGGED_BYTES_MAX: usize = 256 << 20;

/// One node's statistics for one job in this term.
#[derive(Clone, Debug, Default)]
pub(crate) struct NodeStats {
    /// When the node was last assigned a task.
    pub(crate) last_assigned: Time,
    /// The number of tiles or boxes that remained to be computed after the node's last task.
    pub(crate) regions_left: u32,
    // The next three fields are totals over the node's finished tasks.
    pub(crate) queries: u32,
    pub(crate) elapsed: Duration,
    /// How long the node's tasks have waited for files from other nodes.
    pub(crate) waited: Duration,
}

impl ActiveJob {
    pub(crate) fn new(job: &Job, term: Term) -> ActiveJob {
        ActiveJob {
            id: job.id,
            model: job.spec.model.clone(),
            is_listed: job.inputs.listing().is_some(),
            is_tiled: job.spec.output.tiling.is_some(),
            last_unfinished: None,
            decoding: job.spec.output.decoding(),
            may_be_remote: false,
            fairness: StrideState::new(
                job.spec.batch_size.unwrap_or(BATCH_MAX),
                job.spec.weight,
                job.row_count,
            ),
            batch: job.spec.batch_size,
            accepted_rows: 0,
            accepted_bytes: 0,
            leases: Leases::default(),
            described: InputSet::default(),
            in_shards: InputSet::default(),
            in_memory: InputSet::default(),
            has_urls: false,
            duplicated: InputSet::default(),
            suspects: InputSet::default(),
            shard_reads: ShardReads::new(term),
            new_splits: NewSplits::default(),
            settled: SettledRows::default(),
            retries: Retries::default(),
            controls: Controls::default(),
            last_read_failure: None,
            runners_failing_since: None,
            blocked_nodes: BTreeSet::new(),
            row_count: job.row_count,
            slowest_query: None,
            node_stats: BTreeMap::new(),
            awaits_source: false,
            paused: job.paused,
            is_ahead_of_writer: false,
            runnable: false,
            competing: false,
        }
    }

    /// Returns whether the job gets no new tasks: it is paused, or the storing of its rows is
    /// behind (backpressure).
    pub(crate) fn is_throttled(&self) -> bool {
        let unlogged_bytes =
            self.leases.finished.count().saturating_sub(self.settled.count()) * self.row_bytes();
        self.paused || self.is_ahead_of_writer || unlogged_bytes >= UNLOGGED_BYTES_MAX
    }

    /// Returns the mean size of the rows accepted so far, as an estimate for the job's next rows.
    pub(crate) fn row_bytes(&self) -> usize {
        self.accepted_bytes.div_ceil(self.accepted_rows.max(1))
    }

    /// Returns whether the node may get a task of this job: it can run the job, its current task is
    /// not past its deadline, and it has room for more of the job's rows.
    pub(crate) fn admits(&self, name: &NodeId, node: &WorkerRecord) -> bool {
        node.can_run(self) && !node.is_late() && !self.blocked_nodes.contains(name)
    }

    /// Returns whether nodes read or download their leased inputs in advance. Moving an input to
    /// another node may then mean that it is read again.
    pub(crate) fn reads_ahead(&self) -> bool {
        self.has_urls || !self.in_memory.is_empty()
    }

    /// Returns the unassigned inputs that the leader can lease to a node now, because it has loaded
    /// the pages of the dataset's listing that describe them.
    pub(crate) fn leasable(&self) -> InputSet {
        self.leases.free.common(&self.described)
    }

    pub(crate) fn has_leasable(&self) -> bool {
        self.leases.free.intersects(&self.described)
    }

    /// Returns whether a node without a lease could start a task now.
    pub(crate) fn has_work_for_any_node(&self) -> bool {
        !self.has_urls && self.has_leasable() || self.has_stealable_files()
    }

    /// Returns whether some node could start a task, not counting retries.
    pub(crate) fn has_work(&self) -> bool {
        if self.is_throttled() {
            return false;
        }
        self.leases.by_node.values().any(|lease| self.leases.has_untried(lease))
            || self.has_work_for_any_node()
    }

    /// Returns whether `node` could start a task with new inputs, or with retries.
    pub(crate) fn has_work_for(&self, node: &NodeId) -> bool {
        match self.leases.by_node.get(node) {
            // The node has memory for the unfinished images of only one task.
            Some(lease) if !lease.unfinished.is_empty() => false,
            Some(lease) if !lease.ready.is_empty() => true,
            _ => self.has_work_for_any_node(),
        }
    }

    /// Returns whether `node` has computed only some tiles or boxes of an input.
    pub(crate) fn has_unfinished(&self, node: &NodeId) -> bool {
        self.leases.by_node.get(node).is_some_and(|lease| !lease.unfinished.is_empty())
    }

    /// Returns the nodes that will soon get inputs, because they read or have read a shard.
    pub(crate) fn reading_nodes(&self) -> BTreeSet<NodeId> {
        let uncommitted = self.new_splits.of_shards().map(|split| &split.node);
        self.shard_reads.nodes().chain(uncommitted).cloned().collect()
    }

    /// Updates the job's count of served queries for fair sharing. The count includes the leased
    /// inputs that nodes have begun, so call this after every change of the leases. Returns whether
    /// the cached flags `runnable` and `competing`, which depend on the nodes that could start a
    /// task of the job, may be out of date.
    pub(crate) fn sync_fairness(&mut self) -> bool {
        self.fairness.set_served(self.row_count + self.leases.served() as u64);
        // While the job has free inputs that are not URLs, every node has work, so a competing job
        // stays competing unless it is throttled. Otherwise one node can run out of inputs while
        // other nodes still have some.
        self.has_urls || !self.has_leasable() || !self.competing || self.is_throttled()
    }

    /// Describes what slows a node down on this job, as a phrase that follows the node's name.
    pub(crate) fn diagnose(&self, name: &NodeId, node: &WorkerRecord) -> Option<String> {
        if let Some(failure) = node.status.as_ref()?.failed_models.get(&self.model) {
            return Some(failure.describe(&self.model.name));
        }
        if let Some(reason) = node.source_problem(self.id) {
            return Some(reason);
        }
        let stats = self.node_stats.get(name)?;
        let is_fetch_bound = stats.waited > FETCH_WAIT_WARNING.max(stats.elapsed / 2);
        if !is_fetch_bound {
            return None;
        }
        Some("waits for files from other nodes most of the time: check its link".into())
    }

    /// Estimates the time per query on `node` from that node's tasks. If the node has finished no
    /// task, the tasks of all nodes count. Returns `None` before the first result.
    pub(crate) fn query_time(&self, node: &NodeId) -> Option<Duration> {
        if let Some(stats) = self.node_stats.get(node)
            && let Some(time) = stats.elapsed.checked_div(stats.queries)
        {
            return Some(time);
        }
        let elapsed: Duration = self.node_stats.values().map(|stats| stats.elapsed).sum();
        elapsed.checked_div(self.node_stats.values().map(|stats| stats.queries).sum())
    }
}
