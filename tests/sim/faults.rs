//! Fault injection and recovery.
//!
//! Faults that the guarantees do not cover are skipped: a disk is wiped, or a node leaves, only
//! while every file has a replica elsewhere and a majority of the voters keep their disks. Other
//! faults may be active at the same time.

use std::collections::BTreeSet;
use std::time::Duration;

use dlc_protocol::client::NodeRequest;
use dlc_protocol::types::{Rng, Server, StorageId, Time};
use dlc_raft::Role;

use crate::cluster::{Life, Sim};
use crate::history::PutEnd;
use crate::invariants::{CRASH_DETECTION_MAX, DETECTION_MAX};
use crate::network::{HostId, Network};
use crate::workload::{HEAL_AT, OPERATIONS_FROM};

/// A node only leaves after this long without another fault.
const SETTLED: Duration = Duration::from_secs(5);
/// A put that started during disk faults has finished after this long.
const PUT_ENDS: Duration = Duration::from_secs(15);
/// Polling interval while waiting for a node to leave.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// An injectable fault. The last `Duration` is the time until recovery (for a crash, the restart).
#[derive(Clone, Debug)]
pub enum Fault {
    Crash(HostId, Duration),
    CrashMany(Vec<HostId>, Duration),
    CrashLeader(Duration),
    CrashAll(Duration),
    Introducer(HostId, Duration),
    Pause(HostId, Duration),
    PauseLeader(Duration),
    /// A pause that ends in a crash and a restart.
    Freeze(HostId, Duration),
    /// These nodes can only reach each other.
    Partition(Vec<HostId>, Duration),
    IsolateLeader(Duration),
    /// Drops all packets from the first node to the second.
    OneWay(HostId, HostId, Duration),
    /// The node can send, but receives nothing.
    Deaf(HostId, Duration),
    /// The node's firewall drops new TCP connections. Established ones survive.
    Firewall(HostId, Duration),
    /// TCP fails between these nodes, while datagrams still pass.
    Link(HostId, HostId, Duration),
    /// Packet loss in percent.
    Loss(u64, Duration),
    /// Delays some datagrams by up to the first duration.
    Delay(Duration, Duration),
    /// A crash, after which the node restarts on an empty disk.
    Wipe(HostId, Duration),
    /// A graceful shutdown, followed by a restart.
    Shutdown(HostId, Duration),
    /// The host is behind a 1 Mbit/s link.
    SlowLink(HostId, Duration),
    /// `leave`, followed by a restart.
    Leave(HostId, Duration),
    /// Corrupts this many replicas.
    Decay(HostId, u64),
    /// A crash that loses this many replicas which the disk had reported as synced.
    LostSync(HostId, u64, Duration),
    /// This percentage of replica writes fail. 100 means that the disk is full.
    Full(HostId, u64, Duration),
    /// Disk writes never complete.
    Hang(HostId, Duration),
    HangLeader(Duration),
    /// Each disk write takes this much longer.
    Slow(HostId, Duration, Duration),
    /// Wipes the disks of a majority of the voters, after which an operator runs `rebuild`.
    LoseMajority,
}

fn seconds(random: &mut Rng, low: u64, high: u64) -> Duration {
    random.span(Duration::from_secs(low), Duration::from_secs(high))
}

fn choose(random: &mut Rng, nodes: usize, count: u64) -> Vec<HostId> {
    let mut chosen = BTreeSet::new();
    while (chosen.len() as u64) < count.min(nodes as u64) {
        chosen.insert(random.below(nodes as u64) as HostId);
    }
    chosen.into_iter().collect()
}

impl Fault {
    /// Generates a seed's fault schedule. Each seed uses a random subset of the fault kinds (swarm
    /// testing).
    pub fn draw(random: &mut Rng, nodes: usize, introducers: usize) -> Vec<(Duration, Fault)> {
        let mut kinds: Vec<u64> = (0..26).filter(|_| random.chance(50)).collect();
        if kinds.is_empty() {
            kinds = vec![0, 3, 6];
        }
        let mut faults = Vec::new();
        for _ in 0..5 + random.below(6) {
            let kind = kinds[random.below(kinds.len() as u64) as usize];
            let at = random.span(OPERATIONS_FROM + Duration::from_secs(2), HEAL_AT);
            faults.push((at, Fault::of_kind(kind, random, nodes, introducers)));
        }
        if random.chance(10) {
            faults.push((seconds(random, 12, 25), Fault::LoseMajority));
        }
        faults.sort_by_key(|(at, _)| *at);
        faults
    }

