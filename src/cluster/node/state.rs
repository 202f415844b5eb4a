//! The replicated state machine: the SDFS catalog, the datasets and the jobs.
//!
//! Every member applies the same log entries in the same order, and so reaches the same state. One
//! entry may change both catalog and jobs atomically. Outcomes are cached by request id, so a
//! retried request is executed only once (Raft, section 8).

mod migrations;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use self::migrations::OutcomesWeightV2;
use dlc_messages::client::{JobStatus, Refusal};
use dlc_messages::datasets::DatasetCommand;
use dlc_messages::log::{Change, LogCommand};
use dlc_messages::model::Model;
use dlc_messages::scheduler::splits::{LoggedSplit, SplitContent};
use dlc_messages::scheduler::writer::WriterEvent;
use dlc_messages::scheduler::{JobCommand, JobControl};
use dlc_messages::sdfs::CatalogCommand;
use dlc_raft::{Entry, Payload};
use dlc_scheduler::state::{
    Inputs, Jobs, MODELS_MAX, StoredInputs, UNFINISHED_INPUTS_MAX, UNFINISHED_MAX,
};
use dlc_sdfs::Datasets;
use dlc_sdfs::catalog::Catalog;
use dlc_types::encoding::stored::{FormatError, Stored, StoredFormat, converted};
use dlc_types::failpoints::Failpoint;
use dlc_types::job::{JobSpec, SourceSpec};
use dlc_types::model::{FileRef, ModelKey};
use dlc_types::source::address::is_in_bucket;
use dlc_types::source::selection::{Selection, has_shards, split_root};
use dlc_types::{
    BlobId, FileName, FileRole, Index, JobId, ModelName, RequestId, Term, UploadedFile, Version,
    WallTime, failpoints,
};
use serde::{Deserialize, Serialize};

use crate::model_files::{self, Publications};

/// The capacity of the deduplication cache, where a put counts once per file. The oldest outcomes
/// are evicted first. A client retries for some tens of seconds, and the cluster does not see this
/// many requests in that time.
const OUTCOMES_MAX: usize = 100_000;

/// The outcome of applying a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ApplyOutcome {
    /// The name, blob and version of each file that was put.
    Put(Vec<(FileName, BlobId, Version)>),
    /// The number of deleted file versions or, for a dataset command, of deleted files.
    Deleted(u64),
    /// The id of the new job.
    Submitted(JobId),
    /// The version of the published model.
    Published(u64),
    /// The job's new status.
    Controlled(JobStatus),
    /// The command succeeded and has no result.
    Done,
    /// The command was refused.
    Refused(#[serde(with = "crate::stored_refusal")] Refusal),
}

impl ApplyOutcome {
    /// Returns how much this outcome counts towards [`OUTCOMES_MAX`].
    fn weight(&self) -> usize {
        match self {
            ApplyOutcome::Put(files) => files.len().max(1),
            _ => 1,
        }
    }
}

/// A client request that a log entry has executed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppliedRequest {
    /// The id that the client chose.
    pub(crate) id: RequestId,
    /// The result for the client.
    pub(crate) outcome: ApplyOutcome,
}

/// The state that the log determines. A snapshot is its encoding.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ReplicatedState {
    /// The files, their versions and their replica sets.
    pub catalog: Catalog,
    /// The uploaded datasets.
    pub datasets: Datasets,
    /// The jobs and the published models.
    pub jobs: Jobs,
    pub(crate) publications: Publications,
    /// The index of the last applied entry.
    pub applied: Index,
    /// The term of the last applied entry.
    pub term: Term,
    /// Whether a `rebuild` is in progress, so that the catalog may lack files that are on disk.
    ///
    /// Client writes are refused until it ends, so that no upload is newer than the blobs that it
    /// recovers from the disks. An interrupted `rebuild` can therefore resume after the catalog's
    /// newest blob.
    pub is_rebuilding: bool,
    /// The deduplication cache: the outcome of each request, and the entry that executed it.
    outcomes: BTreeMap<RequestId, (Index, ApplyOutcome)>,
    /// The keys of `outcomes`, oldest first.
    outcome_order: VecDeque<RequestId>,
    /// The size of `outcomes`, where a put counts once per file and any other outcome counts once.
    #[serde(deserialize_with = "converted::<3, OutcomesWeightV2, _, _>")]
    outcomes_weight: usize,
}

