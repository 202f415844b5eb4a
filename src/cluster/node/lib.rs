//! The state machine of one node, which combines Raft, SDFS and the scheduler. It does no I/O.
//!
//! Every [`Node`] has a Raft instance, the replicated [`state`], its local replicas, a worker, and
//! the pending requests of its clients. While it is the Raft leader it also runs the coordinator.
//! The failure detector (`dlc-membership`) runs on its own thread and delivers views as events.
//!
//! | module | responsibility |
//! |---|---|
//! | [`io`] | the events and outputs that a node exchanges with its driver |
//! | [`state`] | applies log entries to the catalog and the jobs |
//! | `model_files` | deletes the files of models that nothing needs |
//! | [`context`] | the state that a node shares with its coordinator |
//! | `requests` | the entry point for client requests |
//! | `gateway` | forwards requests to the coordinator, with retries and timeouts |
//! | `coordinator` | everything that only the leader does |
//! | `replicas` | executes the coordinator's replication commands |
//! | `held_rows` | has the rows of this node's tasks written as parts |
//! | `writers` | drives this node's writers |
//! | `inspections` | tells the coordinator what this node sees at a destination |
//! | `salvage` | salvages the files of a log that `rebuild` has replaced |
//! | `joining`, `leaving`, `shutdown` | joining, decommissioning and graceful shutdown |
//! | `rate_history` | keeps the recent rates and failures for the dashboard |
//! | `health` | reports this node's disk and link health, and tracks unreachable members |
//!
//! # Driving a node
//!
//! In each iteration of its event loop, the driver calls [`Node::handle`] any number of times, then
//! [`Node::poll_output`] until it returns `None`, then [`Node::poll_timeout`]. All proposals of one
//! iteration share one log write (group commit).

// No files, sockets, clocks or threads: see .clippy.toml.
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]

pub(crate) mod context;
mod coordinator;
mod gateway;
mod health;
mod held_rows;
mod inspections;
pub mod io;
mod joining;
mod leaving;
mod model_files;
mod rate_history;
mod replicas;
mod requests;
mod salvage;
mod shutdown;
pub mod state;
mod stored_refusal;
#[cfg(test)]
mod tests;
mod writers;

use std::collections::{BTreeSet, VecDeque};

use dlc_messages::client::Reply;
use dlc_messages::peer::{ForwardId, PeerMessage};
use dlc_messages::scheduler::SchedulerMessage;
use dlc_messages::scheduler::listing::ListRequest;
use dlc_messages::scheduler::task::Listed;
use dlc_messages::sdfs::LocatedVersion;
use dlc_raft::{CORRUPT_LOG_ADVICE, Payload, Raft};
use dlc_scheduler::worker::{Worker, WorkerOutput};
use dlc_sdfs::local_replicas::LocalReplicas;
use dlc_types::encoding::stored::Stored as _;
use dlc_types::failpoints::Failpoint;
use dlc_types::{
    BlobId, DiskState, Member, SLOW_LINK_WARNING, ServerId, Term, Time, View, failpoints,
};

use self::context::Context;
use self::gateway::Gateway;
use self::health::Loss;
use self::held_rows::Drain;
use self::inspections::Inspections;
use self::io::{NodeEvent, Output, RequestToken, StartupState};
use self::joining::Joining;
use self::leaving::Leaving;
use self::rate_history::RateHistory;
use self::state::ReplicatedState;
use self::writers::Writers;
use crate::coordinator::Coordinator;

