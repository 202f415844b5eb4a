//! What a job puts into a task: how many inputs, which ones, and a canary if one is needed.

use std::time::Duration;

use dlc_messages::scheduler::held::TASK_ROW_BYTES_MAX;
use dlc_messages::scheduler::leases::{InputRef, LeaseUpdate};
use dlc_messages::scheduler::{Canary, UpcomingJob};
use dlc_messages::timeouts::TASK_DEADLINE_MIN;
use dlc_types::failpoints::Failpoint;
use dlc_types::{InputSet, NodeId, Time, failpoints, is_shorter};

use super::{ActiveJob, Settings};
use crate::leader::context::Context;
use crate::leader::input_kind::InputKind;
use crate::leader::nodes::{LARGE_TASK_INPUTS_MAX, Nodes, WorkerRecord};
use crate::leader::speeds::DEADLINE_UNMEASURED;
use crate::leader::task::AssignedTask;
use crate::state::Job;

/// A node decodes this many tasks ahead. With more than one task, a core that has finished its
/// share of the running task still has work.
const PREFETCH_TASKS: usize = 2;
/// A node reads at least this many objects or entries of a list ahead. That hides 160 ms of latency
/// on a node that classifies 300 images/s.
const PREFETCH_OBJECTS_MIN: usize = 48;
/// Maximum number of inputs that a node decodes ahead for one job.
pub(crate) const PREFETCH_INPUTS_MAX: usize = 2_048;
/// Target upper bound of a task's duration, because another job may be waiting for the node.
const TASK_DURATION_MAX: Duration = Duration::from_secs(1);
// A task of the usual length is far from late.
const _: () = assert!(is_shorter(TASK_DURATION_MAX.saturating_mul(5), TASK_DEADLINE_MIN));
/// Maximum number of images per compute thread in a task, if the job has no batch size and other
/// jobs are running. Small tasks keep fairness fine-grained. The tasks of a job that runs alone
/// grow further, to amortize the idle time between them.
const AUTOMATIC_ROUNDS_MAX: usize = 8;
/// Minimum task size of a job whose reads have all failed. A read may take long to fail, and the
/// reads of one task wait concurrently.
const FAILING_TASK_INPUTS: usize = 16;

/// Returns the batch size to display for a job that has none: its largest task so far, or the task
/// size while other jobs run, whichever is larger.
pub(crate) fn automatic_batch(job: &Job, nodes: &Nodes) -> u32 {
    let parallelism = nodes.records().map(WorkerRecord::parallelism).max().unwrap_or(1);
    let size = (AUTOMATIC_ROUNDS_MAX * parallelism).min(LARGE_TASK_INPUTS_MAX);
    job.statistics.largest_task().max(size as u32)
}

impl ActiveJob {
    /// Returns the task size for `node`: the batch size, or what the node processes in
    /// [`TASK_DURATION_MAX`] if that is less. Until a task of the job has been timed, and for a
    /// slow model, this is the number of images that the node processes in parallel. `is_alone`
    /// says that no other job is runnable.
    pub(crate) fn task_size(&self, nodes: &Nodes, node: &NodeId, is_alone: bool) -> usize {
        let record = &nodes[node];
        let parallelism = match record.gpu_parallelism(&self.settings.model) {
            _ if self.is_tiled() => 1,
            Some(images) if !self.speeds.is_on_cpu(node) => images,
            _ => record.cpu_parallelism(),
        };
        let query = self.speeds.query_time(node);
        let queries_in_time =
            query.map_or(0, |one| TASK_DURATION_MAX.as_nanos() / one.as_nanos().max(1)) as usize;
        let waiting = self.leases.waiting();
        // A round is one image per compute thread, or one batch per GPU. With whole rounds, neither
        // idles at the end.
        let mut rounds = queries_in_time.min(waiting) / parallelism;
        if self.settings.batch.is_none() {
            // Beside other jobs tasks stay small, because fairness is only as fine as a task.
            // Alone, a task grows to what this node has finished so far, as it may be slower than
            // the others.
            let proven = if is_alone { self.speeds.queries(node) } else { 0 };
            rounds = rounds.min(AUTOMATIC_ROUNDS_MAX.max(proven / parallelism));
            // Guided self-scheduling: when few inputs are left, every node gets some. Members of
            // shards stay on the node that has read them anyway.
            if self.discovery.kind() != InputKind::Members {
                rounds = rounds.min(1 + waiting / (2 * parallelism * nodes.count()));
            }
        }
        // While no task has been timed, all accepted rows are error rows.
        let has_failures = !self.retries.is_empty() || self.output.has_rows();
        let size_min = if query.is_none() && has_failures { FAILING_TASK_INPUTS } else { 1 };
        let size = (rounds.max(1) * parallelism).max(size_min);
        let size_max = self.settings.batch.map_or(record.task_size_max(), |batch| batch as usize);
        // The node enforces its memory budget too, but it would decode the other inputs in vain.
        let within_budget = (TASK_ROW_BYTES_MAX / self.output.row_bytes().max(1)).max(1);
        size.min(size_max).min(within_budget)
    }

    /// Returns how many inputs a node should have at hand beyond a task of this `size`.
    fn prefetch_depth(&self, size: usize) -> usize {
        // An image that is cut into tiles is large and slow to compute, so prefetching the next one
        // would hold much memory for a long time.
        if self.is_tiled() {
            return 0;
        }
        let depth_min =
            if self.discovery.kind().may_be_remote() { PREFETCH_OBJECTS_MIN } else { 0 };
        (PREFETCH_TASKS * size).clamp(depth_min, PREFETCH_INPUTS_MAX)
    }

