//! Submits inference jobs, waits for them, and reads their results.

mod results;

use std::time::Duration;

use dlc_protocol::client::{JobSummary, ReadRequest, Refusal, Reply};
use dlc_protocol::scheduler::{BatchJob, FileRef, JobCommand, OutputKind};
use dlc_protocol::types::JobId;

pub use self::results::{JobResults, Rows, results, rows_so_far};
use crate::failover::Failover;
use crate::{Client, ClientError, ask, registry};

/// Interval between polls for a job's progress.
const POLL_PERIOD: Duration = Duration::from_millis(500);

/// The parameters of a job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobRequest<'a> {
    /// Anything that [`registry::find`] accepts: a model's name, a file `NAME.onnx`, or a
    /// repository on Hugging Face.
    pub model: &'a str,
    /// A directory below a share, an uploaded dataset, or a pattern over SDFS files: `lenet.png`
    /// means all files `lenet*.png`.
    pub dataset: &'a str,
    /// The maximum number of inputs per task. If `None`, the scheduler chooses.
    pub batch_size: Option<u32>,
    /// The job's share of the cluster relative to other jobs, at least 1.
    pub weight: u32,
    /// What to compute for each input.
    pub output_kind: OutputKind,
    /// The number of labels per row that the job's tables show.
    pub top: u8,
    /// A stored manifest that replaces the model's own for this job.
    pub manifest: Option<FileRef>,
}

impl<'a> JobRequest<'a> {
    /// Describes a job with one label per input, weight 1, and an automatic batch size.
    pub fn new(model: &'a str, dataset: &'a str) -> JobRequest<'a> {
        JobRequest {
            model,
            dataset,
            batch_size: None,
            weight: 1,
            output_kind: OutputKind::Label,
            top: 1,
            manifest: None,
        }
    }
}

/// Submits a job, and publishes its model first if necessary.
///
/// # Errors
/// The model is not available, the dataset is empty, a parameter is out of range, or the request
/// fails.
pub fn submit(client: &mut Client, request: JobRequest) -> Result<JobId, ClientError> {
    let JobRequest { model, dataset, batch_size: batch, weight, output_kind, top, manifest } =
        request;
    let job = BatchJob::new(registry::find(client, model)?.model.name, dataset);
    let submit = JobCommand::Submit(BatchJob { manifest, batch, weight, output_kind, top, ..job });
    ask!(client.change(submit), Reply::Submitted)
}

/// Returns the current state of a job.
///
/// # Errors
/// The job does not exist, no node can run its model, or the request fails.
pub fn progress(client: &mut Client, job: JobId) -> Result<JobSummary, ClientError> {
    let mut jobs = ask!(client.request(ReadRequest::Progress(job)), Reply::Jobs)?;
    jobs.pop().ok_or_else(|| client.unexpected())
}

/// Blocks until a job has completed, is cancelled or has failed, and returns its final state.
///
/// Fails over to another node if necessary, and keeps waiting through a change of coordinator.
///
/// # Errors
/// The job does not exist, no node can run its model, or no node is reachable.
pub fn wait(client: &mut Client, job: JobId) -> Result<JobSummary, ClientError> {
    watch(client, job, |_| Ok(()))
}

/// Like [`wait`], but calls `observe` after each poll of the unfinished job. Its argument is `None`
/// while there is no coordinator.
///
/// # Errors
/// As for [`wait`], or the first error of `observe`.
pub fn watch(
    client: &mut Client,
    job: JobId,
    mut observe: impl FnMut(Option<&JobSummary>) -> Result<(), ClientError>,
) -> Result<JobSummary, ClientError> {
    let mut failover = Failover::discover(client)?;
    let poll = |client: &mut Client| progress(client, job);
    let mut latest = Some(failover.run(client, poll)?);
    loop {
        if let Some(ended) = latest.take_if(|it| it.info.status.has_ended()) {
            return Ok(ended);
        }
        observe(latest.as_ref())?;
        std::thread::sleep(POLL_PERIOD);
        latest = match failover.run(client, poll) {
            Err(ClientError::Refused(Refusal::NoQuorum(_))) => None,
            result => Some(result?),
        };
    }
}
