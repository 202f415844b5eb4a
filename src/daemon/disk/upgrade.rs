//! Checks that a data directory of the previous release holds nothing that is older still.
//!
//! Release 0.3 has left the values of release 0.2 as they were: log entries until the log was
//! compacted, and the results of jobs for good. The check reads only the log and not the replicas,
//! so that a node also finds the results that other nodes store.

use std::collections::BTreeSet;
use std::path::Path;

use dlc_node::state::ReplicatedState;
use dlc_protocol::encoding::stored::{FormatError, Stored as _};
use dlc_protocol::results::{RowSpan, stored_parts_prefix};
use dlc_protocol::types::JobId;
use dlc_raft::PersistentState;

use super::error::DiskError;
use super::journal;

/// Fails if the data directory `path` has values of release 0.2. The directory is not modified.
pub(super) fn check(path: &Path) -> Result<(), DiskError> {
    let Ok(state) = replay(&journal::read(path)?) else {
        return Err(DiskError::OutdatedLog(path.into()));
    };
    let jobs = Vec::from_iter(outdated_jobs(&state).iter().map(JobId::to_string));
    if jobs.is_empty() {
        return Ok(());
    }
    Err(DiskError::OutdatedResults { path: path.into(), jobs: jobs.join(", ") })
}

/// Returns the state after the last entry of `log`.
fn replay(log: &PersistentState) -> Result<ReplicatedState, FormatError> {
    let mut state = match &log.snapshot {
        // The snapshot of an empty log has no state.
        Some(snapshot) if snapshot.index.0 > 0 => ReplicatedState::from_stored(&snapshot.state)?,
        _ => ReplicatedState::default(),
    };
    for entry in &log.entries {
        if entry.index > state.applied {
            state.apply(entry)?;
        }
    }
    Ok(state)
}

/// Returns the jobs of release 0.2 that are unfinished, or still have files in SDFS.
fn outdated_jobs(state: &ReplicatedState) -> BTreeSet<JobId> {
    let unfinished = state.jobs.unfinished().filter(|job| job.spec.is_from_v2);
    let mut outdated = BTreeSet::from_iter(unfinished.map(|job| job.id));
    for record in state.catalog.records() {
        let name = &record.blob.name;
        let Some(id) = name.owner() else { continue };
        let is_outdated = match state.jobs.job(id) {
            Some(job) => job.spec.is_from_v2,
            // The job has left the history, but release 0.2 named its files of rows differently.
            None => {
                let has_rows = name.as_str().starts_with(stored_parts_prefix(id).as_str());
                has_rows && RowSpan::parse(name).is_none()
            }
        };
        if is_outdated {
            outdated.insert(id);
        }
    }
    outdated
}