    fn of_kind(kind: u64, random: &mut Rng, nodes: usize, introducers: usize) -> Fault {
        let host = random.below(nodes as u64) as HostId;
        let other = (host + 1 + random.below(nodes as u64 - 1) as usize) % nodes;
        match kind {
            0 => Fault::Crash(host, seconds(random, 0, 12)),
            1 => {
                let count = 1 + random.below(3);
                Fault::CrashMany(choose(random, nodes, count), seconds(random, 6, 12))
            }
            2 => Fault::CrashLeader(seconds(random, 0, 10)),
            3 => Fault::Pause(host, random.span(Duration::from_millis(50), Duration::from_secs(1))),
            4 => Fault::Pause(host, seconds(random, 1, 10)),
            5 => Fault::PauseLeader(seconds(random, 0, 8)),
            6 => {
                let count = 1 + random.below(nodes as u64 / 2);
                Fault::Partition(choose(random, nodes, count), seconds(random, 1, 12))
            }
            7 => Fault::IsolateLeader(seconds(random, 1, 10)),
            8 => Fault::OneWay(host, other, seconds(random, 1, 10)),
            9 => Fault::Loss(3 + random.below(28), seconds(random, 2, 10)),
            10 => {
                let span = seconds(random, 2, 10);
                let late = random.span(Duration::from_millis(20), Duration::from_millis(250));
                Fault::Delay(late, span)
            }
            11 => Fault::Wipe(host, seconds(random, 0, 6)),
            12 => Fault::Leave(host, seconds(random, 2, 30)),
            13 => Fault::Introducer(
                nodes + random.below(introducers as u64) as usize,
                seconds(random, 0, 8),
            ),
            14 => Fault::Deaf(host, seconds(random, 3, 10)),
            16 => Fault::Decay(host, 1 + random.below(20)),
            18 => Fault::LostSync(host, 1 + random.below(20), seconds(random, 0, 8)),
            17 => {
                let percent = [100, 30 + random.below(70)][random.below(2) as usize];
                Fault::Full(host, percent, seconds(random, 1, 15))
            }
            19 => Fault::Hang(host, seconds(random, 1, 20)),
            20 => Fault::HangLeader(seconds(random, 1, 20)),
            21 => {
                let delay = random.span(Duration::from_millis(20), Duration::from_millis(1500));
                Fault::Slow(host, delay, seconds(random, 2, 20))
            }
            22 => Fault::Firewall(host, seconds(random, 5, 20)),
            23 => Fault::Link(host, other, seconds(random, 5, 20)),
            24 => Fault::Shutdown(host, seconds(random, 0, 12)),
            25 => Fault::SlowLink(host, seconds(random, 2, 30)),
            15 if random.chance(20) => Fault::CrashAll(seconds(random, 0, 3)),
            _ => Fault::Freeze(host, seconds(random, 4, 12)),
        }
    }
}

