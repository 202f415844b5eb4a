//! Builds the coordinator's replies from the replicated state.

use dlc_protocol::client::{
    JobInfo, JobStatus, LOCATED_MAX, PublishedModel, ROWS_MAX, ReadRequest, Refusal, Reply, Row,
    UNDER_MAX, UnderReplicated, UnderReplicatedFile,
};
use dlc_protocol::peer::Change;
use dlc_protocol::scheduler::{JobCommand, LoadFailure};
use dlc_protocol::sdfs::{Located, UploadedFile};
use dlc_protocol::types::{DiskState, FileName, JobId, Version};
use dlc_scheduler::jobs::Job;
use dlc_sdfs::catalog::VersionRecord;

use super::Coordinator;
use crate::context::Context;
use crate::state::Applied;

impl Coordinator {
    /// Serves a read. Call it only after the leadership has been confirmed.
    pub(super) fn read(&self, ctx: &Context, request: &ReadRequest) -> Result<Reply, Refusal> {
        let (catalog, jobs) = (&ctx.state.catalog, &ctx.state.jobs);
        let job = |id: &JobId| jobs.job(*id).ok_or(Refusal::UnknownJob(*id));
        let rows = |job: &Job, rows: Option<Vec<Row>>| match job.completed {
            Some(_) => Reply::RowsFiled,
            None => Reply::Rows(rows.unwrap_or_default()),
        };
        Ok(match request {
            ReadRequest::Locate { name, newest } => ctx.locate(name, *newest),
            ReadRequest::LocateData { dataset, after } => {
                self.locate_data(ctx, dataset, after.as_ref())
            }
            ReadRequest::Replicas(name) => {
                let record = catalog.newest(name).ok_or(Refusal::NotFound(name.clone()));
                Reply::Located(vec![self.readable(ctx, record?)])
            }
            ReadRequest::UnderReplicated => Reply::UnderReplicated(self.under_replicated(ctx)),
            ReadRequest::Kept => Reply::Kept(catalog.kept()),
            ReadRequest::Models => Reply::Models(published_models(ctx)),
            ReadRequest::RemovedModels => Reply::RemovedModels(jobs.removed_models().to_vec()),
            ReadRequest::Jobs => self.describe_jobs(ctx, None),
            ReadRequest::LateNodes => Reply::LateNodes(self.scheduler.late_nodes(ctx.now)),
            ReadRequest::Rows { job: id, from, count } => {
                self.check_network(ctx, job(id)?)?;
                rows(job(id)?, jobs.rows(*id, *from, ROWS_MAX.min(*count)))
            }
            ReadRequest::Tail { job: id, count } => {
                rows(job(id)?, jobs.tail(*id, ROWS_MAX.min(*count)))
            }
            ReadRequest::Progress(id) => {
                self.check_network(ctx, job(id)?)?;
                self.describe_jobs(ctx, Some(*id))
            }
        })
    }

    /// Locates a version, omitting holders that have reported their replica as corrupt.
    fn readable(&self, ctx: &Context, record: &VersionRecord) -> (Version, Located) {
        let holders = self.planner.readable(record, &ctx.view);
        (record.version, Located::at(&record.blob, holders, &ctx.view))
    }

    fn locate_data(&self, ctx: &Context, dataset: &str, after: Option<&FileName>) -> Reply {
        let found = ctx.state.catalog.matching_after(dataset, after);
        let located =
            Vec::from_iter(found.take(LOCATED_MAX).map(|record| self.readable(ctx, record)));
        if located.is_empty() && after.is_none() && !dataset.is_empty() {
            Reply::Refused(Refusal::EmptyDataset(dataset.into()))
        } else {
            Reply::Located(located)
        }
    }

    /// Fails if a job is stuck because every live node has rejected its model.
    fn check_network(&self, ctx: &Context, job: &Job) -> Result<(), Refusal> {
        let status = job.status(self.scheduler.started(job.id));
        let is_waiting =
            matches!(status, JobStatus::Queued | JobStatus::InProgress) && job.counted < job.total;
        let mut failures = self.scheduler.load_failures(&job.model);
        failures.retain(|(_, failure)| matches!(failure, LoadFailure::Refused(_)));
        match failures.first() {
            Some((node, failure)) if is_waiting && failures.len() == ctx.view.members.len() => {
                let why = format!("{node}: {}", failure.reason());
                Err(Refusal::ModelNotLoaded(job.model.name.clone(), why))
            }
            _ => Ok(()),
        }
    }

