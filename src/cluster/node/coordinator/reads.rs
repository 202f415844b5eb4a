//! Builds the coordinator's replies from the replicated state.
//!
//! `Reply::Pending` tells the client to ask again.

use std::net::SocketAddr;

use dlc_messages::client::{
    EndedRepair, JobStatus, JobSummary, LOCATED_MAX, PublishedModel, ReadRequest, Refusal, Reply,
    UNDER_REPLICATED_MAX, UnderReplicated, UnderReplicatedFile,
};
use dlc_messages::datasets::{DatasetFile, DatasetPage};
use dlc_messages::log::Change;
use dlc_messages::results::{RowSpan, stored_parts_prefix};
use dlc_messages::scheduler::JobCommand;
use dlc_messages::sdfs::LocatedVersion;
use dlc_scheduler::state::Job;
use dlc_sdfs::catalog::VersionRecord;
use dlc_sdfs::datasets::Dataset;
use dlc_sdfs::planner::{Shortage, desired_replicas};
use dlc_types::failure::LoadFailure;
use dlc_types::source::address::is_below;
use dlc_types::source::omissions::Omissions;
use dlc_types::source::patterns::{Pattern, PatternError};
use dlc_types::source::selection::split_root;
use dlc_types::{DiskState, FileName, JobId, LocatedBlob, UploadedFile, WallTime};

use super::Coordinator;
use crate::context::Context;
use crate::state::ApplyOutcome;

impl Coordinator {
    /// Serves a read. Call it only after the leadership has been confirmed.
    pub(crate) fn read(&self, ctx: &Context, request: &ReadRequest) -> Result<Reply, Refusal> {
        let catalog = &ctx.state.catalog;
        let jobs = &ctx.state.jobs;
        let job = |id: &JobId| jobs.job(*id).ok_or(Refusal::UnknownJob(*id));
        Ok(match request {
            ReadRequest::Locate { name, max_versions: newest } => ctx.locate(name, *newest),
            ReadRequest::LocateMatching { pattern, after } => {
                self.locate_matching(ctx, pattern, after.as_ref())?
            }
            ReadRequest::LocateDataset { dataset, offset } => {
                let dataset = ctx.state.datasets.find(dataset)?;
                Reply::DatasetPage(
                    dataset.map(|dataset| self.locate_dataset(ctx, dataset, *offset)),
                )
            }
            ReadRequest::SubmittedJob(key) => {
                // `Done` means that no known job has this idempotency key.
                jobs.find_submitted(key)?.map_or(Reply::Done, Reply::Submitted)
            }
            ReadRequest::Datasets => Reply::Datasets(ctx.state.datasets.describe()),
            ReadRequest::Replicas(name) => {
                let record = catalog.newest(name).ok_or_else(|| ctx.state.explain_missing(name));
                Reply::Located(vec![self.locate_readable(ctx, record?)])
            }
            ReadRequest::UnderReplicated => Reply::UnderReplicated(self.under_replicated(ctx)),
            ReadRequest::Retention => Reply::Retention(catalog.retention()),
            ReadRequest::Models => Reply::Models(published_models(ctx)),
            ReadRequest::RemovedModels => Reply::RemovedModels(jobs.removed_models().to_vec()),
            ReadRequest::Jobs => {
                Reply::Jobs(jobs.jobs().map(|job| self.describe_job(ctx, job)).collect())
            }
            ReadRequest::Stragglers => Reply::Stragglers(self.scheduler.late_nodes(ctx.now)),
            ReadRequest::UnconfinedNodes => {
                Reply::UnconfinedNodes(self.scheduler.unconfined_nodes())
            }
            ReadRequest::Devices => Reply::Devices(self.scheduler.devices()),
            ReadRequest::UnsealedRows { job: id, from } => {
                self.check_model_loadable(ctx, job(id)?)?;
                self.scheduler.unsealed_rows(job(id)?, *from).map_or(Reply::Pending, Reply::Rows)
            }
            ReadRequest::StoredParts { job, after } => {
                let prefix = stored_parts_prefix(*job);
                let names = catalog.names_with_prefix(&prefix, after.as_ref());
                Reply::StoredParts(names.take(LOCATED_MAX).cloned().collect())
            }
            ReadRequest::RowHolders(id) => Reply::RowHolders(row_holders(ctx, job(id)?)),
            ReadRequest::LostParts(job) => Reply::StoredParts(self.lost_parts(ctx, *job)),
            ReadRequest::Progress(id) => {
                let job = job(id)?;
                // A client that waits for the job would otherwise poll forever.
                self.check_model_loadable(ctx, job)?;
                Reply::Jobs(vec![JobSummary {
                    omissions: job.omissions(),
                    location: Some(job.inputs.location()),
                    label_file: Some(job.label_file().name.clone()),
                    freed_sample: job.freed_sample.clone(),
                    ..self.describe_job(ctx, job)
                }])
            }
            ReadRequest::CheckDataset(dataset) => match self.is_shared(ctx, dataset) {
                Some(true) => Reply::Done,
                Some(false) => ctx.state.resolve_inputs(dataset).map(|_| Reply::Done)?,
                None => Reply::Pending,
            },
            ReadRequest::Writers(root) => {
                self.find_writers(ctx, root)?.map_or(Reply::Pending, Reply::Writers)
            }
        })
    }