impl Sim {
    /// Injects a fault, unless the guarantees do not cover it in the current state.
    pub fn inject(&mut self, fault: Fault) {
        if self.now >= Time(0) + HEAL_AT {
            return;
        }
        self.trace.story(self.now, "fault", || format!("{fault:?}"));
        self.watchers.had_faults = true;
        match fault {
            Fault::Crash(id, span) => self.crash_for(id, span),
            Fault::Introducer(id, span) => self.crash_introducer_for(id, span),
            Fault::CrashMany(ids, span) => ids.into_iter().for_each(|id| self.crash_for(id, span)),
            Fault::CrashLeader(span) => self.with_leader(|sim, id| sim.crash_for(id, span)),
            Fault::Pause(id, span) => self.pause_for(id, span),
            Fault::PauseLeader(span) => self.with_leader(|sim, id| sim.pause_for(id, span)),
            Fault::Freeze(id, span) => self.freeze_for(id, span),
            Fault::Partition(ids, span) => self.isolate_for(&ids, span),
            Fault::IsolateLeader(span) => self.with_leader(|sim, id| sim.isolate_for(&[id], span)),
            Fault::OneWay(from, to, span) => {
                self.block_for(vec![(from, to)], span);
            }
            Fault::Deaf(id, span) => {
                let others = (0..self.hosts.len()).filter(|other| *other != id);
                let links = others.map(|other| (other, id)).collect();
                self.block_for(links, span);
            }
            Fault::Firewall(id, span) => {
                let others = (0..self.hosts.len()).filter(|other| *other != id);
                let ways = others.map(|other| (other, id)).collect();
                self.close_for(ways, span, Network::set_filtered);
            }
            Fault::Link(a, b, span) => {
                self.close_for(vec![(a, b), (b, a)], span, Network::set_filtered);
                self.break_connections(a, b);
            }
            Fault::Loss(percent, span) => {
                self.network.conditions.loss = percent;
                self.restore_weather_after(span);
            }
            Fault::Delay(late, span) => {
                self.network.conditions.lateness = 30;
                self.network.conditions.late = late;
                self.restore_weather_after(span);
            }
            Fault::Shutdown(id, span) => self.shut_down(id, span),
            Fault::SlowLink(id, span) => {
                self.network.slow[id] = true;
                self.network.slow_until = self.network.slow_until.max(self.now + span);
                self.after(span, move |sim| sim.network.slow[id] = false);
            }
            Fault::Wipe(id, span) => self.wipe(id, span),
            Fault::Leave(id, span) => self.leave(id, span),
            Fault::Decay(id, count) => self.decay(id, count),
            Fault::LostSync(id, count, span) => {
                self.crash_for(id, span);
                self.lose_syncs(id, count);
            }
            Fault::Full(id, percent, span) => self.fill_disk(id, percent, span),
            Fault::Hang(id, span) => self.hang_disk(id, span),
            Fault::HangLeader(span) => self.with_leader(|sim, id| sim.hang_disk(id, span)),
            Fault::Slow(id, delay, span) => self.slow_disk(id, delay, span),
            Fault::LoseMajority => self.lose_majority(),
            Fault::CrashAll(span) => (0..self.nodes).for_each(|id| self.crash_for(id, span)),
        }
    }

    /// The leader of the highest term, if any.
    pub fn leader(&self) -> Option<HostId> {
        let leads = |id: &HostId| {
            let node = &self.hosts[*id].process()?.node;
            (node.consensus().role() == Role::Leader).then(|| (node.consensus().term(), *id))
        };
        self.active_nodes().iter().filter_map(leads).max().map(|(_, id)| id)
    }

    fn with_leader(&mut self, fault: impl FnOnce(&mut Sim, HostId)) {
        if let Some(id) = self.leader() {
            fault(self, id);
        }
    }

    fn restore_weather_after(&mut self, span: Duration) {
        self.watchers.weather_changed(self.now, false);
        self.after(span, |sim| {
            sim.network.conditions = sim.network.usual;
            sim.watchers.weather_changed(sim.now, true);
        });
    }

    fn crash_introducer_for(&mut self, id: HostId, span: Duration) {
        // A new node discovers the cluster only through an introducer or a member. It would
        // bootstrap a second cluster if all of them were down.
        let mut nodes = self.hosts[..self.nodes].iter();
        if nodes.all(|host| host.disk.identity.cluster.is_some()) {
            self.crash_for(id, span);
        }
    }

    fn freeze_for(&mut self, id: HostId, span: Duration) {
        self.watch_detection(id, DETECTION_MAX);
        self.watchers.paused(self.now, id, span);
        self.pause(id, Time::MAX);
        let life = self.life(id);
        self.after(span, move |sim| {
            if sim.life(id) == life && sim.hosts[id].is_paused() {
                sim.crash(id, "frozen crash");
                sim.start(id);
            }
        });
    }

    fn crash_for(&mut self, id: HostId, span: Duration) {
        if !self.hosts[id].is_running() {
            return;
        }
        if id < self.nodes {
            self.watch_detection(id, CRASH_DETECTION_MAX);
        }
        self.crash(id, "crash");
        self.after(span, move |sim| sim.start(id));
    }