    fn under_replicated(&self, ctx: &Context) -> UnderReplicated {
        let members = || ctx.view.members.values();
        let bad_disks = members().filter(|it| it.condition.disk != DiskState::Ok);
        let unreachable = ctx.unreachable.iter();
        let unreachable = unreachable.filter_map(|server| ctx.view.server(server));
        let (versions, stored) = ctx.state.catalog.size();
        let mut under = UnderReplicated {
            versions,
            stored,
            rate: self.planner.rate(ctx.now),
            disks: bad_disks.map(|it| (it.node.clone(), it.condition.disk)).collect(),
            slow: members().filter(|it| it.condition.is_slow).map(|it| it.node.clone()).collect(),
            unreachable: unreachable.map(|it| (it.node.clone(), it.addr)).collect(),
            ..UnderReplicated::default()
        };
        let shortage = |record| Some((record, self.planner.shortage(record, &ctx.view)?));
        for (record, (copies, wanted)) in ctx.state.catalog.records().filter_map(shortage) {
            under.total += 1;
            // A version without any replica cannot be repaired.
            if copies > 0 {
                under.bytes += record.blob.bytes * (wanted - copies) as u64;
            }
            if under.files.len() < UNDER_MAX {
                under.files.push(UnderReplicatedFile {
                    file: record.blob.name.clone(),
                    version: record.version,
                    copies: copies as u64,
                    wanted: wanted as u64,
                });
            }
        }
        under
    }

    /// Describes all jobs, or `only` one.
    fn describe_jobs(&self, ctx: &Context, only: Option<JobId>) -> Reply {
        let jobs = &ctx.state.jobs;
        let describe = |info: JobInfo| {
            let stats = self.scheduler.stats(jobs.job(info.job)?, ctx.now, ctx.uptime());
            Some((info, stats))
        };
        let infos = jobs.infos(&|job| self.scheduler.started(job)).into_iter();
        let infos = infos.filter(|info| only.is_none_or(|job| job == info.job));
        Reply::Jobs(infos.filter_map(describe).collect())
    }

    /// Converts the outcome of an applied change into its reply.
    pub(super) fn outcome_reply(&self, ctx: &Context, request: &Change, outcome: Applied) -> Reply {
        match (outcome, request) {
            (Applied::Refused(refusal), _) => Reply::Refused(refusal),
            (Applied::Deleted(versions), _) => Reply::Deleted(versions),
            (Applied::Published(version), _) => Reply::Published(version),
            (Applied::Submitted(job), _) => Reply::Submitted(job),
            // The coordinator knows that a task was assigned before any row reaches the log.
            (
                Applied::Controlled(JobStatus::Queued),
                Change::Job(JobCommand::Control { job, .. }),
            ) if self.scheduler.started(*job) => Reply::Status(JobStatus::InProgress),
            (Applied::Controlled(status), _) => Reply::Status(status),
            (Applied::Put(versions), _) => {
                let versions = versions.into_iter().map(|(_, _, version)| version);
                let files = request.uploads().iter().map(|file| locate_new(ctx, file));
                Reply::Located(versions.zip(files).collect())
            }
            (Applied::Done, _) => Reply::Done,
        }
    }
}

fn published_models(ctx: &Context) -> Vec<PublishedModel> {
    let published = ctx.state.jobs.models().filter_map(|published| {
        let files = ctx.model_files(&published.model)?;
        Some(PublishedModel {
            model: published.model.clone(),
            version: published.version,
            manifest: files.manifest,
            weights: files.weights,
        })
    });
    published.collect()
}

/// Locates a file that was just committed, and may already have been deleted.
fn locate_new(ctx: &Context, file: &UploadedFile) -> Located {
    let record = ctx.state.catalog.record(&file.blob.id);
    let replicas = record.map_or(&file.replicas, |record| &record.replicas);
    Located::at(&file.blob, replicas, &ctx.view)
}
