//! The batch inference scheduler: decides which node runs which inputs of which job.
//!
//! A job has *inputs* (images), and each input gets one *row* in the job's result. The log records
//! the inputs in [*splits*](dlc_protocol::scheduler::splits). The leader
//! [*leases*](dlc_protocol::scheduler::leases) them to the nodes, which read ahead by themselves. A
//! *task* tells a node to compute the next inputs of its lease. So a split, a range of consecutive
//! inputs, is the unit of ownership, and a task is the unit of fairness. A *page* is a split whose
//! file names are stored in SDFS. A worker *holds* large rows in memory until it writes them as a
//! *part*, a Parquet file. A job's *writer* is the node that manages its output table.
//!
//! - [`Jobs`] runs on every member. It is the replicated state machine that records jobs, their
//!   splits, their rows and the published models.
//! - [`Scheduler`] runs on the leader. Its state is volatile: a new leader rebuilds that state from
//!   the log and from the nodes' reports.
//! - [`worker::Worker`] runs on every member. It keeps the node's leases and rows, and runs tasks.
//!
//! This crate does no I/O, and rows are opaque bytes to it. The scripts in `tests/scripts` show
//! each message of a small job, of a lost worker, and of a takeover.
//!
//! # The leader's modules, in reading order
//!
//! | step | modules |
//! |---|---|
//! | plan | [`Scheduler::poll_output`] assigns tasks, and `visit` runs all other steps |
//! | find the inputs | `listing` for the root, `shard_reads` for shards, and `new_splits` for the log |
//! | lease them | `leases` has the four states of an input; `leasing` and `stealing` change them |
//! | compute them | `dispatch`, `fairness` and `load_waits` assign tasks, and `results` accepts their rows |
//! | store the rows | [`part_orders`] for held rows, `sealing` for all others, `writers` and `writer_search` for a table |
//! | survive failures | `retries`, `blame` and `controls` for inputs, `suspects` for crashes, `failing_runners` for devices |
//! | recover files | `losses` detects the parts, pages and models that have lost all replicas |
//! | explain a wait | `problem` tells the user why a job is waiting |
//!
//! # Invariants
//!
//! [`Scheduler::check_invariants`] and the tests assert these:
//!
//! - **One task per node (guarantee P8).** The scheduler tracks at most one task per node. An
//!   assignment consumes the token from the node's last report, and a worker accepts it only while
//!   idle. A node whose task is late stays busy until that task ends.
//! - **One row per input (guarantee P7).** Until its row is committed, an input is free, leased to
//!   one node, set aside for a retry, or finished (computed, but not yet in the log). Only the
//!   first committed row of an input counts.
//! - **Fairness (guarantee P9).** Each input that a job is served raises its *pass* by `1 / weight`.
//!   The passes of competing jobs differ by at most the bound in [`fairness`]. Two jobs compete if
//!   every node that works on a job with waiting inputs can take inputs of both.

// No files, sockets, clocks or threads: see .clippy.toml.
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]

mod active_job;
mod blame;
mod catch_up;
mod controls;
mod dispatch;
mod draining;
mod failing_runners;
pub(crate) mod fairness;
pub mod job_file;
pub mod jobs;
mod latency;
mod leases;
mod leasing;
mod listing;
mod load_waits;
pub(crate) mod loaded_models;
pub mod lookup;
mod losses;
mod new_splits;
mod pages;
pub mod part_orders;
mod prefixes;
mod problem;
mod proposals;
mod results;
mod retries;
pub mod row_store;
mod sealing;
mod settled;
mod shard_reads;
pub mod sources;
mod stealing;
mod suspects;
#[cfg(test)]
mod tests;
mod timer;
mod visit;
pub mod worker;
mod writer_search;
mod writers;

