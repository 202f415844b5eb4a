//! How the results of a job are stored in SDFS.
//!
//! A job with `--out DIR/` keeps its rows in its [destination](crate::parts) instead.
//!
//! The rows are in immutable parts. A part has rows in input order, but the parts of several
//! workers interleave. The file `JOB.csv` holds the [`ResultSummary`], and is written last.

use std::fmt;
use std::num::NonZero;
use std::ops::Range;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::encoding::stored::{Stored, StoredFormat};
use crate::job::JobSpec;
use crate::metrics::accuracy::Accuracy;
use crate::outcome::{Outcome, RowBytes};
use crate::parts::{Identity, PartsSummary, hash};
use crate::sdfs::UploadedFile;
use crate::source::omissions::Tally;
use crate::source::selection::Selection;
use crate::types::{FileName, JobId};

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
        let fields = name.as_str().strip_suffix(".parquet")?.split('-').skip(1);
        let numbers: Vec<u32> = fields.map(|field| field.parse().ok()).collect::<Option<_>>()?;
        let [first, last, rows] = numbers.try_into().ok()?;
        Some(RowSpan { first, last, rows })
    }
}

/// Counts the error rows among `rows` by their causes.
pub fn count_errors(rows: &[Row]) -> Tally {
    let mut errors = Tally::default();
    for row in rows.iter().filter(|row| !row.is_skipped_path()) {
        if let Err(cause) = row.outcome.row() {
            errors.add(cause, &row.file);
        }
    }
    errors
}

/// A result row.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Row {
    /// The index of the input in its job.
    pub index: u32,
    /// The input's path, relative to the root.
    pub file: String,
    /// The input's ground-truth label when the job began, if it had a label.
    pub truth: Option<String>,
    /// The encoded values of the kept columns ([`OutputSpec::kept`](crate::job::OutputSpec::kept)),
    /// if there are any.
    pub kept: Option<RowBytes>,
    /// The encoded values, or the error.
    pub outcome: Outcome,
    /// The identity by which later runs recognize the input, if the job has `--out DIR/`.
    pub identity: Option<Identity>,
}

impl Row {
    /// Returns whether the row only tells the writer of a skipped path, and is thus no error.
    fn is_skipped_path(&self) -> bool {
        self.identity.is_some_and(|identity| identity.kind.is_skipped())
    }

    /// Returns the size of the row's name, true label and values, in bytes.
    pub fn bytes(&self) -> usize {
        let kept = self.kept.as_ref().map_or(0, |values| values.0.len());
        let truth = self.truth.as_ref().map_or(0, String::len);
        self.file.len() + truth + kept + self.outcome.bytes()
    }

    /// Returns the image that the row was computed from.
    pub fn image(&self) -> RowImage {
        let version = match self.identity {
            None => None,
            Some(identity) if identity.kind.is_member() => Some(identity.revision),
            Some(identity) => Some(identity.content),
        };
        RowImage { file: self.file.clone(), version }
    }
}

/// The input image of a row, which a report or a gallery may show.
///
/// A table may come from a stranger, whose rows can name any of the user's images. A stranger does
/// not know the version of a private file, so a reader must check [`RowImage::has_version`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowImage {
    /// The row's [`Row::file`].
    pub file: String,
    /// The hash of the version that a table has recorded, or `None` if the row is in no table.
    version: Option<u64>,
}

impl RowImage {
    /// Names an image that the job itself has found in its dataset, so that any version is right.
    pub fn of_dataset(file: &str) -> RowImage {
        RowImage { file: file.into(), version: None }
    }

    /// Returns whether the row was computed from the file or the shard with this `version`, which
    /// is a stamp, or the digest of a file in SDFS.
    pub fn has_version(&self, version: &impl Serialize) -> bool {
        self.version.is_none_or(|recorded| recorded == hash(version))
    }
}

impl Stored for Vec<Row> {
    const FORMAT: StoredFormat = StoredFormat { name: "list of rows", tag: *b"row" };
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
    pub kind: PartKind,
}

/// Where the file of a [`LoggedPart`] is, and what it has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PartKind {
    /// A part in SDFS. If the job has a destination, its writer copies the part there.
    Stored,
    /// A part that a worker has staged in the destination. The writer adds it to the table by
    /// renaming it.
    Staged {
        /// The epoch in which the worker has written the file.
        epoch: u32,
        /// The size of the header and the row index that dlc puts at the start of the file. The
        /// header contains the digest of everything after the index.
        head_bytes: u64,
    },
    /// An SDFS file with [`Row`]s for which no model has run, for example because the image could
    /// not be read. The writer encodes them as a part.
    Settled,
}

impl PartKind {
    /// Returns whether the file is in SDFS, rather than in the destination.
    pub fn is_in_sdfs(self) -> bool {
        !matches!(self, PartKind::Staged { .. })
    }
}

/// Where a job's input files were when it ran.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FileLocation {
    /// In SDFS, under this prefix followed by [`Row::file`]. The prefix may be empty.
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

/// Describes the rows of an ended job. It outlives the job's model, dataset and history entry.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ResultSummary {
    /// The job that has computed the rows.
    pub job: JobId,
    /// The parameters of the job, which determine the columns.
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
    /// Returns the warning for readers of the job's table, if the job has left results of vanished
    /// inputs in it.
    pub fn vanished_warning(&self) -> Option<VanishedWarning> {
        let run = self.table.as_ref()?.run.as_ref()?;
        if run.is_appending { None } else { VanishedWarning::new(run.vanished) }
    }
}

/// Tells the reader of a table that it has results whose inputs have vanished. A table with
/// `--append` gets no such warning, because its purpose is to collect them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VanishedWarning(NonZero<u64>);

impl VanishedWarning {
    /// Returns the warning of `count` results, or `None` if there are none.
    pub fn new(count: u64) -> Option<VanishedWarning> {
        NonZero::new(count).map(VanishedWarning)
    }

    /// Returns the number of results whose inputs have vanished.
    pub fn count(self) -> u64 {
        self.0.get()
    }
}

impl fmt::Display for VanishedWarning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.count() {
            1 => write!(f, "The table has 1 result whose input has vanished. To remove it")?,
            count => write!(
                f,
                "The table has {count} results whose inputs have vanished. To remove them"
            )?,
        }
        write!(f, ", run `infer` again with --prune.")
    }
}

impl Stored for ResultSummary {
    const FORMAT: StoredFormat = StoredFormat { name: "job summary", tag: *b"job" };
}
