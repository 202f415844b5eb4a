//! What the tasks of a job have measured. None of it decides which rows the job has.

use std::collections::BTreeMap;
use std::time::Duration;

use dlc_messages::metrics::task_times::TaskTimes;
use dlc_messages::scheduler::FinishedTask;
use dlc_types::calls::Usage;
use dlc_types::metrics::stages::JobStages;
use dlc_types::model::precision::ArithmeticChoices;
use dlc_types::source::omissions::Tally;
use dlc_types::{NodeId, SlidingWindowRate};
use serde::{Deserialize, Serialize};

use super::latency::LatencyHistogram;

/// A node counts as allocated to a job for this long after it was given or has finished a task.
pub(crate) const ASSIGNED_WINDOW: Duration = Duration::from_secs(10);

/// The statistics of one job. Only migrations use the fields directly.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Statistics {
    /// The inputs so far whose rows have caused a warning, counted by cause.
    pub(super) warnings: Tally,
    /// The nodes that have finished a task recently, each with the cluster's uptime at the end of
    /// its last task.
    pub(super) allocated: BTreeMap<NodeId, Duration>,
    pub(super) latency: LatencyHistogram,
    /// The durations of the tasks that have added rows.
    pub(super) task_times: TaskTimes,
    /// The time that the job's tasks have spent in each pipeline stage.
    pub(super) stages: JobStages,
    /// The largest number of rows that a single task has added.
    pub(super) largest_task: u32,
    pub(super) throughput: SlidingWindowRate,
    /// The cluster's uptime when this job or another job last began or resumed. The window of
    /// [`Statistics::recent_rate`] begins no earlier.
    pub(super) rate_window_start: Duration,
    /// The arithmetic of each node.
    pub(super) choices: ArithmeticChoices,
    /// What the job's calls to an endpoint have used so far.
    pub(super) usage: Usage,
}

impl Statistics {
    /// Creates the statistics of a job that is submitted at the cluster's `uptime`.
    pub(super) fn new(uptime: Duration) -> Statistics {
        Statistics { rate_window_start: uptime, ..Statistics::default() }
    }

    /// Counts a `task` that has added this many `rows`.
    pub(super) fn record_task(&mut self, task: &FinishedTask, rows: u64, uptime: Duration) {
        // A server bills its calls even if another task was faster.
        self.usage.add(task.usage.unwrap_or_default());
        // The task that was faster has brought the same warnings.
        let is_repeated = rows == 0 && !(task.rows.is_empty() && task.held.inputs.is_empty());
        if !is_repeated {
            self.warnings.merge(&task.warnings);
        }
        if rows == 0 {
            return;
        }
        self.allocated.retain(|_, at| uptime < *at + ASSIGNED_WINDOW);
        self.allocated.insert(task.node.clone(), uptime);
        self.latency.add(task.elapsed, rows);
        self.task_times.add(Duration::from_nanos(task.elapsed));
        self.stages.add(&task.node, rows, &task.stages);
        if let Some(choice) = &task.choice {
            self.choices.record(&task.node, choice);
        }
        self.largest_task = self.largest_task.max(rows as u32);
        self.throughput.add(uptime.as_millis() as u64, rows);
    }

    /// Makes [`Statistics::recent_rate`] leave out the time before the uptime `start`.
    pub(super) fn restart_rate_window(&mut self, start: Duration) {
        self.rate_window_start = self.rate_window_start.max(start);
    }

    /// Frees the list of nodes, which an ended job does not need.
    pub(super) fn forget_nodes(&mut self) {
        self.allocated.clear();
    }

    /// Returns the queries per second in the 10 s before `uptime`, or since the window was
    /// restarted.
    pub(super) fn recent_rate(&self, uptime: Duration, is_done_computing: bool) -> f64 {
        let mut start = self.rate_window_start.as_millis() as u64;
        // The bucket that contains the start may also have rows from the time when this job ran
        // alone, and much faster. A job that has ended keeps that bucket, or a very short job would
        // show a rate of zero.
        if !is_done_computing {
            start = start.next_multiple_of(SlidingWindowRate::BUCKET_MS);
        }
        self.throughput.rate(start, uptime.as_millis() as u64)
    }

    /// Iterates over the nodes that have finished a task within [`ASSIGNED_WINDOW`] of `uptime`.
    pub(super) fn recent_nodes(&self, uptime: Duration) -> impl Iterator<Item = &NodeId> {
        let recent = self.allocated.iter().filter(move |(_, at)| uptime < **at + ASSIGNED_WINDOW);
        recent.map(|(node, _)| node)
    }

    /// Returns whether a task of the job has added rows.
    pub(super) fn has_begun(&self) -> bool {
        self.largest_task > 0
    }

    pub(super) fn latency(&self) -> &LatencyHistogram {
        &self.latency
    }

    pub(crate) fn largest_task(&self) -> u32 {
        self.largest_task
    }

    pub(crate) fn warnings(&self) -> &Tally {
        &self.warnings
    }

    /// Returns the durations of the tasks that have added rows.
    pub fn task_times(&self) -> &TaskTimes {
        &self.task_times
    }

    /// Returns the time that the job's tasks have spent in each stage.
    pub fn stages(&self) -> &JobStages {
        &self.stages
    }

    /// Returns the arithmetic of each node.
    pub fn choices(&self) -> &ArithmeticChoices {
        &self.choices
    }

    /// Returns what the job's calls to an endpoint have used so far.
    pub fn usage(&self) -> Usage {
        self.usage
    }
}
