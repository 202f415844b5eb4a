//! What a leader knows of another server: how far their logs match, and which part of a snapshot it
//! has. `replication` and `snapshots` decide what to do with it.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use dlc_protocol::types::{Index, Time};

use crate::{Content, Snapshot};

#[derive(Debug)]
pub(super) struct Progress {
    /// Raft's `matchIndex`: up to here the leader's entries are on that server's disk.
    pub(super) matched: Index,
    /// Raft's `nextIndex`: the next entry to send.
    pub(super) next: Index,
    /// The server's log matches up to `next`, so that appends need not wait for replies.
    pub(super) streaming: bool,
    /// The last index of each append without a reply, in rising order.
    pub(super) in_flight: VecDeque<Index>,
    /// Send an append even if it is empty.
    pub(super) append_wanted: bool,
    pub(super) transfer: Option<Transfer>,
    /// Time of the last reply in this term. Starts at the time when the server was added.
    pub(super) replied: Time,
    /// The newest round that the server replied to.
    pub(super) round: u64,
}

impl Progress {
    pub(super) fn new(next: Index, now: Time) -> Progress {
        Progress {
            matched: Index(0),
            next,
            streaming: false,
            in_flight: VecDeque::new(),
            append_wanted: true,
            transfer: None,
            replied: now,
            round: 0,
        }
    }

    pub(super) fn want_append(&mut self) {
        self.append_wanted = true;
    }

    /// Searches again for the last entry that both logs have, which may be at `index`.
    pub(super) fn probe(&mut self, index: Index) {
        self.next = Index(index.0.max(self.matched.0) + 1);
        self.streaming = false;
        self.in_flight.clear();
        self.append_wanted = true;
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

/// A snapshot that is being sent to another server.
#[derive(Debug)]
pub(super) struct Transfer {
    pub(super) snapshot: Arc<Snapshot>,
    /// How many bytes the server has.
    pub(super) offset: u64,
    /// The next message carries a part, and is not only a heartbeat.
    part_due: bool,
    part_due_since: Option<Time>,
}

impl Transfer {
    pub(super) fn new(snapshot: Arc<Snapshot>) -> Transfer {
        Transfer { snapshot, offset: 0, part_due: false, part_due_since: None }
    }

    /// The server has `offset` bytes. Returns whether to send it the next part: the last one has
    /// arrived, or is taken as lost after `timeout`.
    pub(super) fn advance(&mut self, now: Time, offset: u64, timeout: Duration) -> bool {
        let is_lost = self.part_due_since.is_none_or(|since| now.since(since) >= timeout);
        if offset <= self.offset && !is_lost {
            return false;
        }
        self.offset = offset;
        self.part_due_since = Some(now);
        self.part_due = offset < self.snapshot.state.len() as u64;
        self.part_due
    }

    pub(super) fn next_message(&mut self, part_bytes: usize, round: u64) -> Content {
        let Snapshot { index, term, voters, state } = &*self.snapshot;
        let start = self.offset as usize;
        let end = if self.part_due { state.len().min(start + part_bytes) } else { start };
        self.part_due = false;
        Content::Snapshot {
            index: *index,
            last_term: *term,
            voters: voters.clone(),
            bytes: state.len() as u64,
            offset: self.offset,
            part: state[start..end].into(),
            round,
        }
    }
}
