//! The leader's buffer for the rows that stay out of the log, until `sealing` has moved them into
//! segments.

use std::collections::VecDeque;
use std::time::Duration;

use dlc_protocol::omissions::Tally;
use dlc_protocol::outcome::Outcome;
use dlc_protocol::scheduler::{FinishedTask, LoggedRow};
use dlc_protocol::stages::StageTimes;
use dlc_protocol::types::{JobId, NodeId, Time};

use crate::jobs::Job;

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
    pub(crate) warnings: Tally,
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
            warnings: self.warnings.clone(),
            controls: Vec::new(),
        }
    }

    /// Returns the size of the rows.
    pub(crate) fn bytes(&self) -> usize {
        self.rows.iter().map(|(_, outcome)| outcome.bytes()).sum()
    }
}

/// The rows of one job that are not sealed yet, in order of arrival.
#[derive(Clone, Debug, Default)]
pub(crate) struct RowBuffer {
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

    /// Returns when the newest row arrived.
    pub(crate) fn newest(&self) -> Option<Time> {
        self.tasks.back().map(|task| task.arrived)
    }

    /// Removes the rows that `job` has sealed.
    pub(crate) fn drop_sealed(&mut self, job: &Job) {
        self.tasks.iter_mut().for_each(|task| task.rows.retain(|(input, _)| !job.has_row(*input)));
        self.tasks.retain(|task| !task.rows.is_empty());
        self.len = self.rows().count();
        self.bytes = self.tasks.iter().map(TaskRows::bytes).sum();
    }
}