/// The state machine of one node. The crate documentation describes how to drive it.
pub struct Node {
    ctx: Context,
    /// Present only while this node is the Raft leader.
    coordinator: Option<Coordinator>,
    joining: Joining,
    leaving: Option<Leaving>,
    drain: Drain,
    /// The clients that have asked this node to prepare for a stop. They wait for their replies
    /// until its held rows are stored.
    stop_waiters: Vec<RequestToken>,
    /// The clients that wait for this node's `rebuild`.
    rebuild_waiters: Vec<RequestToken>,
    worker: Worker,
    writers: Writers,
    inspections: Inspections,
    gateway: Gateway,
    rate_history: RateHistory,
    replicas: LocalReplicas,
    /// When to next report to the leader where the replicas on this disk differ from the catalog.
    report_at: Time,
    /// The id of the last report of unlisted replicas. It starts at a random value, so that replies
    /// meant for an earlier process are ignored.
    report_id: u64,
    /// The number of replicas found corrupt or missing since the start.
    lost_replicas: u64,
    /// The replicas that were most recently found corrupt or missing, newest first.
    losses: VecDeque<Loss>,
    /// The file versions salvaged from this node's old log after `rebuild` has replaced it. They
    /// are reported to the coordinator until the new catalog knows them.
    discarded: Vec<LocatedVersion>,
    /// The state of this node's disk, from the last [`NodeEvent::Disk`].
    disk: DiskState,
    /// Whether this node's link is slow, from the last [`NodeEvent::SlowLink`].
    is_slow: bool,
    /// The minimum size of the applied log entries, in bytes, that triggers a snapshot.
    snapshot_bytes: usize,
}

/// Decodes the state in a snapshot. The snapshot of an empty log yields the initial state.
///
/// # Panics
/// If the snapshot cannot be decoded. It came from this node's disk or from the leader, and without
/// it this node's state would diverge from the others'.
fn decode_snapshot(snapshot: &dlc_raft::Snapshot) -> ReplicatedState {
    if snapshot.index.0 == 0 {
        return ReplicatedState::default();
    }
    match ReplicatedState::from_stored(&snapshot.state) {
        Ok(mut state) => {
            state.catalog.intern_all();
            state
        }
        Err(error) => panic!(
            "the snapshot at log entry {} cannot be decoded ({error}): move the files `log` and \
             `format` out of this node's data directory and restart it; it keeps its replicas",
            snapshot.index.0
        ),
    }
}

impl Node {
    /// Creates a node that has not joined yet.
    ///
    /// # Panics
    /// If the recovered snapshot cannot be decoded.
    pub fn new(start: StartupState, now: Time) -> Node {
        let mut seeds = dlc_types::Rng::new(start.seed);
        let config = dlc_raft::Config {
            retained_bytes: start.snapshot_bytes / 4,
            ..dlc_raft::Config::default()
        };
        let snapshot = start.recovered.snapshot.as_ref();
        // The entries after the snapshot are applied only once Raft knows that they are committed.
        let state =
            snapshot.map_or_else(ReplicatedState::default, |snapshot| decode_snapshot(snapshot));
        let replicas = LocalReplicas::new(start.me.clone(), start.local_blobs);
        let recovered = start.recovered;
        let raft = Raft::new(config, start.me.clone(), recovered, seeds.next_u64(), now);
        let mut worker = Worker::new(start.parallelism, start.shares);
        worker.writable = start.writable;
        worker.is_unconfined = start.is_unconfined;
        let mut node = Node {
            coordinator: None,
            joining: Joining::default(),
            leaving: None,
            drain: Drain::NotBegun,
            stop_waiters: Vec::new(),
            rebuild_waiters: Vec::new(),
            worker,
            writers: Writers::default(),
            inspections: Inspections::default(),
            gateway: Gateway::new(seeds.next_u64(), now),
            rate_history: RateHistory::default(),
            replicas,
            report_at: now,
            report_id: seeds.next_u64(),
            lost_replicas: 0,
            discarded: Vec::new(),
            losses: VecDeque::new(),
            disk: DiskState::Ok,
            is_slow: false,
            snapshot_bytes: start.snapshot_bytes,
            ctx: Context {
                me: start.me,
                now,
                started: now,
                started_wall: start.wall_time,
                applied_at: now,
                applied_uptime: state.jobs.uptime,
                raft,
                state,
                view: View::default(),
                unreachable: BTreeSet::new(),
                stopping: None,
                outputs: VecDeque::new(),
                loopback: VecDeque::new(),
            },
        };
        node.remove_deleted();
        node
    }

