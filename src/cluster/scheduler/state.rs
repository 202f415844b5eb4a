//! Jobs and published models: a deterministic state machine driven by the Raft log.
//!
//! It maps names to models, and records which inputs of each job have a row. Only the first row of
//! an input counts, so each input gets exactly one (guarantee P7). Every member calls the mutating
//! methods in log order. The leader's volatile [`Scheduler`](crate::Scheduler) assigns the tasks,
//! and the caller resolves datasets and keeps the catalog in step.
//!
//! A job over SDFS files uses 88 bytes per input, shared by all jobs over the same files. Otherwise
//! a job's memory does not grow with its inputs: it has only
//! [splits](dlc_messages::scheduler::splits), and the logged rows that are not sealed yet.

mod estimate;
mod held_rows;
mod inputs;
mod job;
pub(crate) mod latency;
mod listing;
mod migrations;
mod pace;
mod prefixes;
mod rows;
mod snapshot;
mod splits;
mod statistics;
mod status;
mod writing;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use dlc_messages::client::{JobStatus, Refusal};
use dlc_messages::migrations::ModelV1;
use dlc_messages::model::Model;
use dlc_messages::results::LoggedPart;
use dlc_messages::results::RowSample;
use dlc_messages::scheduler::splits::LoggedSplit;
use dlc_messages::scheduler::writer::WriterEvent;
use dlc_messages::scheduler::{FinishedTask, JobControl};
use dlc_types::encoding::stored::converted;
use dlc_types::job::{IdempotencyKey, JobSpec};
use dlc_types::source::address::is_below;
use dlc_types::{BlobId, InputSet, JobId, ModelName, NodeId, WallTime};
use serde::{Deserialize, Serialize};

pub use self::held_rows::HeldRows;
pub use self::inputs::{Inputs, StoredInputs};
pub use self::job::Job;
pub use self::listing::{Listing, Split};
pub(crate) use self::statistics::ASSIGNED_WINDOW;
pub use self::statistics::Statistics;
use self::status::{Abort, Status};
pub use self::writing::Writing;

/// Maximum batch size. The coordinator refuses larger values, and this module clamps them.
pub const BATCH_MAX: u32 = 1_024;
/// Maximum weight of a job in fair sharing. The coordinator refuses larger values, and this module
/// clamps them.
pub const WEIGHT_MAX: u32 = 1_000;
/// Maximum number of unfinished jobs. See [`Jobs::has_room`].
pub const UNFINISHED_MAX: usize = 1_000;
/// Maximum total number of SDFS files in the input lists of all unfinished jobs.
pub const UNFINISHED_INPUTS_MAX: u64 = 20_000_000;
/// Maximum number of ended jobs in the history. The oldest is evicted, but its result file stays in
/// SDFS.
pub(crate) const HISTORY_MAX: usize = 1_000;
/// The number of canaries that a job keeps.
pub(crate) const CANARIES_MAX: usize = 8;
/// Maximum number of published model names. Publishing under a new name is then refused.
pub const MODELS_MAX: usize = 1_000;

