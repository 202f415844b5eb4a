//! Deterministic simulation of a cluster of [`Raft`] servers, for this crate's tests.
//!
//! Time is virtual, the network and disks inject faults, and a single seed determines the whole
//! run. The `check_*` methods verify Raft's safety properties at every step.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use dlc_types::{Index, NodeId, Rng, ServerId, StorageId, Term, Time};

use crate::quorum::{majority, replicas_needed};
use crate::{
    Config, Entry, HardState, LogWrite, Message, MessageBody, Output, Payload, PersistentState,
    Raft, ReadId, Role, Snapshot,
};

pub(crate) fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// Returns the server in `slot`. Slots from 7 on reuse the first node names with different storage
/// ids, to model nodes that returned with a wiped disk.
pub(crate) fn server(slot: usize) -> ServerId {
    ServerId {
        node: NodeId::new(&format!("n{}", slot % 7)).unwrap(),
        storage: StorageId(slot as u128 + 1),
    }
}

fn slot_of(server: &ServerId) -> usize {
    server.storage.0 as usize - 1
}

/// Returns the applied state as of `index`: 0 to 255 bytes derived from a hash of all entries up to
/// that index.
fn state_after(committed: &[(Entry, Term)], index: Index) -> Arc<[u8]> {
    let mut hasher = blake3::Hasher::new();
    for (entry, _) in &committed[..index.0 as usize] {
        hasher.update(&dlc_types::encode(entry));
    }
    let mut state = vec![0; hasher.clone().finalize().as_bytes()[0] as usize];
    hasher.finalize_xof().fill(&mut state);
    state.into()
}

/// A server's persisted state and its pending writes.
#[derive(Default)]
pub(crate) struct Disk {
    pub(crate) state: PersistentState,
    queue: VecDeque<(Time, LogWrite)>,
}

impl Disk {
    fn write(&mut self, mut write: LogWrite) {
        // Simulate a full disk for half of the snapshots that may be skipped. `truncate_from` marks
        // those: it is set only if the old log has all entries that the snapshot covers.
        if write.truncate_from.is_some() && write.ticket.is_multiple_of(2) {
            write.snapshot = None;
        }
        if let Some(hard_state) = &write.hard_state {
            assert!(hard_state.term >= self.state.hard_state.term, "the term on disk decreased");
        }
        if let Some(snapshot) = &write.snapshot {
            let old = self.state.snapshot_index();
            assert!(
                snapshot.index > old || snapshot.index == Index(0),
                "a snapshot of {:?} replaced one of {old:?}",
                snapshot.index
            );
        }
        self.state.apply(write).unwrap();
    }

    /// Returns the index of the first entry after the snapshot.
    fn first(&self) -> Index {
        Index(self.state.snapshot_index().0 + 1)
    }

    fn after(&self, first: Index) -> &[Entry] {
        let skipped = (first.0 - self.first().0) as usize;
        self.state.entries.get(skipped..).unwrap_or_default()
    }

    fn entry(&self, index: Index) -> Option<&Entry> {
        let position = index.0.checked_sub(self.first().0)?;
        self.state.entries.get(position as usize)
    }

    /// Simulates a crash, in which a random prefix of the pending writes survives.
    fn crash(&mut self, rng: &mut Rng) {
        let mut queue = std::mem::take(&mut self.queue);
        queue.truncate(rng.below(queue.len() as u64 + 1) as usize);
        for (_, write) in queue {
            self.write(write);
        }
    }

    /// Returns whether the disk has the entry or a snapshot that covers it. The snapshot itself is
    /// verified by `check_snapshot`.
    pub(crate) fn holds(&self, entry: &Entry) -> bool {
        entry.index < self.first() || self.entry(entry.index) == Some(entry)
    }
}

