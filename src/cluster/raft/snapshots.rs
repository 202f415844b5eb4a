//! Log compaction and snapshot transfer (Raft, section 7; thesis, chapter 5).
//!
//! The caller decides when to take a snapshot and what it contains. The leader sends its snapshot
//! to any peer that needs entries which have been compacted.
//!
//! The transfer is stop-and-wait: each chunk is sent once the previous one is acknowledged. In
//! between, empty chunks serve as heartbeats and ask for the peer's offset. While a follower writes
//! a complete snapshot to disk, it accepts no entries and starts no election, because the snapshot
//! is about to replace its log.

use std::sync::Arc;

use dlc_types::failpoints::Failpoint;
use dlc_types::{Index, ServerId, Term, Time, failpoints};

use crate::progress::{Progress, SnapshotTransfer};
use crate::{MessageBody, Output, Raft, Role, Snapshot};

/// Maximum size of the state in a received snapshot, in bytes.
const STATE_BYTES_MAX: u64 = 4 << 30;

/// A snapshot whose chunks are still arriving.
#[derive(Debug)]
pub(super) struct PartialSnapshot {
    index: Index,
    last_term: Term,
    /// Size of the complete state, in bytes.
    bytes: u64,
    /// The bytes received so far.
    state: Vec<u8>,
}

/// A complete snapshot that is being written to disk.
#[derive(Debug)]
pub(super) struct PendingInstall {
    pub(super) snapshot: Arc<Snapshot>,
    /// The sequence number of the disk write that contains the snapshot, once it has been handed to
    /// the driver.
    pub(super) ticket: Option<u64>,
}

impl PendingInstall {
    /// Assigns the snapshot to the disk write numbered `ticket`. Returns `None` if an earlier write
    /// contains it.
    pub(super) fn take_snapshot(&mut self, ticket: u64) -> Option<Arc<Snapshot>> {
        if self.ticket.is_some() {
            return None;
        }
        self.ticket = Some(ticket);
        Some(self.snapshot.clone())
    }
}

impl Raft {
    /// Replaces the log up to `index` with a snapshot of `state`, the applied state as of that
    /// entry.
    ///
    /// Does nothing if `index` is already covered by a snapshot or not applied yet, or while a
    /// snapshot from the leader is being installed.
    pub fn compact(&mut self, index: Index, state: Arc<[u8]>) {
        let is_newer = self.snapshot_index() < index;
        if is_newer && index <= self.applied && self.follower_state.installing.is_none() {
            self.log.compact(index, state, self.config.retained_bytes);
            self.applied_bytes = 0;
        }
    }

    /// Returns the size in bytes of the entries applied since the last snapshot.
    pub fn applied_bytes(&self) -> usize {
        self.applied_bytes
    }

    /// Returns the size in bytes of the state in the last snapshot, or 0 if there is none.
    pub fn snapshot_bytes(&self) -> usize {
        self.log.snapshot().map_or(0, |snapshot| snapshot.state.len())
    }

    /// Returns the index of the last entry that was applied or covered by a restored snapshot.
    #[cfg(test)]
    pub(crate) fn applied(&self) -> Index {
        self.applied
    }
}

/// Sending snapshots, on the leader.
impl Raft {
    /// Returns the next message of a peer's snapshot transfer. A running transfer continues as long
    /// as its snapshot covers an entry that the peer lacks. Otherwise a transfer of `newest`
    /// begins.
    pub(super) fn snapshot_message(
        progress: &mut Progress,
        newest: &Arc<Snapshot>,
        chunk_bytes: usize,
        round: u64,
    ) -> MessageBody {
        let transfer = progress
            .transfer
            .take_if(|transfer| transfer.snapshot.index >= progress.next)
            .unwrap_or_else(|| SnapshotTransfer::new(newest.clone()));
        progress.transfer.insert(transfer).next_message(chunk_bytes, round)
    }

    /// Handles a peer's report that it has `offset` bytes of the snapshot at `index`.
    pub(super) fn handle_snapshot_received(
        &mut self,
        now: Time,
        from: &ServerId,
        term: Term,
        index: Index,
        offset: u64,
        round: u64,
    ) {
        let timeout = self.config.chunk_timeout;
        let Some(progress) = self.record_reply(now, from, term, round) else {
            return;
        };
        if let Some(transfer) = &mut progress.transfer
            && transfer.snapshot.index == index
            && transfer.snapshot.state.len() as u64 >= offset
            && transfer.advance(now, offset, timeout)
        {
            progress.schedule_append();
        }
    }
}