use crate::active_job::NodeStats;
use crate::controls::{Controls, FailedReads};
use crate::leases::Leases;
use crate::load_waits::LoadWaits;
use crate::new_splits::NewSplits;
use crate::retries::Retries;
use crate::settled::SettledRows;
use crate::shard_reads::ShardReads;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use dlc_protocol::client::{JobInfo, JobStats, ModelDevice, Straggler};
use dlc_protocol::job::Decoding;
use dlc_protocol::metrics::stages::StageTimes;
use dlc_protocol::model::ModelKey;
use dlc_protocol::parts::{InspectionRequest, LookupRequest};
use dlc_protocol::scheduler::input_set::InputSet;
use dlc_protocol::scheduler::leases::LeaseUpdate;
use dlc_protocol::scheduler::splits::{LoggedSplit, ReadOrder};
use dlc_protocol::scheduler::{
    Assignment, AssignmentId, FinishedTask, JobCommand, LoadFailure, WorkerStatus,
};
use dlc_protocol::source::listing::{Access, ListRequest};
use dlc_protocol::types::{BlobId, JobId, NodeId, Term, Time};

use self::fairness::StrideState;
use self::job_file::JobFile;
use self::jobs::{ASSIGNED_WINDOW, Job, Jobs};
use self::part_orders::PartRequest;
use self::sealing::JobFiles;
use self::timer::Timer;

/// Retransmission interval of unconfirmed assignments. It is longer than
/// [`worker::STATUS_INTERVAL`], so that a status can confirm an assignment first.
const ASSIGN_RESEND_INTERVAL: Duration = Duration::from_millis(750);
/// Rate limit of [visits](visit), in which the leader plans all jobs: the pause between two visits
/// is the number of jobs and nodes divided by this value, in milliseconds.
const VISITED_PER_MILLISECOND: usize = 16;
/// How long a new leader waits for the reports of all live nodes before it assigns anything.
/// Otherwise it would assign inputs that are already running.
const REPORT_GRACE: Duration = Duration::from_millis(200);
/// Lower bound of a task's deadline. The inputs of a late task are reassigned.
const DEADLINE_MIN: Duration = Duration::from_secs(10);
/// Deadline of a task until a task of its job has been timed.
const DEADLINE_UNMEASURED: Duration = Duration::from_secs(120);
/// A task is late once it takes this multiple of its estimated duration. The estimate uses the
/// longest time per image among the job's finished tasks.
const DEADLINE_FACTOR: u32 = 8;

/// A function that returns the live nodes that have a replica of a blob.
pub(crate) type Holders<'a> = &'a dyn Fn(BlobId) -> Vec<NodeId>;

/// The live members that are not leaving.
type Nodes = BTreeMap<NodeId, WorkerRecord>;

/// An action for the driver of a [`Scheduler`].
#[derive(Clone, Debug, PartialEq)]
pub enum SchedulerOutput {
    /// Send the assignment to this node, which may be the leader itself. The caller must first
    /// set the assignment's `parameters` to the location of the job's zero-shot head, if any.
    Assign(NodeId, Box<Assignment>),
    /// Append the tasks to the log as `JobCommand::TasksFinished`.
    Propose(Vec<FinishedTask>),
    /// Append this command to the log.
    Log(JobCommand),
    /// Send the request to this node, which may be the leader itself.
    List(NodeId, ListRequest),
    /// Send the request to the node that manages the job's output table, which may be the leader
    /// itself.
    Lookup(NodeId, LookupRequest),
    /// Send the request to this node, which may be the leader itself.
    Inspect(NodeId, InspectionRequest),
    /// Send the change of its leased inputs to this node, which may be the leader itself.
    Lease(NodeId, LeaseUpdate),
    /// Send the request to read ranges of shards to this node, which may be the leader itself.
    ReadShards(NodeId, ReadOrder),
    /// Read the page of this job's input listing that begins with this input, and call
    /// [`Scheduler::handle_page`].
    LoadPage(JobId, u32),
    /// Replicate the file, append its commands to the log, and call [`Scheduler::handle_stored`].
    Store(JobFile),
    /// Have the worker write its rows as a Parquet file, commit that file in the log, and call
    /// [`Scheduler::handle_part`].
    WritePart(PartRequest),
    /// Tell this node, which is waiting to stop or leave, that its rows are stored and it may go.
    Drained(NodeId),
}

