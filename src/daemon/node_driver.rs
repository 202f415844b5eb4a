//! The `node` thread: the event loop that owns the node state machine and executes its outputs.
//!
//! It never blocks on another thread, and sends only with `try_send`. If a channel is full, the
//! output is queued locally or immediately reported to the state machine as failed.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, select_biased};
use dlc_node::Node;
use dlc_node::io::{NodeEvent, Output, RequestToken};
use dlc_protocol::client::Reply;
use dlc_protocol::peer::PeerMessage;
use dlc_protocol::scheduler::Assignment;
use dlc_protocol::sdfs::Located;
use dlc_protocol::types::{Server, Time, View};
use dlc_raft::LogWrite;

use crate::Shared;
use crate::counters::{add, count};
use crate::membership::ping::{PingCommand, PingHandle, send_queued};
use crate::net::peers::PeerHandle;
use crate::node_request::CoreRequest;
use crate::storage::result_files;
use crate::storage::writers::DiskCommand;
use crate::supervisor::Ending;
use crate::worker::load::LoadCommand;

/// Maximum number of inputs per loop iteration, after which the outputs are executed.
const TURN_MAX: usize = 64;
// Capacities of the channels to this thread.
pub(crate) const RESULTS_MAX: usize = 64;
pub(crate) const MESSAGES_MAX: usize = 256;
pub(crate) const REQUESTS_MAX: usize = 256;
pub(crate) const EVENTS_MAX: usize = 16;
const WAIT_MAX: Duration = Duration::from_secs(1);
/// Retry interval for sends to a full channel.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// An iteration this long is reported to the state machine as a stall. No messages were read in the
/// meantime, so the silence is no evidence that peers have failed. Applying a log entry for a
/// million files takes a large fraction of an election timeout.
const SLOW_TURN: Duration = Duration::from_millis(50);

/// The channels to this thread, in priority order.
pub(crate) struct Inputs {
    /// Closed on shutdown.
    pub(crate) stop: Receiver<()>,
    /// Join and leave progress from membership.
    pub(crate) events: Receiver<NodeEvent>,
    /// The latest membership view.
    pub(crate) views: Receiver<View>,
    /// Results from the threads behind [`OutputChannels`].
    pub(crate) results: Receiver<NodeEvent>,
    /// Messages from other members.
    pub(crate) messages: Receiver<NodeEvent>,
    pub(crate) requests: Receiver<CoreRequest>,
}

/// The channels to the threads that execute the state machine's outputs.
pub(crate) struct Devices {
    pub(crate) ping: PingHandle,
    pub(crate) log: Sender<LogWrite>,
    pub(crate) disk: Sender<DiskCommand>,
    pub(crate) fetch: Sender<Vec<Located>>,
    /// A separate pool for new files, so that waiting clients do not queue behind repairs.
    pub(crate) fetch_new: Sender<Vec<Located>>,
    pub(crate) result_files: Sender<result_files::Order>,
    pub(crate) load: Sender<LoadCommand>,
    pub(crate) prepare: Sender<(Assignment, Time)>,
    /// Loops back to this thread. Cloned for each `peer-N` thread.
    pub(crate) results: Sender<NodeEvent>,
}

pub(crate) struct NodeDriver {
    node: Node,
    shared: Arc<Shared>,
    inputs: Inputs,
    devices: Devices,
    /// Reply channels of the requests in progress.
    waiting: BTreeMap<RequestToken, Sender<Reply>>,
    last_token: u64,
    peers: BTreeMap<Server, PeerHandle>,
    /// This node's address in the last view.
    own_addr: Option<SocketAddr>,
    last_peer: u64,
    /// Failures caused by full channels, not yet reported to the state machine.
    failures: VecDeque<NodeEvent>,
    /// Overflow queue of the channel to `disk`.
    disk_commands: VecDeque<DiskCommand>,
    /// Overflow queue of the channel to `ping`.
    ping_commands: VecDeque<PingCommand>,
    /// Pending accuracy computations of finished jobs.
    accuracies: VecDeque<LoadCommand>,
    /// Overflow queue of the channel to `results`.
    result_files: VecDeque<result_files::Order>,
}

impl NodeDriver {
    pub(crate) fn new(
        node: Node,
        shared: Arc<Shared>,
        inputs: Inputs,
        devices: Devices,
    ) -> NodeDriver {
        NodeDriver {
            node,
            shared,
            inputs,
            devices,
            waiting: BTreeMap::new(),
            last_token: 0,
            peers: BTreeMap::new(),
            own_addr: None,
            last_peer: 0,
            failures: VecDeque::new(),
            disk_commands: VecDeque::new(),
            ping_commands: VecDeque::new(),
            accuracies: VecDeque::new(),
            result_files: VecDeque::new(),
        }
    }

