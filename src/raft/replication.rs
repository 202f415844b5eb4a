//! Log replication from the leader to all other servers.
//!
//! Decides: what to append and to send, which entries are committed, and when clients may get their
//! answers. Leaves to others: who is the leader (`election`), and the log itself (`log`).
//!
//! The leader treats each server in one of three ways:
//! - *Probing:* it sends one empty append per heartbeat, until it finds the last entry that both
//!   logs have.
//! - *Streaming:* it sends several appends without waiting for replies.
//! - *Snapshot:* the next entry is not in memory any more, so it sends a snapshot (`snapshots`).
//!
//! Lost appends need no timer: each heartbeat names the entry before the next one to send, and a server
//! that lacks that entry rejects the heartbeat.

use dlc_protocol::failpoints;
use dlc_protocol::failpoints::Bug;
use dlc_protocol::types::{Index, Server, Term, Time};

use crate::config::{DISK_PATIENCE, HEARTBEAT};
use crate::progress::Progress;
use crate::quorum::{copies_needed, majority, reached_by};
use crate::{Consensus, Content, Entry, Message, Output, Payload, Role};

/// The leader's side.
impl Consensus {
    /// Starts the term with an empty entry, which commits the entries of earlier terms (Raft,
    /// section 8).
    pub(super) fn become_leader(&mut self, now: Time) {
        self.role = Role::Leader;
        self.leader = Some(self.me.clone());
        self.election.leader_lost = None;
        let votes = self.election.votes.take().unwrap_or_default();
        let has_quorum =
            self.has_majority(&votes) && (self.is_voter() || self.is_voter_until_commit());
        self.round = 0;
        self.leader_state.round_unsent = false;
        self.leader_state.durable = Index(0);
        self.leader_state.next_heartbeat = now + HEARTBEAT;
        self.leader_state.term_start = Index(self.log.last_index().0 + 1);
        self.sync_peers(now);
        if let Some(rebuild) = self.election.rebuild.take() {
            if !has_quorum {
                let voters = vec![self.me.clone()];
                self.append_as_leader(Payload::Voters(voters));
            }
            self.append_as_leader(Payload::Command(rebuild.first_command));
        }
        self.append_as_leader(Payload::Empty);
    }

    /// Makes exactly the other voters and live members the servers that get the log.
    pub(super) fn sync_peers(&mut self, now: Time) {
        if self.role != Role::Leader {
            return;
        }
        let voters = self.log.voters();
        let (live, me) = (&self.members.live, &self.me);
        self.leader_state
            .peers
            .retain(|server, _| live.contains(server) || voters.contains(server));
        let next = Index(self.log.last_index().0 + 1);
        for server in voters.iter().chain(live).filter(|server| *server != me) {
            self.leader_state
                .peers
                .entry(server.clone())
                .or_insert_with(|| Progress::new(next, now));
        }
    }

    pub(super) fn append_as_leader(&mut self, payload: Payload) -> Index {
        let index = Index(self.log.last_index().0 + 1);
        self.log.append(Entry { term: self.term, index, payload });
        index
    }

    /// The next append or part of a snapshot.
    pub(super) fn next_append(&mut self) -> Option<Output> {
        if self.role != Role::Leader {
            return None;
        }
        let (offset, last) = (self.log.offset(), self.log.last_index());
        let in_flight_max = self.config.in_flight_max;
        let can_stream = |progress: &Progress| {
            let has_entries = offset < progress.next && progress.next <= last;
            progress.streaming && has_entries && progress.in_flight.len() < in_flight_max
        };
        let (to, progress) = self
            .leader_state
            .peers
            .iter_mut()
            .find(|(_, progress)| progress.append_wanted || can_stream(progress))?;
        let (to, term, round) = (to.clone(), self.term, self.round);
        self.leader_state.round_unsent = false;
        if progress.next <= offset
            && let Some(newest) = self.log.snapshot()
        {
            progress.append_wanted = false;
            let part_bytes = self.config.part_bytes;
            let content = Self::snapshot_message(progress, newest, part_bytes, round);
            let message = Message { term, content };
            return Some(Output::Send { to, message });
        }
        let previous_index = Index(progress.next.0 - 1);
        let mut entries = Vec::new();
        if can_stream(progress) {
            entries = self.log.batch(progress.next, self.config.entries_bytes_max);
            progress.next.0 += entries.len() as u64;
            progress.in_flight.push_back(Index(progress.next.0 - 1));
        }
        progress.append_wanted = false;
        let content = Content::Append {
            previous_index,
            previous_term: self.log.term(previous_index).unwrap_or_default(),
            entries,
            commit: self.commit,
            round,
        };
        let message = Message { term, content };
        Some(Output::Send { to, message })
    }

