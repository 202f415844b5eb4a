//! One node: the cores and the coordinator put together.
//!
//! A [`Node`] has what every node has: the log (`consensus`), the replicated [`state`], its copies
//! of files (`store::local_copies`), its worker (`schedule::worker`) and the commands of its clients.
//! While it leads the log it also has a [`Coordinator`]. The failure detector (`membership`) runs
//! on a thread of its own and sends views.
//!
//! | file | what it does |
//! |---|---|
//! | `requests` | the entry point for clients' commands |
//! | `gateway` | forwards commands to the coordinator, and returns the answers |
//! | `copies` | carries out the coordinator's orders about files |
//! | `discarded` | keeps the files of a log that `rebuild` has replaced |
//! | [`state`] | applies the entries of the log |
//! | `joining`, `leaving`, `stopping` | how this node becomes a member, how it leaves, and what it does before it is shut down |
//! | `condition` | tells the members what is wrong with this node's disk or link, and knows who cannot be reached |
//! | [`io`] | what the node and its driver tell each other |
//! | [`context`] | what the node and its coordinator share |
//!
//! Decides: which part hears of which event. Leaves to others: the rules of each part, and all
//! devices (`threads`).
//!
//! Contract: any number of [`Node::handle`] calls, then [`Node::poll_output`] until it is `None`,
//! then [`Node::poll_timeout`]. All proposals of such a turn share one log write.

pub mod context;
mod coordinator;
mod discarded;
mod gateway;
mod health;
pub mod io;
mod joining;
mod leaving;
mod replicas;
mod requests;
pub mod state;
mod stopping;
#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, VecDeque};

use dlc_protocol::client::Reply;
use dlc_protocol::failpoints;
use dlc_protocol::failpoints::Bug;
use dlc_protocol::peer::PeerMessage;
use dlc_protocol::scheduler::ScheduleMessage;
use dlc_protocol::sdfs::Located;
use dlc_protocol::types::{
    BlobId, DiskState, Member, SLOW_LINK, Server, Term, Time, Version, View,
};
use dlc_raft::{Consensus, DAMAGED_LOG_ADVICE};
use dlc_scheduler::worker::Worker;
use dlc_sdfs::local_replicas::LocalCopies;

use self::context::Context;
use self::gateway::Gateway;
use self::io::{NodeEvent, Output, RequestToken, Start};
use self::joining::Joining;
use self::leaving::Leaving;
use self::state::State;
use crate::coordinator::Coordinator;

pub struct Node {
    ctx: Context,
    /// Only while this node leads the log.
    coordinator: Option<Coordinator>,
    joining: Joining,
    leaving: Option<Leaving>,
    /// Clients that wait for this node to rebuild the log.
    rebuilding: Vec<RequestToken>,
    worker: Worker,
    gateway: Gateway,
    copies: LocalCopies,
    /// When the leader next hears of copies that are missing or not in the catalog.
    report_at: Time,
    /// Number of the last question about copies that are not in the catalog. Starts at a random
    /// number, so that answers meant for an earlier process are ignored.
    question: u64,
    /// Copies that were found to be corrupt or gone since the start.
    lost_copies: u64,
    /// When the last of them were found, the newest first.
    losses: VecDeque<Time>,
    /// The files of a discarded log which the catalog may never have had.
    discarded: Vec<(Version, Located)>,
    /// See [`NodeEvent::Disk`] and [`NodeEvent::SlowLink`].
    disk: DiskState,
    is_slow: bool,
    /// See [`Start::snapshot_bytes`].
    snapshot_bytes: usize,
}

/// The state in a snapshot. The snapshot of an empty log has none.
///
/// *Panics* if the snapshot cannot be read: it came from this node's disk or from the leader, and
/// without it the node would contradict all others.
fn restore(snapshot: &dlc_raft::Snapshot) -> State {
    if snapshot.index.0 == 0 {
        return State::default();
    }
    match State::decode(&snapshot.state) {
        Ok(mut state) => {
            state.catalog.intern_all();
            state
        }
        Err(error) => panic!(
            "the snapshot of log entry {} cannot be read ({error}): move the files `log` and `format` out \
             of this node's data directory and start it again; it keeps its copies of files",
            snapshot.index.0
        ),
    }
}

