//! Gets the accepted rows of one job into files, and ends the job.
//!
//! | rows | are in | until | module |
//! |---|---|---|---|
//! | held | the memory of their worker | the worker writes a part | [`part_orders`] |
//! | logged | the log, because they are tiny | the leader writes a part | [`sealing`] |
//! | settled | the leader's memory, because no model has run | the leader writes a part | [`settled`] |
//!
//! The log has the first row of each input, or says which worker holds it. But a row is not final
//! then. If its worker dies, or its part loses all replicas ([`losses`]), the log drops the row,
//! and the input is computed again. A row is *final* once the job's writer ([`writers`]) has moved
//! its part into the table. Without a table, it is final when the job has ended.

mod losses;
mod part_orders;
mod sealing;
mod settled;
mod writer_search;
mod writers;

use std::collections::BTreeSet;

use dlc_messages::client::Refusal;
use dlc_messages::scheduler::JobCommand;
use dlc_messages::scheduler::held::PartFailure;
use dlc_messages::scheduler::writer::InspectionReply;
use dlc_types::row::Row;
use dlc_types::{BlobId, NodeId, Time};

use self::losses::Losses;
use self::part_orders::PartOrders;
pub(crate) use self::sealing::rows_for_reply;
use self::settled::SettledRows;
use self::writers::Supervisor;
pub(crate) use self::writers::explain_slow_writer;
use super::context::Context;
use super::discovery::Pages;
use super::job_file::{JobFile, JobFileContent};
use super::leases::Leases;
use super::nodes::{Nodes, WorkerRecord};
use super::outbox::SchedulerOutput;
use crate::Retransmitter;
use crate::state::Job;

/// Maximum size of a job's rows that are accepted, but whose log entries are not applied yet. The
/// limits per worker do not cover these rows.
const UNLOGGED_BYTES_MAX: usize = 256 << 20;

/// The leader's work on the rows and files of one job.
#[derive(Clone, Debug, Default)]
pub(crate) struct Output {
    part_orders: PartOrders,
    settled: SettledRows,
    supervisor: Supervisor,
    losses: Losses,
    /// When the leader may store its next part, or the summary.
    storing: Retransmitter,
    /// Why SDFS has not stored the job's last file.
    refusal: Option<Refusal>,
    /// The number of rows that the leader has accepted in this term, and their total size.
    accepted_rows: usize,
    accepted_bytes: usize,
}

impl Output {
    pub(crate) fn count_rows(&mut self, rows: usize, bytes: usize) {
        self.accepted_rows += rows;
        self.accepted_bytes += bytes;
    }

    pub(crate) fn has_rows(&self) -> bool {
        self.accepted_rows > 0
    }

    /// Returns the mean size of the rows so far, as an estimate for the job's next rows.
    pub(crate) fn row_bytes(&self) -> usize {
        self.accepted_bytes.div_ceil(self.accepted_rows.max(1))
    }

    /// Returns whether the log is so far behind that the job must get no task (backpressure).
    pub(crate) fn is_backlogged(&self, leases: &Leases) -> bool {
        self.unlogged_rows(leases) * self.row_bytes() >= UNLOGGED_BYTES_MAX
    }

    /// Returns the number of rows from tasks that are accepted, and on their way into the log.
    pub(crate) fn unlogged_rows(&self, leases: &Leases) -> usize {
        leases.finished().count().saturating_sub(self.settled.count())
    }

    /// Returns the nodes that get no task until they have written their rows (backpressure).
    pub(crate) fn blocked_nodes(&self) -> &BTreeSet<NodeId> {
        self.part_orders.blocked()
    }

    /// Takes `rows` that have needed no task. Their inputs must be finished.
    pub(crate) fn settle(&mut self, rows: impl IntoIterator<Item = Row>) {
        rows.into_iter().for_each(|row| self.settled.add(row));
    }

    pub(crate) fn catch_up(&mut self, job: &Job) {
        self.settled.forget_stored(job);
    }

    /// Drops the settled rows, because an aborted job accepts no further row.
    pub(crate) fn cancel(&mut self) {
        self.settled = SettledRows::default();
    }

