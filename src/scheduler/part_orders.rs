//! Decides when each worker writes the rows that it [holds](dlc_protocol::scheduler::held), and
//! where to.
//!
//! A worker *holds* rows in memory until the leader *orders* a *part*, a Parquet file with those
//! rows. The part goes to SDFS, or is *staged* under a temporary name in the *destination*, the
//! job's output directory. The *writer*, the node that manages the table there, then renames it.
//!
//! A lost worker costs the rows that it holds, and frequent writes cost many small files. So a
//! worker writes a part when the part is full, or after an interval that grows with the age of the
//! job. It writes at once if no more rows will come. A worker has one order at a time for each job.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use dlc_protocol::scheduler::JobCommand;
use dlc_protocol::scheduler::held::{PART_ROWS, PartFailure, StagingArea, is_full};
use dlc_protocol::types::{BlobId, JobId, NodeId, Time};

use crate::jobs::{HeldRows, Job, Jobs};
use crate::timer::{NextAttempt, Timer};
use crate::{Scheduler, SchedulerOutput, WorkerRecord};

/// Lower bound of the interval after which a worker writes rows that do not fill a Parquet file.
/// Within its bounds, the interval is half of the job's age at the start of the interval.
const INTERVAL_MIN: Duration = Duration::from_secs(30);
/// Upper bound of how long a worker keeps rows in memory if they do not fill a Parquet file.
const INTERVAL_MAX: Duration = Duration::from_secs(600);
/// A worker whose unwritten rows would fill this many Parquet files gets no task of their job
/// (backpressure). It writes one file while it collects the next.
const HELD_PARTS_MAX: u64 = 2;
/// When a job is paused or a node stops, the node's last Parquet file waits for the rows of its
/// running task, until that task is this old.
const LAST_TASK_PATIENCE: Duration = Duration::from_secs(2);
/// A worker that has failed to write a Parquet file to the output directory uses SDFS for this
/// long.
const STAGING_RETRY_DELAY: Duration = Duration::from_secs(60);
/// How long a worker's uploads may fail before its rows are dropped. The worker then gets no task
/// of the job for the same time, so that other nodes compute those rows.
const UPLOAD_PATIENCE: Duration = Duration::from_secs(60);

/// Asks the driver to have a worker write rows from its memory as one Parquet file.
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
    /// Where in the output directory to put the file, until it is renamed into the table. If this
    /// is `None`, the file goes to SDFS.
    pub staging: Option<StagingArea>,
}

/// The state of the leader's requests to each worker to write one job's rows as Parquet files.
#[derive(Clone, Debug, Default)]
pub(crate) struct PartOrders(BTreeMap<NodeId, WorkerOrders>);

/// The state of the leader's requests to one worker to write one job's rows as Parquet files.
#[derive(Clone, Debug, Default)]
struct WorkerOrders {
    next: NextAttempt,
    /// The cached result of [`WorkerOrders::interval_end`], with the [`HeldRows::since`] for which
    /// it was computed.
    interval: Option<(Duration, Time)>,
    /// Whether the worker is writing its current Parquet file to the output directory, and not to
    /// SDFS.
    is_staging: bool,
    /// When the worker may write to the output directory again after a failure. Until then its
    /// files go to SDFS.
    stage_from: Time,
    /// Since when every upload has failed.
    failing_since: Option<Time>,
    /// The worker gets no task of the job until this time.
    excluded_until: Time,
    /// Why the worker's last Parquet file was not stored.
    problem: Option<String>,
    last_part: Option<BlobId>,
}

impl PartOrders {
    /// Says why a worker has not written the rows of `job`, if that is known.
    pub(crate) fn explain(&self, job: &Job) -> Option<String> {
        for (node, orders) in self.0.iter().filter(|(node, _)| job.held.contains_key(*node)) {
            if let Some(problem) = &orders.problem {
                return Some(problem.clone());
            }
            if job.is_final() || is_overfull(&job.held[node]) {
                return Some(format!(
                    "{node} is still writing its rows: check its disk, mount or link"
                ));
            }
        }
        None
    }

