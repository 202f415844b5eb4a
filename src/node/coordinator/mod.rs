//! The coordinator: everything that only the Raft leader does.
//!
//! A node has a [`Coordinator`] for as long as it leads one term. All of its state is volatile: a
//! successor reconstructs it from the log and from the nodes' reports.
//!
//! | module | responsibility |
//! |---|---|
//! | this one | drives scheduling, uploads, repair and voter changes |
//! | [`commands`] | validates and proposes client requests, and replies once that is safe |
//! | [`queries`] | builds replies from the replicated state |
//! | [`leases`] | cancels ephemeral jobs whose clients are gone |
//! | [`result_files`] | stores the result file of a finished job, and ends the job |
//! | [`voters`] | chooses the voters |
//!
//! Placement and repair policies are in `dlc-sdfs`, and fair sharing is in `dlc-scheduler`. The
//! coordinator reads the log, the state and the view from its node's [`Context`], and proposes and
//! sends through it.

mod commands;
mod leases;
mod queries;
mod result_files;
mod voters;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dlc_protocol::failpoints;
use dlc_protocol::failpoints::Bug;
use dlc_protocol::peer::PeerMessage;
use dlc_protocol::scheduler::{Assignment, JobCommand, Report, ScheduleMessage};
use dlc_protocol::sdfs::{CatalogCommand, Located, StoreMessage, UploadedFile};
use dlc_protocol::types::{
    Blob, BlobId, Index, JobId, Member, NodeId, RequestId, Server, Term, Time, Version, View,
};
use dlc_raft::{Entry, Payload, Role};
use dlc_scheduler::{ScheduleOutput, Scheduler};
use dlc_sdfs::pending_uploads::PendingUploads;
use dlc_sdfs::planner::{NewFiles, Orders, Planner};
use dlc_sdfs::{Candidates, Ring};

use self::commands::Commands;
use self::leases::AttendedJobs;
use self::result_files::Step;
use crate::context::Context;
use crate::state::{Applied, State};

/// While uploads are pending, every disk is probed with a write at this interval.
const TOUCH_PERIOD: Duration = Duration::from_secs(1);

/// On whose behalf a group of new files is committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Commit {
    /// A client request.
    Upload(RequestId),
    /// A job, for its result file.
    Result(JobId),
}

/// The volatile state of the leader of one term.
pub struct Coordinator {
    term: Term,
    /// The first entry of this term is applied, so the state includes everything that earlier
    /// coordinators committed.
    is_ready: bool,
    scheduler: Scheduler,
    uploads: PendingUploads,
    /// The uploaded files that wait for enough replicas before they are proposed.
    new_files: BTreeMap<Commit, NewFiles>,
    planner: Planner,
    /// The members that get no new replicas, because this node cannot reach them.
    unreachable: BTreeSet<Server>,
    /// The index of the last proposed replica set change.
    replicas_changed: Index,
    /// When the members' disks were last probed for an upload.
    disks_touched: Time,
    /// The entry that a prospective voter must persist first, to prove that its disk works.
    disk_proof: Option<Index>,
    /// The jobs that have all their rows but have not ended yet.
    results: BTreeMap<JobId, Step>,
    commands: Commands,
    attended: AttendedJobs,
}

impl Coordinator {
    /// Creates the coordinator for `term`, which this node has just won.
    pub fn new(term: Term, ctx: &mut Context) -> Coordinator {
        let mut coordinator = Coordinator {
            term,
            is_ready: false,
            scheduler: Scheduler::new(term, ctx.now),
            uploads: PendingUploads::new(term),
            new_files: BTreeMap::new(),
            planner: Planner::default(),
            unreachable: BTreeSet::new(),
            replicas_changed: Index(0),
            disks_touched: Time(0),
            disk_proof: None,
            results: BTreeMap::new(),
            commands: Commands::default(),
            attended: AttendedJobs::default(),
        };
        coordinator.handle_view(ctx);
        coordinator
    }

    /// Returns whether this node is no longer the leader, or leads a later term.
    pub fn is_deposed(&self, ctx: &Context) -> bool {
        ctx.consensus.role() != Role::Leader || ctx.consensus.term() != self.term
    }

    /// Returns whether it may act: it has applied all committed entries, and its node is a member.
    ///
    /// A sole voter leads as soon as it starts. Its view is empty until it has rejoined, and repair
    /// would then accept zero replicas.
    fn is_active(&self, ctx: &Context) -> bool {
        self.is_ready && ctx.view.server(&ctx.me).is_some()
    }

