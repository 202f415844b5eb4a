//! Jobs and published networks: a deterministic state machine on the replicated log.
//!
//! Decides: which network a name means, which rows a job has, and in which order they were
//! committed. Each input gets exactly one row (P7), because a row counts only for an input
//! without one. Leaves to others: what runs where (the leader's volatile
//! [`Scheduler`](crate::Scheduler)), which inputs a data set has, and storing `JOB.csv`.
//!
//! Memory of an unfinished job: 72 bytes for each input, shared by all jobs over the same
//! files, and 16 bytes for each row. An ended job keeps neither.
//!
//! Every member calls the methods that change the state from log entries, in log order.

mod snapshot;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use dlc_protocol::client::{JobInfo, JobStats, JobStatus, Refusal, Row};
use dlc_protocol::scheduler::{Accuracy, FinishedTask, JobControl, Model, Wanted};
use dlc_protocol::types::{Blob, BlobId, JobId, NodeId, RecentRate, WallTime};
use serde::{Deserialize, Serialize};

use crate::rows::Rows;
use crate::timing::Timing;

/// Maximum number of inputs of one job. Larger data sets are refused.
pub const INPUTS_MAX: usize = 1_000_000;
/// Largest batch. The coordinator refuses a larger one; here it is cut.
pub const BATCH_MAX: u32 = 1_024;
/// Largest weight. The coordinator refuses a larger one; here it is cut.
pub const WEIGHT_MAX: u32 = 1_000;
/// Maximum number of unfinished jobs. `node::state` refuses to start more.
pub const UNFINISHED_MAX: usize = 1_000;
/// Maximum number of inputs of all unfinished jobs together: 320 MB of rows.
pub const UNFINISHED_INPUTS_MAX: u64 = 20_000_000;
/// Maximum number of ended jobs that are remembered. The oldest is forgotten, but its result file stays in
/// SDFS.
pub const HISTORY_MAX: usize = 1_000;
/// Maximum number of names of published networks. Publishing under a further name is refused.
pub const MODELS_MAX: usize = 1_000;

/// The newest publication under a name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Published {
    pub model: Model,
    /// Number of earlier publications under this name.
    pub version: u64,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Job {
    pub id: JobId,
    /// The network, as it was published when the job was submitted.
    pub model: Model,
    /// Data set pattern, as the user typed it.
    pub dataset: String,
    /// Maximum number of inputs in one task, at least 1.
    pub batch: u32,
    /// Share relative to other jobs, at least 1.
    pub weight: u32,
    /// When the job was submitted, by that leader's wall clock.
    pub submitted: WallTime,
    /// When the result file was committed.
    pub completed: Option<WallTime>,
    /// How many answers are right. Set once the job has ended, if its data set has labels.
    pub accuracy: Option<Accuracy>,
    /// What the rows of the job are.
    pub wanted: Wanted,
    /// Whether a client waits for the rows. Such a job has inputs of its own and no result file. It is
    /// forgotten when its client cancels it or is gone.
    pub is_attended: bool,
    pub paused: bool,
    /// A cancelled job gets no further rows.
    pub cancelled: bool,
    /// What to classify, in natural order of the names; empty once the job has ended. All jobs
    /// over the same files share one list, so a snapshot stores the lists separately.
    #[serde(skip)]
    pub inputs: Arc<[Blob]>,
    /// Number of inputs.
    pub total: u64,
    /// Empty once the job has ended, because the result file has the rows then.
    rows: Rows,
    /// Number of inputs that have a row, error rows included.
    pub counted: u64,
    /// Number of error rows.
    pub errors: u64,
    /// [`Jobs::uptime`] at its submission, and at its newest row.
    began: Duration,
    last_row: Duration,
    timing: Timing,
    recent: RecentRate,
}

impl Job {
    /// Whether `input` is one of the job's inputs and has a row.
    pub fn has_row(&self, input: u32) -> bool {
        self.rows.has(input)
    }

    pub fn rows_complete(&self) -> bool {
        self.counted == self.total
    }

    /// Whether the job gets no more rows: all are there, or it was cancelled.
    pub fn is_final(&self) -> bool {
        self.cancelled || self.rows_complete()
    }

