//! Simulated hosts, the lifecycle of their processes, and the driver of the node thread.
//!
//! The driver mirrors the threads of a real node. The ping thread owns `Membership`, the node
//! thread owns `Node`, and FIFO channels with a short delay connect them. Pending membership views
//! are coalesced, so only the latest is delivered. `network`, `connections` and `devices` perform
//! the I/O that the state machines request.

mod ping;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use dlc_membership::{ExchangeError, ExchangeId, Introducer, Membership};
use dlc_node::Node;
use dlc_node::io::{NodeEvent, Output, RequestToken, Start};
use dlc_protocol::client::{NodeRequest, Reply, Request};
use dlc_protocol::membership::{MembershipReply, MembershipRequest};
use dlc_protocol::scheduler::AssignmentId;
use dlc_protocol::types::{
    ClusterId, Condition, Digest, Identity, NodeId, Rng, Server, Time, View, WallTime,
};
use dlc_transport::secure::{Key, Keyring, Sessions};

use crate::bad_disks::Health;
use crate::clock::Clock;
use crate::cluster::{Action, Life, Sim};
use crate::connections::Peer;
use crate::disk;
use crate::disk::Disk;
use crate::network::HostId;

/// Number of events that the kernel buffers for a paused process. Further datagrams are dropped.
const DEFERRED_MAX: usize = 2000;

/// Receives a node's reply, or `None` if the connection broke.
pub type ReplyHandler = Box<dyn FnOnce(&mut Sim, Option<Reply>)>;
pub type MembershipHandler = Box<dyn FnOnce(&mut Sim, MembershipReply)>;

/// Messages from other threads to the ping thread.
pub enum PingInput {
    Join {
        is_new: bool,
    },
    /// The node has persisted the id of the first cluster that it joined.
    Entered(ClusterId),
    Leave,
    Condition(Condition),
    /// An inbound request over TCP.
    Request(MembershipRequest, MembershipHandler),
    /// The result of an outbound request.
    Exchanged(ExchangeId, Result<MembershipReply, ExchangeError>),
    /// The control connection to a member closed.
    Closed(NodeId),
}

/// The FIFO channels within a node.
#[derive(Clone, Copy)]
pub enum Channel {
    PingToNode,
    NodeToPing,
    LogToNode,
}

/// A node process. Holds the state of all its threads.
pub struct Process {
    pub membership: Membership,
    pub node: Node,
    pub server: Server,
    /// A view in flight from the ping thread to the node thread.
    view_slot: Option<View>,
    /// The node thread's current view.
    pub view: View,
    /// The outbound control connections.
    pub peers: BTreeMap<Server, Peer>,
    /// Client requests awaiting a reply.
    pub requests: BTreeMap<RequestToken, ReplyHandler>,
    next_token: u64,
    /// The task that the infer thread is running.
    pub running: Option<AssignmentId>,
    pub networks: BTreeSet<(String, Digest)>,
    /// Number of fetches in progress.
    pub fetching: usize,
    ping_timer: Option<Time>,
    node_timer: Option<Time>,
    /// Arrival time of the last message on each [`Channel`].
    channels: [Time; 3],
    /// When the log thread will have finished its queued writes.
    pub log_free: Time,
    /// The identity to persist. `Disk::identity` is the durable one.
    pub identity: disk::Identity,
    /// Whether a write of the identity is in progress.
    pub is_saving: bool,
    /// Index of the last applied log entry that the invariant checker has seen.
    pub applied_seen: u64,
    /// Number of inputs that the node thread has handled.
    pub turns: u64,
}

impl Process {
    pub fn token(&mut self) -> RequestToken {
        self.next_token += 1;
        RequestToken(self.next_token)
    }
}

fn new_sessions(random: &mut Rng) -> Sessions {
    let keyring = Keyring::new(Path::new("simulated"), vec![Key::new([7; 32])]);
    Sessions::new(keyring, random.next_u64().to_le_bytes())
}

/// The process that runs on a host, if any.
pub enum Running {
    Nothing,
    Node(Box<Process>),
    Introducer(Box<Introducer>),
}

/// A simulated machine with one disk and at most one process.
pub struct Host {
    pub name: NodeId,
    pub addr: SocketAddr,
    pub disk: Disk,
    /// How many times a process has started on this host.
    pub life: u32,
    pub running: Running,
    /// The current process's encrypted datagram sessions.
    sessions: Sessions,
    /// The clock of the current process.
    pub clock: Clock,
    /// Start and end of the current pause.
    paused: Option<(Time, Time)>,
    /// Events deferred until the pause ends.
    deferred: VecDeque<Action>,
    pub health: Health,
    /// Inference latency, as a percentage of the fastest machine's.
    pub slowness: u64,
}