/// A simulated server, up or down. Tests identify it by its slot, an index into [`Cluster::hosts`].
pub(crate) struct Host {
    pub(crate) raft: Option<Raft>,
    pub(crate) disk: Disk,
    /// How often the server has started. Events carry this count, so that those from before a crash
    /// are ignored.
    pub(crate) starts: u64,
    pub(crate) live: BTreeSet<ServerId>,
    /// Index of the last entry that was applied or covered by a restored snapshot.
    pub(crate) applied: u64,
    /// The highest index that this server has reported as durable since it last started.
    pub(crate) durable: u64,
    /// The server processes no input before this time.
    pub(crate) paused_until: Time,
}

enum Event {
    Deliver(ServerId, usize, Message),
    /// A pause has ended: the server's slot, its start count, and the length of the pause.
    Stalled(usize, u64, Duration),
    /// The oldest pending write completes, on the server with this slot and start count.
    DiskDone(usize, u64),
}

/// Current fault rates and latencies of the network and the disks.
#[derive(Clone)]
pub(crate) struct Conditions {
    /// Percentage of messages that are lost.
    pub(crate) loss: u64,
    /// Percentage of messages that arrive up to 3 s late.
    pub(crate) delayed: u64,
    /// Percentage of messages that arrive twice.
    pub(crate) duplicated: u64,
    /// The minimum and maximum latency of a message.
    pub(crate) delay: (Duration, Duration),
    /// The minimum and maximum latency of a disk write.
    pub(crate) disk: (Duration, Duration),
}

impl Conditions {
    pub(crate) fn good() -> Conditions {
        Conditions {
            loss: 0,
            delayed: 0,
            duplicated: 0,
            delay: (Duration::from_micros(200), ms(2)),
            disk: (Duration::from_micros(500), ms(5)),
        }
    }
}

/// Event counters for assertions.
#[derive(Default)]
pub(crate) struct Counts {
    pub(crate) reads_ready: u64,
    pub(crate) reads_failed: u64,
    /// Snapshots restored from a leader.
    pub(crate) restored: u64,
    /// Logs that were discarded after a rebuild, the forced recovery from a lost quorum.
    pub(crate) discarded: u64,
}

pub(crate) struct Cluster {
    pub(crate) now: Time,
    pub(crate) rng: Rng,
    pub(crate) hosts: Vec<Host>,
    pub(crate) conditions: Conditions,
    /// Servers whose disks complete no writes.
    pub(crate) stalled_disks: BTreeSet<usize>,
    /// Servers whose disks were last reported to everyone as stalled.
    reported_stalled: BTreeSet<ServerId>,
    /// One-way links that drop every message.
    pub(crate) cut_links: BTreeSet<(usize, usize)>,
    config: Config,
    events: BTreeMap<(Time, u64), Event>,
    sequence: u64,
    /// Every entry applied by any server, with the term of the first server that applied it.
    pub(crate) committed: Vec<(Entry, Term)>,
    /// After a rebuild, both sides of a partition commit their own entries. Raft's safety
    /// properties do not hold then, so most checks are disabled.
    pub(crate) has_divergent_logs: bool,
    /// Each term's leader: its index in `hosts`, and how many times it had been started.
    leaders: BTreeMap<Term, (usize, u64)>,
    /// For each pending read, the number of entries that were committed when it began. The key is
    /// the server's slot, its start count, and the read's id.
    reads: BTreeMap<(usize, u64, ReadId), usize>,
    pub(crate) counts: Counts,
    /// How many more `AppendRejected` messages from servers with an empty log the network drops.
    pub(crate) empty_rejections_to_drop: u64,
    pub(crate) next_command: u64,
    steps: u64,
    /// A text trace of all outputs, if enabled.
    pub(crate) trace: Option<String>,
}

impl Cluster {
    /// Creates `count` live servers. The first bootstraps the cluster and is its only voter.
    pub(crate) fn new(count: usize, seed: u64) -> Cluster {
        Cluster::with_config(Config::default(), count, seed)
    }

