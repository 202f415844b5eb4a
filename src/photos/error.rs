//! The errors that end an operation on a whole set of photos.

use std::io;
use std::path::PathBuf;

use dlc_client::images::files::{InputError, SORT_RECORD_FILE};
use dlc_util::atomic_file::WriteError;
use dlc_util::signals::Interrupted;
use dlc_util::terminal::counted;

const NO_SPACE_HINT: &str = "free some space, choose a folder on another disk, or use --link to \
                             create links instead of copies";

/// Why sorting, the report or the removal of keywords failed.
#[derive(Debug, thiserror::Error)]
pub enum PhotoError {
    /// The user interrupted the command.
    #[error("interrupted: run the same command again to continue")]
    Interrupted,
    /// A path does not yield input files.
    #[error(transparent)]
    Input(#[from] InputError),
    /// The report could not be written.
    #[error(transparent)]
    Report(#[from] WriteError),
    /// The keywords of some photos could not be removed.
    #[error(
        "{failed} of {} may still have keywords: see the errors above",
        counted(*.photos as u64, "photo")
    )]
    KeywordsRemain {
        /// Number of photos that were left unchanged.
        failed: usize,
        /// Total number of photos.
        photos: usize,
    },
    /// The output folder cannot be created or read.
    #[error("cannot sort into {path}: {cause}")]
    Folder {
        /// The file or directory.
        path: PathBuf,
        /// The underlying error.
        cause: io::Error,
    },
    /// The output folder contains one of the input paths.
    #[error("{0} contains the images to be sorted: choose another folder for --sort-into")]
    FolderContainsInput(PathBuf),
    /// Another process has locked the output folder.
    #[error("another command is sorting photos into {0}: wait for it to finish")]
    FolderLocked(PathBuf),
    /// The output folder's index cannot be written.
    #[error("cannot write {SORT_RECORD_FILE} in {path}: {cause}")]
    Index {
        /// The file or directory.
        path: PathBuf,
        /// The underlying error.
        cause: io::Error,
    },
    /// The copies would not fit.
    #[error(
        "the copies need {} MB, but only {} MB is free in {path}: {NO_SPACE_HINT}",
        .needed.div_ceil(1_000_000), .free / 1_000_000
    )]
    NoSpace {
        /// The file or directory.
        path: PathBuf,
        /// The size of the copies, in bytes.
        needed: u64,
        /// The free space, in bytes.
        free: u64,
    },
    /// The disk or the quota ran out while copying.
    #[error("cannot sort into {path}: {cause}: {NO_SPACE_HINT}")]
    DiskFull {
        /// The file or directory.
        path: PathBuf,
        /// The underlying error.
        cause: io::Error,
    },
}

impl From<Interrupted> for PhotoError {
    fn from(_: Interrupted) -> PhotoError {
        PhotoError::Interrupted
    }
}