impl Host {
    pub fn new(name: NodeId, addr: SocketAddr, random: &mut Rng) -> Host {
        Host {
            name,
            addr,
            disk: Disk::new(random),
            life: 0,
            running: Running::Nothing,
            sessions: new_sessions(random),
            clock: Clock::start(Time(0), random),
            paused: None,
            deferred: VecDeque::new(),
            health: Health::default(),
            slowness: 100 + random.below(4) * 100,
        }
    }

    /// Whether a process exists, paused or not.
    pub fn is_running(&self) -> bool {
        !matches!(self.running, Running::Nothing)
    }

    pub fn is_paused(&self) -> bool {
        self.paused.is_some()
    }

    /// How much longer the process stays paused after `now`.
    pub fn silence(&self, now: Time) -> Duration {
        self.paused.map_or(Duration::ZERO, |(_, until)| until.since(now))
    }

    /// Whether a process exists and is not paused.
    pub fn is_active(&self) -> bool {
        self.is_running() && self.paused.is_none()
    }

    /// Buffers an event for a paused process. Timers are dropped, because [`Sim::replay_deferred`]
    /// rearms them.
    pub fn defer(&mut self, action: Action) {
        let is_timer = matches!(action, Action::WakePing | Action::WakeNode);
        let is_datagram = matches!(action, Action::Datagram(..));
        let is_lost = is_datagram && self.deferred.len() > DEFERRED_MAX;
        if !is_timer && !is_lost {
            self.deferred.push_back(action);
        }
    }

    pub fn next_deferred(&mut self) -> Option<Action> {
        self.deferred.pop_front()
    }

    /// The running process, if it is a node.
    pub fn process(&self) -> Option<&Process> {
        match &self.running {
            Running::Node(process) => Some(process),
            _ => None,
        }
    }

    pub fn process_mut(&mut self) -> Option<&mut Process> {
        match &mut self.running {
            Running::Node(process) => Some(process),
            _ => None,
        }
    }
}

impl Sim {
    /// Identifies the current boot of `host`.
    pub fn life(&self, host: HostId) -> Life {
        (host, self.hosts[host].life)
    }

    /// The nodes that are running and not paused.
    pub fn active_nodes(&self) -> Vec<HostId> {
        (0..self.nodes).filter(|id| self.hosts[*id].is_active()).collect()
    }

    /// Starts a node or introducer unless it is already running. A node then joins the cluster.
    pub fn start(&mut self, id: HostId) {
        let introducers = self.introducers();
        let (now, wall) = (self.now, Clock::wall(self.now));
        let host = &self.hosts[id];
        if host.is_running() {
            return;
        }
        // A node persists its new incarnation at startup. Only a new node needs free space for it.
        let is_new = host.disk.identity.cluster.is_none();
        let must_wait = now < self.hangs_until(id) || is_new && self.is_disk_full(id);
        if must_wait || self.would_found_second_cluster(id) {
            return self.after(Duration::from_secs(1), move |sim| sim.start(id));
        }
        let random = &mut self.streams.processes;
        let host = &mut self.hosts[id];
        host.life += 1;
        host.paused = None;
        host.deferred.clear();
        host.clock = Clock::start(now, random);
        host.sessions = new_sessions(random);
        let seed = random.next_u64();
        self.trace.note(now, id, "start", || format!("boot {}", self.hosts[id].life));
        let host = &mut self.hosts[id];
        if id >= self.nodes {
            let core = Introducer::new(seed, Time(0));
            host.running = Running::Introducer(Box::new(core));
            return;
        }
        self.start_node(id, seed, introducers, wall);
    }

    /// Whether starting `id` would bootstrap a second cluster, because it is new and all existing
    /// nodes are down. Operators are told to start an existing node first.
    fn would_found_second_cluster(&self, id: HostId) -> bool {
        let is_old = |host: &&Host| host.disk.identity.cluster.is_some();
        let is_member = |host: &Host| {
            host.is_active() && host.process().is_some_and(|it| it.membership.is_member())
        };
        let mut old = self.hosts[..self.nodes].iter().filter(is_old).peekable();
        let is_new = id < self.nodes && self.hosts[id].disk.identity.cluster.is_none();
        is_new && old.peek().is_some() && !old.any(is_member)
    }