/// The leader's record of the task that a node is running, or has been told to run.
#[derive(Clone, Debug)]
struct AssignedTask {
    id: AssignmentId,
    /// The worker's fencing token, by which it refuses a delayed or duplicated assignment.
    token: u64,
    job: JobId,
    inputs: InputSet,
    /// Whether the task also reads a [control](controls): a known good input that tests the source.
    has_control: bool,
    dispatched: Time,
    /// How long the node was idle before this task, if its previous task was of the same job.
    idle: StageTimes,
    /// Whether the deadline has passed, so that the node has lost its leases.
    late: bool,
    /// The time of the next retransmission, and the assignment to retransmit. `None` once the
    /// node's status has confirmed the task.
    resend: Option<(Time, Assignment)>,
}

impl AssignedTask {
    fn new(
        id: AssignmentId,
        token: u64,
        job: JobId,
        inputs: InputSet,
        dispatched: Time,
    ) -> AssignedTask {
        let idle = StageTimes::default();
        AssignedTask {
            id,
            token,
            job,
            inputs,
            has_control: false,
            dispatched,
            idle,
            late: false,
            resend: None,
        }
    }
}

/// What the leader knows about the worker on one live node.
#[derive(Clone, Debug, Default)]
struct WorkerRecord {
    /// The node's last status in this term.
    status: Option<WorkerStatus>,
    task: Option<AssignedTask>,
    /// The job of the node's last task, and when the result of that task arrived.
    idle_since: Option<(JobId, Time)>,
    /// The job and the input index of the last row that the leader accepted from the node.
    last_row: Option<(JobId, u32)>,
    /// The jobs whose last task on this node could not read any input.
    failed_reads: BTreeMap<JobId, FailedReads>,
    /// The jobs for which the node has successfully read at least one input.
    has_read: BTreeSet<JobId>,
    /// When the node continues with the images whose tiles or crops a task has left unfinished.
    /// Until then, other jobs have priority.
    continue_at: Time,
    load_waits: LoadWaits,
    /// When the node's [load wait](load_waits) ends at the latest. `None` if it does not wait.
    load_wait_end: Option<Time>,
}

impl WorkerRecord {
    fn has_loaded(&self, model: &ModelKey) -> bool {
        let status = self.status.as_ref();
        status.is_some_and(|status| status.models.contains_key(model))
    }

    /// Returns whether the node has loaded the job's model, can access the job's directory, and is
    /// not about to stop or leave.
    fn is_ready_for(&self, job: &ActiveJob) -> bool {
        // `Unconfirmed` means that the node finds none of the witnesses, the sample files that
        // identify the directory. The node still gets tasks, because those files may have been
        // deleted. If its mount is wrong, its reads fail and it is cut off (see `controls`).
        let has_access =
            matches!(self.access(job.id), Some(Access::Ready | Access::Unconfirmed(_)));
        self.has_loaded(&job.model) && (has_access || !job.is_listed) && !self.is_draining()
    }

    /// Begins or ends the node's [load wait](load_waits).
    fn update_load_wait(&mut self, now: Time, jobs: &BTreeMap<JobId, ActiveJob>) {
        let Some(status) = &self.status else { return };
        // Waiting is of no use to a job that would get no task on this node anyway.
        let served = jobs.values().filter(|job| !job.paused && self.may_have_access(job));
        let needed = served.map(|job| &job.model).collect();
        self.load_waits.update(now, needed, &status.models);
        for model in &status.overdue_models {
            self.load_waits.stop_waiting(model);
        }
        self.load_wait_end = self.load_waits.longest(now).map(|(_, end)| end);
    }

