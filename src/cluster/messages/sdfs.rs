//! SDFS: the log commands that change the catalog, and the replication messages between the leader
//! and the replica holders.

use dlc_types::{BlobId, FileName, LocatedBlob, Member, ServerId, Term, UploadedFile, Version};
use serde::{Deserialize, Serialize};

/// A change to the replica set of a blob.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaChange {
    /// The blob whose replica set changes.
    pub blob: BlobId,
    /// Servers that have synced a replica to disk.
    pub add: Vec<ServerId>,
    /// Servers whose replicas no longer count: the server was replaced, or its replica is lost or
    /// surplus.
    pub remove: Vec<ServerId>,
}

/// A change to the catalog. Every member applies it in log order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CatalogCommand {
    /// Adds a new version of each file, with the next free number at the time it is applied.
    Put(Vec<UploadedFile>),
    /// Deletes all versions of these files. A later put continues their version numbers.
    Delete(Vec<FileName>),
    /// Updates replica sets. Only the coordinator proposes it to the Raft log.
    ChangeReplicas(Vec<ReplicaChange>),
    /// Ends the recovery from a lost quorum (`rebuild`), which has added every file on the members'
    /// disks to the catalog.
    EndRebuild,
    /// Adds files that members still have on disk and that the catalog may have lost.
    Adopt(Vec<UploadedFile>),
    /// From now on, retains only this many of the newest versions of each file. `None` retains all.
    SetRetention(Option<u64>),
    /// Begins the recovery from a lost quorum (`rebuild`). The catalog may be incomplete, so until
    /// `EndRebuild` client writes are refused, and no member deletes a replica of a blob that the
    /// catalog does not know.
    BeginRebuild,
}

/// One version of a file, and the members that it can be read from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocatedVersion {
    /// The version number.
    pub version: Version,
    /// The version's content, and the members that hold it.
    pub file: LocatedBlob,
}

/// A replication message between the leader and a member.
///
/// Messages are retransmitted until the catalog reflects their effect. The leader's messages carry
/// its term as a fencing token: a member ignores them if it knows a later term.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SdfsMessage {
    /// To a member: replicate these blobs to your disk. The reply is `Stored` or `Missing`.
    Pull {
        /// The leader's term.
        term: Term,
        /// The blobs and their holders.
        blobs: Vec<LocatedBlob>,
    },
    /// To the leader: these pulled blobs are verified and synced to the sender's disk. Uploads are
    /// not reported this way: the client names their holders when it commits the put.
    Stored(Vec<BlobId>),
    /// To the leader: the sender has unlisted replicas, and asks for permission to delete them.
    Unlisted {
        /// Identifies this report. `Release` echoes it.
        report_id: u64,
        /// The blobs of the unlisted replicas.
        blobs: Vec<BlobId>,
    },
    /// To the leader: the sender has discarded its Raft log, which had diverged from the leader's.
    /// That log had these files, which the leader's catalog has never contained.
    Discarded(Vec<LocatedVersion>),
    /// To a member: the reply to `Unlisted`.
    Release {
        /// The leader's term.
        term: Term,
        /// Echoed from `Unlisted`.
        report_id: u64,
        /// The blobs whose replicas the member may delete.
        blobs: Vec<BlobId>,
    },
    /// To the leader: these blobs could not be pulled, or the catalog lists a replica on the sender
    /// that is not on its disk.
    Missing(Vec<BlobId>),
    /// To the leader and to leaving members: the sender has pulled this many more bytes.
    PullProgress(u64),
}

/// The id and the target nodes that the coordinator has chosen for one file of an upload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    /// The id to upload the file under.
    pub blob: BlobId,
    /// The nodes to write to, in order of preference. The nodes after the first `replicas` are
    /// spares, used only if another target fails.
    pub targets: Vec<Member>,
    /// The target number of replicas. The SDFS planner decides how many suffice for a commit.
    pub replicas: u8,
}