impl Stored for ReplicatedState {
    const FORMAT: StoredFormat = StoredFormat { name: "snapshot", tag: *b"snp" };
}

impl ReplicatedState {
    /// Applies the next entry. If it is a client's request, returns its id and its outcome.
    ///
    /// # Errors
    /// The command cannot be decoded. The state is unchanged, and no later entry may be applied.
    pub fn apply(&mut self, entry: &Entry) -> Result<Option<AppliedRequest>, FormatError> {
        let command: Option<LogCommand> = match &entry.payload {
            Payload::Command(bytes) => Some(LogCommand::from_stored(bytes)?),
            Payload::Empty | Payload::Voters(_) => None,
        };
        self.applied = entry.index;
        self.term = entry.term;
        let Some(command) = command else {
            return Ok(None);
        };
        let request = command.request;
        let outcome = self.apply_command(entry.index, command);
        Ok(request.map(|id| AppliedRequest { id, outcome }))
    }

    fn apply_command(&mut self, index: Index, command: LogCommand) -> ApplyOutcome {
        // A new leader's estimate of the uptime may be behind its predecessor's.
        self.jobs.uptime = self.jobs.uptime.max(command.uptime);
        // The coordinator also checks for duplicate requests, but it can miss a copy that is in the
        // log and has not been applied yet.
        if let Some((_, outcome)) = command.request.and_then(|id| self.cached_outcome(&id)) {
            return outcome.clone();
        }
        let is_rebuild_step = matches!(
            command.change,
            Change::Catalog(CatalogCommand::Adopt(_) | CatalogCommand::EndRebuild)
        );
        let outcome = match command.change {
            // The coordinator's own changes have no request id, and go on: repair must not stop.
            _ if self.is_rebuilding && command.request.is_some() && !is_rebuild_step => {
                Err(Refusal::Rebuilding)
            }
            Change::Catalog(change) => self.apply_catalog(&change),
            Change::Job(change) => self.apply_job(change),
            Change::Dataset(change) => self.apply_dataset(change),
            Change::Migrated(change) => {
                self.apply_migrated(change);
                Ok(ApplyOutcome::Done)
            }
            Change::Publication(change) => {
                let applied = self.publications.apply(change);
                self.delete_unneeded_model_files();
                applied.map(|()| ApplyOutcome::Done)
            }
        };
        let outcome = outcome.unwrap_or_else(ApplyOutcome::Refused);
        // Refusals are recorded too. A delayed copy must not succeed after its client was refused.
        if let Some(id) = command.request {
            self.record_outcome(id, index, outcome.clone());
        }
        outcome
    }

    /// Returns the cached outcome of an earlier request, and the entry that executed it.
    pub(crate) fn cached_outcome(&self, id: &RequestId) -> Option<&(Index, ApplyOutcome)> {
        if failpoints::is_active(Failpoint::RequestTwice) {
            return None;
        }
        self.outcomes.get(id)
    }

    fn record_outcome(&mut self, id: RequestId, index: Index, outcome: ApplyOutcome) {
        self.outcomes_weight += outcome.weight();
        self.outcome_order.push_back(id);
        self.outcomes.insert(id, (index, outcome));
        while self.outcomes_weight > OUTCOMES_MAX && self.outcome_order.len() > 1 {
            let oldest = self.outcome_order.pop_front();
            let forgotten = oldest.and_then(|id| self.outcomes.remove(&id));
            self.outcomes_weight -= forgotten.map_or(0, |(_, outcome)| outcome.weight());
        }
    }

