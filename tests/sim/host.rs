//! Simulated hosts, the lifecycle of their processes, and the driver of the node thread.
//!
//! The driver mirrors the threads of a real node. The ping thread owns `Membership`, the node
//! thread owns `Node`, and FIFO channels with a short delay connect them. Pending membership views
//! are coalesced, so only the latest is delivered. `network`, `connections` and `node_io` perform
//! the I/O that the state machines request.

mod ping;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use dlc_membership::{ExchangeError, ExchangeId, Introducer, Membership};
use dlc_messages::client::{NodeRequest, Reply, Request};
use dlc_messages::membership::{MembershipReply, MembershipRequest};
use dlc_messages::scheduler::AssignmentId;
use dlc_node::Node;
use dlc_node::io::{NodeEvent, Output, RequestToken, StartupState};
use dlc_transport::secure::{DatagramSessions, Key, Keyring};
use dlc_types::model::ModelKey;
use dlc_types::{ClusterId, Health, Identity, NodeId, Rng, ServerId, Time, View, WallTime};

use crate::clock::Clock;
use crate::connections::PeerState;
use crate::disk;
use crate::disk::Disk;
use crate::disk_faults::DiskFaults;
use crate::event_loop::{Action, BootId, Sim};
use crate::long_inputs::Progress;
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
    Stop,
    Health(Health),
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
    pub server_id: ServerId,
    /// A view in flight from the ping thread to the node thread.
    pending_view: Option<View>,
    /// The node thread's current view.
    pub view: View,
    /// The outbound control connections.
    pub peers: BTreeMap<ServerId, PeerState>,
    /// Client requests awaiting a reply.
    pub requests: BTreeMap<RequestToken, ReplyHandler>,
    next_token: u64,
    /// The task that the infer thread is running.
    pub running_task: Option<AssignmentId>,
    pub progress: Progress,
    pub calls: crate::endpoints::Calls,
    pub downloads: crate::web::Downloads,
    pub loaded_models: BTreeSet<ModelKey>,
    /// Number of fetches in progress.
    pub active_fetches: usize,
    ping_timer: Option<Time>,
    node_timer: Option<Time>,
    /// Arrival time of the last message on each [`Channel`].
    last_arrivals: [Time; 3],
    /// When the log thread will have finished its queued writes.
    pub log_idle_at: Time,
    /// The identity to persist. `Disk::identity` is the identity that is already on disk.
    pub identity: disk::StoredIdentity,
    /// Whether a write of the identity is in progress.
    pub is_saving_identity: bool,
    /// Index of the last applied log entry that the invariant checker has seen.
    pub last_checked_index: u64,
    /// Number of inputs that the node thread has handled.
    pub inputs_handled: u64,
}

impl Process {
    pub fn allocate_token(&mut self) -> RequestToken {
        self.next_token += 1;
        RequestToken(self.next_token)
    }
}

fn new_sessions(rng: &mut Rng) -> DatagramSessions {
    let keyring = Keyring::new(Path::new("simulated"), vec![Key::new([7; 32])]);
    let mut seed = [0; 32];
    seed[..8].copy_from_slice(&rng.next_u64().to_le_bytes());
    DatagramSessions::new(keyring, seed)
}

/// The process that runs on a host, if any.
pub enum HostProcess {
    Stopped,
    Node(Box<Process>),
    Introducer(Box<Introducer>),
}

/// A simulated machine with one disk and at most one process.
pub struct Host {
    pub name: NodeId,
    pub addr: SocketAddr,
    pub disk: Disk,
    /// How many times a process has started on this host.
    pub boot_count: u32,
    pub process: HostProcess,
    /// The current process's encrypted datagram sessions.
    sessions: DatagramSessions,
    /// The clock of the current process.
    pub clock: Clock,
    /// Start and end of the current pause.
    paused: Option<(Time, Time)>,
    /// Events deferred until the pause ends.
    deferred: VecDeque<Action>,
    pub disk_faults: DiskFaults,
    /// Inference latency, as a percentage of the fastest machine's.
    pub latency_percent: u64,
}

impl Host {
    pub fn new(name: NodeId, addr: SocketAddr, rng: &mut Rng) -> Host {
        Host {
            name,
            addr,
            disk: Disk::new(rng),
            boot_count: 0,
            process: HostProcess::Stopped,
            sessions: new_sessions(rng),
            clock: Clock::start(Time(0), rng),
            paused: None,
            deferred: VecDeque::new(),
            disk_faults: DiskFaults::default(),
            latency_percent: 100 + rng.below(4) * 100,
        }
    }