    /// `started` says whether the leader has handed out a task of the job. The log does not
    /// know that before the first row.
    pub fn status(&self, started: bool) -> JobStatus {
        if self.cancelled {
            JobStatus::Cancelled
        } else if self.completed.is_some() {
            JobStatus::Completed
        } else if self.paused {
            JobStatus::Paused
        } else if started || self.counted > 0 {
            JobStatus::InProgress
        } else {
            JobStatus::Queued
        }
    }

    /// Takes the rows of inputs that have none, and returns how many there were.
    fn finish(&mut self, task: &FinishedTask, uptime: Duration) -> u64 {
        if self.cancelled {
            return 0;
        }
        let mut new = 0;
        for (input, outcome) in &task.rows {
            if self.rows.fill(*input, outcome) {
                self.errors += u64::from(outcome.label().is_err());
                new += 1;
            }
        }
        self.counted += new;
        if new > 0 {
            self.last_row = uptime;
            self.timing.add(task.elapsed, new);
            self.recent.add(uptime.as_millis() as u64, new);
        }
        new
    }

    fn row(&self, input: u32) -> Option<Row> {
        let outcome = self.rows.get(input)?;
        let file = self.inputs[input as usize].name.clone();
        Some(Row { file, outcome })
    }

    /// How long the job has run until `uptime`, or until the last row of a job that gets no more.
    pub fn lasted(&self, uptime: Duration) -> Duration {
        let until = if self.is_final() { self.last_row } else { uptime };
        until.saturating_sub(self.began)
    }

    /// Statistics at `uptime`. `assigned` are the nodes that got a task of the job in the last 10 s. They are
    /// left out once the job gets no more rows.
    pub fn stats(&self, uptime: Duration, assigned: Vec<NodeId>) -> JobStats {
        let millis = |time: Duration| time.as_millis() as u64;
        let lasted = millis(self.lasted(uptime)).max(1);
        JobStats {
            job: self.id,
            count: self.counted,
            total: self.total,
            served: self.counted,
            errors: self.errors,
            mean: self.timing.mean(),
            std: self.timing.std(),
            p25: self.timing.percentile(25),
            p75: self.timing.percentile(75),
            p99: self.timing.percentile(99),
            rate_10s: self.recent.rate(millis(self.began), millis(uptime)),
            rate_total: self.counted as f64 * 1_000.0 / lasted as f64,
            assigned_nodes: if self.is_final() { Vec::new() } else { assigned },
        }
    }

    /// Queries per second in the 10 s before `uptime`, leaving out everything before `since`.
    pub(super) fn rate_since(&self, since: Duration, uptime: Duration) -> f64 {
        // The bucket that contains `since` may also contain earlier queries.
        let bucket = since.max(self.began).as_millis() as u64 / RecentRate::BUCKET;
        self.recent.rate((bucket + 1) * RecentRate::BUCKET, uptime.as_millis() as u64)
    }

    /// The rows so far, in the order of the inputs.
    pub fn rows(&self) -> impl Iterator<Item = Row> {
        (0..self.inputs.len() as u32).filter_map(|input| self.row(input))
    }