    fn apply_catalog(&mut self, change: &CatalogCommand) -> Result<ApplyOutcome, Refusal> {
        // Deleting `JOB.csv` also deletes the job's pages and parts, which it still needs.
        if let CatalogCommand::Delete(names) = change
            && let Some(job) = self.unfinished_owner(names)
        {
            return Err(Refusal::JobRunning(job));
        }
        let versions = self.catalog.apply(change);
        if let CatalogCommand::Put(files) | CatalogCommand::Adopt(files) = change {
            self.delete_ownerless(files);
        }
        match change {
            CatalogCommand::Put(uploads) => {
                let blobs = uploads.iter().map(|file| &file.blob).zip(versions);
                let files = blobs.map(|(blob, version)| (blob.name.clone(), blob.id, version));
                return Ok(ApplyOutcome::Put(files.collect()));
            }
            CatalogCommand::Delete(names) => {
                if !versions.is_empty() {
                    return Ok(ApplyOutcome::Deleted(versions.len() as u64));
                }
                if let Some(name) = names.first() {
                    return Err(self.explain_missing(name));
                }
            }
            CatalogCommand::Adopt(files) => {
                // New jobs must not reuse the ids of lost jobs whose result files are adopted.
                for job in files.iter().filter_map(|file| file.blob.name.owner()) {
                    self.jobs.reserve_id(job);
                }
            }
            CatalogCommand::BeginRebuild => self.is_rebuilding = true,
            CatalogCommand::EndRebuild => self.is_rebuilding = false,
            CatalogCommand::ChangeReplicas(_) | CatalogCommand::SetRetention(_) => {}
        }
        Ok(ApplyOutcome::Done)
    }

    /// Deletes the model files and temporary files among the new `files` that have no owner to
    /// delete them later. A put may be committed after the upload of its model has ended or its
    /// temporary dataset has expired, and `rebuild` adopts any file.
    fn delete_ownerless(&mut self, files: &[UploadedFile]) {
        let names = || files.iter().map(|file| &file.blob.name);
        if names().any(|name| name.role() == FileRole::Model) {
            self.delete_unneeded_model_files();
        }
        let expired = names().filter(|name| {
            name.role() == FileRole::Temporary && !self.datasets.has_temporary(name)
        });
        self.catalog.apply(&CatalogCommand::Delete(expired.cloned().collect()));
    }

    fn apply_dataset(&mut self, change: DatasetCommand) -> Result<ApplyOutcome, Refusal> {
        let catalog = &mut self.catalog;
        let deleted = |files: usize| ApplyOutcome::Deleted(files as u64);
        match change {
            DatasetCommand::Begin { upload, is_prefixed, origin } => {
                let prefix = if is_prefixed { format!("{}/", upload.name) } else { String::new() };
                self.datasets.begin(catalog, upload, prefix, origin).map(|()| ApplyOutcome::Done)
            }
            DatasetCommand::Append { upload, offset, files } => {
                self.datasets.append(catalog, &upload, offset, &files).map(|()| ApplyOutcome::Done)
            }
            DatasetCommand::Commit { upload, total, labelled_files, skipped } => {
                self.datasets.commit(catalog, &upload, total, labelled_files, skipped).map(deleted)
            }
            DatasetCommand::Delete(name) => {
                if let Some(files) = self.datasets.delete(catalog, name.as_str()) {
                    return Ok(deleted(files));
                }
                let names = self.datasets.files_to_delete(catalog, &name)?;
                let files = names.len();
                self.apply_catalog(&CatalogCommand::Delete(names)).map(|_| deleted(files))
            }
        }
    }

    /// Returns the refusal of a request for the file `name`, which does not exist.
    pub(crate) fn explain_missing(&self, name: &FileName) -> Refusal {
        if let Some(job) = name.owner()
            && let Some(moved_to) = self.jobs.job(job).and_then(|job| job.rows_moved_to.clone())
        {
            return Refusal::RowsFreed { job, moved_to };
        }
        Refusal::NotFound(name.clone())
    }

    /// Returns the unfinished job that owns one of these files as its result file, if any.
    fn unfinished_owner(&self, names: &[FileName]) -> Option<JobId> {
        let mut jobs = names.iter().filter_map(FileName::job);
        jobs.find(|job| self.jobs.unfinished().any(|unfinished| unfinished.id == *job))
    }

