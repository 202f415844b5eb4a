//! How the results of a job are stored in SDFS.
//!
//! The rows are in immutable *segments*. Each covers some of the inputs of one page, and is named
//! after that page and its first input. The file `JOB.csv` holds the [`ResultSummary`], and is
//! written last. A client streams the table from the segments, one page at a time.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::job::JobSpec;
use crate::outcome::{Outcome, RowBytes};
use crate::parts::{Identity, PartsSummary};
use crate::selection::Selection;
use crate::stored::{Stored, StoredFormat};
use crate::types::{FileName, JobId};

/// Returns the name of the page of inputs that begins with input `first`.
pub fn page_name(job: JobId, first: u32) -> FileName {
    FileName::for_job_part(job, &format!("inputs-{first:010}"))
}

/// Returns the name of a segment with `rows`, whose page begins with input `page`. Segments sort by
/// page.
pub fn segment_name(job: JobId, page: u32, rows: &[Row]) -> FileName {
    let first = rows.first().map_or(page, |row| row.index);
    FileName::for_job_part(job, &format!("rows-{page:010}-{first:010}-{}", rows.len()))
}

/// Returns the prefix of the names of all segments of `job`.
pub fn segments_prefix(job: JobId) -> FileName {
    FileName::for_job_part(job, "rows-")
}

/// What the name of a segment says. Segments of one page may interleave.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SegmentStart {
    /// The first input of its page.
    pub page: u32,
    /// Its own first input.
    pub first: u32,
    /// The number of its rows.
    pub rows: u32,
}

impl SegmentStart {
    /// Parses the result of [`segment_name`].
    pub fn of(name: &FileName) -> Option<SegmentStart> {
        let mut numbers = name.as_str().split('-').skip(1).map(|number| number.parse().ok());
        Some(SegmentStart {
            page: numbers.next()??,
            first: numbers.next()??,
            rows: numbers.next()??,
        })
    }
}

/// A result row.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Row {
    /// The index of the input in its job.
    pub index: u32,
    /// The input's path, relative to the dataset's directory or prefix.
    pub file: String,
    /// Its ground-truth label when the job began, if it had one.
    pub truth: Option<String>,
    /// Its values of [`OutputSpec::kept`](crate::job::OutputSpec::kept), if there are any.
    pub kept: Option<RowBytes>,
    /// The encoded values, or the error.
    pub outcome: Outcome,
    /// Set if its job writes parts.
    pub identity: Option<Identity>,
}

impl Row {
    /// Returns the size of its name and its values, in bytes.
    pub fn bytes(&self) -> usize {
        let kept = self.kept.as_ref().map_or(0, |values| values.0.len());
        self.file.len() + kept + self.outcome.bytes()
    }
}

impl Stored for Vec<Row> {
    const FORMAT: StoredFormat = StoredFormat { name: "segment of rows", tag: *b"row" };
}

/// Where the files of a job's rows were.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FileLocation {
    /// In SDFS, under this prefix followed by [`Row::file`]. The prefix may be empty.
    Stored(String),
    /// In a share.
    Shared(SharedLocation),
}

/// A dataset that nodes read in place.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedLocation {
    /// The directory, or the prefix in a bucket.
    pub root: String,
    /// What is read below it.
    pub selection: Arc<Selection>,
}

/// Describes the rows of an ended job. It outlives the job's model, dataset and history entry.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ResultSummary {
    /// The job that has computed the rows.
    pub job: JobId,
    /// The parameters of that job, from which the columns follow.
    pub spec: JobSpec,
    /// The labels that it could predict.
    pub labels: Vec<String>,
    /// The number of inputs with a true label that it would have if no file in its dataset's table
    /// of labels were absent. It may be 0 if there is no such table.
    pub labelled_files: u64,
    /// Where its files were.
    pub location: FileLocation,
    /// The number of rows in all segments or parts.
    pub rows: u64,
    /// The table that the job has left, if it has written parts.
    pub table: Option<PartsSummary>,
    /// See [`JobInfo::skipped`](crate::client::JobInfo::skipped).
    pub skipped: u64,
    /// Whether every input has a row, as opposed to a job that was cancelled or has failed.
    pub is_complete: bool,
}

impl Stored for ResultSummary {
    const FORMAT: StoredFormat = StoredFormat { name: "job summary", tag: *b"job" };
}
