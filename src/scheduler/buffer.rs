//! The leader's buffer for the rows that stay out of the log. A waiting client drains it
//! (`delivery`). Without one, it is sealed into segments (`sealing`).

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use dlc_protocol::outcome::{Outcome, RESULT_BYTES_MAX};
use dlc_protocol::scheduler::{FinishedTask, LoggedRow, TwelveBitImages};
use dlc_protocol::stages::StageTimes;
use dlc_protocol::staging::{Delivery, RowCursor};
use dlc_protocol::types::{Digest, JobId, NodeId, Term, Time};

use crate::jobs::Job;

/// A reply takes no further task once it has this many rows, or [`RESULT_BYTES_MAX`].
const DELIVERY_ROWS: usize = 1_024;
/// A job gets no new task while its buffer has this many bytes. Running tasks still add theirs.
pub(crate) const BUFFER_BYTES_MAX: usize = 128 << 20;

/// The accepted rows of one task.
#[derive(Clone, Debug)]
pub(crate) struct TaskRows {
    /// The node that ran it.
    pub(crate) node: NodeId,
    /// The time from dispatch to result.
    pub(crate) elapsed: Duration,
    pub(crate) stages: StageTimes,
    /// When the result arrived.
    pub(crate) arrived: Time,
    pub(crate) rows: Vec<(u32, Outcome)>,
    /// See [`Delivery::digests`].
    pub(crate) digests: BTreeMap<u32, Digest>,
    pub(crate) twelve_bit_images: TwelveBitImages,
}

impl TaskRows {
    /// Returns the log's record of the task, with each row as `encode` returns it.
    pub(crate) fn record(
        &self,
        job: JobId,
        encode: impl Fn(&Outcome) -> LoggedRow,
    ) -> FinishedTask {
        let rows = self.rows.iter().map(|(input, outcome)| (*input, encode(outcome)));
        let elapsed = self.elapsed.as_nanos() as u64;
        FinishedTask {
            job,
            node: self.node.clone(),
            elapsed,
            stages: self.stages,
            rows: rows.collect(),
            twelve_bit_images: self.twelve_bit_images.clone(),
            controls: Vec::new(),
        }
    }

    /// Returns the size of the rows.
    pub(crate) fn bytes(&self) -> usize {
        self.rows.iter().map(|(_, outcome)| outcome.bytes()).sum()
    }
}

/// The rows of one job that are neither acknowledged nor sealed, in order of arrival.
#[derive(Clone, Debug, Default)]
pub(crate) struct RowBuffer {
    /// The number of tasks that have left the buffer.
    acknowledged: u64,
    /// None is empty.
    tasks: VecDeque<TaskRows>,
    /// The number of rows in `tasks`, and their size.
    len: usize,
    bytes: usize,
}

impl RowBuffer {
    pub(crate) fn push(&mut self, task: TaskRows) {
        self.len += task.rows.len();
        self.bytes += task.bytes();
        self.tasks.push_back(task);
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn is_full(&self) -> bool {
        self.bytes >= BUFFER_BYTES_MAX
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
        self.bytes = self.tasks.iter().map(TaskRows::bytes).sum();
    }

    /// Removes the tasks before `position`.
    pub(crate) fn acknowledge(&mut self, position: u64) -> Vec<TaskRows> {
        let count = position.saturating_sub(self.acknowledged).min(self.tasks.len() as u64);
        self.acknowledged += count;
        let tasks: Vec<TaskRows> = self.tasks.drain(..count as usize).collect();
        self.len -= tasks.iter().map(|task| task.rows.len()).sum::<usize>();
        self.bytes -= tasks.iter().map(TaskRows::bytes).sum::<usize>();
        tasks
    }

    /// Returns the oldest rows, and the position after them in the leader's `term`.
    pub(crate) fn peek(&self, term: Term) -> Delivery {
        let cursor = RowCursor { term, tasks: self.acknowledged };
        let mut delivery = Delivery { cursor, ..Delivery::default() };
        let mut bytes = 0;
        for task in &self.tasks {
            if delivery.rows.len() >= DELIVERY_ROWS || bytes >= RESULT_BYTES_MAX {
                break;
            }
            bytes += task.bytes();
            delivery.rows.extend_from_slice(&task.rows);
            delivery.digests.extend(&task.digests);
            delivery.cursor.tasks += 1;
        }
        delivery
    }
}