    pub(crate) fn with_config(config: Config, count: usize, seed: u64) -> Cluster {
        let mut cluster = Cluster {
            now: Time(0),
            rng: Rng::new(seed),
            hosts: Vec::new(),
            conditions: Conditions::good(),
            stalled_disks: BTreeSet::new(),
            reported_stalled: BTreeSet::new(),
            cut_links: BTreeSet::new(),
            config,
            events: BTreeMap::new(),
            sequence: 0,
            committed: Vec::new(),
            has_divergent_logs: false,
            leaders: BTreeMap::new(),
            reads: BTreeMap::new(),
            counts: Counts::default(),
            empty_rejections_to_drop: 0,
            next_command: 0,
            steps: 0,
            trace: None,
        };
        for slot in 0..count {
            cluster.hosts.push(Host {
                raft: None,
                disk: Disk::default(),
                starts: 0,
                live: (0..count).map(server).collect(),
                applied: 0,
                durable: 0,
                paused_until: Time(0),
            });
            cluster.start(slot);
        }
        cluster.call(0, |raft, now| raft.bootstrap(now));
        cluster
    }

    /// Creates `count` live servers, of which the first `voters` are voters.
    pub(crate) fn with_voters(count: usize, voters: usize, seed: u64) -> Cluster {
        let mut cluster = Cluster::new(count, seed);
        for size in 1..=voters {
            cluster.resize_voters(size);
        }
        cluster
    }

    /// Makes the first `size` servers the voters. This must add or remove at most one.
    pub(crate) fn resize_voters(&mut self, size: usize) {
        let expected: BTreeSet<ServerId> = (0..size).map(server).collect();
        for _ in 0..1000 {
            self.run(ms(20));
            let Some(leader) = self.leader() else {
                continue;
            };
            let raft = self.raft(leader);
            if raft.voters().iter().eq(&expected) && raft.commit() == raft.last_index() {
                return;
            }
            self.change_voters(leader, expected.clone());
        }
        panic!("the voters did not become {expected:?}");
    }

    pub(crate) fn change_voters(&mut self, slot: usize, voters: BTreeSet<ServerId>) -> bool {
        let mut accepted = false;
        self.call(slot, |raft, now| accepted = raft.propose_voters(now, voters));
        accepted
    }

    pub(crate) fn raft(&self, slot: usize) -> &Raft {
        self.hosts[slot].raft.as_ref().expect("the server is down")
    }

    pub(crate) fn is_up(&self, slot: usize) -> bool {
        self.hosts[slot].raft.is_some()
    }

    /// Returns the running leader with the highest term.
    pub(crate) fn leader(&self) -> Option<usize> {
        (0..self.hosts.len())
            .filter(|slot| self.is_up(*slot) && self.raft(*slot).role() == Role::Leader)
            .max_by_key(|slot| self.raft(*slot).term())
    }

    pub(crate) fn start(&mut self, slot: usize) {
        assert!(!self.is_up(slot));
        let seed = self.rng.next_u64();
        let config = self.config.clone();
        let now = self.now;
        let host = &mut self.hosts[slot];
        host.starts += 1;
        host.applied = host.disk.state.snapshot_index().0;
        host.durable = 0;
        let recovered = host.disk.state.clone();
        if let Some(snapshot) = &recovered.snapshot
            && !self.has_divergent_logs
        {
            self.check_snapshot(snapshot);
        }
        let host = &mut self.hosts[slot];
        host.raft = Some(Raft::new(config, server(slot), recovered, seed, now));
        let live = host.live.clone();
        self.call(slot, |raft, now| raft.handle_members(now, live));
    }

    pub(crate) fn crash(&mut self, slot: usize) {
        let host = &mut self.hosts[slot];
        host.raft = None;
        host.disk.crash(&mut self.rng);
    }

    /// Reports `live` as the live members to all servers.
    pub(crate) fn set_live(&mut self, live: &BTreeSet<ServerId>) {
        for slot in 0..self.hosts.len() {
            let mut live = live.clone();
            live.insert(server(slot));
            self.hosts[slot].live = live.clone();
            self.call(slot, |raft, now| raft.handle_members(now, live));
        }
    }

