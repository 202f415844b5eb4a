//! Streams the rows of a job from its segments in SDFS, one page of inputs at a time.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use dlc_protocol::client::{ReadRequest, Refusal, Reply};
use dlc_protocol::results::{ResultSummary, Row, page_of_segment};
use dlc_protocol::types::{FileName, JobId};
use serde::de::DeserializeOwned;

use crate::error::JobError;
use crate::failover::Failover;
use crate::{Client, ClientError, ask, transfer};

/// Interval between polls while the coordinator stores a job's last rows, or loads their names.
const POLL_PERIOD: Duration = Duration::from_millis(50);
/// How long to wait for that.
const POLL_TIME_MAX: Duration = Duration::from_secs(60);

/// The rows of a job in input order. At most one page of segments is in memory.
pub struct Rows<'a> {
    client: &'a mut Client,
    failover: Failover,
    /// The unread segments, by the first input of their page.
    segments: BTreeMap<u32, Vec<FileName>>,
    /// Rows that were read and not returned yet, by input.
    ready: BTreeMap<u32, Row>,
}

impl<'a> Rows<'a> {
    /// Lists the segments of `job`. `unsealed` must be older than that list, so that a row which is
    /// sealed in between is not missed.
    fn new(
        client: &'a mut Client,
        job: JobId,
        unsealed: Vec<Row>,
    ) -> Result<Rows<'a>, ClientError> {
        let mut segments: BTreeMap<u32, Vec<FileName>> = BTreeMap::new();
        let mut after = None;
        loop {
            let names =
                ask!(client.request(ReadRequest::Segments { job, after }), Reply::Segments)?;
            after = names.last().cloned();
            for name in names {
                let page = page_of_segment(&name).ok_or_else(|| client.unexpected())?;
                segments.entry(page).or_default().push(name);
            }
            if after.is_none() {
                let ready = unsealed.into_iter().map(|row| (row.index, row)).collect();
                return Ok(Rows { failover: Failover::discover(client)?, client, segments, ready });
            }
        }
    }

    /// Returns the last `count` rows. It reads only the segments that hold them.
    ///
    /// # Errors
    /// A segment has no readable replica, or no node is reachable.
    pub fn last_rows(mut self, count: usize) -> Result<Vec<Row>, ClientError> {
        while let Some((page, names)) = self.segments.pop_last() {
            self.read(&names)?;
            if self.ready.range(page..).count() >= count {
                break;
            }
        }
        let skipped = self.ready.len().saturating_sub(count);
        Ok(self.ready.into_values().skip(skipped).collect())
    }

    fn read(&mut self, segments: &[FileName]) -> Result<(), ClientError> {
        for name in segments {
            let rows: Vec<Row> = self.failover.run(self.client, |it| read_file(it, name))?;
            self.ready.extend(rows.into_iter().map(|row| (row.index, row)));
        }
        Ok(())
    }
}

impl Iterator for Rows<'_> {
    type Item = Result<Row, ClientError>;

    fn next(&mut self) -> Option<Result<Row, ClientError>> {
        while let Some(page) = self.segments.first_entry()
            && self.ready.first_key_value().is_none_or(|(next, _)| page.key() <= next)
        {
            let names = page.remove();
            if let Err(error) = self.read(&names) {
                return Some(Err(error));
            }
        }
        self.ready.pop_first().map(|(_, row)| Ok(row))
    }
}

/// The results of an ended job. It iterates over the rows in input order, and ends with an error if
/// any is missing.
pub struct JobResults<'a> {
    /// What the rows are.
    pub summary: ResultSummary,
    rows: Rows<'a>,
    /// The number of rows so far; `None` after the end.
    returned: Option<u64>,
}

impl Iterator for JobResults<'_> {
    type Item = Result<Row, ClientError>;

    fn next(&mut self) -> Option<Result<Row, ClientError>> {
        let found = self.returned.take()?;
        let ResultSummary { job, rows: expected, .. } = self.summary;
        match self.rows.next() {
            Some(Ok(row)) => {
                self.returned = Some(found + 1);
                Some(Ok(row))
            }
            None if found != expected => {
                Some(Err(JobError::RowsMissing { job, found, expected }.into()))
            }
            end => end,
        }
    }
}

/// Opens the results of a job that has completed, was cancelled or has failed.
///
/// # Errors
/// The job is running or unknown, its results were deleted or have no readable replica, or the
/// request fails.
pub fn results(client: &mut Client, job: JobId) -> Result<JobResults<'_>, ClientError> {
    let name = FileName::for_job_results(job);
    // A cancelled job has ended for its user, a moment before it has stored its last rows.
    poll(job, || match is_stored(client, job)? {
        true => Ok(Some(())),
        false if super::progress(client, job)?.info.status.has_ended() => Ok(None),
        false => Err(JobError::NotEnded(job).into()),
    })?;
    let summary = read_file(client, &name)?;
    Ok(JobResults { summary, rows: Rows::new(client, job, Vec::new())?, returned: Some(0) })
}

/// Opens the rows that a job has done so far, whether it has ended or not.
///
/// # Errors
/// The job is unknown or ephemeral, its results were deleted, or the request fails.
pub fn rows_so_far(client: &mut Client, job: JobId) -> Result<Rows<'_>, ClientError> {
    let mut unsealed: Vec<Row> = Vec::new();
    let mut has_more = !is_stored(client, job)?;
    while has_more {
        let from = unsealed.last().map_or(0, |row| row.index + 1);
        let rows =
            poll(job, || match client.request(ReadRequest::UnsealedRows { job, from })? {
                Reply::Rows(rows) => Ok(Some(rows)),
                Reply::Pending => Ok(None),
                _ => Err(client.unexpected()),
            })?;
        has_more = !rows.is_empty();
        unsealed.extend(rows);
    }
    Rows::new(client, job, unsealed)
}

/// Returns whether `job` has written its result file, as opposed to being yet to write it.
fn is_stored(client: &mut Client, job: JobId) -> Result<bool, ClientError> {
    let name = FileName::for_job_results(job);
    match client.request(ReadRequest::Locate { name, max_versions: 1 }) {
        Ok(reply) => Ok(!matches!(reply, Reply::LocatedJob(_))),
        Err(ClientError::Refused(Refusal::NotFound(_))) => Err(JobError::NoResults(job).into()),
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
    Err(JobError::ResultsUnavailable(job).into())
}

fn read_file<T: DeserializeOwned>(client: &mut Client, name: &FileName) -> Result<T, ClientError> {
    let newest = transfer::locate(client, name, 1)?.pop();
    let file = newest.ok_or_else(|| client.unexpected())?.file;
    let content = transfer::read(client, &file)?;
    dlc_protocol::decode_large(&content).map_err(|_| JobError::InvalidFile(name.clone()).into())
}