    /// Runs all work that a timer or a newly applied entry has made due.
    pub fn advance(&mut self, ctx: &mut Context) {
        if !self.is_active(ctx) {
            return;
        }
        self.begin_reads(ctx);
        self.update_unreachable(ctx);
        self.uploads.handle_timeout(ctx.now);
        self.planner.handle_timeout(ctx.now);
        self.commit_new_files(ctx);
        self.cancel_unattended(ctx);
        self.publish_results(ctx);
        self.schedule(ctx);
        self.repair(ctx);
        self.change_voters(ctx);
    }

    /// Returns when to call [`Coordinator::advance`] if no event arrives earlier.
    pub fn poll_timeout(&self, ctx: &Context) -> Option<Time> {
        let times = [
            self.scheduler.poll_timeout(),
            self.uploads.poll_timeout(),
            self.new_files.values().map(NewFiles::poll_timeout).min(),
            self.planner.poll_timeout(self.is_settled(ctx)),
            self.results.values().filter_map(Step::poll_timeout).min(),
            self.attended.poll_timeout(),
        ];
        let next = times.into_iter().flatten().min();
        next.filter(|_| self.is_active(ctx))
    }

    /// Handles a change of the membership view.
    pub fn handle_view(&mut self, ctx: &mut Context) {
        let members = ctx.view.members.values();
        let staying = members.filter(|it| !it.condition.is_leaving);
        let staying = staying.map(|it| it.node.clone()).collect();
        let has_failed = |node: &NodeId| ctx.view.failed.contains(node);
        self.scheduler.handle_members(ctx.now, &ctx.state.jobs, &staying, &has_failed);
        self.uploads.handle_view(&ctx.view);
    }

    /// The failure detector may never remove a member that only this leader cannot reach, so such
    /// members are tracked separately.
    fn update_unreachable(&mut self, ctx: &Context) {
        let members = ctx.view.members.values().map(Member::server);
        let silent = members.filter(|server| !ctx.consensus.is_answering(server));
        self.unreachable = silent.chain(ctx.unreachable.iter().cloned()).collect();
    }

    /// Makes every member write to its log, which is the only way to detect hanging disks.
    fn touch_disks(&mut self, ctx: &mut Context) {
        if self.disks_touched + TOUCH_PERIOD <= ctx.now {
            self.disks_touched = ctx.now;
            ctx.consensus.touch_disks(ctx.now);
        }
    }

    /// Requests the missing replicas of new files, and proposes the files that have enough.
    fn commit_new_files(&mut self, ctx: &mut Context) {
        if self.new_files.is_empty() {
            return;
        }
        let last = self.uploads.missed().cloned().collect();
        let members =
            (&Candidates::new(&ctx.view, &self.unreachable), &Ring::new(&ctx.view, &last));
        let mut orders = Orders::new();
        let advance = |(commit, files): (&Commit, _)| {
            Some((*commit, self.planner.advance(ctx.now, files, members, &mut orders)?))
        };
        for (commit, files) in self.new_files.iter_mut().filter_map(advance).collect::<Vec<_>>() {
            self.new_files.remove(&commit);
            match (commit, files) {
                (Commit::Upload(id), Ok(files)) => self.propose_upload(ctx, id, files),
                (Commit::Upload(id), Err(refusal)) => {
                    self.handle_outcome(ctx, id, Index(0), Applied::Refused(refusal))
                }
                (Commit::Result(_), Ok(files)) => ctx.propose(None, CatalogCommand::Put(files)),
                (Commit::Result(job), Err(_)) => self.set_step(job, Step::again(ctx.now)),
            }
        }
        if !self.new_files.is_empty() {
            self.touch_disks(ctx);
        }
        self.send_orders(ctx, orders);
    }

    fn send_orders(&self, ctx: &mut Context, orders: Orders) {
        for (to, blobs) in orders {
            ctx.send(to, PeerMessage::Store(StoreMessage::Pull { term: self.term, blobs }));
        }
    }

    /// Returns whether all proposed replica set changes have been applied.
    fn is_settled(&self, ctx: &Context) -> bool {
        self.replicas_changed <= ctx.state.applied
    }

