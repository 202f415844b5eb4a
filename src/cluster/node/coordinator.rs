//! The coordinator: everything that only the Raft leader does.
//!
//! A node has a [`Coordinator`] for as long as it leads one term. All of its state is volatile: a
//! successor reconstructs it from the log and from the nodes' reports.
//!
//! | module | responsibility |
//! |---|---|
//! | this one | drives scheduling, uploads, repair and voter changes |
//! | [`commands`] | validates and proposes client requests, and replies once that is safe |
//! | [`reads`] | builds replies from the replicated state |
//! | [`job_files`] | stores and loads the pages, parts and result files of jobs |
//! | [`worker_parts`] | orders the parts that workers write, and commits them |
//! | [`lost_models`] | has the lost files of models restored from model directories |
//! | [`expiry`] | ends abandoned publications of models, and abandoned temporary datasets |
//! | [`voters`] | chooses the voters |
//!
//! Placement and repair policies are in `dlc-sdfs`, and fair sharing is in `dlc-scheduler`. The
//! coordinator reads the log, the state and the view from its node's [`Context`], and proposes and
//! sends through it.

mod commands;
pub(crate) mod expiry;
mod job_files;
mod lost_models;
mod reads;
mod voters;
mod worker_parts;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dlc_messages::peer::PeerMessage;
use dlc_messages::scheduler::{JobCommand, SchedulerMessage, WorkerReport};
use dlc_messages::sdfs::{CatalogCommand, LocatedVersion, SdfsMessage};
use dlc_raft::{Entry, Payload, Role};
use dlc_scheduler::{Scheduler, SchedulerOutput};
use dlc_sdfs::pending_uploads::PendingUploads;
use dlc_sdfs::planner::{NewFiles, Planner, PullCommands};
use dlc_sdfs::{Candidates, Ring};
use dlc_types::failpoints::Failpoint;
use dlc_types::{
    BlobId, Index, Member, NodeId, RequestId, ServerId, Term, Time, UploadedFile, failpoints,
};

use self::commands::PendingRequests;
use self::expiry::Deadlines;
use self::job_files::PendingFiles;
use self::worker_parts::WorkerPart;
use crate::context::Context;
use crate::state::{AppliedRequest, ApplyOutcome, ReplicatedState};

/// While uploads are pending, every disk is checked with a write at this interval.
const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// On whose behalf a group of new files is committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum CommitOwner {
    /// The files of the client's put with this request id.
    Upload(RequestId),
    /// A job's file that the coordinator itself has uploaded as this blob.
    Job(BlobId),
    /// A part that a worker has uploaded as this blob.
    Worker(BlobId),
}

/// The volatile state of the leader of one term.
pub(crate) struct Coordinator {
    term: Term,
    /// Whether the first entry of this term is applied, so that the state includes everything that
    /// earlier coordinators committed.
    is_ready: bool,
    scheduler: Scheduler,
    uploads: PendingUploads,
    /// The uploaded files that wait for enough replicas before they are proposed to the Raft log.
    new_files: BTreeMap<CommitOwner, NewFiles>,
    planner: Planner,
    /// The members that get no new replicas, because this node cannot reach them.
    unreachable: BTreeSet<ServerId>,
    /// The index of the last proposed replica set change.
    replicas_changed: Index,
    /// When a no-op Raft entry was last proposed to detect hanging disks, which would stall
    /// uploads.
    disks_checked_at: Time,
    /// The entry that a prospective voter must persist first, to prove that its disk works.
    voter_barrier: Option<Index>,
    /// When to next look for model files without a replica.
    check_models_at: Time,
    job_files: PendingFiles,
    /// The parts that workers were ordered to write, and whose log entries are not applied yet.
    worker_parts: BTreeMap<BlobId, WorkerPart>,
    pending: PendingRequests,
    deadlines: Deadlines,
}

impl Coordinator {
    /// Creates the coordinator for `term`, which this node has just won.
    pub(crate) fn new(term: Term, ctx: &mut Context) -> Coordinator {
        let mut coordinator = Coordinator {
            term,
            is_ready: false,
            scheduler: Scheduler::new(term, ctx.now),
            uploads: PendingUploads::new(term),
            new_files: BTreeMap::new(),
            planner: Planner::default(),
            unreachable: BTreeSet::new(),
            replicas_changed: Index(0),
            disks_checked_at: Time(0),
            voter_barrier: None,
            check_models_at: ctx.now,
            job_files: PendingFiles::default(),
            worker_parts: BTreeMap::new(),
            pending: PendingRequests::default(),
            deadlines: Deadlines::default(),
        };
        coordinator.handle_view(ctx);
        coordinator
    }