    /// Returns whether the node can access the job's dataset, or has not checked that yet.
    fn may_have_access(&self, job: &ActiveJob) -> bool {
        // A job that is not `is_listed` reads from SDFS, and needs no directory.
        !job.is_listed
            || self.access(job.id).is_none_or(|access| {
                matches!(access, Access::Ready | Access::Unconfirmed(_) | Access::Listable(_))
            })
    }

    fn is_in_load_wait(&self) -> bool {
        self.load_wait_end.is_some()
    }

    fn is_late(&self) -> bool {
        self.task.as_ref().is_some_and(|task| task.late)
    }

    /// Returns whether the node may get regular tasks of the job, and not only [probes](controls),
    /// which test whether it can read the source again.
    fn can_run(&self, job: &ActiveJob) -> bool {
        self.is_ready_for(job) && self.cut_off(job.id).is_none()
    }
}

/// The volatile state of an unfinished job.
#[derive(Clone, Debug)]
struct ActiveJob {
    id: JobId,
    model: ModelKey,
    /// Whether the job reads its inputs in place from a directory or bucket, and not from SDFS.
    is_listed: bool,
    /// Whether the job cuts its images into tiles. One such image may keep a whole node busy.
    is_tiled: bool,
    /// When a task last ended with only some tiles or boxes of an image computed.
    last_unfinished: Option<Time>,
    decoding: Decoding,
    /// Whether reading each input may need its own network request.
    may_be_remote: bool,
    fairness: StrideState,
    /// The maximum number of inputs per task. If `None`, the scheduler chooses.
    batch: Option<u32>,
    /// The number of rows that the leader has accepted in this term.
    accepted_rows: usize,
    /// The total size of the rows that the leader has accepted in this term.
    accepted_bytes: usize,
    leases: Leases,
    /// The inputs whose names and locations the leader can send to a node, because it has their
    /// [pages] of the dataset's listing open.
    described: InputSet,
    /// The inputs that the dataset's listing does not name individually, so that a node can find
    /// them only by reading their shards, such as tar archives.
    in_shards: InputSet,
    /// The inputs whose images are in the memory of the node that first read their shard. This
    /// is a superset of `in_shards`: it also has the inputs from shards whose names and locations
    /// were stored in a page of the listing, from which the leader can send them to any node.
    in_memory: InputSet,
    /// Whether some inputs are URLs.
    has_urls: bool,
    /// The inputs that have run speculatively on a second node. They are not duplicated again.
    duplicated: InputSet,
    /// The inputs that may have killed a node. See [`suspects`].
    suspects: InputSet,
    shard_reads: ShardReads,
    new_splits: NewSplits,
    settled: SettledRows,
    retries: Retries,
    controls: Controls,
    /// The node and the cause of the latest failure to read an input, as text for the user.
    last_read_failure: Option<String>,
    /// Since when the job has had no row because of [failing runners](failing_runners).
    runners_failing_since: Option<Time>,
    /// The nodes that get no task until they have written their rows. See [`part_orders`].
    blocked_nodes: BTreeSet<NodeId>,
    row_count: u64,
    /// Longest time per query of a finished task.
    slowest_query: Option<Duration>,
    node_stats: BTreeMap<NodeId, NodeStats>,
    /// Whether the job was listing or downloading, and was not throttled, when its last task ended.
    /// The idle time of nodes then counts as reading time.
    awaits_source: bool,
    /// Whether a user has paused the job, so that no further tasks are assigned.
    paused: bool,
    /// Whether the job must wait for its output table to be opened or to catch up, before it
    /// computes more rows.
    is_ahead_of_writer: bool,
    /// Whether the job has waiting inputs, and at least one node could start a task with them.
    runnable: bool,
    /// Whether the job is runnable on every node, not counting nodes whose task is overdue, that
    /// are in a [load wait](load_waits), or that can run no job with waiting inputs. Fair query
    /// rates are guaranteed only between such jobs.
    competing: bool,
}