    /// Handles a member's report about its replicas.
    pub fn handle_store_report(&mut self, ctx: &mut Context, from: Server, report: StoreMessage) {
        let catalog = &ctx.state.catalog;
        match report {
            StoreMessage::Stored(blobs) => {
                self.planner.handle_stored(&from, &blobs, catalog, &ctx.view)
            }
            StoreMessage::Missing(blobs) => {
                self.planner.handle_missing(ctx.now, &from, &blobs, catalog)
            }
            StoreMessage::Unlisted { question, blobs } => {
                self.handle_unlisted(ctx, from, question, blobs)
            }
            StoreMessage::Discarded(files) => self.adopt(ctx, &from, files),
            StoreMessage::Copying(_) => self.planner.handle_copying(ctx.now, from),
            // The coordinator sends these; the node handles them.
            StoreMessage::Pull { .. } | StoreMessage::Release { .. } => {}
        }
    }

    /// Adopts the files of a log that `rebuild` has replaced, as the newest versions.
    fn adopt(&mut self, ctx: &mut Context, from: &Server, mut files: Vec<(Version, Located)>) {
        files.retain(|(version, file)| !ctx.state.catalog.has_had(*version, &file.blob));
        // A `rebuild` in progress must adopt files in upload order, so do not interleave with it.
        if files.is_empty() || !self.is_active(ctx) || ctx.state.is_rebuilding {
            return;
        }
        let (node, count) = (&from.node, files.len());
        log::warn!("adopting {count} files from {node} that `rebuild` did not find");
        let adopted = files.into_iter().map(|(_, file)| UploadedFile {
            blob: file.blob,
            replicas: file.sources.iter().map(Member::server).collect(),
        });
        ctx.propose(None, CatalogCommand::Adopt(adopted.collect()));
    }

    /// Tells a member which of its unlisted replicas it may delete. Replicas that were requested,
    /// and the last ones of a blob, are added to the catalog instead.
    fn handle_unlisted(
        &mut self,
        ctx: &mut Context,
        from: Server,
        question: u64,
        blobs: Vec<BlobId>,
    ) {
        if !self.is_active(ctx) {
            return;
        }
        let (catalog, view) = (&ctx.state.catalog, &ctx.view);
        let (listed, mut released): (Vec<_>, Vec<_>) =
            blobs.into_iter().partition(|it| catalog.record(it).is_some());
        released.retain(|blob| !self.may_list(&ctx.state, blob));
        // An unapplied entry may list this replica, or remove another one from the replica set.
        if self.is_settled(ctx) || failpoints::is(Bug::ReleasedInHaste) {
            self.planner.handle_stored(&from, &listed, catalog, view);
            let goes = |blob: &BlobId| {
                catalog.record(blob).is_some_and(|it| self.planner.may_release(&from, it, view))
            };
            released.extend(listed.into_iter().filter(goes));
        }
        if !released.is_empty() {
            let release = StoreMessage::Release { term: self.term, question, blobs: released };
            ctx.send(from, PeerMessage::Store(release));
        }
    }

    /// Returns whether the catalog lists `blob` or may list it later. Replicas of all other blobs
    /// are garbage.
    pub fn may_list(&self, state: &State, blob: &BlobId) -> bool {
        let is_listed = state.catalog.record(blob).is_some();
        let is_uploaded = self.uploads.has(blob);
        // `rebuild` adopts the blobs that it finds on disk. It can still begin while the catalog
        // has never contained a file; only this coordinator's own uploads are certainly exempt.
        let is_new = self.uploads.has_issued(blob);
        let may_be_adopted = state.is_rebuilding || (state.catalog.revision() == 0 && !is_new);
        is_listed || is_uploaded || may_be_adopted || blob.term > self.term
    }

    /// Handles a worker's status or result.
    pub fn handle_worker_report(&mut self, ctx: &Context, from: &Server, report: Report) {
        if ctx.view.server(from).is_some() {
            let jobs = &ctx.state.jobs;
            self.scheduler.handle_report(ctx.now, jobs, &from.node, report);
        }
    }

    /// Handles an applied entry. `outcome` is set if it was a command.
    pub fn handle_applied(
        &mut self,
        ctx: &mut Context,
        entry: &Entry,
        outcome: Option<(Option<RequestId>, Applied)>,
    ) {
        if matches!(entry.payload, Payload::Empty) && entry.term == self.term {
            self.is_ready = true;
        }
        self.scheduler.handle_applied(&ctx.state.jobs);
        if let Some((Some(request), outcome)) = outcome {
            self.handle_outcome(ctx, request, entry.index, outcome);
        }
    }