    /// Watches the replicas of the job's files, including the `needed_page`.
    pub(crate) fn plan_losses(&mut self, ctx: &mut Context, needed_page: Option<u32>) {
        self.losses.plan(ctx, needed_page);
    }

    /// Starts storing whatever is due, and supervises the writer.
    pub(crate) fn plan(&mut self, ctx: &mut Context, pages: &Pages, leases: &Leases) {
        self.plan_own_file(ctx, pages, leases);
        self.supervisor.plan(ctx);
        self.part_orders.plan(ctx, leases);
    }

    fn plan_own_file(&mut self, ctx: &mut Context, pages: &Pages, leases: &Leases) {
        // Rows stay where they are until their part is committed, so a second part would take the
        // same rows.
        if !ctx.outbox.is_due(ctx.now, self.storing) {
            return;
        }
        let job = ctx.job;
        let content = sealing::logged_part(job, pages)
            .or_else(|| sealing::settled_part(job, self.settled.due(ctx, leases)))
            .or_else(|| sealing::summary(job, &self.losses));
        if let Some(content) = content {
            self.storing.await_driver();
            ctx.outbox.push(SchedulerOutput::Store(JobFile { job: job.id, content }));
        }
    }

    /// Handles the end of storing `file`, which may also be a page.
    pub(crate) fn handle_stored(&mut self, now: Time, file: &JobFile, result: Result<(), Refusal>) {
        if !matches!(file.content, JobFileContent::Page { .. }) {
            self.storing.handle_answer(now, result.is_ok());
        }
        self.refusal = result.err();
    }

    /// Handles the end of the order that `node` write a part. Returns the commands that follow.
    pub(crate) fn handle_part(
        &mut self,
        now: Time,
        job: &Job,
        nodes: &Nodes,
        node: &NodeId,
        result: Result<BlobId, PartFailure>,
    ) -> Vec<JobCommand> {
        self.part_orders.handle_part(now, job, nodes, node, result)
    }

    /// Handles the inspection by `node`. Returns whether the job is searching for a writer.
    pub(crate) fn handle_inspected(&mut self, node: &NodeId, reply: InspectionReply) -> bool {
        self.supervisor.handle_inspected(node, reply)
    }

    /// Returns whether `job` could lose rows if the node `name` stopped now.
    pub(crate) fn needs(&self, job: &Job, name: &NodeId, node: &WorkerRecord) -> bool {
        if job.logs_rows() {
            return false;
        }
        if job.held.contains_key(name) || node.timely_task(job.id).is_some() {
            return true;
        }
        let Some(writing) = &job.writing else { return false };
        // Wait until an aborted job has released the table lease, so that the next run need not
        // wait for it.
        if job.is_aborted() {
            return true;
        }
        // The next writer would delete the staged parts.
        let has_staged_parts = job.has_staged_parts() || self.part_orders.is_staging();
        if writing.writer.as_ref() == Some(name) && has_staged_parts {
            return true;
        }
        // Wait until the node's last part is in the table. The whole cluster may be stopping, as at
        // the end of a Slurm step, and a part that is still in SDFS would then be lost.
        self.part_orders.last_part(name).is_some_and(|id| job.parts.contains_key(&id))
    }

    pub(crate) fn has_lost_model(&self, now: Time, job: &Job) -> bool {
        self.losses.has_lost_model(now, job)
    }

    /// Says why the table of `job` is not being written, if its writer is missing or has a fault.
    pub(crate) fn explain_writer_fault(&self, job: &Job, nodes: &Nodes) -> Option<String> {
        self.supervisor.explain_fault(job, nodes)
    }

    /// Names a page, a part or a model of `job` that is lost or cannot be stored.
    pub(crate) fn explain_files(&self, job: &Job) -> Option<String> {
        self.losses.describe(job).or_else(|| self.part_orders.explain(job)).or_else(|| {
            Some(format!("its files cannot be stored in SDFS: {}", self.refusal.as_ref()?))
        })
    }
}