    /// Handles one event. Its effects are returned by the following [`Node::poll_output`] calls.
    pub fn handle(&mut self, now: Time, event: NodeEvent) {
        self.ctx.now = self.ctx.now.max(now);
        let now = self.ctx.now;
        match event {
            NodeEvent::PrepareJoin { cluster, bootstrap: begins } => {
                self.handle_prepare_join(cluster, begins)
            }
            NodeEvent::Joined { member, .. } => self.handle_joined(member),
            NodeEvent::ReceivesDatagrams(are_received) => {
                self.joining.lacks_datagrams = !are_received
            }
            NodeEvent::JoinDelayed(status) => self.joining.status = Some(status),
            NodeEvent::JoinRefused(reason) => self.handle_join_refused(reason),
            NodeEvent::View(view) => self.handle_view(view),
            NodeEvent::Left => self.handle_left(),
            NodeEvent::Message { from, message } => self.handle_message(from, message),
            NodeEvent::Reachability { to, is_reachable } => {
                self.handle_reachability(to, is_reachable)
            }
            NodeEvent::Request { token, request } => self.handle_request(token, request),
            NodeEvent::Stored { token, blobs } => {
                // The upload is acknowledged only after this reply. So the node knows of a replica
                // before the catalog lists it, and does not report it as missing.
                for blob in blobs {
                    self.replicas.handle_stored(blob);
                }
                self.ctx.reply(token, Reply::Done);
            }
            NodeEvent::Persisted(ticket) => self.ctx.raft.handle_persisted(now, ticket),
            NodeEvent::FetchProgress(bytes) => self.handle_fetch_progress(bytes),
            NodeEvent::Fetched(results) => self.handle_fetched(results),
            NodeEvent::Pushed { file, accuracy } => self.with_coordinator(|coordinator, ctx| {
                coordinator.handle_pushed(ctx, file, accuracy)
            }),
            NodeEvent::PartWritten(report) => self.handle_part_written(report),
            NodeEvent::Removed(blobs) => self.replicas.handle_removed(&blobs),
            NodeEvent::Corrupt(_) if failpoints::is_active(Failpoint::CorruptionIgnored) => {}
            NodeEvent::Corrupt(blob) => {
                // Several readers may find the same damage, which must count as one loss.
                if self.replicas.handle_corrupt(blob) {
                    self.record_loss(blob);
                    self.report_missing(vec![blob]);
                }
            }
            NodeEvent::Disk(state) => self.disk = state,
            NodeEvent::SlowLink(is_slow) => self.is_slow = is_slow,
            NodeEvent::PageRead { job, first, files } => {
                self.with_coordinator(|coordinator, ctx| {
                    coordinator.handle_page(ctx, job, first, files)
                })
            }
            NodeEvent::SourceChecked { job, access } => {
                if self.worker.sources.handle_checked(now, job, access) {
                    self.worker.report_now();
                }
            }
            NodeEvent::Listed { request, listed } => {
                self.handle_listed(request, listed.map(|listed| *listed))
            }
            NodeEvent::Downloads(report) => self.worker.handle_downloads(now, report),
            NodeEvent::Writer(report) => self.writers.handle_report(&self.ctx, report),
            NodeEvent::Inspected { job, inspection } => {
                self.inspections.handle_result(&mut self.ctx, job, *inspection)
            }
            NodeEvent::TaskDone(result) => self.worker.handle_result(now, result),
            NodeEvent::ModelLoaded { model, result } => {
                self.worker.models.handle_loaded(now, model, result);
                self.worker.report_now();
            }
            NodeEvent::ModelsEvicted(models) => {
                self.worker.models.handle_unloaded(&models);
                self.worker.report_now();
            }
            NodeEvent::Stalled(duration) => self.ctx.raft.handle_stall(now, duration),
            NodeEvent::Timeout => self.ctx.raft.handle_timeout(now),
        }
    }

    /// Returns the next output for the driver, or `None` once there are no more.
    ///
    /// # Panics
    /// If a committed log entry or a snapshot cannot be decoded.
    pub fn poll_output(&mut self) -> Option<Output> {
        if self.ctx.outputs.is_empty() {
            self.run_until_idle();
        }
        self.ctx.outputs.pop_front()
    }

