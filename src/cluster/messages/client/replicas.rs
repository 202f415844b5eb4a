//! What a client is told about the replicas of SDFS.

use std::net::SocketAddr;

use dlc_types::{Blob, BlobId, DiskState, FileName, NodeId, Version, WallTime};
use serde::{Deserialize, Serialize};

/// Maximum number of files in the reply to `UnderReplicated`.
pub const UNDER_REPLICATED_MAX: usize = 10_000;
/// Maximum number of versions in the reply to `LostReplicas`.
pub const LOST_REPLICAS_MAX: usize = 1_000;

/// The replication status of SDFS, as `under` and `status` show it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnderReplicated {
    /// The oldest under-replicated versions, at most [`UNDER_REPLICATED_MAX`].
    pub files: Vec<UnderReplicatedFile>,
    /// The number of under-replicated versions.
    pub total: u64,
    /// The total size of the missing replicas, in bytes.
    pub missing_bytes: u64,
    /// The current repair throughput, in bytes per second.
    pub rate: u64,
    /// Whether that throughput has been the same for long enough to predict the rest.
    pub is_steady: bool,
    /// The latest repairs that have ended under this coordinator, oldest first.
    pub repairs: Vec<EndedRepair>,
    /// The number of all versions, under-replicated or not.
    pub versions: u64,
    /// The size of all versions in bytes, counting each version once.
    pub stored_bytes: u64,
    /// The number of replicas that each version should have on the present members.
    pub target: u64,
    /// The members whose disks are unhealthy.
    pub disks: Vec<(NodeId, DiskState)>,
    /// The members whose links are slow.
    pub slow: Vec<NodeId>,
    /// The members that the coordinator cannot connect to.
    pub unreachable: Vec<(NodeId, SocketAddr)>,
}

impl UnderReplicated {
    /// Estimates the remaining repair time at the current rate. Returns `None` unless that rate is
    /// steady.
    pub fn seconds_left(&self) -> Option<u64> {
        if self.total == 0 {
            return Some(0);
        }
        if self.missing_bytes == 0 || self.rate == 0 || !self.is_steady {
            return None;
        }
        Some(self.missing_bytes.div_ceil(self.rate))
    }
}

/// A series of replicas that were copied without a long pause.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndedRepair {
    /// When the last replica was complete.
    pub at: WallTime,
    /// The number of copied replicas.
    pub replicas: u64,
    /// Their total size.
    pub bytes: u64,
}

/// A file version that has too few replicas. The JSON field names are part of `under --json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnderReplicatedFile {
    /// The file's name.
    pub file: FileName,
    /// The affected version.
    pub version: Version,
    /// The number of replicas on live members that are not leaving.
    #[serde(rename = "copies")]
    pub replicas: u64,
    /// The number of replicas that the version should have.
    #[serde(rename = "wanted")]
    pub target: u64,
}

/// One version of a file, without its holders: a row of `store` or `ls`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredVersion {
    /// The version number.
    pub version: Version,
    /// The name, the size and the digest of the version's content.
    pub blob: Blob,
}

/// The replicas in one subdirectory (shard) of a node's blob store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardReplicas {
    /// The replicas that the catalog lists, with their sizes in bytes.
    pub replicas: Vec<(BlobId, u64)>,
    /// The number of orphans.
    pub orphaned: u64,
}

/// The replicas that a node has found corrupt or missing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostReplicas {
    /// The number of lost replicas since the node started, including any that the request skips.
    pub total: u64,
    /// The file versions of the latest [`LOST_REPLICAS_MAX`] losses, without deleted versions.
    pub versions: Vec<StoredVersion>,
}

/// The result of verifying all replicas on a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verified {
    /// The number of replicas that were read.
    pub replicas: u64,
    /// The total size of the replicas that were read, in bytes.
    pub bytes: u64,
    /// The number of orphans. They belong to unfinished or abandoned uploads, and are
    /// garbage-collected automatically.
    pub orphaned: u64,
}
