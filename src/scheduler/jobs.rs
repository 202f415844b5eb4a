//! Jobs and published models: a deterministic state machine driven by the Raft log.
//!
//! It maps names to models, and records each job's rows in commit order. Only the first row of an
//! input counts, so each input gets exactly one (guarantee P7). Every member calls the mutating
//! methods in log order. The leader's volatile [`Scheduler`](crate::Scheduler) assigns the tasks,
//! and the caller resolves datasets and stores `JOB.csv`.
//!
//! An unfinished job uses 88 bytes per input, shared by all jobs over the same files, and 16 bytes
//! per row. Both are freed when the job ends. An ephemeral job has neither: it records only how
//! many inputs exist, and the ranges of those whose rows were delivered.

mod snapshot;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use dlc_protocol::client::{JobInfo, JobStats, JobStatus, Refusal, Row};
use dlc_protocol::failpoints::Failpoint;
use dlc_protocol::scheduler::{
    Accuracy, FinishedTask, InputRef, JobControl, JobGroup, LoggedRow, Model, OutputKind,
};
use dlc_protocol::staging::StagedId;
use dlc_protocol::types::{
    Blob, BlobId, JobId, ModelName, NodeId, ServerId, SlidingWindowRate, WallTime,
};
use dlc_protocol::{failpoints, result_csv};
use rangemap::RangeSet;
use serde::{Deserialize, Serialize};

use crate::latency::LatencyHistogram;
use crate::rows::Rows;

/// Maximum number of inputs per job. Larger datasets are refused.
pub const INPUTS_MAX: usize = 1_000_000;
/// Maximum batch size. The coordinator refuses larger values, and this module clamps them.
pub const BATCH_MAX: u32 = 1_024;
/// Maximum weight. The coordinator refuses larger values, and this module clamps them.
pub const WEIGHT_MAX: u32 = 1_000;
/// Maximum number of unfinished jobs. See [`Jobs::has_room`].
pub const UNFINISHED_MAX: usize = 1_000;
/// Maximum total number of inputs of all unfinished jobs, which bounds their rows to 320 MB.
pub const UNFINISHED_INPUTS_MAX: u64 = 20_000_000;
/// Maximum number of ended jobs in the history. The oldest is evicted, but its result file stays in
/// SDFS.
pub(crate) const HISTORY_MAX: usize = 1_000;
/// Maximum number of published model names. Publishing under a new name is then refused.
pub const MODELS_MAX: usize = 1_000;

/// The newest model published under a name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModelVersion {
    /// The model's files, digest and metadata.
    pub model: Model,
    /// Number of earlier publications under this name.
    pub version: u64,
}

/// How a job delivers its rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobKind {
    /// In a result file, with one label per input.
    Batch,
    /// Directly to its client. See [`Job::is_ephemeral`].
    Ephemeral(OutputKind),
}

impl JobKind {
    fn is_ephemeral(self) -> bool {
        matches!(self, JobKind::Ephemeral(_))
    }

    fn output_kind(self) -> OutputKind {
        match self {
            JobKind::Batch => OutputKind::Label,
            JobKind::Ephemeral(output_kind) => output_kind,
        }
    }
}

/// The parameters of a new job. See the fields of [`Job`] for details.
#[derive(Clone, Debug)]
pub struct Submission {
    /// How it delivers its rows.
    pub kind: JobKind,
    /// The model to run.
    pub model: Model,
    /// The dataset pattern, or the title of an ephemeral job.
    pub dataset: String,
    /// The larger run that the job is part of, if any.
    pub group: Option<JobGroup>,
    /// The number of inputs that a client expects to supply.
    pub expected_inputs: u32,
    /// The batch size, unless the scheduler chooses it.
    pub batch: Option<u32>,
    /// The fair-share weight.
    pub weight: u32,
    /// The submission time.
    pub at: WallTime,
    /// The inputs, in natural order of their names.
    pub inputs: Arc<[Blob]>,
}