    fn apply_job(&mut self, change: JobCommand) -> Result<ApplyOutcome, Refusal> {
        match change {
            JobCommand::Publish { model, is_new } => return self.publish(model, is_new),
            JobCommand::RemoveModel(name) => {
                let before = self.jobs.model_blobs();
                if !self.jobs.remove_model(&name) {
                    return Err(self.unknown_model(&name));
                }
                self.pin_models(&before);
            }
            JobCommand::Submit { spec, at } => {
                return self.submit(*spec, at).map(ApplyOutcome::Submitted);
            }
            JobCommand::AddSplits(splits) => {
                splits.into_iter().for_each(|split| self.add_split(split))
            }
            JobCommand::CommitPart(part) => {
                // Readers find parts in the catalog, so listing a part that the job refuses could
                // give an input two rows (guarantee P7). Its replicas are collected as garbage.
                if self.jobs.commit_part(&part) && part.kind.is_in_sdfs() {
                    self.put_job_file(part.file);
                }
            }
            JobCommand::DropRows { job, file } => self.drop_rows(job, file),
            JobCommand::DropHeldRows { job, node, inputs } => {
                self.jobs.drop_held_rows(job, &node, &inputs)
            }
            JobCommand::Fail { job, reason } => self.jobs.fail(job, reason),
            JobCommand::TasksFinished(tasks) => {
                for task in &tasks {
                    self.jobs.record_rows(task);
                }
            }
            JobCommand::Control { job, control } => {
                return self.jobs.control(job, control).map(ApplyOutcome::Controlled);
            }
            JobCommand::CancelAll => {
                for job in Vec::from_iter(self.jobs.unfinished().map(|job| job.id)) {
                    // This fails only for a job that has all its rows, which ends anyway.
                    let _ = self.jobs.control(job, JobControl::Cancel);
                }
            }
            JobCommand::FreeRows { job, moved_to, sample } => {
                self.apply_catalog(&CatalogCommand::Delete(vec![FileName::for_job_results(job)]))?;
                self.jobs.record_freed_rows(job, moved_to, sample);
            }
            JobCommand::Completed { job, at, summary } => self.complete(job, at, summary),
            JobCommand::Writer { job, generation, event } => {
                self.apply_writer_event(job, generation, &event)
            }
        }
        Ok(ApplyOutcome::Done)
    }

    fn submit(&mut self, spec: JobSpec, at: WallTime) -> Result<JobId, Refusal> {
        // This comes first, because a repeated submission would find its own destination busy.
        if let Some(key) = &spec.idempotency_key
            && let Some(job) = self.jobs.find_submitted(key)?
        {
            return Ok(job);
        }
        // An aborted job does not count, so that a command can be run again at once. The new job
        // opens the table when the old job has ended.
        if let Some(parts) = spec.parts()
            && let Some(other) = self.jobs.writing_to(&parts.root).find(|job| !job.is_aborted())
        {
            let root = other.spec.parts().unwrap_or(parts).root.clone();
            return Err(Refusal::DestinationBusy { job: other.id, root });
        }
        let model = self.exact_model(&spec.model)?;
        // These files may have been deleted since their upload. From here on the job pins them.
        let mut files = spec.output.parameters.iter().chain(&spec.uploaded);
        files.try_for_each(|file| self.check_exists(file))?;
        // Options that name columns need a dataset of shards. A shared directory is not checked
        // here, because only its listing shows whether it has shards.
        if spec.has_columns() && spec.source != SourceSpec::Share && !has_shards(&spec.dataset) {
            return Err(Refusal::NoColumns(spec.dataset));
        }
        let inputs = match (&spec.source, split_root(&spec.dataset)) {
            (SourceSpec::Temporary(name), _) => {
                Inputs::Stored(self.resolve_inputs(name.as_str())?.into())
            }
            (SourceSpec::Share, Some((root, glob))) => {
                let JobSpec { column, uploaded, output, limit, .. } = spec.clone();
                let kept = output.kept;
                let selection =
                    Selection { glob, column, kept, uploaded, limit, ..Selection::default() };
                Inputs::selected(&root, selection)
            }
            (SourceSpec::Share | SourceSpec::Sdfs, _) => {
                // The versions are fixed now, so a later `put` or `delete` does not change the job.
                let list = self.resolve_inputs(&spec.dataset)?.limited_to(spec.limit);
                Inputs::Stored(self.jobs.shared_inputs(&list).unwrap_or_else(|| Arc::new(list)))
            }
        };
        // Every member keeps the unfinished jobs in memory and in each snapshot.
        if !self.jobs.has_room(&inputs) {
            let inputs_max = UNFINISHED_INPUTS_MAX;
            return Err(Refusal::JobQueueFull { jobs_max: UNFINISHED_MAX, inputs_max });
        }
        let models = self.jobs.model_blobs();
        let job = self.jobs.submit(spec, model, inputs, at);
        // The first job over a file list pins its blobs. The last job to finish unpins them.
        self.catalog.pin(&Vec::from_iter(self.jobs.pinned_blobs(job)));
        self.pin_models(&models);
        Ok(job)
    }

