//! The worker side of scheduling: keeps this node's leases, runs tasks, and reports to the leader.
//!
//! | module | responsibility |
//! |---|---|
//! | `lease` | the inputs of one job that the node owns |
//! | `shard_reader` | reads ranges of shards, and keeps their inputs until the node gets their lease |
//! | `downloads` | chooses which of the leased URLs the node downloads next |
//! | `calls` | the inputs that await the answers of an endpoint |
//! | `task_report` | turns the result of a task into held rows and a small report |
//!
//! A worker runs one task at a time (guarantee P8). It accepts an assignment only if it comes from
//! the newest known leader (fencing, guarantee P10), carries the current token, and names a loaded
//! model, and only while it is idle. The driver fetches, decodes and runs the inputs.
//!
//! The worker reports its status on every change, to every new leader, and every half second. The
//! token is incremented with each result:
//!
//! ```text
//! leader ── Assign, token 7 ──────────▶ worker    It runs the task.
//!        ◀── Report, result, token 8 ──           It sends the result once.
//!        ── Assign, token 8 ──────────▶
//! ```
//!
//! If a leader expects token 7 and receives token 8 without a result, the result went to another
//! leader, or was lost in transit or in a crash. The leader then leases the inputs again.

mod calls;
mod downloads;
mod lease;
pub(crate) mod loaded_models;
pub mod row_store;
mod shard_reader;
pub mod sources;
mod task_report;

use std::collections::BTreeMap;
use std::time::Duration;

use dlc_messages::scheduler::leases::LeaseUpdate;
use dlc_messages::scheduler::listing::ListRequest;
use dlc_messages::scheduler::splits::ReadOrder;
use dlc_messages::scheduler::task::{Listed, Prefetch, Task, TaskInput, TaskResult};
use dlc_messages::scheduler::{
    Assignment, Canary, SchedulerMessage, TaskReport, UpcomingJob, WorkerReport, WorkerStatus,
};
use dlc_types::downloads::{DownloadOrder, DownloadReport};
use dlc_types::failpoints::Failpoint;
use dlc_types::model::ModelKey;
use dlc_types::parts::WriterStatus;
use dlc_types::{Incarnation, InputSet, JobId, NodeId, Term, Time, View, failpoints, is_shorter};

use crate::load_waits::LOAD_WAIT_MAX;
use crate::state::Jobs;
use crate::worker::calls::OpenCalls;
use crate::worker::lease::{OwnLease, live_holders};
use crate::worker::loaded_models::LoadedModels;
use crate::worker::row_store::RowStore;
use crate::worker::shard_reader::ShardReader;
use crate::worker::sources::Sources;
use crate::worker::task_report::AcceptedTask;

/// Interval at which a worker reports its status.
pub(crate) const STATUS_INTERVAL: Duration = Duration::from_millis(500);
// A load wait holds up other jobs until the next report, and for less than 10 s.
const _: () =
    assert!(is_shorter(LOAD_WAIT_MAX.saturating_add(STATUS_INTERVAL), Duration::from_secs(10)));

/// Each assignment must carry the worker's current token, a counter. The token's bits from this
/// position upward hold the node's incarnation, so a restart raises the token.
pub(super) const INCARNATION_SHIFT: u32 = 32;

/// The maximum total size of a *shard batch*: the small shards that a node reads in one step. One
/// range of a large shard is a shard batch too.
pub(crate) const SHARD_BATCH_BYTES: u64 = 16 << 20;
/// The maximum number of shard batches that a node reads ahead. Each takes up to 64 MiB of memory.
pub(crate) const WINDOW_MAX: usize = 8;

/// The maximum total size of the encoded images that the node caches from reading shards. An image
/// that does not fit is read again by its task.
const IMAGE_BYTES_MAX: usize = 768 << 20;

/// An action for the driver of a [`Worker`].
#[derive(Clone, Debug, PartialEq)]
pub enum WorkerOutput {
    /// Send the message to this leader, which may be the node itself.
    Send(NodeId, SchedulerMessage),
    /// Read this section, and call [`Worker::handle_shard_read`].
    Read(ListRequest),
    /// Start and drop downloads, and call [`Worker::handle_downloads`].
    Download(DownloadOrder),
    /// Give up the calls and the answers of these inputs, in the job that has this model.
    DropCalls(ModelKey, InputSet),
}