    /// Returns whether this node is no longer the leader, or leads a later term.
    pub(crate) fn is_deposed(&self, ctx: &Context) -> bool {
        ctx.raft.role() != Role::Leader || ctx.raft.term() != self.term
    }

    /// Returns whether the coordinator may act: it has applied the entries of all earlier terms,
    /// and its node is a member.
    ///
    /// A sole voter leads as soon as it starts. Its view is empty until it has rejoined, and repair
    /// would then accept zero replicas.
    fn is_active(&self, ctx: &Context) -> bool {
        self.is_ready && ctx.view.live_member(&ctx.me).is_some()
    }

    /// Runs all work that a timer or a newly applied entry has made due.
    pub(crate) fn advance(&mut self, ctx: &mut Context) {
        if !self.is_active(ctx) {
            return;
        }
        self.begin_reads(ctx);
        self.update_unreachable(ctx);
        self.uploads.handle_timeout(ctx.now);
        self.planner.handle_timeout(ctx.now);
        self.commit_new_files(ctx);
        self.deadlines.advance(ctx);
        self.resend_part_orders(ctx);
        self.schedule(ctx);
        self.repair(ctx);
        self.restore_lost_models(ctx);
        self.change_voters(ctx);
    }

    /// Returns when to call [`Coordinator::advance`] if no event arrives earlier.
    pub(crate) fn poll_timeout(&self, ctx: &Context) -> Option<Time> {
        // `advance` would not clear a timer that has fired, so the driver would spin.
        if !self.is_active(ctx) {
            return None;
        }
        let times = [
            self.scheduler.poll_timeout(),
            self.uploads.poll_timeout(),
            self.new_files.values().map(NewFiles::poll_timeout).min(),
            self.planner.poll_timeout(self.replica_changes_applied(ctx)),
            self.deadlines.poll_timeout(),
            self.worker_parts.values().filter_map(WorkerPart::poll_timeout).min(),
            Some(self.check_models_at),
        ];
        times.into_iter().flatten().min()
    }

    /// Handles a change of the membership view.
    pub(crate) fn handle_view(&mut self, ctx: &mut Context) {
        let members = ctx.view.members.values();
        // A leaving node may exit at any moment, so its work moves to the others now.
        let staying = members.filter(|member| !member.health.is_leaving);
        let staying = staying.map(|member| member.node.clone()).collect();
        let has_failed = |node: &NodeId| ctx.view.failed.contains(node);
        self.scheduler.handle_members(&ctx.state.jobs, &staying, &has_failed);
        self.uploads.handle_view(&ctx.view);
    }

    /// Recomputes the set of members that this leader cannot reach. The failure detector may never
    /// remove them, because other nodes may still reach them.
    fn update_unreachable(&mut self, ctx: &Context) {
        let silent =
            ctx.raft.unresponsive().filter(|server| ctx.view.live_member(server).is_some());
        self.unreachable = silent.chain(&ctx.unreachable).cloned().collect();
    }

    /// Makes every member write to its log, which is the only way to detect hanging disks.
    fn check_disks(&mut self, ctx: &mut Context) {
        if self.disks_checked_at + DISK_CHECK_INTERVAL <= ctx.now {
            self.disks_checked_at = ctx.now;
            ctx.raft.propose_noop(ctx.now);
        }
    }

