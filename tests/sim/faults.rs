//! Fault injection and recovery.
//!
//! Faults that the guarantees do not cover are skipped: a disk is wiped, or a node leaves, only
//! while every file has a replica elsewhere and a majority of the voters keep their disks. Other
//! faults may be active at the same time.

use std::collections::BTreeSet;
use std::time::Duration;

use dlc_messages::client::NodeRequest;
use dlc_raft::Role;
use dlc_types::{Rng, ServerId, StorageId, Time};
use test_checkers::history::PutOutcome;

use crate::event_loop::{BootId, Sim};
use crate::invariants::{CRASH_DETECTION_MAX, DETECTION_MAX};
use crate::network::{HostId, Network};
use crate::workload::{HEAL_AT, OPERATIONS_FROM};

/// How long the cluster must be free of node and link failures to count as settled.
const SETTLE_TIME: Duration = Duration::from_secs(5);
/// The longest time that a put takes if it starts during disk faults.
const PUT_DURATION_MAX: Duration = Duration::from_secs(15);
/// Polling interval while waiting for a node to leave.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// An injectable fault. The last `Duration` is the time until recovery (for a crash, the restart).
#[derive(Clone, Debug)]
pub enum Fault {
    Crash(HostId, Duration),
    CrashMany(Vec<HostId>, Duration),
    CrashLeader(Duration),
    CrashAll(Duration),
    CrashIntroducer(HostId, Duration),
    Pause(HostId, Duration),
    PauseLeader(Duration),
    /// A pause that ends in a crash and a restart.
    Freeze(HostId, Duration),
    /// These nodes can only reach each other.
    Partition(Vec<HostId>, Duration),
    IsolateLeader(Duration),
    /// Drops all packets from the first node to the second.
    OneWayPartition(HostId, HostId, Duration),
    /// The node can send, but receives nothing.
    DropInbound(HostId, Duration),
    /// The node's firewall drops new TCP connections. Established ones survive.
    Firewall(HostId, Duration),
    /// TCP fails between these nodes, while datagrams still pass.
    BlockTcp(HostId, HostId, Duration),
    /// Packet loss in percent.
    PacketLoss(u64, Duration),
    /// Delays some datagrams by up to the first duration.
    PacketDelay(Duration, Duration),
    /// A crash, after which the node restarts on an empty disk.
    WipeDisk(HostId, Duration),
    /// A graceful shutdown, followed by a restart.
    Shutdown(HostId, Duration),
    /// The host is behind a 1 Mbit/s link.
    SlowLink(HostId, Duration),
    /// `leave`, followed by a restart.
    Leave(HostId, Duration),
    /// Corrupts this many replicas.
    CorruptReplicas(HostId, u64),
    /// A crash that loses this many replicas which the disk had reported as synced.
    LostSync(HostId, u64, Duration),
    /// This percentage of replica writes fail. 100 means that the disk is full.
    DiskFull(HostId, u64, Duration),
    /// Disk writes never complete.
    DiskHang(HostId, Duration),
    LeaderDiskHang(Duration),
    /// Each disk write takes this much longer.
    SlowDisk(HostId, Duration, Duration),
    /// Wipes the disks of a majority of the voters, after which an operator runs `rebuild`.
    LoseMajority,
}

fn random_seconds(rng: &mut Rng, low: u64, high: u64) -> Duration {
    rng.duration_between(Duration::from_secs(low), Duration::from_secs(high))
}

fn choose_hosts(rng: &mut Rng, nodes: usize, count: u64) -> Vec<HostId> {
    let mut chosen = BTreeSet::new();
    while (chosen.len() as u64) < count.min(nodes as u64) {
        chosen.insert(rng.below(nodes as u64) as HostId);
    }
    chosen.into_iter().collect()
}

impl Fault {
    /// Generates a seed's fault schedule. Each seed uses a random subset of the fault kinds (swarm
    /// testing).
    pub fn generate(rng: &mut Rng, nodes: usize, introducers: usize) -> Vec<(Duration, Fault)> {
        let mut kinds: Vec<u64> = (0..26).filter(|_| rng.chance(50)).collect();
        if kinds.is_empty() {
            kinds = vec![0, 3, 6];
        }
        let mut faults = Vec::new();
        for _ in 0..5 + rng.below(6) {
            let kind = kinds[rng.below(kinds.len() as u64) as usize];
            let at = rng.duration_between(OPERATIONS_FROM + Duration::from_secs(2), HEAL_AT);
            faults.push((at, Fault::of_kind(kind, rng, nodes, introducers)));
        }
        if rng.chance(10) {
            faults.push((random_seconds(rng, 12, 25), Fault::LoseMajority));
        }
        faults.sort_by_key(|(at, _)| *at);
        faults
    }

