//! The free space on the disk that holds the data of temporary nodes.
//!
//! `dlc` starts a temporary node for a single command if no cluster runs. Its data is in `TMPDIR`.

use std::io;
use std::path::Path;

use dlc_client::ErrorKind;

use crate::error::Failure;

/// The free space, in bytes, below which a node may be unable to store a job's next rows.
pub(crate) const BYTES_LOW: u64 = 128 << 20;

pub(crate) fn free_bytes(directory: &Path) -> io::Result<u64> {
    let space = rustix::fs::statvfs(directory)?;
    Ok(space.f_bavail.saturating_mul(space.f_frsize))
}

/// Returns whether the disk of `TMPDIR` is nearly full.
pub(crate) fn is_disk_full() -> bool {
    free_bytes(&std::env::temp_dir()).is_ok_and(|free| free < BYTES_LOW)
}

/// The job has stalled on a node that was started just for this command, and the disk of `TMPDIR`
/// is full.
#[derive(Debug, thiserror::Error)]
#[error("the rows cannot be stored, because the disk of TMPDIR is full: free some space")]
pub(crate) struct RowsNotStored;

impl Failure for RowsNotStored {
    fn kind(&self) -> ErrorKind {
        ErrorKind::Internal
    }
}
