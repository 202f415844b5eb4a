//! Streams the rows of a job from its segments in SDFS or from its parts, one file at a time.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use dlc_model::postprocess::{self, embedding};
use dlc_protocol::client::{JobSummary, ReadRequest, Refusal, Reply};
use dlc_protocol::job::OutputSpec;
use dlc_protocol::model::ModelKey;
use dlc_protocol::outcome::Outcome;
use dlc_protocol::results::{FileLocation, ResultSummary, Row, SegmentStart};
use dlc_protocol::stored::{FormatError, Stored};
use dlc_protocol::types::{FileName, JobId};
use dlc_table::Schema;

use super::parts::Parts;
use crate::error::{ErrorKind, OperationError};
use crate::failover::Failover;
use crate::{Client, ClientError, ask, transfer};

/// Interval between polls while the coordinator stores a job's last rows, or loads their names.
const POLL_PERIOD: Duration = Duration::from_millis(50);
/// How long to wait for that.
const POLL_TIME_MAX: Duration = Duration::from_secs(60);

/// How many rows are searched for an embedding, and held in memory meanwhile.
const PEEKED_ROWS_MAX: usize = 1_000_000;

/// The rows of a job in input order. Only the segments that overlap the current row are in memory.
///
/// If the job writes parts, these are all rows of its destination, numbered in the order of the parts.
pub struct Rows<'a> {
    /// The model that computed them.
    pub model: ModelKey,
    /// Their columns.
    pub schema: Schema,
    /// What the job has asked for.
    pub output: OutputSpec,
    /// Where their files are, if that is known.
    pub location: Option<FileLocation>,
    client: &'a mut Client,
    failover: Failover,
    /// The unread segments.
    segments: BTreeSet<(SegmentStart, FileName)>,
    /// Rows that were read and not returned yet, by input.
    ready: BTreeMap<u32, Row>,
    /// They come before the segments.
    parts: Option<Parts>,
    /// The rows of the current part that were not returned yet.
    decoded: VecDeque<Row>,
    /// Rows that were read ahead. They come before all others.
    peeked: VecDeque<Row>,
    job: JobId,
    /// The number of rows that the summary of an ended job promises.
    expected: Option<u64>,
    returned: u64,
}

impl<'a> Rows<'a> {
    /// Lists the segments of `job`. `unsealed` must be older than that list, so that a row which is
    /// sealed in between is not missed.
    fn new(
        client: &'a mut Client,
        job: JobId,
        model: ModelKey,
        output: &OutputSpec,
        unsealed: Vec<Row>,
    ) -> Result<Rows<'a>, ClientError> {
        let mut segments = BTreeSet::new();
        let mut after = None;
        loop {
            let names =
                ask!(client.request(ReadRequest::Segments { job, after }), Reply::Segments)?;
            after = names.last().cloned();
            for name in names {
                segments
                    .insert((SegmentStart::of(&name).ok_or_else(|| client.unexpected())?, name));
            }
            if after.is_none() {
                let ready = unsealed.into_iter().map(|row| (row.index, row)).collect();
                let schema = postprocess::schema(output);
                let failover = Failover::discover(client)?;
                return Ok(Rows {
                    model,
                    schema,
                    output: output.clone(),
                    location: None,
                    failover,
                    client,
                    segments,
                    ready,
                    parts: None,
                    decoded: VecDeque::new(),
                    peeked: VecDeque::new(),
                    job,
                    expected: None,
                    returned: 0,
                });
            }
        }
    }

    /// Returns the columns of their table, whose embeddings have the length of the first one.
    ///
    /// # Errors
    /// A segment has no readable replica, or no node is reachable.
    pub fn table_schema(&mut self) -> Result<Schema, ClientError> {
        let mut schema = self.schema.clone();
        while embedding::is_included(&self.output)
            && self.peeked.len() < PEEKED_ROWS_MAX
            && let Some(row) = self.read_next().transpose()?
        {
            let length = embedding::length(&self.output, &row.outcome);
            self.peeked.push_back(row);
            if let Some(length) = length {
                embedding::fix_length(&mut schema, length);
                break;
            }
        }
        Ok(schema)
    }

    /// Returns whether their job had ended, and stored all of them.
    pub fn is_final(&self) -> bool {
        self.expected.is_some()
    }

    /// Returns the last `count` rows. It reads only the segments that hold them.
    ///
    /// # Errors
    /// A segment has no readable replica, or no node is reachable.
    pub fn last_rows(mut self, count: usize) -> Result<Vec<Row>, ClientError> {
        while let Some((SegmentStart { page, .. }, name)) = self.segments.pop_last() {
            self.read(&name)?;
            while self.ready.len() > count {
                self.ready.pop_first();
            }
            // Another segment of the same page may have later rows.
            let is_page_read = self.segments.last().is_none_or(|(next, _)| next.page < page);
            if is_page_read && self.ready.range(page..).count() >= count {
                break;
            }
        }
        let mut rows = Vec::from_iter(self.ready.into_values());
        while rows.len() < count
            && let Some(parts) = &mut self.parts
            && let Some(file) = parts.files.pop_back()
        {
            rows.splice(..0, parts.read(file, &self.schema)?);
        }
        Ok(rows.split_off(rows.len().saturating_sub(count)))
    }

    /// Forgets the segments that have no live replica, and returns how many rows they had.
    fn drop_lost_segments(&mut self) -> Result<u64, ClientError> {
        let client = &mut *self.client;
        let lost = ask!(client.request(ReadRequest::LostSegments(self.job)), Reply::Segments)?;
        let lost: BTreeSet<FileName> = lost.into_iter().collect();
        let dropped = self.segments.extract_if(.., |(_, name)| lost.contains(name));
        Ok(dropped.map(|(segment, _)| u64::from(segment.rows)).sum())
    }

    fn read(&mut self, segment: &FileName) -> Result<(), ClientError> {
        let rows: Vec<Row> = match self
            .failover
            .run(self.client, |client| read_file(client, segment))
        {
            // A running job has just moved its rows into a part.
            Err(ClientError::Refused(Refusal::NotFound(_))) if self.parts.is_some() => Vec::new(),
            rows => rows?,
        };
        // A writer has yet to decide whether these inputs keep an earlier result.
        let is_decided =
            |row: &Row| !matches!(row.outcome, Outcome::Retained | Outcome::Unavailable(_));
        self.ready.extend(rows.into_iter().filter(is_decided).map(|row| (row.index, row)));
        Ok(())
    }
}