/// One node's scheduling state: its leader, its leases, its running task and its rows.
#[derive(Clone, Debug, Default)]
pub struct Worker {
    term: Term,
    leader: Option<NodeId>,
    /// A counter that the next assignment must match. Each result increments the counter, so a
    /// retransmitted assignment of a finished task does not run again.
    token: u64,
    running: Option<AcceptedTask>,
    leases: BTreeMap<JobId, OwnLease>,
    shard_readers: BTreeMap<JobId, ShardReader>,
    calls: OpenCalls,
    /// The revision of the jobs with which the leases were last compared.
    revision: u64,
    /// The ended jobs whose downloads the driver has yet to drop.
    ended_downloads: Vec<JobId>,
    /// Whether the driver was asked to end the running task early.
    is_stopping: bool,
    /// The result of the last task, until the next report sends it.
    result: Option<TaskReport>,
    /// The node's models. Call [`Worker::report_now`] after changing them.
    pub models: LoadedModels,
    /// The directories that the node can read. Call [`Worker::report_now`] after they change.
    pub sources: Sources,
    /// The directories and S3 addresses below which the node may write parts.
    pub writable: Vec<String>,
    /// Whether the node has `--worker`.
    pub is_spot: bool,
    /// Whether the node runs models and decoders without their sandbox.
    pub is_unconfined: bool,
    /// The status of each writer on this node. Call [`Worker::report_now`] after changing it.
    pub writers: BTreeMap<JobId, WriterStatus>,
    /// The rows that the node has computed and keeps in memory until they are stored.
    pub rows: RowStore,
    /// Whether the node is about to stop or to leave, and so wants no further task. Call
    /// [`Worker::report_now`] after changing it.
    pub is_draining: bool,
    /// Number of images that this node processes in parallel.
    parallelism: u16,
    report_at: Time,
    /// When the next report that includes all leases is due.
    full_report_at: Time,
}

impl Worker {
    /// Creates an idle worker that processes `parallelism` images at a time, and may read below
    /// `shares`.
    pub fn new(parallelism: u16, shares: Vec<String>) -> Worker {
        Worker { parallelism, sources: Sources::new(shares), ..Worker::default() }
    }

    /// Sets the node's incarnation. Idempotent.
    ///
    /// Call it before the first leader is known. The worker's fencing token, which increases with
    /// each finished task, then exceeds all tokens from before the node's restart. So a leader that
    /// missed the restart sees that the old task has ended.
    pub fn handle_incarnation(&mut self, incarnation: Incarnation) {
        self.token = self.token.max(incarnation.0 << INCARNATION_SHIFT);
    }

    /// Handles Raft's current term, and its leader if one is known.
    pub fn handle_leader(&mut self, term: Term, leader: Option<NodeId>) {
        // A term has at most one leader, so it stays valid while Raft has merely lost touch with
        // it.
        if term > self.term || (term == self.term && leader.is_some() && leader != self.leader) {
            // A rebuilt log may give the same indexes to other inputs, or the same id to another
            // job.
            if term.follows_rebuild_since(self.term) {
                self.drop_jobs(|_| true);
            }
            self.full_report_at = Time(0);
            self.term = term;
            self.leader = leader;
            self.report_now();
        }
    }

    /// Makes the next report due immediately.
    pub fn report_now(&mut self) {
        self.report_at = Time(0);
    }

    /// Records that `from` leads `term`, and returns whether that term is current. Orders of a
    /// deposed leader must be rejected (guarantee P10).
    fn follows(&mut self, from: &NodeId, term: Term) -> bool {
        // Only a leader gives orders, and an order may arrive before Raft announces its sender.
        self.handle_leader(term, Some(from.clone()));
        term == self.term
    }

    /// Handles a change of this node's lease in one job.
    pub fn handle_lease(&mut self, from: &NodeId, update: LeaseUpdate) {
        if !self.follows(from, update.version.term) {
            return;
        }
        let job = update.job;
        // The ranges of shards that this node has read bring their cached images into the lease.
        let has_images = !update.reads.is_empty();
        let lease = self.leases.entry(job).or_default();
        lease.update(update, self.shard_readers.get_mut(&job));
        // The leader sends further URLs only once the node has confirmed these.
        if lease.has_urls() || self.running.is_none() {
            self.report_now();
        }
        if has_images {
            self.limit_images(job);
        }
    }

    /// Drops cached images until the leases fit into [`IMAGE_BYTES_MAX`]. The images of the job
    /// `newest` are dropped last, because the other jobs may be paused.
    fn limit_images(&mut self, newest: JobId) {
        let total: usize = self.leases.values().map(OwnLease::image_bytes).sum();
        let mut excess = total.saturating_sub(IMAGE_BYTES_MAX);
        let mut leases = Vec::from_iter(&mut self.leases);
        leases.sort_by_key(|(job, _)| **job == newest);
        for (_, lease) in leases {
            excess = excess.saturating_sub(lease.drop_images(excess));
        }
    }

    /// Handles an order to read ranges of shards.
    pub fn handle_read_order(&mut self, now: Time, from: &NodeId, order: ReadOrder) {
        // An order without reads carries no term.
        if let Some(read) = order.wanted.first()
            && !self.follows(from, read.id.term)
        {
            return;
        }
        self.shard_readers.entry(order.job).or_default().handle_order(now, order);
    }

