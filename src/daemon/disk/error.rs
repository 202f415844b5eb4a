//! The errors of the data directory.

use std::io;
use std::path::{Path, PathBuf};

use dlc_protocol::types::BlobId;

/// A failed operation on the data directory.
#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    /// The disk filled up during a write. No part of the write took effect.
    #[error("cannot write {path}: the disk is full; free some space, or use another --data-dir")]
    Full {
        /// The file being written.
        path: PathBuf,
    },
    /// There is not enough space for a new file, so the write was not started.
    #[error(
        "cannot store {required} bytes in {path}: the disk has {free} bytes left for files; free \
         some space, or use another --data-dir"
    )]
    InsufficientSpace {
        /// The blob directory.
        path: PathBuf,
        /// Bytes requested.
        required: u64,
        /// Bytes available, excluding the space reserved for the log and for other uploads.
        free: u64,
    },
    /// An operating system error. If it came from a write, the data is treated as lost.
    #[error("cannot {action} {path}: {cause}")]
    Io {
        /// The failed operation, as a verb phrase.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The underlying error.
        cause: io::Error,
    },
    /// Another process holds the lock on this data directory.
    #[error(
        "{0} is in use by another process: stop that process, or use another --name or --data-dir \
         (with make: NAME= or DATA_DIR=)"
    )]
    InUse(PathBuf),
    /// The data directory has an incompatible format version. It was not modified.
    #[error(
        "{path} was written by another version of dlc: it has {found:?}, and this version reads \
         only {expected:?}. To start with an empty node, delete the directory or use another \
         --data-dir. To keep its files, first download them with the version that wrote it"
    )]
    Format {
        /// The data directory.
        path: PathBuf,
        /// The content of its `format` file.
        found: String,
        /// The format that this version supports.
        expected: &'static str,
    },
    /// A file is missing or has unexpected content. It was not modified.
    #[error("{path}: {problem}")]
    Damaged {
        /// The affected file.
        path: PathBuf,
        /// What is wrong, and what to do.
        problem: String,
    },
    /// There is no local replica of this blob.
    #[error("blob {0} is not on this disk")]
    BlobNotFound(BlobId),
    /// A corrupt or unreadable replica was quarantined, and no longer counts as a replica.
    #[error(
        "blob {blob} is damaged: its file was moved to {path}, and the cluster will restore it \
         from another replica"
    )]
    Corrupt {
        /// The affected blob.
        blob: BlobId,
        /// Where its file was moved.
        path: PathBuf,
    },
}

impl DiskError {
    /// Whether the write may succeed once space has been freed.
    pub fn is_full(&self) -> bool {
        matches!(self, DiskError::Full { .. } | DiskError::InsufficientSpace { .. })
    }

    /// Whether a replica is lost, as opposed to temporarily unreadable.
    pub fn is_data_loss(&self) -> bool {
        match self {
            DiskError::BlobNotFound(_) | DiskError::Corrupt { .. } => true,
            // EIO indicates a media error.
            DiskError::Io { cause, .. } => {
                cause.raw_os_error() == Some(rustix::io::Errno::IO.raw_os_error())
            }
            _ => false,
        }
    }
}

/// Adds the action and the path to an I/O error, and maps `ENOSPC` and `EDQUOT` to `Full`.
pub(super) fn io_error<'a>(
    action: &'static str,
    path: &'a Path,
) -> impl FnOnce(io::Error) -> DiskError + 'a {
    move |cause| match cause.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            DiskError::Full { path: path.into() }
        }
        _ => DiskError::Io { action, path: path.into(), cause },
    }
}
