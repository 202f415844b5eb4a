//! The leader's buffer for the rows that stay out of the log. A waiting client drains it
//! (`delivery`). Without one, it is sealed into segments (`sealing`).

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use dlc_protocol::scheduler::{FinishedTask, LoggedRow, Outcome};
use dlc_protocol::staging::{Delivery, RowCursor};
use dlc_protocol::types::{Digest, JobId, Term, Time};

use crate::jobs::Job;

/// A reply takes no further task once it has this many rows.
const DELIVERY_ROWS: usize = 1_024;

/// The accepted rows of one task.
#[derive(Clone, Debug)]
pub(crate) struct TaskRows {
    /// The time from dispatch to result.
    pub(crate) elapsed: Duration,
    /// When the result arrived.
    pub(crate) arrived: Time,
    pub(crate) rows: Vec<(u32, Outcome)>,
    /// See [`Delivery::digests`].
    pub(crate) digests: BTreeMap<u32, Digest>,
}

impl TaskRows {
    /// Returns the log's record of the task, with each row as `encode` returns it.
    pub(crate) fn record(
        &self,
        job: JobId,
        encode: impl Fn(&Outcome) -> LoggedRow,
    ) -> FinishedTask {
        let rows = self.rows.iter().map(|(input, outcome)| (*input, encode(outcome)));
        FinishedTask { job, elapsed: self.elapsed.as_nanos() as u64, rows: rows.collect() }
    }
}

/// The rows of one job that are neither acknowledged nor sealed, in order of arrival.
#[derive(Clone, Debug, Default)]
pub(crate) struct RowBuffer {
    /// The number of tasks that have left the buffer.
    acknowledged: u64,
    /// None is empty.
    tasks: VecDeque<TaskRows>,
    /// The number of rows in `tasks`.
    len: usize,
}

impl RowBuffer {
    pub(crate) fn push(&mut self, task: TaskRows) {
        self.len += task.rows.len();
        self.tasks.push_back(task);
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn rows(&self) -> impl Iterator<Item = &(u32, Outcome)> {
        self.tasks.iter().flat_map(|task| &task.rows)
    }

    /// Returns when the oldest row arrived, and its input.
    pub(crate) fn oldest(&self) -> Option<(Time, u32)> {
        self.tasks.front().map(|task| (task.arrived, task.rows[0].0))
    }

    /// Removes the rows that `job` has sealed.
    pub(crate) fn drop_sealed(&mut self, job: &Job) {
        self.tasks.iter_mut().for_each(|task| task.rows.retain(|(input, _)| !job.has_row(*input)));
        self.tasks.retain(|task| !task.rows.is_empty());
        self.len = self.rows().count();
    }

    /// Removes the tasks before `position`.
    pub(crate) fn acknowledge(&mut self, position: u64) -> Vec<TaskRows> {
        let count = position.saturating_sub(self.acknowledged).min(self.tasks.len() as u64);
        self.acknowledged += count;
        let tasks: Vec<TaskRows> = self.tasks.drain(..count as usize).collect();
        self.len -= tasks.iter().map(|task| task.rows.len()).sum::<usize>();
        tasks
    }

    /// Returns the oldest rows, and the position after them in the leader's `term`.
    pub(crate) fn peek(&self, term: Term) -> Delivery {
        let cursor = RowCursor { term, tasks: self.acknowledged };
        let mut delivery = Delivery { cursor, ..Delivery::default() };
        for task in &self.tasks {
            if delivery.rows.len() >= DELIVERY_ROWS {
                break;
            }
            delivery.rows.extend_from_slice(&task.rows);
            delivery.digests.extend(&task.digests);
            delivery.cursor.tasks += 1;
        }
        delivery
    }
}