    /// Returns whether some worker is writing a Parquet file to the output directory.
    pub(crate) fn is_staging(&self) -> bool {
        self.0.values().any(|orders| orders.is_staging)
    }

    /// Returns the last Parquet file of rows that `node` has written in this term.
    pub(crate) fn last_part(&self, node: &NodeId) -> Option<BlobId> {
        self.0.get(node)?.last_part
    }
}

impl WorkerOrders {
    /// Returns when the `held` rows must be written even if they do not fill a Parquet file.
    /// `uptime` is the cluster's run time according to the Raft log. It advances only with new
    /// entries, so the result is cached: recomputing it from `now` would keep postponing it.
    fn interval_end(&mut self, now: Time, job: &Job, held: &HeldRows, uptime: Duration) -> Time {
        if let Some((since, end)) = self.interval
            && since == held.since
        {
            return end;
        }
        let interval = (job.age(held.since) / 2).clamp(INTERVAL_MIN, INTERVAL_MAX);
        let end = now + (held.since + interval).saturating_sub(uptime);
        self.interval = Some((held.since, end));
        end
    }
}

impl Scheduler {
    /// Tells workers to write their rows of `job` as Parquet files when that is due, and drops the
    /// rows of workers that are gone.
    pub(crate) fn plan_part_orders(
        &mut self,
        now: Time,
        job: &Job,
        uptime: Duration,
        timer: &mut Timer,
    ) {
        for (node, held) in &job.held {
            let orders = self.worker_orders(job.id, node);
            if !orders.next.is_due(now) {
                timer.wake_for(orders.next);
                continue;
            }
            let interval_end = orders.interval_end(now, job, held, uptime);
            let Some(record) = self.nodes.get(node) else {
                // The worker is gone. Drop its rows, and repeat that only after a retry delay.
                self.worker_orders(job.id, node).next = NextAttempt::after(now, false);
                self.drop_held_rows(job, node);
                continue;
            };
            if interval_end <= now || self.must_write_early(now, job, held, record) {
                self.order_part(now, job, node);
            } else {
                timer.wake_at(interval_end);
            }
        }
        self.update_backpressure(now, job);
    }

    fn worker_orders(&mut self, job: JobId, node: &NodeId) -> &mut WorkerOrders {
        self.files.entry(job).or_default().part_orders.0.entry(node.clone()).or_default()
    }

    /// Returns whether `node` must write its `held` rows before the time limit for keeping them in
    /// memory.
    fn must_write_early(&self, now: Time, job: &Job, held: &HeldRows, node: &WorkerRecord) -> bool {
        // A new leader does not know yet who may stage parts.
        if !self.knows_all_shares(now) {
            return false;
        }
        if job.is_final() || is_full(held.count(), held.bytes) {
            return true;
        }
        // The node has probably restarted. Its reply to an order says which rows are lost.
        if node.status.as_ref().is_some_and(|status| !status.held_jobs.contains(&job.id)) {
            return true;
        }
        if !job.paused && !node.is_draining() {
            return false;
        }
        // Wait briefly for the node's last task, so that its rows go into the same part.
        let awaits_task = node.task.as_ref().is_some_and(|task| {
            task.job == job.id && now.since(task.dispatched) < LAST_TASK_PATIENCE
        });
        !awaits_task && !self.has_unlogged_rows(node)
    }

    fn order_part(&mut self, now: Time, job: &Job, node: &NodeId) {
        let held = &job.held[node];
        let staging = self.staging_area(job, node);
        let orders = self.worker_orders(job.id, node);
        assert!(orders.next.is_due(now), "{node} gets a second order for a part of job {}", job.id);
        orders.next = NextAttempt::AfterRunning;
        let request = PartRequest {
            job: job.id,
            node: node.clone(),
            inputs: first_inputs(held),
            errors: held.errors.iter().cloned().collect(),
            staging: staging.filter(|_| orders.stage_from <= now),
        };
        orders.is_staging = request.staging.is_some();
        self.outputs.push_back(SchedulerOutput::WritePart(request));
    }

    fn drop_held_rows(&mut self, job: &Job, node: &NodeId) {
        let Some(held) = job.held.get(node) else { return };
        let inputs = first_inputs(held);
        let command = JobCommand::DropHeldRows { job: job.id, node: node.clone(), inputs };
        self.outputs.push_back(SchedulerOutput::Log(command));
    }

