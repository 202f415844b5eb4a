//! The `node` thread: the event loop that owns the node state machine and executes its outputs.
//!
//! Names such as `disk` and `ping` are other threads of this process.
//!
//! This thread never blocks on another thread, and sends only with `try_send`. If a channel is
//! full, the output is queued locally or immediately reported to the state machine as failed.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, bounded, select_biased};
use dlc_endpoint::Endpoints;
use dlc_messages::Counter;
use dlc_messages::client::{EventTopic, Reply};
use dlc_messages::peer::PeerMessage;
use dlc_model::postprocess::StopSignal;
use dlc_node::Node;
use dlc_node::io::{NodeEvent, Output, RequestToken};
use dlc_raft::LogWrite;
use dlc_types::{LocatedBlob, ServerId, View};

use crate::channels::send_queued;
use crate::driver_request::DriverRequest;
use crate::net::peers::{Peer, PeerHandle};
use crate::parts::job_files::JobFileCommand;
use crate::parts::{InspectionThreads, PartThreads, WriterThreads};
use crate::ping_handle::{PingCommand, PingHandle};
use crate::shared::Shared;
use crate::storage::writers::DiskCommand;
use crate::supervisor::{ExitReason, ThreadError};
use crate::worker::load::LoadCommand;
use crate::worker::preprocess::AssignedTask;
use crate::worker::sources::SourceCommand;

/// Maximum number of inputs per loop iteration, after which the outputs are executed.
const INPUTS_PER_ITERATION_MAX: usize = 64;
// Capacities of the channels to this thread.
pub(crate) const RESULTS_MAX: usize = 64;
const MESSAGES_MAX: usize = 256;
const REQUESTS_MAX: usize = 256;
const EVENTS_MAX: usize = 16;
/// The longest time that the event loop blocks while it waits for an input.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// Retry interval for sends to a full channel.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// An iteration this long is reported to the state machine as a stall. No messages were read in the
/// meantime, so the silence is no evidence that peers have failed. Applying a log entry for a
/// million files takes a large fraction of an election timeout.
const STALL_THRESHOLD: Duration = Duration::from_millis(50);

/// The receiving ends of the channels to the `node` thread, in priority order.
pub(crate) struct InputChannels {
    /// The shutdown signal: this channel closes when the thread must exit.
    pub(crate) stop: Receiver<()>,
    /// Join and leave progress from membership.
    pub(crate) events: Receiver<NodeEvent>,
    /// The latest membership view.
    pub(crate) views: Receiver<View>,
    /// Results from the threads behind [`OutputChannels`].
    pub(crate) results: Receiver<NodeEvent>,
    /// Messages from other members.
    pub(crate) messages: Receiver<NodeEvent>,
    pub(crate) requests: Receiver<DriverRequest>,
}

/// The sending ends of [`InputChannels`].
pub(crate) struct InputSenders {
    pub(crate) events: Sender<NodeEvent>,
    pub(crate) views: Sender<View>,
    pub(crate) results: Sender<NodeEvent>,
    pub(crate) messages: Sender<NodeEvent>,
    pub(crate) requests: Sender<DriverRequest>,
}

/// Creates the channels to the `node` thread.
pub(crate) fn input_channels(stop: Receiver<()>) -> (InputSenders, InputChannels) {
    let (event_sender, events) = bounded(EVENTS_MAX);
    let (view_sender, views) = bounded(1);
    let (result_sender, results) = bounded(RESULTS_MAX);
    let (message_sender, messages) = bounded(MESSAGES_MAX);
    let (request_sender, requests) = bounded(REQUESTS_MAX);
    let senders = InputSenders {
        events: event_sender,
        views: view_sender,
        results: result_sender,
        messages: message_sender,
        requests: request_sender,
    };
    (senders, InputChannels { stop, events, views, results, messages, requests })
}