    /// Whether a process exists, paused or not.
    pub fn is_running(&self) -> bool {
        !matches!(self.process, HostProcess::Stopped)
    }

    pub fn is_paused(&self) -> bool {
        self.paused.is_some()
    }

    /// How much longer the process stays paused after `now`.
    pub fn remaining_pause(&self, now: Time) -> Duration {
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

    pub fn pop_deferred(&mut self) -> Option<Action> {
        self.deferred.pop_front()
    }

    /// The running process, if it is a node.
    pub fn process(&self) -> Option<&Process> {
        match &self.process {
            HostProcess::Node(process) => Some(process),
            _ => None,
        }
    }

    pub fn process_mut(&mut self) -> Option<&mut Process> {
        match &mut self.process {
            HostProcess::Node(process) => Some(process),
            _ => None,
        }
    }
}

impl Sim {
    /// Identifies the current boot of `host`.
    pub fn boot_id(&self, host: HostId) -> BootId {
        (host, self.hosts[host].boot_count)
    }

    /// The nodes that are running and not paused.
    pub fn active_nodes(&self) -> Vec<HostId> {
        (0..self.node_count).filter(|id| self.hosts[*id].is_active()).collect()
    }

    /// Starts a node or introducer unless it is already running. A node then joins the cluster.
    pub fn start(&mut self, id: HostId) {
        let introducers = self.introducer_addrs();
        let now = self.now;
        let wall = Clock::wall(self.now);
        let host = &self.hosts[id];
        if host.is_running() {
            return;
        }
        // A node persists its new incarnation at startup. Only a new node needs free space for it.
        let is_new = host.disk.identity.cluster.is_none();
        let must_wait = now < self.hangs_until(id) || is_new && self.is_disk_full(id);
        if must_wait || self.would_bootstrap_second_cluster(id) {
            return self.after(Duration::from_secs(1), move |sim| sim.start(id));
        }
        let rng = &mut self.streams.processes;
        let host = &mut self.hosts[id];
        host.boot_count += 1;
        host.paused = None;
        host.deferred.clear();
        host.clock = Clock::start(now, rng);
        host.sessions = new_sessions(rng);
        let seed = rng.next_u64();
        self.trace.host_event(now, id, "start", || format!("boot {}", self.hosts[id].boot_count));
        let host = &mut self.hosts[id];
        if id >= self.node_count {
            let introducer = Introducer::new(seed, Time(0));
            host.process = HostProcess::Introducer(Box::new(introducer));
            return;
        }
        self.start_node(id, seed, introducers, wall);
    }

    /// Whether starting `id` would bootstrap a second cluster, because it is new and all existing
    /// nodes are down. Operators are told to start an existing node first.
    fn would_bootstrap_second_cluster(&self, id: HostId) -> bool {
        let has_cluster = |host: &&Host| host.disk.identity.cluster.is_some();
        let is_member = |host: &Host| {
            host.is_active() && host.process().is_some_and(|process| process.membership.is_member())
        };
        let mut existing = self.hosts[..self.node_count].iter().filter(has_cluster).peekable();
        let is_new = id < self.node_count && self.hosts[id].disk.identity.cluster.is_none();
        is_new && existing.peek().is_some() && !existing.any(is_member)
    }

    fn start_node(&mut self, id: HostId, seed: u64, introducers: Vec<SocketAddr>, wall: WallTime) {
        let now = self.now;
        let is_full = self.is_disk_full(id);
        let is_worker = self.is_worker(id);
        let host = &mut self.hosts[id];
        let mut stored = host.disk.identity.clone();
        stored.incarnation.0 += 1;
        if !is_full {
            host.disk.identity = stored.clone();
        }
        let server = ServerId { node: host.name.clone(), storage: host.disk.storage };
        let identity = Identity {
            node: host.name.clone(),
            storage: host.disk.storage,
            incarnation: stored.incarnation,
            cluster: stored.cluster,
            members: stored.members.clone(),
            is_worker,
        };
        let mut membership = Membership::new(identity, host.addr, seed, Time(0), wall);
        membership.set_introducers(introducers, true);
        let start = StartupState {
            me: server.clone(),
            wall_time: wall,
            recovered: host.disk.recover_log(),
            local_blobs: host.disk.blob_ids(),
            seed: seed ^ 1,
            snapshot_bytes: [600, 5_000, 40_000, usize::MAX / 2][seed as usize % 4],
            parallelism: 2,
            is_unconfined: false,
            shares: crate::shares::shares_of(id),
            writable: crate::parts::writable_of(id),
        };
        host.process = HostProcess::Node(Box::new(Process {
            membership,
            node: Node::new(start, Time(0)),
            server_id: server,
            pending_view: None,
            view: View::default(),
            peers: BTreeMap::new(),
            requests: BTreeMap::new(),
            next_token: 0,
            running_task: None,
            progress: Progress::new(),
            calls: Default::default(),
            downloads: BTreeMap::new(),
            loaded_models: BTreeSet::new(),
            active_fetches: 0,
            ping_timer: None,
            node_timer: None,
            last_arrivals: [now; 3],
            log_idle_at: now,
            identity: stored,
            is_saving_identity: false,
            last_checked_index: 0,
            inputs_handled: 0,
        }));
        self.checker.on_start(now, id);
        let boot = self.boot_id(id);
        self.scrub(boot);
        self.check_disk_space(boot, false);
        self.check_link(boot, false);
        self.save_identity(boot);
        self.submit(id, NodeRequest::Join { is_new: false }.into(), Box::new(|_, _| ()));
    }

