//! Decides when each worker writes the rows that it [holds](dlc_messages::scheduler::held), and
//! where to.
//!
//! A lost worker costs the rows that it holds, and frequent writes cost many small files. So a
//! worker writes a part when the part is full, or after an interval that grows with the age of the
//! job. It writes at once if no more rows will come. A worker has one order at a time for each job.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use dlc_messages::scheduler::JobCommand;
use dlc_messages::scheduler::held::PartFailure;
use dlc_messages::timeouts::DRAIN_TIMEOUT;
use dlc_types::part_format::{PART_ROWS, is_full};
use dlc_types::{BlobId, NodeId, Time, is_shorter};

use super::writers::staging_area;
use crate::Retransmitter;
use crate::leader::context::Context;
use crate::leader::leases::Leases;
use crate::leader::nodes::{Nodes, WorkerRecord};
use crate::leader::outbox::{PartRequest, SchedulerOutput};
use crate::state::{HeldRows, Job};

/// The bounds of the interval after which a worker writes rows that do not fill a part. Within its
/// bounds, the interval is half of the job's age at the start of the interval.
const INTERVAL_MIN: Duration = Duration::from_secs(30);
const INTERVAL_MAX: Duration = Duration::from_secs(600);
/// The bounds of the interval between the parts of a job with an endpoint, whose rows cost money.
const PAID_INTERVAL_MIN: Duration = Duration::from_secs(5);
const PAID_INTERVAL_MAX: Duration = Duration::from_secs(60);
/// When a job is paused or a node drains, the node writes the answers so far this often, because it
/// may be stopped before the last answer arrives.
const LAST_ANSWERS_INTERVAL: Duration = Duration::from_secs(3);
/// A worker whose held rows would fill this many parts gets no task of their job (backpressure). It
/// writes one part while it collects the next.
const HELD_PARTS_MAX: u64 = 2;
/// When a job is paused or a node drains, the node's last part waits for the rows of its running
/// task, until that task is this old.
const LAST_TASK_PATIENCE: Duration = Duration::from_secs(2);
// A draining node has time left to write its last part.
const _: () =
    assert!(is_shorter(LAST_TASK_PATIENCE.saturating_add(LAST_ANSWERS_INTERVAL), DRAIN_TIMEOUT));
/// A worker that has failed to stage a part uses SDFS for this long.
const STAGING_RETRY_DELAY: Duration = Duration::from_secs(60);
/// How long a worker's uploads may fail before its rows are dropped. The worker then gets no task
/// of the job for the same time, so that other nodes compute those rows.
const UPLOAD_PATIENCE: Duration = Duration::from_secs(60);

/// The progress of all workers in writing one job's parts.
#[derive(Clone, Debug, Default)]
pub(super) struct PartOrders {
    workers: BTreeMap<NodeId, WorkerOrders>,
    /// The workers that hold too many rows, or whose uploads keep failing.
    blocked: BTreeSet<NodeId>,
}

/// One worker's progress in writing a job's parts.
#[derive(Clone, Debug, Default)]
struct WorkerOrders {
    next: Retransmitter,
    /// The cached result of [`WorkerOrders::interval_end`], with the [`HeldRows::since`] for which
    /// it was computed.
    interval: Option<(Duration, Time)>,
    /// Whether the worker is staging its current part, and not sending it to SDFS.
    is_staging: bool,
    /// When the worker may stage a part again after a failure.
    stage_from: Time,
    /// Since when every upload has failed.
    failing_since: Option<Time>,
    /// The worker gets no task of the job until this time.
    excluded_until: Time,
    /// Why the worker's last part was not stored.
    problem: Option<String>,
    last_part: Option<BlobId>,
    last_ordered: Time,
}

