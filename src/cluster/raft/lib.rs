//! Raft consensus as a sans-I/O state machine.
//!
//! The algorithm is from "In Search of an Understandable Consensus Algorithm" (Ongaro and
//! Ousterhout, 2014), cited in this crate as "Raft". These extensions are from Ongaro's thesis
//! (2014), cited as "thesis":
//!
//! - pre-vote (section 9.6) and leader stickiness (4.2.3)
//! - single-server configuration changes (4.1)
//! - writing to the leader's disk in parallel with replication (10.2.1)
//! - linearizable reads with a read index (6.4)
//! - log compaction with snapshots (chapter 5)
//!
//! The only departure from Raft is [`Raft::rebuild`], an operator-initiated recovery from the
//! permanent loss of a quorum.
//!
//! # Usage
//!
//! [`Raft`] has no sockets, files or clocks. Its driver feeds it messages, timeouts, the set of
//! live members, write completions and commands, and then executes each [`Output`] of
//! [`Raft::poll_output`]. Commands and snapshot contents are opaque bytes. The caller decides when
//! to take a snapshot and which servers should be voters. "Thesis" refers to Ongaro, *Consensus:
//! Bridging Theory and Practice* (2014).
//!
//! # Guarantees
//!
//! - Election safety: a term has at most one leader.
//! - Log matching: two logs that share an entry also share all entries before it.
//! - Leader completeness: every later leader has all committed entries.
//! - State machine safety: all servers apply the same entries in the same order.
//! - A message that depends on a write is sent only after that write is on disk.
//!
//! Whether a server is a voter is determined by the log of the candidate or leader that counts its
//! reply. The replying server does not consult its own log (thesis, section 4.1), because a new
//! voter may be asked for its vote before it receives the entry that added it.

// No files, sockets, clocks or threads: see .clippy.toml.
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]

mod config;
mod election;
mod log;
mod progress;
mod quorum;
mod reads;
mod recovery;
mod replication;
mod snapshots;
#[cfg(test)]
mod tests;
mod writes;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

pub use dlc_messages::raft::{
    Entry, HardState, Message, MessageBody, Payload, Snapshot, VoteRequest,
};
use dlc_types::failpoints::Failpoint;
use dlc_types::{Index, ServerId, Term, Time, failpoints};

pub use self::config::{Config, DISK_STALL_TIMEOUT};
use self::election::Election;
use self::log::Log;
use self::progress::Progress;
use self::reads::Reads;
use self::snapshots::{PartialSnapshot, PendingInstall};
use self::writes::Writes;

/// The highest valid term. Messages with a higher term are rejected as invalid: no real cluster
/// gets that far.
const TERM_MAX: Term = Term(u64::MAX / 2);
/// Maximum number of messages waiting for a write. Beyond it the oldest is dropped, which Raft
/// tolerates like any other message loss.
const OUTBOX_MAX: usize = 1024;

/// Recovery instructions for the operator, appended to errors about a corrupt log.
pub const CORRUPT_LOG_ADVICE: &str = "move `log` and `format` out of this node's data directory \
                                      and start it again: it joins as a new node and keeps its \
                                      files";

/// A [`LogWrite`] does not continue the log that it is replayed on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected log entry {}, found entry {}", .expected.0, .found.0)]
pub struct LogGap {
    /// The index after the last entry of the log.
    pub(crate) expected: Index,
    /// The index of the entry in the write.
    pub(crate) found: Index,
}

/// The persistent state of a server, as read from disk at startup.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PersistentState {
    /// The current term and vote.
    pub hard_state: HardState,
    /// The latest snapshot, if the log was ever compacted.
    pub snapshot: Option<Arc<Snapshot>>,
    /// All entries after the snapshot, or from index 1 if there is none.
    pub entries: Vec<Entry>,
    /// The commit index as of the last write, or 0 if unknown.
    pub commit: Index,
}

impl PersistentState {
    /// Returns the index of the last entry covered by the snapshot, or 0 if there is none.
    pub fn snapshot_index(&self) -> Index {
        self.snapshot.as_ref().map_or(Index(0), |snapshot| snapshot.index)
    }

    /// Returns the index of the last entry, including those covered by the snapshot.
    pub fn last_index(&self) -> Index {
        Index(self.snapshot_index().0 + self.entries.len() as u64)
    }