impl Submission {
    /// Describes a batch job with batch size 1 and weight 1, without a dataset pattern or a time.
    pub fn new(model: Model, inputs: Arc<[Blob]>) -> Submission {
        Submission {
            kind: JobKind::Batch,
            model,
            dataset: String::new(),
            group: None,
            expected_inputs: 0,
            batch: Some(1),
            weight: 1,
            at: WallTime(0),
            inputs,
        }
    }
}

/// The replicated state of one inference job.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Job {
    /// The job's id. Ids increase in order of submission.
    pub id: JobId,
    /// The model version that was published when the job was submitted.
    pub model: Model,
    /// The dataset pattern, as the user typed it.
    pub dataset: String,
    /// The larger run that the job is part of, if any.
    pub(crate) group: Option<JobGroup>,
    /// Maximum number of inputs in one task, at least 1. If `None`, the scheduler chooses.
    pub(crate) batch: Option<u32>,
    /// The job's share of the cluster relative to other jobs, at least 1.
    pub(crate) weight: u32,
    /// When the job was submitted, by that leader's wall clock.
    pub submitted: WallTime,
    /// When the result file was committed.
    pub completed: Option<WallTime>,
    /// Set when the job ends, if its dataset has labels.
    pub(crate) accuracy: Option<Accuracy>,
    /// The kind of output in the job's rows.
    pub(crate) output_kind: OutputKind,
    /// Whether a client holds a lease on the job, supplies its inputs and takes its rows. An
    /// ephemeral job has no result file. It is removed when its client releases it or disappears.
    pub is_ephemeral: bool,
    /// The node that holds the inputs of an ephemeral job, once there are any.
    pub holder: Option<ServerId>,
    /// The number of inputs that the client of an ephemeral job expects to supply.
    expected_inputs: u32,
    /// Whether a user has paused the job. Rows of running tasks still count.
    pub(crate) paused: bool,
    /// Whether the job was cancelled. It then accepts no further rows.
    pub cancelled: bool,
    /// The files in natural order of their names; empty once the job has ended. Jobs over the
    /// same files share one list, so snapshots store the lists separately.
    #[serde(skip)]
    pub inputs: Arc<[Blob]>,
    /// Number of inputs. It grows while an ephemeral job runs.
    pub total: u64,
    /// The inputs that have a row, logged or delivered. Empty once the job has ended.
    done: RangeSet<u32>,
    /// The logged rows. Empty once the job has ended, because they are then in the result file.
    pub(crate) rows: Rows,
    /// Number of inputs that have a row, error rows included.
    pub row_count: u64,
    /// Number of error rows.
    pub(crate) errors: u64,
    /// [`Jobs::uptime`] at submission.
    submitted_uptime: Duration,
    /// [`Jobs::uptime`] at the newest row.
    last_row_uptime: Duration,
    latency: LatencyHistogram,
    throughput: SlidingWindowRate,
}

impl Job {
    /// Returns whether the input with this index exists and has a row.
    pub fn has_row(&self, input: u32) -> bool {
        self.done.contains(&input)
    }

    /// Returns the content of an input.
    ///
    /// # Panics
    /// If a job over files has no such input.
    pub(crate) fn input(&self, index: u32) -> InputRef {
        if self.is_ephemeral {
            InputRef::Staged(StagedId { job: self.id, index })
        } else {
            InputRef::Stored(self.inputs[index as usize].clone())
        }
    }

    /// Returns whether every input has a row, and no more can come.
    pub(crate) fn rows_complete(&self) -> bool {
        self.row_count == self.total && !self.is_ephemeral
    }

    /// Returns whether the job accepts no more rows, because it is complete or was cancelled.
    pub fn is_final(&self) -> bool {
        self.cancelled || self.rows_complete()
    }

