//! Batches finished tasks and new splits into few log entries, because every node receives every
//! entry.

use std::collections::VecDeque;
use std::time::Duration;

use dlc_messages::scheduler::splits::LoggedSplit;
use dlc_messages::scheduler::{FinishedTask, LoggedRow};
use dlc_types::Time;
use dlc_types::source::listing::PAGE_SHARDS_MAX;

/// The bounds of the time for which a batch stays open. The counts and rates of jobs lag by this
/// much.
const DELAY_MIN: Duration = Duration::from_millis(10);
const DELAY_MAX: Duration = Duration::from_millis(200);
/// How much each node adds to that time. Entries cost more in a large cluster.
const DELAY_PER_NODE: Duration = Duration::from_millis(1);
/// How much each running job adds to that time. Each entry makes the leader reconcile all jobs.
const DELAY_PER_JOB: Duration = Duration::from_micros(100);
/// Maximum number of rows in an entry with several tasks. The remaining tasks follow immediately in
/// further entries.
const ROWS_MAX: usize = 8_192;
/// Maximum size of the rows in an entry with several tasks.
const BYTES_MAX: usize = 1 << 20;

/// The finished tasks and the splits that are not proposed to the log yet.
#[derive(Clone, Debug, Default)]
pub(crate) struct Proposals {
    tasks: VecDeque<FinishedTask>,
    splits: Vec<LoggedSplit>,
    /// When the batch is proposed, unless it is empty.
    due: Time,
    delay: Duration,
}

impl Proposals {
    /// Adapts the batching delay to the numbers of nodes and of running jobs.
    pub(crate) fn resize(&mut self, nodes: usize, jobs: usize) {
        let delay = DELAY_PER_NODE * nodes as u32 + DELAY_PER_JOB * jobs as u32;
        self.delay = delay.clamp(DELAY_MIN, DELAY_MAX);
    }

    pub(crate) fn add_task(&mut self, now: Time, task: FinishedTask) {
        self.close_by(now + self.delay);
        self.tasks.push_back(task);
    }

    pub(crate) fn add_split(&mut self, now: Time, split: LoggedSplit) {
        self.close_by(now + self.delay);
        self.splits.push(split);
    }

    /// Ensures that the current batch is proposed no later than `due`.
    pub(crate) fn close_by(&mut self, due: Time) {
        self.due = self.deadline().map_or(due, |earlier| earlier.min(due));
    }

    /// Returns when the batch must be proposed, or `None` if it is empty.
    pub(crate) fn deadline(&self) -> Option<Time> {
        if self.tasks.is_empty() && self.splits.is_empty() {
            return None;
        }
        Some(self.due)
    }

    /// Dequeues as many splits as fit into one entry. Returns `None` if no split is waiting.
    pub(crate) fn take_splits(&mut self) -> Option<Vec<LoggedSplit>> {
        if self.splits.is_empty() {
            return None;
        }
        Some(self.splits.drain(..self.splits.len().min(PAGE_SHARDS_MAX)).collect())
    }

    /// Dequeues as many tasks as fit into one entry. Returns `None` if no task is waiting.
    pub(crate) fn take_tasks(&mut self) -> Option<Vec<FinishedTask>> {
        if self.tasks.is_empty() {
            return None;
        }
        let mut rows = 0;
        let mut bytes = 0;
        let mut count: usize = 0;
        for task in &self.tasks {
            rows += task.rows.len();
            bytes += logged_bytes(task);
            if rows > ROWS_MAX || bytes > BYTES_MAX {
                break;
            }
            count += 1;
        }
        // A task that exceeds the limits by itself must not block the queue.
        Some(self.tasks.drain(..count.max(1)).collect())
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
