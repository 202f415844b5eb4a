//! The coordinator: everything that only the leader of the log does.
//!
//! A node has a [`Coordinator`] from the moment that it becomes the leader until it loses the
//! leadership. The coordinator keeps nothing on disk: its successor learns the same from the log
//! and from the nodes' reports.
//!
//! | file | what it decides |
//! |---|---|
//! | this one | when each duty runs: scheduling, uploads, repair, new voters |
//! | [`commands`] | which commands of clients are proposed, and when their answers are safe |
//! | [`queries`] | how the state becomes an answer |
//! | [`attended`] | when the client of an attended job is gone |
//! | [`result_files`] | when the result file of a finished job is stored, and when the job ends |
//! | [`voters`] | which servers vote |
//!
//! The rules of placement and repair are in `store`, those of fairness in `schedule`. The
//! coordinator reads the log, the applied state and the view from its node's [`Context`], and
//! proposes and sends through it.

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

/// While clients wait for files to be stored, every disk gets something to write this often.
const TOUCH_PERIOD: Duration = Duration::from_secs(1);

/// The request or the job that new files are committed for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Commit {
    /// The client with this request.
    Upload(RequestId),
    /// The job with this result file.
    Result(JobId),
}

/// What the leader of one term keeps besides the log.
pub struct Coordinator {
    term: Term,
    /// The first entry of this term is applied: the state has everything that earlier
    /// coordinators committed.
    is_ready: bool,
    scheduler: Scheduler,
    uploads: PendingUploads,
    /// The files that wait for enough copies.
    new_files: BTreeMap<Commit, NewFiles>,
    planner: Planner,
    /// Members that get no copies, because this node does not reach them.
    unreachable: BTreeSet<Server>,
    /// The log entry of the newest change of replica sets.
    replicas_changed: Index,
    /// When the members' disks were last given something to write for an upload.
    disks_touched: Time,
    /// A server is about to become a voter, as soon as its disk has this entry.
    disk_proof: Option<Index>,
    /// The jobs that have all their rows, and have not ended.
    results: BTreeMap<JobId, Step>,
    commands: Commands,
    attended: AttendedJobs,
}

impl Coordinator {
    /// The coordinator of a term that begins.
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

    /// Whether the leadership has passed to another node, or to another term of this one.
    pub fn is_deposed(&self, ctx: &Context) -> bool {
        ctx.consensus.role() != Role::Leader || ctx.consensus.term() != self.term
    }

    /// Whether it may act: it knows everything that was committed, and its node is a member. A single voter
    /// leads as soon as it starts. Until it has joined again, its view is empty, and repair would accept
    /// zero copies.
    fn is_active(&self, ctx: &Context) -> bool {
        self.is_ready && ctx.view.server(&ctx.me).is_some()
    }

    /// Runs every duty whose time has come or whose log entry is applied.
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

    /// When to call [`Coordinator::advance`] if no event comes before.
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

    /// Members have come or gone.
    pub fn handle_view(&mut self, ctx: &mut Context) {
        let members = ctx.view.members.values();
        let staying = members.filter(|it| !it.condition.is_leaving);
        let staying = staying.map(|it| it.node.clone()).collect();
        let has_failed = |node: &NodeId| ctx.view.failed.contains(node);
        self.scheduler.handle_members(ctx.now, &ctx.state.jobs, &staying, &has_failed);
        self.uploads.handle_view(&ctx.view);
    }

    /// A member that only this leader cannot reach may stay a member for long.
    fn update_unreachable(&mut self, ctx: &Context) {
        let members = ctx.view.members.values().map(Member::server);
        let silent = members.filter(|server| !ctx.consensus.is_answering(server));
        self.unreachable = silent.chain(ctx.unreachable.iter().cloned()).collect();
    }

    /// Gives the members' disks something to write, because only that shows which of them hang.
    fn touch_disks(&mut self, ctx: &mut Context) {
        if self.disks_touched + TOUCH_PERIOD <= ctx.now {
            self.disks_touched = ctx.now;
            ctx.consensus.touch_disks(ctx.now);
        }
    }

