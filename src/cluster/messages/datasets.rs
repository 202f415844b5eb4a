//! Uploaded datasets: named, exact lists of SDFS file versions with their ground-truth labels.
//!
//! A list can exceed one log entry, so a client sends `Begin`, then `Append` for each batch of
//! files that it has stored, and finally `Commit`. Only `Commit` changes what the name stands for.
//!
//! A *temporary* dataset holds the local images of one job, and has a
//! [name that says so](FileName::for_temporary_dataset). It is deleted when that job ends. Until
//! the job begins, it lives only while its client [renews](crate::client::UploadRequest::Renew) it.

use std::time::Duration;

use dlc_types::encoding::stored::since;
use dlc_types::source::omissions::Skipped;
use dlc_types::{BlobId, FileName, RequestId, is_shorter};
use serde::{Deserialize, Serialize};

use crate::sdfs::LocatedVersion;

/// Maximum number of datasets, including those whose first upload is incomplete.
pub const DATASETS_MAX: usize = 10_000;
/// Maximum number of files in a dataset.
pub const DATASET_FILES_MAX: usize = 10_000_000;
/// A temporary dataset without a job is deleted if it has not been renewed for this long.
pub const TEMPORARY_TTL: Duration = Duration::from_secs(30);
/// How often a client renews its temporary dataset. Several renewals in a row may get lost.
pub const RENEWAL_INTERVAL: Duration = Duration::from_secs(5);
const _: () = assert!(is_shorter(RENEWAL_INTERVAL.saturating_mul(3), TEMPORARY_TTL));

/// Identifies one invocation of `upload_data`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatasetUpload {
    /// The dataset that the upload creates or replaces.
    pub name: FileName,
    /// The unique id of the upload.
    pub id: RequestId,
}

/// The local files that `upload_data` was asked for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UploadOrigin {
    /// The real path of the directory.
    pub directory: String,
    /// The pattern that has selected files in it, or `None` for all images below it.
    pub pattern: Option<String>,
    /// The maximum number of files.
    pub limit: Option<usize>,
}

/// One file of a [`DatasetCommand::Append`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatasetEntry {
    /// The file's version in the SDFS catalog.
    pub blob: BlobId,
    /// The file's ground-truth label, of at most [`TEXT_MAX`](dlc_types::outcome::TEXT_MAX) bytes.
    pub truth: Option<String>,
    /// The local file for which this version stands in, if that file could not be uploaded as it
    /// is.
    #[serde(deserialize_with = "since::<2, _, _>")]
    pub original: Option<Original>,
}

/// A local file that is unreadable, or whose name SDFS cannot hold. Another file stands in for it
/// in a temporary dataset, so that it gets the row that it would get if the nodes read its
/// directory in place.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Original {
    /// The name of the local file in the column `file`.
    pub key: String,
    /// Why the local file could not be read. In that case, an empty file is uploaded in its place.
    pub error: Option<String>,
}

/// A change to the datasets. The steps of an upload are idempotent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DatasetCommand {
    /// Starts an empty *draft*, the list of files that `Commit` turns into the dataset. It
    /// supersedes any unfinished upload under the same name.
    Begin {
        /// The new upload.
        upload: DatasetUpload,
        /// Whether the SDFS names begin with the dataset's name and a slash, which rows omit.
        is_prefixed: bool,
        /// Where the files come from, unless the dataset is temporary.
        #[serde(deserialize_with = "since::<6, _, _>")]
        origin: Option<UploadOrigin>,
    },
    /// Adds at most [`PUT_FILES_MAX`](crate::client::PUT_FILES_MAX) files to the unfinished upload.
    Append {
        /// The unfinished upload, as `Begin` named it.
        upload: DatasetUpload,
        /// The number of files that were appended to the upload before `files`.
        offset: usize,
        /// The files, in order.
        files: Vec<DatasetEntry>,
    },
    /// Makes the uploaded list of files the dataset, and deletes the files that only earlier
    /// uploads of it had.
    Commit {
        /// The unfinished upload, as `Begin` named it.
        upload: DatasetUpload,
        /// The total number of files that the upload's `Append` commands have added. The commit is
        /// refused if the upload has another number of files.
        total: usize,
        /// The number of files that have a label, including the files that `labels.csv` lists but
        /// that the local directory lacks.
        labelled_files: u64,
        /// The local paths that jobs over the dataset report as skipped.
        #[serde(deserialize_with = "since::<2, _, _>")]
        skipped: Skipped,
    },
    /// Deletes a dataset, any unfinished upload of it, and their files. If no dataset has this
    /// name, it is taken as a pattern of the SDFS files to delete.
    Delete(FileName),
}

/// A row of `datasets`. The JSON field names are part of `datasets --json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatasetInfo {
    /// The name by which jobs refer to the dataset.
    pub dataset: FileName,
    /// The number of files; 0 until the first upload is complete.
    pub files: usize,
    /// The total size of the files, in bytes.
    pub bytes: u64,
    /// The number of files with a ground-truth label.
    pub labelled: usize,
    /// The number of distinct labels.
    pub classes: usize,
    /// The number of files so far of an upload that is running or was interrupted.
    pub unfinished: Option<usize>,
    /// Where the files came from, if the complete upload has recorded that.
    pub origin: Option<UploadOrigin>,
}

/// A file of a dataset, and the members that it can be read from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatasetFile {
    /// The version that was uploaded, even if the SDFS file has been replaced or deleted since.
    pub located: LocatedVersion,
    /// The file's ground-truth label.
    pub truth: Option<String>,
}

/// Consecutive files of an uploaded dataset.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatasetPage {
    /// The id of the upload. Pages with different ids do not belong together.
    pub upload: RequestId,
    /// The prefix that turns a file's relative path into its SDFS name.
    pub prefix: String,
    /// At most [`LOCATED_MAX`](crate::client::LOCATED_MAX) files; empty after the last file.
    pub files: Vec<DatasetFile>,
}

/// Why a request about an uploaded dataset was refused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum DatasetRefusal {
    /// An upload under this name has begun, but none has completed.
    #[error(
        "the upload of dataset {0:?} is not complete: wait for it, run `upload_data` again, or \
         remove it with `delete --dataset`"
    )]
    Incomplete(FileName),
    /// Another command has replaced or deleted the unfinished upload.
    #[error(
        "dataset {0:?} was uploaded or deleted by another command meanwhile, so this upload is \
         discarded: run it again if it is still needed"
    )]
    Superseded(FileName),
    /// A version to append is no longer in the catalog.
    #[error("a file of dataset {0:?} was deleted during the upload: run `upload_data` again")]
    FileDeleted(FileName),
    /// A pattern to delete matches a file that a dataset has.
    #[error(
        "no dataset is named {pattern:?}, and as a pattern it matches files of the dataset \
         {dataset:?}: delete that dataset first, or use a narrower pattern"
    )]
    PatternOverlaps {
        /// The argument of `delete --dataset`.
        pattern: FileName,
        /// One of the datasets whose files the pattern matches.
        dataset: FileName,
    },
    /// The cluster already has the maximum number of datasets.
    #[error("the limit of {DATASETS_MAX} datasets is reached: remove one with `delete --dataset`")]
    TooManyDatasets,
    /// The upload exceeds [`DATASET_FILES_MAX`].
    #[error(
        "dataset {0:?} would have more than {DATASET_FILES_MAX} files: upload fewer, or read them \
         in place with `node --share`"
    )]
    TooManyFiles(FileName),
}