    /// Kills the process. Unsynced writes may be lost, and its connections close.
    pub fn crash(&mut self, id: HostId, kind: &'static str) {
        if !self.hosts[id].is_running() {
            return;
        }
        self.trace.host_event(self.now, id, kind, String::new);
        let process = std::mem::replace(&mut self.hosts[id].process, HostProcess::Stopped);
        let host = &mut self.hosts[id];
        host.paused = None;
        host.deferred.clear();
        host.disk.crash(&mut self.streams.devices);
        self.close_connections_of(id);
        if let HostProcess::Node(process) = process {
            self.checker.on_stop(self.now, id);
            for (_, handler) in process.requests {
                self.after(Duration::from_millis(1), |sim| handler(sim, None));
            }
        }
    }

    /// Pauses the process like SIGSTOP: its kernel still accepts connections and buffers packets.
    pub fn pause(&mut self, id: HostId, until: Time) {
        if self.hosts[id].is_active() {
            self.trace.host_event(self.now, id, "pause", String::new);
            self.hosts[id].paused = Some((self.now, until));
        }
    }

    /// Resumes a paused process. The node thread notices the stall half of the time: a real thread
    /// does if it was stopped while handling an input, but not if it was idle.
    pub fn resume(&mut self, id: HostId) {
        if let Some((since, _)) = self.hosts[id].paused.take() {
            self.trace.host_event(self.now, id, "resume", String::new);
            if id < self.node_count && self.streams.processes.chance(50) {
                self.handle_node(id, NodeEvent::Stalled(self.now.since(since)));
            }
            let boot = self.boot_id(id);
            self.replay_deferred(boot);
        }
    }

    /// Returns the arrival time of a message sent now, preserving FIFO order on `channel`.
    fn next_arrival(&mut self, id: HostId, channel: Channel) -> Time {
        let at = self.now + self.channel_delay();
        let Some(process) = self.hosts[id].process_mut() else {
            return at;
        };
        let last = &mut process.last_arrivals[channel as usize];
        *last = at.max(*last + Duration::from_nanos(1));
        *last
    }

    /// Sends `input` to the node thread over `channel`.
    pub fn send_to_node_thread(&mut self, id: HostId, channel: Channel, input: NodeEvent) {
        let at = self.next_arrival(id, channel);
        let boot = self.boot_id(id);
        self.schedule(at, Some(boot), Action::Node(Box::new(input)));
    }

    /// Sends `input` to the ping thread without any ordering guarantee.
    pub fn notify_ping_thread(&mut self, boot: BootId, input: PingInput) {
        let at = self.now + self.channel_delay();
        self.schedule(at, Some(boot), Action::Ping(Box::new(input)));
    }

