//! The contents of a node's disk, and its crash semantics.
//!
//! - **Log.** A crash keeps a prefix of the unsynced writes. Each write is atomic (see
//!   [`LogWrite`]).
//! - **Blobs.** An unsynced blob is either lost or complete, because it is renamed into place after
//!   being written.
//!
//! `bad_disks` models write latency.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;

use dlc_protocol::raft::{Entry, Payload};
use dlc_protocol::types::{
    BlobId, ClusterId, Digest, Incarnation, Index, Rng, Server, StorageId, Term,
};
use dlc_raft::{LogWrite, Recovered};

/// A replica of a blob on this disk.
#[derive(Clone, Debug)]
pub struct Held {
    pub bytes: Arc<[u8]>,
    pub digest: Digest,
    /// Survives a crash.
    pub synced: bool,
    /// Only detected on read: `bytes` and `digest` keep their original values.
    pub decayed: bool,
}

/// The contents of `identity.json`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Identity {
    /// The highest incarnation used so far.
    pub incarnation: Incarnation,
    pub cluster: Option<ClusterId>,
    /// The last known addresses of the members.
    pub members: Vec<SocketAddr>,
}

#[derive(Debug)]
pub struct Disk {
    /// Regenerated when the disk is wiped.
    pub storage: StorageId,
    pub identity: Identity,
    /// The synced log.
    log: Recovered,
    unsynced: VecDeque<LogWrite>,
    blobs: BTreeMap<BlobId, Held>,
}

impl Disk {
    /// An empty disk.
    pub fn new(random: &mut Rng) -> Disk {
        Disk {
            storage: StorageId(random.next_u128()),
            identity: Identity::default(),
            log: Recovered::default(),
            unsynced: VecDeque::new(),
            blobs: BTreeMap::new(),
        }
    }

    /// Buffers a log write. It is durable after [`Disk::sync_log`].
    pub fn write_log(&mut self, write: LogWrite) {
        self.unsynced.push_back(write);
    }

    pub fn writes_log(&self) -> bool {
        !self.unsynced.is_empty()
    }

    /// Makes the log writes up to `ticket` durable.
    pub fn log_synced(&mut self, ticket: u64) {
        let is_synced = |write: &mut LogWrite| write.ticket <= ticket;
        while let Some(write) = self.unsynced.pop_front_if(is_synced) {
            self.log.apply(write).expect("log writes are contiguous");
        }
    }

    /// Returns the log that a restarting node recovers. A node without a cluster discards its log.
    pub fn recovered(&mut self) -> Recovered {
        if self.identity.cluster.is_none() {
            self.log = Recovered::default();
        }
        self.log.clone()
    }

    /// The synced log entries.
    pub fn entries(&self) -> &[Entry] {
        &self.log.entries
    }

    /// The latest voter configuration in the synced log, if any.
    pub fn voters(&self) -> Option<&[Server]> {
        let newest = self.log.entries.iter().rev().find_map(|entry| match &entry.payload {
            Payload::Voters(voters) => Some(voters),
            _ => None,
        });
        let in_snapshot = || self.log.snapshot.as_ref().map(|snapshot| &snapshot.voters);
        newest.or_else(in_snapshot).map(Vec::as_slice)
    }

    pub fn last_safe(&self) -> Index {
        self.log.last_index()
    }

    /// Whether an entry is synced, either in the log or as part of the snapshot.
    pub fn has_entry(&self, index: Index, term: Term) -> bool {
        let is_it = |entry: &Entry| entry.index == index && entry.term == term;
        index <= self.log.snapshot_index() || self.log.entries.iter().any(is_it)
    }

    /// Writes a blob unless it is already stored. It is durable after [`Disk::sync_blob`].
    pub fn write_blob(&mut self, blob: BlobId, bytes: Arc<[u8]>, digest: Digest) {
        if self.keeps(blob, digest) {
            return;
        }
        let held = Held { bytes, digest, synced: false, decayed: false };
        self.blobs.insert(blob, held);
    }

    pub fn decay(&mut self, blob: BlobId) {
        if let Some(held) = self.blobs.get_mut(&blob) {
            held.decayed = true;
        }
    }

    pub fn decayed(&self) -> Vec<BlobId> {
        let decayed = self.blobs.iter().filter(|(_, held)| held.decayed);
        decayed.map(|(blob, _)| *blob).collect()
    }

    pub fn blob_synced(&mut self, blob: BlobId) {
        if let Some(held) = self.blobs.get_mut(&blob) {
            held.synced = true;
        }
    }

    pub fn remove_blob(&mut self, blob: BlobId) {
        self.blobs.remove(&blob);
    }

    pub fn blob(&self, blob: BlobId) -> Option<&Held> {
        self.blobs.get(&blob)
    }

    /// Whether this disk has a synced, intact replica.
    pub fn keeps(&self, blob: BlobId, digest: Digest) -> bool {
        self.blobs
            .get(&blob)
            .is_some_and(|held| held.synced && !held.decayed && held.digest == digest)
    }

    pub fn held(&self) -> Vec<BlobId> {
        self.blobs.keys().copied().collect()
    }

    /// Discards a random part of the unsynced data.
    pub fn crash(&mut self, random: &mut Rng) {
        let survivors = random.below(self.unsynced.len() as u64 + 1) as usize;
        for write in self.unsynced.drain(..).take(survivors) {
            self.log.apply(write).expect("log writes are contiguous");
        }
        self.blobs.retain(|_, held| held.synced || random.chance(30));
        for held in self.blobs.values_mut() {
            held.synced = true;
        }
    }

    /// Replaces the disk with an empty one.
    pub fn wipe(&mut self, random: &mut Rng) {
        *self = Disk::new(random);
    }
}
