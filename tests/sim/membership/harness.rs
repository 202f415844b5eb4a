//! A deterministic harness that runs the production membership state machines in virtual time,
//! without the rest of a node.
//!
//! This module controls the process lifecycle (start, crash, silence, pause, partition) and records
//! the outputs. `network` models datagrams and connections. The tests state what must hold, and the
//! `sim` test target simulates the whole system.

mod network;
mod observers;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use dlc_membership::{Introducer, Membership, Output};
use dlc_messages::membership::JoinRefusal;
use dlc_transport::secure::{DatagramSessions, Key, Keyring};
use dlc_types::{
    ClusterId, Identity, Incarnation, Member, MemberState, NodeId, Rng, StorageId, Time, WallTime,
    ring_position,
};

use self::network::NetworkEvent;
pub use self::observers::ViewChange;

pub const fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

pub fn secs(count: u64) -> Duration {
    Duration::from_secs(count)
}

pub fn node_id(text: &str) -> NodeId {
    NodeId::new(text).expect("valid name")
}

/// The identity of a new data directory.
pub fn new_identity(node: &str, storage: StorageId) -> Identity {
    Identity {
        node: node_id(node),
        storage,
        incarnation: Incarnation(1),
        cluster: None,
        members: Vec::new(),
        is_worker: false,
    }
}

/// Two members have a control connection once they have been in each other's view for this long.
const CONNECTED_AFTER: Duration = Duration::from_millis(100);
/// A dying process closes its sockets one after another, which takes at most this long.
const EXIT_TIME_MAX: Duration = Duration::from_millis(10);

/// Determines what happens to packets sent to a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProcessState {
    Running,
    /// The process has exited, and its host refuses connections.
    Crashed,
    /// Packets are dropped without any response.
    Silent,
}

pub struct Process {
    pub membership: Membership,
    pub state: ProcessState,
    pub paused_until: Time,
    /// The time until which the listener of a crashed process stays open and resets connections.
    exiting_until: Time,
    /// All outputs except datagrams, requests and view changes.
    pub outputs: Vec<Output>,
    /// The members in the process's last view, and when each appeared.
    view: BTreeMap<NodeId, Time>,
    sessions: DatagramSessions,
    boot: u64,
    persisted: Identity,
    timer: Option<Time>,
}

pub struct IntroducerProcess {
    pub state_machine: Introducer,
    pub up: bool,
    sessions: DatagramSessions,
}

/// Whether to print the outputs of all processes, except view changes and datagrams without
/// updates.
pub struct Trace(pub bool);

impl Trace {
    fn record(&self, now: Time, by: SocketAddr, event: &impl std::fmt::Debug) {
        if self.0 {
            let text = format!("{event:?}");
            if !text.contains("updates: []") && text != "ViewChanged" {
                println!("{now} {by} {text}");
            }
        }
    }
}

fn new_sessions(process: u64) -> DatagramSessions {
    let keyring = Keyring::new(Path::new("test"), vec![Key::new([1; 32])]);
    let mut seed = [0; 32];
    seed[..8].copy_from_slice(&process.to_le_bytes());
    DatagramSessions::new(keyring, seed)
}

pub struct Cluster {
    pub now: Time,
    pub nodes: BTreeMap<SocketAddr, Process>,
    pub introducers: BTreeMap<SocketAddr, IntroducerProcess>,
    /// Minimum and maximum one-way packet delay.
    pub delay: (Duration, Duration),
    /// Percentage of lost packets, for both UDP and TCP.
    pub loss: u64,
    /// Percentage of datagrams that arrive twice.
    pub duplicates: u64,
    /// Whether TCP probes between members can succeed. Joins and full state exchanges always can.
    pub probes_connect: bool,
    /// Blocked links, each in one direction.
    pub blocked_links: BTreeSet<(SocketAddr, SocketAddr)>,
    /// View changes since a test last cleared this list.
    pub view_changes: Vec<ViewChange>,
    /// Total UDP payload that the nodes have sent while `metered` was set.
    pub bytes_sent: u64,
    /// Whether to encode and encrypt each datagram, to count and check its size.
    pub metered: bool,
    pub trace: Trace,
    /// The pending events, ordered by time, then by scheduling order.
    queue: BTreeMap<(Time, u64), Box<NetworkEvent>>,
    sequence: u64,
    rng: Rng,
    seed: u64,
    steps: u64,
    /// Number of events at the current instant. Detects a state machine whose timer stays due.
    events_at_now: (Time, u64),
}

impl Cluster {
    pub fn new(seed: u64) -> Cluster {
        Cluster {
            now: Time(0),
            nodes: BTreeMap::new(),
            introducers: BTreeMap::new(),
            delay: (millis(0), millis(2)),
            loss: 0,
            duplicates: 0,
            probes_connect: true,
            blocked_links: BTreeSet::new(),
            view_changes: Vec::new(),
            bytes_sent: 0,
            metered: true,
            trace: Trace(false),
            queue: BTreeMap::new(),
            sequence: 0,
            rng: Rng::new(seed ^ 0x6e65_7477),
            seed,
            steps: 0,
            events_at_now: (Time(0), 0),
        }
    }

