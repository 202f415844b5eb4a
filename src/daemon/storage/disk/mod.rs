//! The layout of a node's data directory, and the format of each file in it.
//!
//! ```text
//! DIR/lock            held (flock) by the process that uses the directory
//! DIR/format          version of this layout
//! DIR/identity.json   node name, storage id, incarnation, cluster id, known members
//! DIR/address         the address that the node last listened on
//! DIR/token           HTTP API token; readable only by the node's user and group
//! DIR/history         the event log that `why` prints, one event per line
//! DIR/log             the Raft log (`journal`)
//! DIR/blobs/XX/T-C    one blob: term T, counter C; the shard XX is the counter's low byte
//! DIR/incoming/       blobs being written; emptied at startup
//! DIR/corrupt/        quarantined blobs, kept for inspection
//! DIR/unreadable/     blobs that failed with an I/O error; retried at the next start
//! ```
//!
//! Files are replaced atomically: write a temporary file, fsync, rename, fsync the directory. This
//! module detects and isolates corrupt files. Replacing a lost replica is up to SDFS.
//!
//! A failed fsync is never retried, because the kernel may have dropped the dirty pages. The data
//! is treated as lost (Rebello et al., "Can Applications Recover from fsync Failures?", USENIX ATC
//! 2020).

mod blobs;
mod data_directory;
mod journal;

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use dlc_protocol::types::BlobId;

pub use self::blobs::{BlobBatch, BlobStore, BlobWriter, FREE_BYTES_MIN};
pub use self::data_directory::{DataDirectory, last_address, replace_identity};
pub use self::journal::Journal;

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
fn io_error<'a>(action: &'static str, path: &'a Path) -> impl FnOnce(io::Error) -> DiskError + 'a {
    move |cause| match cause.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            DiskError::Full { path: path.into() }
        }
        _ => DiskError::Io { action, path: path.into(), cause },
    }
}

/// Makes file creations, renames and removals in `directory` durable.
fn sync_directory(directory: &Path) -> Result<(), DiskError> {
    File::open(directory)
        .and_then(|opened| opened.sync_all())
        .map_err(io_error("sync the directory", directory))
}

/// Atomically replaces the content of `path`: a crash leaves either the old or the new file.
fn replace_file(path: &Path, parts: &[&[u8]]) -> Result<(), DiskError> {
    write_replacement(path, parts)?;
    install_replacement(path)
}

/// Writes the new content of `path` to a temporary file and syncs it. `path` itself is untouched.
fn write_replacement(path: &Path, parts: &[&[u8]]) -> Result<File, DiskError> {
    let temporary = path.with_extension("new");
    let mut file = File::create(&temporary).map_err(io_error("create", &temporary))?;
    let written = parts.iter().try_for_each(|part| file.write_all(part));
    if let Err(error) = written.and_then(|()| file.sync_all()) {
        // Release the space, in case the disk is full.
        let _ = std::fs::remove_file(&temporary);
        return Err(io_error("write", &temporary)(error));
    }
    Ok(file)
}

/// Renames the file from [`write_replacement`] to `path`, and syncs the directory.
fn install_replacement(path: &Path) -> Result<(), DiskError> {
    std::fs::rename(path.with_extension("new"), path).map_err(io_error("rename to", path))?;
    sync_directory(path.parent().unwrap_or(Path::new(".")))
}

#[cfg(test)]
pub(crate) mod tests;