    fn start_node(&mut self, id: HostId, seed: u64, introducers: Vec<SocketAddr>, wall: WallTime) {
        let (now, is_full) = (self.now, self.is_disk_full(id));
        let host = &mut self.hosts[id];
        let mut remembered = host.disk.identity.clone();
        remembered.incarnation.0 += 1;
        if !is_full {
            host.disk.identity = remembered.clone();
        }
        let server = Server { node: host.name.clone(), storage: host.disk.storage };
        let identity = Identity {
            node: host.name.clone(),
            storage: host.disk.storage,
            incarnation: remembered.incarnation,
            cluster: remembered.cluster,
            members: remembered.members.clone(),
        };
        let mut membership = Membership::new(identity, host.addr, seed, Time(0), wall);
        membership.set_introducers(introducers, true);
        let start = Start {
            me: server.clone(),
            wall,
            recovered: host.disk.recovered(),
            held: host.disk.held(),
            seed: seed ^ 1,
            snapshot_bytes: [600, 5_000, 40_000, usize::MAX / 2][seed as usize % 4],
            images: 2,
        };
        host.running = Running::Node(Box::new(Process {
            membership,
            node: Node::new(start, Time(0)),
            server,
            view_slot: None,
            view: View::default(),
            peers: BTreeMap::new(),
            requests: BTreeMap::new(),
            next_token: 0,
            running: None,
            networks: BTreeSet::new(),
            fetching: 0,
            ping_timer: None,
            node_timer: None,
            channels: [now; 3],
            log_free: now,
            identity: remembered,
            is_saving: false,
            applied_seen: 0,
            turns: 0,
        }));
        self.watchers.started(now, id);
        let life = self.life(id);
        self.scrub(life);
        self.check_disk_space(life, false);
        self.check_link(life, false);
        self.save_identity(life);
        self.submit(id, NodeRequest::Join { is_new: false }.into(), Box::new(|_, _| ()));
    }

    /// Kills the process. Unsynced writes may be lost, and its connections close.
    pub fn crash(&mut self, id: HostId, kind: &'static str) {
        if !self.hosts[id].is_running() {
            return;
        }
        self.trace.note(self.now, id, kind, String::new);
        let process = std::mem::replace(&mut self.hosts[id].running, Running::Nothing);
        let host = &mut self.hosts[id];
        host.paused = None;
        host.deferred.clear();
        host.disk.crash(&mut self.streams.devices);
        self.close_connections_of(id);
        if let Running::Node(process) = process {
            self.watchers.stopped(self.now, id);
            for (_, waiter) in process.requests {
                self.after(Duration::from_millis(1), |sim| waiter(sim, None));
            }
        }
    }

    /// Pauses the process like SIGSTOP: its kernel still accepts connections and buffers packets.
    pub fn pause(&mut self, id: HostId, until: Time) {
        if self.hosts[id].is_active() {
            self.trace.note(self.now, id, "pause", String::new);
            self.hosts[id].paused = Some((self.now, until));
        }
    }

    /// Resumes a paused process. The node thread notices the stall half of the time: a real one
    /// does if it was stopped while handling an input, but not if it was idle.
    pub fn resume(&mut self, id: HostId) {
        if let Some((since, _)) = self.hosts[id].paused.take() {
            self.trace.note(self.now, id, "resume", String::new);
            if id < self.nodes && self.streams.processes.chance(50) {
                self.handle_node(id, NodeEvent::Stalled(self.now.since(since)));
            }
            let life = self.life(id);
            self.catch_up(life);
        }
    }

    /// Returns the arrival time of a message sent now, preserving FIFO order on `channel`.
    fn arrival(&mut self, id: HostId, channel: Channel) -> Time {
        let at = self.now + self.hop_delay();
        let Some(process) = self.hosts[id].process_mut() else {
            return at;
        };
        let last = &mut process.channels[channel as usize];
        *last = at.max(*last + Duration::from_nanos(1));
        *last
    }

    /// Sends `input` to the node thread over `channel`.
    pub fn hop_to_node(&mut self, id: HostId, channel: Channel, input: NodeEvent) {
        let (at, life) = (self.arrival(id, channel), self.life(id));
        self.schedule(at, Some(life), Action::Node(Box::new(input)));
    }

    /// Sends `input` to the ping thread without any ordering guarantee.
    pub fn tell_ping(&mut self, life: Life, input: PingInput) {
        let at = self.now + self.hop_delay();
        self.schedule(at, Some(life), Action::Ping(Box::new(input)));
    }

    /// Sends a client's request to the node on `id`.
    pub fn submit(&mut self, id: HostId, request: Request, waiter: ReplyHandler) {
        let (delay, life) = (self.hop_delay(), self.life(id));
        self.after_in(delay, life, move |sim| {
            let Some(process) = sim.hosts[id].process_mut() else {
                return;
            };
            let token = process.token();
            process.requests.insert(token, waiter);
            sim.handle_node(id, NodeEvent::Request { token, request });
        });
    }

    /// Converts a deadline on the process's clock to the time of a new timer. Returns `None` if the
    /// pending timer fires first.
    fn next_timer(&self, id: HostId, due: Option<Time>, timer: Option<Time>) -> Option<Time> {
        let due = due.filter(|due| *due < Time::MAX)?;
        let at = self.hosts[id].clock.global(due).max(self.now + Duration::from_micros(50));
        timer.is_none_or(|timer| at < timer).then_some(at)
    }