    pub(super) fn handle_appended(
        &mut self,
        now: Time,
        from: &Server,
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
        if verified.0 + 1 >= progress.next.0 {
            progress.streaming = true;
        }
        if verified >= self.log.offset() {
            progress.transfer = None;
        }
        progress.next = Index(progress.next.0.max(verified.0 + 1));
        progress.in_flight.retain(|sent| *sent > verified);
        self.advance_commit(now);
    }

    pub(super) fn handle_rejected(
        &mut self,
        now: Time,
        from: &Server,
        term: Term,
        previous_index: Index,
        hint: (Index, Term),
        round: u64,
    ) {
        let bound = hint.0.min(Index(previous_index.0.saturating_sub(1)));
        let candidate = bound.min(self.log.last_at_most(bound, hint.1).0);
        let Some(progress) = self.record_reply(now, from, term, round) else {
            return;
        };
        if previous_index == Index(0) {
            // That server's log is empty: it has discarded it after a rebuild (`recovery`).
            *progress = Progress::new(Index(1), now);
            return;
        }
        // The rejection is late: meanwhile the server has accepted this entry, or is probed before it.
        if previous_index <= progress.matched || previous_index >= progress.next {
            return;
        }
        progress.probe(candidate);
    }

    /// Records a reply, and returns the progress of its sender. `None` if it is not a reply to this
    /// leader in this term.
    pub(super) fn record_reply(
        &mut self,
        now: Time,
        from: &Server,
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

    /// Whether a reply of `term` is for this server as the leader. A newer term ends its leadership.
    fn accept_reply(&mut self, now: Time, term: Term) -> bool {
        if term > self.term {
            self.enter_term(now, term);
        }
        term == self.term && self.role == Role::Leader
    }

    /// The last of the leader's entries that `server` has on disk.
    fn matched(&self, server: &Server) -> Index {
        if *server == self.me {
            return self.log.persisted();
        }
        self.leader_state.peers.get(server).map_or(Index(0), |progress| progress.matched)
    }

    /// Commits the entries that a majority of the voters has on disk, if the last of them is of
    /// this term (Raft, section 5.4.2). A leader that has committed its own removal gives up
    /// leadership.
    pub(super) fn advance_commit(&mut self, now: Time) {
        let voters = self.log.voters();
        let on_disk = voters.iter().map(|voter| self.matched(voter));
        let reached = reached_by(majority(voters.len()), on_disk).unwrap_or_default();
        let is_of_this_term = self.log.term(reached) == Some(self.term);
        if reached <= self.commit || !(is_of_this_term || failpoints::is(Bug::OldEntryByCounting)) {
            return;
        }
        self.commit = reached;
        // Followers learn the new commit index now, and not with the next heartbeat.
        self.leader_state.peers.values_mut().for_each(Progress::want_append);
        if !self.is_voter() && self.log.voters_index() <= self.commit {
            self.become_follower(now, None);
        }
    }

    /// See [`Output::Durable`].
    pub(super) fn next_durable(&mut self) -> Option<Output> {
        if self.role != Role::Leader || self.leader_state.durable == self.applied {
            return None;
        }
        let fast = self.members.live.difference(&self.members.slow_links);
        let answering = fast.filter(|member| self.is_answering(member));
        let on_disk: Vec<Index> = answering.map(|member| self.matched(member)).collect();
        let copied = reached_by(copies_needed(on_disk.len()), on_disk.into_iter())?;
        let durable = if failpoints::is(Bug::AnsweredAtCommit) {
            self.applied
        } else {
            copied.min(self.applied)
        };
        if durable <= self.leader_state.durable {
            return None;
        }
        self.leader_state.durable = durable;
        Some(Output::Durable(durable))
    }

    /// Leader: whether clients wait for the copy on `server`. They do not wait for a server whose
    /// disk hangs, or that does not reply to this leader for long. The latter may still be a live
    /// member, if only this one link is cut. Packet loss delays replies by some seconds.
    pub fn is_answering(&self, server: &Server) -> bool {
        let has_replied =
            |progress: &Progress| self.now.since(progress.replied) < DISK_PATIENCE * 3 / 2;
        !self.members.hanging_disks.contains(server)
            && self.leader_state.peers.get(server).is_none_or(has_replied)
    }

    /// Leader: whether `server` has the entry at `index` on disk.
    pub fn has_on_disk(&self, server: &Server, index: Index) -> bool {
        self.matched(server) >= index
    }

    /// Leader: whether the log of `server` is complete enough to make it a voter.
    pub fn caught_up(&self, server: &Server) -> bool {
        if *server == self.me {
            return self.role == Role::Leader;
        }
        self.leader_state.peers.get(server).is_some_and(|progress| {
            progress.streaming
                && progress.matched.0 + self.config.caught_up_entries >= self.log.last_index().0
        })
    }
}

/// The follower's side.
impl Consensus {
    pub(super) fn handle_append(&mut self, now: Time, from: Server, term: Term, content: Content) {
        let Content::Append { previous_index, previous_term, entries, commit, round } = content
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
        if self.follower_state.installing.is_some() {
            return;
        }
        if self.is_contradicted((previous_index, previous_term), &entries) {
            return self.discard_log();
        }
        // Entries that are not in memory any more are committed, so the leader has the same.
        let is_compacted = previous_index < self.log.offset();
        if !is_compacted && self.log.term(previous_index) != Some(previous_term) {
            let (bound, _) = self.log.last_at_most(previous_index, previous_term);
            // A rejection of index 0 says that this log is empty. The leader must then forget which
            // entries this server had: they may have been discarded after a rebuild (`recovery`).
            let rejected = match self.log.last_index() {
                Index(0) => Index(0),
                _ => previous_index,
            };
            self.reject(from, rejected, bound);
            return;
        }
        // While the disk hangs, entries would pile up in memory. The leader sends them again later.
        let entries = if self.is_disk_failing(now) { Vec::new() } else { entries };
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
        let is_quiet = now.since(self.follower_state.entries_received) >= HEARTBEAT;
        self.writes.commit_due = is_quiet && self.commit > self.writes.commit;
        self.acknowledge(from);
    }