    fn check_exists(&self, file: &FileRef) -> Result<(), Refusal> {
        let record = self.catalog.record(&file.blob);
        record.map(drop).ok_or_else(|| Refusal::NotFound(file.name.clone()))
    }

    fn add_split(&mut self, split: LoggedSplit) {
        if self.jobs.add_split(&split)
            && let SplitContent::Page { file: Some(file), .. } = split.content
        {
            self.put_job_file(file);
        }
    }

    fn delete_pages(&mut self, pages: &[BlobId]) {
        let records = pages.iter().filter_map(|page| self.catalog.record(page));
        let names = records.map(|record| record.blob.name.clone()).collect();
        self.catalog.apply(&CatalogCommand::Delete(names));
    }

    fn put_job_file(&mut self, file: UploadedFile) {
        self.catalog.apply(&CatalogCommand::Put(vec![file]));
    }

    fn drop_rows(&mut self, job: JobId, file: BlobId) {
        let part = self.jobs.job(job).and_then(|job| job.parts.get(&file));
        let name = part.map(|part| part.file.blob.name.clone());
        // The part leaves the catalog too. If its holders returned, readers would otherwise get
        // its rows twice (guarantee P7).
        if self.jobs.drop_rows(job, file) {
            self.catalog.apply(&CatalogCommand::Delete(name.into_iter().collect()));
        }
    }

    /// Applies an event of the writer of `job`, and deletes from SDFS the parts and pages that the
    /// job no longer needs.
    fn apply_writer_event(&mut self, job: JobId, generation: u32, event: &WriterEvent) {
        let parts = |jobs: &Jobs| -> BTreeSet<FileName> {
            let parts = jobs.job(job).into_iter().flat_map(|job| job.parts.values());
            let stored = parts.filter(|part| part.kind.is_in_sdfs());
            stored.map(|part| part.file.blob.name.clone()).collect()
        };
        let parts_before = parts(&self.jobs);
        let finished_pages = self.jobs.apply_writer_event(job, generation, event);
        self.delete_pages(&finished_pages);
        let written = &parts_before - &parts(&self.jobs);
        self.catalog.apply(&CatalogCommand::Delete(written.into_iter().collect()));
    }

    /// Ends a job, and releases its inputs, its stored listing, its model and any temporary
    /// dataset.
    fn complete(&mut self, job: JobId, at: WallTime, summary: Option<UploadedFile>) {
        // The job forgets all of these when it ends.
        let blobs: Vec<BlobId> = self.jobs.pinned_blobs(job).collect();
        let models = self.jobs.model_blobs();
        let listing = self.jobs.job(job).and_then(|record| record.inputs.listing());
        let splits = listing.into_iter().flat_map(|listing| listing.splits.values());
        let pages = Vec::from_iter(splits.filter_map(|split| split.page));
        // Rows may have been dropped while the summary was stored. The job then goes on.
        if !self.jobs.complete(job, at) {
            return;
        }
        if let Some(file) = summary {
            self.put_job_file(file);
        }
        self.delete_pages(&pages);
        self.catalog.unpin(&blobs);
        if let Some(dataset) = self.jobs.job(job).and_then(|job| job.spec.temporary_dataset()) {
            self.datasets.delete(&mut self.catalog, dataset.as_str());
        }
        self.pin_models(&models);
    }

    /// Registers `model` under its name. If `is_new` is set, it refuses to replace a different
    /// model.
    fn publish(&mut self, model: Model, is_new: bool) -> Result<ApplyOutcome, Refusal> {
        // Two clients may both have found the name free. That is harmless only for the same model.
        let known = self.jobs.model(&model.name);
        if is_new && known.is_some_and(|known| known.model.digest != model.digest) {
            return Err(Refusal::ModelReplaced(model.name));
        }
        model.files().try_for_each(|file| self.check_exists(file))?;
        let before = self.jobs.model_blobs();
        let version =
            self.jobs.publish(model).ok_or(Refusal::TooManyModels { limit: MODELS_MAX })?;
        self.pin_models(&before);
        Ok(ApplyOutcome::Published(version))
    }

