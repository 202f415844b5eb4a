//! Batches finished tasks and new splits into few log entries, because every node receives every
//! entry. A *split* is here a range of inputs that a node has found in a shard, and a *proposal* is
//! an entry that the leader appends to the Raft log.

use crate::{Scheduler, SchedulerOutput};

use std::time::Duration;

use dlc_protocol::scheduler::{FinishedTask, JobCommand, LoggedRow};
use dlc_protocol::source::listing::PAGE_SHARDS_MAX;
use dlc_protocol::types::Time;

/// How long finished tasks are batched, so that they share the overhead of a log entry. The counts
/// and rates of jobs lag by this much.
const PROPOSAL_DELAY_MIN: Duration = Duration::from_millis(10);
/// How much each node adds to the time for which finished tasks are batched into one log entry.
/// Entries cost more in a large cluster, because every node receives them.
const PROPOSAL_DELAY_PER_NODE: Duration = Duration::from_millis(1);
/// How much each running job adds to the time for which finished tasks are batched into one log
/// entry. Each entry makes the leader plan all jobs again.
const PROPOSAL_DELAY_PER_JOB: Duration = Duration::from_micros(100);
/// Upper bound of the time for which finished tasks are batched into one log entry.
const PROPOSAL_DELAY_MAX: Duration = Duration::from_millis(200);
/// Maximum number of rows in a Raft log entry with several tasks. The remaining tasks follow
/// immediately in further entries.
const PROPOSAL_ROWS_MAX: usize = 8_192;
/// Maximum size of the rows in a Raft log entry with several tasks.
const PROPOSAL_BYTES_MAX: usize = 1 << 20;

impl Scheduler {
    /// Returns how long a finished task or a newly read range of a shard waits to share a log entry
    /// with others.
    pub(crate) fn proposal_delay(&self) -> Duration {
        let delay = PROPOSAL_DELAY_PER_NODE * self.nodes.len() as u32
            + PROPOSAL_DELAY_PER_JOB * self.jobs.len() as u32;
        delay.clamp(PROPOSAL_DELAY_MIN, PROPOSAL_DELAY_MAX)
    }

    /// Ensures that the current batch is proposed to the Raft log no later than `due`. Call it
    /// before adding a task to `finished`, or a range of a shard to `found`.
    pub(crate) fn propose_by(&mut self, due: Time) {
        self.propose_at = self.proposal_due().map_or(due, |earlier| earlier.min(due));
    }

    /// Returns when the batched tasks and ranges of shards must be proposed to the Raft log, if
    /// there are any.
    pub(crate) fn proposal_due(&self) -> Option<Time> {
        if self.finished.is_empty() && self.found.is_empty() {
            return None;
        }
        Some(self.propose_at)
    }

    /// Proposes to the Raft log all finished tasks and newly read ranges of shards that were held
    /// back for batching.
    pub(crate) fn propose(&mut self) {
        while let Some(tasks) = self.take_proposal() {
            self.outputs.push_back(SchedulerOutput::Propose(tasks));
        }
        while !self.found.is_empty() {
            let splits = self.found.drain(..self.found.len().min(PAGE_SHARDS_MAX)).collect();
            self.outputs.push_back(SchedulerOutput::Log(JobCommand::AddSplits(splits)));
        }
    }

    /// Dequeues as many finished tasks as fit into one Raft log entry, even if their batching delay
    /// has not passed. Returns `None` if no task is waiting.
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
