//! The rows that this node [holds](dlc_messages::scheduler::held), and the parts that it is told to
//! make of them.
//!
//! A node holds rows until the leader orders it to write them as a part. It
//! uploads the part to SDFS, or stages it in the destination.
//!
//! The node keeps every outcome of its tasks, but a part gets only the rows that its order names.
//! So a row that another node has computed first is never encoded. A row stays until the log shows
//! that it is sealed or was never needed, because its part may fail or be refused.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use dlc_messages::scheduler::held::{HoldOrder, PartFailure, PartOrder, PartReport, PartTarget};
use dlc_types::outcome::RESULT_BYTES_MAX;
use dlc_types::row::Row;
use dlc_types::{BlobId, JobId, NodeId, Time, WallTime};
use rangemap::RangeSet;

use crate::state::{Job, Jobs};

/// How often the rows are compared with the Raft log, to free those that are no longer needed.
const PRUNING_INTERVAL: Duration = Duration::from_secs(1);
/// The time limit for writing a part to the destination, to which one second per MiB is added. The
/// same limit applies to an upload to SDFS once its job is aborted.
const STAGING_TIME_MAX: Duration = Duration::from_secs(45);
/// An upload for a job that is not aborted gets this multiple of the time limit for a write to
/// the destination. Giving up the upload loses its rows, and the link may only be slow.
const UPLOAD_TIME_FACTOR: u32 = 12;

/// The rows that this node has computed and keeps in memory until they are stored, of all jobs.
#[derive(Clone, Debug, Default)]
pub struct RowStore {
    jobs: BTreeMap<JobId, JobRows>,
    prune_at: Time,
}

/// The rows of one job that this node holds, and the writes of their parts.
#[derive(Clone, Debug)]
struct JobRows {
    /// The job's submission time, which tells apart jobs with the same id. See
    /// [`HoldOrder::submitted`].
    submitted: WallTime,
    /// The number of times that the job had given up rows as lost, as of this node's latest task.
    /// See [`HoldOrder::drop_count`].
    drop_count: u32,
    rows: BTreeMap<u32, Row>,
    /// The reply to the latest order that the node has begun.
    report: Option<PartReport>,
    /// The inputs of the latest part that the node has begun.
    ordered: Vec<Range<u32>>,
    /// The part that is being staged. There is at most one, so a destination that hangs costs one
    /// thread.
    staging: Option<RunningWrite>,
    /// The part that is being uploaded to SDFS. There is at most one.
    uploading: Option<RunningWrite>,
}

#[derive(Clone, Copy, Debug)]
struct RunningWrite {
    id: BlobId,
    started: Time,
    mebibytes: u64,
}

impl RunningWrite {
    /// Returns the failure to report for `order` if this write, which blocks the order, has
    /// exceeded its time limit.
    fn failure(self, now: Time, order: &PartOrder) -> Option<PartFailure> {
        let elapsed = now.since(self.started);
        let limit = STAGING_TIME_MAX + Duration::from_secs(self.mebibytes);
        if elapsed < limit {
            return None;
        }
        let cause = format!("a part is still not written after {} s", elapsed.as_secs());
        match order.target {
            PartTarget::Destination(_) => Some(PartFailure::Destination(cause)),
            PartTarget::Sdfs(_) if !order.is_aborted && elapsed < UPLOAD_TIME_FACTOR * limit => {
                None
            }
            PartTarget::Sdfs(_) => Some(PartFailure::Upload(cause)),
        }
    }
}

/// What a node does about a [`PartOrder`].
#[derive(Debug, PartialEq)]
pub enum OrderAction {
    /// Write these rows, and then call [`RowStore::handle_written`].
    Write(Vec<Row>),
    /// Send this report to the leader.
    Reply(Box<PartReport>),
}

impl RowStore {
    /// Prepares for the rows of a task of `job`.
    pub(crate) fn begin_task(&mut self, job: JobId, hold: &HoldOrder) {
        let own = self.jobs.entry(job).or_insert_with(|| JobRows::new(hold.submitted));
        if own.submitted != hold.submitted {
            *own = JobRows::new(hold.submitted);
        }
        // The job has lost rows, so this task may recompute the rows of the last part. Forget that
        // part, or `free_previous_part` would free the new rows.
        if own.drop_count != hold.drop_count {
            own.ordered.clear();
        }
        own.drop_count = hold.drop_count;
    }

    /// Keeps a `row` of a task of `job`.
    pub(crate) fn hold(&mut self, job: JobId, row: Row) {
        // The job may have ended during the task.
        let Some(own) = self.jobs.get_mut(&job) else { return };
        // Never replace a successful row from an earlier task, because the leader may have accepted
        // it.
        let has_result = own.rows.get(&row.index).is_some_and(|old| !old.outcome.is_error());
        if !has_result {
            own.rows.insert(row.index, row);
        }
    }

    /// Handles an order of the leader, which may be a retransmission.
    pub fn handle_order(&mut self, now: Time, order: &PartOrder) -> OrderAction {
        let Some(own) = self.jobs.get_mut(&order.job) else {
            return reply(order, Some(PartFailure::RowsLost(order.inputs.clone())));
        };
        // The running write belongs to this order, or to an order that a leader has given up.
        if let Some(write) = own.running(&order.target) {
            return reply(order, write.failure(now, order));
        }
        // No order is carried out twice. If this order is older, its sender ignores the reply.
        if let Some(report) = &own.report
            && order.id <= report.id
        {
            return OrderAction::Reply(report.clone().into());
        }
        match own.begin_part(now, order) {
            Ok(rows) => OrderAction::Write(rows),
            Err(failure) => reply(order, Some(failure)),
        }
    }

