//! Submits inference jobs, waits for them, and reads their results.

mod results;

use std::time::Duration;

use dlc_protocol::client::{JobSummary, PublishedModel, ReadRequest, Refusal, Reply};
use dlc_protocol::scheduler::{BatchJob, JobCommand};
use dlc_protocol::types::JobId;

pub use self::results::{JobResults, Rows, results, rows_so_far};
use crate::failover::Failover;
use crate::images::classifier::Classifier;
use crate::images::labels::LabelPrompts;
use crate::table::Columns;
use crate::{Client, ClientError, ask, registry};

/// Interval between polls for a job's progress.
const POLL_PERIOD: Duration = Duration::from_millis(500);

/// The parameters of a job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobRequest<'a> {
    /// Anything that [`registry::find`] accepts: a model's name, a file `NAME.onnx`, or a
    /// repository on Hugging Face.
    pub model: &'a str,
    /// A directory or an S3 address below a share, an uploaded dataset, or a pattern over SDFS
    /// files: `lenet.png` means all files `lenet*.png`.
    pub dataset: &'a str,
    /// The maximum number of inputs per task. If `None`, the scheduler chooses.
    pub batch_size: Option<u32>,
    /// The job's share of the cluster relative to other jobs, at least 1.
    pub weight: u32,
    /// Zero-shot labels that replace the model's own for this job.
    pub labels: Option<Vec<LabelPrompts>>,
    /// Whether the rows have several labels, and embeddings.
    pub columns: Columns,
}

impl<'a> JobRequest<'a> {
    /// Describes a job with one label per input, weight 1, and an automatic batch size.
    pub fn new(model: &'a str, dataset: &'a str) -> JobRequest<'a> {
        JobRequest {
            model,
            dataset,
            batch_size: None,
            weight: 1,
            labels: None,
            columns: Columns::default(),
        }
    }
}

/// Submits a job, and publishes its model first if necessary.
///
/// # Errors
/// The model is not available or cannot fill the columns, the dataset is empty, a parameter is out
/// of range, or the request fails.
pub fn submit(client: &mut Client, request: JobRequest) -> Result<JobId, ClientError> {
    let model = registry::find(client, request.model)?;
    submit_with(client, &model, request)
}

/// Like [`submit`], if the caller has resolved the request's `model`.
///
/// # Errors
/// As for [`submit`].
pub fn submit_with(
    client: &mut Client,
    model: &PublishedModel,
    request: JobRequest,
) -> Result<JobId, ClientError> {
    let JobRequest { dataset, batch_size: batch, weight, labels, columns, .. } = request;
    let job = BatchJob::new(model.model.name.clone(), dataset);
    let mut job = BatchJob { batch, weight, top: columns.top, ..job };
    // An ordinary job is accepted even while the model's files cannot be read.
    if labels.is_some() || columns != Columns::default() || model.model.labels == 0 {
        let mut classifier = Classifier::load(client, model)?;
        if let Some(labels) = labels {
            classifier = classifier.zero_shot(client, labels)?.with_notices();
            job.manifest = Some(registry::store_manifest(client, classifier.manifest())?);
        }
        job.output_kind = classifier.output_kind(columns)?;
    }
    ask!(client.change(JobCommand::Submit(job)), Reply::Submitted)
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
