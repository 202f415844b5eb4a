//! Batches finished tasks and new splits into few log entries, because every node receives every
//! entry.

use crate::{Scheduler, SchedulerOutput};

use std::time::Duration;

use dlc_protocol::listing::PAGE_SHARDS_MAX;
use dlc_protocol::scheduler::{FinishedTask, JobCommand, LoggedRow};
use dlc_protocol::types::Time;

/// How long finished tasks are batched, so that they share the overhead of a log entry. The counts
/// and rates of jobs lag by this much.
const PROPOSAL_DELAY_MIN: Duration = Duration::from_millis(10);
/// The batching delay per node. Entries cost more in a large cluster, because every node receives
/// them.
const PROPOSAL_DELAY_PER_NODE: Duration = Duration::from_millis(1);
/// The batching delay per running job. Each entry makes the leader visit all jobs.
const PROPOSAL_DELAY_PER_JOB: Duration = Duration::from_micros(100);
/// Upper bound of the batching delay.
const PROPOSAL_DELAY_MAX: Duration = Duration::from_millis(200);
/// Maximum number of logged rows in a proposal with several tasks. The remaining tasks follow
/// immediately in further proposals.
const PROPOSAL_ROWS_MAX: usize = 8_192;
/// Maximum size of the logged rows in a proposal with several tasks.
const PROPOSAL_BYTES_MAX: usize = 1 << 20;

impl Scheduler {
    /// Returns how long a finished task or a new split waits to share a log entry with others.
    pub(crate) fn proposal_delay(&self) -> Duration {
        let delay = PROPOSAL_DELAY_PER_NODE * self.nodes.len() as u32
            + PROPOSAL_DELAY_PER_JOB * self.jobs.len() as u32;
        delay.clamp(PROPOSAL_DELAY_MIN, PROPOSAL_DELAY_MAX)
    }

    /// Makes the next proposal no later than `due`. Call it before adding to that proposal.
    pub(crate) fn propose_by(&mut self, due: Time) {
        self.propose_at = self.proposal_due().map_or(due, |earlier| earlier.min(due));
    }

    /// Returns when the next proposal is due, if there is anything to propose.
    pub(crate) fn proposal_due(&self) -> Option<Time> {
        if self.finished.is_empty() && self.found.is_empty() {
            return None;
        }
        Some(self.propose_at)
    }

    /// Proposes all waiting tasks and splits.
    pub(crate) fn propose(&mut self) {
        while let Some(tasks) = self.take_proposal() {
            self.outputs.push_back(SchedulerOutput::Propose(tasks));
        }
        while !self.found.is_empty() {
            let splits = self.found.drain(..self.found.len().min(PAGE_SHARDS_MAX)).collect();
            self.outputs.push_back(SchedulerOutput::Log(JobCommand::AddSplits(splits)));
        }
    }

    /// Returns the finished tasks that fit into one proposal, even if that is not due yet.
    pub fn take_proposal(&mut self) -> Option<Vec<FinishedTask>> {
        if self.finished.is_empty() {
            return None;
        }
        let mut rows = 0;
        let mut bytes = 0;
        let mut count: usize = 0;
        for task in &self.finished {
            rows += task.rows.len();
            bytes += logged_bytes(task);
            if rows > PROPOSAL_ROWS_MAX || bytes > PROPOSAL_BYTES_MAX {
                break;
            }
            count += 1;
        }
        // A task that exceeds the limits by itself must not block the queue.
        Some(self.finished.drain(..count.max(1)).collect())
    }
}

/// Returns the size of the rows that the log would carry for `task`.
fn logged_bytes(task: &FinishedTask) -> usize {
    let mut bytes = 0;
    for (_, row) in &task.rows {
        if let LoggedRow::Small(outcome) = row {
            bytes += outcome.bytes();
        }
    }
    bytes
}