    /// Returns the names of the parts of `job` that have no readable replica.
    fn lost_parts(&self, ctx: &Context, job: JobId) -> Vec<FileName> {
        let catalog = &ctx.state.catalog;
        let prefix = stored_parts_prefix(job);
        let mut lost = Vec::new();
        for name in catalog.names_with_prefix(&prefix, None) {
            let record = catalog.newest(name);
            if record.is_none_or(|record| self.locate_readable(ctx, record).file.holders.is_empty())
            {
                lost.push(name.clone());
            }
        }
        lost
    }

    /// Returns the addresses of the members that may write to the destination `root`, or `None` if
    /// that is not known yet.
    pub(super) fn find_writers(
        &self,
        ctx: &Context,
        root: &str,
    ) -> Result<Option<Vec<SocketAddr>>, Refusal> {
        let Some(nodes) = self.scheduler.writers_of(ctx.now, root) else { return Ok(None) };
        if nodes.is_empty() {
            return Err(Refusal::NotWritable(root.into()));
        }
        let members = nodes.into_iter().filter_map(|node| ctx.view.members.get(node));
        Ok(Some(members.map(|member| member.addr).collect()))
    }

    /// Returns whether `dataset` is a path or an address in some member's shares, or `None` if that
    /// is not known yet.
    pub(super) fn is_shared(&self, ctx: &Context, dataset: &str) -> Option<bool> {
        let Some((root, _)) = split_root(dataset) else { return Some(false) };
        self.scheduler.has_share(ctx.now, |share| is_below(&root, share))
    }

    /// Returns a file version with the live nodes that hold it, except those that have reported
    /// their replica as corrupt.
    fn locate_readable(&self, ctx: &Context, record: &VersionRecord) -> LocatedVersion {
        let holders = self.planner.readable_holders(record, &ctx.view);
        let file = LocatedBlob::from_holders(&record.blob, holders, &ctx.view);
        LocatedVersion { version: record.version, file }
    }

    fn locate_matching(
        &self,
        ctx: &Context,
        pattern: &str,
        after: Option<&FileName>,
    ) -> Result<Reply, PatternError> {
        let parsed = Pattern::new(if pattern.is_empty() { "*" } else { pattern })?;
        let catalog = &ctx.state.catalog;
        let mut located = Vec::new();
        for record in catalog.matching_after(&parsed, after).take(LOCATED_MAX) {
            let mut version = self.locate_readable(ctx, record);
            if let Some(job) = record.blob.name.job() {
                version.file.blob.bytes += catalog.bytes_of_parts(job);
            }
            located.push(version);
        }
        // An empty later page is just the end of the list, and an empty SDFS is no error.
        if located.is_empty() && after.is_none() && !pattern.is_empty() {
            return Err(PatternError::NoMatch(pattern.into()));
        }
        Ok(Reply::Located(located))
    }