    pub(crate) fn run(mut self) -> Result<(), String> {
        let clock = self.shared.clock;
        let mut woken = clock.now();
        loop {
            self.carry_out()?;
            let now = clock.now();
            let span = now.since(woken);
            if span >= SLOW_TURN {
                self.node.handle(now, NodeEvent::Stalled(span));
                self.carry_out()?;
            }
            let next = self.wait_for_input();
            woken = clock.now();
            match next {
                ControlFlow::Break(()) => return Ok(()),
                ControlFlow::Continue(Some(input)) => self.node.handle(clock.now(), input),
                ControlFlow::Continue(None) => {}
            }
            for _ in 1..TURN_MAX {
                let Some(input) = self.try_next_input() else {
                    break;
                };
                self.node.handle(clock.now(), input);
            }
            let now = clock.now();
            if self.node.poll_timeout().is_some_and(|due| due <= now) {
                self.node.handle(now, NodeEvent::Timeout);
            }
        }
    }

    /// Blocks until the next input or the state machine's next timeout. Breaks on shutdown.
    fn wait_for_input(&mut self) -> ControlFlow<(), Option<NodeEvent>> {
        if let Some(input) = self.failures.pop_front() {
            return ControlFlow::Continue(Some(input));
        }
        let nothing_queued = self.disk_commands.is_empty()
            && self.ping_commands.is_empty()
            && self.result_files.is_empty()
            && self.accuracies.is_empty();
        let longest = if nothing_queued { WAIT_MAX } else { RETRY_INTERVAL };
        let wait = self.shared.clock.until(self.node.poll_timeout(), longest);
        let input = select_biased! {
            recv(self.inputs.stop) -> _ => return ControlFlow::Break(()),
            recv(self.inputs.events) -> event => event.ok(),
            recv(self.inputs.views) -> view => view.ok().map(|view| self.take_view(view)),
            recv(self.inputs.results) -> result => result.ok(),
            recv(self.inputs.messages) -> message => message.ok(),
            recv(self.inputs.requests) -> request => match request {
                Ok(request) => return ControlFlow::Continue(self.take_request(request)),
                Err(_) => None,
            },
            default(wait) => return ControlFlow::Continue(None),
        };
        // A closed channel means that its thread has died and the process is about to exit. Sleep
        // to avoid spinning until then.
        if input.is_none() {
            std::thread::sleep(RETRY_INTERVAL);
        }
        ControlFlow::Continue(input)
    }

    /// Returns the next input without blocking.
    fn try_next_input(&mut self) -> Option<NodeEvent> {
        if let Ok(event) = self.inputs.events.try_recv() {
            return Some(event);
        }
        if let Ok(view) = self.inputs.views.try_recv() {
            return Some(self.take_view(view));
        }
        if let Ok(result) = self.inputs.results.try_recv() {
            return Some(result);
        }
        if let Ok(message) = self.inputs.messages.try_recv() {
            return Some(message);
        }
        let request = self.inputs.requests.try_recv().ok()?;
        self.take_request(request)
    }

    /// Registers a request, and converts it to a state machine event if it needs one.
    fn take_request(&mut self, request: CoreRequest) -> Option<NodeEvent> {
        self.last_token += 1;
        let token = RequestToken(self.last_token);
        Some(match request {
            CoreRequest::Request { request, reply } => {
                self.waiting.insert(token, reply);
                NodeEvent::Request { token, request }
            }
            CoreRequest::Audit(entry) => {
                for peer in self.peers.values() {
                    peer.send(PeerMessage::Audit(entry.clone()), &self.shared);
                }
                return None;
            }
            CoreRequest::Corrupt(blob) => NodeEvent::Corrupt(blob),
            CoreRequest::Stored { blobs, reply } => {
                self.waiting.insert(token, reply);
                NodeEvent::Stored { token, blobs }
            }
        })
    }