impl Iterator for Rows<'_> {
    type Item = Result<Row, ClientError>;

    fn next(&mut self) -> Option<Result<Row, ClientError>> {
        self.peeked.pop_front().map(Ok).or_else(|| self.read_next())
    }
}

impl Rows<'_> {
    fn read_next(&mut self) -> Option<Result<Row, ClientError>> {
        while self.decoded.is_empty()
            && let Some(parts) = &mut self.parts
            && let Some(file) = parts.files.pop_front()
        {
            match parts.read(file, &self.schema) {
                Ok(rows) => self.decoded = rows.into(),
                Err(error) => return Some(Err(error)),
            }
        }
        if let Some(row) = self.decoded.pop_front() {
            self.returned += 1;
            return Some(Ok(Row { index: (self.returned - 1) as u32, ..row }));
        }
        while let Some((start, _)) = self.segments.first()
            && self.ready.first_key_value().is_none_or(|(next, _)| start.first <= *next)
        {
            let (_, name) = self.segments.pop_first()?;
            if let Err(error) = self.read(&name) {
                return Some(Err(error));
            }
        }
        if let Some((_, row)) = self.ready.pop_first() {
            self.returned += 1;
            return Some(Ok(row));
        }
        let expected = self.expected.take().filter(|expected| *expected != self.returned)?;
        Some(
            Err(ResultsError::RowsMissing { job: self.job, found: self.returned, expected }.into()),
        )
    }
}

/// The results of an ended job.
pub struct JobResults<'a> {
    /// What the rows are.
    pub summary: ResultSummary,
    /// They end with an error if any is missing.
    pub rows: Rows<'a>,
}

impl JobResults<'_> {
    /// Checks that every input has a row. With [`IfIncomplete::Accept`], it instead leaves out the
    /// segments that have no live replica, and updates the summary.
    ///
    /// # Errors
    /// The job was cancelled or has failed, some rows are lost, or the request fails.
    pub fn check_complete(&mut self, if_incomplete: IfIncomplete) -> Result<(), ClientError> {
        let JobResults { summary, rows } = self;
        let job = summary.job;
        if !summary.is_complete && if_incomplete == IfIncomplete::Refuse {
            return Err(ResultsError::Incomplete { job, rows: summary.rows }.into());
        }
        let lost = rows.drop_lost_segments()?;
        if lost > 0 && if_incomplete == IfIncomplete::Refuse {
            return Err(ResultsError::RowsLost { job, lost, rows: summary.rows }.into());
        }
        summary.rows = summary.rows.saturating_sub(lost);
        summary.is_complete &= lost == 0;
        rows.expected = Some(summary.rows);
        Ok(())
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
    let summary: ResultSummary = read_file(client, &FileName::for_job_results(job))?;
    let spec = &summary.spec;
    let written = if summary.table.is_some() { spec.parts() } else { None };
    let parts = written
        .map(|written| Parts::list(client, job, &written.root, summary.table.as_ref()))
        .transpose()?;
    let rows = Rows::new(client, job, spec.model.clone(), &spec.output, Vec::new())?;
    let location = Some(summary.location.clone());
    Ok(JobResults { rows: Rows { expected: Some(summary.rows), parts, location, ..rows }, summary })
}