    /// Requests the missing replicas of new files, and proposes to the Raft log the files that have
    /// enough.
    fn commit_new_files(&mut self, ctx: &mut Context) {
        if self.new_files.is_empty() {
            return;
        }
        // A node to which an upload has just failed would probably fail the pull too.
        let deprioritized = self.uploads.failed_targets().cloned().collect();
        let members = Candidates::new(&ctx.view, &self.unreachable);
        let ring = Ring::new(&ctx.view, &deprioritized);
        let mut pulls = PullCommands::new();
        let mut finished = Vec::new();
        for (commit, files) in &mut self.new_files {
            if let Some(result) = self.planner.advance(ctx.now, files, &members, &ring, &mut pulls)
            {
                finished.push((*commit, result));
            }
        }
        for (commit, files) in finished {
            self.new_files.remove(&commit);
            match (commit, files) {
                (CommitOwner::Upload(id), Ok(files)) => self.propose_upload(ctx, id, files),
                (CommitOwner::Upload(id), Err(refusal)) => {
                    // Nothing was logged, so the reply waits for no entry.
                    self.handle_outcome(ctx, id, Index(0), ApplyOutcome::Refused(refusal))
                }
                (CommitOwner::Worker(id), result) => self.handle_part_replicated(ctx, id, result),
                (CommitOwner::Job(blob), result) => self.handle_replicated(ctx, blob, result),
            }
        }
        // The remaining files may be waiting for a disk that has begun to hang.
        if !self.new_files.is_empty() {
            self.check_disks(ctx);
        }
        self.send_pulls(ctx, pulls);
    }

    fn send_pulls(&self, ctx: &mut Context, pulls: PullCommands) {
        for (to, blobs) in pulls {
            ctx.send(to, PeerMessage::Sdfs(SdfsMessage::Pull { term: self.term, blobs }));
        }
    }

    /// Returns whether all proposed replica set changes have been applied.
    fn replica_changes_applied(&self, ctx: &Context) -> bool {
        self.replicas_changed <= ctx.state.applied
    }

    /// Handles a member's report about its replicas.
    pub(crate) fn handle_sdfs_report(
        &mut self,
        ctx: &mut Context,
        from: ServerId,
        report: SdfsMessage,
    ) {
        let catalog = &ctx.state.catalog;
        match report {
            SdfsMessage::Stored(blobs) => {
                self.planner.handle_stored(&from, &blobs, catalog, &ctx.view)
            }
            SdfsMessage::Missing(blobs) => {
                self.planner.handle_missing(ctx.now, &from, &blobs, catalog)
            }
            SdfsMessage::Unlisted { report_id, blobs } => {
                self.handle_unlisted(ctx, from, report_id, blobs)
            }
            SdfsMessage::Discarded(files) => self.adopt(ctx, &from, files),
            SdfsMessage::PullProgress(_) => self.planner.handle_progress(ctx.now, from),
            // The coordinator sends these; the node handles them.
            SdfsMessage::Pull { .. } | SdfsMessage::Release { .. } => {}
        }
    }

    /// Adds `files` to the catalog as the newest versions. The member `from` knows them from its
    /// old Raft log, which `rebuild` has replaced.
    fn adopt(&mut self, ctx: &mut Context, from: &ServerId, mut files: Vec<LocatedVersion>) {
        // Several nodes report the same files, and a deleted file must not come back (guarantee
        // P4).
        files.retain(|located| {
            !ctx.state.catalog.has_ever_contained(located.version, &located.file.blob)
        });
        // A `rebuild` in progress must adopt files in upload order, so do not interleave with it.
        if files.is_empty() || !self.is_active(ctx) || ctx.state.is_rebuilding {
            return;
        }
        let node = &from.node;
        let count = files.len();
        log::warn!("adopting {count} files from {node} that `rebuild` did not find");
        let adopted = files.into_iter().map(|LocatedVersion { file, .. }| UploadedFile {
            blob: file.blob,
            replicas: file.holders.iter().map(Member::server_id).collect(),
        });
        ctx.propose(None, CatalogCommand::Adopt(adopted.collect()));
    }

    /// Tells a member which of its unlisted replicas it may delete. If a blob has no other readable
    /// replica, the member's replica is added to the catalog instead.
    fn handle_unlisted(
        &mut self,
        ctx: &mut Context,
        from: ServerId,
        report_id: u64,
        blobs: Vec<BlobId>,
    ) {
        // A new coordinator's catalog may still lack committed files, whose replicas it would
        // release.
        if !self.is_active(ctx) {
            return;
        }
        let catalog = &ctx.state.catalog;
        let view = &ctx.view;
        let (listed, mut released): (Vec<_>, Vec<_>) =
            blobs.into_iter().partition(|blob| catalog.record(blob).is_some());
        released.retain(|blob| !self.may_list(&ctx.state, blob));
        // An unapplied entry may list this replica, or remove another one from the replica set.
        if self.replica_changes_applied(ctx) || failpoints::is_active(Failpoint::PrematureRelease) {
            // This report gets a replica listed only if no other replica is readable. Any other
            // replica needs a pull, which checks the disk: an upload that ends late may have
            // reported a replica that the member had just deleted.
            let mut last_replicas = Vec::new();
            for blob in &listed {
                if let Some(record) = catalog.record(blob)
                    && self.planner.readable_holders(record, view).next().is_none()
                {
                    last_replicas.push(*blob);
                }
            }
            self.planner.handle_stored(&from, &last_replicas, catalog, view);
            for blob in listed {
                if let Some(record) = catalog.record(&blob)
                    && self.planner.may_release(&from, record, view)
                {
                    released.push(blob);
                }
            }
        }
        if !released.is_empty() {
            let release = SdfsMessage::Release { term: self.term, report_id, blobs: released };
            ctx.send(from, PeerMessage::Sdfs(release));
        }
    }