/// The task that a free node is about to get.
struct NextTask {
    node: NodeId,
    job: JobId,
    /// The inputs to compute, from the node's lease. Empty for a [probe](controls) that only reads
    /// a known good input again, to test the source.
    inputs: InputSet,
}

/// The leader's scheduling state for one term.
#[derive(Clone, Debug, Default)]
pub struct Scheduler {
    term: Term,
    elected_at: Time,
    /// The last sequence number that was used for an assignment or a lease update.
    counter: u64,
    /// The [`Jobs::revision`] with which the scheduler has last caught up.
    revision: Option<u64>,
    nodes: Nodes,
    jobs: BTreeMap<JobId, ActiveJob>,
    /// The state of loading and storing each unfinished job's files: its lists of inputs, and its
    /// Parquet files of rows. Unlike `jobs`, this map includes cancelled jobs, whose rows must
    /// still be stored.
    files: BTreeMap<JobId, JobFiles>,
    /// Whether some job may need a [`visit`], the leader's planning pass, before `visit_timer`
    /// fires.
    needs_visit: bool,
    visit_timer: Timer,
    /// The earliest time for the next planning pass over all jobs.
    visit_allowed_at: Time,
    /// The outputs that have not been polled yet.
    outputs: VecDeque<SchedulerOutput>,
    /// The finished tasks that are not proposed to the log yet.
    finished: VecDeque<FinishedTask>,
    /// The ranges of shards that nodes have read, and that are not proposed to the log yet.
    found: Vec<LoggedSplit>,
    /// When `finished` and `found` are proposed to the Raft log at the latest.
    propose_at: Time,
    /// Whether the jobs' `runnable` and `competing` flags must be recomputed.
    competition_stale: bool,
    /// The number of runnable jobs.
    runnable_count: usize,
    /// Set when no free node can get a task until something changes.
    nothing_to_assign: bool,
    /// When a free node may next start a speculative task, which duplicates the work of a slow
    /// node.
    speculate_at: Option<Time>,
}

impl Scheduler {
    /// Creates the scheduler of a leader that was elected for `term` at `now`.
    pub fn new(term: Term, now: Time) -> Scheduler {
        Scheduler { term, elected_at: now, ..Scheduler::default() }
    }

    /// Returns whether a task of `job` was assigned, or found running, in this term.
    pub fn has_started(&self, job: JobId) -> bool {
        self.jobs.get(&job).is_some_and(|active| !active.node_stats.is_empty())
    }

    /// Returns the `job_info` row of `job`. `uptime` is the value of [`Jobs::uptime`] at `now`.
    pub fn info(&self, job: &Job, now: Time, uptime: Duration) -> JobInfo {
        JobInfo {
            job: job.id,
            model: job.model.name.clone(),
            digest: job.model.digest,
            precision: job.spec.model.precision,
            status: job.status(self.has_started(job.id)),
            batch: job.spec.batch_size.unwrap_or_else(|| self.automatic_batch(job)),
            weight: job.spec.weight,
            dataset: job.spec.dataset.clone(),
            column: job
                .inputs
                .listing()
                .and_then(|listing| listing.source.selection.column.clone()),
            output: job.spec.output.clone(),
            is_listing: job.is_listing(),
            skipped: job.skipped().total(),
            problem: job.failure.clone().or_else(|| self.explain_wait(job, now, uptime)),
            accuracy: (job.accuracy.labelled > 0).then(|| job.accuracy.clone()),
            warnings: job.warnings.clone(),
            parts: job.spec.parts().cloned().zip(job.parts_progress()),
        }
    }

