//! What a client is told about jobs, and about the nodes that run them.

use dlc_types::calls::Usage;
use dlc_types::job::OutputSpec;
use dlc_types::metrics::accuracy::Accuracy;
use dlc_types::metrics::stages::JobStages;
use dlc_types::model::precision::{ArithmeticChoices, Precision};
use dlc_types::parts::{PartsSpec, RunSummary};
use dlc_types::source::omissions::{Omissions, Tally};
use dlc_types::{Digest, FileName, JobId, ModelName, NodeId, WallTime};
use serde::{Deserialize, Serialize};

use crate::metrics::task_times::TaskTimes;
use crate::results::{FileLocation, RowSample};
use crate::scheduler::writer::PartsProgress;

/// The lifecycle state of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum JobStatus {
    /// No task has been assigned yet.
    Queued,
    /// At least one task has been assigned.
    InProgress,
    /// Paused by the user.
    Paused,
    /// The result file is committed.
    Completed,
    /// Cancelled by the user.
    Cancelled,
    /// The job cannot continue, for example because its inputs could not be listed. See
    /// [`JobInfo::problem`].
    Failed,
}

impl JobStatus {
    /// Returns whether this is a terminal state.
    pub fn has_ended(self) -> bool {
        matches!(self, JobStatus::Completed | JobStatus::Cancelled | JobStatus::Failed)
    }
}

/// A row of `job_info`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct JobInfo {
    /// The job's id.
    pub job: JobId,
    /// The model's name.
    pub model: ModelName,
    /// The model's digest.
    pub digest: Digest,
    /// Whether `train` may have made the model, which may then have learned the job's images.
    pub may_be_trained: bool,
    /// The precision that the job allows.
    pub precision: Precision,
    /// The job's lifecycle state.
    pub status: JobStatus,
    /// When the job was submitted.
    pub submitted: WallTime,
    /// When the job has ended, if it has.
    pub ended: Option<WallTime>,
    /// The batch size: the maximum number of inputs per task.
    pub batch: u32,
    /// The job's fair-share weight relative to other jobs.
    pub weight: u32,
    /// The dataset, as the user typed it.
    pub dataset: String,
    /// The column of the dataset's tables or lists that has the inputs, once it is known.
    pub column: Option<String>,
    /// The columns of the job's rows.
    pub output: OutputSpec,
    /// Whether a node is still listing the job's inputs, so that their number may grow.
    pub is_listing: bool,
    /// The nodes that have listed the dataset, and so have decided which files are inputs.
    pub listers: Vec<NodeId>,
    /// The number of directory entries listed so far that are not inputs.
    pub skipped: u64,
    /// Why the job has failed, or why it waits. Always set for a job that makes no progress.
    pub problem: Option<String>,
    /// The accuracy of the sealed rows, if the dataset has labels.
    pub accuracy: Option<Accuracy>,
    /// The inputs so far whose rows have caused a warning. An input that is computed twice counts
    /// twice.
    pub warnings: Tally,
    /// The destination and the progress of the table, for a job with `--out DIR/`.
    pub parts: Option<(PartsSpec, PartsProgress)>,
}

impl JobInfo {
    /// Returns what a job with `--out DIR/` has changed in its table, once it has completed.
    pub fn run(&self) -> Option<&RunSummary> {
        self.parts.as_ref()?.1.run()
    }

    /// Returns the number of inputs that have kept the rows of earlier runs.
    pub fn unchanged(&self) -> u64 {
        self.parts.as_ref().map_or(0, |(_, progress)| progress.kept_rows())
    }

    /// Returns whether the job's table is not known to have rows of earlier runs.
    pub fn has_computed_all_rows(&self) -> bool {
        let table = self.parts.as_ref().and_then(|(_, progress)| progress.table.as_ref());
        match table.zip(self.run()) {
            Some((table, run)) => run.computed == table.rows,
            None => self.unchanged() == 0,
        }
    }
}