    /// Returns the job's status.
    ///
    /// `started` says whether the leader has assigned a task of the job, which the log does not
    /// show before the first row.
    pub fn status(&self, started: bool) -> JobStatus {
        if self.cancelled {
            JobStatus::Cancelled
        } else if self.completed.is_some() {
            JobStatus::Completed
        } else if self.paused {
            JobStatus::Paused
        } else if started || self.row_count > 0 {
            JobStatus::InProgress
        } else {
            JobStatus::Queued
        }
    }

    /// Records the rows of inputs that have none yet, and returns their number.
    fn record_rows(&mut self, task: &FinishedTask, uptime: Duration) -> u64 {
        if self.cancelled || self.completed.is_some() {
            return 0;
        }
        let mut added = 0;
        for (input, row) in &task.rows {
            let is_repeated = self.has_row(*input) && !failpoints::is_active(Failpoint::RowTwice);
            if is_repeated || u64::from(*input) >= self.total {
                continue;
            }
            self.done.insert(*input..*input + 1);
            self.rows.fill(*input, row);
            let is_error =
                matches!(row, LoggedRow::Error(_) | LoggedRow::Delivered { is_error: true });
            self.errors += u64::from(is_error);
            added += 1;
        }
        self.row_count += added;
        if added > 0 {
            self.last_row_uptime = uptime;
            self.latency.add(task.elapsed, added);
            self.throughput.add(uptime.as_millis() as u64, added);
        }
        added
    }

    fn row(&self, input: u32) -> Option<Row> {
        let outcome = self.rows.get(input)?;
        let file = self.inputs[input as usize].name.clone();
        Some(Row { file, outcome })
    }

    /// Returns the job's run time up to `uptime`, or up to its last row if the job is final.
    pub(crate) fn run_time(&self, uptime: Duration) -> Duration {
        let until = if self.is_final() { self.last_row_uptime } else { uptime };
        until.saturating_sub(self.submitted_uptime)
    }

    /// Returns the job's statistics at `uptime`.
    ///
    /// `assigned` lists the nodes that were assigned a task of the job in the last 10 s. They are
    /// omitted once the job is final.
    pub(crate) fn stats(&self, uptime: Duration, assigned: Vec<NodeId>) -> JobStats {
        let millis = |time: Duration| time.as_millis() as u64;
        let run_time = millis(self.run_time(uptime)).max(1);
        JobStats {
            job: self.id,
            count: self.row_count,
            total: self.total.max(self.expected_inputs.into()),
            served: self.row_count,
            errors: self.errors,
            mean: self.latency.mean(),
            std: self.latency.std(),
            p25: self.latency.percentile(25),
            p75: self.latency.percentile(75),
            p99: self.latency.percentile(99),
            rate_10s: self.throughput.rate(millis(self.submitted_uptime), millis(uptime)),
            rate_total: self.row_count as f64 * 1_000.0 / run_time as f64,
            assigned_nodes: if self.is_final() { Vec::new() } else { assigned },
        }
    }

    /// Returns the queries per second in the 10 s before `uptime`, excluding those before `since`.
    pub(super) fn rate_since(&self, since: Duration, uptime: Duration) -> f64 {
        // The bucket that contains `since` may also contain earlier queries.
        let bucket =
            since.max(self.submitted_uptime).as_millis() as u64 / SlidingWindowRate::BUCKET_MS;
        self.throughput.rate((bucket + 1) * SlidingWindowRate::BUCKET_MS, uptime.as_millis() as u64)
    }

    /// Iterates over the rows so far, in input order.
    pub fn rows(&self) -> impl Iterator<Item = Row> {
        (0..self.inputs.len() as u32).filter_map(|input| self.row(input))
    }

    /// Renders the result file: a CSV header, then the rows.
    pub fn to_csv(&self) -> Vec<u8> {
        let mut text = String::from(result_csv::HEADER);
        self.rows().for_each(|row| text.push_str(&result_csv::format_row(&row)));
        text.into_bytes()
    }
}