    /// Returns the `job_stats` row of `job`. `uptime` is the value of [`Jobs::uptime`] at `now`.
    pub fn stats(&self, job: &Job, now: Time, uptime: Duration) -> JobStats {
        let mut stats = job.stats(uptime, self.assigned_recently(job.id, now));
        // The log remembers a node for 10 s after its last task, even if it has died since.
        stats.assigned_nodes.retain(|node| self.nodes.contains_key(node));
        stats.served = self.jobs.get(&job.id).map_or(stats.count, |active| active.fairness.served);
        stats
    }

    /// Returns the nodes that this leader has assigned a task of `job` in the last 10 s.
    fn assigned_recently(&self, job: JobId, now: Time) -> BTreeSet<NodeId> {
        let work = self.jobs.get(&job).into_iter().flat_map(|active| &active.node_stats);
        let recent = work.filter(|(_, work)| now.since(work.last_assigned) < ASSIGNED_WINDOW);
        recent.map(|(node, _)| node.clone()).collect()
    }

    /// Returns the nodes that are stalled or slow on a job, each with the reason.
    pub fn late_nodes(&self, now: Time) -> Vec<Straggler> {
        let mut stragglers = Vec::new();
        for (name, node) in &self.nodes {
            let task = node.task.as_ref();
            let seconds = task.map_or(0, |task| now.since(task.dispatched).as_secs());
            let reason = if node.is_late() {
                Some(format!(
                    "has made no progress for {seconds} s, so its task was reassigned. Restart it \
                     if this persists"
                ))
            } else {
                let mut jobs = self.jobs.values().filter(|active| !active.paused);
                jobs.find_map(|active| active.diagnose(name, node))
            };
            if let Some(reason) = reason {
                stragglers.push(Straggler { name: name.clone(), seconds, reason });
            }
        }
        stragglers
    }

    /// Returns the nodes whose sandbox is off.
    pub fn unconfined_nodes(&self) -> Vec<NodeId> {
        let unconfined = self.statuses().filter(|(_, status)| status.is_unconfined);
        unconfined.map(|(node, _)| node.clone()).collect()
    }

    /// Returns the models that each node has loaded, with the device that runs each model.
    pub fn devices(&self) -> Vec<ModelDevice> {
        let mut devices = Vec::new();
        for (node, status) in self.statuses() {
            devices.extend(status.models.iter().map(|(model, device)| ModelDevice {
                node: node.clone(),
                model: model.name.clone(),
                device: device.clone(),
            }));
        }
        // A node may have loaded a model at both precisions.
        devices.dedup();
        devices
    }

    fn tasks(&self) -> impl Iterator<Item = (&NodeId, &AssignedTask)> {
        let nodes = self.nodes.iter();
        nodes.filter_map(|(name, node)| Some((name, node.task.as_ref()?)))
    }

    /// Iterates over the last status of each live node that has reported in this term.
    fn statuses(&self) -> impl Iterator<Item = (&NodeId, &WorkerStatus)> {
        let nodes = self.nodes.iter();
        nodes.filter_map(|(name, node)| Some((name, node.status.as_ref()?)))
    }

    /// Returns the nodes that failed to load `model`, each with the reason.
    pub fn load_failures(&self, model: &ModelKey) -> Vec<(&NodeId, &LoadFailure)> {
        let statuses = self.statuses();
        let failures =
            statuses.filter_map(|(name, status)| Some((name, status.failed_models.get(model)?)));
        failures.collect()
    }

    /// Handles a membership change. `staying` holds the live members that are not leaving.
    ///
    /// Every other node loses its leases. `has_failed` distinguishes a crash, which an input may
    /// have caused, from a graceful leave.
    pub fn handle_members(
        &mut self,
        jobs: &Jobs,
        staying: &BTreeSet<NodeId>,
        has_failed: &dyn Fn(&NodeId) -> bool,
    ) {
        self.handle_applied(jobs);
        let tracked: Vec<NodeId> = self.nodes.keys().cloned().collect();
        for node in tracked.iter().filter(|node| !staying.contains(*node)) {
            if has_failed(node) {
                self.suspect_leases(node);
            }
            self.revoke_leases(node);
            self.nodes.remove(node);
            for active in self.jobs.values_mut() {
                active.leases.by_node.remove(node);
            }
        }
        for node in staying {
            self.nodes.entry(node.clone()).or_default();
        }
        self.competition_stale = true;
        // The limit on open pages depends on the number of nodes.
        self.refresh(jobs);
    }