/// Waits until an ended job has stored its last rows. A cancelled one has ended for its user a moment
/// before that.
///
/// # Errors
/// The job is running or unknown, it takes too long, or the request fails.
pub fn await_summary(client: &mut Client, job: JobId) -> Result<(), ClientError> {
    poll(job, || match is_stored(client, job)? {
        true => Ok(Some(())),
        false if super::progress(client, job)?.info.status.has_ended() => Ok(None),
        false => Err(ResultsError::NotEnded(job).into()),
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
    // Listing them first means that a row may be missed, but is rarely shown twice.
    let opened = info.parts.as_ref().filter(|(_, progress)| progress.is_open);
    let parts = opened.map(|(spec, _)| Parts::list(client, job, &spec.root, None)).transpose()?;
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
            let model = ModelKey { name: info.model, digest: info.digest };
            let rows = Rows::new(client, job, model, &info.output, unsealed)?;
            return Ok(Rows { parts, location, ..rows });
        }
        unsealed.extend(rows);
    }
}

/// Returns whether `job` has written its result file, as opposed to being yet to write it.
fn is_stored(client: &mut Client, job: JobId) -> Result<bool, ClientError> {
    let name = FileName::for_job_results(job);
    match client.request(ReadRequest::Locate { name, max_versions: 1 }) {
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

fn read_file<T: Stored>(client: &mut Client, name: &FileName) -> Result<T, ClientError> {
    let newest = transfer::locate(client, name, 1)?.pop();
    let file = newest.ok_or_else(|| client.unexpected())?.file;
    let content = transfer::read(client, &file)?;
    T::from_stored(&content).map_err(|cause| ResultsError::InvalidFile(name.clone(), cause).into())
}

/// Why the rows of a job cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ResultsError {
    /// The job is still running.
    #[error(
        "job {0} has not ended: `wait {0}` waits for it, and `get {0}.csv LOCAL` has its rows so far"
    )]
    NotEnded(JobId),
    /// The job was cancelled or has failed.
    #[error(
        "job {job} was cancelled or has failed, so its table is incomplete: `wait {job}` says why. \
         `--partial` (over HTTP, `?partial=true`) writes the rows that exist ({rows})"
    )]
    Incomplete {
        /// The job.
        job: JobId,
        /// The number of rows that it has.
        rows: u64,
    },
    /// Some segments of an ended job have no live replica.
    #[error(
        "no live node has {lost} of the {rows} rows of job {job}: start the nodes that are down, or \
         run the job again. `--partial` (over HTTP, `?partial=true`) writes the other rows"
    )]
    RowsLost {
        /// The job.
        job: JobId,
        /// The number of rows in those segments.
        lost: u64,
        /// The number of all its rows.
        rows: u64,
    },
    /// The job never existed, or its results were deleted.
    #[error("there is no job {0}, or its results were deleted: `ls` lists the result files")]
    NoResults(JobId),
    /// The coordinator cannot store the job's last rows, or read their names.
    #[error(
        "the rows of job {0} are not available yet: `status` shows full disks and missing nodes"
    )]
    ResultsUnavailable(JobId),
    /// A file of a job cannot be decoded.
    #[error("cannot read {0}: {1}")]
    InvalidFile(FileName, FormatError),
    /// The segments of a job do not add up.
    #[error(
        "SDFS has {found} of the {expected} rows of job {job}: the others were deleted or lost"
    )]
    RowsMissing {
        /// The job.
        job: JobId,
        /// The number of rows in its segments.
        found: u64,
        /// The number that it had when it ended.
        expected: u64,
    },
}

impl OperationError for ResultsError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::NotEnded(..) | Self::Incomplete { .. } | Self::RowsLost { .. } => {
                ErrorKind::Conflict
            }
            Self::NoResults(..) => ErrorKind::NotFound,
            Self::ResultsUnavailable(..) => ErrorKind::Unavailable,
            Self::InvalidFile(..) | Self::RowsMissing { .. } => ErrorKind::Internal,
        }
    }
}