    /// Sends a client's request to the node on `id`.
    pub fn submit(&mut self, id: HostId, request: Request, handler: ReplyHandler) {
        let delay = self.channel_delay();
        let boot = self.boot_id(id);
        self.after_in_process(delay, boot, move |sim| {
            let Some(process) = sim.hosts[id].process_mut() else {
                return;
            };
            let token = process.allocate_token();
            process.requests.insert(token, handler);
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
    fn update_identity(&mut self, id: HostId, change: impl FnOnce(&mut disk::StoredIdentity)) {
        if let Some(process) = self.hosts[id].process_mut() {
            change(&mut process.identity);
            self.save_identity(self.boot_id(id));
        }
    }

    pub fn wake_node(&mut self, id: HostId) {
        let global = self.now;
        let now = self.hosts[id].clock.local(self.now);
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
        if let Some(view) = process.pending_view.take() {
            process.view = view.clone();
            self.handle_node(id, NodeEvent::View(view));
        }
    }

    pub fn handle_node(&mut self, id: HostId, input: NodeEvent) {
        self.trace.host_event(self.now, id, "in", || format!("{input:?}"));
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
        self.check_node(id);
        self.check_worker(id);
        let Some(process) = self.hosts[id].process() else {
            return;
        };
        let due = process.node.poll_timeout();
        if let Some(at) = self.next_timer(id, due, process.node_timer) {
            self.hosts[id].process_mut().expect("node is running").node_timer = Some(at);
            let boot = self.boot_id(id);
            self.schedule(at, Some(boot), Action::WakeNode);
        }
    }

    fn handle_output(&mut self, id: HostId, output: Output) {
        match output {
            Output::Send { to, message } => {
                self.check_release(id, &to, &message);
                self.send(id, to, message)
            }
            Output::Reply { token, reply } => {
                self.trace.host_event(self.now, id, "reply", || format!("{reply:?}"));
                let process = self.hosts[id].process_mut();
                if let Some(handler) = process.and_then(|process| process.requests.remove(&token)) {
                    let delay = self.channel_delay();
                    self.after(delay, |sim| handler(sim, Some(reply)));
                }
            }
            Output::Persist(write) => self.write_log(id, write),
            Output::SaveCluster(cluster) => {
                self.update_identity(id, |identity| identity.cluster = Some(cluster))
            }
            Output::Fetch { blobs, .. } => self.fetch(id, blobs),
            Output::Push(upload) => self.push_job_file(id, upload),
            Output::ReadPage { job, first, file } => self.read_page(id, job, first, file),
            Output::Remove(blobs) => {
                self.trace.host_event(self.now, id, "remove", || format!("{blobs:?}"));
                self.check_deletion(id, &blobs);
                let delay = self.write_latency(id);
                let boot = self.boot_id(id);
                self.complete_write_at(self.now + delay, boot, move |sim| {
                    let disk = &mut sim.hosts[id].disk;
                    blobs.iter().for_each(|blob| disk.remove_blob(*blob));
                    sim.checker.deletions.on_removed(boot, &blobs);
                    sim.handle_node(id, NodeEvent::Removed(blobs));
                });
            }
            Output::Run(assignment) => self.run_task(id, assignment),
            // The simulator never interrupts a task. A real task may also be too far advanced to
            // stop.
            Output::NewCoordinator(..) => {}
            Output::StopTask => self.count("tasks of ended jobs"),
            Output::CheckSource { job, source } => self.check_source(id, job, &source),
            Output::Download(order) => self.follow_download_order(id, order),
            Output::DropCalls { model, inputs } => self.drop_calls(id, &model, &inputs),
            Output::List(request) => self.list_page(id, request),
            Output::Write(orders) => self.send_orders(id, *orders),
            Output::WritePart { order, rows } => self.write_part(id, *order, rows),
            // Encoding takes no time here.
            Output::LimitParts(_) => {}
            Output::StopWriter(job) => self.stop_writer(id, job),
            Output::Inspect(request) => self.inspect(id, *request),
            Output::RemoveMarkers(markers) => self.remove_markers(id, markers),
            Output::Load { files, needed } => self.load_model(id, files, needed),
            Output::Unload(model) => {
                self.hosts[id].process_mut().expect("node is running").loaded_models.remove(&model);
            }
            Output::Join { is_new } => self.send_to_ping_thread(id, PingInput::Join { is_new }),
            Output::Leave => {
                self.checker.on_leave_end(self.now, id);
                self.send_to_ping_thread(id, PingInput::Leave);
            }
            Output::Health(health) => {
                self.checker.on_health_change(self.now, id, health);
                self.send_to_ping_thread(id, PingInput::Health(health))
            }
            Output::Exit => self.exit(id),
        }
    }

    fn send_to_ping_thread(&mut self, id: HostId, input: PingInput) {
        let at = self.next_arrival(id, Channel::NodeToPing);
        let boot = self.boot_id(id);
        self.schedule(at, Some(boot), Action::Ping(Box::new(input)));
    }

    /// Exits the process cleanly, after syncing all log writes.
    pub fn exit(&mut self, id: HostId) {
        self.hosts[id].disk.sync_log(u64::MAX);
        self.crash(id, "exit");
    }
}