    fn schedule(&mut self, ctx: &mut Context) {
        let now = ctx.now;
        self.scheduler.handle_timeout(now, &ctx.state.jobs);
        loop {
            let holds = |node: &NodeId, input: &Blob| {
                let record = ctx.state.catalog.record(&input.id);
                let mut replicas = record.into_iter().flat_map(|record| &record.replicas);
                replicas.any(|server| server.node == *node && ctx.view.server(server).is_some())
            };
            let output = self.scheduler.poll_output(now, &ctx.state.jobs, &holds);
            match output {
                Some(ScheduleOutput::Assign(to, mut assignment)) => {
                    add_sources(&mut assignment, &ctx.state, &ctx.view);
                    let message = ScheduleMessage::Assign(assignment);
                    if let Some(to) = ctx.view.members.get(&to).map(Member::server) {
                        ctx.send(to, PeerMessage::Schedule(message));
                    }
                }
                Some(ScheduleOutput::Propose(tasks)) => {
                    ctx.propose(None, JobCommand::Finished(tasks));
                }
                None => return,
            }
        }
    }

    fn repair(&mut self, ctx: &mut Context) {
        if !self.is_settled(ctx) {
            return;
        }
        let (members, mut orders) = (Candidates::new(&ctx.view, &self.unreachable), Orders::new());
        let changes = self.planner.plan(ctx.now, &ctx.state.catalog, &members, &mut orders);
        if !failpoints::is(Bug::NoRepair) {
            self.send_orders(ctx, orders);
        }
        if !changes.is_empty() {
            ctx.propose(None, CatalogCommand::Replicas(changes));
            self.replicas_changed = ctx.consensus.last_index();
        }
    }

    fn change_voters(&mut self, ctx: &mut Context) {
        let voters: BTreeSet<Server> = ctx.consensus.voters().iter().cloned().collect();
        let members = || ctx.view.members.values();
        let live = members().map(|it| (it.server(), it.machine())).collect();
        let caught_up =
            |server: &Server| ctx.consensus.caught_up(server) && ctx.consensus.is_answering(server);
        let leaving =
            members().filter(|it| it.condition.is_leaving && !failpoints::is(Bug::VoteLeftBehind));
        let mut leaving: BTreeSet<Server> = leaving.map(Member::server).collect();
        // A coordinator behind a slow link delays every request, so it steps down. Its successor
        // may make it a standby again.
        let me = ctx.view.server(&ctx.me);
        if ctx.stopping.is_some()
            || me.is_some_and(|it| it.condition.is_slow && ctx.view.avoids(it))
        {
            leaving.insert(ctx.me.clone());
        }
        let next = voters::next(&voters, &live, &caught_up, &ctx.me, &leaving);
        let added = next.iter().flat_map(|next| next.difference(&voters)).next();
        // A voter with a hanging disk could block every commit, including this change.
        if let Some(added) = added {
            let touch = || ctx.consensus.touch_disks(ctx.now);
            let proof = *self.disk_proof.get_or_insert_with(touch);
            if !ctx.consensus.has_on_disk(added, proof) {
                return;
            }
        }
        // Raft refuses while another change is pending. The next iteration retries with this probe.
        let is_settled = next.is_none_or(|next| ctx.consensus.propose_voters(ctx.now, next));
        if is_settled {
            self.disk_proof = None;
        }
    }

    /// Checks the volatile state against the replicated one.
    ///
    /// # Panics
    /// If an invariant is violated.
    pub fn check_invariants(&self, state: &State) {
        if let Err(broken) = self.scheduler.check_invariants(&state.jobs) {
            panic!("{broken}");
        }
        self.commands.check_invariants();
    }
}

/// Fills in the live holders of a task's inputs and of its prefetch hints.
fn add_sources(assignment: &mut Assignment, state: &State, view: &View) {
    let holders = &mut assignment.holders;
    let hinted = assignment.hints.iter_mut().flat_map(|hint| &mut hint.inputs);
    for input in assignment.inputs.iter_mut().chain(hinted) {
        let record = state.catalog.record(&input.blob.id);
        let replicas = record.into_iter().flat_map(|record| &record.replicas);
        for member in replicas.filter_map(|server| view.server(server)) {
            let is_member = |holder: &Member| holder.node == member.node;
            let known = holders.iter().position(is_member);
            let position = known.unwrap_or_else(|| {
                holders.push(member.clone());
                holders.len() - 1
            });
            input.sources.extend(u16::try_from(position));
        }
    }
}
