//! Why files that can be listed are not a dataset that a job can use.

use std::path::PathBuf;

use dlc_storage::RootError;
use dlc_types::source::listing::RelativePath;
use dlc_types::source::selection::{UnsupportedFormat, glob_like};

use crate::content::ContentError;
use crate::table_kind::TableKind;

/// A fault of a whole dataset, which no other node and no retry can avoid. Each message can follow
/// the name of a node.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DatasetError {
    /// This file is in a format that cannot be read.
    #[error("cannot read {0}: {1}")]
    Format(PathBuf, UnsupportedFormat),
    /// The dataset has shards in several formats. Contains its directory and two shards that
    /// differ.
    #[error(
        "cannot read {0}, which has shards of several kinds, such as {1} and {2}: end the dataset \
         with a glob, such as '{first}' or '{second}'",
        first = glob_like(&.1.to_string()), second = glob_like(&.2.to_string())
    )]
    MixedShards(PathBuf, RelativePath, RelativePath),
    /// The dataset has both images and shards, and either could be meant. Contains its directory,
    /// an example image and an example shard.
    #[error(
        "cannot read {0}, which has both images, such as {1}, and shards, such as {2}: end the \
         dataset with a glob, such as '{images}' or '{shards}'",
        images = glob_like(&.1.to_string()), shards = glob_like(&.2.to_string())
    )]
    ImagesAndShards(PathBuf, RelativePath, RelativePath),
    /// The job names columns, but this directory has image files.
    #[error(
        "cannot select columns from {0}, which has image files: --column and --keep need shards or \
         a list, so give a path that ends with .tar, .parquet or .csv"
    )]
    NoColumns(PathBuf),
    /// A selected file belongs to the Delta, Hudi or Iceberg table in this directory.
    #[error(
        "cannot read the files of {0}: it is {1}, and only its log says which rows are current. \
         Pass it from Python: dlc.infer(model, {reader})",
        reader = .1.reader(.0)
    )]
    ManagedTable(PathBuf, TableKind),
    /// The shard at this path does not suit the job's options, such as the selected columns.
    #[error("cannot use {0}: {1}")]
    Selection(PathBuf, ContentError),
    /// This file would have the true labels if its name were in lower case.
    #[error("cannot use {0}: rename it to labels.csv, or to another name if it has no true labels")]
    LabelsFileName(PathBuf),
    /// The coordinator has sent a position in a shard that this node cannot decode.
    #[error("cannot understand the position in a shard: run the same version on all nodes")]
    InvalidCursor,
}

impl From<DatasetError> for RootError {
    fn from(error: DatasetError) -> RootError {
        RootError::Dataset(error.to_string())
    }
}
