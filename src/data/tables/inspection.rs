//! A node's inspection of a destination. [`Landmark`] has the reason for it, and the module that
//! defines that type describes the protocol.

use std::collections::BTreeSet;

use dlc_types::outcome::TEXT_MAX;
use dlc_types::parts::{
    AccessFault, DestinationFile, InspectionRequest, Landmark, MarkerId, Observation, RunId, Sight,
    TableLeaseStamp,
};
use serde::Deserialize;

use crate::environment::{Storage, StorageError};
use crate::storage::contents::{Contents, IfForeign, read_json};

/// The directory that a node inspects: the destination, or its nearest ancestor that exists.
pub struct Site<'a> {
    /// The files of the directory.
    pub storage: &'a dyn Storage,
    /// Whether the directory is the destination itself.
    pub is_destination: bool,
    /// Looks for the client's marker in the given directory. Only the driver can do that, because
    /// the answer depends on the node's mounts.
    pub find_client_marker: &'a dyn Fn(&str) -> Result<Sight, StorageError>,
}

/// The fields of a lease file that identify its state.
#[derive(Deserialize)]
struct TableLeaseFields {
    run: String,
    renewals: u64,
}

impl Site<'_> {
    /// Answers `request`. Changes nothing but the node's marker, and may block.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub fn inspect(&self, request: &InspectionRequest) -> Result<Observation, AccessFault> {
        self.observe(request).map_err(|error| describe_fault(&request.root, &error))
    }

    fn observe(&self, request: &InspectionRequest) -> Result<Observation, StorageError> {
        // A job that has never had a writer has no table lease to look for.
        let needs_lease =
            request.generation > 0 || matches!(request.landmark, Some(Landmark::TableLease(_)));
        let lease = if needs_lease && self.is_destination {
            newest_table_lease(self.storage)?
        } else {
            None
        };
        let sight = self.judge(request, lease.as_ref())?;
        let mut observation = Observation { sight, lease, ..Observation::default() };
        // A node writes nothing into a directory that it knows to be the wrong one.
        if let Some(marker) = request.marker
            && matches!(sight, Sight::Same | Sight::Unknown)
        {
            // The marker is written again in each inspection, which shows that writes still arrive.
            observation.write_fault = match self.storage.create(marker.file(request.run), &[]) {
                Ok(()) | Err(StorageError::Exists) => None,
                Err(error) => Some(describe_fault(&request.root, &error)),
            };
            observation.markers = list_markers(self.storage, request.run)?;
        }
        Ok(observation)
    }

    fn judge(
        &self,
        request: &InspectionRequest,
        lease: Option<&TableLeaseStamp>,
    ) -> Result<Sight, StorageError> {
        // Only a node that has passed an inspection takes the table lease.
        if lease.is_some_and(|lease| lease.run == request.run.to_string()) {
            return Ok(Sight::Same);
        }
        if let Some(first_epoch) = request.first_epoch {
            let is_later = lease.is_some_and(|lease| lease.epoch > first_epoch);
            return Ok(if is_later { Sight::Superseded } else { Sight::Different });
        }
        match &request.landmark {
            None => Ok(Sight::Unknown),
            Some(Landmark::Marker { directory }) => (self.find_client_marker)(directory),
            Some(Landmark::TableLease(recorded)) => {
                // The job of the recorded table lease may still be running.
                let is_same = lease.is_some_and(|lease| {
                    lease.run == recorded.run && lease.recency() >= recorded.recency()
                });
                Ok(if is_same { Sight::Same } else { Sight::Different })
            }
        }
    }
}

/// Returns the newest valid table lease in `storage`, if there is any. May block.
///
/// # Errors
/// The storage fails.
pub fn newest_table_lease(storage: &dyn Storage) -> Result<Option<TableLeaseStamp>, StorageError> {
    let contents =
        Contents::list(storage, DestinationFile::TABLE_LEASE_PREFIX, IfForeign::Continue)?;
    for epoch in contents.leases.into_iter().rev() {
        match read_json(storage, DestinationFile::TableLease(epoch)) {
            Ok(Some(TableLeaseFields { run, renewals })) => {
                return Ok(Some(TableLeaseStamp {
                    run: format!("{run:.TEXT_MAX$}"),
                    epoch,
                    renewals,
                }));
            }
            // The file is incomplete, or a new writer has just deleted it.
            Ok(None) | Err(StorageError::Missing) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

fn list_markers(storage: &dyn Storage, run: RunId) -> Result<BTreeSet<MarkerId>, StorageError> {
    let mut markers = BTreeSet::new();
    for file in storage.list(&MarkerId::prefix(run))? {
        markers.extend(MarkerId::parse(&file?.name, run));
    }
    Ok(markers)
}

/// Describes an `error` of the destination `root` for the coordinator.
pub fn describe_fault(root: &str, error: &StorageError) -> AccessFault {
    AccessFault {
        reason: format!("cannot write to {root}: {:.TEXT_MAX$}", error.to_string()),
        // The inspected directory exists, so `Missing` means that it is a broken link, which no
        // retry repairs.
        is_denied: matches!(
            error,
            StorageError::Denied(_) | StorageError::Unusable(_) | StorageError::Missing
        ),
    }
}