impl Node {
    /// A node that starts and has not joined yet.
    pub fn new(start: Start, now: Time) -> Node {
        let mut seeds = dlc_protocol::types::Rng::new(start.seed);
        let config = dlc_raft::Config {
            retained_bytes: start.snapshot_bytes / 4,
            ..dlc_raft::Config::default()
        };
        let snapshot = start.recovered.snapshot.as_ref();
        let state = snapshot.map_or_else(State::default, |snapshot| restore(snapshot));
        let copies = LocalCopies::new(start.me.clone(), start.held);
        let recovered = start.recovered;
        let consensus = Consensus::new(config, start.me.clone(), recovered, seeds.next_u64(), now);
        let mut node = Node {
            coordinator: None,
            joining: Joining::default(),
            leaving: None,
            rebuilding: Vec::new(),
            worker: Worker::new(start.images),
            gateway: Gateway::new(seeds.next_u64(), now),
            copies,
            report_at: now,
            question: seeds.next_u64(),
            lost_copies: 0,
            discarded: Vec::new(),
            losses: VecDeque::new(),
            disk: DiskState::Ok,
            is_slow: false,
            snapshot_bytes: start.snapshot_bytes,
            ctx: Context {
                me: start.me,
                now,
                wall: (now, start.wall),
                applied: now,
                consensus,
                state,
                view: View::default(),
                unreachable: BTreeSet::new(),
                stopping: None,
                outputs: VecDeque::new(),
                local: VecDeque::new(),
            },
        };
        node.remove_deleted();
        node
    }

    /// Takes in one event. Its effects come with the next [`Node::poll_output`].
    pub fn handle(&mut self, now: Time, input: NodeEvent) {
        self.ctx.now = self.ctx.now.max(now);
        let now = self.ctx.now;
        match input {
            NodeEvent::Enter { cluster, begins } => self.handle_enter(cluster, begins),
            NodeEvent::Joined { member, .. } => self.handle_joined(member),
            NodeEvent::Datagrams(arrive) => self.joining.lacks_datagrams = !arrive,
            NodeEvent::JoinWaits(status) => self.joining.status = Some(status),
            NodeEvent::JoinRefused(reason) => self.handle_join_refused(reason),
            NodeEvent::View(view) => self.handle_view(view),
            NodeEvent::Left => self.handle_left(),
            NodeEvent::Message { from, message } => self.handle_message(from, message),
            NodeEvent::Connection { to, is_reachable } => self.handle_connection(to, is_reachable),
            NodeEvent::Request { token, request } => self.handle_request(token, request),
            NodeEvent::Stored { token, blobs } => {
                for blob in blobs {
                    self.copies.handle_stored(blob);
                }
                self.ctx.reply(token, Reply::Done);
            }
            NodeEvent::Persisted(ticket) => self.ctx.consensus.handle_persisted(now, ticket),
            NodeEvent::Fetching(bytes) => self.handle_fetching(bytes),
            NodeEvent::Fetched(results) => self.handle_fetched(results),
            NodeEvent::Pushed(file) => self.as_leader(|it, ctx| it.handle_pushed(ctx, file)),
            NodeEvent::Removed(blobs) => self.copies.handle_removed(&blobs),
            NodeEvent::Corrupt(_) if failpoints::is(Bug::DecayIgnored) => {}
            NodeEvent::Corrupt(blob) => {
                if self.copies.handle_corrupt(blob) {
                    self.count_loss();
                    self.report_missing(vec![blob]);
                }
            }
            NodeEvent::Disk(state) => self.disk = state,
            NodeEvent::SlowLink(is_slow) => self.is_slow = is_slow,
            NodeEvent::AccuracyComputed { job, accuracy } => {
                self.as_leader(|coordinator, ctx| coordinator.end_job(ctx, job, accuracy))
            }
            NodeEvent::TaskDone(result) => self.worker.handle_result(result),
            NodeEvent::ModelLoaded { network, result } => {
                self.worker.networks.handle_loaded(now, network, result);
                self.worker.report_at_once();
            }
            NodeEvent::Unloaded(networks) => {
                self.worker.networks.handle_unloaded(&networks);
                self.worker.report_at_once();
            }
            NodeEvent::Stalled(span) => self.ctx.consensus.handle_stall(now, span),
            NodeEvent::Timeout => self.ctx.consensus.handle_timeout(now),
        }
    }

    /// The next output for the driver. `None` if there is none.
    pub fn poll_output(&mut self) -> Option<Output> {
        if self.ctx.outputs.is_empty() {
            self.settle();
        }
        self.ctx.outputs.pop_front()
    }

    /// When to call [`Node::handle`] with a timeout, at the latest.
    pub fn poll_timeout(&self) -> Option<Time> {
        let consensus = &self.ctx.consensus;
        let disk_deadline = consensus.disk_deadline();
        let coordinator = self.coordinator.as_ref();
        let times = [
            consensus.poll_timeout(),
            // Once it has passed, the disk is known to hang.
            disk_deadline.filter(|deadline| *deadline > self.ctx.now),
            self.worker.poll_timeout(),
            self.gateway.poll_timeout(consensus.leader().is_some()),
            self.joining.poll_timeout(),
            self.leaving.as_ref().and_then(Leaving::poll_timeout),
            self.ctx.stopping.map(|(_, deadline)| deadline),
            self.has_copies_to_report().then_some(self.report_at),
            coordinator.and_then(|coordinator| coordinator.poll_timeout(&self.ctx)),
        ];
        times.into_iter().flatten().min()
    }