    fn of_kind(kind: u64, rng: &mut Rng, nodes: usize, introducers: usize) -> Fault {
        let host = rng.below(nodes as u64) as HostId;
        let other = (host + 1 + rng.below(nodes as u64 - 1) as usize) % nodes;
        match kind {
            0 => Fault::Crash(host, random_seconds(rng, 0, 12)),
            1 => {
                let count = 1 + rng.below(3);
                Fault::CrashMany(choose_hosts(rng, nodes, count), random_seconds(rng, 6, 12))
            }
            2 => Fault::CrashLeader(random_seconds(rng, 0, 10)),
            3 => Fault::Pause(
                host,
                rng.duration_between(Duration::from_millis(50), Duration::from_secs(1)),
            ),
            4 => Fault::Pause(host, random_seconds(rng, 1, 10)),
            5 => Fault::PauseLeader(random_seconds(rng, 0, 8)),
            6 => {
                let count = 1 + rng.below(nodes as u64 / 2);
                Fault::Partition(choose_hosts(rng, nodes, count), random_seconds(rng, 1, 12))
            }
            7 => Fault::IsolateLeader(random_seconds(rng, 1, 10)),
            8 => Fault::OneWayPartition(host, other, random_seconds(rng, 1, 10)),
            9 => Fault::PacketLoss(3 + rng.below(28), random_seconds(rng, 2, 10)),
            10 => {
                let duration = random_seconds(rng, 2, 10);
                let extra_delay =
                    rng.duration_between(Duration::from_millis(20), Duration::from_millis(250));
                Fault::PacketDelay(extra_delay, duration)
            }
            11 => Fault::WipeDisk(host, random_seconds(rng, 0, 6)),
            12 => Fault::Leave(host, random_seconds(rng, 2, 30)),
            13 => Fault::CrashIntroducer(
                nodes + rng.below(introducers as u64) as usize,
                random_seconds(rng, 0, 8),
            ),
            14 => Fault::DropInbound(host, random_seconds(rng, 3, 10)),
            16 => Fault::CorruptReplicas(host, 1 + rng.below(20)),
            18 => Fault::LostSync(host, 1 + rng.below(20), random_seconds(rng, 0, 8)),
            17 => {
                let percent = [100, 30 + rng.below(70)][rng.below(2) as usize];
                Fault::DiskFull(host, percent, random_seconds(rng, 1, 15))
            }
            19 => Fault::DiskHang(host, random_seconds(rng, 1, 20)),
            20 => Fault::LeaderDiskHang(random_seconds(rng, 1, 20)),
            21 => {
                let delay =
                    rng.duration_between(Duration::from_millis(20), Duration::from_millis(1500));
                Fault::SlowDisk(host, delay, random_seconds(rng, 2, 20))
            }
            22 => Fault::Firewall(host, random_seconds(rng, 5, 20)),
            23 => Fault::BlockTcp(host, other, random_seconds(rng, 5, 20)),
            24 => Fault::Shutdown(host, random_seconds(rng, 0, 12)),
            25 => Fault::SlowLink(host, random_seconds(rng, 2, 30)),
            15 if rng.chance(20) => Fault::CrashAll(random_seconds(rng, 0, 3)),
            _ => Fault::Freeze(host, random_seconds(rng, 4, 12)),
        }
    }
}