    /// Ends the leases of the nodes whose tasks are late, and fires the other timers.
    pub fn handle_timeout(&mut self, now: Time, jobs: &Jobs) {
        self.handle_applied(jobs);
        let mut late_nodes = Vec::new();
        for (node, task) in self.tasks() {
            if self.deadline(task).is_some_and(|at| at <= now) {
                late_nodes.push(node.clone());
            }
        }
        for node in late_nodes {
            let record = self.nodes.get_mut(&node);
            let task =
                record.and_then(|record| record.task.as_mut()).expect("the node has a late task");
            // The node keeps the task, because it runs one task at a time (guarantee P8), and its
            // result may still be the first to arrive.
            task.late = true;
            // An input may have hung the decoder, and would hang the next node too.
            self.suspect_leases(&node);
            self.revoke_leases(&node);
        }
        self.needs_visit |= self.visit_timer.deadline().is_some_and(|at| at <= now);
        let mut has_wait_ended = false;
        for node in self.nodes.values_mut() {
            has_wait_ended |= node.load_wait_end.take_if(|end| *end <= now).is_some();
        }
        self.competition_stale |= has_wait_ended;
        if has_wait_ended || self.speculate_at.is_some_and(|at| at <= now) {
            self.wake();
        }
    }

    /// Returns when `task` becomes late, or `None` if it already is.
    fn deadline(&self, task: &AssignedTask) -> Option<Time> {
        if task.late {
            return None;
        }
        let Some(active) = self.jobs.get(&task.job) else {
            // The job has ended without this task.
            return Some(task.dispatched + DEADLINE_MIN);
        };
        let queries = (task.inputs.count() + usize::from(task.has_control)) as u32;
        let time = match active.slowest_query {
            // The slowest query counts and not the mean, so that a slow machine does not look hung.
            Some(query_time) => query_time * queries * DEADLINE_FACTOR,
            None => DEADLINE_UNMEASURED,
        };
        // Earlier images say nothing about how long it takes to read and decode 400 megapixels.
        let time_min = if active.is_tiled { DEADLINE_UNMEASURED } else { DEADLINE_MIN };
        Some(task.dispatched + time.max(time_min))
    }

    /// Returns the next output. After each event, call it until it returns `None`.
    pub fn poll_output(
        &mut self,
        now: Time,
        jobs: &Jobs,
        holders: Holders,
    ) -> Option<SchedulerOutput> {
        self.handle_applied(jobs);
        // A node must get its messages in the order in which they were made.
        while self.outputs.is_empty() && self.advance(now, jobs, holders) {}
        self.outputs.pop_front().or_else(|| self.next_resend(now))
    }

    /// Does the most urgent work that is due. Returns `false` if there is none.
    fn advance(&mut self, now: Time, jobs: &Jobs, holders: Holders) -> bool {
        if self.proposal_due().is_some_and(|due| due <= now) {
            self.propose();
            return true;
        }
        // `assign_next` searches all free nodes and all jobs. If it finds no task, it does not run
        // again until `wake` says that something has changed.
        if !self.nothing_to_assign && self.grace_end().is_none_or(|end| end <= now) {
            self.nothing_to_assign = !self.assign_next(now, jobs, holders);
            return true;
        }
        if !self.needs_visit {
            return false;
        }
        // A visit covers all jobs and nodes. With many of them, a visit per event would delay
        // dispatch.
        if now < self.visit_allowed_at {
            self.visit_timer.wake_at(self.visit_allowed_at);
            return false;
        }
        let pause = (self.files.len() + self.nodes.len()) / VISITED_PER_MILLISECOND;
        self.visit_allowed_at = now + Duration::from_millis(pause as u64);
        self.needs_visit = false;
        self.visit_jobs(now, jobs, holders);
        true
    }