    /// Returns the time by which the driver must deliver [`NodeEvent::Timeout`].
    pub fn poll_timeout(&self) -> Option<Time> {
        let raft = &self.ctx.raft;
        let disk_deadline = raft.disk_deadline();
        let coordinator = self.coordinator.as_ref();
        let times = [
            raft.poll_timeout(),
            // Once this deadline has passed, the disk is already known to hang.
            disk_deadline.filter(|deadline| *deadline > self.ctx.now),
            self.worker.poll_timeout(),
            self.writers.poll_timeout(),
            self.inspections.poll_timeout(),
            self.gateway.poll_timeout(raft.leader().is_some()),
            self.joining.poll_timeout(),
            self.drain_deadline(),
            self.leaving.as_ref().and_then(Leaving::poll_timeout),
            self.ctx.stopping.map(|client| client.deadline),
            self.has_replicas_to_report().then_some(self.report_at),
            coordinator.and_then(|coordinator| coordinator.poll_timeout(&self.ctx)),
        ];
        times.into_iter().flatten().min()
    }

    /// Returns the replicated state, for invariant checkers and metrics.
    pub fn state(&self) -> &ReplicatedState {
        &self.ctx.state
    }

    /// Returns the Raft instance, for invariant checkers and metrics.
    pub fn raft(&self) -> &Raft {
        &self.ctx.raft
    }

    /// Returns the number of client requests pending here, in the gateway and in the coordinator.
    pub fn pending_requests(&self) -> usize {
        let coordinator = self.coordinator.as_ref();
        self.gateway.len() + coordinator.map_or(0, Coordinator::pending_requests)
    }

    /// Returns whether the catalog lists `blob` or may still come to list it. Only the leader can
    /// rule that out; other nodes return true. For tests and the simulator.
    pub fn may_list(&self, blob: &BlobId) -> bool {
        let coordinator = self.coordinator.as_ref();
        coordinator.is_none_or(|coordinator| coordinator.may_list(&self.ctx.state, blob))
    }

    /// Checks the node's internal consistency.
    ///
    /// # Panics
    /// If an invariant is violated.
    pub fn check_invariants(&self) {
        self.ctx.raft.check_invariants();
        self.ctx.state.catalog.check_invariants();
        self.ctx.state.datasets.check_invariants(&self.ctx.state.catalog);
        self.replicas.check_invariants(&self.ctx.state.catalog);
        if let Some(coordinator) = &self.coordinator {
            coordinator.check_invariants(&self.ctx.state);
        }
    }

    /// Routes messages and outputs between the components until none are left. `handle` only
    /// records an event; the resulting work happens here.
    fn run_until_idle(&mut self) {
        loop {
            self.advance();
            let mut made_progress = false;
            while let Some(message) = self.ctx.loopback.pop_front() {
                made_progress = true;
                self.handle_message(self.ctx.me.clone(), message);
            }
            while let Some(output) = self.worker.poll_output(self.ctx.now) {
                made_progress = true;
                self.handle_worker_output(output);
            }
            if made_progress {
                continue;
            }
            // Raft goes last, so that all proposals of this iteration share one log write.
            while let Some(output) = self.ctx.raft.poll_output() {
                made_progress = true;
                self.handle_raft_output(output);
            }
            if !made_progress {
                return;
            }
        }
    }

    /// Runs all work that a timer or a newly applied entry has made due.
    fn advance(&mut self) {
        // This comes first: the node may already lead a later term that Raft has not announced yet.
        let deposed = self.coordinator.take_if(|coordinator| coordinator.is_deposed(&self.ctx));
        if let Some(deposed) = deposed {
            deposed.step_down(&mut self.ctx);
        }
        self.worker.handle_applied(&self.ctx.state.jobs);
        self.advance_held_rows();
        self.begin_handover();
        self.announce_health();
        self.forward_requests();
        self.report_replicas();
        self.stop_needless_task();
        self.unload_idle_models();
        self.load_next_model();
        self.check_sources();
        self.advance_writers();
        self.advance_join();
        self.with_coordinator(|coordinator, ctx| coordinator.advance(ctx));
        self.reply_to_rebuild_waiters();
        self.advance_leave();
        self.advance_stop();
        self.compact_log();
        self.rate_history.sample(self.ctx.now, &self.ctx.state.jobs, self.ctx.uptime());
    }

    fn unload_idle_models(&mut self) {
        for model in self.worker.models.take_idle(self.ctx.now, &self.ctx.state.jobs) {
            self.ctx.outputs.push_back(Output::Unload(model));
            self.worker.report_now();
        }
    }