/// A row of `job_stats`.
///
/// A query is the inference of one input. Its latency, in seconds, runs from the assignment of its
/// task until the result reaches the coordinator. Rates are in queries per second.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct JobStats {
    /// The job's id.
    pub job: JobId,
    /// The number of finished queries, including error rows.
    pub count: u64,
    /// The number of inputs that have been listed so far.
    pub total: u64,
    /// What `total` will be once all shards are read, extrapolated from the bytes read so far.
    /// `None` if `total` is final, or if too little is known.
    pub estimated_total: Option<u64>,
    /// The number of finished and in-flight queries. Equal to `count` once the job has ended.
    pub served: u64,
    /// The number of error rows.
    pub errors: u64,
    /// The mean latency.
    pub mean: f64,
    /// The population standard deviation of the latency.
    pub std: f64,
    /// The 25th percentile of the latency.
    pub p25: f64,
    /// The 75th percentile of the latency.
    pub p75: f64,
    /// The 99th percentile of the latency.
    pub p99: f64,
    /// The rate over the last 10 s, or since a job last started or resumed if that is later.
    pub rate_10s: f64,
    /// The rate from submission until now, or until the last row if the job has ended.
    pub rate_total: f64,
    /// The time over which `rate_total` is measured, in seconds.
    pub seconds: f64,
    /// The live nodes that got a task of the job in the last 10 s. Empty after the job ends.
    pub assigned_nodes: Vec<NodeId>,
}

/// Everything that clients are told about one job.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct JobSummary {
    /// The job's parameters and status.
    pub info: JobInfo,
    /// The job's progress, latency and throughput.
    pub stats: JobStats,
    /// Which load of a model holds the job up on some or all nodes, as text for the user.
    pub loading: Option<String>,
    /// The job to whose rate fairness holds this job, or has held it for most of its run.
    pub held_back_by: Option<JobId>,
    /// The durations of the job's finished tasks.
    pub task_times: TaskTimes,
    /// The time that the job's tasks have spent in each stage.
    pub stages: JobStages,
    /// The number of the cluster's live members.
    pub member_count: usize,
    /// The arithmetic of each node.
    pub choices: ArithmeticChoices,
    /// What the job's calls to an endpoint have used so far.
    pub usage: Usage,
    /// Whether the failure of a single node could lose some of the job's rows: they are being
    /// computed, are held, or wait to be moved into the table.
    pub has_unstored_rows: bool,
    /// The job's error rows and skipped files, by cause. Only the reply to
    /// [`Progress`](super::ReadRequest::Progress) has them.
    pub omissions: Omissions,
    /// Where the job's input files are. Only the reply to
    /// [`Progress`](super::ReadRequest::Progress) has it.
    pub location: Option<FileLocation>,
    /// The SDFS file that names the model's classes while the job runs. Only the reply to
    /// [`Progress`](super::ReadRequest::Progress) has it.
    pub label_file: Option<FileName>,
    /// The last of the freed rows. Only the reply to [`Progress`](super::ReadRequest::Progress) has
    /// them.
    pub freed_sample: Option<Box<RowSample>>,
    /// Where the job's rows went, if the cluster has
    /// [freed](crate::scheduler::JobCommand::FreeRows) them.
    pub rows_moved_to: Option<String>,
}

impl JobSummary {
    /// Returns the accuracy that the job has counted, unless its table also has rows of earlier
    /// runs, which the job has not counted.
    pub fn accuracy(&self) -> Option<f64> {
        self.info.accuracy.as_ref().filter(|_| self.info.has_computed_all_rows())?.ratio()
    }

    /// Returns the exact or the estimated number of the job's inputs, or `None` if only a lower
    /// bound is known.
    pub fn expected_total(&self) -> Option<u64> {
        if self.info.is_listing { self.stats.estimated_total } else { Some(self.stats.total) }
    }

    /// Estimates the remaining time of a running job from its throughput over the last 10 s.
    pub fn seconds_left(&self) -> Option<u64> {
        if self.info.status != JobStatus::InProgress || self.stats.rate_10s <= 0.0 {
            return None;
        }
        // The job will become much faster when the other job ends.
        if self.held_back_by.is_some() {
            return None;
        }
        let inputs_left = self.expected_total()?.saturating_sub(self.stats.count);
        Some((inputs_left as f64 / self.stats.rate_10s).ceil() as u64)
    }
}

/// A node that makes no progress on a job. The JSON field names are part of `status --json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Straggler {
    /// The node's name.
    pub name: NodeId,
    /// The seconds since the node's task was assigned; 0 if it has no task.
    pub seconds: u64,
    /// The cause, as the rest of a sentence that starts with the node's name: "waits for files …".
    #[serde(rename = "why")]
    pub reason: String,
}