/// The channels to the threads that execute the state machine's outputs.
pub(crate) struct OutputChannels {
    pub(crate) endpoints: Endpoints,
    pub(crate) ping: PingHandle,
    pub(crate) log: Sender<LogWrite>,
    pub(crate) disk: Sender<DiskCommand>,
    pub(crate) fetch: Sender<Vec<LocatedBlob>>,
    /// Requests to the `fetch-N` threads that are reserved for new files, so that waiting clients
    /// do not queue behind repairs.
    pub(crate) fetch_new: Sender<Vec<LocatedBlob>>,
    pub(crate) job_files: Sender<JobFileCommand>,
    pub(crate) sources: Sender<SourceCommand>,
    pub(crate) parts: PartThreads,
    pub(crate) writers: WriterThreads,
    pub(crate) inspections: InspectionThreads,
    pub(crate) load: Sender<LoadCommand>,
    pub(crate) preprocess: Sender<AssignedTask>,
    /// The sender of the `node` thread's own result channel. Each `peer-N` thread gets a clone.
    pub(crate) results: Sender<NodeEvent>,
}

pub(crate) struct NodeDriver {
    node: Node,
    shared: Arc<Shared>,
    inputs: InputChannels,
    outputs: OutputChannels,
    /// Reply channels of the requests in progress.
    pending_replies: BTreeMap<RequestToken, Sender<Reply>>,
    last_token: u64,
    peers: BTreeMap<ServerId, PeerHandle>,
    /// This node's address in the latest list of members.
    own_addr: Option<SocketAddr>,
    /// The number N of the most recently started `peer-N` thread.
    last_peer_index: u64,
    /// Events for outputs that could not be handed to a thread, not yet passed to the state
    /// machine.
    failures: VecDeque<NodeEvent>,
    /// Overflow queue of the channel to `disk`.
    disk_commands: VecDeque<DiskCommand>,
    /// Overflow queue of the channel to `ping`.
    ping_commands: VecDeque<PingCommand>,
    /// Overflow queue of the channel to `job-files`.
    job_files: VecDeque<JobFileCommand>,
    /// Overflow queue of the channel to `sources`.
    source_commands: VecDeque<SourceCommand>,
    /// The commands that wait for room in the channel to the `load` thread, which loads models.
    load_commands: VecDeque<LoadCommand>,
    /// The signal that stops the most recent inference task early.
    task_stop: StopSignal,
}

impl NodeDriver {
    pub(crate) fn new(
        node: Node,
        shared: Arc<Shared>,
        inputs: InputChannels,
        outputs: OutputChannels,
    ) -> NodeDriver {
        NodeDriver {
            node,
            shared,
            inputs,
            outputs,
            pending_replies: BTreeMap::new(),
            last_token: 0,
            peers: BTreeMap::new(),
            own_addr: None,
            last_peer_index: 0,
            failures: VecDeque::new(),
            disk_commands: VecDeque::new(),
            ping_commands: VecDeque::new(),
            job_files: VecDeque::new(),
            source_commands: VecDeque::new(),
            load_commands: VecDeque::new(),
            task_stop: StopSignal::default(),
        }
    }