    /// Replays a write that has reached the disk.
    ///
    /// # Errors
    ///
    /// Fails if the entries of `write` do not continue the log without a gap.
    pub fn apply(&mut self, write: LogWrite) -> Result<(), LogGap> {
        if let Some(snapshot) = write.snapshot {
            self.commit = snapshot.index;
            self.snapshot = Some(snapshot);
            self.entries.clear();
        }
        if let Some(hard_state) = write.hard_state {
            self.hard_state = hard_state;
        }
        if let Some(from) = write.truncate_from {
            self.entries.retain(|entry| entry.index < from);
        }
        for entry in write.entries {
            let expected = Index(self.last_index().0 + 1);
            if entry.index != expected {
                return Err(LogGap { expected, found: entry.index });
            }
            self.entries.push(entry);
        }
        self.commit = write.commit.unwrap_or(self.commit);
        Ok(())
    }
}

/// An atomic update of the persistent state.
///
/// The driver writes it, syncs once, and then calls [`Raft::handle_persisted`]. After a crash,
/// either all of it or none of it is on disk: the log file stores it as a single checksummed frame.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogWrite {
    /// Sequence number of this write. Consecutive writes have consecutive tickets.
    pub ticket: u64,
    /// A snapshot that, together with the hard state and `entries`, replaces the whole log on disk.
    pub snapshot: Option<Arc<Snapshot>>,
    /// The term and vote, if they changed or if this write contains a snapshot.
    pub hard_state: Option<HardState>,
    /// The first entry to delete. This entry and all later entries are deleted before `entries` are
    /// appended.
    ///
    /// In a write with a snapshot, this matters only if the disk has no room for the snapshot: the
    /// driver then skips the snapshot and updates the old log instead. `None` forbids that
    /// fallback, because the old log lacks entries that the snapshot covers.
    pub truncate_from: Option<Index>,
    /// Entries to append.
    pub entries: Vec<Entry>,
    /// The commit index, which may cover entries of this write. It lets a restarted server apply
    /// committed entries without waiting for a leader. Safety does not depend on it, so it is
    /// usually piggybacked on other writes.
    pub commit: Option<Index>,
}

/// An action for the driver to execute.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Send a message. Delivery is best effort.
    Send {
        /// The recipient. A node that has restarted with another data directory is a different
        /// server, and must not receive the message.
        to: ServerId,
        /// The message to send.
        message: Message,
    },
    /// Write this update to disk, after all earlier writes.
    Persist(LogWrite),
    /// Apply this entry, which is committed and on the local disk. Entries are emitted in order,
    /// without gaps, and once per process lifetime.
    Apply(Entry),
    /// Replace the applied state with the leader's snapshot, which is already on disk. Later
    /// entries follow as [`Output::Apply`]. A snapshot at index 0 resets the state to empty: this
    /// server has discarded a log that diverged when an operator recovered the cluster with
    /// `rebuild`.
    Restore(Arc<Snapshot>),
    /// Leader only: all entries up to this index may be acknowledged to clients.
    ///
    /// The entries are committed, applied, and persisted on min(4, n) of the n live members with
    /// responsive disks. A new leader reports them again, starting from the first entry.
    Durable(Index),
    /// Serve a read: every entry that was committed when it began has been applied.
    ReadReady {
        /// The value returned by [`Raft::begin_read`].
        id: ReadId,
    },
    /// This server lost its leadership: retry the read on the next leader.
    ReadFailed {
        /// The value returned by [`Raft::begin_read`].
        id: ReadId,
    },
    /// The term or the leader changed.
    Leader {
        /// The current term, which is already on disk.
        term: Term,
        /// The leader of the current term, if known.
        leader: Option<ServerId>,
    },
}

/// Identifies a linearizable read. Unique within this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReadId(pub u64);

/// The role of a server in its current term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Replicates the leader's log. Also the role of a learner (a non-voting server).
    Follower,
    /// Runs a pre-vote, without having incremented its term.
    PreCandidate,
    /// Has started a new term and is collecting votes.
    Candidate,
    /// Accepts proposals and replicates them.
    Leader,
}

/// The Raft state machine of one server.
#[derive(Debug)]
pub struct Raft {
    config: Config,
    me: ServerId,
    /// Time of the most recent input.
    now: Time,

