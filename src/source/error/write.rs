//! The faults of a destination.

use dlc_sink::StorageError;
use rustix::io::Errno;

use super::{RootError, S3Error};

/// Why a destination cannot be used. Each message can follow "cannot write to DESTINATION: ".
#[derive(Debug, thiserror::Error)]
pub(crate) enum WriteFault {
    #[error(
        "it is outside the writable directories, or a symbolic link leads there: see --writable"
    )]
    NotWritable,
    #[error("its disk is full, or a quota is reached: free some space, and the job continues")]
    Full,
    #[error(
        "{0}: check that this node's user may read, create and delete all files in and below it"
    )]
    Forbidden(Errno),
    #[error("{0}: check its disk or mount")]
    Io(Errno),
    #[error(transparent)]
    Root(RootError),
}

impl From<WriteFault> for StorageError {
    fn from(fault: WriteFault) -> StorageError {
        match fault {
            WriteFault::Full | WriteFault::Io(_) => StorageError::Failed(fault.into()),
            _ => StorageError::Denied(fault.into()),
        }
    }
}

pub(crate) fn of_errno(cause: Errno) -> StorageError {
    match cause {
        Errno::EXIST => StorageError::Exists,
        Errno::NOENT => StorageError::Missing,
        Errno::NOSPC | Errno::DQUOT => WriteFault::Full.into(),
        Errno::XDEV => WriteFault::NotWritable.into(),
        Errno::ACCESS
        | Errno::PERM
        | Errno::ROFS
        | Errno::NOTDIR
        | Errno::ISDIR
        | Errno::LOOP
        | Errno::NAMETOOLONG => WriteFault::Forbidden(cause).into(),
        _ => WriteFault::Io(cause).into(),
    }
}

pub(crate) fn of_root(error: RootError) -> StorageError {
    match error {
        RootError::NotShared(_) => WriteFault::NotWritable.into(),
        RootError::Open { cause, .. } | RootError::Unavailable { cause, .. } => of_errno(cause),
        error => WriteFault::Root(error).into(),
    }
}

pub(crate) fn of_s3(error: S3Error) -> StorageError {
    match error {
        S3Error::Status { status: 409 | 412, .. } => StorageError::Exists,
        _ if error.code() == Some("NoSuchKey") => StorageError::Missing,
        _ if error.is_transient() || error.is_full() => StorageError::Failed(error.into()),
        _ => StorageError::Denied(error.into()),
    }
}