    pub(crate) fn run(mut self) -> Result<(), ThreadError> {
        let clock = self.shared.clock;
        let mut woken = clock.now();
        loop {
            self.drain_outputs()?;
            let now = clock.now();
            let elapsed = now.since(woken);
            if elapsed >= STALL_THRESHOLD {
                self.node.handle(now, NodeEvent::Stalled(elapsed));
                self.drain_outputs()?;
            }
            let next = self.wait_for_input();
            woken = clock.now();
            match next {
                ControlFlow::Break(()) => return Ok(()),
                ControlFlow::Continue(Some(input)) => self.node.handle(clock.now(), input),
                ControlFlow::Continue(None) => {}
            }
            for _ in 1..INPUTS_PER_ITERATION_MAX {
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
            && self.job_files.is_empty()
            && self.source_commands.is_empty()
            && self.load_commands.is_empty();
        let max_wait = if nothing_queued { WAIT_MAX } else { RETRY_INTERVAL };
        let wait = self.shared.clock.until(self.node.poll_timeout(), max_wait);
        let input = select_biased! {
            recv(self.inputs.stop) -> _ => return ControlFlow::Break(()),
            recv(self.inputs.events) -> event => event.ok(),
            recv(self.inputs.views) -> view => view.ok().map(|view| self.handle_view(view)),
            recv(self.inputs.results) -> result => result.ok(),
            recv(self.inputs.messages) -> message => message.ok(),
            recv(self.inputs.requests) -> request => match request {
                Ok(request) => return ControlFlow::Continue(self.handle_request(request)),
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
            return Some(self.handle_view(view));
        }
        if let Ok(result) = self.inputs.results.try_recv() {
            return Some(result);
        }
        if let Ok(message) = self.inputs.messages.try_recv() {
            return Some(message);
        }
        let request = self.inputs.requests.try_recv().ok()?;
        self.handle_request(request)
    }

    /// Registers a request, and converts it to a state machine event if it needs one.
    fn handle_request(&mut self, request: DriverRequest) -> Option<NodeEvent> {
        self.last_token += 1;
        let token = RequestToken(self.last_token);
        Some(match request {
            DriverRequest::Request { request, reply } => {
                self.pending_replies.insert(token, reply);
                NodeEvent::Request { token, request: *request }
            }
            DriverRequest::Audit(entry) => {
                for peer in self.peers.values() {
                    peer.send(PeerMessage::Audit(entry.clone()), &self.shared);
                }
                return None;
            }
            DriverRequest::Corrupt(blob) => NodeEvent::Corrupt(blob),
            DriverRequest::Stored { blobs, reply } => {
                self.pending_replies.insert(token, reply);
                NodeEvent::Stored { token, blobs }
            }
        })
    }

    /// Starts and stops `peer-N` threads so that there is one for each other member of `view`.
    fn handle_view(&mut self, view: View) -> NodeEvent {
        let me = &self.shared.me.node;
        let addr = view.members.get(me).map(|member| member.addr);
        if addr != self.own_addr {
            // Connections from the old address are dead, but the kernel has not noticed yet.
            self.own_addr = addr;
            self.peers.clear();
        }
        self.peers.retain(|server, peer| {
            view.live_member(server).is_some_and(|member| member.addr == peer.addr)
        });
        let cluster = *self.shared.cluster.read();
        let others = view.members.iter().filter(|(node, _)| *node != me);
        for member in others.map(|(_, member)| member) {
            let Some(cluster) = cluster else { continue };
            let server = member.server_id();
            if self.peers.contains_key(&server) {
                continue;
            }
            self.last_peer_index += 1;
            let peer = Peer { id: server.clone(), addr: member.addr, cluster };
            let ping = self.outputs.ping.clone();
            let results = self.outputs.results.clone();
            match PeerHandle::start(self.last_peer_index, peer, ping, results, &self.shared) {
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
    pub(crate) fn drain_outputs(&mut self) -> Result<(), ThreadError> {
        while let Some(output) = self.node.poll_output() {
            self.handle_output(output)?;
        }
        send_queued(&mut self.disk_commands, &self.outputs.disk);
        send_queued(&mut self.job_files, &self.outputs.job_files);
        send_queued(&mut self.source_commands, &self.outputs.sources);
        send_queued(&mut self.load_commands, &self.outputs.load);
        self.outputs.ping.send_queued(&mut self.ping_commands);
        Ok(())
    }

    pub(crate) fn handle_output(&mut self, output: Output) -> Result<(), ThreadError> {
        match output {
            Output::Send { to, message } => self.send(&to, message),
            Output::Reply { token, reply } => {
                if let Some(client) = self.pending_replies.remove(&token) {
                    // Fails if the client has disconnected.
                    let _ = client.try_send(reply);
                }
            }
            Output::Persist(write) => {
                let counters = &self.shared.counters;
                counters.increment(Counter::LogWrites);
                counters.add(Counter::LogEntries, write.entries.len() as u64);
                counters.add(Counter::LogSnapshots, write.snapshot.is_some().into());
                // Never full: Raft has fewer writes in flight than the channel holds.
                let sent = self.outputs.log.try_send(write);
                sent.map_err(|_| ThreadError::ChannelUnavailable("log"))?;
            }
            Output::Fetch { blobs, are_urgent } => {
                let fetch = if are_urgent { &self.outputs.fetch_new } else { &self.outputs.fetch };
                if let Err(error) = fetch.try_send(blobs) {
                    let rejected = error.into_inner();
                    let failed = rejected.iter().map(|located| (located.blob.id, false));
                    self.report_failure(NodeEvent::Fetched(failed.collect()));
                }
            }
            Output::Push(upload) => self.job_files.push_back(JobFileCommand::Push(upload.into())),
            Output::ReadPage { job, first, file } => {
                self.job_files.push_back(JobFileCommand::ReadPage { job, first, file })
            }
            Output::SaveCluster(cluster) => {
                self.disk_commands.push_back(DiskCommand::SaveCluster(cluster));
            }
            Output::Remove(blobs) => {
                self.disk_commands.push_back(DiskCommand::Remove(blobs));
            }
            Output::Run(assignment) => {
                let task = AssignedTask::new(assignment, self.shared.clock.now());
                self.task_stop = task.stop.clone();
                // Never full: the state machine runs one task at a time.
                let sent = self.outputs.preprocess.try_send(task);
                sent.map_err(|_| ThreadError::ChannelUnavailable("preprocess"))?;
            }
            Output::StopTask => self.task_stop.raise(),
            Output::NewCoordinator(node, term) => {
                let event = format!("{node} is the coordinator, term {}", term.0);
                let Shared { history, clock, .. } = &*self.shared;
                history.record(clock.wall(), &node, EventTopic::Membership, event);
            }
            Output::CheckSource { job, source } => {
                self.source_commands.push_back(SourceCommand::Check { job, source });
            }
            Output::Download(order) => {
                self.source_commands.push_back(SourceCommand::Download(order))
            }
            Output::List(request) => {
                self.source_commands.push_back(SourceCommand::List(request.into()))
            }
            Output::Write(orders) => self.failures.extend(self.outputs.writers.send(*orders)),
            Output::WritePart { order, rows } => {
                self.failures.extend(self.outputs.parts.start(*order, rows))
            }
            Output::DropCalls { model, inputs } => {
                self.outputs.endpoints.drop_calls(&model, &inputs)
            }
            Output::LimitParts(job) => self.outputs.parts.limit(job),
            Output::StopWriter(job) => self.outputs.writers.stop(job),
            Output::Inspect(request) => {
                self.failures.extend(self.outputs.inspections.inspect(*request))
            }
            Output::RemoveMarkers(markers) => self.outputs.inspections.remove(markers),
            Output::Load { files, needed } => {
                self.load_commands.push_back(LoadCommand::Load { files: Box::new(files), needed });
            }
            Output::Unload(model) => self.load_commands.push_back(LoadCommand::Unload(model)),
            Output::Join { is_new } => self.ping_commands.push_back(PingCommand::Join { is_new }),
            Output::Leave => self.ping_commands.push_back(PingCommand::Leave),
            Output::Health(health) => self.ping_commands.push_back(PingCommand::Health(health)),
            Output::Exit => self.shared.supervisor.request_exit(ExitReason::Left),
        }
        Ok(())
    }

    fn send(&self, to: &ServerId, message: PeerMessage) {
        match self.peers.get(to) {
            Some(peer) => peer.send(message, &self.shared),
            None => self.shared.counters.increment(Counter::MessagesLost),
        }
    }

    /// Queues a failure event for an output that was dropped because its channel was full.
    fn report_failure(&mut self, input: NodeEvent) {
        self.shared.counters.increment(Counter::OutputsDropped);
        self.failures.push_back(input);
    }
}
