//! Core: the replicated log (Raft), and `rebuild`.
//!
//! Decides: which server is the leader (`election`), which entries are appended, sent, committed and
//! applied (`replication`), when a read is up to date (`reads`), and which changes of the voters are
//! safe. The algorithm is Raft (Ongaro and Ousterhout, 2014) with these parts of Ongaro's thesis
//! (2014): pre-vote (9.6), leader stickiness (4.2.3), membership changes of one voter at a time
//! (4.1), a leader that writes and sends in parallel (10.2.1), read index (6.4), snapshots (5).
//! `rebuild` (`recovery`) is the only part that is not Raft.
//!
//! Leaves to others: what a command means, what a snapshot contains and when it is taken, who should
//! be a voter, sockets, files, clocks.
//!
//! Takes: messages, timeouts, the live members, finished writes, commands. Emits: [`Output`].
//!
//! Guarantees: a term has at most one leader. Two logs that have the same entry have the same entries
//! before it. Every later leader has all committed entries. All servers apply the same entries in the
//! same order. A message that depends on a write leaves after the write is on disk.
//!
//! Whether a server is a voter is decided by the log of the candidate or leader that counts its reply.
//! The server that replies does not check its own log (thesis, section 4.1): a new voter may be asked
//! before it receives the entry that made it a voter.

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

use dlc_protocol::failpoints;
use dlc_protocol::failpoints::Bug;
pub use dlc_protocol::raft::{Candidacy, Content, Entry, HardState, Message, Payload, Snapshot};
use dlc_protocol::types::{Index, Server, Term, Time};

pub use self::config::Config;
use self::config::HEARTBEAT;
use self::election::Election;
use self::log::Log;
use self::progress::Progress;
use self::reads::Reads;
use self::snapshots::{PartialSnapshot, PendingInstall};
use self::writes::Writes;

/// No cluster reaches a higher term, so a message with one is invalid.
const TERM_MAX: Term = Term(u64::MAX / 2);
/// Maximum number of messages that wait for a write. Beyond it the oldest is dropped, as if the network had lost it.
const WITHHELD_MAX: usize = 1024;

/// What an operator must do when the log on a node's disk is damaged.
pub const DAMAGED_LOG_ADVICE: &str = "move `log` and `format` out of this node's data directory and \
     start it again: it joins as a new node and keeps its files";

/// What the disk has when a server starts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Recovered {
    pub hard_state: HardState,
    /// The start of the log, if it was ever compacted.
    pub snapshot: Option<Arc<Snapshot>>,
    /// All entries after the snapshot, or from index 1 without one.
    pub entries: Vec<Entry>,
    /// Entries up to here were known to be committed at the last write. 0 means unknown.
    pub commit: Index,
}

impl Recovered {
    /// The last entry that the snapshot covers, 0 without a snapshot.
    pub fn snapshot_index(&self) -> Index {
        self.snapshot.as_ref().map_or(Index(0), |it| it.index)
    }

    pub fn last_index(&self) -> Index {
        Index(self.snapshot_index().0 + self.entries.len() as u64)
    }

    /// Adds `write`, which has reached the disk.
    ///
    /// *Errors*: an entry does not follow the one before it.
    pub fn apply(&mut self, write: LogWrite) -> Result<(), String> {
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
            let (found, wanted) = (entry.index.0, self.last_index().0 + 1);
            if found != wanted {
                return Err(format!("entry {found} where {wanted} was due"));
            }
            self.entries.push(entry);
        }
        self.commit = write.commit.unwrap_or(self.commit);
        Ok(())
    }
}

/// One change of the log on disk. The driver writes it, syncs once, and then calls
/// [`Consensus::handle_persisted`]. A crash leaves either the whole change on disk or nothing of it: the
/// journal writes it as one frame with a checksum.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogWrite {
    /// Number of this write: one more than that of the write before.
    pub ticket: u64,
    /// Replaces the whole log on disk. The new log has this snapshot, the hard state and the entries.
    pub snapshot: Option<Arc<Snapshot>>,
    pub hard_state: Option<HardState>,
    /// Delete this entry and all after it, before `entries` are appended. With a snapshot, this only matters if the disk
    /// has no room for it: then the driver skips the snapshot and changes the old log. `None` forbids that, because the
    /// old log lacks entries that the snapshot covers.
    pub truncate_from: Option<Index>,
    /// Append these.
    pub entries: Vec<Entry>,
    /// Entries up to here are committed, those of this write included. A restarted server applies them
    /// at once, without a leader. Nothing depends on this field, so it rarely gets a write of its own.
    pub commit: Option<Index>,
}