    /// Tells a node whose tasks have this `size` to decode up to `depth_max` inputs ahead.
    pub(crate) fn upcoming(&self, job: &Job, size: usize, depth_max: usize) -> UpcomingJob {
        let Settings { id, ref model, .. } = self.settings;
        let depth = self.prefetch_depth(size).min(depth_max) as u32;
        UpcomingJob { job: id, model: model.clone(), decoding: job.spec.output.decoding(), depth }
    }

    /// Tops up the lease of `node`, and returns up to `size` of its inputs for a task.
    pub(crate) fn take_task(&mut self, ctx: &Context, node: &NodeId, size: usize) -> InputSet {
        let more = self.grants().for_task(ctx, node, size, self.prefetch_depth(size));
        self.grant(ctx.job, node, &more);
        let inputs = self.leases.next_inputs(node, size);
        assert!(!inputs.is_empty(), "job {} was chosen, but has no input for {node}", self.id());
        // The job is charged now and not for its result. Otherwise it would stay furthest behind
        // while the task runs, and get every other free node too.
        self.share.record_dispatch(inputs.count() as u32);
        inputs
    }

    /// Returns whether the node should get a task outside fair sharing: one that resumes its
    /// unfinished images, or one that calls an endpoint.
    pub(crate) fn is_continuation_due(
        &self,
        now: Time,
        name: &NodeId,
        node: &WorkerRecord,
    ) -> bool {
        if self.calls_endpoint() {
            return self.are_calls_due(now, name, node);
        }
        self.leases.has_unfinished(name) && !self.is_throttled() && self.admits(name, node)
    }

    /// Returns the inputs of a task for which [`ActiveJob::is_continuation_due`] holds.
    pub(crate) fn take_continuation(&mut self, ctx: &Context, node: &NodeId) -> InputSet {
        let mut inputs = InputSet::default();
        if self.calls_endpoint() {
            inputs = self.take_new_calls(ctx, node);
        }
        if let Some(lease) = self.leases.of(node) {
            inputs.add(lease.unfinished());
        }
        assert!(!inputs.is_empty(), "job {} continues, but has no input for {node}", self.id());
        inputs
    }

    pub(crate) fn is_source_probe_due(
        &self,
        now: Time,
        name: &NodeId,
        node: &WorkerRecord,
    ) -> bool {
        self.source.is_probe_due(now, name) && !self.is_throttled() && self.is_ready_on(node)
    }

    /// Returns one input for a source probe of `node`, and leases it to the node if necessary. The
    /// set is empty if no input is available. Canaries alone would not be enough, because they all
    /// may have been deleted.
    pub(crate) fn lease_for_source_probe(&mut self, ctx: &Context, node: &NodeId) -> InputSet {
        // An input that has failed may be unreadable for good, and would then never show that the
        // node has recovered. So these inputs come last.
        if let Some(lease) = self.leases.of(node).filter(|lease| !lease.ready().is_empty()) {
            let untried = self.leases.untried(lease);
            return if untried.is_empty() { lease.ready().lowest(1) } else { untried.lowest(1) };
        }
        let untried = self.grants().for_probe(node);
        if untried.is_empty() {
            let is_outage = !ctx.nodes.iter().any(|(name, node)| self.can_run_on(name, node));
            let failed = self.retries.choose_for_probe(ctx.now, self.leases.set_aside(), is_outage);
            self.leases.grant(node, Vec::from_iter(failed));
        } else {
            self.grant(ctx.job, node, &untried);
        }
        self.leases.next_inputs(node, 1)
    }

    /// Returns the canary that a task with these `inputs` must also read on `node`, with the nodes
    /// that have its replicas. Returns `None` if no canary is needed or available.
    pub(crate) fn choose_canary(
        &self,
        ctx: &Context,
        node: &NodeId,
        inputs: &InputSet,
    ) -> Option<(Canary, Vec<NodeId>)> {
        let retries = inputs.common(self.leases.failed());
        let follows_failure = self.source.is_failing(node)
            || retries.indexes().any(|input| self.retries.needs_canary(input));
        // Computing a canary is wasted work, so only a task that follows a failure has one.
        if !follows_failure {
            return None;
        }
        let canary = self.source.choose_canary(ctx.job, inputs)?;
        let holders = match &canary.content {
            InputRef::Stored(blob) => (ctx.holders)(blob.id),
            InputRef::Shared(_) => Vec::new(),
        };
        Some((canary.clone(), holders))
    }

    /// Returns whether `node` owns an input that may have crashed a node.
    pub(crate) fn has_suspect_on(&self, node: &NodeId) -> bool {
        self.leases.of(node).is_some_and(|lease| self.suspects.has_any(lease.inputs()))
    }

    /// Returns the lease update that travels with the next task of `node`, if one is needed.
    pub(crate) fn take_lease_update(
        &mut self,
        ctx: &mut Context,
        node: &NodeId,
    ) -> Option<LeaseUpdate> {
        self.leases.take_update(ctx, node)
    }

    pub(crate) fn begin_task(&mut self, node: &NodeId, task: &AssignedTask) {
        self.speeds.record_assignment(node, task);
        self.leases.start(node, task.inputs());
        if failpoints::is_active(Failpoint::TaskTwice) {
            self.leases.revoke(node, task.inputs());
        }
    }

    pub(crate) fn drop_task(&mut self, node: &NodeId) {
        self.leases.stop(node);
    }

    /// Returns how long `task` may take before it is late.
    pub(crate) fn time_limit(&self, task: &AssignedTask) -> Duration {
        let limit = self.speeds.time_limit(task);
        // Earlier images say nothing about how long it takes to read and decode 400 megapixels.
        // And the tasks that only collect answers say nothing about the tasks that read.
        if self.is_tiled() || self.calls_endpoint() {
            return limit.max(DEADLINE_UNMEASURED);
        }
        limit
    }
}