    /// Blocks new tasks of `job` on the workers that hold too many rows, or whose uploads keep
    /// failing.
    fn update_backpressure(&mut self, now: Time, job: &Job) {
        let Some(active) = self.jobs.get_mut(&job.id) else { return };
        let mut blocked = BTreeSet::new();
        for (node, orders) in &self.files[&job.id].part_orders.0 {
            if now < orders.excluded_until || job.held.get(node).is_some_and(is_overfull) {
                blocked.insert(node.clone());
            }
        }
        if blocked != active.blocked_nodes {
            active.blocked_nodes = blocked;
            self.competition_stale = true;
            self.wake();
        }
    }

    /// Completes a [`SchedulerOutput::WritePart`]: the log entry of the Parquet file is applied, or
    /// else the order has failed.
    pub fn handle_part(
        &mut self,
        now: Time,
        jobs: &Jobs,
        job: JobId,
        node: &NodeId,
        result: Result<BlobId, PartFailure>,
    ) {
        let Some(job) = jobs.job(job).filter(|job| job.completed.is_none()) else { return };
        self.needs_visit = true;
        let orders = self.worker_orders(job.id, node);
        orders.next = NextAttempt::after(now, result.is_ok());
        orders.is_staging = false;
        match result {
            // `Ok` does not mean that the job has accepted the part. If it has not, the worker
            // still holds the rows, and gets another order to write them.
            Ok(id) => {
                orders.last_part = Some(id);
                orders.failing_since = None;
                orders.problem = None;
            }
            Err(failure) => self.handle_part_failure(now, job, node, failure),
        }
    }

    fn handle_part_failure(&mut self, now: Time, job: &Job, node: &NodeId, failure: PartFailure) {
        let has_other_nodes = self.nodes.len() > 1;
        let orders = self.worker_orders(job.id, node);
        match failure {
            PartFailure::RowsLost(inputs) => {
                let command = JobCommand::DropHeldRows { job: job.id, node: node.clone(), inputs };
                self.outputs.push_back(SchedulerOutput::Log(command));
            }
            // Any other worker would fail on the same rows.
            PartFailure::Encoding(cause) => {
                log::warn!("{node} cannot encode its rows of job {}: {cause}", job.id);
                let reason = format!("its rows cannot be encoded as Parquet: {cause}");
                let command = JobCommand::Fail { job: job.id, reason };
                self.outputs.push_back(SchedulerOutput::Log(command));
                self.drop_held_rows(job, node);
            }
            // If the destination itself is at fault, the job's writer meets and reports that too.
            PartFailure::Destination(cause) => {
                log::info!("{node} stores the parts of job {} in SDFS: {cause}", job.id);
                orders.stage_from = now + STAGING_RETRY_DELAY;
                orders.next = NextAttempt::default();
            }
            // No other worker would do better, so the rows wait where they are.
            PartFailure::Placement(cause) => {
                orders.problem = Some(format!("its files cannot be stored in SDFS: {cause}"));
            }
            PartFailure::Upload(cause) => {
                orders.problem = Some(format!("{node} cannot store its rows in SDFS: {cause}"));
                let since = *orders.failing_since.get_or_insert(now);
                // The worker may never reach the storage nodes again, and the job must still end.
                if (has_other_nodes || job.cancelled) && now.since(since) >= UPLOAD_PATIENCE {
                    orders.failing_since = None;
                    orders.excluded_until = now + UPLOAD_PATIENCE;
                    self.drop_held_rows(job, node);
                }
            }
        }
    }
}

fn is_overfull(held: &HeldRows) -> bool {
    is_full(held.count() / HELD_PARTS_MAX, held.bytes / HELD_PARTS_MAX)
}

/// Returns the lowest input indexes of `held`. Their number is capped, so that a message that lists
/// them fits into one network frame.
fn first_inputs(held: &HeldRows) -> Vec<Range<u32>> {
    held.inputs.lowest((HELD_PARTS_MAX * PART_ROWS) as usize).into()
}