/// All jobs and published models. Applying the same log always yields the same state.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Jobs {
    /// The cluster's run time, accumulated from the monotonic clocks of its leaders. Rates are
    /// based on it because wall clocks may be skewed or stepped.
    pub uptime: Duration,
    models: BTreeMap<ModelName, ModelVersion>,
    /// The last [`MODELS_MAX`] names that were removed and not published again, oldest first.
    removed_models: Vec<ModelName>,
    jobs: BTreeMap<JobId, Job>,
    unfinished: BTreeSet<JobId>,
    /// Ended jobs, in the order in which they ended.
    history: VecDeque<JobId>,
    next_id: u64,
    revision: u64,
}

impl Jobs {
    /// Returns a counter that increases with every change.
    pub(crate) fn revision(&self) -> u64 {
        self.revision
    }

    /// Publishes `model` under its name and returns its version. Returns `None`, and changes
    /// nothing, if [`MODELS_MAX`] other names are published.
    pub fn publish(&mut self, model: Model) -> Option<u64> {
        let previous = self.models.get(&model.name);
        if previous.is_none() && self.models.len() >= MODELS_MAX {
            return None;
        }
        let version = previous.map_or(0, |published| published.version + 1);
        self.revision += 1;
        self.removed_models.retain(|name| *name != model.name);
        let published = ModelVersion { model, version };
        self.models.insert(published.model.name.clone(), published);
        Some(version)
    }

    /// Unpublishes a model, and returns whether it existed. Jobs that use it continue.
    pub fn remove_model(&mut self, name: &ModelName) -> bool {
        if self.models.remove(name).is_none() {
            return false;
        }
        self.revision += 1;
        if self.removed_models.len() == MODELS_MAX {
            self.removed_models.remove(0);
        }
        self.removed_models.push(name.clone());
        true
    }

    /// Returns the names of removed models, which clients must not republish on first use from a
    /// stale local file.
    pub fn removed_models(&self) -> &[ModelName] {
        &self.removed_models
    }

    /// Returns the model published as `name`.
    pub fn model(&self, name: &ModelName) -> Option<&ModelVersion> {
        self.models.get(name)
    }

    /// Iterates over the published models in order of name.
    pub fn models(&self) -> impl Iterator<Item = &ModelVersion> {
        self.models.values()
    }

    /// Returns the blobs of all models that a node may have to load: the published ones, and those
    /// of unfinished jobs.
    pub fn model_blobs(&self) -> BTreeSet<BlobId> {
        let published = self.models.values().map(|published| &published.model);
        let models = published.chain(self.unfinished().map(|job| &job.model));
        models.flat_map(|model| [model.manifest.blob, model.weights.blob]).collect()
    }

    /// Ensures that new ids are greater than `job`, of which only the result file remains.
    pub fn reserve_id(&mut self, job: JobId) {
        self.next_id = self.next_id.max(job.0.saturating_add(1));
    }

    /// Starts a job, and returns its id.
    pub fn submit(&mut self, submission: Submission) -> JobId {
        let Submission { kind, model, dataset, group, expected_inputs, batch, weight, at, inputs } =
            submission;
        let id = JobId(self.next_id);
        self.next_id += 1;
        self.revision += 1;
        let job = Job {
            id,
            model,
            dataset,
            group,
            batch: batch.map(|batch| batch.clamp(1, BATCH_MAX)),
            weight: weight.clamp(1, WEIGHT_MAX),
            submitted: at,
            completed: None,
            accuracy: None,
            output_kind: kind.output_kind(),
            is_ephemeral: kind.is_ephemeral(),
            holder: None,
            expected_inputs,
            paused: false,
            cancelled: false,
            done: RangeSet::new(),
            rows: Rows::new(inputs.len()),
            total: inputs.len() as u64,
            inputs,
            row_count: 0,
            errors: 0,
            submitted_uptime: self.uptime,
            last_row_uptime: self.uptime,
            latency: LatencyHistogram::default(),
            throughput: SlidingWindowRate::default(),
        };
        self.jobs.insert(id, job);
        self.unfinished.insert(id);
        id
    }