    fn pause_for(&mut self, id: HostId, span: Duration) {
        if !self.hosts[id].is_active() {
            return;
        }
        self.watchers.paused(self.now, id, span);
        let life = self.life(id);
        self.pause(id, self.now + span);
        self.after(span, move |sim| {
            if sim.life(id) == life {
                sim.resume(id);
                sim.watchers.resumed(sim.now, id);
            }
        });
    }

    /// Blocks all links between `ids` and the other hosts.
    fn isolate_for(&mut self, ids: &[HostId], span: Duration) {
        let inside: BTreeSet<HostId> = ids.iter().copied().collect();
        let mut links = Vec::new();
        for id in &inside {
            for other in (0..self.hosts.len()).filter(|other| !inside.contains(other)) {
                links.push((*id, other));
                links.push((other, *id));
            }
        }
        self.block_for(links, span);
    }

    fn block_for(&mut self, links: Vec<(HostId, HostId)>, span: Duration) {
        self.close_for(links, span, Network::set_blocked);
    }

    /// Applies `set` to each link, and reverts it after `duration`.
    fn close_for(
        &mut self,
        links: Vec<(HostId, HostId)>,
        span: Duration,
        set: fn(&mut Network, HostId, HostId, bool),
    ) {
        for (from, to) in &links {
            set(&mut self.network, *from, *to, true);
        }
        self.watchers.network_changed(self.now, false);
        let cut = self.watchers.cut_began(self.now, &links);
        self.after(span, move |sim| {
            for (from, to) in &links {
                set(&mut sim.network, *from, *to, false);
            }
            sim.watchers.cut_ended(sim.now, cut);
            sim.watchers.network_changed(sim.now, sim.network.is_whole());
        });
    }

    /// Whether the disk of `id` can be lost without losing a file or a log entry.
    ///
    /// It cannot if:
    /// - all other disks are or recently were faulty, because it may hold the only replica of an
    ///   in-flight put;
    /// - a sole voter may be promoting this node to second voter, because that change needs both;
    /// - the node is one of the last two voters that the leader can reach. While the leader
    ///   replaces the others, it passes through an even-sized configuration, which tolerates one
    ///   failure fewer.
    fn may_lose_disk(&self, id: HostId) -> bool {
        let since = self.now - PUT_ENDS;
        let mut others = (0..self.nodes).filter(|other| *other != id);
        if !others.any(|it| self.is_disk_healthy(it, since) && !self.watchers.has_hung(it, since)) {
            return false;
        }
        let own = self.hosts[id].disk.storage;
        let survives = |storage: &StorageId| {
            let mut hosts = self.hosts.iter();
            *storage != own && hosts.any(|host| host.disk.storage == *storage)
        };
        let from = self.now - SETTLED;
        let is_reached = |voter: &&Server| {
            let mut hosts = (0..self.nodes).filter(|host| *host != id);
            hosts.any(|host| {
                self.hosts[host].disk.storage == voter.storage
                    && self.hosts[host].is_active()
                    && !self.watchers.is_troubled(host, from)
                    && !self.watchers.is_cut(host, from, self.now)
            })
        };
        let has_majority = |voters: &[Server]| {
            let left = voters.iter().filter(|voter| survives(&voter.storage));
            let is_voter = voters.iter().any(|voter| voter.storage == own);
            let is_next = voters.len() == 1 && self.nodes > 2 && !is_voter;
            left.count() * 2 > voters.len()
                && !is_next
                && (!is_voter || voters.iter().filter(is_reached).count() >= 2)
        };
        // Stopped nodes count too: their logs may hold the latest voter configuration.
        (0..self.nodes).all(|id| {
            let host = &self.hosts[id];
            let written = host.disk.voters();
            let known = host.process().map(|it| it.node.consensus().voters());
            written.is_none_or(has_majority) && known.is_none_or(has_majority)
        }) && self.files_survive(&[id])
    }