    /// Updates the node's identity and starts persisting it.
    fn change_identity(&mut self, id: HostId, change: impl FnOnce(&mut disk::Identity)) {
        if let Some(process) = self.hosts[id].process_mut() {
            change(&mut process.identity);
            self.save_identity(self.life(id));
        }
    }

    pub fn wake_node(&mut self, id: HostId) {
        let (global, now) = (self.now, self.hosts[id].clock.local(self.now));
        let Some(process) = self.hosts[id].process_mut() else {
            return;
        };
        if process.node_timer.is_some_and(|at| at > global) {
            return;
        }
        process.node_timer = None;
        if process.node.poll_timeout().is_some_and(|at| at <= now) {
            process.node.handle(now, NodeEvent::Timeout);
        }
        self.drain_node(id);
    }

    /// Hands the latest view to the node thread.
    pub fn handle_view(&mut self, id: HostId) {
        let Some(process) = self.hosts[id].process_mut() else {
            return;
        };
        if let Some(view) = process.view_slot.take() {
            process.view = view.clone();
            self.handle_node(id, NodeEvent::View(view));
        }
    }

    pub fn handle_node(&mut self, id: HostId, input: NodeEvent) {
        self.trace.note(self.now, id, "in", || format!("{input:?}"));
        let now = self.hosts[id].clock.local(self.now);
        let Some(process) = self.hosts[id].process_mut() else {
            return;
        };
        process.node.handle(now, input);
        self.drain_node(id);
    }

    fn drain_node(&mut self, id: HostId) {
        while let Some(output) =
            self.hosts[id].process_mut().and_then(|process| process.node.poll_output())
        {
            self.handle_output(id, output);
        }
        self.watch_node(id);
        let Some(process) = self.hosts[id].process() else {
            return;
        };
        let due = process.node.poll_timeout();
        if let Some(at) = self.next_timer(id, due, process.node_timer) {
            self.hosts[id].process_mut().expect("node is running").node_timer = Some(at);
            let life = self.life(id);
            self.schedule(at, Some(life), Action::WakeNode);
        }
    }

    fn handle_output(&mut self, id: HostId, output: Output) {
        match output {
            Output::Send { to, message } => {
                self.watch_release(id, &to, &message);
                self.send(id, to, message)
            }
            Output::Reply { token, reply } => {
                self.trace.note(self.now, id, "reply", || format!("{reply:?}"));
                let process = self.hosts[id].process_mut();
                if let Some(waiter) = process.and_then(|process| process.requests.remove(&token)) {
                    let delay = self.hop_delay();
                    self.after(delay, |sim| waiter(sim, Some(reply)));
                }
            }
            Output::Persist(write) => self.write_log(id, write),
            Output::SaveCluster(cluster) => {
                self.change_identity(id, |it| it.cluster = Some(cluster))
            }
            Output::Fetch { blobs, .. } => self.fetch(id, blobs),
            Output::PushResult(job, placement) => self.push_result(id, &job, placement),
            Output::Remove(blobs) => {
                self.trace.note(self.now, id, "remove", || format!("{blobs:?}"));
                self.watch_deletion(id, &blobs);
                let (delay, life) = (self.write_time(id), self.life(id));
                self.once_written(self.now + delay, life, move |sim| {
                    let disk = &mut sim.hosts[id].disk;
                    blobs.iter().for_each(|blob| disk.remove_blob(*blob));
                    sim.watchers.deletions.ended(life, &blobs);
                    sim.handle_node(id, NodeEvent::Removed(blobs));
                });
            }
            Output::Run(assignment) => self.run_task(id, assignment),
            // The simulated clients upload no labels.
            Output::ComputeAccuracy { job, .. } => {
                let (job, accuracy) = (job.id, None);
                self.hop_to_node(
                    id,
                    Channel::LogToNode,
                    NodeEvent::AccuracyComputed { job, accuracy },
                );
            }
            Output::Load { files, needed } => self.load_model(id, files, needed),
            Output::Join { is_new } => self.hop_to_ping(id, PingInput::Join { is_new }),
            Output::Leave => {
                self.watchers.left(self.now, id);
                self.hop_to_ping(id, PingInput::Leave);
            }
            Output::Condition(own) => {
                self.watchers.says(self.now, id, own);
                self.hop_to_ping(id, PingInput::Condition(own))
            }
            Output::Exit => self.exit(id),
        }
    }

    fn hop_to_ping(&mut self, id: HostId, input: PingInput) {
        let (at, life) = (self.arrival(id, Channel::NodeToPing), self.life(id));
        self.schedule(at, Some(life), Action::Ping(Box::new(input)));
    }

    /// Exits the process cleanly, after syncing all log writes.
    pub fn exit(&mut self, id: HostId) {
        self.hosts[id].disk.log_synced(u64::MAX);
        self.crash(id, "exit");
    }
}