    /// Partitions `slots` from all other servers.
    pub(crate) fn isolate(&mut self, slots: &[usize]) {
        for inside in slots.iter().copied() {
            for outside in (0..self.hosts.len()).filter(|slot| !slots.contains(slot)) {
                self.cut_links.insert((inside, outside));
                self.cut_links.insert((outside, inside));
            }
        }
    }

    pub(crate) fn propose(&mut self, slot: usize) -> Option<Index> {
        self.next_command += 1;
        let command: Arc<[u8]> = self.next_command.to_le_bytes().as_slice().into();
        let mut index = None;
        self.call(slot, |raft, now| index = raft.propose(now, command));
        index
    }

    pub(crate) fn read(&mut self, slot: usize) -> Option<ReadId> {
        let host = &mut self.hosts[slot];
        let id = host.raft.as_mut()?.begin_read()?;
        self.reads.insert((slot, host.starts, id), self.committed.len());
        self.drain(slot);
        Some(id)
    }

    /// Makes the server compact all applied entries into a snapshot.
    pub(crate) fn compact(&mut self, slot: usize) {
        let index = Index(self.hosts[slot].applied);
        let state = state_after(&self.committed, index);
        self.call(slot, |raft, _| raft.compact(index, state));
    }

    /// Calls a method of the server in `slot` and executes its outputs. Does nothing if it is down.
    pub(crate) fn call(&mut self, slot: usize, call: impl FnOnce(&mut Raft, Time)) {
        let now = self.now;
        if let Some(raft) = self.hosts[slot].raft.as_mut() {
            call(raft, now);
            self.drain(slot);
        }
    }

    fn drain(&mut self, slot: usize) {
        self.check_leader(slot);
        while let Some(output) = self.hosts[slot].raft.as_mut().unwrap().poll_output() {
            if let Some(trace) = &mut self.trace {
                writeln!(trace, "{} {slot} {output:?}", self.now).unwrap();
            }
            match output {
                Output::Send { to, message } => self.transmit(slot, to, message),
                Output::Persist(write) => self.persist(slot, write),
                Output::Apply(entry) => self.check_apply(slot, entry),
                Output::Restore(snapshot) => self.check_restore(slot, &snapshot),
                Output::Durable(index) => self.check_durable(slot, index),
                Output::ReadReady { id } => {
                    let key = (slot, self.hosts[slot].starts, id);
                    let known = self.reads.remove(&key).expect("a read was answered twice");
                    assert!(self.hosts[slot].applied >= known as u64, "stale read at {slot}");
                    self.counts.reads_ready += 1;
                }
                Output::ReadFailed { id } => {
                    let key = (slot, self.hosts[slot].starts, id);
                    self.reads.remove(&key).expect("a read was answered twice");
                    self.counts.reads_failed += 1;
                }
                Output::Leader { term, leader } => {
                    assert!(self.hosts[slot].disk.state.hard_state.term >= term);
                    assert!(leader.is_none() || self.leaders.contains_key(&term));
                }
            }
        }
        self.check_leader(slot);
        self.steps += 1;
        if self.steps.is_multiple_of(16) {
            self.raft(slot).check_invariants();
        }
    }

    fn persist(&mut self, slot: usize, write: LogWrite) {
        let (low, high) = self.conditions.disk;
        let after = match self.hosts[slot].disk.queue.back() {
            Some((done, _)) => *done,
            None => self.now,
        };
        let done = after.max(self.now) + self.rng.duration_between(low, high);
        self.hosts[slot].disk.queue.push_back((done, write));
        let starts = self.hosts[slot].starts;
        self.schedule(done, Event::DiskDone(slot, starts));
    }

