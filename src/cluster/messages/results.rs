//! How the results of a job are stored in SDFS.
//!
//! A job with `--out DIR/` keeps its rows in its [destination](dlc_types::parts) instead.
//!
//! The rows are in immutable parts. A part has rows in input order, but the parts of several
//! workers interleave. The file `JOB.csv` holds the [`ResultSummary`], and is written last.

use std::ops::Range;
use std::sync::Arc;

use dlc_types::encoding::stored::{Stored, StoredFormat, converted, since};
use dlc_types::job::JobSpec;
use dlc_types::metrics::accuracy::Accuracy;
use dlc_types::migrations::JobSpecV1;
use dlc_types::part_format::PartKind;
use dlc_types::parts::{PartsSummary, VanishedWarning};
use dlc_types::row::Row;
use dlc_types::source::omissions::Tally;
use dlc_types::source::selection::Selection;
use dlc_types::{FileName, JobId, UploadedFile};
use serde::{Deserialize, Serialize};

/// Returns the SDFS name of one of a job's pages. `number` counts from 0.
pub fn page_name(job: JobId, number: u64) -> FileName {
    FileName::for_job_part(job, &format!("inputs-{number:010}"))
}

/// Returns the prefix of the names of all parts that are the results of `job`.
pub fn stored_parts_prefix(job: JobId) -> FileName {
    FileName::for_job_part(job, "rows-")
}

/// The range of input indexes that a part covers, and its row count. Both are in the part's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RowSpan {
    /// The input index of the first row.
    pub first: u32,
    /// An inclusive upper bound of the rows' input indexes.
    pub last: u32,
    /// The number of rows.
    pub rows: u32,
}

impl RowSpan {
    /// Describes the rows of `inputs`, which are in order.
    ///
    /// # Panics
    /// If there are no inputs.
    pub fn of(inputs: &[Range<u32>]) -> RowSpan {
        let rows = inputs.iter().map(|range| range.end - range.start).sum();
        RowSpan { first: inputs[0].start, last: inputs[inputs.len() - 1].end - 1, rows }
    }

    /// Returns the name of the part that has these rows of the results of `job`.
    pub fn part_name(self, job: JobId) -> FileName {
        let RowSpan { first, last, rows } = self;
        FileName::for_job_part(job, &format!("rows-{first:010}-{last:010}-{rows}.parquet"))
    }

    /// Returns the name of a file that is in SDFS only until the writer of `job` has read it.
    pub fn pending_name(self, job: JobId) -> FileName {
        FileName::for_job_part(job, &format!("pending-{:010}", self.first))
    }

    /// Parses a name that begins with [`stored_parts_prefix`].
    pub fn parse(name: &FileName) -> Option<RowSpan> {
        let Some(stem) = name.as_str().strip_suffix(".parquet") else {
            return crate::migrations::span_of_segment(name);
        };
        let fields = stem.split('-').skip(1);
        let numbers: Vec<u32> = fields.map(|field| field.parse().ok()).collect::<Option<_>>()?;
        let [first, last, rows] = numbers.try_into().ok()?;
        Some(RowSpan { first, last, rows })
    }
}

/// The log's record of a part. It is ignored whole if it overlaps an earlier part.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoggedPart {
    /// The job that the rows belong to.
    pub job: JobId,
    /// The file with the rows. A file in the destination has no replicas, and its digest is
    /// computed over only its header and index.
    pub file: UploadedFile,
    /// The indexes of the inputs that have a row in the part.
    pub inputs: Vec<Range<u32>>,
    /// The part's error rows, counted by cause.
    pub errors: Tally,
    /// How the rows compare with the ground truth.
    pub accuracy: Accuracy,
    /// Where the file is, and what it has.
    #[serde(deserialize_with = "since::<3, _, _>")]
    pub kind: PartKind,
}

/// Where a job's input files were when it ran.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FileLocation {
    /// In SDFS, under this prefix followed by the `file` of a row. The prefix may be empty.
    Stored(String),
    /// In a directory or a bucket that the nodes read in place.
    Shared(SharedLocation),
}

/// A dataset that nodes read in place.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedLocation {
    /// The destination.
    pub root: String,
    /// The files and columns that are read below the root.
    pub selection: Arc<Selection>,
}

/// The last rows of a job whose other rows are freed, which its page goes on showing.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RowSample {
    /// The rows, in their order.
    pub rows: Vec<Row>,
    /// Where their input files were.
    pub location: FileLocation,
}

/// Describes the rows of an ended job. It outlives the job's model, dataset and history entry.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ResultSummary {
    /// The job that has computed the rows.
    pub job: JobId,
    /// The parameters of the job, which determine the columns.
    #[serde(deserialize_with = "converted::<2, JobSpecV1, _, _>")]
    pub spec: JobSpec,
    /// The classes of the job's first model, in the model's order.
    pub labels: Vec<String>,
    /// The number of inputs that would have a true label if all files in the dataset's table of
    /// labels existed. It may be 0 if there is no such table.
    pub labelled_files: u64,
    /// Where the job's input files were.
    pub location: FileLocation,
    /// The number of rows in all parts.
    pub rows: u64,
    /// The totals of the table at the end of the job, if the job has `--out DIR/`.
    pub table: Option<PartsSummary>,
    /// The number of listed directory entries that were not inputs.
    pub skipped: u64,
    /// Whether every input has a row, as opposed to a job that was cancelled or has failed.
    pub is_complete: bool,
}

impl ResultSummary {
    /// Returns whether the job's table has results of another model, from before a run with
    /// `--allow-change model`.
    pub fn has_other_model(&self) -> bool {
        let Some((table, own)) = self.table.as_ref().zip(self.spec.model_record.as_ref()) else {
            return false;
        };
        table.models.iter().any(|identity| *identity != own.identity)
    }

    /// Returns the warning for readers of the job's table, if the job has left results of vanished
    /// inputs in it.
    pub fn vanished_warning(&self) -> Option<VanishedWarning> {
        let run = self.table.as_ref()?.run.as_ref()?;
        if run.is_appending { None } else { VanishedWarning::new(run.vanished) }
    }
}

impl Stored for ResultSummary {
    const FORMAT: StoredFormat = StoredFormat { name: "job summary", tag: *b"job" };
}