    /// Returns whether the catalog lists `blob` or may list it later. Replicas of all other blobs
    /// are garbage.
    pub(crate) fn may_list(&self, state: &ReplicatedState, blob: &BlobId) -> bool {
        let is_listed = state.catalog.record(blob).is_some();
        let is_uploaded = self.uploads.contains(blob);
        // `rebuild` adopts the blobs that it finds on disk, and it can still be started as long as
        // the catalog has never contained a file. During that time, only blobs whose ids this
        // coordinator has issued can be garbage.
        let is_new = self.uploads.has_issued(blob);
        let may_be_adopted = state.is_rebuilding || (state.catalog.revision() == 0 && !is_new);
        // A blob of a later term belongs to a successor of which this coordinator has not heard.
        is_listed || is_uploaded || may_be_adopted || blob.term > self.term
    }

    /// Handles a worker's status or result.
    pub(crate) fn handle_worker_report(
        &mut self,
        ctx: &Context,
        from: &ServerId,
        report: WorkerReport,
    ) {
        // The scheduler knows nodes only by name, which a server with another disk may have taken.
        if ctx.view.live_member(from).is_some() {
            let jobs = &ctx.state.jobs;
            self.scheduler.handle_report(ctx.now, jobs, &from.node, report);
        }
    }

    /// Handles an applied entry. `request` is set if a client has requested it.
    pub(crate) fn handle_applied(
        &mut self,
        ctx: &mut Context,
        entry: &Entry,
        request: Option<AppliedRequest>,
    ) {
        // A leader knows all committed entries once its own first entry is applied (Raft, section
        // 8). Disk checks add further empty entries, which are no takeover.
        if matches!(entry.payload, Payload::Empty) && entry.term == self.term {
            if !self.is_ready {
                self.scheduler.handle_takeover(&ctx.state.jobs);
            }
            self.is_ready = true;
        }
        self.scheduler.handle_applied(&ctx.state.jobs);
        self.finish_applied_file(ctx, entry.index);
        self.finish_applied_part(ctx, entry.index);
        if let Some(AppliedRequest { id, outcome }) = request {
            self.handle_outcome(ctx, id, entry.index, outcome);
        }
    }

    fn schedule(&mut self, ctx: &mut Context) {
        let now = ctx.now;
        self.scheduler.handle_timeout(now, &ctx.state.jobs);
        loop {
            let holders = |blob: BlobId| {
                let record = ctx.state.catalog.record(&blob).into_iter();
                let live =
                    record.flat_map(|record| self.planner.readable_holders(record, &ctx.view));
                live.map(|server| server.node.clone()).collect()
            };
            let output = self.scheduler.poll_output(now, &ctx.state.jobs, &holders);
            match output {
                Some(output) => self.handle_scheduler_output(ctx, output),
                None => return,
            }
        }
    }