    term: Term,
    /// The candidate that this server voted for in the current term.
    vote: Option<ServerId>,
    log: Log,
    writes: Writes,

    role: Role,
    leader: Option<ServerId>,
    election: Election,
    members: Members,

    commit: Index,
    applied: Index,
    /// Approximate size of the entries applied since the last snapshot.
    applied_bytes: usize,
    /// The sequence number of the leader's latest round of heartbeats. Followers echo it, which
    /// proves to the leader that it still leads and may serve its pending reads.
    round: u64,
    leader_state: LeaderState,
    follower_state: FollowerState,
    reads: Reads,

    /// Outgoing messages, each with the ticket (sequence number) of the write that must complete
    /// first.
    outbox: VecDeque<(u64, ServerId, Message)>,
    /// Number of messages dropped because they were invalid or the outbox was full.
    dropped: u64,
}

/// Liveness and health of the cluster's members.
#[derive(Debug, Default)]
struct Members {
    /// The live members, including this server. Empty until the driver reports them.
    live: BTreeSet<ServerId>,
    /// Servers that receive the log, but count neither toward a quorum nor as replicas.
    observers: BTreeSet<ServerId>,
    /// Members whose disks are stalled. Client acknowledgements do not wait for them.
    stalled_disks: BTreeSet<ServerId>,
    /// Members behind slow links, always a minority. Client acknowledgements do not wait for them.
    slow_links: BTreeSet<ServerId>,
    /// Time of the last message from each voter and live member.
    last_heard: BTreeMap<ServerId, Time>,
}

/// Volatile state of a leader.
#[derive(Debug, Default)]
struct LeaderState {
    /// Replication progress of all other voters, live members and observers.
    peers: BTreeMap<ServerId, Progress>,
    /// Index of the first entry of this term.
    term_start: Index,
    next_heartbeat: Time,
    /// When the servers that only read the log are next due a heartbeat. They get fewer heartbeats
    /// than other peers.
    next_observer_heartbeat: Time,
    /// The last index reported as [`Output::Durable`].
    durable: Index,
    /// Whether the latest heartbeat round has not been sent in any append yet, so that new reads
    /// can still share it.
    round_unsent: bool,
}

/// Volatile state of a server that is not the leader.
#[derive(Debug, Default)]
struct FollowerState {
    /// The index up to which the local log is known to match the leader's, persisted or not.
    verified: Index,
    /// The last index reported to the leader as persisted.
    acknowledged: Index,
    /// When this server last accepted an append that had entries.
    entries_received: Time,
    /// A snapshot whose chunks are still arriving.
    incoming: Option<PartialSnapshot>,
    /// A complete snapshot that is being written to disk.
    installing: Option<PendingInstall>,
    /// A persisted snapshot that has not been emitted as [`Output::Restore`] yet.
    installed: Option<Arc<Snapshot>>,
}

impl Raft {
    /// Creates the server `me` as a follower.
    ///
    /// The server then waits for a leader, for its election timeout, or for [`Raft::bootstrap`].
    /// `seed` determines the random election timeouts.
    ///
    /// # Panics
    ///
    /// Panics if `recovered` has a gap or inconsistent terms. The code that reads the log file must
    /// reject a corrupt log.
    pub fn new(
        config: Config,
        me: ServerId,
        recovered: PersistentState,
        seed: u64,
        now: Time,
    ) -> Raft {
        let start = recovered.snapshot_index();
        let commit = recovered.commit.min(recovered.last_index()).max(start);
        let term = recovered.hard_state.term;
        let mut raft = Raft {
            config,
            me,
            now,
            term,
            vote: recovered.hard_state.vote,
            log: Log::recovered(recovered.snapshot, recovered.entries),
            writes: Writes::new(commit),
            role: Role::Follower,
            leader: None,
            election: Election::new(seed, now, term),
            members: Members::default(),
            commit,
            applied: start,
            applied_bytes: 0,
            round: 0,
            leader_state: LeaderState::default(),
            follower_state: FollowerState { entries_received: now, ..FollowerState::default() },
            reads: Reads::default(),
            outbox: VecDeque::new(),
            dropped: 0,
        };
        assert!(
            term >= raft.log.last_term(),
            "the log on disk is corrupt: its hard state has {term:?}, but it has entries of {:?}; \
             {CORRUPT_LOG_ADVICE}",
            raft.log.last_term(),
        );
        // A sole voter cannot disrupt another leader, so it campaigns immediately.
        if raft.log.voters() != std::slice::from_ref(&raft.me) {
            raft.reset_election_timer(now);
        }
        raft
    }

