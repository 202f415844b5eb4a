//! Log replication, commitment and durability tracking (Raft, section 5.3).
//!
//! The leader replicates to each peer in one of three modes:
//!
//! - *Probing:* it sends one empty append per heartbeat until it finds the last matching entry.
//! - *Streaming:* it pipelines appends without waiting for replies.
//! - *Snapshot:* the next entry has been compacted, so it sends a snapshot (see `snapshots`).
//!
//! Lost appends need no retransmission timer: each heartbeat identifies the entry before the next
//! one to send, and a peer that lacks that entry rejects the heartbeat.
//!
//! An *observer* only reads the log. No commit or acknowledgement waits for it, so observers get
//! their entries only with the heartbeats. The leader's work for a hundred observers then does not
//! grow with the number of entries.

use dlc_types::failpoints::Failpoint;
use dlc_types::{Index, ServerId, Term, Time, failpoints};

use crate::config::{DISK_STALL_TIMEOUT, HEARTBEAT_INTERVAL, OBSERVER_HEARTBEAT_INTERVAL};
use crate::progress::Progress;
use crate::quorum::{majority, quorum_value, replicas_needed};
use crate::{Entry, Message, MessageBody, Output, Payload, Raft, Role};

/// Replication on the leader.
impl Raft {
    /// Starts the term with a no-op entry, which commits the entries of earlier terms (Raft,
    /// section 8).
    pub(super) fn become_leader(&mut self, now: Time) {
        assert!(self.is_hard_state_persisted(), "a leader's term and vote must be on disk");
        self.role = Role::Leader;
        self.leader = Some(self.me.clone());
        self.election.leader_lost = None;
        let votes = self.election.votes.take().unwrap_or_default();
        let has_quorum =
            self.has_majority(&votes) && (self.is_voter() || self.is_voter_until_commit());
        self.round = 0;
        self.leader_state.round_unsent = false;
        self.leader_state.durable = Index(0);
        self.leader_state.next_heartbeat = now + HEARTBEAT_INTERVAL;
        self.leader_state.term_start = Index(self.log.last_index().0 + 1);
        self.sync_peers(now);
        if let Some(rebuild) = self.election.rebuild.take() {
            // If the forced election had no majority, the old voters can commit nothing, so this
            // server becomes the only voter.
            if !has_quorum {
                let voters = vec![self.me.clone()];
                self.append_as_leader(Payload::Voters(voters));
            }
            self.append_as_leader(Payload::Command(rebuild.first_command));
        }
        self.append_as_leader(Payload::Empty);
    }

    /// Updates the replication targets to be exactly the other servers that are voters, live
    /// members or observers. An observer only reads the log.
    pub(super) fn sync_peers(&mut self, now: Time) {
        if self.role != Role::Leader {
            return;
        }
        let voters = self.log.voters();
        let live = &self.members.live;
        let me = &self.me;
        let observers = &self.members.observers;
        self.leader_state.peers.retain(|server, _| {
            live.contains(server) || voters.contains(server) || observers.contains(server)
        });
        let next = Index(self.log.last_index().0 + 1);
        for server in voters.iter().chain(live).chain(observers).filter(|server| *server != me) {
            self.leader_state
                .peers
                .entry(server.clone())
                .or_insert_with(|| Progress::new(next, now));
        }
    }

    /// Makes an append due for each peer whose heartbeat interval has passed.
    pub(super) fn schedule_heartbeats(&mut self, now: Time) {
        let state = &mut self.leader_state;
        state.next_heartbeat = now + HEARTBEAT_INTERVAL;
        let includes_observers = state.next_observer_heartbeat <= now;
        if includes_observers {
            state.next_observer_heartbeat = now + OBSERVER_HEARTBEAT_INTERVAL;
        }
        for (server, progress) in &mut state.peers {
            if includes_observers || !self.members.observers.contains(server) {
                progress.schedule_append();
            }
        }
    }

    /// Appends an entry of the current term to the leader's log, and returns its index.
    pub(super) fn append_as_leader(&mut self, payload: Payload) -> Index {
        assert_eq!(self.role, Role::Leader, "only the leader creates entries");
        let index = Index(self.log.last_index().0 + 1);
        self.log.append(Entry { term: self.term, index, payload });
        index
    }

