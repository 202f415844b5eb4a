//! Checks that this machine sees the table that a job has written with `--out DIR/`.
//!
//! A node that lacks a shared mount has a directory of its own at the same path. The job then
//! succeeds, but the user's next program would read no table, or an old table.
//!
//! Each job locks its table with a lease file, whose name has a higher number than any earlier
//! lease of the table. The file stays after the job. So if the lease files that this machine sees
//! have not changed during a job, the job has written somewhere else.

use std::collections::BTreeSet;

use dlc_client::ErrorKind;
use dlc_protocol::address::is_in_bucket;
use dlc_protocol::parts::DestinationFile;
use dlc_protocol::types::JobId;
use dlc_util::progress;
use dlc_util::terminal::notice;

use crate::error::Failure;

/// An output directory as this machine has seen it before a job.
pub(super) struct LocalTable {
    directory: String,
    /// The numbers in the names of the table's lease files. Empty if there was no table.
    leases: BTreeSet<u32>,
}

impl LocalTable {
    /// Looks at the directory `out`. Returns `None` if `out` is in a bucket.
    pub(super) fn observe(out: &str) -> Option<LocalTable> {
        if is_in_bucket(out) {
            return None;
        }
        Some(LocalTable { directory: out.into(), leases: list_leases(out) })
    }

    /// Returns whether an earlier job has opened a table in the directory.
    pub(super) fn exists(&self) -> bool {
        !self.leases.is_empty()
    }

    /// Checks that the completed `job` has changed the directory.
    ///
    /// # Errors
    /// The directory still has the table of an earlier job.
    pub(super) fn check_changed(self, job: JobId) -> Result<(), OutdatedTable> {
        let LocalTable { directory, leases } = self;
        if list_leases(&directory) != leases {
            return Ok(());
        }
        if !leases.is_empty() {
            return Err(OutdatedTable { directory, job });
        }
        // No old rows can be mistaken for the result, and a user may well submit jobs from a machine
        // that does not mount the cluster's disk.
        notice(&format!(
            "warning: a node has written the table, but this machine does not see it in \
             {directory}. {}",
            advice(job)
        ));
        Ok(())
    }
}

/// Returns the numbers of the lease files in `directory`. A missing or unreadable directory has no
/// leases.
fn list_leases(directory: &str) -> BTreeSet<u32> {
    // The guard warns the user if the listing hangs, as it can on a network share.
    let _watch = progress::watch(directory.as_ref());
    let mut leases = BTreeSet::new();
    let Ok(entries) = std::fs::read_dir(directory) else { return leases };
    for entry in entries.flatten() {
        let file = DestinationFile::parse(&entry.file_name().to_string_lossy());
        if let Some(DestinationFile::Lease(number)) = file {
            leases.insert(number);
        }
    }
    leases
}

fn advice(job: JobId) -> String {
    format!(
        "Check that this path is the same shared directory here and on all nodes with --writable. \
         `results {job} FILE` downloads the rows"
    )
}

/// A job has completed, but its output directory on this machine still has an earlier table.
#[derive(Debug, thiserror::Error)]
#[error(
    "a node has written the table of job {job}, but this machine still sees an earlier table in \
     {directory}. {}", advice(*.job)
)]
pub(super) struct OutdatedTable {
    directory: String,
    job: JobId,
}

impl Failure for OutdatedTable {
    fn kind(&self) -> ErrorKind {
        ErrorKind::Conflict
    }
}
