//! The errors of uploading and downloading datasets.

use std::ffi::OsString;
use std::io;
use std::path::PathBuf;

use dlc_protocol::datasets::DATASET_FILES_MAX;
use dlc_protocol::listing::RelativePath;
use dlc_protocol::types::FileName;
use dlc_source::{FileError, RootError};

/// The number of unusable files that a message names.
const NAMED_FILES_MAX: usize = 10;

/// Why a dataset could not be uploaded, listed or downloaded.
#[derive(Debug, thiserror::Error)]
pub enum DatasetError {
    /// The directory is missing, unreadable or empty, or was replaced while it was listed.
    #[error(transparent)]
    Root(#[from] RootError),
    /// The directory of a pattern cannot be listed.
    #[error("cannot list the directory {path}: {cause}")]
    List {
        /// The directory.
        path: PathBuf,
        /// The underlying error.
        cause: io::Error,
    },
    /// This argument of an upload is neither a directory nor a pattern.
    #[error("{0:?} is not a directory, and a pattern needs an extension or a `*`, as in cat.jpg")]
    NotAPattern(String),
    /// No local file matches the pattern.
    #[error("{path} has no file {glob}: check the directory and the dataset's name")]
    NoFiles {
        /// The directory.
        path: PathBuf,
        /// The pattern in shell syntax.
        glob: String,
    },
    /// This directory has files, but no images.
    #[error("there are no images in {0}: for other files, use a pattern such as DIR/notes.txt")]
    NoImages(PathBuf),
    /// More files of this directory were selected than a dataset can have.
    #[error(
        "{0} has more than {DATASET_FILES_MAX} files to upload: give a COUNT, or read them in \
         place with `node --share`"
    )]
    TooManyFiles(PathBuf),
    /// The given or the default name cannot be used.
    #[error(
        "{0:?} cannot be the name of a dataset: give --name with up to 1,024 bytes of UTF-8, \
         without control characters, a leading slash, `..` or ://, and unlike NUMBER.csv"
    )]
    InvalidName(OsString),
    /// Some of the selected files cannot be stored.
    #[error(
        "nothing was uploaded: rename, repair or remove {} in {directory}{}",
        if .files.len() == 1 { "1 file".into() } else { format!("{} files", .files.len()) },
        list(.files)
    )]
    UnusableFiles {
        /// The directory that they are below.
        directory: PathBuf,
        /// All of them.
        files: Vec<UnusableFile>,
    },
    /// This dataset changed between two pages of its file list.
    #[error("dataset {0:?} was replaced or deleted while it was read: run the command again")]
    Replaced(String),
    /// This pattern matches no file of a user.
    #[error("{0:?} matches only the results of jobs: `results JOB FILE` downloads those")]
    OnlyResults(String),
    /// The destination cannot be created.
    #[error("cannot create the directory {path}: {cause}")]
    CreateDirectory {
        /// The directory.
        path: PathBuf,
        /// The underlying error.
        cause: io::Error,
    },
    /// A file or directory below the destination is a symbolic link.
    #[error(
        "{0} is a link that could point outside the directory: remove it, or name another \
         directory"
    )]
    Link(PathBuf),
    /// An SDFS name would lead out of the destination.
    #[error(
        "{name:?} cannot be a file name in {path}: name a dataset without such files, or use \
         `get` for each file"
    )]
    UnsafeName {
        /// The SDFS file.
        name: FileName,
        /// The destination.
        path: PathBuf,
    },
}

/// Why a local file cannot be part of a dataset.
#[derive(Debug, thiserror::Error)]
pub enum UnusableFile {
    /// SDFS cannot hold the name of this file.
    #[error(
        "{0:?}: an SDFS name has up to 1,024 bytes of UTF-8 without control characters, and does \
         not begin with the component NUMBER.csv"
    )]
    Name(RelativePath),
    /// The file or directory cannot be examined.
    #[error("{path:?}: {cause}")]
    Unreadable {
        /// Its path below the dataset's directory.
        path: RelativePath,
        /// The underlying error.
        cause: FileError,
    },
}

/// Formats the first files. Every line starts with a line break.
fn list(files: &[UnusableFile]) -> String {
    let lines: String =
        files.iter().take(NAMED_FILES_MAX).map(|file| format!("\n  {file}")).collect();
    match files.len().saturating_sub(NAMED_FILES_MAX) {
        0 => lines,
        more => format!("{lines}\n  and {more} more"),
    }
}
