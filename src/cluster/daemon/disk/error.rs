//! The errors of the data directory.
//!
//! The directory holds the Raft log, the *identity file* with the node's name and ids, and the
//! node's blobs.

use std::io;
use std::path::{Path, PathBuf};

use dlc_raft::{CORRUPT_LOG_ADVICE, LogGap};
use dlc_types::{BlobId, DecodeError, NameError, NodeId};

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
    /// Another user may have created this data directory, in order to read or forge its files.
    #[error(
        "{0} belongs to another user, and is below a directory that everyone can write: use \
         another --data-dir"
    )]
    OtherOwner(PathBuf),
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
    /// The file system cannot lock the data directory.
    #[error(
        "the file system of {0} has no locks (flock), so two nodes could corrupt it: use a \
         --data-dir on a local disk"
    )]
    NoLocks(PathBuf),
    /// `--worker` was given for the data directory of a storage node.
    #[error(
        "{0} belongs to a node that may hold a vote and replicas, so it cannot be used with \
         --worker: start it without --worker and run `leave`, then start the worker with an empty \
         --data-dir"
    )]
    NotWorker(PathBuf),
    /// The data directory has an incompatible format version. It was not modified.
    #[error(
        "{path} has {found:?}, which this release of dlc cannot read. Nothing was changed: open it \
         with {opener}. To start with an empty node instead, use another --data-dir"
    )]
    Format {
        /// The data directory.
        path: PathBuf,
        /// The content of the directory's `format` file.
        found: String,
        /// The release or the commit that opens it.
        opener: String,
    },
    /// The data directory has joined a cluster under another name.
    #[error(
        "{path}: this data directory belongs to node {owner}, not {requested}: use another \
         --data-dir, or --name {owner}"
    )]
    WrongNode {
        /// The identity file.
        path: PathBuf,
        /// The node name in the identity file.
        owner: NodeId,
        /// The value of `--name`.
        requested: NodeId,
    },
    /// The identity file is missing or invalid. It was not modified.
    #[error("{path}: {cause}: restore the file, or use another --data-dir")]
    Identity {
        /// The identity file.
        path: PathBuf,
        /// What is wrong with the identity file.
        cause: IdentityError,
    },
    /// The log cannot be replayed. It was not modified.
    #[error("{path}: damaged at byte {offset} ({damage}): {CORRUPT_LOG_ADVICE}")]
    LogDamaged {
        /// The log file.
        path: PathBuf,
        /// The byte offset of the first invalid frame. A frame holds the records of one write.
        offset: usize,
        /// What is wrong with the log.
        damage: LogDamage,
    },
    /// A failed write has left the content of this log file unknown, so it accepts no more writes.
    #[error("{0}: an earlier write to the log failed: restart this node")]
    LogPoisoned(PathBuf),
    /// A write does not fit into one frame of this log file.
    #[error(
        "{0}: a log write exceeds the frame size limit of 4 GiB: keep fewer files and jobs in the \
         cluster"
    )]
    LogWriteTooLarge(PathBuf),
    /// A write would change the blob in this file. Blobs are immutable.
    #[error("{0}: this blob already exists with different content: restart the upload")]
    BlobConflict(PathBuf),
    /// A stray file was found among the blobs, and was moved to this path.
    #[error("{0}: not a blob: it was moved here from `blobs`, and can be removed")]
    NotABlob(PathBuf),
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
        /// Where the blob's file was moved.
        path: PathBuf,
    },
}

/// What is wrong with a node's identity file.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// The file does not exist, although the directory is not new.
    #[error("the file is missing, but the directory contains data")]
    Missing,
    /// The file is not JSON with the expected fields.
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    /// The node's name is invalid.
    #[error(transparent)]
    Name(#[from] NameError),
    /// This storage id or cluster id is invalid.
    #[error("{0:?} is not hexadecimal")]
    Id(String),
}

/// What is wrong with the write-ahead log.
#[derive(Debug, thiserror::Error)]
pub enum LogDamage {
    /// The file does not exist, although the directory is not new.
    #[error("the file is missing")]
    Missing,
    /// The file does not start like a log.
    #[error("unrecognized file header")]
    Header,
    /// A valid frame follows an invalid frame, which a torn write cannot explain.
    #[error("a valid frame follows at byte {next}")]
    InvalidFrame {
        /// The offset of the next valid frame.
        next: usize,
    },
    /// The lengths of a frame's records do not add up to the length of its payload.
    #[error("a record extends past its frame")]
    RecordLength,
    /// A record cannot be decoded.
    #[error(transparent)]
    Record(#[from] DecodeError),
    /// A frame's entries do not continue the log.
    #[error(transparent)]
    Gap(LogGap),
}

impl DiskError {
    /// Whether the write may succeed once space has been freed.
    pub(crate) fn is_full(&self) -> bool {
        matches!(self, DiskError::Full { .. } | DiskError::InsufficientSpace { .. })
    }

    /// Whether a replica is lost, as opposed to temporarily unreadable.
    pub(crate) fn is_data_loss(&self) -> bool {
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