    /// The replicated state, for watchers and counters.
    pub fn state(&self) -> &State {
        &self.ctx.state
    }

    /// The log, for watchers and counters.
    pub fn consensus(&self) -> &Consensus {
        &self.ctx.consensus
    }

    /// How many commands of clients wait here, as their node or as the coordinator.
    pub fn waiting(&self) -> usize {
        let coordinator = self.coordinator.as_ref();
        self.gateway.len() + coordinator.map_or(0, Coordinator::waiting)
    }

    /// Whether a copy of `blob` that the catalog does not know may still be listed, as far as this
    /// node, the leader, knows. For tests and the simulator.
    pub fn may_list(&self, blob: &BlobId) -> bool {
        let coordinator = self.coordinator.as_ref();
        coordinator.is_none_or(|it| it.may_list(&self.ctx.state, blob))
    }

    /// Panics where the state contradicts itself.
    pub fn check_invariants(&self) {
        self.ctx.consensus.check_invariants();
        self.ctx.state.catalog.check_invariants();
        self.copies.check_invariants(&self.ctx.state.catalog);
        if let Some(coordinator) = &self.coordinator {
            coordinator.check_invariants(&self.ctx.state);
        }
    }

    /// Passes messages and outputs between the parts until none is left. `handle` only records an event; the
    /// work happens here.
    fn settle(&mut self) {
        loop {
            self.advance();
            let mut moved = false;
            while let Some(message) = self.ctx.local.pop_front() {
                moved = true;
                self.handle_message(self.ctx.me.clone(), message);
            }
            if let Some((leader, report)) = self.worker.poll_output(self.ctx.now)
                && let Some(leader) = self.ctx.view.members.get(&leader).map(Member::server)
            {
                moved = true;
                let message = ScheduleMessage::Report(report);
                self.ctx.send(leader, PeerMessage::Schedule(message));
            }
            if moved {
                continue;
            }
            // Last, so that all proposals of the turn share one write.
            while let Some(output) = self.ctx.consensus.poll_output() {
                moved = true;
                self.handle_consensus_output(output);
            }
            if !moved {
                return;
            }
        }
    }

    /// Runs every duty whose time has come or whose log entry is applied.
    fn advance(&mut self) {
        // First, because this node may lead the next term too, before that is announced.
        let deposed = self.coordinator.take_if(|coordinator| coordinator.is_deposed(&self.ctx));
        if let Some(deposed) = deposed {
            deposed.dismiss(&mut self.ctx);
        }
        self.announce_condition();
        self.forward_requests();
        self.report_copies();
        self.load_next_network();
        self.advance_join();
        self.as_leader(|coordinator, ctx| coordinator.advance(ctx));
        self.answer_rebuilding();
        self.advance_leave();
        self.advance_stop();
        self.compact_log();
    }

    /// Loads the next network, if one is missing.
    fn load_next_network(&mut self) {
        let ctx = &self.ctx;
        let networks = &mut self.worker.networks;
        let next = networks.next(ctx.now, &ctx.state.jobs, |model| ctx.model_files(model));
        if let Some((files, needed)) = next {
            self.ctx.outputs.push_back(Output::Load { files, needed });
        }
    }

    /// Replaces a log that has grown large by a snapshot. The log must be twice as large as the
    /// state: then all snapshots together take no more writing than the log.
    fn compact_log(&mut self) {
        let (log, state) = self.ctx.consensus.log_bytes();
        if log >= self.snapshot_bytes.max(2 * state) {
            let state = &self.ctx.state;
            self.ctx.consensus.compact(state.applied, state.encode());
        }
    }

    /// Calls the coordinator, if this node leads.
    fn as_leader(&mut self, call: impl FnOnce(&mut Coordinator, &mut Context)) {
        if let Some(coordinator) = &mut self.coordinator {
            call(coordinator, &mut self.ctx);
        }
    }

    fn handle_view(&mut self, view: View) {
        let members = || view.members.values();
        let live = members().map(Member::server).collect();
        self.ctx.consensus.handle_members(self.ctx.now, live);
        let hangs = |member: &&Member| {
            member.condition.disk == DiskState::Hanging && !failpoints::is(Bug::BadDisksAwaited)
        };
        let hanging = members().filter(hangs).map(Member::server).collect();
        self.ctx.consensus.handle_hanging_disks(hanging);
        let slow = members().filter(|it| it.condition.is_slow && view.avoids(it));
        self.ctx.consensus.handle_slow_links(slow.map(Member::server).collect());
        for (node, Member { condition: new, .. }) in &view.members {
            let old = self.ctx.view.members.get(node).map(|it| it.condition).unwrap_or_default();
            if new.disk != old.disk {
                log::warn!("the disk of {node} {}", new.disk);
            }
            if new.is_slow != old.is_slow {
                log::warn!("{node} {}", if new.is_slow { SLOW_LINK } else { "keeps up again" });
            }
        }
        let unreachable = &mut self.ctx.unreachable;
        unreachable.retain(|server| view.server(server).is_some());
        if let Some(member) = view.members.get(&self.ctx.me.node)
            && let Some(own) = &mut self.joining.member
        {
            *own = member.clone();
        }
        self.ctx.view = view;
        // The last report was dropped if this node or the leader was not a member.
        self.worker.report_at_once();
        self.as_leader(|coordinator, ctx| coordinator.handle_view(ctx));
    }

