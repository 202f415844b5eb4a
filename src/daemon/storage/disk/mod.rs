//! A node's data directory, and the format of every file in it.
//!
//! ```text
//! DIR/lock            locked by the process that uses the directory
//! DIR/format          version of this layout
//! DIR/identity.json   node name, storage id, incarnation, cluster, known members
//! DIR/address         where the node listened last
//! DIR/token           what scripts show to the web server; for the node's user and group only
//! DIR/history         what `why` prints: one line for each event
//! DIR/log             the replicated log (`journal`)
//! DIR/blobs/XX/T-C    one blob: term T, counter C; XX is the low byte of the counter
//! DIR/incoming/       blobs that are being written; emptied at each start
//! DIR/corrupt/        damaged blobs, kept for inspection
//! DIR/unreadable/     blobs that the disk could not read; the next start tries them again
//! ```
//!
//! Decides: how a file becomes durable (temporary file, fsync, rename, fsync of the directory), and
//! what happens to a damaged file. Leaves to others: what to write and when, and how to replace a
//! lost copy.
//!
//! Nothing here retries a failed fsync, because the kernel may have dropped the data: it counts as lost
//! (Rebello et al., "Can Applications Recover from fsync Failures?", USENIX ATC 2020).

mod blobs;
mod identity;
mod journal;

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use dlc_protocol::types::BlobId;

pub use self::blobs::{BlobBatch, BlobWriter, Blobs, FREE_BYTES_MIN};
pub use self::identity::{DataDirectory, last_address, replace_identity};
pub use self::journal::Journal;

#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    /// The disk became full during a write. Nothing of this write counts.
    #[error("cannot write {path}: the disk is full; free some space, or use another --data-dir")]
    Full { path: PathBuf },
    /// The disk has too little space for a new file, so the write did not start. `free` leaves out the
    /// space that is reserved for the log and for other uploads.
    #[error(
        "cannot store {wanted} bytes in {path}: the disk has {free} bytes left for files; free some \
         space, or use another --data-dir"
    )]
    TooFull { path: PathBuf, wanted: u64, free: u64 },
    /// An error of the operating system. If it was a write, the data counts as lost.
    #[error("cannot {action} {path}: {cause}")]
    Io { action: &'static str, path: PathBuf, cause: io::Error },
    #[error(
        "another process uses {0}: stop that process, or use another --name or --data-dir \
         (with make: NAME= or DATA_DIR=)"
    )]
    InUse(PathBuf),
    /// Another version of this program wrote the data directory. It was left as it is.
    #[error(
        "{path} was written by another version of dlc: it has {found:?}, and this version reads \
         only {expected:?}. To start with an empty node, delete the directory or use another \
         --data-dir. To keep its files, first download them with the version that wrote it"
    )]
    Format { path: PathBuf, found: String, expected: &'static str },
    /// This program did not write the file like this. It was left as it is.
    #[error("{path}: {problem}")]
    Damaged {
        path: PathBuf,
        /// What is wrong, and what to do.
        problem: String,
    },
    #[error("blob {0} is not on this disk")]
    NoBlob(BlobId),
    /// A damaged copy was found and moved to `path`. It does not count as a copy any more.
    #[error(
        "blob {blob} is damaged: its file was moved to {path}, and the cluster replaces it by a copy from \
         another node"
    )]
    Corrupt { blob: BlobId, path: PathBuf },
}

impl DiskError {
    /// Whether the write may succeed later, when the disk has space again.
    pub fn is_full(&self) -> bool {
        matches!(self, DiskError::Full { .. } | DiskError::TooFull { .. })
    }

    /// Whether a copy is lost, and not only unreadable for the moment.
    pub fn is_loss(&self) -> bool {
        match self {
            DiskError::NoBlob(_) | DiskError::Corrupt { .. } => true,
            // The disk cannot read these bytes any more.
            DiskError::Io { cause, .. } => {
                cause.raw_os_error() == Some(rustix::io::Errno::IO.raw_os_error())
            }
            _ => false,
        }
    }
}

/// Adds the action and the path to an error of the operating system.
fn io_error<'a>(action: &'static str, path: &'a Path) -> impl FnOnce(io::Error) -> DiskError + 'a {
    move |cause| match cause.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            DiskError::Full { path: path.into() }
        }
        _ => DiskError::Io { action, path: path.into(), cause },
    }
}

/// Makes new, renamed and removed files in `directory` durable.
fn sync_directory(directory: &Path) -> Result<(), DiskError> {
    File::open(directory)
        .and_then(|opened| opened.sync_all())
        .map_err(io_error("sync the directory", directory))
}

/// Replaces the content of `path`. A crash leaves either the old or the new file.
fn replace_file(path: &Path, parts: &[&[u8]]) -> Result<(), DiskError> {
    write_replacement(path, parts)?;
    install_replacement(path)
}

/// Writes the new version of `path` to a temporary file and syncs it. After an error `path` is
/// unchanged.
fn write_replacement(path: &Path, parts: &[&[u8]]) -> Result<File, DiskError> {
    let temporary = path.with_extension("new");
    let mut file = File::create(&temporary).map_err(io_error("create", &temporary))?;
    let written = parts.iter().try_for_each(|part| file.write_all(part));
    if let Err(error) = written.and_then(|()| file.sync_all()) {
        // On a full disk the space is needed.
        let _ = std::fs::remove_file(&temporary);
        return Err(io_error("write", &temporary)(error));
    }
    Ok(file)
}

/// Replaces `path` by the file that [`write_replacement`] wrote.
fn install_replacement(path: &Path) -> Result<(), DiskError> {
    std::fs::rename(path.with_extension("new"), path).map_err(io_error("rename to", path))?;
    sync_directory(path.parent().unwrap_or(Path::new(".")))
}

#[cfg(test)]
pub(crate) mod tests;
