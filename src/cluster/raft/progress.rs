//! The leader's record of each peer's replication progress and snapshot transfer.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use dlc_types::{Index, Time};

use crate::{MessageBody, Snapshot};

/// The leader's record of how far its log is replicated to one peer.
#[derive(Debug)]
pub(super) struct Progress {
    /// Raft's `matchIndex`: the peer has persisted the leader's entries up to this index.
    pub(super) matched: Index,
    /// Raft's `nextIndex`: the next entry to send.
    pub(super) next: Index,
    /// Whether appends are pipelined. If not, the leader is still probing for the last matching
    /// entry.
    pub(super) streaming: bool,
    /// The last index of each unacknowledged append, in ascending order.
    pub(super) in_flight: VecDeque<Index>,
    /// Whether an append must be sent even if it has no entries, for example as a heartbeat.
    pub(super) append_due: bool,
    pub(super) transfer: Option<SnapshotTransfer>,
    /// Time of the last reply in this term, or of the peer's addition if it has not replied yet.
    pub(super) replied: Time,
    /// The latest heartbeat round that the peer has acknowledged. The leader numbers its rounds to
    /// confirm its leadership for linearizable reads.
    pub(super) round: u64,
}

impl Progress {
    pub(super) fn new(next: Index, now: Time) -> Progress {
        Progress {
            matched: Index(0),
            next,
            streaming: false,
            in_flight: VecDeque::new(),
            append_due: true,
            transfer: None,
            replied: now,
            round: 0,
        }
    }

    pub(super) fn schedule_append(&mut self) {
        self.append_due = true;
    }

    /// Falls back to probing for the last matching entry, starting at `index`.
    pub(super) fn probe(&mut self, index: Index) {
        self.next = Index(index.0.max(self.matched.0) + 1);
        self.streaming = false;
        self.in_flight.clear();
        self.append_due = true;
    }

    pub(super) fn record_reply(&mut self, now: Time, round: u64) {
        self.replied = now;
        self.round = self.round.max(round);
    }

    pub(super) fn check_invariants(&self, last: Index, in_flight_max: usize) {
        assert!(self.matched < self.next && self.next.0 <= last.0 + 1);
        assert!(self.in_flight.len() <= in_flight_max);
        assert!(self.streaming || self.in_flight.is_empty());
        assert!(self.in_flight.back().is_none_or(|sent| *sent < self.next));
    }
}

/// A snapshot that is being sent to a peer.
#[derive(Debug)]
pub(super) struct SnapshotTransfer {
    pub(super) snapshot: Arc<Snapshot>,
    /// Number of bytes that the peer has acknowledged.
    pub(super) offset: u64,
    /// Whether the next message carries a chunk instead of being an empty heartbeat.
    chunk_due: bool,
    /// When the latest chunk was scheduled, which starts its retransmission timeout. `None` before
    /// the first chunk.
    chunk_due_since: Option<Time>,
}

impl SnapshotTransfer {
    pub(super) fn new(snapshot: Arc<Snapshot>) -> SnapshotTransfer {
        SnapshotTransfer { snapshot, offset: 0, chunk_due: false, chunk_due_since: None }
    }

    /// Records that the peer has `offset` bytes. Returns whether to send a chunk, which is the case
    /// if the previous one arrived or is presumed lost after `timeout`.
    pub(super) fn advance(&mut self, now: Time, offset: u64, timeout: Duration) -> bool {
        let is_lost = self.chunk_due_since.is_none_or(|since| now.since(since) >= timeout);
        if offset <= self.offset && !is_lost {
            return false;
        }
        self.offset = offset;
        self.chunk_due_since = Some(now);
        self.chunk_due = offset < self.snapshot.state.len() as u64;
        self.chunk_due
    }

    /// Returns the next chunk of at most `chunk_bytes` if a chunk is due, or else an empty
    /// heartbeat.
    pub(super) fn next_message(&mut self, chunk_bytes: usize, round: u64) -> MessageBody {
        let Snapshot { index, term, voters, state } = &*self.snapshot;
        let start = self.offset as usize;
        let end = if self.chunk_due { state.len().min(start + chunk_bytes) } else { start };
        self.chunk_due = false;
        MessageBody::Snapshot {
            index: *index,
            last_term: *term,
            voters: voters.clone(),
            bytes: state.len() as u64,
            offset: self.offset,
            chunk: state[start..end].into(),
            round,
        }
    }
}