/// What the driver must do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Send `message` to exactly this server: not to the same node with another disk. It may get lost.
    Send { to: Server, message: Message },
    /// Write this to disk, after all earlier writes.
    Persist(LogWrite),
    /// Apply this entry, which is committed and on this server's disk. Entries come in order, without
    /// gaps, and once per process start.
    Apply(Entry),
    /// Replace the applied state by the leader's snapshot, which is already on disk. The entries after
    /// it follow. A snapshot of index 0 is empty: this server discarded its log after a rebuild
    /// (`recovery`), and its state starts empty.
    Restore(Arc<Snapshot>),
    /// Leader: clients may get their answers for all entries up to here. These entries are committed,
    /// applied, and on the disks of min(4, n) of the n live members whose disks answer. A new leader
    /// reports them again from the first entry.
    Durable(Index),
    /// Serve this read now: all entries that were committed when it began are applied.
    ReadReady { id: ReadId },
    /// This server is no longer the leader: retry the read at the next leader.
    ReadFailed { id: ReadId },
    /// There is a new term or a new leader. The term is already on disk.
    Leader { term: Term, leader: Option<Server> },
}

/// Number of a read, unique in this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReadId(pub u64);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Also the role of a learner: a server that gets the log and has no vote.
    Follower,
    PreCandidate,
    Candidate,
    Leader,
}

/// One server of the replicated log.
#[derive(Debug)]
pub struct Consensus {
    config: Config,
    me: Server,
    /// The time of the last input.
    now: Time,

    term: Term,
    /// The candidate that this server voted for in this term.
    vote: Option<Server>,
    log: Log,
    writes: Writes,

    role: Role,
    leader: Option<Server>,
    election: Election,
    members: Members,

    commit: Index,
    applied: Index,
    /// Size of the entries that were applied since the last snapshot, roughly.
    applied_bytes: usize,
    /// The newest round of messages that the leader began. Replies name it, which confirms reads.
    round: u64,
    leader_state: LeaderState,
    follower_state: FollowerState,
    reads: Reads,

    /// Messages, each with the ticket of the write that it waits for.
    withheld: VecDeque<(u64, Server, Message)>,
    dropped: u64,
}

/// What this server knows of the others.
#[derive(Debug, Default)]
struct Members {
    /// The live members, this server included. Empty until the driver reports them.
    live: BTreeSet<Server>,
    /// Members whose disks finish no write. No client waits for them.
    hanging_disks: BTreeSet<Server>,
    /// Nor for these, which are fewer than half of the members.
    slow_links: BTreeSet<Server>,
    /// Time of the last message from each voter and live member.
    last_heard: BTreeMap<Server, Time>,
}

/// Used only while this server is the leader.
#[derive(Debug, Default)]
struct LeaderState {
    /// All other voters and live members.
    peers: BTreeMap<Server, Progress>,
    /// The first entry of this term.
    term_start: Index,
    next_heartbeat: Time,
    /// The last index that was reported as [`Output::Durable`].
    durable: Index,
    /// No append has carried the newest round yet.
    round_unsent: bool,
}

/// Used only while this server is not the leader.
#[derive(Debug, Default)]
struct FollowerState {
    /// Up to here this log is known to equal the leader's.
    verified: Index,
    /// Up to here this server told the leader that the entries are on its disk.
    acknowledged: Index,
    entries_received: Time,
    /// A snapshot that arrives in parts.
    incoming: Option<PartialSnapshot>,
    /// A complete snapshot that is being written to disk.
    installing: Option<PendingInstall>,
    /// A snapshot that is on disk and was not yet reported as [`Output::Restore`].
    installed: Option<Arc<Snapshot>>,
}

impl Consensus {
    /// Starts the server `me`, which then waits for a leader, for its election timeout, or for
    /// [`Consensus::bootstrap`].
    ///
    /// # Panics
    /// If `recovered` has a gap: the journal must refuse a damaged log.
    pub fn new(
        config: Config,
        me: Server,
        recovered: Recovered,
        seed: u64,
        now: Time,
    ) -> Consensus {
        let start = recovered.snapshot_index();
        let commit = recovered.commit.min(recovered.last_index()).max(start);
        let term = recovered.hard_state.term;
        let mut consensus = Consensus {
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
            withheld: VecDeque::new(),
            dropped: 0,
        };
        assert!(
            term >= consensus.log.last_term(),
            "the log on disk is damaged: it has {term:?} and entries of {:?}; {DAMAGED_LOG_ADVICE}",
            consensus.log.last_term(),
        );
        // A single voter has no other leader to disturb, so it may start an election at once.
        if consensus.log.voters() != std::slice::from_ref(&consensus.me) {
            consensus.rearm_election(now);
        }
        consensus
    }

    /// Creates a cluster: this server becomes its only voter and elects itself. Does nothing if this
    /// server already has a log.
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

