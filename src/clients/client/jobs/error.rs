//! Why the rows of a job cannot be read.

use dlc_types::encoding::stored::FormatError;
use dlc_types::{FileName, JobId};

use crate::error::{ErrorKind, OperationError};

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
        /// The number of rows that the job has.
        rows: u64,
    },
    /// Some parts of an ended job have no live replica.
    #[error(
        "no live node has {lost} of the {rows} rows of job {job}: start the nodes that are down, or \
         run the job again. `--partial` (over HTTP, `?partial=true`) writes the other rows"
    )]
    RowsLost {
        /// The job.
        job: JobId,
        /// The number of rows that have no live replica.
        lost: u64,
        /// The job's total number of rows.
        rows: u64,
    },
    /// The job never existed, or its results were deleted.
    #[error("there is no job {0}, or its results were deleted: `ls` lists the result files")]
    NoResults(JobId),
    /// The coordinator cannot store the job's last rows, or read the file names of their inputs.
    #[error(
        "the rows of job {0} are not available yet: `status` shows full disks and missing nodes"
    )]
    ResultsUnavailable(JobId),
    /// A file of a job cannot be decoded.
    #[error("cannot read {0}: {1}")]
    InvalidFile(FileName, FormatError),
    /// A temporary file for sorting the rows could not be written or read.
    #[error(
        "cannot use a temporary file to put the rows in order ({0}): make room, or set TMPDIR to \
         another directory"
    )]
    TemporaryFile(std::io::Error),
    /// The number of stored rows differs from the number in the job's summary.
    #[error(
        "SDFS has {found} of the {expected} rows of job {job}: the others were deleted or lost"
    )]
    RowsMissing {
        /// The job.
        job: JobId,
        /// The number of rows that were read.
        found: u64,
        /// The number of rows that the job had when it ended.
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
            Self::InvalidFile(..) | Self::TemporaryFile(_) | Self::RowsMissing { .. } => {
                ErrorKind::Internal
            }
        }
    }
}