    /// Pins the model files that are needed now but were not `before`, and unpins those that are no
    /// longer needed. A restarted node can thus load a model whose files were deleted or replaced.
    fn pin_models(&mut self, before: &BTreeSet<BlobId>) {
        let current = self.jobs.model_blobs();
        let new: Vec<BlobId> = current.difference(before).copied().collect();
        self.catalog.pin(&new);
        let obsolete: Vec<BlobId> = before.difference(&current).copied().collect();
        self.catalog.unpin(&obsolete);
        if !obsolete.is_empty() {
            self.delete_unneeded_model_files();
        }
    }

    fn delete_unneeded_model_files(&mut self) {
        model_files::delete_unneeded(&mut self.catalog, &self.jobs, &self.publications);
    }

    fn unknown_model(&self, model: &ModelName) -> Refusal {
        let known = self.jobs.models().map(|entry| entry.model.name.clone());
        Refusal::UnknownModel { model: model.to_string(), known: known.collect() }
    }

    /// Finds one version of a model. It need not be published if a job still uses it, so that a run
    /// can continue in a new job after its model was replaced.
    fn exact_model(&self, key: &ModelKey) -> Result<Model, Refusal> {
        if let Some(job) = self.jobs.unfinished().find(|job| job.spec.model == *key) {
            return Ok(job.model.clone());
        }
        let published = self.jobs.model(&key.name).ok_or_else(|| self.unknown_model(&key.name))?;
        // The client has chosen the job's columns for the version that it saw.
        if published.model.digest != key.digest {
            return Err(Refusal::ModelReplaced(key.name.clone()));
        }
        Ok(published.model.clone())
    }