    /// A cluster of one introducer and `count` members.
    pub fn formed(seed: u64, count: usize) -> Cluster {
        let mut cluster = Cluster::new(seed);
        cluster.form(count);
        cluster
    }

    /// Starts one introducer and `count` nodes, and runs until all are members.
    pub fn form(&mut self, count: usize) {
        self.start_introducer(0);
        for index in 0..count {
            self.start_node(index);
        }
        let limit = secs(30) + millis(50) * count as u32;
        self.run_until(limit, |cluster| cluster.has_converged(count));
        self.run(secs(2));
        assert!(self.has_converged(count), "the cluster did not form");
        self.view_changes.clear();
    }

    pub fn addr(index: usize) -> SocketAddr {
        SocketAddr::from(([10, 0, (index / 250) as u8, (index % 250) as u8], 7000))
    }

    /// Returns the address of introducer `index`, which runs on the machine of node `index`.
    pub fn introducer_addr(index: usize) -> SocketAddr {
        SocketAddr::new(Self::addr(index).ip(), 6000)
    }

    /// Starts an introducer with empty state, replacing any previous one at that address.
    pub fn start_introducer(&mut self, index: usize) {
        let state_machine = Introducer::new(self.seed, self.now);
        let introducer = IntroducerProcess {
            state_machine,
            up: true,
            sessions: new_sessions(self.now.0 + index as u64),
        };
        self.introducers.insert(Self::introducer_addr(index), introducer);
    }

    pub fn stop_introducer(&mut self, index: usize) {
        let introducer = self.introducers.get_mut(&Self::introducer_addr(index));
        introducer.expect("introducer exists").up = false;
    }

    /// Starts node `n{index}` with a new data directory. It joins immediately.
    pub fn start_node(&mut self, index: usize) -> SocketAddr {
        let storage = StorageId(u128::from(self.seed) << 64 | (index as u128 + 1) << 8);
        self.start_named(index, &format!("n{index}"), storage)
    }

    pub fn start_named(&mut self, index: usize, node: &str, storage: StorageId) -> SocketAddr {
        self.boot(new_identity(node, storage), Self::addr(index))
    }

    /// Starts a node on a data directory with this identity.
    pub fn boot(&mut self, identity: Identity, addr: SocketAddr) -> SocketAddr {
        self.trace.record(self.now, addr, &identity);
        let boot = self.nodes.get(&addr).map_or(0, |old| old.boot + 1);
        let seed = self.rng.next_u64();
        let introducers = self.introducers.keys().copied().collect();
        let wall = WallTime(1_700_000_000_000 + self.now.0 / 1_000_000);
        let mut membership = Membership::new(identity.clone(), addr, seed, self.now, wall);
        membership.set_introducers(introducers, true);
        membership.handle_join(self.now, false);
        let process = Process {
            membership,
            state: ProcessState::Running,
            paused_until: Time(0),
            exiting_until: Time(0),
            boot,
            outputs: Vec::new(),
            view: BTreeMap::new(),
            sessions: new_sessions(seed),
            persisted: identity,
            timer: None,
        };
        self.nodes.insert(addr, process);
        self.drain_outputs(addr);
        addr
    }

    /// Restarts a node, on an empty disk if `wiped`.
    pub fn restart(&mut self, addr: SocketAddr, wiped: bool) {
        self.restart_at(addr, addr, wiped);
    }

    /// Restarts the node from address `old` at address `new`, on an empty disk if `wiped`.
    pub fn restart_at(&mut self, old: SocketAddr, new: SocketAddr, wiped: bool) {
        let process = &self.nodes[&old];
        let mut identity = process.persisted.clone();
        identity.members = process.membership.member_addrs();
        identity.incarnation.0 += 1;
        if wiped {
            identity = new_identity(identity.node.as_str(), StorageId(identity.storage.0 + 1));
        }
        self.boot(identity, new);
    }

    /// Moves the running node at `old` to the address `new`.
    pub fn change_address(&mut self, old: SocketAddr, new: SocketAddr) {
        let mut process = self.nodes.remove(&old).expect("node exists");
        process.timer = None;
        process.membership.handle_address_change(self.now, new);
        self.nodes.insert(new, process);
        self.drain_outputs(new);
    }

    pub fn silence(&mut self, addr: SocketAddr) {
        self.trace.record(self.now, addr, &ProcessState::Silent);
        self.node(addr).state = ProcessState::Silent;
    }

