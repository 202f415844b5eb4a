//! Thread `node`: owns the core of the node, and carries out its outputs.
//!
//! The thread never waits for another one: it only calls `try_send`. If a channel is full, the output
//! is queued here, or the core is told at once that the work failed.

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

/// Inputs that one turn of the loop takes at most, before it carries out outputs.
const TURN_MAX: usize = 64;
// Capacities of the channels to this thread.
pub(crate) const RESULTS_MAX: usize = 64;
pub(crate) const MESSAGES_MAX: usize = 256;
pub(crate) const REQUESTS_MAX: usize = 256;
pub(crate) const EVENTS_MAX: usize = 16;
const WAIT_MAX: Duration = Duration::from_secs(1);
/// How soon the thread retries a send to a channel that was full.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// The core is told when a turn took at least this long: it read no messages meanwhile, so it must
/// not take the silence for a failure of others. To apply a log entry about a million files takes a
/// large part of an election timeout.
const SLOW_TURN: Duration = Duration::from_millis(50);

/// The channels to this thread. Earlier ones are read first.
pub(crate) struct Inputs {
    /// Closes when the thread must end.
    pub(crate) stop: Receiver<()>,
    /// From membership: how a join or a leave proceeds.
    pub(crate) events: Receiver<NodeEvent>,
    /// From membership: the newest view.
    pub(crate) views: Receiver<View>,
    /// From the threads in [`Devices`].
    pub(crate) results: Receiver<NodeEvent>,
    /// From other members.
    pub(crate) messages: Receiver<NodeEvent>,
    pub(crate) requests: Receiver<CoreRequest>,
}

/// The threads that do the work of the core's outputs.
pub(crate) struct Devices {
    pub(crate) ping: PingHandle,
    pub(crate) log: Sender<LogWrite>,
    pub(crate) disk: Sender<DiskCommand>,
    pub(crate) fetch: Sender<Vec<Located>>,
    /// To threads of their own, because clients wait for new files.
    pub(crate) fetch_new: Sender<Vec<Located>>,
    pub(crate) result_files: Sender<result_files::Order>,
    pub(crate) load: Sender<LoadCommand>,
    pub(crate) prepare: Sender<(Assignment, Time)>,
    /// To this thread, from `peer-N`.
    pub(crate) results: Sender<NodeEvent>,
}

pub(crate) struct NodeDriver {
    node: Node,
    shared: Arc<Shared>,
    inputs: Inputs,
    devices: Devices,
    /// Where the core's replies go.
    waiting: BTreeMap<RequestToken, Sender<Reply>>,
    last_token: u64,
    peers: BTreeMap<Server, PeerHandle>,
    /// This node's address in the last view.
    own_addr: Option<SocketAddr>,
    last_peer: u64,
    /// Failures to tell the core, because a channel was full.
    failures: VecDeque<NodeEvent>,
    /// Commands for which there was no room in the channel to `disk`.
    disk_commands: VecDeque<DiskCommand>,
    /// Commands for which there was no room in the channel to `ping`.
    ping_commands: VecDeque<PingCommand>,
    /// Ended jobs whose accuracy is not computed yet.
    accuracies: VecDeque<LoadCommand>,
    /// Those for which there was no room in the channel to `results`.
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

    /// Waits for the next input until the core's next timeout. Breaks when the process stops.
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
        // The channel is closed: its thread has died, and the process is about to end. The sleep
        // keeps this loop from using a whole core until then.
        if input.is_none() {
            std::thread::sleep(RETRY_INTERVAL);
        }
        ControlFlow::Continue(input)
    }

    /// Returns the next input without waiting for one.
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

    /// Returns what the core must know.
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

    /// Starts and ends the threads `peer-N`, so that there is one for each other member.
    fn take_view(&mut self, view: View) -> NodeEvent {
        let me = &self.shared.me.node;
        let own = view.members.get(me).map(|member| member.addr);
        if own != self.own_addr {
            // Connections from the former address are dead, and the kernel does not know that yet.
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
                    "no connection to {} until the membership changes again: {error}",
                    member.node
                ),
            }
        }
        NodeEvent::View(view)
    }

    /// Carries out all outputs of the core.
    pub(crate) fn carry_out(&mut self) -> Result<(), String> {
        while let Some(output) = self.node.poll_output() {
            self.handle_output(output)?;
        }
        send_queued(&mut self.disk_commands, &self.devices.disk);
        send_queued(&mut self.result_files, &self.devices.result_files);
        self.devices.ping.send_queued(&mut self.ping_commands);
        // Only one at a time is in the channel, so that it always has room for a network.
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
                    // It fails if the client has gone.
                    let _ = client.try_send(reply);
                }
            }
            Output::Persist(write) => {
                let counters = &self.shared.counters;
                count(&counters.log_writes);
                add(&counters.log_entries, write.entries.len() as u64);
                add(&counters.log_snapshots, write.snapshot.is_some().into());
                // There is always room: consensus has fewer writes in flight.
                let sent = self.devices.log.try_send(write);
                sent.map_err(|error| format!("cannot send a write to thread log: {error}"))?;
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
                // There is always room: the core runs one task at a time.
                let sent = self.devices.prepare.try_send(task);
                sent.map_err(|error| format!("cannot send a task to thread prepare: {error}"))?;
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

    /// There is always room: the core loads one network at a time.
    fn load(&self, command: LoadCommand) -> Result<(), String> {
        let sent = self.devices.load.try_send(command);
        sent.map_err(|error| format!("cannot send a command to thread load: {error}"))
    }

    /// Tells the core that an output was not carried out, because a channel was full.
    fn report_failure(&mut self, input: NodeEvent) {
        count(&self.shared.counters.orders_refused);
        self.failures.push_back(input);
    }
}