impl PartOrders {
    /// Says why a worker has not written the rows of `job`, if that is known.
    pub(super) fn explain(&self, job: &Job) -> Option<String> {
        for (node, orders) in self.workers.iter().filter(|(node, _)| job.held.contains_key(*node)) {
            if let Some(problem) = &orders.problem {
                return Some(problem.clone());
            }
            if job.is_done_computing() || is_overfull(&job.held[node]) {
                return Some(format!(
                    "{node} is still writing its rows: check its disk, mount or link"
                ));
            }
        }
        None
    }

    /// Returns the workers that must get no task of the job for now.
    pub(super) fn blocked(&self) -> &BTreeSet<NodeId> {
        &self.blocked
    }

    /// Returns whether some worker is staging a part.
    pub(super) fn is_staging(&self) -> bool {
        self.workers.values().any(|orders| orders.is_staging)
    }

    /// Returns the last part that `node` has written in this term.
    pub(super) fn last_part(&self, node: &NodeId) -> Option<BlobId> {
        self.workers.get(node)?.last_part
    }

    /// Orders the parts that are due, and drops the rows of the workers that are gone.
    pub(super) fn plan(&mut self, ctx: &mut Context, leases: &Leases) {
        for (node, held) in &ctx.job.held {
            let orders = self.workers.entry(node.clone()).or_default();
            // Otherwise each of the last answers would become a part of its own.
            let has_calls = ctx.job.spec.output.calls_endpoint() && leases.has_unfinished(node);
            if !has_calls || orders.last_ordered + LAST_ANSWERS_INTERVAL <= ctx.now {
                orders.plan(ctx, node, held);
            }
        }
        self.blocked.clear();
        for (node, orders) in &self.workers {
            if ctx.now < orders.excluded_until || ctx.job.held.get(node).is_some_and(is_overfull) {
                self.blocked.insert(node.clone());
            }
        }
    }

    /// Handles the end of the order to `node`. Returns the commands that follow from it.
    pub(super) fn handle_part(
        &mut self,
        now: Time,
        job: &Job,
        nodes: &Nodes,
        node: &NodeId,
        result: Result<BlobId, PartFailure>,
    ) -> Vec<JobCommand> {
        let orders = self.workers.entry(node.clone()).or_default();
        orders.next.handle_answer(now, result.is_ok());
        orders.is_staging = false;
        match result {
            // `Ok` does not mean that the job has accepted the part. If it has not, the worker
            // still holds the rows, and gets another order to write them.
            Ok(id) => {
                orders.last_part = Some(id);
                orders.failing_since = None;
                orders.problem = None;
                Vec::new()
            }
            Err(failure) => orders.handle_failure(now, job, nodes, node, failure),
        }
    }
}

impl WorkerOrders {
    fn plan(&mut self, ctx: &mut Context, node: &NodeId, held: &HeldRows) {
        let Context { now, job, nodes, .. } = *ctx;
        if !ctx.outbox.is_due(now, self.next) {
            return;
        }
        let interval_end = self.interval_end(ctx, held);
        let Some(record) = nodes.get(node) else {
            // The worker is gone, and its rows with it.
            self.next.handle_answer(now, false);
            return ctx.outbox.log(drop_rows(job, node, first_inputs(held)));
        };
        if now < interval_end && !must_write_early(ctx, held, record) {
            return ctx.outbox.wake_at(interval_end);
        }
        let request = PartRequest {
            job: job.id,
            node: node.clone(),
            inputs: first_inputs(held),
            errors: held.errors.iter().cloned().collect(),
            staging: staging_area(job, nodes, node).filter(|_| self.stage_from <= now),
        };
        self.next.await_driver();
        self.last_ordered = now;
        self.is_staging = request.staging.is_some();
        ctx.outbox.push(SchedulerOutput::WritePart(request));
    }