    /// Starts loading the next model that is needed, if any.
    fn load_next_model(&mut self) {
        let ctx = &self.ctx;
        let models = &mut self.worker.models;
        let next = models.next_load(ctx.now, &ctx.state.jobs, |model| ctx.model_files(model));
        if let Some((files, needed)) = next {
            self.ctx.outputs.push_back(Output::Load { files, needed });
        }
    }

    /// Checks whether this node can read the input directory of each job whose check is due.
    fn check_sources(&mut self) {
        let ctx = &mut self.ctx;
        while let Some((job, source)) = self.worker.sources.next_check(ctx.now, &ctx.state.jobs) {
            ctx.outputs.push_back(Output::CheckSource { job, source });
        }
    }

    /// Stops the running task if its job was aborted, or has all its rows.
    fn stop_needless_task(&mut self) {
        // A job that this node does not know yet may be in a log entry that is still on its way.
        let jobs = &self.ctx.state.jobs;
        let has_ended = |job| jobs.job(job).is_some_and(|job| job.is_aborted() || job.has_ended());
        if self.worker.poll_stop(has_ended) {
            self.ctx.outputs.push_back(Output::StopTask);
        }
    }

    fn advance_writers(&mut self) {
        self.worker.is_spot = self.is_worker();
        self.inspections.advance(&mut self.ctx);
        if let Some(statuses) = self.writers.advance(&mut self.ctx) {
            self.worker.writers = statuses;
            self.worker.report_now();
        }
    }

    fn handle_worker_output(&mut self, output: WorkerOutput) {
        match output {
            WorkerOutput::Send(leader, message) => {
                if let Some(leader) = self.ctx.view.members.get(&leader).map(Member::server_id) {
                    self.ctx.send(leader, PeerMessage::Scheduler(message));
                }
            }
            WorkerOutput::Read(request) => self.ctx.outputs.push_back(Output::List(request)),
            WorkerOutput::Download(order) => self.ctx.outputs.push_back(Output::Download(order)),
            WorkerOutput::DropCalls(model, inputs) => {
                self.ctx.outputs.push_back(Output::DropCalls { model, inputs })
            }
        }
    }

    fn handle_listed(&mut self, request: ListRequest, listed: Option<Listed>) {
        // Only the request for a section has a read id.
        if request.read.is_some() {
            return self.worker.handle_shard_read(self.ctx.now, &request, listed);
        }
        self.worker.sources.end_listing(&request);
        // A page is valid whichever leader has asked for it.
        if let Some(Listed { page, .. }) = listed {
            self.send_to_leader(SchedulerMessage::Listed(request, page.into()));
        }
    }

    fn send_to_leader(&mut self, message: SchedulerMessage) {
        if let Some(leader) = self.ctx.raft.leader().cloned() {
            self.ctx.send(leader, PeerMessage::Scheduler(message));
        }
    }

    fn handle_scheduler_message(&mut self, from: ServerId, message: SchedulerMessage) {
        match message {
            SchedulerMessage::WorkerReport(report) => self.with_coordinator(|coordinator, ctx| {
                coordinator.handle_worker_report(ctx, &from, *report)
            }),
            SchedulerMessage::Assign(assignment) => {
                if let Some(task) =
                    self.worker.accept(self.ctx.now, &from.node, *assignment, &self.ctx.view)
                {
                    self.ctx.outputs.push_back(Output::Run(task));
                }
            }
            SchedulerMessage::List(request) => {
                if self.worker.sources.begin_listing(&request) {
                    self.ctx.outputs.push_back(Output::List(request));
                }
            }
            SchedulerMessage::Listed(request, page) => self.with_coordinator(|coordinator, ctx| {
                coordinator.handle_listed(ctx, &from.node, &request, *page)
            }),
            SchedulerMessage::Lease(update) => self.worker.handle_lease(&from.node, update),
            SchedulerMessage::ReadShards(order) => {
                self.worker.handle_read_order(self.ctx.now, &from.node, order)
            }
            SchedulerMessage::ShardsRead(job, replies) => {
                self.with_coordinator(|coordinator, ctx| {
                    coordinator.handle_shards_read(ctx, &from.node, job, replies)
                })
            }
            SchedulerMessage::WritePart(order) => self.handle_part_order(from, order),
            SchedulerMessage::PartReport(report) => self
                .with_coordinator(|coordinator, ctx| coordinator.handle_part_report(ctx, *report)),
            SchedulerMessage::Drained => self.handle_drained(),
            SchedulerMessage::Inspect(request) => {
                self.inspections.handle_request(&mut self.ctx, from, *request)
            }
            SchedulerMessage::Inspected(reply) => self
                .with_coordinator(|coordinator, _| coordinator.handle_inspected(&from.node, reply)),
            SchedulerMessage::Lookup(request) => self.writers.handle_lookup(from, request),
            SchedulerMessage::LookupReply(reply) => {
                self.with_coordinator(|coordinator, _| coordinator.handle_lookup_reply(reply))
            }
        }
    }