    fn locate_dataset(&self, ctx: &Context, dataset: &Dataset, offset: usize) -> DatasetPage {
        let mut files = Vec::new();
        for (index, blob) in dataset.blobs.iter().enumerate().skip(offset).take(LOCATED_MAX) {
            let record = ctx.state.catalog.record(blob).expect("a dataset pins its files");
            files.push(DatasetFile {
                located: self.locate_readable(ctx, record),
                truth: dataset.truth(index).map(|truth| truth.to_string()),
            });
        }
        DatasetPage { upload: dataset.upload, prefix: dataset.prefix.clone(), files }
    }

    /// Fails if a job is stuck because every live node has rejected its model.
    fn check_model_loadable(&self, ctx: &Context, job: &Job) -> Result<(), Refusal> {
        // The scheduler fails such a job itself, once it has all answers.
        if job.spec.output.calls_endpoint() {
            return Ok(());
        }
        let status = job.status(self.scheduler.has_started(job.id));
        // A job over shards has no inputs until a node with the model has read one.
        let has_work = job.row_count < job.total || job.is_listing() && job.needs_model();
        let is_waiting = matches!(status, JobStatus::Queued | JobStatus::InProgress) && has_work;
        let mut failures = self.scheduler.load_failures(&job.spec.model);
        // Files that are unavailable may come back, so only a rejection of the model counts.
        failures.retain(|(_, failure)| matches!(failure, LoadFailure::Refused(_)));
        match failures.first() {
            Some((node, failure)) if is_waiting && failures.len() == ctx.view.members.len() => {
                Err(Refusal::ModelNotLoaded {
                    model: job.model.name.clone(),
                    node: (*node).clone(),
                    failure: (*failure).clone(),
                })
            }
            _ => Ok(()),
        }
    }

    fn under_replicated(&self, ctx: &Context) -> UnderReplicated {
        let members = || ctx.view.members.values();
        let bad_disks =
            ctx.view.storage_nodes().filter(|member| member.health.disk != DiskState::Ok);
        let unreachable = ctx.unreachable.iter();
        let unreachable = unreachable.filter_map(|server| ctx.view.live_member(server));
        let mut report = UnderReplicated {
            versions: ctx.state.catalog.version_count() as u64,
            stored_bytes: ctx.state.catalog.total_bytes(),
            target: desired_replicas(&ctx.view) as u64,
            rate: self.planner.repairs().rate(ctx.now),
            is_steady: self.planner.repairs().is_steady(ctx.now),
            disks: bad_disks.map(|member| (member.node.clone(), member.health.disk)).collect(),
            slow: members()
                .filter(|member| member.health.is_slow)
                .map(|member| member.node.clone())
                .collect(),
            unreachable: unreachable.map(|member| (member.node.clone(), member.addr)).collect(),
            ..UnderReplicated::default()
        };
        for record in ctx.state.catalog.records() {
            let Some(Shortage { replicas, target }) = self.planner.shortage(record, &ctx.view)
            else {
                continue;
            };
            report.total += 1;
            // A version without any replica cannot be repaired.
            if replicas > 0 {
                report.missing_bytes += record.blob.bytes * (target - replicas) as u64;
            }
            if report.files.len() < UNDER_REPLICATED_MAX {
                report.files.push(UnderReplicatedFile {
                    file: record.blob.name.clone(),
                    version: record.version,
                    replicas: replicas as u64,
                    target: target as u64,
                });
            }
        }
        for repair in self.planner.repairs().ended(ctx.now, report.missing_bytes > 0) {
            let age_ms = ctx.now.since(repair.ended).as_millis() as u64;
            let at = WallTime(ctx.wall_now().0.saturating_sub(age_ms));
            report.repairs.push(EndedRepair { at, replicas: repair.replicas, bytes: repair.bytes });
        }
        report
    }