    /// Returns when the `held` rows must be written even if they do not fill a part. The cluster's
    /// uptime advances only with new log entries, so the result is cached: computing it again later
    /// would keep postponing it.
    fn interval_end(&mut self, ctx: &Context, held: &HeldRows) -> Time {
        if let Some((since, end)) = self.interval
            && since == held.since
        {
            return end;
        }
        let half_age = ctx.job.age(held.since) / 2;
        let interval = if ctx.job.spec.output.calls_endpoint() {
            half_age.clamp(PAID_INTERVAL_MIN, PAID_INTERVAL_MAX)
        } else {
            half_age.clamp(INTERVAL_MIN, INTERVAL_MAX)
        };
        let end = ctx.now + (held.since + interval).saturating_sub(ctx.state.uptime);
        self.interval = Some((held.since, end));
        end
    }

    fn handle_failure(
        &mut self,
        now: Time,
        job: &Job,
        nodes: &Nodes,
        node: &NodeId,
        failure: PartFailure,
    ) -> Vec<JobCommand> {
        let drop_all = job.held.get(node).map(|held| drop_rows(job, node, first_inputs(held)));
        let mut commands = Vec::new();
        match failure {
            PartFailure::RowsLost(inputs) => commands.push(drop_rows(job, node, inputs)),
            // Any other worker would fail on the same rows.
            PartFailure::Encoding(cause) => {
                log::warn!("{node} cannot encode its rows of job {}: {cause}", job.id);
                let reason = format!("its rows cannot be encoded as Parquet: {cause}");
                commands.push(JobCommand::Fail { job: job.id, reason });
                commands.extend(drop_all);
            }
            // If the destination itself is at fault, the job's writer meets and reports that too.
            PartFailure::Destination(cause) => {
                log::info!("{node} stores the parts of job {} in SDFS: {cause}", job.id);
                self.stage_from = now + STAGING_RETRY_DELAY;
                self.next = Retransmitter::default();
            }
            // No other worker would do better, so the rows wait where they are.
            PartFailure::Placement(cause) => {
                self.problem = Some(format!("its files cannot be stored in SDFS: {cause}"));
            }
            PartFailure::Upload(cause) => {
                self.problem = Some(format!("{node} cannot store its rows in SDFS: {cause}"));
                let since = *self.failing_since.get_or_insert(now);
                // The worker may never reach the storage nodes again, and the job must still end.
                if (nodes.count() > 1 || job.is_aborted()) && now.since(since) >= UPLOAD_PATIENCE {
                    self.failing_since = None;
                    self.excluded_until = now + UPLOAD_PATIENCE;
                    commands.extend(drop_all);
                }
            }
        }
        commands
    }
}

/// Returns whether `node` must write its `held` rows before their interval ends.
fn must_write_early(ctx: &Context, held: &HeldRows, node: &WorkerRecord) -> bool {
    let Context { now, job, nodes, .. } = *ctx;
    // A new leader does not know yet who may stage parts.
    if !nodes.knows_all_shares(now) {
        return false;
    }
    if job.is_done_computing() || is_full(held.count(), held.bytes) {
        return true;
    }
    // The node has probably restarted. Its reply to an order says which rows are lost.
    if node.status().is_some_and(|status| !status.held_jobs.contains(&job.id)) {
        return true;
    }
    if !job.is_paused() && !node.is_draining() {
        return false;
    }
    // Wait briefly for the node's last task, so that its rows go into the same part.
    let awaits_task =
        node.task().is_some_and(|task| task.job() == job.id && task.age(now) < LAST_TASK_PATIENCE);
    !awaits_task && !node.has_unlogged_rows()
}

fn drop_rows(job: &Job, node: &NodeId, inputs: Vec<Range<u32>>) -> JobCommand {
    JobCommand::DropHeldRows { job: job.id, node: node.clone(), inputs }
}

fn is_overfull(held: &HeldRows) -> bool {
    is_full(held.count() / HELD_PARTS_MAX, held.bytes / HELD_PARTS_MAX)
}

/// Returns the lowest input indexes of `held`. Their number is capped, so that a message that lists
/// them fits into one network frame.
fn first_inputs(held: &HeldRows) -> Vec<Range<u32>> {
    held.inputs.lowest((HELD_PARTS_MAX * PART_ROWS) as usize).into()
}