    fn transmit(&mut self, slot: usize, to: ServerId, message: Message) {
        self.check_send(slot, &to, &message);
        let target = slot_of(&to);
        let is_from_empty_log =
            matches!(message.body, MessageBody::AppendRejected { previous_index: Index(0), .. });
        if is_from_empty_log && self.empty_rejections_to_drop > 0 {
            self.empty_rejections_to_drop -= 1;
            return;
        }
        let deliveries = 1 + u64::from(self.rng.chance(self.conditions.duplicated));
        for _ in 0..deliveries {
            if self.rng.chance(self.conditions.loss) || self.cut_links.contains(&(slot, target)) {
                continue;
            }
            let (low, high) = self.conditions.delay;
            let mut at = self.now + self.rng.duration_between(low, high);
            if self.rng.chance(self.conditions.delayed) {
                at = at + self.rng.duration_between(Duration::ZERO, ms(3000));
            }
            self.schedule(at, Event::Deliver(server(slot), target, message.clone()));
        }
    }

    fn schedule(&mut self, at: Time, event: Event) {
        self.sequence += 1;
        self.events.insert((at, self.sequence), event);
    }

    /// Runs for `span` of virtual time.
    pub(crate) fn run(&mut self, span: Duration) {
        let end = self.now + span;
        while let Some(at) = self.next_time().filter(|at| *at <= end) {
            self.now = self.now.max(at);
            self.step();
            self.report_stalled_disks();
        }
        self.now = end;
    }

    /// Tells all servers which disks are stalled, whenever that set changes.
    fn report_stalled_disks(&mut self) {
        let is_stalled = |slot: &usize| {
            let raft = self.hosts[*slot].raft.as_ref();
            raft.is_some_and(|raft| raft.is_disk_stalled(self.now))
        };
        let stalled: BTreeSet<ServerId> =
            (0..self.hosts.len()).filter(is_stalled).map(server).collect();
        if stalled != self.reported_stalled {
            self.reported_stalled = stalled.clone();
            for slot in 0..self.hosts.len() {
                self.call(slot, |raft, _| raft.handle_stalled_disks(stalled.clone()));
            }
        }
    }

    /// Pauses the server for `span`, and then reports the pause to it.
    pub(crate) fn stall(&mut self, slot: usize, span: Duration) {
        let until = self.now + span;
        let starts = self.hosts[slot].starts;
        self.hosts[slot].paused_until = until;
        self.schedule(until, Event::Stalled(slot, starts, span));
    }

    fn timer(&self, slot: usize) -> Option<Time> {
        let host = &self.hosts[slot];
        let at = host.raft.as_ref()?.poll_timeout()?;
        Some(at.max(host.paused_until))
    }

    fn next_time(&self) -> Option<Time> {
        let timers = (0..self.hosts.len()).filter_map(|slot| self.timer(slot));
        let event = self.events.keys().next().map(|(at, _)| *at);
        timers.chain(event).min()
    }

    /// Processes messages and write completions before timeouts, like the real driver.
    fn step(&mut self) {
        if let Some(entry) = self.events.first_entry()
            && entry.key().0 <= self.now
        {
            let event = entry.remove();
            self.handle(event);
            return;
        }
        for slot in 0..self.hosts.len() {
            if self.timer(slot).is_some_and(|at| at <= self.now) {
                self.call(slot, |raft, now| raft.handle_timeout(now));
                return;
            }
        }
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Deliver(from, slot, message) => {
                if self.hosts[slot].paused_until > self.now {
                    let at = self.hosts[slot].paused_until;
                    self.schedule(at, Event::Deliver(from, slot, message));
                } else if !self.cut_links.contains(&(slot_of(&from), slot)) {
                    self.call(slot, |raft, now| raft.handle_message(now, from, message));
                }
            }
            Event::Stalled(slot, starts, span) => {
                if self.hosts[slot].starts == starts && self.is_up(slot) {
                    self.call(slot, |raft, now| raft.handle_stall(now, span));
                }
            }
            Event::DiskDone(slot, starts) => {
                if self.hosts[slot].starts != starts || !self.is_up(slot) {
                    return;
                }
                if self.stalled_disks.contains(&slot) {
                    return self.schedule(self.now + ms(10), Event::DiskDone(slot, starts));
                }
                let (_, write) = self.hosts[slot].disk.queue.pop_front().unwrap();
                let ticket = write.ticket;
                self.hosts[slot].disk.write(write);
                self.call(slot, |raft, now| raft.handle_persisted(now, ticket));
            }
        }
    }
}