    /// Compacts the log into a snapshot once it is large enough. It must also be twice the size of
    /// the state, so that all snapshots together write no more bytes than the log does.
    fn compact_log(&mut self) {
        let raft = &self.ctx.raft;
        if raft.applied_bytes() >= self.snapshot_bytes.max(2 * raft.snapshot_bytes()) {
            let state = &self.ctx.state;
            self.ctx.raft.compact(state.applied, state.to_stored().into());
        }
    }

    /// Calls the coordinator, if this node is the leader.
    fn with_coordinator(&mut self, call: impl FnOnce(&mut Coordinator, &mut Context)) {
        if let Some(coordinator) = &mut self.coordinator {
            call(coordinator, &mut self.ctx);
        }
    }

    fn handle_view(&mut self, view: View) {
        self.rate_history.handle_view(self.ctx.now, &self.ctx.view, &view);
        let members = || view.storage_nodes();
        let live = members().map(Member::server_id).collect();
        self.ctx.raft.handle_members(self.ctx.now, live);
        // Workers need the log to know the jobs and models, but never count toward a quorum.
        let workers = view.members.values().filter(|member| member.is_worker);
        self.ctx.raft.handle_observers(self.ctx.now, workers.map(Member::server_id).collect());
        // Replies must not wait for a disk that hangs, or for a slow link (guarantees P13 and P17).
        let hanging = members().filter(|member| {
            member.health.disk == DiskState::Hanging
                && !failpoints::is_active(Failpoint::WaitForBadDisks)
        });
        self.ctx.raft.handle_stalled_disks(hanging.map(Member::server_id).collect());
        let slow = members().filter(|member| member.health.is_slow && view.should_avoid(member));
        self.ctx.raft.handle_slow_links(slow.map(Member::server_id).collect());
        for (node, Member { health: new, .. }) in &view.members {
            let old =
                self.ctx.view.members.get(node).map(|member| member.health).unwrap_or_default();
            if new.disk != old.disk {
                log::warn!("the disk of {node} {}", new.disk);
            }
            if new.is_slow != old.is_slow {
                log::warn!(
                    "{node} {}",
                    if new.is_slow { SLOW_LINK_WARNING } else { "is no longer slow" }
                );
            }
        }
        let unreachable = &mut self.ctx.unreachable;
        unreachable.retain(|server| view.live_member(server).is_some());
        if let Some(member) = view.members.get(&self.ctx.me.node)
            && let Some(own) = &mut self.joining.member
        {
            *own = member.clone();
        }
        self.ctx.view = view;
        // The last report was dropped if this node or the leader was not a member.
        self.worker.report_now();
        self.with_coordinator(|coordinator, ctx| coordinator.handle_view(ctx));
    }