/// The newest model published under a name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModelVersion {
    /// The model's files, digest and metadata.
    #[serde(deserialize_with = "converted::<2, ModelV1, _, _>")]
    pub model: Model,
    /// Number of models that were published earlier under this name.
    pub version: u64,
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
    pub fn revision(&self) -> u64 {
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
    /// of unfinished jobs, with the parameters of their postprocessors.
    pub fn model_blobs(&self) -> BTreeSet<BlobId> {
        let published = self.models.values().map(|published| &published.model);
        let files = published.flat_map(Model::files).map(|file| file.blob);
        files.chain(self.unfinished().flat_map(Job::model_blobs)).collect()
    }

    /// Ensures that new ids are greater than `job`, of which only the result file remains.
    pub fn reserve_id(&mut self, job: JobId) {
        self.next_id = self.next_id.max(job.0.saturating_add(1));
    }

    /// Starts a job at the time `at`, and returns its id. The caller has resolved the model and the
    /// source of `spec` to `model` and `inputs`.
    pub fn submit(&mut self, spec: JobSpec, model: Model, inputs: Inputs, at: WallTime) -> JobId {
        let id = JobId(self.next_id);
        self.next_id += 1;
        self.revision += 1;
        // Each job with a prompt has a model of its own, which `models` should not list.
        if spec.output.calls_endpoint() {
            self.models.remove(&model.name);
        }
        self.jobs.insert(id, Job::new(id, spec, model, inputs, at, self.uptime));
        self.unfinished.insert(id);
        id
    }

    /// Applies `change` to `job`, unless the job has ended. `change` returns whether it has
    /// modified the job, and this method passes that result on.
    fn update(&mut self, job: JobId, change: impl FnOnce(&mut Job) -> bool) -> bool {
        let Some(job) = self.jobs.get_mut(&job).filter(|job| !job.has_ended()) else {
            return false;
        };
        let has_changed = change(job);
        if has_changed {
            job.progress_uptime = self.uptime;
            self.revision += 1;
        }
        has_changed
    }

    /// Appends the inputs of `split` to its job. Returns `false` if the job refuses the split.
    pub fn add_split(&mut self, split: &LoggedSplit) -> bool {
        // Even a refused split can change the state: if it is too large, the job fails.
        self.revision += 1;
        self.update(split.job, |job| job.add_split(split))
    }

    /// Records a stored part. Returns `false` if the job does not accept it.
    pub fn commit_part(&mut self, part: &LoggedPart) -> bool {
        let uptime = self.uptime;
        self.update(part.job, |job| job.commit_part(part, uptime))
    }

    /// Drops the rows that depend on the lost SDFS `file`. It is either a part, or a page with the
    /// file names of logged rows. Returns `false` if `job` has no such file.
    pub fn drop_rows(&mut self, job: JobId, file: BlobId) -> bool {
        self.update(job, |job| job.drop_rows(file))
    }

    /// Drops the rows of `inputs` that `node` has not written yet, so that they are computed again.
    pub fn drop_held_rows(&mut self, job: JobId, node: &NodeId, inputs: &[Range<u32>]) {
        self.update(job, |job| job.drop_held_rows(node, inputs));
    }

    /// Returns whether `job` has ended, even if it has left the history since.
    pub(crate) fn has_ended(&self, job: JobId) -> bool {
        job.0 < self.next_id && !self.unfinished.contains(&job)
    }

    /// Applies an event of the job's writer, or replaces the writer. `generation` fences off
    /// replaced writers. Returns the pages that the job no longer needs.
    pub fn apply_writer_event(
        &mut self,
        job: JobId,
        generation: u32,
        event: &WriterEvent,
    ) -> Vec<BlobId> {
        let Some(job) = self.jobs.get_mut(&job) else { return Vec::new() };
        let mut written = InputSet::default();
        if let WriterEvent::Written(ids) = event {
            let parts = ids.iter().filter_map(|id| job.parts.get(id));
            written = parts.flat_map(|part| part.inputs.iter().cloned()).collect();
        }
        if !job.apply_writer_event(generation, event, self.uptime) {
            return Vec::new();
        }
        self.revision += 1;
        // A job that goes from one failing writer to the next must still count as stalled.
        if !matches!(event, WriterEvent::Assigned(_)) {
            job.progress_uptime = self.uptime;
        }
        job.forget_splits(&written)
    }

    /// Iterates over the unfinished jobs whose destination is `root`, is below `root`, or contains
    /// it.
    pub fn writing_to<'a>(&'a self, root: &'a str) -> impl Iterator<Item = &'a Job> {
        let overlaps = move |other: &str| is_below(root, other) || is_below(other, root);
        self.unfinished()
            .filter(move |job| job.spec.parts().is_some_and(|parts| overlaps(&parts.root)))
    }

    /// Marks `job` as failed for this `reason`, unless it is already aborted or about to end.
    pub fn fail(&mut self, job: JobId, reason: String) {
        self.update(job, |job| job.fail(reason));
    }

    /// Returns an unfinished job's input list that equals `inputs`, so that a new job can share it.
    pub fn shared_inputs(&self, inputs: &StoredInputs) -> Option<Arc<StoredInputs>> {
        self.stored_inputs().find(|list| ***list == *inputs).cloned()
    }

    /// Iterates over the lists of the unfinished jobs over SDFS files.
    fn stored_inputs(&self) -> impl Iterator<Item = &Arc<StoredInputs>> {
        self.unfinished().filter_map(|job| job.inputs.stored())
    }

    /// Records a task's rows, and returns how many were new. Rows of unknown jobs, of unknown
    /// inputs, and of inputs that already have a row are ignored.
    pub fn record_rows(&mut self, task: &FinishedTask) -> u64 {
        let Some(job) = self.jobs.get_mut(&task.job) else { return 0 };
        let had_begun = job.statistics.has_begun();
        let added = job.record_rows(task, self.uptime);
        // A job begins with its first task, because until then it may wait for its model or source.
        if job.statistics.has_begun() && !had_begun {
            self.restart_rate_windows(
                self.uptime.saturating_sub(Duration::from_nanos(task.elapsed)),
            );
        }
        // A new revision makes the leader visit all jobs, which mere statistics do not need.
        self.revision += u64::from(added > 0);
        added
    }

    /// Makes the recent rates of all running jobs cover the same interval, which begins at `start`.
    /// Otherwise the time in which a job had the cluster to itself would make a fair schedule look
    /// unfair for 10 s.
    fn restart_rate_windows(&mut self, start: Duration) {
        for job in self.jobs.values_mut().filter(|job| !job.is_done_computing()) {
            job.statistics.restart_rate_window(start);
        }
    }

    /// Pauses, resumes, cancels or reweights `job`. Idempotent.
    ///
    /// Returns the new [`Job::status`], assuming that no task has been assigned.
    ///
    /// # Errors
    ///
    /// - [`Refusal::UnknownJob`] if the job does not exist.
    /// - [`Refusal::JobEnded`] if the job was aborted, or has all its rows.
    ///   Cancelling twice is not an error.
    pub fn control(&mut self, job: JobId, control: JobControl) -> Result<JobStatus, Refusal> {
        let record = self.jobs.get_mut(&job).ok_or(Refusal::UnknownJob(job))?;
        let is_repeated_cancel =
            record.status(false) == JobStatus::Cancelled && control == JobControl::Cancel;
        // A job may wait for its workers or its destination even when it has all its rows.
        let is_storing = record.is_writing() || !record.held.is_empty();
        let has_ended = record.is_aborted() || record.is_done_computing() && !is_storing;
        if has_ended && !is_repeated_cancel {
            return Err(Refusal::JobEnded(job));
        }
        match control {
            JobControl::Pause => record.status = Status::Paused,
            JobControl::Resume if record.is_paused() => {
                record.status = Status::Running;
                // The pause must not count as a stall.
                record.progress_uptime = self.uptime;
                self.restart_rate_windows(self.uptime);
            }
            JobControl::Resume => {}
            JobControl::Cancel => record.status.stop(Abort::Cancelled),
            JobControl::Weight(weight) => record.spec.weight = weight.clamp(1, WEIGHT_MAX),
        }
        self.revision += 1;
        Ok(self.jobs[&job].status(false))
    }

    /// Ends `job`. Returns `false` if it is unknown, [cannot end](Job::may_end) yet, or has already
    /// ended.
    ///
    /// If the history then exceeds [`HISTORY_MAX`] jobs, the one that ended first is evicted.
    pub fn complete(&mut self, job: JobId, at: WallTime) -> bool {
        if !self.update(job, |job| job.complete(at)) {
            return false;
        }
        self.unfinished.remove(&job);
        self.history.push_back(job);
        if self.history.len() > HISTORY_MAX
            && let Some(oldest) = self.history.pop_front()
        {
            self.jobs.remove(&oldest);
        }
        true
    }

    /// Records where the freed rows of `job` went, unless the job has left the history.
    pub fn record_freed_rows(
        &mut self,
        job: JobId,
        moved_to: String,
        sample: Option<Box<RowSample>>,
    ) {
        if let Some(job) = self.jobs.get_mut(&job) {
            job.rows_moved_to = Some(moved_to);
            job.freed_sample = sample;
            self.revision += 1;
        }
    }

    /// Returns an unfinished job, or an ended one that is still in the history.
    pub fn job(&self, job: JobId) -> Option<&Job> {
        self.jobs.get(&job)
    }

    /// Returns the job that was submitted with `key`, unless it has left the history.
    ///
    /// # Errors
    /// [`Refusal::KeyReused`] if that job came from another request.
    pub fn find_submitted(&self, key: &IdempotencyKey) -> Result<Option<JobId>, Refusal> {
        for job in self.jobs() {
            if let Some(earlier) = &job.spec.idempotency_key
                && earlier.key == key.key
            {
                if earlier.request != key.request {
                    return Err(Refusal::KeyReused(job.id));
                }
                return Ok(Some(job.id));
            }
        }
        Ok(None)
    }

    /// Iterates over the unfinished jobs and the history, in order of id.
    pub fn jobs(&self) -> impl Iterator<Item = &Job> {
        self.jobs.values()
    }

    /// Iterates over the jobs that have not ended, in order of id.
    pub fn unfinished(&self) -> impl Iterator<Item = &Job> {
        self.unfinished.iter().filter_map(|id| self.jobs.get(id))
    }

    /// Admission control: returns whether a job over `inputs` may start.
    pub fn has_room(&self, inputs: &Inputs) -> bool {
        if self.unfinished().count() >= UNFINISHED_MAX {
            return false;
        }
        // Only the input lists of jobs over SDFS files stay in memory.
        let Some(new_list) = inputs.stored() else { return true };
        let lists = self.stored_inputs().chain([new_list]);
        lists.map(|list| list.files.len() as u64).sum::<u64>() <= UNFINISHED_INPUTS_MAX
    }

    /// Iterates over the blobs that only `job` keeps pinned against deletion, which are its inputs
    /// until it ends.
    ///
    /// Yields nothing if another unfinished job shares the input list, and with it the pins.
    pub fn pinned_blobs(&self, job: JobId) -> impl Iterator<Item = BlobId> {
        let users = |list| self.stored_inputs().filter(|other| Arc::ptr_eq(other, list)).count();
        let list = self.jobs.get(&job).and_then(|job| job.inputs.stored());
        let list = list.filter(|list| users(*list) == 1);
        list.into_iter().flat_map(|list| &list.files).map(|file| file.id)
    }
}