impl Sim {
    /// Injects a fault, unless the guarantees do not cover it in the current state.
    pub fn inject(&mut self, fault: Fault) {
        if self.now >= Time(0) + HEAL_AT {
            return;
        }
        self.trace.cluster_event(self.now, "fault", || format!("{fault:?}"));
        self.checker.fault_count += 1;
        match fault {
            Fault::Crash(id, duration) => self.crash_for(id, duration),
            Fault::CrashIntroducer(id, duration) => self.crash_introducer_for(id, duration),
            Fault::CrashMany(ids, duration) => {
                ids.into_iter().for_each(|id| self.crash_for(id, duration))
            }
            Fault::CrashLeader(duration) => self.with_leader(|sim, id| sim.crash_for(id, duration)),
            Fault::Pause(id, duration) => self.pause_for(id, duration),
            Fault::PauseLeader(duration) => self.with_leader(|sim, id| sim.pause_for(id, duration)),
            Fault::Freeze(id, duration) => self.freeze_for(id, duration),
            Fault::Partition(ids, duration) => self.isolate_for(&ids, duration),
            Fault::IsolateLeader(duration) => {
                self.with_leader(|sim, id| sim.isolate_for(&[id], duration))
            }
            Fault::OneWayPartition(from, to, duration) => {
                self.block_for(vec![(from, to)], duration);
            }
            Fault::DropInbound(id, duration) => {
                let others = (0..self.hosts.len()).filter(|other| *other != id);
                let links = others.map(|other| (other, id)).collect();
                self.block_for(links, duration);
            }
            Fault::Firewall(id, duration) => {
                let others = (0..self.hosts.len()).filter(|other| *other != id);
                let links = others.map(|other| (other, id)).collect();
                self.disable_links_for(links, duration, Network::set_filtered);
            }
            Fault::BlockTcp(a, b, duration) => {
                self.disable_links_for(vec![(a, b), (b, a)], duration, Network::set_filtered);
                self.break_connections(a, b);
            }
            Fault::PacketLoss(percent, duration) => {
                self.network.conditions.loss = percent;
                self.restore_conditions_after(duration);
            }
            Fault::PacketDelay(extra_delay, duration) => {
                self.network.conditions.extra_delay_percent = 30;
                self.network.conditions.extra_delay_max = extra_delay;
                self.restore_conditions_after(duration);
            }
            Fault::Shutdown(id, duration) => self.shut_down(id, duration),
            Fault::SlowLink(id, duration) => {
                self.network.slow[id] = true;
                self.network.slow_until = self.network.slow_until.max(self.now + duration);
                self.after(duration, move |sim| sim.network.slow[id] = false);
            }
            Fault::WipeDisk(id, duration) => self.try_wipe_disk(id, duration),
            Fault::Leave(id, duration) => self.try_leave(id, duration),
            Fault::CorruptReplicas(id, count) => self.corrupt_replicas(id, count),
            Fault::LostSync(id, count, duration) => {
                self.crash_for(id, duration);
                self.lose_synced_replicas(id, count);
            }
            Fault::DiskFull(id, percent, duration) => self.fill_disk(id, percent, duration),
            Fault::DiskHang(id, duration) => self.hang_disk(id, duration),
            Fault::LeaderDiskHang(duration) => {
                self.with_leader(|sim, id| sim.hang_disk(id, duration))
            }
            Fault::SlowDisk(id, delay, duration) => self.slow_disk(id, delay, duration),
            Fault::LoseMajority => self.lose_majority(),
            Fault::CrashAll(duration) => {
                (0..self.node_count).for_each(|id| self.crash_for(id, duration))
            }
        }
    }

    /// The leader of the highest term, if any.
    pub fn leader(&self) -> Option<HostId> {
        let leader_term = |id: &HostId| {
            let node = &self.hosts[*id].process()?.node;
            (node.raft().role() == Role::Leader).then(|| (node.raft().term(), *id))
        };
        self.active_nodes().iter().filter_map(leader_term).max().map(|(_, id)| id)
    }

    fn with_leader(&mut self, fault: impl FnOnce(&mut Sim, HostId)) {
        if let Some(id) = self.leader() {
            fault(self, id);
        }
    }

    fn restore_conditions_after(&mut self, duration: Duration) {
        self.checker.on_conditions_change(self.now, false);
        self.after(duration, |sim| {
            sim.network.conditions = sim.network.baseline;
            sim.checker.on_conditions_change(sim.now, true);
        });
    }

    fn crash_introducer_for(&mut self, id: HostId, duration: Duration) {
        // A new node discovers the cluster only through an introducer or a member. It would
        // bootstrap a second cluster if all of them were down.
        let mut nodes = self.hosts[..self.node_count].iter();
        if nodes.all(|host| host.disk.identity.cluster.is_some()) {
            self.crash_for(id, duration);
        }
    }