    fn handle_message(&mut self, from: ServerId, message: PeerMessage) {
        let now = self.ctx.now;
        match message {
            PeerMessage::Raft(message) => {
                self.ctx.raft.handle_message(now, from, message);
            }
            PeerMessage::Sdfs(message) => self.handle_sdfs_message(from, message),
            PeerMessage::Scheduler(message) => self.handle_scheduler_message(from, message),
            PeerMessage::Forward { token, request } => match &mut self.coordinator {
                Some(coordinator) => {
                    coordinator.handle_request(
                        &mut self.ctx,
                        ForwardId { server: from, token },
                        request,
                    );
                }
                // This node is not the leader, so the sender must retry. Passing the request on
                // could loop between nodes that disagree about the leader.
                None => self.ctx.send(from, PeerMessage::Retry { token }),
            },
            // The driver sends and stores audit entries.
            PeerMessage::Audit(_) => {}
            PeerMessage::ForwardReply { token, reply } => {
                // A retransmitted request may get several replies, or a reply after its timeout.
                if let Some(client) = self.gateway.handle_reply(token) {
                    self.ctx.reply(client, *reply);
                }
            }
            PeerMessage::Retry { token } => self.gateway.handle_retry(now, token),
        }
    }

    fn handle_raft_output(&mut self, output: dlc_raft::Output) {
        match output {
            dlc_raft::Output::Send { to, message } => {
                self.ctx.send(to, PeerMessage::Raft(message));
            }
            dlc_raft::Output::Persist(write) => {
                self.ctx.outputs.push_back(Output::Persist(write));
            }
            dlc_raft::Output::Apply(entry) => self.apply(&entry),
            dlc_raft::Output::Restore(snapshot) => self.install_snapshot(&snapshot),
            dlc_raft::Output::Durable(index) => {
                self.with_coordinator(|coordinator, ctx| coordinator.handle_durable(ctx, index))
            }
            dlc_raft::Output::ReadReady { id } => {
                self.with_coordinator(|coordinator, ctx| coordinator.handle_read_ready(ctx, id))
            }
            // The coordinator has stepped down, and has told all its waiters to retry.
            dlc_raft::Output::ReadFailed { .. } => {}
            dlc_raft::Output::Leader { term, leader } => self.handle_leader(term, leader),
        }
    }

    /// Applies a committed log entry to the replicated state, and tells the coordinator.
    ///
    /// # Panics
    /// If the entry cannot be decoded, which stops the process. Skipping it would make this node's
    /// state diverge from the others', and the next snapshot would make that permanent.
    fn apply(&mut self, entry: &dlc_raft::Entry) {
        let outcome = self.ctx.state.apply(entry).unwrap_or_else(|error| {
            panic!(
                "log entry {} cannot be decoded ({error}), so this node stops. Check that all \
                 nodes run the same version. If they do, {CORRUPT_LOG_ADVICE}",
                entry.index.0
            )
        });
        // Only a command has the uptime. If the empty entry of a new leader counted too, the time
        // of the failover would be missing from the uptime, and so from the rates.
        if let Payload::Command(_) = entry.payload {
            self.ctx.synchronize_uptime();
        }
        self.remove_deleted();
        self.with_coordinator(|coordinator, ctx| coordinator.handle_applied(ctx, entry, outcome));
    }

    fn install_snapshot(&mut self, snapshot: &dlc_raft::Snapshot) {
        let previous = std::mem::replace(&mut self.ctx.state, decode_snapshot(snapshot));
        self.ctx.synchronize_uptime();
        // An empty snapshot means that this node's log is being discarded. The files of a worker's
        // log are salvaged by the storage nodes that hold them.
        if snapshot.index.0 == 0 && !self.is_worker() {
            self.salvage_files(&previous.catalog);
        }
        // A snapshot does not say what has changed, so all local replicas are compared with it.
        self.replicas.handle_restored();
        self.remove_deleted();
    }

    fn handle_leader(&mut self, term: Term, leader: Option<ServerId>) {
        let now = self.ctx.now;
        match &leader {
            Some(leader) => {
                self.rate_history.handle_coordinator(now, &leader.node);
                self.ctx.outputs.push_back(Output::NewCoordinator(leader.node.clone(), term));
            }
            None => log::info!("no coordinator is known, term {}", term.0),
        }
        let name = leader.as_ref().map(|leader| leader.node.clone());
        self.worker.handle_leader(term, name);
        // The coordinator collects reports from now on, but acts only once it has caught up.
        if leader.as_ref() == Some(&self.ctx.me) && self.coordinator.is_none() {
            self.coordinator = Some(Coordinator::new(term, &mut self.ctx));
        }
        self.gateway.handle_leader(now, leader.is_some());
    }
}