/// Checks of Raft's safety properties.
impl Cluster {
    /// Election safety and leader completeness: a term has at most one leader, and that leader has
    /// all previously committed entries (Raft, section 5.4.3).
    fn check_leader(&mut self, slot: usize) {
        let raft = self.hosts[slot].raft.as_ref().unwrap();
        if raft.role() != Role::Leader {
            return;
        }
        let term = raft.term();
        let me = (slot, self.hosts[slot].starts);
        let known = *self.leaders.entry(term).or_insert(me);
        assert_eq!(known, me, "two leaders in {term:?}");
        if self.has_divergent_logs {
            return;
        }
        let lacks = |(entry, committed): &(Entry, Term)| {
            let held = raft.entry(entry.index);
            let is_held =
                held == Some(entry) || held.is_none() && entry.index <= raft.snapshot_index();
            *committed < term && !is_held
        };
        assert!(
            !self.committed.iter().any(lacks),
            "the leader of {term:?} lacks a committed entry"
        );
    }

    /// State machine safety: all servers apply the same entries in order, and only after persisting
    /// them. The leader applies only entries persisted by a majority of the voters.
    fn check_apply(&mut self, slot: usize, entry: Entry) {
        let host = &mut self.hosts[slot];
        host.applied += 1;
        assert_eq!(host.applied, entry.index.0, "applied out of order");
        assert!(host.disk.holds(&entry), "applied before it was on disk");
        let raft = host.raft.as_ref().unwrap();
        let term = raft.term();
        if self.has_divergent_logs {
            return;
        }
        if raft.role() == Role::Leader {
            let voters = raft.voters().to_vec();
            let held = voters.iter().filter(|voter| self.hosts[slot_of(voter)].disk.holds(&entry));
            assert!(
                held.count() >= majority(voters.len()),
                "{:?} was committed before a majority persisted it",
                entry.index
            );
        }
        match self.committed.get(entry.index.0 as usize - 1) {
            Some((committed, _)) => assert_eq!(*committed, entry, "two entries at one index"),
            None => self.committed.push((entry, term)),
        }
    }

    /// A snapshot's state and voters match the committed entries up to its index.
    fn check_snapshot(&self, snapshot: &Snapshot) {
        let Snapshot { index, term, voters, state } = snapshot;
        let entries = self.committed[..index.0 as usize].iter();
        let mut entries = entries.map(|(entry, _)| entry).rev();
        assert_eq!(entries.clone().next().map(|last| last.term), Some(*term));
        let configuration = entries.find_map(|entry| match &entry.payload {
            Payload::Voters(voters) => Some(voters),
            _ => None,
        });
        assert_eq!(configuration, Some(voters), "wrong voters at {index:?}");
        assert!(*state == state_after(&self.committed, *index), "the snapshot has the wrong state");
    }

    /// A restored snapshot is correct, is on disk, and moves the state forward.
    fn check_restore(&mut self, slot: usize, snapshot: &Snapshot) {
        if snapshot.index == Index(0) && self.has_divergent_logs {
            self.hosts[slot].applied = 0;
            self.counts.discarded += 1;
            return;
        }
        if !self.has_divergent_logs {
            self.check_snapshot(snapshot);
        }
        let index = &snapshot.index;
        let host = &mut self.hosts[slot];
        assert!(host.applied < index.0, "a snapshot rolled the state back");
        let held = host.disk.state.snapshot.as_ref().map(|held| held.index);
        assert_eq!(held, Some(*index), "restored before it was on disk");
        host.applied = index.0;
        self.counts.restored += 1;
    }