    fn freeze_for(&mut self, id: HostId, duration: Duration) {
        self.expect_detection(id, DETECTION_MAX);
        self.checker.on_pause(self.now, id, duration);
        self.pause(id, Time::MAX);
        let boot = self.boot_id(id);
        self.after(duration, move |sim| {
            if sim.boot_id(id) == boot && sim.hosts[id].is_paused() {
                sim.crash(id, "frozen crash");
                sim.start(id);
            }
        });
    }

    /// Kills the process, and restarts it after `duration`.
    pub fn crash_for(&mut self, id: HostId, duration: Duration) {
        if !self.hosts[id].is_running() {
            return;
        }
        if id < self.node_count {
            self.expect_detection(id, CRASH_DETECTION_MAX);
        }
        self.crash(id, "crash");
        self.after(duration, move |sim| sim.start(id));
    }

    fn pause_for(&mut self, id: HostId, duration: Duration) {
        if !self.hosts[id].is_active() {
            return;
        }
        self.checker.on_pause(self.now, id, duration);
        let boot = self.boot_id(id);
        self.pause(id, self.now + duration);
        self.after(duration, move |sim| {
            if sim.boot_id(id) == boot {
                sim.resume(id);
                sim.checker.on_resume(sim.now, id);
            }
        });
    }

    /// Blocks all links between `ids` and the other hosts.
    fn isolate_for(&mut self, ids: &[HostId], duration: Duration) {
        let inside: BTreeSet<HostId> = ids.iter().copied().collect();
        let mut links = Vec::new();
        for id in &inside {
            for other in (0..self.hosts.len()).filter(|other| !inside.contains(other)) {
                links.push((*id, other));
                links.push((other, *id));
            }
        }
        self.block_for(links, duration);
    }

    fn block_for(&mut self, links: Vec<(HostId, HostId)>, duration: Duration) {
        self.disable_links_for(links, duration, Network::set_blocked);
    }