    /// Raises the number of inputs of an ephemeral job to `total`. Does nothing if another node
    /// than `holder` has its earlier inputs.
    pub fn add_inputs(&mut self, job: JobId, holder: &ServerId, total: u32) {
        if let Some(job) = self.jobs.get_mut(&job).filter(|job| job.is_ephemeral)
            && job.holder.get_or_insert_with(|| holder.clone()) == holder
        {
            job.total = job.total.max(total.into());
            self.revision += 1;
        }
    }

    /// Returns whether `job` was cancelled or has ended, as opposed to running or not yet known.
    pub fn is_over(&self, job: JobId) -> bool {
        job.0 < self.next_id && self.jobs.get(&job).is_none_or(Job::is_final)
    }

    /// Returns the input list of an unfinished job over exactly these blobs, for a new job to
    /// share.
    pub fn shared_inputs(&self, blobs: &[BlobId]) -> Option<Arc<[Blob]>> {
        let same = |job: &&Job| {
            let own = job.inputs.iter().map(|input| &input.id);
            job.inputs.len() == blobs.len() && own.eq(blobs)
        };
        let found = self.unfinished().find(same);
        found.map(|job| Arc::clone(&job.inputs))
    }

    /// Records a task's rows, and returns how many were new. Rows of unknown jobs, of unknown
    /// inputs, and of inputs that already have a row are ignored.
    pub fn record_rows(&mut self, task: &FinishedTask) -> u64 {
        let added = match self.jobs.get_mut(&task.job) {
            Some(job) => job.record_rows(task, self.uptime),
            None => 0,
        };
        self.revision += u64::from(added > 0);
        added
    }

    /// Pauses, resumes, cancels or reweights `job`. Idempotent.
    ///
    /// Returns the new [`Job::status`], assuming that no task has been assigned.
    ///
    /// # Errors
    ///
    /// - [`Refusal::UnknownJob`] if the job does not exist.
    /// - [`Refusal::JobEnded`] if the job was cancelled, or has all its rows.
    ///   Cancelling twice is not an error.
    pub fn control(&mut self, job: JobId, control: JobControl) -> Result<JobStatus, Refusal> {
        let record = self.jobs.get_mut(&job).ok_or(Refusal::UnknownJob(job))?;
        let is_repeated_cancel = record.cancelled && control == JobControl::Cancel;
        if record.is_final() && !is_repeated_cancel {
            return Err(Refusal::JobEnded(job));
        }
        match control {
            JobControl::Pause => record.paused = true,
            JobControl::Resume => record.paused = false,
            JobControl::Cancel => record.cancelled = true,
            JobControl::Weight(weight) => record.weight = weight.clamp(1, WEIGHT_MAX),
        }
        self.revision += 1;
        Ok(record.status(false))
    }

    /// Ends `job` after its result file was committed. Returns `false` if the job is unknown, is
    /// not final, or has already ended.
    ///
    /// If the history then exceeds [`HISTORY_MAX`] jobs, the one that ended first is evicted.
    pub fn complete(&mut self, job: JobId, at: WallTime, accuracy: Option<Accuracy>) -> bool {
        let Some(record) = self.jobs.get_mut(&job) else {
            return false;
        };
        if record.completed.is_some() || !record.is_final() {
            return false;
        }
        record.completed = Some(at);
        record.accuracy = accuracy;
        self.unfinished.remove(&job);
        self.revision += 1;
        if record.is_ephemeral {
            self.jobs.remove(&job);
            return true;
        }
        // The inputs and rows are in the result file, so the history need not keep them.
        record.inputs = Arc::default();
        record.done.clear();
        record.rows = Rows::default();
        self.history.push_back(job);
        if self.history.len() > HISTORY_MAX
            && let Some(oldest) = self.history.pop_front()
        {
            self.jobs.remove(&oldest);
        }
        true
    }