    fn handle_message(&mut self, from: Server, message: PeerMessage) {
        let now = self.ctx.now;
        match message {
            PeerMessage::Consensus(message) => {
                self.ctx.consensus.handle_message(now, from, message);
            }
            PeerMessage::Store(message) => self.handle_store_message(from, message),
            PeerMessage::Schedule(ScheduleMessage::Report(report)) => {
                self.as_leader(|it, ctx| it.handle_worker_report(ctx, &from, report))
            }
            PeerMessage::Schedule(ScheduleMessage::Assign(assignment)) => {
                if self.worker.accept(now, &from.node, &assignment) {
                    self.ctx.outputs.push_back(Output::Run(assignment));
                }
            }
            PeerMessage::Forward { token, request } => match &mut self.coordinator {
                Some(coordinator) => {
                    coordinator.handle_request(&mut self.ctx, (from, token), request);
                }
                None => self.ctx.send(from, PeerMessage::Retry { token }),
            },
            // The drivers send and keep them.
            PeerMessage::Audit(_) => {}
            PeerMessage::Answer { token, reply } => {
                if let Some(client) = self.gateway.handle_answer(token) {
                    self.ctx.reply(client, *reply);
                }
            }
            PeerMessage::Retry { token } => self.gateway.handle_retry(now, token),
        }
    }

    fn handle_consensus_output(&mut self, output: dlc_raft::Output) {
        match output {
            dlc_raft::Output::Send { to, message } => {
                self.ctx.send(to, PeerMessage::Consensus(message));
            }
            dlc_raft::Output::Persist(write) => {
                self.ctx.outputs.push_back(Output::Persist(write));
            }
            dlc_raft::Output::Apply(entry) => self.apply(&entry),
            dlc_raft::Output::Restore(snapshot) => self.restore(&snapshot),
            dlc_raft::Output::Durable(index) => {
                self.as_leader(|coordinator, ctx| coordinator.handle_durable(ctx, index))
            }
            dlc_raft::Output::ReadReady { id } => {
                self.as_leader(|coordinator, ctx| coordinator.handle_confirmation(ctx, id, true))
            }
            dlc_raft::Output::ReadFailed { id } => {
                self.as_leader(|coordinator, ctx| coordinator.handle_confirmation(ctx, id, false))
            }
            dlc_raft::Output::Leader { term, leader } => self.handle_leader(term, leader),
        }
    }

    /// # Panics
    /// If the entry cannot be decoded, which stops the process. Skipping it would make this node's
    /// state diverge from the others', and the next snapshot would make that permanent.
    fn apply(&mut self, entry: &dlc_raft::Entry) {
        let outcome = self.ctx.state.apply(entry).unwrap_or_else(|error| {
            panic!(
                "log entry {} cannot be decoded ({error}), so this node stops. Check that all \
                 nodes run the same version. If they do, {DAMAGED_LOG_ADVICE}",
                entry.index.0
            )
        });
        self.ctx.applied = self.ctx.now;
        self.remove_deleted();
        self.as_leader(|coordinator, ctx| coordinator.handle_applied(ctx, entry, outcome));
    }

    fn restore(&mut self, snapshot: &dlc_raft::Snapshot) {
        let former = std::mem::replace(&mut self.ctx.state, restore(snapshot));
        self.ctx.applied = self.ctx.now;
        if snapshot.index.0 == 0 {
            self.keep_discarded(&former.catalog);
        }
        self.copies.handle_restored();
        self.remove_deleted();
    }

    fn handle_leader(&mut self, term: Term, leader: Option<Server>) {
        let now = self.ctx.now;
        match &leader {
            Some(leader) => log::info!("{} is the coordinator, term {}", leader.node, term.0),
            None => log::info!("no coordinator is known, term {}", term.0),
        }
        let name = leader.as_ref().map(|leader| leader.node.clone());
        self.worker.handle_leader(term, name);
        if leader.as_ref() == Some(&self.ctx.me) && self.coordinator.is_none() {
            self.coordinator = Some(Coordinator::new(term, &mut self.ctx));
        }
        self.gateway.handle_leader(now, leader.is_some());
    }
}