    /// Resolves `dataset` to the files of the uploaded dataset, or else to the newest versions that
    /// match it as a pattern, in natural order.
    pub(crate) fn resolve_inputs(&self, dataset: &str) -> Result<StoredInputs, Refusal> {
        let describe = |blobs: &[BlobId]| {
            let records = blobs.iter().filter_map(|blob| self.catalog.record(blob));
            records.map(|record| record.blob.clone()).collect()
        };
        if let Some(uploaded) = self.datasets.find(dataset)? {
            let files = describe(&uploaded.blobs);
            let prefix = uploaded.prefix.clone();
            let labelled_files = uploaded.labelled_files;
            let truths = uploaded.truths();
            return Ok(StoredInputs {
                files,
                truths,
                labelled_files,
                prefix,
                originals: uploaded.originals.clone(),
                skipped: uploaded.skipped.clone(),
            });
        }
        let blobs = self.catalog.matching(dataset).map_err(|error| {
            // For a path, the likely mistake is a missing `--share`, and not a wrong SDFS pattern.
            let is_root = dataset.starts_with('/') || is_in_bucket(dataset);
            if is_root { Refusal::NotShared(dataset.into()) } else { Refusal::NoInputs(error) }
        })?;
        Ok(StoredInputs { files: describe(&blobs), ..StoredInputs::default() })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use dlc_types::Digest;
    use dlc_types::job::IdempotencyKey;
    use dlc_types::model::ModelOrigin;
    use test_fixtures::{blob, model_name, name, put};

    use super::*;

    const FILES: u64 = 3;

    fn file(file: &str, counter: u64) -> FileRef {
        FileRef { name: name(file), blob: blob(1, counter) }
    }

    fn model(manifest: FileRef, weights: FileRef) -> Model {
        Model {
            name: model_name("m"),
            digest: Digest::of(&manifest.blob.counter.to_le_bytes()),
            origin: ModelOrigin::ModelDirectory,
            task: Default::default(),
            labels: 0,
            further_weights: Vec::new(),
            manifest,
            weights,
        }
    }

    /// Returns a state with a published model and some files.
    fn populated_state() -> ReplicatedState {
        let mut state = ReplicatedState::default();
        let manifest = file("m.toml", 100);
        let weights = file("m.safetensors", 101);
        state.jobs.publish(model(manifest, weights));
        for counter in 0..FILES {
            state.apply_catalog(&put(&format!("x{counter}.png"), blob(1, counter), &[])).unwrap();
        }
        state
    }

    fn submit(state: &mut ReplicatedState) -> JobId {
        let model = state.jobs.model(&model_name("m")).expect("published").model.key();
        match state.apply_job(JobSpec::new(model, "x.png").into()) {
            Ok(ApplyOutcome::Submitted(job)) => job,
            other => panic!("{other:?}"),
        }
    }

    fn end(state: &mut ReplicatedState, job: JobId) {
        let control = JobControl::Cancel;
        state.apply_job(JobCommand::Control { job, control }).unwrap();
        let at = WallTime(0);
        state.apply_job(JobCommand::Completed { job, at, summary: None }).unwrap();
    }

    #[test]
    fn deleted_inputs_stay_pinned_until_their_last_job_ends() {
        let mut state = populated_state();
        let jobs = [(); 3].map(|()| submit(&mut state));
        for counter in 0..FILES {
            let name = name(&format!("x{counter}.png"));
            state.apply_catalog(&CatalogCommand::Delete(vec![name])).unwrap();
        }
        let known = |state: &ReplicatedState| state.catalog.records().count() as u64;
        // The jobs end out of order, and a snapshot is restored in between.
        end(&mut state, jobs[1]);
        assert_eq!(known(&state), FILES);
        let mut state =
            ReplicatedState::from_stored(&state.to_stored()).expect("the state round-trips");
        end(&mut state, jobs[0]);
        assert_eq!(known(&state), FILES);
        end(&mut state, jobs[2]);
        assert_eq!(known(&state), 0);
    }

    #[test]
    fn the_result_file_of_a_job_can_be_deleted_once_the_job_has_ended() {
        let mut state = populated_state();
        let job = submit(&mut state);
        let file = FileName::for_job_results(job);
        let delete = CatalogCommand::Delete(vec![file.clone()]);
        let refused = Err(Refusal::JobRunning(job));
        assert_eq!(state.apply_catalog(&delete), refused);
        let result = |counter| put(file.as_str(), blob(1, counter), &[]);
        state.apply_catalog(&result(50)).unwrap();
        assert_eq!(state.apply_catalog(&delete), refused, "the job has not ended");
        end(&mut state, job);
        state.apply_catalog(&put(&format!("{file}/rows-0"), blob(1, 60), &[])).unwrap();
        assert_eq!(state.apply_catalog(&delete), Ok(ApplyOutcome::Deleted(1)));
        assert!(state.catalog.record(&blob(1, 60)).is_none(), "its parts go with it");
        // A second copy of the result file, such as `rebuild` may find on a disk, is ignored.
        state.apply_catalog(&result(51)).unwrap();
        let gone = Err(Refusal::NotFound(file));
        assert_eq!(state.apply_catalog(&delete), gone);
    }

    #[test]
    fn freed_rows_leave_only_the_name_of_their_copy() {
        let mut state = populated_state();
        let job = submit(&mut state);
        let file = FileName::for_job_results(job);
        let free = JobCommand::FreeRows { job, moved_to: "/rows.csv".into(), sample: None };
        assert_eq!(state.apply_job(free.clone()), Err(Refusal::JobRunning(job)));
        assert_eq!(state.explain_missing(&file), Refusal::NotFound(file.clone()));
        end(&mut state, job);
        state.apply_catalog(&put(file.as_str(), blob(1, 50), &[])).unwrap();
        state.apply_catalog(&put(&format!("{file}/rows-0"), blob(1, 60), &[])).unwrap();

        assert_eq!(state.apply_job(free), Ok(ApplyOutcome::Done));
        let state = ReplicatedState::from_stored(&state.to_stored()).expect("it round-trips");
        assert_eq!(state.catalog.records().count() as u64, FILES);
        let freed = Refusal::RowsFreed { job, moved_to: "/rows.csv".into() };
        assert_eq!(state.explain_missing(&file), freed);
    }

    #[test]
    fn uptime_is_monotonic_across_leader_changes() {
        let mut state = ReplicatedState::default();
        let mut apply = |seconds, index| {
            let command = LogCommand {
                request: None,
                uptime: Duration::from_secs(seconds),
                change: Change::Catalog(CatalogCommand::EndRebuild),
            };
            let payload = Payload::Command(command.to_stored().into());
            state.apply(&Entry { index: Index(index), term: Term(index), payload }).unwrap();
            state.jobs.uptime.as_secs()
        };
        assert_eq!([apply(5, 1), apply(3, 2), apply(6, 3)], [5, 5, 6]);
    }

    #[test]
    fn model_files_stay_pinned_while_the_model_may_be_loaded() {
        let mut state = populated_state();
        state.apply_catalog(&CatalogCommand::SetRetention(Some(1))).unwrap();
        // Puts a new version of both model files, and publishes them.
        let publish = |state: &mut ReplicatedState, first: u64| {
            state.apply_catalog(&put("m.toml", blob(1, first), &[])).unwrap();
            state.apply_catalog(&put("m.pt", blob(1, first + 1), &[])).unwrap();
            let manifest = file("m.toml", first);
            let weights = file("m.pt", first + 1);
            let model = model(manifest, weights);
            let is_new = false;
            state.apply_job(JobCommand::Publish { model, is_new })
        };
        let is_known = |state: &ReplicatedState, first: u64| {
            let records = [first, first + 1].map(|counter| state.catalog.record(&blob(1, counter)));
            records.iter().all(|record| record.is_some())
        };
        assert!(matches!(publish(&mut state, 10), Ok(ApplyOutcome::Published(1))));
        let job = submit(&mut state);
        for (first, version) in [(20, 2), (30, 3)] {
            let published = publish(&mut state, first);
            assert!(matches!(published, Ok(ApplyOutcome::Published(number)) if number == version));
        }
        assert!(is_known(&state, 10), "a job needs it");
        assert!(!is_known(&state, 20));
        let mut state =
            ReplicatedState::from_stored(&state.to_stored()).expect("the state round-trips");
        end(&mut state, job);
        assert!(!is_known(&state, 10));
        assert!(is_known(&state, 30));
        // A newer version of its files does not unpin them; only removing the model does.
        state.apply_catalog(&put("m.toml", blob(1, 50), &[])).unwrap();
        let publish = |model, is_new| JobCommand::Publish { model, is_new };
        let other = model(file("m.toml", 50), file("m.pt", 31));
        let taken = state.apply_job(publish(other, true));
        assert!(matches!(taken, Err(Refusal::ModelReplaced(_))));
        assert!(is_known(&state, 30));
        assert!(matches!(
            state.apply_job(JobCommand::RemoveModel(model_name("m"))),
            Ok(ApplyOutcome::Done)
        ));
        assert!(!is_known(&state, 30));
        let gone = model(file("m.toml", 20), file("m.pt", 21));
        let refused = state.apply_job(publish(gone, false));
        assert!(matches!(refused, Err(Refusal::NotFound(_))));
    }

    #[test]
    fn a_repeated_submission_returns_its_job_also_after_a_snapshot() {
        let mut state = populated_state();
        let model = state.jobs.model(&model_name("m")).expect("published").model.key();
        let submit = |state: &mut ReplicatedState, key: &[u8], request: &[u8]| {
            let key = IdempotencyKey { key: Digest::of(key), request: Digest::of(request) };
            let spec =
                JobSpec { idempotency_key: Some(key), ..JobSpec::new(model.clone(), "x.png") };
            state.submit(spec, WallTime(0))
        };
        assert_eq!(submit(&mut state, b"monday", b"request"), Ok(JobId(0)));
        assert_eq!(submit(&mut state, b"monday", b"request"), Ok(JobId(0)));
        assert_eq!(submit(&mut state, b"tuesday", b"request"), Ok(JobId(1)));
        end(&mut state, JobId(0));
        let mut state =
            ReplicatedState::from_stored(&state.to_stored()).expect("the state round-trips");
        assert_eq!(submit(&mut state, b"monday", b"request"), Ok(JobId(0)));
        assert_eq!(submit(&mut state, b"monday", b"other"), Err(Refusal::KeyReused(JobId(0))));
        assert_eq!(state.jobs.jobs().count(), 2);
    }

    #[test]
    fn a_later_job_pins_the_same_files_again() {
        let mut state = populated_state();
        for _ in 0..2 {
            let job = submit(&mut state);
            assert_eq!(state.catalog.record(&blob(1, 0)).map(|record| record.pins), Some(1));
            end(&mut state, job);
            assert_eq!(state.catalog.record(&blob(1, 0)).map(|record| record.pins), Some(0));
        }
    }
}