    /// Kills the process. Connected members see the connection close. The others notice when their
    /// first connection attempt is refused.
    pub fn crash(&mut self, addr: SocketAddr) {
        self.trace.record(self.now, addr, &ProcessState::Crashed);
        self.node(addr).state = ProcessState::Crashed;
        let exit_time = self.rng.duration_between(Duration::ZERO, EXIT_TIME_MAX);
        self.node(addr).exiting_until = self.now + exit_time;
        let node = self.nodes[&addr].membership.me().node.clone();
        let others: Vec<SocketAddr> = self.nodes.keys().copied().collect();
        for to in others {
            let since = self.nodes[&to].view.get(&node).copied();
            let age = self.now.since(since.unwrap_or(self.now));
            if !self.blocked_links.contains(&(addr, to)) {
                let node = node.clone();
                let delay = millis(1).max(CONNECTED_AFTER.saturating_sub(age));
                self.schedule_after(delay, NetworkEvent::Closed { to, node });
            }
        }
    }

    /// Ends the process as SIGTERM does.
    pub fn stop(&mut self, addr: SocketAddr) {
        self.node(addr).membership.handle_stop();
        self.drain_outputs(addr);
        self.run(millis(2));
        self.crash(addr);
    }

    pub fn pause(&mut self, addr: SocketAddr, duration: Duration) {
        let until = self.now + duration;
        self.trace.record(self.now, addr, &("paused until", until));
        self.node(addr).paused_until = until;
    }

    pub fn leave(&mut self, addr: SocketAddr) {
        let now = self.now;
        self.node(addr).membership.handle_leave(now);
        self.drain_outputs(addr);
    }

    /// Blocks every link between the two groups, in both directions.
    pub fn partition(&mut self, left: &[SocketAddr], right: &[SocketAddr]) {
        for a in left {
            for b in right {
                self.blocked_links.insert((*a, *b));
                self.blocked_links.insert((*b, *a));
            }
        }
    }

    /// Resumes a silent node where it stopped.
    pub fn resume(&mut self, addr: SocketAddr) {
        let now = self.now;
        let process = self.node(addr);
        process.state = ProcessState::Running;
        process.paused_until = now;
        process.timer = None;
        self.drain_outputs(addr);
    }

    pub fn node(&mut self, addr: SocketAddr) -> &mut Process {
        self.nodes.get_mut(&addr).expect("node exists")
    }

    pub fn membership(&self, addr: SocketAddr) -> &Membership {
        &self.nodes[&addr].membership
    }

    /// Addresses of the running nodes.
    pub fn running(&self) -> Vec<SocketAddr> {
        let running = self.nodes.iter().filter(|(_, p)| p.state == ProcessState::Running);
        running.map(|(addr, _)| *addr).collect()
    }

    /// Addresses of all nodes that ever ran, in ring order.
    pub fn in_ring_order(&self) -> Vec<SocketAddr> {
        let position = |(addr, process): (&SocketAddr, &Process)| {
            let node = &process.membership.me().node;
            (ring_position(node.as_str()), *addr)
        };
        let mut order: Vec<(u64, SocketAddr)> = self.nodes.iter().map(position).collect();
        order.sort();
        order.into_iter().map(|(_, addr)| addr).collect()
    }

    /// Whether exactly `count` nodes are members, and each of them sees all of them alive.
    pub fn has_converged(&self, count: usize) -> bool {
        let running = |p: &&Process| p.state == ProcessState::Running && p.membership.is_member();
        let mut members = self.nodes.values().filter(running);
        let Some(first) = members.next() else {
            return count == 0;
        };
        let view = &first.membership.view().members;
        let alive = |member: &Member| member.state == MemberState::Alive;
        view.len() == count
            && view.values().all(alive)
            && members.clone().count() + 1 == count
            && members.all(|p| p.membership.view().members == *view)
            && self
                .nodes
                .values()
                .filter(running)
                .all(|p| view.get(&p.membership.me().node) == Some(p.membership.me()))
    }

    /// Whether node `addr` has emitted an output that matches `predicate`.
    pub fn has_emitted(&self, addr: SocketAddr, predicate: impl Fn(&Output) -> bool) -> bool {
        self.nodes[&addr].outputs.iter().any(predicate)
    }

    /// Why the process at `addr` was refused or evicted, if it was.
    pub fn refusal(&self, addr: SocketAddr) -> Option<&JoinRefusal> {
        let mut outputs = self.nodes[&addr].outputs.iter().rev();
        outputs.find_map(|output| match output {
            Output::JoinRefused { reason } | Output::Evicted { reason } => Some(reason),
            _ => None,
        })
    }

    /// The id of the cluster that the nodes belong to.
    pub fn id(&self) -> Option<ClusterId> {
        self.nodes.values().find_map(|process| process.membership.cluster())
    }

    pub fn run(&mut self, duration: Duration) {
        let end = self.now + duration;
        while self.step(end) {}
        self.now = end;
    }

    /// Runs until `done` is true. Returns false if that takes longer than `duration`.
    pub fn run_until(&mut self, duration: Duration, done: impl Fn(&Cluster) -> bool) -> bool {
        let end = self.now + duration;
        while !done(self) {
            let slice_end = self.now + millis(10);
            if slice_end > end {
                return false;
            }
            while self.step(slice_end) {}
            self.now = slice_end;
        }
        true
    }
}