    /// Creates a new cluster: this server becomes its only voter and elects itself.
    ///
    /// Does nothing if this server already has a log.
    pub fn bootstrap(&mut self, now: Time) {
        if self.log.last_index() > Index(0) {
            return;
        }
        self.now = now;
        self.log.append(Entry {
            term: Term(self.term.0 + 1),
            index: Index(1),
            payload: Payload::Voters(vec![self.me.clone()]),
        });
        self.campaign(now);
    }

    /// Updates the set of live members, which includes this server.
    ///
    /// The log is replicated to all of them, and their number determines how many replicas an entry
    /// needs before it is reported as [`Output::Durable`].
    pub fn handle_members(&mut self, now: Time, live: BTreeSet<ServerId>) {
        let has_leader_failed = self
            .leader
            .as_ref()
            .is_some_and(|leader| self.members.live.contains(leader) && !live.contains(leader));
        self.members.live = live;
        if has_leader_failed && self.role == Role::Follower {
            self.handle_leader_failure(now);
        }
        self.sync_peers(now);
        let voters = self.log.voters();
        let live = &self.members.live;
        self.members
            .last_heard
            .retain(|server, _| live.contains(server) || voters.contains(server));
    }

    /// Updates the set of observers: servers, such as `--worker` nodes, that only read the log.
    /// They are not among the live members of [`Raft::handle_members`].
    ///
    /// The log is replicated to them, but neither [`Output::Durable`] nor a rebuild waits for them
    /// or counts them.
    pub fn handle_observers(&mut self, now: Time, observers: BTreeSet<ServerId>) {
        self.members.observers = observers;
        self.sync_peers(now);
    }

    /// Updates the set of members whose disks are currently stalled.
    pub fn handle_stalled_disks(&mut self, stalled: BTreeSet<ServerId>) {
        self.members.stalled_disks = stalled;
    }

    /// Updates the set of members whose network links are slower than most. Acknowledgements to
    /// clients do not wait for their replicas.
    pub fn handle_slow_links(&mut self, slow: BTreeSet<ServerId>) {
        self.members.slow_links = slow;
    }

    /// Handles a message from another server. Invalid messages are dropped and counted.
    pub fn handle_message(&mut self, now: Time, from: ServerId, message: Message) {
        self.now = now;
        let Message { term, body: content } = message;
        if from == self.me || term > TERM_MAX {
            self.dropped += 1;
            return;
        }
        if self.members.live.contains(&from) || self.log.voters().contains(&from) {
            self.members.last_heard.insert(from.clone(), now);
        }
        match content {
            MessageBody::PreVote(candidacy) => self.handle_pre_vote(now, from, term, candidacy),
            MessageBody::PreVoteReply { request_term: asked, granted } => {
                self.handle_pre_vote_reply(now, from, term, asked, granted);
            }
            MessageBody::Vote(candidacy) => self.handle_vote(now, from, term, candidacy),
            MessageBody::VoteReply { granted } => self.handle_vote_reply(now, from, term, granted),
            content @ MessageBody::Append { .. } => self.handle_append(now, from, term, content),
            content @ MessageBody::Snapshot { .. } => {
                self.handle_snapshot(now, from, term, content)
            }
            MessageBody::SnapshotReceived { index, offset, round } => {
                self.handle_snapshot_received(now, &from, term, index, offset, round)
            }
            MessageBody::AppendAccepted { matched, verified, round } => {
                self.handle_appended(now, &from, term, matched, verified, round)
            }
            MessageBody::AppendRejected { previous_index, hint_index, hint_term, round } => {
                let hint = (hint_index, hint_term);
                self.handle_rejected(now, &from, term, previous_index, hint, round);
            }
        }
    }