    /// Applies `set` to each link, and reverts it after `duration`.
    fn disable_links_for(
        &mut self,
        links: Vec<(HostId, HostId)>,
        duration: Duration,
        set: fn(&mut Network, HostId, HostId, bool),
    ) {
        for (from, to) in &links {
            set(&mut self.network, *from, *to, true);
        }
        self.checker.on_connectivity_change(self.now, false);
        let cut = self.checker.on_partition_start(self.now, &links);
        self.after(duration, move |sim| {
            for (from, to) in &links {
                set(&mut sim.network, *from, *to, false);
            }
            sim.checker.on_partition_end(sim.now, cut);
            sim.checker.on_connectivity_change(sim.now, sim.network.is_fully_connected());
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
        let since = self.now - PUT_DURATION_MAX;
        let mut others = (0..self.storage_count()).filter(|other| *other != id);
        if !others
            .any(|other| self.is_disk_healthy(other, since) && !self.checker.has_hung(other, since))
        {
            return false;
        }
        let own = self.hosts[id].disk.storage;
        let survives = |storage: &StorageId| {
            let mut hosts = self.hosts.iter();
            *storage != own && hosts.any(|host| host.disk.storage == *storage)
        };
        let from = self.now - SETTLE_TIME;
        let is_reachable = |voter: &&ServerId| {
            let mut hosts = (0..self.node_count).filter(|host| *host != id);
            hosts.any(|host| {
                self.hosts[host].disk.storage == voter.storage
                    && self.hosts[host].is_active()
                    && !self.checker.was_disrupted(host, from)
                    && !self.checker.was_partitioned(host, from, self.now)
            })
        };
        let has_majority = |voters: &[ServerId]| {
            let surviving = voters.iter().filter(|voter| survives(&voter.storage));
            let is_voter = voters.iter().any(|voter| voter.storage == own);
            let may_be_promoted = voters.len() == 1 && self.storage_count() > 2 && !is_voter;
            surviving.count() * 2 > voters.len()
                && !may_be_promoted
                && (!is_voter || voters.iter().filter(is_reachable).count() >= 2)
        };
        // Stopped nodes count too: their logs may hold the latest voter configuration.
        (0..self.node_count).all(|id| {
            let host = &self.hosts[id];
            let on_disk = host.disk.voters();
            let in_memory = host.process().map(|process| process.node.raft().voters());
            on_disk.is_none_or(has_majority) && in_memory.is_none_or(has_majority)
        }) && self.files_survive(&[id])
    }

    /// Whether all voters are running and no node or link has failed recently. Ignores disk faults.
    pub fn is_settled(&self) -> bool {
        let active = self.active_nodes();
        let is_running = |voter: &ServerId| {
            let mut active = active.iter();
            active.any(|id| self.hosts[*id].disk.storage == voter.storage)
        };
        let processes = (0..self.node_count).filter_map(|id| self.hosts[id].process());
        let mut voters = processes.flat_map(|process| process.node.raft().voters());
        !active.is_empty()
            && voters.all(is_running)
            && self.checker.is_stable_since(self.now - SETTLE_TIME)
    }

    /// Whether every file that must exist has an intact replica on a node outside `lost`.
    pub fn files_survive(&self, lost: &[HostId]) -> bool {
        let exists_elsewhere = |blob, digest| {
            let mut others = (0..self.node_count).filter(|id| !lost.contains(id));
            others.any(|other| self.hosts[other].disk.has_intact_replica(blob, digest))
        };
        self.clients.histories.iter().all(|(_, history)| {
            history.puts.iter().filter(|put| history.must_exist(put)).all(|put| match put.outcome {
                PutOutcome::Acknowledged(_, _, blob) => exists_elsewhere(blob, put.digest),
                _ => true,
            })
        })
    }

    fn try_wipe_disk(&mut self, id: HostId, duration: Duration) {
        if !self.may_lose_disk(id) || self.checker.lost_disks >= self.lost_disks_max() {
            return self.skip_fault();
        }
        self.checker.lost_disks += 1;
        self.count("disks wiped");
        if !self.is_settled() {
            self.count("disks wiped during other faults");
        }
        self.wipe_disk(id, duration);
    }

    /// Records in the trace that a fault was skipped.
    pub fn skip_fault(&mut self) {
        let text = || "skipped: not covered by the guarantees".into();
        self.trace.cluster_event(self.now, "fault", text);
    }

    /// Crashes the node, and restarts it later on an empty disk.
    pub fn wipe_disk(&mut self, id: HostId, duration: Duration) {
        self.checker.replicas_lost_at.push(self.now);
        self.record_replica_loss(id, &self.hosts[id].disk.blob_ids());
        self.expect_detection(id, CRASH_DETECTION_MAX);
        self.crash(id, "crash");
        self.after(duration, move |sim| sim.start_wiped(id));
        self.hosts[id].disk.wipe(&mut self.streams.devices);
        self.trace.host_event(self.now, id, "wipe", String::new);
    }

    /// Starts a wiped node once another node is running. On its own it would bootstrap a new
    /// cluster.
    fn start_wiped(&mut self, id: HostId) {
        let others = self.active_nodes();
        if others.iter().any(|other| *other != id) {
            self.start(id);
        } else {
            self.after(Duration::from_secs(1), move |sim| sim.start_wiped(id));
        }
    }

    /// Maximum number of wipes and departures per seed: a minority of the voters.
    fn lost_disks_max(&self) -> u64 {
        if self.storage_count() >= 7 { 2 } else { 1 }
    }

    fn try_leave(&mut self, id: HostId, duration: Duration) {
        if !self.hosts[id].is_active()
            || !self.is_settled()
            || !self.may_lose_disk(id)
            || self.checker.lost_disks >= self.lost_disks_max()
        {
            return self.skip_fault();
        }
        self.checker.lost_disks += 1;
        self.checker.on_leave_start(self.now, id);
        self.send_request(id, NodeRequest::Leave, |_, _| ());
        let boot = self.boot_id(id);
        self.after(duration, move |sim| sim.start_after_leave(id, boot));
    }

    /// Restarts a leaving node once it has handed off its replicas and exited.
    fn start_after_leave(&mut self, id: HostId, boot: BootId) {
        if !self.hosts[id].is_running() {
            self.start(id);
        } else if self.boot_id(id) == boot {
            self.after(POLL_INTERVAL, move |sim| sim.start_after_leave(id, boot));
        }
    }

    /// Heals the network, resumes paused processes and restarts stopped ones.
    pub fn heal(&mut self) {
        self.trace.cluster_event(self.now, "heal", String::new);
        self.network.heal();
        self.checker.on_heal(self.now);
        self.checker.on_connectivity_change(self.now, true);
        self.checker.on_conditions_change(self.now, true);
        for id in 0..self.hosts.len() {
            if id < self.node_count && self.hosts[id].is_paused() {
                self.checker.on_resume(self.now, id);
            }
            self.resume(id);
            self.start(id);
        }
    }
}