    /// A durable entry is persisted on min(4, n) of the n responsive live members.
    fn check_durable(&mut self, slot: usize, index: Index) {
        if self.has_divergent_logs {
            self.hosts[slot].durable = index.0;
            return;
        }
        let (entry, _) = self.committed[index.0 as usize - 1].clone();
        let raft = self.hosts[slot].raft.as_ref().expect("the leader is up");
        let mut live: Vec<&ServerId> = self.hosts[slot].live.iter().collect();
        live.retain(|member| raft.is_responsive(member));
        let held =
            live.iter().filter(|member| self.hosts[slot_of(member)].disk.holds(&entry)).count();
        assert!(
            held >= replicas_needed(live.len()),
            "{index:?} is on {held} disks of {}",
            live.len()
        );
        assert!(self.hosts[slot].applied >= index.0);
        let durable = &mut self.hosts[slot].durable;
        *durable = index.0.max(*durable);
    }

    /// A message asserts only persisted state, so that a crash cannot invalidate it.
    fn check_send(&self, slot: usize, to: &ServerId, message: &Message) {
        if self.has_divergent_logs {
            return;
        }
        let disk = &self.hosts[slot].disk.state;
        let HardState { term, vote } = &disk.hard_state;
        assert!(*term >= message.term, "a term was sent before it was on disk");
        let is_vote_on_disk = |whom: &ServerId| *term > message.term || vote.as_ref() == Some(whom);
        match &message.body {
            MessageBody::Vote(_) => assert!(is_vote_on_disk(&server(slot))),
            MessageBody::VoteReply { granted: true } => {
                assert!(is_vote_on_disk(to), "a vote was sent before it was on disk");
            }
            MessageBody::AppendAccepted { matched, .. } => {
                let raft = self.raft(slot);
                let disk = &self.hosts[slot].disk;
                for index in disk.first().0..=matched.0 {
                    let held = disk.entry(Index(index));
                    // The server may have dropped entries that its snapshot covers.
                    let committed = self.committed.get(index as usize - 1).map(|(entry, _)| entry);
                    let known = raft.entry(Index(index));
                    let expected = known.or(committed.filter(|_| index <= raft.snapshot_index().0));
                    assert!(
                        held.is_some() && held == expected,
                        "entry {index} was acknowledged before it was on disk"
                    );
                }
            }
            _ => {}
        }
    }

    /// Log matching: two logs that share an entry share all entries before it (Raft, section 5.3).
    pub(crate) fn check_log_matching(&self) {
        for a in &self.hosts {
            for b in &self.hosts {
                let first = a.disk.first().max(b.disk.first());
                let pairs = a.disk.after(first).iter().zip(b.disk.after(first));
                let agree: Vec<bool> =
                    pairs.clone().map(|(left, right)| left.term == right.term).collect();
                let last = agree.iter().rposition(|same| *same).map_or(0, |at| at + 1);
                for (left, right) in pairs.take(last) {
                    assert_eq!(left, right, "logs differ before an entry that both have");
                }
            }
        }
    }

    /// Heals all faults, and checks that a leader emerges within 6 s and that every server then
    /// applies a new command within 1 s.
    pub(crate) fn heal_and_check(&mut self) {
        self.cut_links.clear();
        self.stalled_disks.clear();
        self.conditions = Conditions::good();
        let live: BTreeSet<ServerId> = (0..self.hosts.len()).map(server).collect();
        for slot in 0..self.hosts.len() {
            if !self.is_up(slot) {
                self.start(slot);
            }
        }
        self.set_live(&live);
        self.run(ms(6000));
        let leader = self.leader().expect("no leader 6 s after the network healed");
        let index = self.propose(leader).unwrap();
        let ready = self.counts.reads_ready;
        let read = self.read(leader);
        self.run(ms(1000));
        assert!(read.is_some() && self.counts.reads_ready > ready, "a read did not complete");
        for slot in 0..self.hosts.len() {
            self.raft(slot).check_invariants();
            assert!(self.hosts[slot].applied >= index.0, "{slot} did not apply {index:?}");
        }
        assert!(self.hosts[leader].durable >= index.0, "not durable in 1 s");
        let command = self.next_command.to_le_bytes();
        let (entry, _) = &self.committed[index.0 as usize - 1];
        assert!(matches!(&entry.payload, Payload::Command(bytes) if **bytes == command));
        self.check_log_matching();
    }
}
