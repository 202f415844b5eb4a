//! Why a [section](crate::shards::section) of a shard was not read.

use dlc_sandbox::SandboxError;

use crate::content::ContentError;
use dlc_storage::{FileError, SourceError};

/// Why a range of a tar archive, a Parquet file or a list was not read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ShardError {
    #[error(transparent)]
    Read(#[from] SourceError),
    #[error(transparent)]
    Content(#[from] ContentError),
    /// The sandboxed Parquet decoder has failed. The file or this machine may be at fault.
    #[error(transparent)]
    Sandbox(#[from] SandboxError),
}

impl From<ShardError> for SourceError {
    fn from(error: ShardError) -> SourceError {
        match error {
            ShardError::Read(error) => error,
            ShardError::Content(error) => FileError::Shard(error.to_string()).into(),
            ShardError::Sandbox(error) => FileError::Shard(error.to_string()).into(),
        }
    }
}