    /// Completes a [`WorkerOutput::Read`]. `listed` is `None` if this node cannot read the job's
    /// input directory.
    pub fn handle_shard_read(&mut self, now: Time, request: &ListRequest, listed: Option<Listed>) {
        if let Some((reader, id)) = self.shard_readers.get_mut(&request.job).zip(request.read) {
            reader.handle_read(now, id, listed);
        }
    }

    /// Completes a [`WorkerOutput::Download`].
    pub fn handle_downloads(&mut self, now: Time, report: DownloadReport) {
        let Some(lease) = self.leases.get_mut(&report.job) else { return };
        // A busy node reports when its task ends.
        if lease.handle_downloads(now, report) && self.running.is_none() {
            self.report_now();
        }
    }

    /// Drops the leases and shard readers of the jobs that have ended or were aborted.
    pub fn handle_applied(&mut self, jobs: &Jobs) {
        if self.revision != jobs.revision() {
            self.revision = jobs.revision();
            self.drop_jobs(|job| {
                jobs.has_ended(job) || jobs.job(job).is_some_and(|job| job.is_aborted())
            });
        }
    }

    fn drop_jobs(&mut self, has_ended: impl Fn(JobId) -> bool) {
        self.shard_readers.retain(|job, _| !has_ended(*job));
        for (job, lease) in self.leases.extract_if(.., |job, _| has_ended(*job)) {
            if lease.has_urls() {
                self.ended_downloads.push(job);
            }
        }
    }

    /// Returns the task of `assignment`, if the node accepts it. The caller must then run the
    /// task, and call [`Worker::handle_result`].
    pub fn accept(
        &mut self,
        now: Time,
        from: &NodeId,
        mut assignment: Assignment,
        view: &View,
    ) -> Option<Task> {
        if !self.follows(from, assignment.id.term) {
            return None;
        }
        if let Some(update) = assignment.lease.take() {
            self.handle_lease(from, update);
        }
        // An old token marks the retransmission of a task that has ended.
        let is_busy = self.running.is_some() || assignment.token != self.token;
        if is_busy && !failpoints::is_active(Failpoint::TwoTasksAtOnce)
            || !self.models.loaded().contains_key(&assignment.model)
        {
            // Correct the leader's view of this worker.
            self.report_now();
            return None;
        }
        self.models.mark_needed(&assignment.model);
        // The next periodic report confirms the task, unless its result comes first.
        self.report_at = now + STATUS_INTERVAL;
        self.is_stopping = false;
        if let Some(hold) = &assignment.hold {
            self.rows.begin_task(assignment.job, hold);
        }
        let task = self.begin_task(assignment, view);
        // The update that describes the inputs was lost, and the leader must lease them again.
        if task.inputs.is_empty() {
            self.handle_result(now, TaskResult::new(task.id, Vec::new(), Duration::ZERO));
            return None;
        }
        Some(task)
    }

    fn begin_task(&mut self, assignment: Assignment, view: &View) -> Task {
        let lease = self.leases.entry(assignment.job).or_default();
        let leased = lease.begin_task(&assignment.inputs);
        let mut inputs =
            Vec::from_iter(leased.iter().map(|input| lease.task_input(input.head.index, view)));
        self.running = Some(AcceptedTask::new(&assignment, leased, lease));
        let Assignment { id, job, model, output, parameters, isolates_decoder, .. } = assignment;
        let canary = assignment.canary.as_ref().map(|(canary, _)| canary.index);
        // A task that retries failed inputs may also get a canary, which the job has read
        // successfully before. Reading it again shows whether the dataset is still accessible.
        if let Some((Canary { index, content }, holders)) = assignment.canary {
            let holders = live_holders(&holders, view);
            inputs.push(TaskInput {
                index,
                content,
                holders,
                image: None,
                version: None,
                needs_digest: false,
            });
        }
        let mut prefetches = Vec::new();
        for UpcomingJob { job, model, decoding, depth } in assignment.upcoming {
            let Some(lease) = self.leases.get_mut(&job) else { continue };
            prefetches.push(Prefetch {
                model,
                decoding,
                inputs: lease.prefetch(depth as usize, view),
            });
        }
        let unfinished = self.leases.iter().filter(|(_, lease)| !lease.unfinished().is_empty());
        let unfinished_jobs = unfinished.map(|(job, _)| *job).collect();
        Task {
            id,
            job,
            model,
            output,
            parameters,
            inputs,
            prefetches,
            isolates_decoder,
            unfinished_jobs,
            canary,
            is_closing: assignment.is_closing,
        }
    }