    /// The result file: a header, then the rows.
    pub fn csv(&self) -> Vec<u8> {
        let mut text = String::from(Row::CSV_HEADER);
        self.rows().for_each(|row| text.push_str(&row.to_csv()));
        text.into_bytes()
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Jobs {
    /// How long the cluster has run, by the monotonic clocks of its leaders. Rates use it, because wall clocks may
    /// differ or be corrected.
    pub uptime: Duration,
    models: BTreeMap<String, Published>,
    /// The last [`MODELS_MAX`] names that were removed and not published again, oldest first.
    removed_models: Vec<String>,
    jobs: BTreeMap<JobId, Job>,
    unfinished: BTreeSet<JobId>,
    /// Ended jobs, in the order in which they ended.
    history: VecDeque<JobId>,
    next: u64,
    revision: u64,
}

impl Jobs {
    /// Grows with every change, so that the scheduler sees whether there is anything new.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Publishes `model` under its name and returns its version. Returns `None`, and changes
    /// nothing, if [`MODELS_MAX`] other names are published.
    pub fn publish(&mut self, model: Model) -> Option<u64> {
        let known = self.models.get(&model.name);
        if known.is_none() && self.models.len() >= MODELS_MAX {
            return None;
        }
        let version = known.map_or(0, |published| published.version + 1);
        self.revision += 1;
        self.removed_models.retain(|name| *name != model.name);
        let published = Published { model, version };
        self.models.insert(published.model.name.clone(), published);
        Some(version)
    }

    /// Removes a network, and returns whether there was one. Jobs that use it go on.
    pub fn remove(&mut self, name: &str) -> bool {
        if self.models.remove(name).is_none() {
            return false;
        }
        self.revision += 1;
        if self.removed_models.len() == MODELS_MAX {
            self.removed_models.remove(0);
        }
        self.removed_models.push(name.into());
        true
    }

    /// Names that clients must not publish on first use from a stale local copy.
    pub fn removed_models(&self) -> &[String] {
        &self.removed_models
    }

    pub fn model(&self, name: &str) -> Option<&Published> {
        self.models.get(name)
    }

    pub fn models(&self) -> impl Iterator<Item = &Published> {
        self.models.values()
    }

    /// The blobs of all networks that may have to be loaded: the published ones, and those of unfinished jobs.
    pub fn model_blobs(&self) -> BTreeSet<BlobId> {
        let published = self.models.values().map(|published| &published.model);
        let models = published.chain(self.unfinished().map(|job| &job.model));
        models.flat_map(|model| [model.manifest.1, model.weights.1]).collect()
    }

    /// Numbers the next job above `job`, of which only the result file is left.
    pub fn skip(&mut self, job: JobId) {
        self.next = self.next.max(job.0.saturating_add(1));
    }

    /// Starts a job over `inputs`, which must be in natural order of their names.
    pub fn submit(
        &mut self,
        model: &Model,
        dataset: &str,
        batch: u32,
        weight: u32,
        at: WallTime,
        inputs: Arc<[Blob]>,
    ) -> JobId {
        let id = JobId(self.next);
        self.next += 1;
        self.revision += 1;
        let job = Job {
            id,
            model: model.clone(),
            dataset: dataset.into(),
            batch: batch.clamp(1, BATCH_MAX),
            weight: weight.clamp(1, WEIGHT_MAX),
            submitted: at,
            completed: None,
            accuracy: None,
            wanted: Wanted::Label,
            is_attended: false,
            paused: false,
            cancelled: false,
            rows: Rows::new(inputs.len()),
            total: inputs.len() as u64,
            inputs,
            counted: 0,
            errors: 0,
            began: self.uptime,
            last_row: self.uptime,
            timing: Timing::default(),
            recent: RecentRate::default(),
        };
        self.jobs.insert(id, job);
        self.unfinished.insert(id);
        id
    }

    /// A client waits for the rows of `job`.
    pub fn attend(&mut self, job: JobId, wanted: Wanted) {
        if let Some(job) = self.jobs.get_mut(&job) {
            (job.is_attended, job.wanted) = (true, wanted);
        }
    }

    /// The input list of an unfinished job over exactly these blobs. A new job over them shares
    /// it.
    pub fn shared_inputs(&self, blobs: &[BlobId]) -> Option<Arc<[Blob]>> {
        let same = |job: &&Job| {
            let own = job.inputs.iter().map(|input| &input.id);
            job.inputs.len() == blobs.len() && own.eq(blobs)
        };
        let found = self.unfinished().find(same);
        found.map(|job| Arc::clone(&job.inputs))
    }

    /// Takes a task's rows, and returns how many inputs got their row from it. Rows of unknown
    /// jobs, of unknown inputs, and of inputs that have a row do not count.
    pub fn finish(&mut self, task: &FinishedTask) -> u64 {
        let new = match self.jobs.get_mut(&task.job) {
            Some(job) => job.finish(task, self.uptime),
            None => 0,
        };
        self.revision += u64::from(new > 0);
        new
    }

    /// Pauses, resumes, cancels or reweights `job`. Returns its status, as [`Job::status`]
    /// gives it for a job that has not started. A repetition changes nothing. Fails if the job
    /// does not exist or gets no more rows.
    pub fn control(&mut self, job: JobId, control: JobControl) -> Result<JobStatus, Refusal> {
        let found = self.jobs.get_mut(&job).ok_or(Refusal::UnknownJob(job))?;
        let is_over = found.cancelled || (found.rows_complete() && !found.is_attended);
        let again = found.cancelled && control == JobControl::Cancel;
        if is_over && !again {
            return Err(Refusal::JobEnded(job));
        }
        match control {
            JobControl::Pause => found.paused = true,
            JobControl::Resume => found.paused = false,
            JobControl::Cancel => found.cancelled = true,
            JobControl::Weight(weight) => found.weight = weight.clamp(1, WEIGHT_MAX),
        }
        self.revision += 1;
        Ok(found.status(false))
    }

    /// The result file of `job` is committed, so the job has ended. Returns whether that is
    /// new. Beyond [`HISTORY_MAX`] ended jobs, the one that ended first is forgotten.
    pub fn complete(&mut self, job: JobId, at: WallTime, accuracy: Option<Accuracy>) -> bool {
        let Some(found) = self.jobs.get_mut(&job) else {
            return false;
        };
        if found.completed.is_some() || !found.is_final() {
            return false;
        }
        found.completed = Some(at);
        found.accuracy = accuracy;
        self.unfinished.remove(&job);
        self.revision += 1;
        if found.is_attended {
            self.jobs.remove(&job);
            return true;
        }
        // The result file has the inputs and the rows, so history need not keep them.
        (found.inputs, found.rows) = (Arc::default(), Rows::default());
        self.history.push_back(job);
        if self.history.len() > HISTORY_MAX
            && let Some(oldest) = self.history.pop_front()
        {
            self.jobs.remove(&oldest);
        }
        true
    }

    pub fn job(&self, job: JobId) -> Option<&Job> {
        self.jobs.get(&job)
    }

    pub fn jobs(&self) -> impl Iterator<Item = &Job> {
        self.jobs.values()
    }

    /// The jobs that have not ended, by number.
    pub fn unfinished(&self) -> impl Iterator<Item = &Job> {
        self.unfinished.iter().filter_map(|id| self.jobs.get(id))
    }

    /// Whether a job of `count` inputs may start. Attended jobs have these limits for themselves, so that a long queue keeps no
    /// photograph out.
    pub fn has_room(&self, is_attended: bool, count: u64) -> bool {
        let others = || self.unfinished().filter(|job| job.is_attended == is_attended);
        others().count() < UNFINISHED_MAX
            && others().map(|job| job.total).sum::<u64>() + count <= UNFINISHED_INPUTS_MAX
    }

    /// The rows of `job_info`; `started` as in [`Job::status`].
    pub fn infos(&self, started: &dyn Fn(JobId) -> bool) -> Vec<JobInfo> {
        let info = |job: &Job| JobInfo {
            job: job.id,
            model: job.model.name.clone(),
            digest: job.model.digest,
            status: job.status(started(job.id)),
            batch: job.batch,
            weight: job.weight,
            dataset: job.dataset.clone(),
            accuracy: job.accuracy,
        };
        self.jobs.values().map(info).collect()
    }

    /// The rows of the inputs `from .. from + count`, in that order. Inputs without a row are
    /// left out, and so are all rows of an ended job.
    pub fn rows(&self, job: JobId, from: u32, count: u32) -> Option<Vec<Row>> {
        let job = self.jobs.get(&job)?;
        let until = from.saturating_add(count).min(job.inputs.len() as u32);
        Some((from..until).filter_map(|input| job.row(input)).collect())
    }

    /// The newest `count` rows, in the order in which they were committed. Once all rows are
    /// there, the last `count` rows of the result file; none once the job has ended.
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

    /// The blobs that must outlive the deletion of their files because `job` reads them: its
    /// inputs, until it has ended. Empty if another unfinished job shares its input list and
    /// keeps them.
    pub fn pinned_blobs(&self, job: JobId) -> impl Iterator<Item = BlobId> {
        let pinning = self.jobs.get(&job).filter(|job| job.completed.is_none());
        let pinning = pinning.filter(|job| self.sharing_jobs(&job.inputs) == 1);
        let inputs = pinning.into_iter().flat_map(|job| job.inputs.iter());
        inputs.map(|input| input.id)
    }

    /// How many unfinished jobs share this list.
    fn sharing_jobs(&self, inputs: &Arc<[Blob]>) -> usize {
        let reads = |job: &&Job| Arc::ptr_eq(&job.inputs, inputs);
        self.unfinished().filter(reads).count()
    }
}