    /// Starts an election, sends heartbeats or steps down, whichever is due.
    pub fn handle_timeout(&mut self, now: Time) {
        self.now = now;
        if self.role == Role::Leader {
            // A majority has committed entries that the local disk fails to persist, so one of
            // those servers should lead instead.
            let is_blocked_by_disk = self.is_disk_stalled(now)
                && self.commit > self.log.persisted()
                && !failpoints::is_active(Failpoint::NoStepDownOnDiskStall);
            if now >= self.quorum_deadline() || is_blocked_by_disk {
                self.become_follower(now, None);
            } else if now >= self.leader_state.next_heartbeat {
                self.schedule_heartbeats(now);
                // If no write has included the current commit index, give it a write of its own.
                self.writes.commit_due = self.commit > self.writes.commit;
            }
        } else if now >= self.election.deadline {
            self.leader = None;
            self.expire_rebuild(now);
            if self.follower_state.installing.is_some() || !self.is_hard_state_persisted() {
                // A snapshot is about to replace the log, or the disk is slow. Campaigning in yet
                // another term would only queue one more write.
                self.reset_election_timer(now);
            } else if self.can_campaign() {
                self.start_pre_vote(now);
            }
        }
    }

    /// Returns when to call [`Raft::handle_timeout`] next, or `None` if no timer is pending.
    pub fn poll_timeout(&self) -> Option<Time> {
        match self.role {
            Role::Leader if self.leader_state.peers.is_empty() => None,
            Role::Leader => Some(self.leader_state.next_heartbeat.min(self.quorum_deadline())),
            _ if self.can_campaign() || self.leader.is_some() => Some(self.election.deadline),
            _ => None,
        }
    }