    /// Starts and stops `peer-N` threads so that there is one for each other member of `view`.
    fn take_view(&mut self, view: View) -> NodeEvent {
        let me = &self.shared.me.node;
        let own = view.members.get(me).map(|member| member.addr);
        if own != self.own_addr {
            // Connections from the old address are dead, but the kernel has not noticed yet.
            self.own_addr = own;
            self.peers.clear();
        }
        self.peers.retain(|server, peer| {
            view.server(server).is_some_and(|member| member.addr == peer.addr)
        });
        let cluster = *self.shared.cluster.read();
        let others = view.members.iter().filter(|(node, _)| *node != me);
        for member in others.map(|(_, member)| member) {
            let (server, Some(cluster)) = (member.server(), cluster) else {
                continue;
            };
            if self.peers.contains_key(&server) {
                continue;
            }
            self.last_peer += 1;
            let threads = (self.devices.ping.clone(), self.devices.results.clone());
            match PeerHandle::start(
                self.last_peer,
                server.clone(),
                member.addr,
                cluster,
                threads,
                &self.shared,
            ) {
                Ok(peer) => drop(self.peers.insert(server, peer)),
                Err(error) => log::error!(
                    "cannot connect to {} until the next membership change: {error}",
                    member.node
                ),
            }
        }
        NodeEvent::View(view)
    }

    /// Executes all pending outputs of the state machine, and retries queued sends.
    pub(crate) fn carry_out(&mut self) -> Result<(), String> {
        while let Some(output) = self.node.poll_output() {
            self.handle_output(output)?;
        }
        send_queued(&mut self.disk_commands, &self.devices.disk);
        send_queued(&mut self.result_files, &self.devices.result_files);
        self.devices.ping.send_queued(&mut self.ping_commands);
        // Send one at a time, so that the channel always has capacity for a model load.
        if self.devices.load.is_empty()
            && let Some(command) = self.accuracies.pop_front()
        {
            self.load(command)?;
        }
        Ok(())
    }

    pub(crate) fn handle_output(&mut self, output: Output) -> Result<(), String> {
        match output {
            Output::Send { to, message } => self.send(&to, message),
            Output::Reply { token, reply } => {
                if let Some(client) = self.waiting.remove(&token) {
                    // Fails if the client has disconnected.
                    let _ = client.try_send(reply);
                }
            }
            Output::Persist(write) => {
                let counters = &self.shared.counters;
                count(&counters.log_writes);
                add(&counters.log_entries, write.entries.len() as u64);
                add(&counters.log_snapshots, write.snapshot.is_some().into());
                // Never full: Raft has fewer writes in flight than the channel holds.
                let sent = self.devices.log.try_send(write);
                sent.map_err(|error| format!("cannot send a write to the log thread: {error}"))?;
            }
            Output::Fetch { blobs, are_new } => {
                let fetch = if are_new { &self.devices.fetch_new } else { &self.devices.fetch };
                if let Err(error) = fetch.try_send(blobs) {
                    let order = error.into_inner();
                    let failed = order.iter().map(|located| (located.blob.id, false));
                    self.report_failure(NodeEvent::Fetched(failed.collect()));
                }
            }
            Output::PushResult(job, placement) => self.result_files.push_back((job, placement)),
            Output::SaveCluster(cluster) => {
                self.disk_commands.push_back(DiskCommand::Cluster(cluster));
            }
            Output::Remove(blobs) => {
                self.disk_commands.push_back(DiskCommand::Remove(blobs));
            }
            Output::Run(assignment) => {
                let task = (assignment, self.shared.clock.now());
                // Never full: the state machine runs one task at a time.
                let sent = self.devices.prepare.try_send(task);
                sent.map_err(|error| format!("cannot send a task for preprocessing: {error}"))?;
            }
            Output::ComputeAccuracy { job, labels } => {
                let command = LoadCommand::ComputeAccuracy(job, labels);
                self.accuracies.push_back(command);
            }
            Output::Load { files, needed } => self.load(LoadCommand::Load(files, needed))?,
            Output::Join { is_new } => self.ping_commands.push_back(PingCommand::Join { is_new }),
            Output::Leave => self.ping_commands.push_back(PingCommand::Leave),
            Output::Condition(own) => self.ping_commands.push_back(PingCommand::Condition(own)),
            Output::Exit => self.shared.supervisor.end_process(Ending::Left),
        }
        Ok(())
    }

    fn send(&self, to: &Server, message: PeerMessage) {
        match self.peers.get(to) {
            Some(peer) => peer.send(message, &self.shared),
            None => count(&self.shared.counters.messages_lost),
        }
    }

    /// The channel is never full: the state machine loads one model at a time.
    fn load(&self, command: LoadCommand) -> Result<(), String> {
        let sent = self.devices.load.try_send(command);
        sent.map_err(|error| format!("cannot send a command to the load thread: {error}"))
    }

    /// Queues a failure event for an output that was dropped because its channel was full.
    fn report_failure(&mut self, input: NodeEvent) {
        count(&self.shared.counters.orders_refused);
        self.failures.push_back(input);
    }
}
