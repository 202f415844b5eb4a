//! Snapshots: the applied state replaces the entries that led to it (Raft, section 7; thesis,
//! chapter 5).
//!
//! Decides: how a snapshot replaces entries in this server's log, and how the leader sends one, in
//! parts, to a server that needs older entries than the leader has. Leaves to others: when a
//! snapshot is taken and what it contains (`node`).
//!
//! The leader sends a part when the server has confirmed the one before. In between, heartbeats are
//! empty parts, which ask how much the server has. While a server writes a complete snapshot to
//! disk, it accepts no entries and starts no election, because the snapshot is about to replace its
//! log.

use std::sync::Arc;

use dlc_protocol::failpoints;
use dlc_protocol::failpoints::Bug;
use dlc_protocol::types::{Index, Server, Term, Time};

use crate::progress::{Progress, Transfer};
use crate::{Consensus, Content, Output, Role, Snapshot};

/// Largest state that a server accepts in a snapshot, in bytes.
const STATE_MAX: u64 = 4 << 30;

/// A snapshot that arrives in parts.
#[derive(Debug)]
pub(super) struct PartialSnapshot {
    index: Index,
    last_term: Term,
    bytes: u64,
    state: Vec<u8>,
}

/// A complete snapshot that is being written to disk.
#[derive(Debug)]
pub(super) struct PendingInstall {
    pub(super) snapshot: Arc<Snapshot>,
    /// The write that contains the snapshot, once the driver has it.
    pub(super) ticket: Option<u64>,
}

impl PendingInstall {
    /// The snapshot for the write `ticket`. `None` if an earlier write contains it.
    pub(super) fn take_snapshot(&mut self, ticket: u64) -> Option<Arc<Snapshot>> {
        if self.ticket.is_some() {
            return None;
        }
        self.ticket = Some(ticket);
        Some(self.snapshot.clone())
    }
}

impl Consensus {
    /// Replaces the log up to `index` by a snapshot of `state`, the applied state after that entry.
    /// Ignored if the log already has a newer snapshot.
    pub fn compact(&mut self, index: Index, state: Arc<[u8]>) {
        let is_newer = self.snapshot_index() < index;
        if is_newer && index <= self.applied && self.follower_state.installing.is_none() {
            self.log.compact(index, state, self.config.retained_bytes);
            self.applied_bytes = 0;
        }
    }

    /// Bytes of the entries that were applied since the last snapshot, and bytes of the state in it.
    pub fn log_bytes(&self) -> (usize, usize) {
        let state = self.log.snapshot().map_or(0, |snapshot| snapshot.state.len());
        (self.applied_bytes, state)
    }

    /// The last entry that was applied or that a restored snapshot covers.
    pub fn applied(&self) -> Index {
        self.applied
    }
}

/// The leader's side.
impl Consensus {
    pub(super) fn snapshot_message(
        progress: &mut Progress,
        newest: &Arc<Snapshot>,
        part_bytes: usize,
        round: u64,
    ) -> Content {
        let transfer = progress
            .transfer
            .take_if(|transfer| transfer.snapshot.index >= progress.next)
            .unwrap_or_else(|| Transfer::new(newest.clone()));
        progress.transfer.insert(transfer).next_message(part_bytes, round)
    }

    pub(super) fn handle_snapshot_received(
        &mut self,
        now: Time,
        from: &Server,
        term: Term,
        index: Index,
        offset: u64,
        round: u64,
    ) {
        let timeout = self.config.part_timeout;
        let Some(progress) = self.record_reply(now, from, term, round) else {
            return;
        };
        if let Some(transfer) = &mut progress.transfer
            && transfer.snapshot.index == index
            && transfer.snapshot.state.len() as u64 >= offset
            && transfer.advance(now, offset, timeout)
        {
            progress.want_append();
        }
    }
}

/// The follower's side.
impl Consensus {
    pub(super) fn handle_snapshot(
        &mut self,
        now: Time,
        from: Server,
        term: Term,
        content: Content,
    ) {
        let Content::Snapshot { index, last_term, voters, bytes, offset, part, round } = content
        else {
            return;
        };
        let end = offset.checked_add(part.len() as u64);
        if last_term > term || bytes > STATE_MAX || end.is_none_or(|end| end > bytes) {
            self.dropped += 1;
            return;
        }
        if !self.accept_leader(now, &from, term, index, round) {
            return;
        }
        if self.follower_state.installing.is_none() && self.contradicts(index, last_term) {
            return self.discard_log();
        }
        let is_known = self.commit >= index || self.log.term(index) == Some(last_term);
        if is_known && self.follower_state.installing.is_none() {
            // The leader has everything that is committed here, and the snapshot covers only committed
            // entries. The entries after it must stay: the leader may have counted them as copies.
            self.commit = self.commit.max(index);
            self.follower_state.verified = self.follower_state.verified.max(self.commit);
            self.acknowledge(from);
            return;
        }
        if self.follower_state.installing.is_none() {
            let empty = PartialSnapshot { index, last_term, bytes, state: Vec::new() };
            self.receive_part(empty, voters, offset, &part);
        }
        let incoming = self.follower_state.incoming.as_ref();
        let offset = incoming.map_or(bytes, |incoming| incoming.state.len() as u64);
        let round = self.round;
        self.send(from, Content::SnapshotReceived { index, offset, round });
    }

    /// Adds a part to the incoming snapshot, or to `empty` if the part is of another one. A part
    /// that comes twice or too early changes nothing.
    fn receive_part(
        &mut self,
        empty: PartialSnapshot,
        voters: Vec<Server>,
        offset: u64,
        part: &[u8],
    ) {
        let is_same = |incoming: &mut PartialSnapshot| {
            (incoming.index, incoming.last_term, incoming.bytes)
                == (empty.index, empty.last_term, empty.bytes)
        };
        let incoming = self.follower_state.incoming.take_if(is_same);
        let mut incoming = incoming.unwrap_or(empty);
        if offset == incoming.state.len() as u64 {
            incoming.state.extend_from_slice(part);
        }
        if incoming.state.len() as u64 == incoming.bytes {
            self.install(incoming, voters);
        } else {
            self.follower_state.incoming = Some(incoming);
        }
    }

    fn install(&mut self, incoming: PartialSnapshot, voters: Vec<Server>) {
        let snapshot = Snapshot {
            index: incoming.index,
            term: incoming.last_term,
            voters,
            state: incoming.state.into(),
        };
        self.follower_state.installing = Some(PendingInstall {
            snapshot: Arc::new(snapshot),
            ticket: failpoints::is(Bug::SnapshotBeforeFsync).then_some(0),
        });
        self.finish_installing(0);
    }

    /// Starts to use the snapshot if one of the writes up to `ticket` contained it.
    pub(super) fn finish_installing(&mut self, ticket: u64) {
        let is_done =
            |installing: &mut PendingInstall| installing.ticket.is_some_and(|own| own <= ticket);
        let Some(PendingInstall { snapshot, .. }) = self.follower_state.installing.take_if(is_done)
        else {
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
        let is_log_discarded = snapshot.index == Index(0);
        self.follower_state.installed = Some(snapshot);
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