    /// Returns whether the caller should now end the running task early, because its job
    /// `has_ended`. It returns `true` at most once for each task.
    pub fn poll_stop(&mut self, has_ended: impl FnOnce(JobId) -> bool) -> bool {
        let Some(running) = &self.running else { return false };
        if self.is_stopping || !has_ended(running.assigned.job) {
            return false;
        }
        self.is_stopping = true;
        true
    }

    /// Ends the running task and reports its result. Results of other tasks are ignored.
    pub fn handle_result(&mut self, now: Time, mut result: TaskResult) {
        let Some(task) = self.running.take_if(|task| task.assigned.id == result.id) else { return };
        self.token += 1;
        self.models.handle_task_result(now, &task.model, &result);
        let job = task.assigned.job;
        if let Some(lease) = self.leases.get_mut(&job) {
            lease.complete_digests(&mut result);
        }
        let report = task.report(result, &mut self.rows);
        let mut unfinished = report.unfinished.clone();
        // Unlike tiles, a call also survives a task that lacks its input.
        if task.calls_endpoint {
            unfinished = self.calls.end_task(job, &task.model, &task.inputs(), &unfinished);
        }
        if let Some(lease) = self.leases.get_mut(&job) {
            lease.end_task(&report.computed, &unfinished);
        }
        self.result = Some(report);
        self.report_now();
    }

    /// Returns the next action. After each event, call it until it returns `None`.
    pub fn poll_output(&mut self, now: Time) -> Option<WorkerOutput> {
        // An order without inputs drops all downloads of the job.
        if let Some(job) = self.ended_downloads.pop() {
            return Some(WorkerOutput::Download(DownloadOrder {
                job,
                inputs: Vec::new(),
                urls: Vec::new(),
            }));
        }
        let owned = |job| self.leases.get(&job).map(OwnLease::owned);
        if let Some((model, inputs)) = self.calls.take_abandoned(owned) {
            return Some(WorkerOutput::DropCalls(model, inputs));
        }
        for (job, lease) in &mut self.leases {
            if let Some(order) = lease.poll_downloads(now, *job) {
                return Some(WorkerOutput::Download(order));
            }
        }
        for (job, reader) in &mut self.shard_readers {
            if let Some(request) = reader.poll_read() {
                return Some(WorkerOutput::Read(request));
            }
            // Without a leader, nobody awaits the replies.
            if let Some(replies) = reader.poll_replies(now)
                && let Some(leader) = self.leader.clone()
            {
                return Some(WorkerOutput::Send(
                    leader,
                    SchedulerMessage::ShardsRead(*job, replies),
                ));
            }
        }
        if now < self.report_at {
            return None;
        }
        let leader = self.leader.clone()?;
        Some(WorkerOutput::Send(leader, SchedulerMessage::WorkerReport(self.report(now).into())))
    }

    fn report(&mut self, now: Time) -> WorkerReport {
        self.report_at = now + STATUS_INTERVAL;
        // Any report may be lost, so all leases are repeated from time to time.
        if self.full_report_at <= now {
            self.full_report_at = now + STATUS_INTERVAL;
            self.leases.values_mut().for_each(OwnLease::report_all);
        }
        let leases =
            self.leases.iter_mut().filter_map(|(job, lease)| lease.take_report(*job)).collect();
        WorkerReport { status: self.status(now), result: self.result.take(), leases }
    }

    /// Returns when the next output, or the next check of access to a job's dataset, is due.
    pub fn poll_timeout(&self) -> Option<Time> {
        let report_at = self.leader.as_ref().map(|_| self.report_at);
        let downloads = self.leases.values().map(OwnLease::poll_timeout);
        let replies = self.shard_readers.values().map(ShardReader::poll_timeout);
        downloads.chain(replies).chain([report_at, self.sources.poll_timeout()]).flatten().min()
    }

    fn status(&self, now: Time) -> WorkerStatus {
        // To bound the size of the status, leave out the failures of idle models, which no job
        // needs and no client is testing.
        let failed = self.models.failed(now).filter(|(model, _)| !self.models.is_idle(model));
        WorkerStatus {
            term: self.term,
            token: self.token,
            running: self.running.as_ref().map(|task| task.assigned.clone()),
            models: self.models.loaded().clone(),
            failed_models: failed
                .map(|(model, failure)| (model.clone(), failure.clone()))
                .collect(),
            overdue_models: self.models.overdue(now),
            parallelism: self.parallelism,
            is_unconfined: self.is_unconfined,
            shares: self.sources.shares.clone(),
            sources: self.sources.answers(),
            writable: self.writable.clone(),
            is_spot: self.is_spot,
            writers: self.writers.clone(),
            held_jobs: self.rows.jobs(),
            is_draining: self.is_draining,
        }
    }
}