    fn handle_scheduler_output(&mut self, ctx: &mut Context, output: SchedulerOutput) {
        match output {
            SchedulerOutput::Assign(to, mut assignment) => {
                let parameters = assignment.output.parameters.as_ref();
                assignment.parameters = parameters.and_then(|file| ctx.locate_file(file));
                send_to_worker(ctx, &to, SchedulerMessage::Assign(assignment));
            }
            SchedulerOutput::List(to, mut request) => {
                let uploaded = request.source.selection.uploaded.as_ref();
                request.uploaded = uploaded.and_then(|file| ctx.locate_file(file));
                send_to_worker(ctx, &to, SchedulerMessage::List(request))
            }
            SchedulerOutput::ReadShards(to, mut order) => {
                let uploaded = order.source.selection.uploaded.as_ref();
                order.uploaded = uploaded.and_then(|file| ctx.locate_file(file));
                send_to_worker(ctx, &to, SchedulerMessage::ReadShards(order))
            }
            SchedulerOutput::Lease(to, update) => {
                send_to_worker(ctx, &to, SchedulerMessage::Lease(update))
            }
            SchedulerOutput::Lookup(to, request) => {
                send_to_worker(ctx, &to, SchedulerMessage::Lookup(request))
            }
            SchedulerOutput::Inspect(to, request) => {
                send_to_worker(ctx, &to, SchedulerMessage::Inspect(request.into()))
            }
            SchedulerOutput::Propose(tasks) => ctx.propose(None, JobCommand::TasksFinished(tasks)),
            SchedulerOutput::Log(command) => ctx.propose(None, command),
            SchedulerOutput::LoadPage(job, first) => self.load_page(ctx, job, first),
            SchedulerOutput::Store(file) => self.store(ctx, file),
            SchedulerOutput::WritePart(request) => self.order_part(ctx, request),
            SchedulerOutput::Drained(to) => send_to_worker(ctx, &to, SchedulerMessage::Drained),
        }
    }

    fn repair(&mut self, ctx: &mut Context) {
        // A plan from outdated replica sets could remove a replica on which the last plan relies.
        if !self.replica_changes_applied(ctx) {
            return;
        }
        let members = Candidates::new(&ctx.view, &self.unreachable);
        let mut pulls = PullCommands::new();
        let changes = self.planner.plan(ctx.now, &ctx.state.catalog, &members, &mut pulls);
        if !failpoints::is_active(Failpoint::NoRepair) {
            self.send_pulls(ctx, pulls);
        }
        if !changes.is_empty() {
            ctx.propose(None, CatalogCommand::ChangeReplicas(changes));
            self.replicas_changed = ctx.raft.last_index();
        }
    }

    fn change_voters(&mut self, ctx: &mut Context) {
        let voters: BTreeSet<ServerId> = ctx.raft.voters().iter().cloned().collect();
        let members = || ctx.view.storage_nodes();
        let live = members().map(|member| (member.server_id(), member.machine())).collect();
        let caught_up =
            |server: &ServerId| ctx.raft.is_caught_up(server) && ctx.raft.is_responsive(server);
        let leaving = members().filter(|member| {
            member.health.is_leaving && !failpoints::is_active(Failpoint::LeavingVoterNotReplaced)
        });
        let mut leaving: BTreeSet<ServerId> = leaving.map(Member::server_id).collect();
        // A coordinator behind a slow link delays every request, so it steps down. Its successor
        // may make it a standby again.
        let me = ctx.view.live_member(&ctx.me);
        if ctx.stopping.is_some()
            || me.is_some_and(|me| me.health.is_slow && ctx.view.should_avoid(me))
        {
            leaving.insert(ctx.me.clone());
        }
        let next = voters::next(&voters, &live, &caught_up, &ctx.me, &leaving);
        let added = next.iter().flat_map(|next| next.difference(&voters)).next();
        // A voter with a hanging disk could block every commit, including this change.
        if let Some(added) = added {
            let barrier = *self.voter_barrier.get_or_insert_with(|| ctx.raft.propose_noop(ctx.now));
            if !ctx.raft.has_persisted(added, barrier) {
                return;
            }
        }
        if let Some(next) = next {
            let is_proposed = ctx.raft.propose_voters(ctx.now, next);
            // Raft refuses while another change is pending. The next iteration retries with this
            // barrier.
            if !is_proposed {
                return;
            }
        }
        self.voter_barrier = None;
    }

    /// Checks the coordinator's volatile state against the replicated state.
    ///
    /// # Panics
    /// If an invariant is violated.
    pub(crate) fn check_invariants(&self, state: &ReplicatedState) {
        self.scheduler.check_invariants(&state.jobs);
        self.pending.check_invariants();
    }
}

fn send_to_worker(ctx: &mut Context, to: &NodeId, message: SchedulerMessage) {
    // If the node has gone, the change of the view makes the scheduler reassign its work.
    if let Some(to) = ctx.view.members.get(to).map(Member::server_id) {
        ctx.send(to, PeerMessage::Scheduler(message));
    }
}