    /// Whether all voters are running and no node or link has failed recently. Ignores disk faults.
    pub fn is_settled(&self) -> bool {
        let active = self.active_nodes();
        let runs = |voter: &Server| {
            let mut active = active.iter();
            active.any(|id| self.hosts[*id].disk.storage == voter.storage)
        };
        let known = (0..self.nodes).filter_map(|id| self.hosts[id].process());
        let mut voters = known.flat_map(|process| process.node.consensus().voters());
        !active.is_empty() && voters.all(runs) && self.watchers.is_calm(self.now - SETTLED)
    }

    /// Whether every file that must exist has an intact replica on a node outside `lost`.
    pub fn files_survive(&self, lost: &[HostId]) -> bool {
        let elsewhere = |blob, digest| {
            let mut others = (0..self.nodes).filter(|id| !lost.contains(id));
            others.any(|other| self.hosts[other].disk.keeps(blob, digest))
        };
        self.clients.histories.iter().all(|(_, history)| {
            history.puts.iter().filter(|put| history.must_exist(put)).all(|put| match put.end {
                PutEnd::Answered(_, _, blob) => elsewhere(blob, put.digest),
                _ => true,
            })
        })
    }

    fn wipe(&mut self, id: HostId, span: Duration) {
        if !self.may_lose_disk(id) || self.watchers.lost_disks >= self.lost_disks_max() {
            return self.skip_fault();
        }
        self.watchers.lost_disks += 1;
        self.count("disks wiped");
        if !self.is_settled() {
            self.count("disks wiped during other faults");
        }
        self.wipe_disk(id, span);
    }

    /// Records in the trace that a fault was skipped.
    pub fn skip_fault(&mut self) {
        let text = || "skipped: not covered by the guarantees".into();
        self.trace.story(self.now, "fault", text);
    }

    /// Crashes the node, and restarts it later on an empty disk.
    pub fn wipe_disk(&mut self, id: HostId, span: Duration) {
        self.watchers.copies_lost_at.push(self.now);
        self.watch_loss(id, &self.hosts[id].disk.held());
        self.watch_detection(id, CRASH_DETECTION_MAX);
        self.crash(id, "crash");
        self.after(span, move |sim| sim.start_empty(id));
        self.hosts[id].disk.wipe(&mut self.streams.devices);
        self.trace.note(self.now, id, "wipe", String::new);
    }

    /// Starts a wiped node once another node is running. On its own it would bootstrap a new
    /// cluster.
    fn start_empty(&mut self, id: HostId) {
        let others = self.active_nodes();
        if others.iter().any(|other| *other != id) {
            self.start(id);
        } else {
            self.after(Duration::from_secs(1), move |sim| sim.start_empty(id));
        }
    }

    /// Maximum number of wipes and departures per seed: a minority of the voters.
    fn lost_disks_max(&self) -> u64 {
        if self.nodes >= 7 { 2 } else { 1 }
    }

    fn leave(&mut self, id: HostId, span: Duration) {
        if !self.hosts[id].is_active()
            || !self.is_settled()
            || !self.may_lose_disk(id)
            || self.watchers.lost_disks >= self.lost_disks_max()
        {
            return self.skip_fault();
        }
        self.watchers.lost_disks += 1;
        self.watchers.leaves(self.now, id);
        self.ask(id, NodeRequest::Leave, |_, _| ());
        let life = self.life(id);
        self.after(span, move |sim| sim.start_after_leave(id, life));
    }

    /// Restarts a leaving node once it has handed off its replicas and exited.
    fn start_after_leave(&mut self, id: HostId, life: Life) {
        if !self.hosts[id].is_running() {
            self.start(id);
        } else if self.life(id) == life {
            self.after(POLL_INTERVAL, move |sim| sim.start_after_leave(id, life));
        }
    }

    /// Heals the network, resumes paused processes and restarts stopped ones.
    pub fn heal(&mut self) {
        self.trace.story(self.now, "heal", String::new);
        self.network.heal();
        self.watchers.all_healed(self.now);
        self.watchers.network_changed(self.now, true);
        self.watchers.weather_changed(self.now, true);
        for id in 0..self.hosts.len() {
            if id < self.nodes && self.hosts[id].is_paused() {
                self.watchers.resumed(self.now, id);
            }
            self.resume(id);
            self.start(id);
        }
    }
}