    /// Returns the next append or snapshot chunk to send.
    pub(super) fn next_append(&mut self) -> Option<Output> {
        if self.role != Role::Leader {
            return None;
        }
        let offset = self.log.offset();
        let last = self.log.last_index();
        let in_flight_max = self.config.in_flight_max;
        let can_stream = |progress: &Progress| {
            let has_entries = offset < progress.next && progress.next <= last;
            progress.streaming && has_entries && progress.in_flight.len() < in_flight_max
        };
        let (to, progress) = self.leader_state.peers.iter_mut().find(|(server, progress)| {
            progress.append_due || can_stream(progress) && !self.members.observers.contains(server)
        })?;
        let to = to.clone();
        let term = self.term;
        let round = self.round;
        self.leader_state.round_unsent = false;
        // The peer needs an entry that has been compacted, so it gets a snapshot instead.
        if progress.next <= offset
            && let Some(newest) = self.log.snapshot()
        {
            progress.append_due = false;
            let chunk_bytes = self.config.chunk_bytes;
            let content = Self::snapshot_message(progress, newest, chunk_bytes, round);
            let message = Message { term, body: content };
            return Some(Output::Send { to, message });
        }
        let previous_index = Index(progress.next.0 - 1);
        let mut entries = Vec::new();
        if can_stream(progress) {
            entries = self.log.batch(progress.next, self.config.entries_bytes_max);
            progress.next.0 += entries.len() as u64;
            progress.in_flight.push_back(Index(progress.next.0 - 1));
        }
        // An observer that is far behind needs several messages with each heartbeat.
        progress.append_due = can_stream(progress);
        let content = MessageBody::Append {
            previous_index,
            previous_term: self.log.term(previous_index).unwrap_or_default(),
            entries,
            commit: self.commit,
            round,
        };
        let message = Message { term, body: content };
        Some(Output::Send { to, message })
    }

    /// Handles a peer's acceptance of an append. The peer's log equals the leader's up to
    /// `verified`, and is on disk up to `matched`.
    pub(super) fn handle_appended(
        &mut self,
        now: Time,
        from: &ServerId,
        term: Term,
        matched: Index,
        verified: Index,
        round: u64,
    ) {
        if !self.accept_reply(now, term) {
            return;
        }
        let last = self.log.last_index();
        if matched > verified || verified > last || round > self.round {
            self.dropped += 1;
            return;
        }
        let Some(progress) = self.leader_state.peers.get_mut(from) else {
            return;
        };
        progress.record_reply(now, round);
        progress.matched = progress.matched.max(matched);
        // The logs match right up to the next entry to send, so probing is over.
        if verified.0 + 1 >= progress.next.0 {
            progress.streaming = true;
        }
        // All entries that the peer lacks are in memory, so it needs no snapshot.
        if verified >= self.log.offset() {
            progress.transfer = None;
        }
        progress.next = Index(progress.next.0.max(verified.0 + 1));
        progress.in_flight.retain(|sent| *sent > verified);
        self.advance_commit(now);
    }

    /// Handles a peer's rejection of the append after `previous_index`, by probing at an earlier
    /// entry. The hint is the peer's last entry that may still match the leader's log.
    pub(super) fn handle_rejected(
        &mut self,
        now: Time,
        from: &ServerId,
        term: Term,
        previous_index: Index,
        (hint_index, hint_term): (Index, Term),
        round: u64,
    ) {
        // Entries with a term above the hint's cannot match, so skip them all at once.
        let bound = hint_index.min(Index(previous_index.0.saturating_sub(1)));
        let candidate = bound.min(self.log.last_at_most(bound, hint_term).0);
        let Some(progress) = self.record_reply(now, from, term, round) else {
            return;
        };
        if previous_index == Index(0) {
            // The peer's log is empty: it was discarded after a rebuild (see `recovery`).
            *progress = Progress::new(Index(1), now);
            return;
        }
        // Stale rejection: the peer has since accepted this entry, or is probed at an earlier one.
        if previous_index <= progress.matched || previous_index >= progress.next {
            return;
        }
        progress.probe(candidate);
    }

    /// Records a reply and returns its sender's progress, or `None` if the reply is not for this
    /// leader and term.
    pub(super) fn record_reply(
        &mut self,
        now: Time,
        from: &ServerId,
        term: Term,
        round: u64,
    ) -> Option<&mut Progress> {
        if !self.accept_reply(now, term) {
            return None;
        }
        if round > self.round {
            self.dropped += 1;
            return None;
        }
        let progress = self.leader_state.peers.get_mut(from)?;
        progress.record_reply(now, round);
        Some(progress)
    }

    /// Returns whether this server is the leader of `term`. A newer term makes it step down.
    fn accept_reply(&mut self, now: Time, term: Term) -> bool {
        if term > self.term {
            self.enter_term(now, term);
        }
        term == self.term && self.role == Role::Leader
    }

    /// Returns the index of the last of the leader's entries that `server` has persisted.
    fn matched(&self, server: &ServerId) -> Index {
        if *server == self.me {
            return self.log.persisted();
        }
        self.leader_state.peers.get(server).map_or(Index(0), |progress| progress.matched)
    }