    /// Returns an unfinished job, or an ended one that is still in the history.
    pub fn job(&self, job: JobId) -> Option<&Job> {
        self.jobs.get(&job)
    }

    /// Iterates over the unfinished jobs and the history, in order of id.
    pub fn jobs(&self) -> impl Iterator<Item = &Job> {
        self.jobs.values()
    }

    /// Iterates over the jobs that have not ended, in order of id.
    pub fn unfinished(&self) -> impl Iterator<Item = &Job> {
        self.unfinished.iter().filter_map(|id| self.jobs.get(id))
    }

    /// Admission control: returns whether a job over `count` files may start.
    ///
    /// The limits apply separately to ephemeral jobs, so that a long batch queue cannot lock out
    /// interactive requests.
    pub fn has_room(&self, kind: JobKind, count: u64) -> bool {
        let others = || self.unfinished().filter(|job| job.is_ephemeral == kind.is_ephemeral());
        others().count() < UNFINISHED_MAX
            && others().map(|job| job.inputs.len() as u64).sum::<u64>() + count
                <= UNFINISHED_INPUTS_MAX
    }

    /// Returns the rows of `job_info`. See [`Job::status`] for `started`. `automatic_batch` is
    /// shown for the jobs whose batch size the scheduler chooses.
    pub fn infos(&self, started: &dyn Fn(JobId) -> bool, automatic_batch: u32) -> Vec<JobInfo> {
        let info = |job: &Job| JobInfo {
            job: job.id,
            model: job.model.name.clone(),
            digest: job.model.digest,
            status: job.status(started(job.id)),
            batch: job.batch.unwrap_or(automatic_batch),
            weight: job.weight,
            dataset: job.dataset.clone(),
            group: job.group,
            accuracy: job.accuracy,
        };
        self.jobs.values().map(info).collect()
    }

    /// Returns the rows of the inputs `from..from + count` in order, or `None` for an unknown job.
    ///
    /// Inputs without a row are omitted. An ended job has no rows.
    pub fn rows(&self, job: JobId, from: u32, count: u32) -> Option<Vec<Row>> {
        let job = self.jobs.get(&job)?;
        let until = from.saturating_add(count).min(job.inputs.len() as u32);
        Some((from..until).filter_map(|input| job.row(input)).collect())
    }

    /// Returns the newest `count` rows in commit order, or `None` for an unknown job.
    ///
    /// Once every input has a row, these are the last rows of the result file instead. An ended job
    /// has no rows.
    pub fn tail(&self, job: JobId, count: u32) -> Option<Vec<Row>> {
        let job = self.jobs.get(&job)?;
        if job.rows_complete() {
            let inputs = job.inputs.len() as u32;
            let last = inputs.saturating_sub(count)..inputs;
            return Some(last.filter_map(|input| job.row(input)).collect());
        }
        let newest = job.rows.newest(count as usize);
        Some(newest.filter_map(|input| job.row(input)).collect())
    }

    /// Iterates over the blobs that only `job` keeps pinned, which are its inputs until it ends.
    ///
    /// Yields nothing if another unfinished job shares the input list, and with it the pins.
    pub fn pinned_blobs(&self, job: JobId) -> impl Iterator<Item = BlobId> {
        let pinning = self.jobs.get(&job).filter(|job| job.completed.is_none());
        let pinning = pinning.filter(|job| self.sharing_jobs(&job.inputs) == 1);
        let inputs = pinning.into_iter().flat_map(|job| job.inputs.iter());
        inputs.map(|input| input.id)
    }

    /// Returns the number of unfinished jobs that share this list.
    fn sharing_jobs(&self, inputs: &Arc<[Blob]>) -> usize {
        let reads = |job: &&Job| Arc::ptr_eq(&job.inputs, inputs);
        self.unfinished().filter(reads).count()
    }
}
