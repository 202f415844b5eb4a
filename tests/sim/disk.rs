//! The contents of a node's disk, and its crash semantics.
//!
//! - **Log.** A crash keeps a prefix of the unsynced writes. Each write is atomic (see
//!   [`LogWrite`]).
//! - **Blobs.** An unsynced blob is either lost or complete, because it is renamed into place after
//!   being written.
//!
//! `disk_faults` models write latency.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;

use dlc_messages::raft::{Entry, Payload};
use dlc_raft::{LogWrite, PersistentState};
use dlc_types::{BlobId, ClusterId, Digest, Incarnation, Index, Rng, ServerId, StorageId, Term};

/// A replica of a blob on this disk.
#[derive(Clone, Debug)]
pub struct Replica {
    pub bytes: Arc<[u8]>,
    pub digest: Digest,
    /// Whether the replica has been synced, and so is sure to survive a crash.
    pub synced: bool,
    /// Whether the replica is corrupt. Only a read detects this, because `bytes` and `digest` keep
    /// their original values.
    pub corrupt: bool,
}

/// The contents of `identity.json`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoredIdentity {
    /// The highest incarnation used so far.
    pub incarnation: Incarnation,
    pub cluster: Option<ClusterId>,
    /// The last known addresses of the members.
    pub members: Vec<SocketAddr>,
}

#[derive(Debug)]
pub struct Disk {
    /// The id of this disk, which is regenerated when the disk is wiped.
    pub storage: StorageId,
    pub identity: StoredIdentity,
    /// The synced log.
    log: PersistentState,
    unsynced: VecDeque<LogWrite>,
    blobs: BTreeMap<BlobId, Replica>,
}

impl Disk {
    /// An empty disk.
    pub fn new(rng: &mut Rng) -> Disk {
        Disk {
            storage: StorageId(rng.next_u128()),
            identity: StoredIdentity::default(),
            log: PersistentState::default(),
            unsynced: VecDeque::new(),
            blobs: BTreeMap::new(),
        }
    }

    /// Buffers a log write. It is durable after [`Disk::sync_log`].
    pub fn write_log(&mut self, write: LogWrite) {
        self.unsynced.push_back(write);
    }

    pub fn has_unsynced_log_writes(&self) -> bool {
        !self.unsynced.is_empty()
    }

    /// Makes the log writes up to `ticket` durable.
    pub fn sync_log(&mut self, ticket: u64) {
        let is_synced = |write: &mut LogWrite| write.ticket <= ticket;
        while let Some(write) = self.unsynced.pop_front_if(is_synced) {
            self.log.apply(write).expect("log writes are contiguous");
        }
    }

    /// Returns the log that a restarting node recovers. A node without a cluster discards its log.
    pub fn recover_log(&mut self) -> PersistentState {
        if self.identity.cluster.is_none() {
            self.log = PersistentState::default();
        }
        self.log.clone()
    }

    /// The synced log entries.
    pub fn entries(&self) -> &[Entry] {
        &self.log.entries
    }

    /// The synced log entry at `index`, unless a synced snapshot has replaced it.
    pub fn entry(&self, index: Index) -> Option<&Entry> {
        self.log.entries.iter().find(|entry| entry.index == index)
    }

    /// The latest voter configuration in the synced log, if any.
    pub fn voters(&self) -> Option<&[ServerId]> {
        let newest = self.log.entries.iter().rev().find_map(|entry| match &entry.payload {
            Payload::Voters(voters) => Some(voters),
            _ => None,
        });
        let in_snapshot = || self.log.snapshot.as_ref().map(|snapshot| &snapshot.voters);
        newest.or_else(in_snapshot).map(Vec::as_slice)
    }

    pub fn last_synced_index(&self) -> Index {
        self.log.last_index()
    }

    /// Whether an entry is synced, either in the log or as part of the snapshot.
    pub fn has_entry(&self, index: Index, term: Term) -> bool {
        let is_match = |entry: &Entry| entry.index == index && entry.term == term;
        index <= self.log.snapshot_index() || self.log.entries.iter().any(is_match)
    }

    /// Writes a blob unless it is already stored. It is durable after [`Disk::sync_blob`].
    pub fn write_blob(&mut self, blob: BlobId, bytes: Arc<[u8]>, digest: Digest) {
        if self.has_intact_replica(blob, digest) {
            return;
        }
        let replica = Replica { bytes, digest, synced: false, corrupt: false };
        self.blobs.insert(blob, replica);
    }

    pub fn corrupt(&mut self, blob: BlobId) {
        if let Some(replica) = self.blobs.get_mut(&blob) {
            replica.corrupt = true;
        }
    }

    pub fn corrupt_blobs(&self) -> Vec<BlobId> {
        let corrupt = self.blobs.iter().filter(|(_, replica)| replica.corrupt);
        corrupt.map(|(blob, _)| *blob).collect()
    }

    pub fn sync_blob(&mut self, blob: BlobId) {
        if let Some(replica) = self.blobs.get_mut(&blob) {
            replica.synced = true;
        }
    }

    pub fn remove_blob(&mut self, blob: BlobId) {
        self.blobs.remove(&blob);
    }

    pub fn blob(&self, blob: BlobId) -> Option<&Replica> {
        self.blobs.get(&blob)
    }

    /// Whether this disk has a synced, intact replica.
    pub fn has_intact_replica(&self, blob: BlobId, digest: Digest) -> bool {
        self.blobs
            .get(&blob)
            .is_some_and(|replica| replica.synced && !replica.corrupt && replica.digest == digest)
    }

    pub fn blob_ids(&self) -> Vec<BlobId> {
        self.blobs.keys().copied().collect()
    }

    /// Discards a random part of the unsynced data.
    pub fn crash(&mut self, rng: &mut Rng) {
        let survivors = rng.below(self.unsynced.len() as u64 + 1) as usize;
        for write in self.unsynced.drain(..).take(survivors) {
            self.log.apply(write).expect("log writes are contiguous");
        }
        self.blobs.retain(|_, replica| replica.synced || rng.chance(30));
        for replica in self.blobs.values_mut() {
            replica.synced = true;
        }
    }

    /// Replaces the disk with an empty one.
    pub fn wipe(&mut self, rng: &mut Rng) {
        *self = Disk::new(rng);
    }
}