    /// Reports the live members, this server included. All of them get the log, and their number
    /// decides how many copies an entry needs before a client gets its answer.
    pub fn handle_members(&mut self, now: Time, live: BTreeSet<Server>) {
        let was_live =
            |leader: &Server| self.members.live.contains(leader) && !live.contains(leader);
        let is_lost = self.leader.as_ref().is_some_and(was_live);
        self.members.live = live;
        if is_lost && self.role == Role::Follower {
            self.handle_lost_leader(now);
        }
        self.sync_peers(now);
        let voters = self.log.voters();
        let live = &self.members.live;
        self.members
            .last_heard
            .retain(|server, _| live.contains(server) || voters.contains(server));
    }

    /// Reports the members whose disks finish no write at the moment.
    pub fn handle_hanging_disks(&mut self, hanging: BTreeSet<Server>) {
        self.members.hanging_disks = hanging;
    }

    /// Reports the members that are behind slower links than most others.
    pub fn handle_slow_links(&mut self, slow: BTreeSet<Server>) {
        self.members.slow_links = slow;
    }

    /// Handles a message. An invalid one is dropped and counted.
    pub fn handle_message(&mut self, now: Time, from: Server, message: Message) {
        self.now = now;
        let Message { term, content } = message;
        if from == self.me || term > TERM_MAX {
            self.dropped += 1;
            return;
        }
        if self.members.live.contains(&from) || self.log.voters().contains(&from) {
            self.members.last_heard.insert(from.clone(), now);
        }
        match content {
            Content::PreVote(candidacy) => self.handle_pre_vote(now, from, term, candidacy),
            Content::PreVoteReply { asked, granted } => {
                self.handle_pre_vote_reply(now, from, term, asked, granted);
            }
            Content::Vote(candidacy) => self.handle_vote(now, from, term, candidacy),
            Content::VoteReply { granted } => self.handle_vote_reply(now, from, term, granted),
            content @ Content::Append { .. } => self.handle_append(now, from, term, content),
            content @ Content::Snapshot { .. } => self.handle_snapshot(now, from, term, content),
            Content::SnapshotReceived { index, offset, round } => {
                self.handle_snapshot_received(now, &from, term, index, offset, round)
            }
            Content::Appended { matched, verified, round } => {
                self.handle_appended(now, &from, term, matched, verified, round)
            }
            Content::Rejected { previous_index, hint_index, hint_term, round } => {
                let hint = (hint_index, hint_term);
                self.handle_rejected(now, &from, term, previous_index, hint, round);
            }
        }
    }

    /// Starts an election, sends heartbeats or gives up leadership, whichever is due.
    pub fn handle_timeout(&mut self, now: Time) {
        self.now = now;
        if self.role == Role::Leader {
            // A majority has committed entries that this disk does not write: one of them should lead.
            let is_disk_in_the_way = self.is_disk_failing(now)
                && self.commit > self.log.persisted()
                && !failpoints::is(Bug::HangingLeaderStays);
            if now >= self.quorum_deadline() || is_disk_in_the_way {
                self.become_follower(now, None);
            } else if now >= self.leader_state.next_heartbeat {
                self.leader_state.next_heartbeat = now + HEARTBEAT;
                self.leader_state.peers.values_mut().for_each(Progress::want_append);
                self.writes.commit_due = self.commit > self.writes.commit;
            }
        } else if now >= self.election.deadline {
            self.leader = None;
            self.expire_rebuild(now);
            if self.follower_state.installing.is_some() || !self.is_hard_state_persisted() {
                // A snapshot is about to replace this log, or the disk is slow. Then a vote in yet
                // another term would only add a write.
                self.rearm_election(now);
            } else if self.can_campaign() {
                self.start_pre_vote(now);
            }
        }
    }

    /// When to call [`Consensus::handle_timeout`]. `None` means never.
    pub fn poll_timeout(&self) -> Option<Time> {
        match self.role {
            Role::Leader if self.leader_state.peers.is_empty() => None,
            Role::Leader => Some(self.leader_state.next_heartbeat.min(self.quorum_deadline())),
            _ if self.can_campaign() || self.leader.is_some() => Some(self.election.deadline),
            _ => None,
        }
    }

