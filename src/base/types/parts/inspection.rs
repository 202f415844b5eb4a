//! Finds out which nodes see the destination that the user means. A node that lacks a mount has
//! a directory of its own at the same path, and no access to that directory fails.
//!
//! 1. At submission, the client records a [`Landmark`].
//! 2. Whenever the job needs a writer, the coordinator has the nodes *inspect* the destination.
//!    Each node looks for the landmark, or for the job's own table lease if there is one by now.
//! 3. A table lease may have been copied, and a client may have recorded nothing. So unless the
//!    client's marker decides, each node also writes a marker, and reports the markers that it
//!    sees. The job goes on only if the nodes agree.
//!
//! A *marker* is an empty, hidden file in the destination. If the destination does not exist yet,
//! the marker is in its nearest ancestor, because only the writer may create directories.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{DestinationFile, RunId, hash};
use crate::{JobId, NodeId, Time};

/// What the client has seen at the destination when it submitted the job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Landmark {
    /// The client has written the marker [`MarkerId::CLIENT`], which stays until the table is open.
    Marker {
        /// The destination, or its nearest ancestor that exists.
        directory: String,
    },
    /// The client may only read, and this was the newest table lease.
    TableLease(TableLeaseStamp),
}

/// Identifies one state of a table lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableLeaseStamp {
    /// The [`RunId`] of the table lease's job, as the lease file spells it.
    pub run: String,
    /// The epoch in the name of the lease file.
    pub epoch: u32,
    /// How often the job has renewed its table lease.
    pub renewals: u64,
}

impl TableLeaseStamp {
    /// Returns a key by which the later states of a run's table lease sort last.
    pub fn recency(&self) -> (u32, u64) {
        (self.epoch, self.renewals)
    }
}

/// Tells apart the markers of one run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct MarkerId(pub u64);

impl MarkerId {
    /// The marker of the client.
    pub const CLIENT: MarkerId = MarkerId(0);

    /// Returns the marker that `node` writes while the writer of `generation` needs a successor.
    pub fn of_node(node: &NodeId, generation: u32) -> MarkerId {
        MarkerId(hash(&(node, generation)))
    }

    /// Returns the marker of `run` that has this file name.
    pub fn parse(name: &str, run: RunId) -> Option<MarkerId> {
        let digits = name.strip_prefix(&MarkerId::prefix(run))?;
        u64::from_str_radix(digits, 16).ok().map(MarkerId)
    }

    /// Returns how the file names of all markers of `run` begin.
    pub fn prefix(run: RunId) -> String {
        format!("{}{run}-", DestinationFile::MARKER_PREFIX)
    }

    /// Returns the file of this marker of `run`.
    pub fn file(self, run: RunId) -> DestinationFile {
        DestinationFile::Marker { run, id: self }
    }
}

/// Asks a node what it sees at a job's destination. The node needs no log entry to answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InspectionRequest {
    /// The job that needs a writer.
    pub job: JobId,
    /// The generation of the job's last writer, or 0 if it has had none.
    pub generation: u32,
    /// The time of the request on the coordinator's clock, which the reply repeats.
    pub asked_at: Time,
    /// The destination.
    pub root: String,
    /// The job's run.
    pub run: RunId,
    /// What the client has seen.
    pub landmark: Option<Landmark>,
    /// The epoch of the job's first table lease, once the log has recorded that the table is open.
    pub first_epoch: Option<u32>,
    /// The marker that the node must write, if any.
    pub marker: Option<MarkerId>,
}

/// What a node sees at a destination.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Observation {
    /// Whether this is the destination that the user means.
    pub sight: Sight,
    /// The newest table lease, if the node has had a reason to read it.
    pub lease: Option<TableLeaseStamp>,
    /// The markers of the run, if the node was told to write a marker too.
    pub markers: BTreeSet<MarkerId>,
    /// Why the node could not write its marker.
    pub write_fault: Option<AccessFault>,
}

/// How a node's view of a destination compares with the client's view.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Sight {
    /// The node sees the landmark, or the job's own table lease.
    Same,
    /// There is nothing to compare: the client has recorded nothing, or lacks the node's whole
    /// writable directory.
    #[default]
    Unknown,
    /// The node sees another directory, or its cache is behind.
    Different,
    /// The job's table lease is gone, and a later run has a lease there.
    Superseded,
}

/// Why an access to a destination has failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessFault {
    /// The full message, without the name of the node.
    pub reason: String,
    /// Whether the access will fail until someone changes the permissions or the configuration.
    pub is_denied: bool,
}

/// A marker that has to be removed, and where it is.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PlacedMarker {
    /// The destination of the marker's job.
    pub root: String,
    /// The directory that has the marker: `root`, or one of its ancestors.
    pub directory: String,
    /// The marker's file.
    pub file: DestinationFile,
}

/// The outcome of an inspection, as a node's driver reports it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Inspection {
    /// The directory that was inspected: the destination, or its nearest ancestor that exists.
    pub directory: String,
    /// What the node sees, or why it cannot look.
    pub result: Result<Observation, AccessFault>,
}