    /// Commits the entries persisted by a majority of the voters, provided that the last one is
    /// from the current term (Raft, section 5.4.2). A leader steps down once its own removal is
    /// committed.
    pub(super) fn advance_commit(&mut self, now: Time) {
        assert_eq!(self.role, Role::Leader, "only the leader commits by counting replicas");
        let voters = self.log.voters();
        let on_disk = voters.iter().map(|voter| self.matched(voter));
        let reached = quorum_value(majority(voters.len()), on_disk).unwrap_or_default();
        let is_of_this_term = self.log.term(reached) == Some(self.term);
        if reached <= self.commit
            || !(is_of_this_term || failpoints::is_active(Failpoint::CommitPriorTermEntry))
        {
            return;
        }
        self.commit = reached;
        // Send the new commit index now instead of waiting for the next heartbeat.
        for (server, progress) in &mut self.leader_state.peers {
            if !self.members.observers.contains(server) {
                progress.schedule_append();
            }
        }
        if !self.is_voter() && self.log.voters_index() <= self.commit {
            self.become_follower(now, None);
        }
    }

    /// Returns [`Output::Durable`] if more entries have enough replicas to be acknowledged to
    /// clients.
    pub(super) fn next_durable(&mut self) -> Option<Output> {
        if self.role != Role::Leader || self.leader_state.durable == self.applied {
            return None;
        }
        let fast = self.members.live.difference(&self.members.slow_links);
        let responsive = fast.filter(|member| self.is_responsive(member));
        let on_disk: Vec<Index> = responsive.map(|member| self.matched(member)).collect();
        let replicated = quorum_value(replicas_needed(on_disk.len()), on_disk.into_iter())?;
        let durable = if failpoints::is_active(Failpoint::AckAtCommit) {
            self.applied
        } else {
            replicated.min(self.applied)
        };
        if durable <= self.leader_state.durable {
            return None;
        }
        self.leader_state.durable = durable;
        Some(Output::Durable(durable))
    }

    /// Leader only: returns whether client acknowledgements wait for the replica on `server`.
    ///
    /// Acknowledgements do not wait for a server whose disk is stalled or that has not replied for
    /// a long time. Such a server may still be a live member if only its link to the leader is
    /// down. The timeout is generous because packet loss can delay replies by several seconds.
    pub fn is_responsive(&self, server: &ServerId) -> bool {
        !self.members.stalled_disks.contains(server)
            && self
                .leader_state
                .peers
                .get(server)
                .is_none_or(|peer| self.has_replied_recently(peer))
    }

    /// Leader only: iterates over the servers that are not [responsive](Raft::is_responsive).
    pub fn unresponsive(&self) -> impl Iterator<Item = &ServerId> {
        let silent =
            self.leader_state.peers.iter().filter(|(_, peer)| !self.has_replied_recently(peer));
        silent.map(|(server, _)| server).chain(&self.members.stalled_disks)
    }

    fn has_replied_recently(&self, peer: &Progress) -> bool {
        // This is 6 s, because packet loss can delay the replies of a healthy peer by seconds.
        self.now.since(peer.replied) < DISK_STALL_TIMEOUT * 3 / 2
    }

    /// Leader only: returns whether `server` has persisted the entry at `index`.
    pub fn has_persisted(&self, server: &ServerId, index: Index) -> bool {
        self.matched(server) >= index
    }

    /// Leader only: returns whether `server` has caught up enough to be promoted to voter.
    pub fn is_caught_up(&self, server: &ServerId) -> bool {
        if *server == self.me {
            return self.role == Role::Leader;
        }
        self.leader_state.peers.get(server).is_some_and(|progress| {
            progress.streaming
                && progress.matched.0 + self.config.promotion_lag_max >= self.log.last_index().0
        })
    }
}