    /// The next thing to do. After every other call that changes the state, call this until it
    /// returns `None`.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.next_announcement()
            .or_else(|| self.next_failed_read())
            .or_else(|| self.next_write())
            .or_else(|| self.next_withheld())
            .or_else(|| self.next_append())
            .or_else(|| self.next_restore())
            .or_else(|| self.next_apply())
            .or_else(|| self.next_durable())
            .or_else(|| self.next_read_ready())
    }

    fn next_announcement(&mut self) -> Option<Output> {
        if self.election.announced.0 == self.term && self.election.announced.1 == self.leader {
            return None;
        }
        if !self.is_hard_state_persisted() {
            return None;
        }
        self.election.announced = (self.term, self.leader.clone());
        Some(Output::Leader { term: self.term, leader: self.leader.clone() })
    }

    fn next_withheld(&mut self) -> Option<Output> {
        let (_, to, message) =
            self.withheld.pop_front_if(|(ticket, _, _)| *ticket <= self.writes.persisted_ticket)?;
        Some(Output::Send { to, message })
    }

    fn next_apply(&mut self) -> Option<Output> {
        if self.applied >= self.commit.min(self.log.persisted()) {
            return None;
        }
        let entry = self.log.get(Index(self.applied.0 + 1))?.clone();
        self.applied = entry.index;
        self.applied_bytes += log::bytes_of(&entry);
        Some(Output::Apply(entry))
    }

    /// Sends a message as soon as the hard state is on disk.
    fn send(&mut self, to: Server, content: Content) {
        if self.withheld.len() >= WITHHELD_MAX {
            self.withheld.pop_front();
            self.dropped += 1;
        }
        let message = Message { term: self.term, content };
        self.withheld.push_back((self.writes.hard_state_ticket, to, message));
    }

    fn is_voter(&self) -> bool {
        self.log.voters().contains(&self.me)
    }

    /// Appends a command and returns its index. `None` if this server is not the leader. The command is
    /// certain only once it is applied: a new leader may replace it by another entry at the same index.
    /// Commands that are proposed before the next `poll_output` share one write and one message. The
    /// caller bounds how many commands are pending.
    pub fn propose(&mut self, now: Time, command: Arc<[u8]>) -> Option<Index> {
        self.now = now;
        let is_leader = self.role == Role::Leader;
        is_leader.then(|| self.append_as_leader(Payload::Command(command)))
    }

    /// Appends an empty entry, as the leader, so that every member has to write: this reveals a disk
    /// that hangs. Returns the entry's index.
    pub fn touch_disks(&mut self, now: Time) -> Index {
        self.now = now;
        match self.role {
            Role::Leader => self.append_as_leader(Payload::Empty),
            _ => self.log.last_index(),
        }
    }

    /// Adds or removes one voter. The new set of voters is in force at once, before the entry is
    /// committed. Returns false, and changes nothing, if this server is not the leader or the change is
    /// not safe at the moment.
    pub fn propose_voters(&mut self, now: Time, voters: BTreeSet<Server>) -> bool {
        self.now = now;
        let present: BTreeSet<Server> = self.log.voters().iter().cloned().collect();
        // After a larger change the old and the new voters could have two separate majorities.
        let is_one_server = voters.symmetric_difference(&present).count() == 1;
        // The change before this one is not committed, or the leader does not know yet which entries of
        // earlier terms are committed (Ongaro's correction of 2015).
        let is_early =
            self.log.voters_index() > self.commit || self.commit < self.leader_state.term_start;
        // A voter that lags would hold up every commit.
        let is_caught_up = voters.difference(&present).all(|new| self.caught_up(new));
        if self.role != Role::Leader
            || voters.is_empty()
            || !is_one_server
            || is_early && !failpoints::is(Bug::VotersInHaste)
            || !is_caught_up
        {
            return false;
        }
        self.append_as_leader(Payload::Voters(voters.into_iter().collect()));
        self.sync_peers(now);
        true
    }

    pub fn term(&self) -> Term {
        self.term
    }

    pub fn role(&self) -> Role {
        self.role
    }

    /// The leader of this term, if this server knows it.
    pub fn leader(&self) -> Option<&Server> {
        self.leader.as_ref()
    }

    /// The voters by this server's log, sorted. Empty before the first entry.
    pub fn voters(&self) -> &[Server] {
        self.log.voters()
    }

    /// The last entry that this server knows to be committed.
    pub fn commit(&self) -> Index {
        self.commit
    }

    /// The last entry of this server's log, committed or not.
    pub fn last_index(&self) -> Index {
        self.log.last_index()
    }

    /// The term of that entry.
    pub fn last_term(&self) -> Term {
        self.log.last_term()
    }

    /// The entry at `index` of this server's log, committed or not.
    pub fn entry(&self, index: Index) -> Option<&Entry> {
        self.log.get(index)
    }

    /// The last entry that this server's snapshot covers, 0 without a snapshot.
    pub fn snapshot_index(&self) -> Index {
        self.log.snapshot().map_or(Index(0), |snapshot| snapshot.index)
    }

    /// How many messages were dropped because they were invalid, or because too many waited for a
    /// write.
    pub fn dropped(&self) -> u64 {
        self.dropped
    }

    /// Panics if the state contradicts itself.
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
        assert!(self.withheld.len() <= WITHHELD_MAX);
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