    fn describe_job(&self, ctx: &Context, job: &Job) -> JobSummary {
        JobSummary {
            info: self.scheduler.info(job, ctx.now, ctx.uptime()),
            stats: self.scheduler.stats(job, ctx.now, ctx.uptime()),
            loading: self.scheduler.explain_loading(job, ctx.now),
            held_back_by: ctx.state.jobs.held_back_by(job, ctx.uptime()),
            task_times: job.statistics.task_times().clone(),
            stages: job.statistics.stages().clone(),
            member_count: ctx.view.members.len(),
            choices: job.statistics.choices().clone(),
            usage: job.statistics.usage(),
            has_unstored_rows: self.scheduler.has_unstored_rows(job),
            omissions: Omissions::default(),
            location: None,
            label_file: None,
            freed_sample: None,
            rows_moved_to: job.rows_moved_to.clone(),
        }
    }

    /// Converts the outcome of an applied change into its reply.
    pub(super) fn outcome_reply(
        &self,
        ctx: &Context,
        request: &Change,
        outcome: ApplyOutcome,
    ) -> Reply {
        match (outcome, request) {
            (ApplyOutcome::Refused(refusal), _) => Reply::Refused(refusal),
            (ApplyOutcome::Deleted(versions), _) => Reply::Deleted(versions),
            (ApplyOutcome::Published(version), _) => Reply::Published(version),
            (ApplyOutcome::Submitted(job), _) => Reply::Submitted(job),
            // The replicated state calls a job queued until its first row is logged. The
            // coordinator knows earlier that the job has started, because it assigns the tasks.
            (
                ApplyOutcome::Controlled(JobStatus::Queued),
                Change::Job(JobCommand::Control { job, .. }),
            ) if self.scheduler.has_started(*job) => Reply::Status(JobStatus::InProgress),
            (ApplyOutcome::Controlled(status), _) => Reply::Status(status),
            (ApplyOutcome::Put(versions), _) => {
                let versions = versions.into_iter().map(|(_, _, version)| version);
                let files = request.uploads().iter().map(|file| locate_committed(ctx, file));
                let located = |(version, file)| LocatedVersion { version, file };
                Reply::Located(versions.zip(files).map(located).collect())
            }
            (ApplyOutcome::Done, _) => Reply::Done,
        }
    }
}

/// Returns the address of each live member that holds rows of `job`, with the span of those rows.
fn row_holders(ctx: &Context, job: &Job) -> Vec<(SocketAddr, RowSpan)> {
    let mut holders = Vec::new();
    for (node, held) in &job.held {
        let Some(member) = ctx.view.members.get(node) else { continue };
        holders.push((member.addr, RowSpan::of(&Vec::from_iter(held.inputs.iter().cloned()))));
    }
    holders
}

fn published_models(ctx: &Context) -> Vec<PublishedModel> {
    let published = ctx.state.jobs.models().filter_map(|published| {
        let files = ctx.model_files(&published.model)?;
        Some(PublishedModel {
            model: published.model.clone(),
            version: published.version,
            manifest: files.manifest,
            weights: files.weights,
            further_weights: files.further_weights,
        })
    });
    published.collect()
}

/// Locates a file that was just committed, and may already have been deleted.
fn locate_committed(ctx: &Context, file: &UploadedFile) -> LocatedBlob {
    let record = ctx.state.catalog.record(&file.blob.id);
    let replicas = record.map_or(&file.replicas, |record| &record.replicas);
    LocatedBlob::from_holders(&file.blob, replicas, &ctx.view)
}