/// Receiving snapshots, on a follower.
impl Raft {
    /// Handles a [`MessageBody::Snapshot`], which is one chunk of Raft's `InstallSnapshot` request.
    pub(super) fn handle_snapshot(
        &mut self,
        now: Time,
        from: ServerId,
        term: Term,
        content: MessageBody,
    ) {
        let MessageBody::Snapshot { index, last_term, voters, bytes, offset, chunk: part, round } =
            content
        else {
            return;
        };
        let end = offset.checked_add(part.len() as u64);
        if last_term > term || bytes > STATE_BYTES_MAX || end.is_none_or(|end| end > bytes) {
            self.dropped += 1;
            return;
        }
        if !self.accept_leader(now, &from, term, index, round) {
            return;
        }
        if self.follower_state.installing.is_none()
            && self.conflicts_with_committed(index, last_term)
        {
            return self.discard_log();
        }
        let is_known = self.commit >= index || self.log.term(index) == Some(last_term);
        if is_known && self.follower_state.installing.is_none() {
            // This log already covers the snapshot, so only the commit index advances. Committed
            // entries match the leader's log. Later entries must be retained: the leader may have
            // counted them as replicas.
            self.commit = self.commit.max(index);
            self.follower_state.verified = self.follower_state.verified.max(self.commit);
            self.acknowledge(from);
            return;
        }
        if self.follower_state.installing.is_none() {
            let empty = PartialSnapshot { index, last_term, bytes, state: Vec::new() };
            self.receive_chunk(empty, voters, offset, &part);
        }
        let incoming = self.follower_state.incoming.as_ref();
        // Without a partial snapshot, all bytes have arrived and are being written to disk.
        let offset = incoming.map_or(bytes, |incoming| incoming.state.len() as u64);
        let round = self.round;
        self.send(from, MessageBody::SnapshotReceived { index, offset, round });
    }

    /// Appends `chunk` to the incoming snapshot, and installs the snapshot once it is complete.
    /// `empty` has the metadata of the chunk's snapshot, but no data. A partly received snapshot
    /// with other metadata is discarded. Duplicate and out-of-order chunks are ignored.
    fn receive_chunk(
        &mut self,
        empty: PartialSnapshot,
        voters: Vec<ServerId>,
        offset: u64,
        chunk: &[u8],
    ) {
        let incoming = self.follower_state.incoming.take_if(|incoming| {
            incoming.index == empty.index
                && incoming.last_term == empty.last_term
                && incoming.bytes == empty.bytes
        });
        let mut incoming = incoming.unwrap_or(empty);
        if offset == incoming.state.len() as u64 {
            incoming.state.extend_from_slice(chunk);
        }
        if incoming.state.len() as u64 == incoming.bytes {
            self.install(incoming, voters);
        } else {
            self.follower_state.incoming = Some(incoming);
        }
    }

    /// Queues a complete snapshot for the next write. The snapshot replaces the log once it is on
    /// disk.
    fn install(&mut self, incoming: PartialSnapshot, voters: Vec<ServerId>) {
        assert!(self.follower_state.installing.is_none(), "a snapshot is already being installed");
        let snapshot = Snapshot {
            index: incoming.index,
            term: incoming.last_term,
            voters,
            state: incoming.state.into(),
        };
        self.follower_state.installing = Some(PendingInstall {
            snapshot: Arc::new(snapshot),
            ticket: failpoints::is_active(Failpoint::SnapshotBeforeFsync).then_some(0),
        });
        // Real tickets start at 1, so this call has an effect only under the failpoint.
        self.finish_installing(0);
    }

    /// Completes the installation if the snapshot was in one of the disk writes up to number
    /// `ticket`.
    pub(super) fn finish_installing(&mut self, ticket: u64) {
        let persisted = self
            .follower_state
            .installing
            .take_if(|installing| installing.ticket.is_some_and(|own| own <= ticket));
        let Some(PendingInstall { snapshot, .. }) = persisted else {
            return;
        };
        debug_assert_ne!(self.role, Role::Leader);
        self.commit = snapshot.index;
        self.writes.commit = snapshot.index;
        self.applied = snapshot.index;
        self.applied_bytes = 0;
        self.follower_state.verified = self.follower_state.verified.max(snapshot.index);
        self.follower_state.acknowledged = Index(0);
        self.log.reset(snapshot.clone());
        // `discard_log` installs an empty snapshot to drop a log that diverges from the leader's.
        let is_log_discarded = snapshot.index == Index(0);
        self.follower_state.installed = Some(snapshot);
        // Rejecting index 0 makes the leader replicate its log from the beginning.
        if is_log_discarded && let Some(leader) = self.leader.clone() {
            self.reject(leader, Index(0), Index(0));
        }
    }

    pub(super) fn next_restore(&mut self) -> Option<Output> {
        self.follower_state.installed.take().map(Output::Restore)
    }
}

#[cfg(test)]
mod tests;
