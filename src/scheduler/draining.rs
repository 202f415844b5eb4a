//! Lets a node stop or leave without losing the rows that it holds in memory. It stores them as
//! *parts*, Parquet files that the *writer*, the node that manages the job's output table, moves
//! into that table.
//!
//! A node that waits to stop or leave is *draining*: it gets no further task, and
//! [writes](crate::part_orders) its rows at once. Often all nodes get SIGTERM together, and storing
//! a part needs a Raft quorum and the job's writer. So no draining node may go until the rows of
//! all draining nodes are stored.

use dlc_protocol::types::NodeId;

use crate::state::{Job, Jobs};
use crate::{Scheduler, SchedulerOutput, WorkerRecord};

impl WorkerRecord {
    pub(crate) fn is_draining(&self) -> bool {
        self.status.as_ref().is_some_and(|status| status.is_draining)
    }
}

impl Scheduler {
    /// Tells the nodes that are waiting to stop or leave (draining) that they may go, once all
    /// their rows are stored. Each report of a draining node triggers this again, so a lost message
    /// is repeated.
    pub(crate) fn plan_drains(&mut self, jobs: &Jobs) {
        let draining = Vec::from_iter(self.nodes.iter().filter(|(_, node)| node.is_draining()));
        for (name, node) in &draining {
            if self.has_unlogged_rows(node) || jobs.unfinished().any(|job| self.needs(job, name)) {
                return;
            }
        }
        for (name, _) in draining {
            self.outputs.push_back(SchedulerOutput::Drained(name.clone()));
        }
    }

    /// Returns whether `job` could lose rows if `node` stopped now.
    fn needs(&self, job: &Job, node: &NodeId) -> bool {
        // Rows that go through the Raft log do not depend on their node.
        if job.logs_rows() {
            return false;
        }
        let task = self.nodes[node].task.as_ref();
        if job.held.contains_key(node) || task.is_some_and(|task| task.job == job.id && !task.late)
        {
            return true;
        }
        let Some(writing) = &job.writing else { return false };
        // Wait until a cancelled job has released its table's lock file (lease), so that the next
        // run need not wait for that lock.
        if job.cancelled {
            return true;
        }
        let orders = &self.files[&job.id].part_orders;
        // The next writer would delete the parts that are not renamed into the table yet.
        if writing.writer.as_ref() == Some(node) && (job.has_staged_parts() || orders.is_staging())
        {
            return true;
        }
        // Wait until the node's last part is in the table. The whole cluster may be stopping, as at
        // the end of a Slurm step, and a part that is still in SDFS would then be lost.
        orders.last_part(node).is_some_and(|id| job.parts.contains_key(&id))
    }

    /// Returns whether the log has yet to apply the last rows that were accepted from `node`.
    pub(crate) fn has_unlogged_rows(&self, node: &WorkerRecord) -> bool {
        let Some((job, input)) = node.last_row else { return false };
        self.jobs.get(&job).is_some_and(|active| active.leases.finished.contains(&input))
    }

    /// Returns whether some rows of `job` are being computed, are only in workers' memory, or wait
    /// to be moved into the output table. See
    /// [`JobSummary::has_unstored_rows`](dlc_protocol::client::JobSummary::has_unstored_rows).
    pub fn has_unstored_rows(&self, job: &Job) -> bool {
        if job.logs_rows() {
            return false;
        }
        let is_computing = self.jobs.get(&job.id).is_some_and(|active| {
            !active.leases.finished.is_empty() || self.tasks_on_time(job.id).next().is_some()
        });
        let awaits_writer = job.writing.is_some() && !job.parts.is_empty();
        is_computing || !job.held.is_empty() || awaits_writer
    }
}
