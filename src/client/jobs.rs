//! Submits inference jobs over SDFS datasets, waits for them, and reads their results.

use std::io::Cursor;
use std::time::Duration;

use dlc_protocol::client::{JobSummary, ReadRequest, Refusal, Reply, Row};
use dlc_protocol::scheduler::{JobCommand, Outcome};
use dlc_protocol::types::{FileName, JobId, WallTime};

use crate::error::JobError;
use crate::failover::Failover;
use crate::{Client, ClientError, ask, registry, transfer};

/// Interval between polls for a job's progress.
const POLL_PERIOD: Duration = Duration::from_millis(500);

/// The parameters of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct JobRequest<'a> {
    /// Anything that [`registry::find`] accepts: a model's name, a file `NAME.onnx`, or a
    /// repository on Hugging Face.
    pub model: &'a str,
    /// The inputs in SDFS. `lenet.png` means all files `lenet*.png`.
    pub dataset: &'a str,
    /// The maximum number of inputs per task.
    pub batch_size: u32,
    /// The job's share of the cluster relative to other jobs, at least 1.
    pub weight: u32,
}

/// Submits a job, and publishes its model first if necessary.
///
/// # Errors
/// The model is not available, the dataset is empty, a parameter is out of range, or the request
/// fails.
pub fn submit(client: &mut Client, request: JobRequest) -> Result<JobId, ClientError> {
    let submit = JobCommand::Submit {
        model: registry::find(client, request.model)?.model.name,
        dataset: request.dataset.into(),
        batch: request.batch_size,
        weight: request.weight,
        at: WallTime(0),
    };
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

/// Blocks until a job has completed or is cancelled, and returns its final state.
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

/// Downloads the result file of an ended job, and iterates over its rows.
///
/// # Errors
/// The file does not exist or has no readable replica. The iterator yields
/// [`JobError::InvalidRow`] for a row that cannot be parsed.
pub fn results(
    client: &mut Client,
    job: JobId,
) -> Result<impl Iterator<Item = Result<Row, ClientError>> + use<>, ClientError> {
    let name = FileName::for_job_results(job);
    let newest = transfer::locate(client, &name, 1)?.pop();
    let file = newest.ok_or_else(|| client.unexpected())?.file;
    let content = transfer::read(client, &file)?;
    let records = csv::Reader::from_reader(Cursor::new(content)).into_records();
    Ok(records.zip(1..).map(move |(record, row)| {
        let parsed = record.ok().as_ref().and_then(parse_row);
        parsed.ok_or_else(|| JobError::InvalidRow { name: name.clone(), row }.into())
    }))
}

fn parse_row(record: &csv::StringRecord) -> Option<Row> {
    let file = FileName::new(record.get(0)?).ok()?;
    let label = record.get(1)?;
    let confidence = record.get(2)?;
    let error = record.get(3)?;
    let outcome = if confidence.is_empty() {
        Outcome::Error(error.into())
    } else {
        Outcome::Label { label: label.into(), confidence: confidence.parse().ok()? }
    };
    Some(Row { file, outcome })
}