    /// Returns the next action for the driver.
    ///
    /// After every call that changes the state, call this until it returns `None`.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.next_leader_change()
            .or_else(|| self.next_failed_read())
            .or_else(|| self.next_write())
            .or_else(|| self.next_queued_message())
            .or_else(|| self.next_append())
            .or_else(|| self.next_restore())
            .or_else(|| self.next_apply())
            .or_else(|| self.next_durable())
            .or_else(|| self.next_read_ready())
    }

    /// Reports a change of the term or the leader, once the current term and vote are on disk.
    fn next_leader_change(&mut self) -> Option<Output> {
        if self.election.announced.0 == self.term && self.election.announced.1 == self.leader {
            return None;
        }
        if !self.is_hard_state_persisted() {
            return None;
        }
        self.election.announced = (self.term, self.leader.clone());
        Some(Output::Leader { term: self.term, leader: self.leader.clone() })
    }

    /// Returns the oldest queued message, if the write that it depends on is on disk.
    fn next_queued_message(&mut self) -> Option<Output> {
        let (_, to, message) =
            self.outbox.pop_front_if(|(ticket, _, _)| *ticket <= self.writes.persisted_ticket)?;
        Some(Output::Send { to, message })
    }

    /// Returns the next entry to apply, if it is both committed and on the local disk.
    fn next_apply(&mut self) -> Option<Output> {
        if self.applied >= self.commit.min(self.log.persisted()) {
            return None;
        }
        let entry = self.log.get(Index(self.applied.0 + 1))?.clone();
        self.applied = entry.index;
        self.applied_bytes += log::entry_size(&entry);
        Some(Output::Apply(entry))
    }

    /// Queues a message, to be sent once the current hard state is on disk.
    fn send(&mut self, to: ServerId, content: MessageBody) {
        if self.outbox.len() >= OUTBOX_MAX {
            self.outbox.pop_front();
            self.dropped += 1;
        }
        let message = Message { term: self.term, body: content };
        self.outbox.push_back((self.writes.hard_state_ticket, to, message));
    }

    fn is_voter(&self) -> bool {
        self.log.voters().contains(&self.me)
    }

    /// Appends a command and returns its index, or `None` if this server is not the leader.
    ///
    /// The command has taken effect only once it is applied: until then, a new leader may overwrite
    /// that index. Commands proposed before the next `poll_output` are batched into one write and
    /// one message. The caller must limit the number of pending commands.
    pub fn propose(&mut self, now: Time, command: Arc<[u8]>) -> Option<Index> {
        self.now = now;
        if self.role != Role::Leader {
            return None;
        }
        Some(self.append_as_leader(Payload::Command(command)))
    }

    /// Appends a no-op entry and returns its index.
    ///
    /// This forces every member to write, which exposes stalled disks. A server that is not the
    /// leader appends nothing and returns its last index.
    pub fn propose_noop(&mut self, now: Time) -> Index {
        self.now = now;
        match self.role {
            Role::Leader => self.append_as_leader(Payload::Empty),
            _ => self.log.last_index(),
        }
    }

    /// Proposes a configuration change that adds or removes exactly one voter.
    ///
    /// The new configuration takes effect immediately, before its entry is committed. Returns
    /// `false` and changes nothing if this server is not the leader or the change is currently
    /// unsafe.
    pub fn propose_voters(&mut self, now: Time, voters: BTreeSet<ServerId>) -> bool {
        self.now = now;
        if self.role != Role::Leader || voters.is_empty() {
            return false;
        }
        let current: BTreeSet<ServerId> = self.log.voters().iter().cloned().collect();
        // With a larger change, the old and new configurations could have disjoint majorities.
        if voters.symmetric_difference(&current).count() != 1 {
            return false;
        }
        // The previous change is uncommitted, or the leader has not committed an entry of its own
        // term yet (Ongaro's 2015 correction to single-server changes).
        let is_early =
            self.log.voters_index() > self.commit || self.commit < self.leader_state.term_start;
        if is_early && !failpoints::is_active(Failpoint::PrematureVoterChange) {
            return false;
        }
        // A lagging voter could delay every commit.
        if !voters.difference(&current).all(|new| self.is_caught_up(new)) {
            return false;
        }
        self.append_as_leader(Payload::Voters(voters.into_iter().collect()));
        self.sync_peers(now);
        true
    }

    /// Returns the current term.
    pub fn term(&self) -> Term {
        self.term
    }

    /// Returns the current role.
    pub fn role(&self) -> Role {
        self.role
    }

    /// Returns the leader of the current term, if known.
    pub fn leader(&self) -> Option<&ServerId> {
        self.leader.as_ref()
    }

    /// Returns the voters according to the local log, sorted. Empty if the log is empty.
    pub fn voters(&self) -> &[ServerId] {
        self.log.voters()
    }

    /// Returns the highest index that this server knows to be committed.
    pub fn commit(&self) -> Index {
        self.commit
    }

    /// Returns the index of the last entry in the local log, committed or not.
    pub fn last_index(&self) -> Index {
        self.log.last_index()
    }

    /// Returns the term of the last entry in the local log.
    pub fn last_term(&self) -> Term {
        self.log.last_term()
    }

    /// Returns the entry at `index`, committed or not, if it is in memory.
    pub fn entry(&self, index: Index) -> Option<&Entry> {
        self.log.get(index)
    }

    /// Returns the index of the last entry covered by the snapshot, or 0 if there is none.
    pub(crate) fn snapshot_index(&self) -> Index {
        self.log.snapshot().map_or(Index(0), |snapshot| snapshot.index)
    }

    /// Returns how many messages were dropped, either as invalid or because too many were waiting
    /// for a write.
    #[cfg(test)]
    pub(crate) fn dropped(&self) -> u64 {
        self.dropped
    }

    /// Checks internal consistency, for tests and the simulator.
    ///
    /// # Panics
    ///
    /// Panics if an invariant is violated.
    pub fn check_invariants(&self) {
        self.log.check_invariants();
        assert!(self.term >= self.log.last_term());
        assert!(self.commit <= self.log.last_index());
        assert!(self.applied <= self.commit && self.applied <= self.log.persisted());
        assert!(self.follower_state.verified <= self.log.last_index());
        assert!(
            self.follower_state.acknowledged
                <= self.follower_state.verified.max(self.log.persisted())
        );
        assert!(self.writes.persisted_ticket < self.writes.next_ticket);
        assert!(self.outbox.len() <= OUTBOX_MAX);
        if self.role == Role::Leader {
            assert_eq!(self.leader.as_ref(), Some(&self.me));
            assert!(self.is_hard_state_persisted() && self.leader_state.durable <= self.applied);
            assert!(
                self.leader_state.term_start <= self.log.offset()
                    || self.log.term(self.leader_state.term_start) == Some(self.term)
            );
            assert!(self.follower_state.installing.is_none());
            for progress in self.leader_state.peers.values() {
                progress.check_invariants(self.log.last_index(), self.config.in_flight_max);
            }
        } else {
            assert!(self.leader_state.peers.is_empty() && self.reads.pending.is_empty());
            assert_ne!(self.leader.as_ref(), Some(&self.me));
        }
    }
}