/// Replication on a follower.
impl Raft {
    /// Handles a [`MessageBody::Append`], which is Raft's `AppendEntries` request.
    pub(super) fn handle_append(
        &mut self,
        now: Time,
        from: ServerId,
        term: Term,
        content: MessageBody,
    ) {
        let MessageBody::Append { previous_index, previous_term, entries, commit, round } = content
        else {
            return;
        };
        if !is_well_formed(term, previous_index, previous_term, &entries) {
            self.dropped += 1;
            return;
        }
        if !self.accept_leader(now, &from, term, previous_index, round) {
            return;
        }
        // A snapshot is about to replace the log. The leader resends the entries later.
        if self.follower_state.installing.is_some() {
            return;
        }
        // The histories have diverged, as after a rebuild (see `recovery`). The leader's log wins.
        if self.append_conflicts_with_committed((previous_index, previous_term), &entries) {
            return self.discard_log();
        }
        // Compacted entries are committed, so they match the leader's.
        let is_compacted = previous_index < self.log.offset();
        if !is_compacted && self.log.term(previous_index) != Some(previous_term) {
            let (bound, _) = self.log.last_at_most(previous_index, previous_term);
            // Rejecting index 0 signals an empty log. The leader must then reset this server's
            // progress, because its entries may have been discarded after a rebuild (see
            // `recovery`).
            let rejected = match self.log.last_index() {
                Index(0) => Index(0),
                _ => previous_index,
            };
            self.reject(from, rejected, bound);
            return;
        }
        // Entries would pile up in memory while the disk is stalled. The leader resends them later.
        let entries = if self.is_disk_stalled(now) { Vec::new() } else { entries };
        let verified = Index(previous_index.0 + entries.len() as u64);
        if !entries.is_empty() {
            self.follower_state.entries_received = now;
        }
        if !self.append_as_follower(entries) {
            self.dropped += 1;
            return;
        }
        self.follower_state.verified = self.follower_state.verified.max(verified);
        self.commit = self.commit.max(commit.min(self.follower_state.verified));
        // The commit index is written along with entries, and on its own only if none arrive.
        let is_quiet = now.since(self.follower_state.entries_received) >= HEARTBEAT_INTERVAL;
        self.writes.commit_due = is_quiet && self.commit > self.writes.commit;
        self.acknowledge(from);
    }

    /// Follows `from` as the leader of `term`, or returns `false` if that claim is invalid. A stale
    /// leader is sent a rejection of `index`, from which it learns the newer term.
    pub(super) fn accept_leader(
        &mut self,
        now: Time,
        from: &ServerId,
        term: Term,
        index: Index,
        round: u64,
    ) -> bool {
        if term < self.term {
            self.reject(from.clone(), index, Index(0));
            return false;
        }
        if term > self.term {
            self.enter_term(now, term);
        }
        // A term has at most one leader, so this message is invalid.
        if self.role == Role::Leader || self.leader.as_ref().is_some_and(|known| known != from) {
            self.dropped += 1;
            return false;
        }
        self.become_follower(now, Some(from.clone()));
        self.election.leader_heard = Some(now);
        self.election.leader_lost = None;
        self.election.rebuild = None;
        self.reset_election_timer(now);
        self.round = self.round.max(round);
        true
    }

    /// Appends new entries, first truncating the log at any conflicting entry.
    ///
    /// Returns `false` if the conflicting entry is committed or came from the same leader. No
    /// leader overwrites such an entry, so the message is invalid.
    fn append_as_follower(&mut self, entries: Vec<Entry>) -> bool {
        let offset = self.log.offset();
        for entry in entries.into_iter().filter(|entry| entry.index > offset) {
            match self.log.term(entry.index) {
                Some(term) if term == entry.term => continue,
                Some(_) if entry.index <= self.commit.max(self.follower_state.verified) => {
                    return false;
                }
                Some(_) => self.log.truncate(entry.index),
                None => {}
            }
            self.log.append(entry);
        }
        true
    }

    /// Rejects the append after `previous_index`. `hint_index` is the last local entry that may
    /// match the leader's log.
    pub(super) fn reject(&mut self, to: ServerId, previous_index: Index, hint_index: Index) {
        let hint_term = self.log.term(hint_index).unwrap_or_default();
        let round = self.round;
        self.send(to, MessageBody::AppendRejected { previous_index, hint_index, hint_term, round });
    }

    /// Replies to the leader immediately, reporting the entries persisted so far.
    pub(super) fn acknowledge(&mut self, leader: ServerId) {
        self.follower_state.acknowledged = if failpoints::is_active(Failpoint::AckBeforeFsync) {
            self.follower_state.verified
        } else {
            self.follower_state.verified.min(self.log.persisted())
        };
        self.send(
            leader,
            MessageBody::AppendAccepted {
                matched: self.follower_state.acknowledged,
                verified: self.follower_state.verified,
                round: self.round,
            },
        );
    }

    /// Notifies the leader if more entries have been persisted since the last acknowledgement.
    pub(super) fn acknowledge_persisted(&mut self) {
        if self.follower_state.verified.min(self.log.persisted()) > self.follower_state.acknowledged
            && let Some(leader) = self.leader.clone()
        {
            self.acknowledge(leader);
        }
    }
}

/// Returns whether the indexes are contiguous and the terms neither decrease nor exceed `term`.
fn is_well_formed(
    term: Term,
    previous_index: Index,
    previous_term: Term,
    entries: &[Entry],
) -> bool {
    let mut last_index = previous_index;
    let mut last_term = previous_term;
    for entry in entries {
        if last_index.0.checked_add(1) != Some(entry.index.0) || entry.term < last_term {
            return false;
        }
        last_index = entry.index;
        last_term = entry.term;
    }
    last_term <= term
}