    /// Follows `from`, which claims to be the leader of `term`. Returns false if it is not. The
    /// leader of an older term gets a rejection of `index`, so that it learns of the newer term.
    pub(super) fn accept_leader(
        &mut self,
        now: Time,
        from: &Server,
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
        // A term has one leader, so this message is invalid.
        if self.role == Role::Leader || self.leader.as_ref().is_some_and(|known| known != from) {
            self.dropped += 1;
            return false;
        }
        self.become_follower(now, Some(from.clone()));
        self.election.leader_heard = Some(now);
        self.election.leader_lost = None;
        self.election.rebuild = None;
        self.rearm_election(now);
        self.round = self.round.max(round);
        true
    }

    /// Appends the new entries. An entry that differs from the leader's is deleted first, with all
    /// after it. Returns false if that entry is committed or came from this same leader. No leader
    /// replaces such an entry, so the message is invalid.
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

    pub(super) fn reject(&mut self, to: Server, previous_index: Index, hint_index: Index) {
        let hint_term = self.log.term(hint_index).unwrap_or_default();
        let round = self.round;
        self.send(to, Content::Rejected { previous_index, hint_index, hint_term, round });
    }

    /// Replies to the leader at once, and reports the entries that are on disk by now.
    pub(super) fn acknowledge(&mut self, leader: Server) {
        self.follower_state.acknowledged = if failpoints::is(Bug::AckBeforeFsync) {
            self.follower_state.verified
        } else {
            self.follower_state.verified.min(self.log.persisted())
        };
        self.send(
            leader,
            Content::Appended {
                matched: self.follower_state.acknowledged,
                verified: self.follower_state.verified,
                round: self.round,
            },
        );
    }

    /// Reports to the leader if more entries are on disk than it knows.
    pub(super) fn acknowledge_persisted(&mut self) {
        if self.follower_state.verified.min(self.log.persisted()) > self.follower_state.acknowledged
            && let Some(leader) = self.leader.clone()
        {
            self.acknowledge(leader);
        }
    }
}

/// Whether the indexes have no gap and the terms never decrease or exceed `term`.
fn is_well_formed(
    term: Term,
    previous_index: Index,
    previous_term: Term,
    entries: &[Entry],
) -> bool {
    let mut last = (previous_index.0, previous_term);
    entries.iter().all(|entry| {
        let follows = last.0.checked_add(1) == Some(entry.index.0)
            && entry.term >= last.1
            && entry.term <= term;
        last = (entry.index.0, entry.term);
        follows
    }) && previous_term <= term
}
