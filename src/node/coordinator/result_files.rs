//! Stores the rows of a finished job as version 0 of `JOB.csv`, and then ends the job.
//!
//! The coordinator's node uploads the file as a client would, and it is committed like any other
//! upload. After a failover, the new coordinator writes the file again. That is safe, because the
//! catalog keeps only the first result file of a job.

use std::time::Duration;

use dlc_protocol::peer::ForwardId;
use dlc_protocol::scheduler::{Accuracy, JobCommand};
use dlc_protocol::sdfs::UploadedFile;
use dlc_protocol::types::{BlobId, FileName, JobId, Time};
use dlc_sdfs::Candidates;

use super::{CommitOwner, Coordinator};
use crate::context::Context;
use crate::io::Output;

/// The delay before a failed upload is retried.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// The progress of ending a job that has all its rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ResultStage {
    /// Its result file will be uploaded at this time.
    Due(Time),
    /// Its result file is being replicated or committed.
    Storing(BlobId),
    /// Its completion is proposed, or will be once its accuracy is known.
    Ending,
}

impl ResultStage {
    pub(super) fn retry(now: Time) -> ResultStage {
        ResultStage::Due(now + RETRY_DELAY)
    }

    pub(super) fn poll_timeout(&self) -> Option<Time> {
        if let ResultStage::Due(at) = self { Some(*at) } else { None }
    }
}

impl Coordinator {
    /// Advances every job that has all its rows by one step.
    pub(super) fn publish_results(&mut self, ctx: &mut Context) {
        let complete =
            ctx.state.jobs.unfinished().filter(|job| job.is_final() && !ctx.state.is_rebuilding);
        let complete: Vec<(JobId, bool)> = complete.map(|job| (job.id, job.is_ephemeral)).collect();
        self.results.retain(|job, _| complete.binary_search_by_key(job, |it| it.0).is_ok());
        for (job, is_ephemeral) in complete {
            match *self.results.entry(job).or_insert(ResultStage::Due(ctx.now)) {
                ResultStage::Ending => {}
                _ if is_ephemeral => {
                    self.set_stage(job, ResultStage::Ending);
                    self.end_job(ctx, job, None);
                }
                _ if ctx.state.catalog.has_been_put(&FileName::for_job_results(job)) => {
                    self.set_stage(job, ResultStage::Ending);
                    self.compute_accuracy(ctx, job);
                }
                ResultStage::Due(at) if at <= ctx.now => {
                    let stage = self
                        .push_result(ctx, job)
                        .map_or(ResultStage::retry(ctx.now), ResultStage::Storing);
                    self.set_stage(job, stage);
                }
                ResultStage::Due(_) | ResultStage::Storing(_) => {}
            }
        }
    }

    pub(super) fn set_stage(&mut self, job: JobId, stage: ResultStage) {
        if let Some(ResultStage::Storing(blob)) = self.results.insert(job, stage) {
            self.uploads.finish(&[blob]);
        }
    }

    /// Starts uploading the result file. Returns `None` if too few members can store it.
    fn push_result(&mut self, ctx: &mut Context, job: JobId) -> Option<BlobId> {
        // The job id serves as the token. The gateway's tokens start at a random value, so they do
        // not collide with it.
        let names = vec![FileName::for_job_results(job)];
        let from = ForwardId { server: ctx.me.clone(), token: job.0 };
        let members = Candidates::new(&ctx.view, &self.unreachable);
        let placement =
            self.uploads.begin(ctx.now, names, Vec::new(), &from, &members).ok()?.pop()?;
        let blob = placement.blob;
        let job = Box::new(ctx.state.jobs.job(job)?.clone());
        ctx.outputs.push_back(Output::PushResult(job, placement));
        Some(blob)
    }

    /// Handles a finished upload of a result file, and queues the file for its commit.
    pub(crate) fn handle_pushed(&mut self, ctx: &Context, file: UploadedFile) {
        let is_awaited =
            |job: &JobId| self.results.get(job) == Some(&ResultStage::Storing(file.blob.id));
        if let Some(job) = file.blob.name.job().filter(is_awaited) {
            let files = [file];
            match self.uploads.commit(ctx.now, &files) {
                Ok(()) => drop(
                    self.new_files
                        .insert(CommitOwner::Result(job), self.planner.add_new_files(&files)),
                ),
                Err(_) => self.set_stage(job, ResultStage::retry(ctx.now)),
            }
        }
    }

    /// Starts scoring the job if its dataset has labels, and ends it immediately otherwise.
    fn compute_accuracy(&self, ctx: &mut Context, job: JobId) {
        let output = || {
            let job = Box::new(ctx.state.jobs.job(job)?.clone());
            let labels = FileName::for_labels(&job.dataset).ok()?;
            let labels = ctx.locate_blob(ctx.state.catalog.newest(&labels)?);
            Some(Output::ComputeAccuracy { job, labels })
        };
        match output() {
            Some(output) => ctx.outputs.push_back(output),
            None => self.end_job(ctx, job, None),
        }
    }

    /// Proposes the completion of a job whose result file, if it has one, is committed.
    pub(crate) fn end_job(&self, ctx: &mut Context, job: JobId, accuracy: Option<Accuracy>) {
        let at = ctx.wall_now();
        ctx.propose(None, JobCommand::Completed { job, at, accuracy });
    }
}