    /// Has the missing copies of new files made, and proposes the files that have enough.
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

    /// Whether the catalog shows all changes of the planner.
    fn is_settled(&self, ctx: &Context) -> bool {
        self.replicas_changed <= ctx.state.applied
    }

    /// A member's report about the copies on its disk.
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
            // Orders, which only nodes carry out.
            StoreMessage::Pull { .. } | StoreMessage::Release { .. } => {}
        }
    }

    /// Adds the files of a log that `rebuild` has replaced, as the newest versions.
    fn adopt(&mut self, ctx: &mut Context, from: &Server, mut files: Vec<(Version, Located)>) {
        files.retain(|(version, file)| !ctx.state.catalog.has_had(*version, &file.blob));
        // A `rebuild` that goes on adopts files in the order of their uploads.
        if files.is_empty() || !self.is_active(ctx) || ctx.state.is_rebuilding {
            return;
        }
        let (node, count) = (&from.node, files.len());
        log::warn!("{node} has {count} files that `rebuild` did not know: they are added");
        let adopted = files.into_iter().map(|(_, file)| UploadedFile {
            blob: file.blob,
            replicas: file.sources.iter().map(Member::server).collect(),
        });
        ctx.propose(None, CatalogCommand::Adopt(adopted.collect()));
    }

    /// A member asks which of its unlisted copies it may delete. Copies that were ordered, and last copies,
    /// are added to the catalog instead.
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
        // An entry that is not applied yet may list this copy, or take another one from the list.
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

    /// Whether the catalog lists `blob`, or may list it later. Copies of all other blobs can be deleted.
    pub fn may_list(&self, state: &State, blob: &BlobId) -> bool {
        let is_listed = state.catalog.record(blob).is_some();
        let is_uploaded = self.uploads.has(blob);
        // `rebuild` adds the blobs that it finds on the disks. While the catalog has never had a file, it can still begin, and
        // only the uploads that this coordinator has begun are surely not among them.
        let is_new = self.uploads.has_issued(blob);
        let may_be_adopted = state.is_rebuilding || (state.catalog.revision() == 0 && !is_new);
        is_listed || is_uploaded || may_be_adopted || blob.term > self.term
    }

    /// A worker's status or result.
    pub fn handle_worker_report(&mut self, ctx: &Context, from: &Server, report: Report) {
        if ctx.view.server(from).is_some() {
            let jobs = &ctx.state.jobs;
            self.scheduler.handle_report(ctx.now, jobs, &from.node, report);
        }
    }

    /// An entry was applied, with this outcome where it was a command.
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
        // Every command would cross a slow link of the coordinator. Its successor may make it a standby.
        let me = ctx.view.server(&ctx.me);
        if ctx.stopping.is_some()
            || me.is_some_and(|it| it.condition.is_slow && ctx.view.avoids(it))
        {
            leaving.insert(ctx.me.clone());
        }
        let next = voters::next(&voters, &live, &caught_up, &ctx.me, &leaving);
        let added = next.iter().flat_map(|next| next.difference(&voters)).next();
        // A voter whose disk hangs could hold up every commit, this change included.
        if let Some(added) = added {
            let touch = || ctx.consensus.touch_disks(ctx.now);
            let proof = *self.disk_proof.get_or_insert_with(touch);
            if !ctx.consensus.has_on_disk(added, proof) {
                return;
            }
        }
        // Refused while another change is in progress. The next turn tries again with the same proof.
        let is_settled = next.is_none_or(|next| ctx.consensus.propose_voters(ctx.now, next));
        if is_settled {
            self.disk_proof = None;
        }
    }

    /// Panics where the volatile state contradicts the replicated one.
    pub fn check_invariants(&self, state: &State) {
        if let Err(broken) = self.scheduler.check_invariants(&state.jobs) {
            panic!("{broken}");
        }
        self.commands.check_invariants();
    }
}

/// Adds the live holders of a task's inputs, and of the inputs in its hints.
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