    /// Returns an unconfirmed assignment whose retransmission is due, and restarts its timer.
    fn next_resend(&mut self, now: Time) -> Option<SchedulerOutput> {
        for (name, node) in &mut self.nodes {
            if let Some(task) = &mut node.task
                && let Some((at, assignment)) = &mut task.resend
                && *at <= now
            {
                *at = now + ASSIGN_RESEND_INTERVAL;
                return Some(SchedulerOutput::Assign(name.clone(), assignment.clone().into()));
            }
        }
        None
    }

    /// Returns when to call [`Scheduler::handle_timeout`] next.
    pub fn poll_timeout(&self) -> Option<Time> {
        let resend_at = |task: &AssignedTask| task.resend.as_ref().map(|(at, _)| *at);
        let task_timers = self.tasks().flat_map(|(_, task)| [resend_at(task), self.deadline(task)]);
        // `nothing_to_assign` is set only after the grace period. Returning the end of that period,
        // a time in the past, would make the driver spin.
        let grace = if self.nothing_to_assign { None } else { self.grace_end() };
        let others = [grace, self.speculate_at, self.proposal_due(), self.visit_timer.deadline()];
        let load_waits = self.nodes.values().map(|node| node.load_wait_end);
        task_timers.chain(load_waits).chain(others).flatten().min()
    }

    /// Returns when this new leader stops waiting for the nodes' first reports ([`REPORT_GRACE`]),
    /// or `None` if every node has reported.
    fn grace_end(&self) -> Option<Time> {
        if self.nodes.values().all(|node| node.status.is_some()) {
            return None;
        }
        Some(self.elected_at + REPORT_GRACE)
    }

    /// Checks the invariants in the crate documentation, for tests and the simulator.
    ///
    /// # Panics
    ///
    /// Panics if an invariant is violated.
    pub fn check_invariants(&self, jobs: &Jobs) {
        for (id, active) in &self.jobs {
            let served = active.row_count + active.leases.served() as u64;
            assert_eq!(active.fairness.served, served, "job {id}: the stride state is out of date");
            for (node, lease) in &active.leases.by_node {
                let task =
                    self.nodes[node].task.as_ref().filter(|task| task.job == *id && !task.late);
                let assigned = task.map(|task| task.inputs.clone()).unwrap_or_default();
                assert!(
                    lease.running.without(&assigned).is_empty(),
                    "{node} has no task for {lease:?}"
                );
            }
            if self.revision == Some(jobs.revision()) {
                active.leases.check_invariants(jobs.job(*id).expect("an active job is in the log"));
            }
        }
        self.check_fairness_bound();
    }

    fn tasks_on_time(&self, job: JobId) -> impl Iterator<Item = &AssignedTask> {
        let tasks = self.tasks().map(|(_, task)| task);
        tasks.filter(move |task| task.job == job && !task.late)
    }

    /// Checks the bound in [`fairness`] for all pairs of competing jobs.
    fn check_fairness_bound(&self) {
        let competing = || self.jobs.iter().filter(|(_, active)| active.competing);
        for (ahead, high) in competing() {
            for (behind, low) in competing() {
                let high = &high.fairness;
                let low = &low.fairness;
                assert!(
                    // Jobs are admitted only at the next dispatch, and the bound holds from then
                    // on.
                    self.competition_stale || high.is_within_bound(low),
                    "job {ahead} is too far ahead of job {behind}: {high:?}, {low:?}"
                );
            }
        }
    }

    /// Makes the next [`Scheduler::poll_output`] look for assignments again.
    fn wake(&mut self) {
        self.nothing_to_assign = false;
        self.speculate_at = None;
    }
}
