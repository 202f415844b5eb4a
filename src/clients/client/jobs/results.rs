//! Opens the rows of a job, whether it has ended or is running.
//!
//! Rows end up in [parts](dlc_types::parts), in SDFS or in a destination. Until then they are
//! logged or held. An ended job also stores a *summary* with its specification and row count, as
//! the SDFS file `JOB.csv`.

use std::time::{Duration, Instant};

use dlc_messages::client::{JobSummary, ReadRequest, Refusal, Reply};
use dlc_messages::results::ResultSummary;
use dlc_types::encoding::stored::Stored;
use dlc_types::model::ModelKey;
use dlc_types::row::Row;
use dlc_types::{FileName, JobId};

use super::error::ResultsError;
use super::parts::Parts;
use super::rows::{Rows, read_file};
use crate::{Client, ClientError, ask};

/// Interval between polls while the coordinator stores a job's last rows, or loads the file names
/// of their inputs.
const POLL_PERIOD: Duration = Duration::from_millis(50);
/// How long to wait for the coordinator to store a job's last rows, or to load the file names of
/// their inputs.
const POLL_TIME_MAX: Duration = Duration::from_secs(60);

/// The results of an ended job.
pub struct JobResults<'a> {
    /// The job's specification, row count and completeness.
    pub summary: ResultSummary,
    /// An iterator over the rows, which ends with an error if any row is missing.
    pub rows: Rows<'a>,
}

impl JobResults<'_> {
    /// Checks that every input has a row. With [`IfIncomplete::Accept`], it instead leaves out the
    /// parts that have no live replica, and updates the summary.
    ///
    /// # Errors
    /// The job was cancelled or has failed, some rows are lost, or the request fails.
    pub fn check_complete(&mut self, if_incomplete: IfIncomplete) -> Result<(), ClientError> {
        let JobResults { summary, rows } = self;
        let job = summary.job;
        if !summary.is_complete && if_incomplete == IfIncomplete::Refuse {
            return Err(ResultsError::Incomplete { job, rows: summary.rows }.into());
        }
        let lost = rows.drop_lost_parts()?;
        if lost > 0 && if_incomplete == IfIncomplete::Refuse {
            return Err(ResultsError::RowsLost { job, lost, rows: summary.rows }.into());
        }
        summary.rows = summary.rows.saturating_sub(lost);
        summary.is_complete &= lost == 0;
        rows.expected = Some(summary.rows);
        Ok(())
    }

    /// Returns the directory from which `upload_data` has taken the job's images, if that is known.
    ///
    /// # Errors
    /// The request fails.
    pub fn uploaded_from(&mut self) -> Result<Option<String>, ClientError> {
        let origin = crate::datasets::origin(self.rows.client, &self.summary.spec.dataset)?;
        Ok(origin.map(|origin| origin.directory))
    }
}

/// What to do about a table that lacks the rows of some inputs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IfIncomplete {
    /// Fail before anything is written.
    Refuse,
    /// Read the rows that exist.
    Accept,
}

/// Opens the results of a job that has completed, was cancelled or has failed.
///
/// # Errors
/// The job is running or unknown, its results were deleted or have no readable replica, or the
/// request fails.
pub fn results(client: &mut Client, job: JobId) -> Result<JobResults<'_>, ClientError> {
    await_summary(client, job)?;
    let name = FileName::for_job_results(job);
    let summary = ResultSummary::from_stored(&read_file(client, &name)?)
        .map_err(|cause| ResultsError::InvalidFile(name, cause))?;
    let spec = &summary.spec;
    let mut parts = None;
    if let Some(table) = &summary.table
        && let Some(written) = spec.parts()
    {
        parts = Some(Parts::list(client, job, &written.root, Some(table))?);
    }
    let mut rows = Rows::new(client, job, spec.model.clone(), &spec.output, parts)?;
    rows.location = Some(summary.location.clone());
    rows.vanished = summary.vanished_warning();
    rows.expected = Some(summary.rows);
    Ok(JobResults { rows, summary })
}

/// Waits until an ended job has stored its last rows and its summary. A cancelled job is reported
/// as ended shortly before that.
///
/// # Errors
/// The job is running or unknown, it takes too long, or the request fails.
pub fn await_summary(client: &mut Client, job: JobId) -> Result<(), ClientError> {
    poll(job, || {
        if is_stored(client, job)? {
            return Ok(Some(()));
        }
        if !super::progress(client, job)?.info.status.has_ended() {
            return Err(ResultsError::NotEnded(job).into());
        }
        Ok(None)
    })
}

/// Opens the rows that a job has done so far, whether it has ended or not.
///
/// # Errors
/// The job is unknown, its results were deleted, or the request fails.
pub fn rows_so_far(client: &mut Client, job: JobId) -> Result<Rows<'_>, ClientError> {
    if is_stored(client, job)? {
        return Ok(results(client, job)?.rows);
    }
    let JobSummary { info, location, .. } = super::progress(client, job)?;
    // List the table's parts before asking the workers. A row that is written in between may be
    // missed, but rows are rarely shown twice.
    let opened = info.parts.as_ref().filter(|(_, progress)| progress.is_open);
    let parts = opened.map(|(spec, _)| Parts::list(client, job, &spec.root, None)).transpose()?;
    // Rows move from the Raft log to parts in SDFS. Read the log before `Rows::new` lists those
    // parts, so that a row that moves in between is not missed.
    let logged = logged_rows(client, job)?;
    let holders = ask!(client.request(ReadRequest::RowHolders(job)), Reply::RowHolders)?;
    let model = ModelKey { name: info.model, digest: info.digest, precision: info.precision };
    let mut rows = Rows::new(client, job, model, &info.output, parts)?;
    rows.location = location;
    rows.add_unsealed(logged, holders)?;
    Ok(rows)
}

/// Reads the logged rows of `job` that are not sealed yet.
fn logged_rows(client: &mut Client, job: JobId) -> Result<Vec<Row>, ClientError> {
    let mut unsealed: Vec<Row> = Vec::new();
    loop {
        let from = unsealed.last().map_or(0, |row| row.index + 1);
        let rows =
            poll(job, || match client.request(ReadRequest::UnsealedRows { job, from })? {
                Reply::Rows(rows) => Ok(Some(rows)),
                Reply::Pending => Ok(None),
                _ => Err(client.unexpected()),
            })?;
        if rows.is_empty() {
            return Ok(unsealed);
        }
        unsealed.extend(rows);
    }
}

/// Returns whether `job` has already stored its summary, the SDFS file `JOB.csv`.
pub(super) fn is_stored(client: &mut Client, job: JobId) -> Result<bool, ClientError> {
    let name = FileName::for_job_results(job);
    match client.request(ReadRequest::Locate { name, max_versions: 1 }) {
        // `LocatedJob` means that the job exists, but has not written the file yet.
        Ok(reply) => Ok(!matches!(reply, Reply::LocatedJob(_))),
        Err(ClientError::Refused(Refusal::NotFound(_))) => Err(ResultsError::NoResults(job).into()),
        Err(error) => Err(error),
    }
}

fn poll<T>(
    job: JobId,
    mut attempt: impl FnMut() -> Result<Option<T>, ClientError>,
) -> Result<T, ClientError> {
    let deadline = Instant::now() + POLL_TIME_MAX;
    while Instant::now() < deadline {
        if let Some(value) = attempt()? {
            return Ok(value);
        }
        std::thread::sleep(POLL_PERIOD);
    }
    Err(ResultsError::ResultsUnavailable(job).into())
}