    /// Completes an [`OrderAction::Write`].
    pub fn handle_written(&mut self, report: &PartReport) {
        let Some(own) = self.jobs.get_mut(&report.job) else { return };
        own.staging.take_if(|write| write.id == report.id);
        own.uploading.take_if(|write| write.id == report.id);
        if own.report.as_ref().is_some_and(|latest| latest.id == report.id) {
            own.report = Some(report.clone());
        }
    }

    /// Frees the rows that are sealed, or that another node has computed first.
    pub fn prune(&mut self, now: Time, jobs: &Jobs, me: &NodeId) {
        if now < self.prune_at {
            return;
        }
        self.prune_at = now + PRUNING_INTERVAL;
        self.jobs.retain(|job, _| !jobs.has_ended(*job));
        for (job, own) in &mut self.jobs {
            // This node's log may be behind its tasks.
            let Some(job) = jobs.job(*job) else { continue };
            // This node's log still shows rows that were lost since. Pruning by it would free the
            // rows that replace them.
            if job.drop_count < own.drop_count {
                continue;
            }
            let held = job.held.get(me);
            own.rows.retain(|input, _| {
                !job.has_row(*input) || held.is_some_and(|held| held.inputs.contains(input))
            });
        }
    }

    /// Returns the last `count` rows of `job` before the input `before`, or as many as fit into a
    /// reply. A row counts only once the log has accepted it.
    pub fn last_rows(&self, job: &Job, me: &NodeId, before: u32, count: u32) -> Vec<Row> {
        let Some(own) = self.jobs.get(&job.id) else { return Vec::new() };
        let Some(held) = job.held.get(me) else { return Vec::new() };
        let mut rows = Vec::new();
        let mut bytes = 0;
        for (input, row) in own.rows.range(..before).rev() {
            if rows.len() >= count as usize || bytes >= RESULT_BYTES_MAX as u64 {
                break;
            }
            if held.inputs.contains(input) {
                bytes += dlc_types::encode(row).len() as u64;
                rows.push(row.clone());
            }
        }
        rows.reverse();
        rows
    }

    /// Returns the jobs for which this node may hold rows. See
    /// [`WorkerStatus::held_jobs`](dlc_messages::scheduler::WorkerStatus::held_jobs).
    pub(crate) fn jobs(&self) -> BTreeSet<JobId> {
        self.jobs.keys().copied().collect()
    }
}

impl JobRows {
    fn new(submitted: WallTime) -> JobRows {
        JobRows {
            submitted,
            drop_count: 0,
            rows: BTreeMap::new(),
            report: None,
            ordered: Vec::new(),
            staging: None,
            uploading: None,
        }
    }

    /// Records that this node begins to write the part that `order` asks for, and returns the rows
    /// for that part.
    fn begin_part(&mut self, now: Time, order: &PartOrder) -> Result<Vec<Row>, PartFailure> {
        let errors = RangeSet::from_iter(order.errors.iter().cloned());
        let mut rows = Vec::new();
        let mut lost = RangeSet::new();
        for input in order.inputs.iter().cloned().flatten() {
            match self.rows.get(&input) {
                Some(row) if !row.outcome.is_error() || errors.contains(&input) => {
                    rows.push(row.clone());
                }
                // The row is missing, or is an error although the leader has accepted a success.
                // That happens if this node has restarted, and then failed on the same input.
                _ => lost.insert(input..input + 1),
            }
        }
        if !lost.is_empty() {
            return Err(PartFailure::RowsLost(lost.into_iter().collect()));
        }
        self.free_previous_part(order);
        self.report = Some(PartReport { job: order.job, id: order.id, result: None });
        let mebibytes = rows.iter().map(|row| row.bytes() as u64).sum::<u64>() >> 20;
        let running = self.running(&order.target);
        assert!(running.is_none(), "a second write to the same kind of target begins");
        *running = Some(RunningWrite { id: order.id, started: now, mebibytes });
        Ok(rows)
    }

    fn running(&mut self, target: &PartTarget) -> &mut Option<RunningWrite> {
        match target {
            PartTarget::Destination(_) => &mut self.staging,
            PartTarget::Sdfs(_) => &mut self.uploading,
        }
    }

    /// Frees the rows of the previously ordered part, unless the new `order` includes them too.
    /// This bounds the memory even if `prune` frees nothing, as when a hanging disk stops this
    /// node's Raft log.
    fn free_previous_part(&mut self, order: &PartOrder) {
        // An order names all accepted rows that the node still has to store, up to a cap. So the
        // rows that it no longer names have normally been committed or given up.
        let named = RangeSet::from_iter(order.inputs.iter().cloned());
        for inputs in std::mem::replace(&mut self.ordered, order.inputs.clone()) {
            self.rows.extract_if(inputs, |input, _| !named.contains(input)).for_each(drop);
        }
    }
}

/// Returns a reply that reports the `failure` of `order`. `None` reports a write in progress.
fn reply(order: &PartOrder, failure: Option<PartFailure>) -> OrderAction {
    OrderAction::Reply(PartReport { job: order.job, id: order.id, result: failure.map(Err) }.into())
}
