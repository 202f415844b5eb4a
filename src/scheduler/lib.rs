//! The batch inference scheduler: decides which node runs which inputs of which job.
//!
//! A job has *inputs* (images), and each input gets one *row* in the job's result. A *task* is up
//! to one batch of inputs that one node runs together.
//!
//! - [`Jobs`] runs on every member. It is the replicated state machine that records jobs, their
//!   rows and the published models.
//! - [`Scheduler`] runs on the leader. It consumes the membership view, the workers' reports and
//!   the applied jobs, and emits assignments for workers and finished tasks for the Raft log. Its
//!   state is volatile: a new leader rebuilds it from the reports and the log.
//! - [`worker::Worker`] runs on every member. It accepts assignments and reports their results.
//!   Its [`row_store`] holds the large rows, until [`part_orders`] has them written.
//!
//! Rows are opaque bytes here. This crate does no I/O. The caller resolves datasets, locates replicas and runs the models.
//!
//! # Invariants
//!
//! [`Scheduler::check_invariants`] and the tests assert these:
//!
//! - **One task per node (guarantee P8).** The scheduler tracks at most one task per node. An
//!   assignment consumes the token from the node's last report, and a worker accepts it only while
//!   idle. A node whose task is late stays busy until that task ends.
//! - **One row per input (guarantee P7).** An input without a row is waiting, in a task that is on
//!   time, or proposed to the log. Only the first committed row of an
//!   input counts.
//! - **Fairness (guarantee P9).** The passes of competing jobs differ by at most the bound in
//!   [`fairness`]. Two jobs compete if every node that works on a job with waiting inputs can take
//!   inputs of both.
//!
//! # Every job ends (guarantee P19)
//!
//! `blame` and `retries` decide about inputs that cannot be read, `losses` replaces a job's own
//! files, and `problem` says why a job waits.
//!
//! # Prefetching
//!
//! Nodes do not queue tasks. Instead, an assignment carries *hints*: inputs that the node will
//! probably get next, and that it reads and decodes while the current task runs. URLs are
//! different: `downloads` has them fetched before any task gets them.

// No files, sockets, clocks or threads: see .clippy.toml.
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]

mod backlog;
mod blame;
mod catch_up;
mod dispatch;
mod downloads;
mod draining;
pub(crate) mod fairness;
mod holdings;
pub mod job_file;
pub mod jobs;
mod latency;
mod listing;
pub(crate) mod loaded_models;
pub mod lookup;
mod losses;
mod pages;
pub mod part_orders;
mod prefixes;
mod problem;
mod results;
mod retries;
pub mod row_store;
mod sealing;
pub mod sources;
mod suspects;
mod suspension;
#[cfg(test)]
mod tests;
mod timer;
pub mod worker;
mod writers;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use dlc_protocol::client::{JobInfo, JobStats, ModelDevice, Straggler};
use dlc_protocol::downloads::DownloadOrder;
use dlc_protocol::listing::{Access, ListRequest};
use dlc_protocol::model::{Model, ModelKey};
use dlc_protocol::parts::LookupRequest;
use dlc_protocol::scheduler::{
    Assignment, AssignmentId, FinishedTask, JobCommand, LoadFailure, WorkerStatus,
};
use dlc_protocol::stages::StageTimes;
use dlc_protocol::types::{BlobId, JobId, NodeId, Term, Time};

use self::backlog::Backlog;
use self::blame::Blame;
use self::downloads::Downloads;
use self::fairness::StrideState;
use self::job_file::JobFile;
use self::jobs::{ASSIGNED_WINDOW, BATCH_MAX, Job, Jobs};
use self::part_orders::PartRequest;
use self::retries::{Controls, Misses};
use self::sealing::JobFiles;
use self::suspects::Suspects;
use self::timer::Timer;

/// Retransmission interval of unconfirmed assignments. It is longer than
/// [`worker::STATUS_INTERVAL`], so that a status can confirm an assignment first.
const ASSIGN_RESEND_INTERVAL: Duration = Duration::from_millis(750);
/// How long finished tasks are batched, so that they share the overhead of a log entry. The counts
/// and rates of jobs lag by this much.
const PROPOSAL_DELAY_MIN: Duration = Duration::from_millis(10);
/// Every node receives every entry, so the delay grows with the cluster.
const PROPOSAL_DELAY_PER_NODE: Duration = Duration::from_millis(1);
/// Each entry makes the leader visit all jobs, so the delay grows with their number too.
const PROPOSAL_DELAY_PER_JOB: Duration = Duration::from_micros(100);
/// The longest delay.
const PROPOSAL_DELAY_MAX: Duration = Duration::from_millis(200);
/// The leader visits the files of all jobs at most once per millisecond for each this many jobs.
const JOBS_PER_MILLISECOND: usize = 20;
/// How long a new leader waits for the reports of all live nodes before it assigns anything.
/// Otherwise it would assign inputs that are already running.
const REPORT_GRACE: Duration = Duration::from_millis(200);
/// Lower bound of a task's deadline. The inputs of a late task are reassigned.
const DEADLINE_MIN: Duration = Duration::from_secs(10);
/// Deadline of a task until a task of its job has been timed.
const DEADLINE_UNMEASURED: Duration = Duration::from_secs(120);
/// A task is late once it takes this multiple of its duration at the job's slowest query time.
const DEADLINE_FACTOR: u32 = 8;
/// `status` warns about a node only if it has waited longer than this for a job's files.
const FETCH_WAIT_WARNING: Duration = Duration::from_secs(1);
/// A proposal takes no further task beyond this many rows, or bytes of rows. The others follow
/// immediately in further proposals.
const PROPOSAL_ROWS_MAX: usize = 8_192;
const PROPOSAL_BYTES_MAX: usize = 1 << 20;
/// A job gets no new task while the log has yet to apply accepted rows of this size. The limits for
/// each worker count only the rows that the log knows.
const UNLOGGED_BYTES_MAX: usize = 256 << 20;

/// Returns the live nodes that have a replica of a file.
pub(crate) type Holders<'a> = &'a dyn Fn(BlobId) -> Vec<NodeId>;

/// The live members that are not leaving.
type Nodes = BTreeMap<NodeId, WorkerRecord>;

/// An action for the driver of a [`Scheduler`].
#[derive(Clone, Debug, PartialEq)]
pub enum SchedulerOutput {
    /// Send the assignment to this node, which may be the leader itself. The caller must first fill
    /// in the holders of the inputs, and locate the parameters.
    Assign(NodeId, Box<Assignment>),
    /// Append the tasks to the log as `JobCommand::TasksFinished`.
    Propose(Vec<FinishedTask>),
    /// Append this command to the log.
    Log(JobCommand),
    /// Send the request to this node, which may be the leader itself.
    List(NodeId, ListRequest),
    /// Send the request to this writer, which may be the leader itself.
    Lookup(NodeId, LookupRequest),
    /// Send the order to this node, which may be the leader itself.
    Download(NodeId, DownloadOrder),
    /// Read the page of this job that begins with this input, and call [`Scheduler::handle_page`].
    LoadPage(JobId, u32),
    /// Replicate the file, append its commands to the log, and call [`Scheduler::handle_stored`].
    Store(JobFile),
    /// Have the worker write the part, append the part to the log, and call
    /// [`Scheduler::handle_part`].
    WritePart(PartRequest),
    /// Tell this draining node that it may go.
    Drained(NodeId),
}

#[derive(Clone, Debug)]
struct Task {
    id: AssignmentId,
    token: u64,
    job: JobId,
    inputs: Vec<u32>,
    /// The one of `inputs` that shows whether the source works. See [`retries`].
    control: Option<u32>,
    dispatched: Time,
    /// The time between the node's previous task, if it was of the same job, and this one.
    idle: StageTimes,
    /// Whether the deadline has passed, so that the inputs were released for reassignment.
    late: bool,
    /// When to resend which assignment. `None` once a status has confirmed the task.
    resend: Option<(Time, Assignment)>,
}

impl Task {
    fn new(id: AssignmentId, token: u64, job: JobId, inputs: Vec<u32>, dispatched: Time) -> Task {
        let idle = StageTimes::default();
        Task { id, token, job, inputs, control: None, dispatched, idle, late: false, resend: None }
    }
}

#[derive(Clone, Debug, Default)]
struct WorkerRecord {
    /// The node's last status in this term.
    status: Option<WorkerStatus>,
    task: Option<Task>,
    /// The job of its last task, and when the result arrived.
    idle_since: Option<(JobId, Time)>,
    /// The last row that was accepted from it, by its job and its input.
    last_row: Option<(JobId, u32)>,
    misses: BTreeMap<JobId, Misses>,
    /// The jobs of which it has read an input.
    has_read: BTreeSet<JobId>,
    /// Until then, other work goes before its [suspended](suspension) inputs.
    resume_at: Time,
}

impl WorkerRecord {
    fn has_loaded(&self, model: &ModelKey) -> bool {
        let status = self.status.as_ref();
        status.is_some_and(|status| status.models.contains_key(model))
    }

    /// Returns whether the node has loaded the job's model, has its directory, and stays.
    fn is_ready_for(&self, job: &ActiveJob) -> bool {
        // A node that finds no witness still gets tasks, because witnesses can be deleted. If its
        // mount is wrong, its misses cut it off.
        let has_access =
            matches!(self.access(job.id), Some(Access::Ready | Access::Unconfirmed(_)));
        self.has_loaded(&job.model) && (has_access || !job.is_listed) && !self.is_draining()
    }

    fn is_late(&self) -> bool {
        self.task.as_ref().is_some_and(|task| task.late)
    }

    /// Returns whether the node gets the ordinary tasks of the job.
    fn can_run(&self, job: &ActiveJob) -> bool {
        self.is_ready_for(job) && self.cut_off(job.id).is_none()
    }
}

/// One node's statistics for one job in this term.
#[derive(Clone, Debug, Default)]
struct NodeStats {
    /// When the node was last assigned a task.
    last_assigned: Time,
    /// The tiles or boxes that its last task has left.
    regions_left: u32,
    // Totals over its finished tasks.
    queries: u32,
    elapsed: Duration,
    /// See [`TaskResult::waited`](dlc_protocol::scheduler::TaskResult::waited).
    waited: Duration,
}

/// The volatile state of an unfinished job.
#[derive(Clone, Debug)]
struct ActiveJob {
    id: JobId,
    model: ModelKey,
    /// Whether its inputs are read in place.
    is_listed: bool,
    /// Whether its inputs are cut into tiles. Each may be huge, and has work for a whole node.
    is_tiled: bool,
    /// When a node last [suspended](suspension) one of its inputs.
    last_suspension: Option<Time>,
    fairness: StrideState,
    /// See [`JobSpec::batch_size`](dlc_protocol::job::JobSpec::batch_size).
    batch: Option<u32>,
    /// The number of rows that were accepted in this term, and their size.
    accepted_rows: usize,
    accepted_bytes: usize,
    backlog: Backlog,
    blame: Blame,
    controls: Controls,
    downloads: Downloads,
    /// Where and why an input was last not read.
    last_read_failure: Option<String>,
    /// The nodes that get no task until they have written their rows. See [`part_orders`].
    blocked_nodes: BTreeSet<NodeId>,
    row_count: u64,
    /// See [`Job::drop_count`].
    drop_count: u32,
    /// Longest time per query of a finished task.
    slowest_query: Option<Duration>,
    node_stats: BTreeMap<NodeId, NodeStats>,
    /// Whether it was listing or downloading when a node last became free, and nothing else held it up.
    awaits_source: bool,
    /// Whether a user has paused the job, so that no further tasks are assigned.
    paused: bool,
    /// See [`Job::is_ahead_of_writer`].
    is_ahead_of_writer: bool,
    /// Whether the job has inputs that any node may take, and some node can run it.
    runnable: bool,
    /// Whether the job is runnable, and every working node can run it.
    competing: bool,
}

impl ActiveJob {
    fn new(job: &Job) -> ActiveJob {
        ActiveJob {
            id: job.id,
            model: job.model.key(),
            is_listed: job.inputs.listing().is_some(),
            is_tiled: job.spec.output.tiling.is_some(),
            last_suspension: None,
            fairness: StrideState::new(
                job.spec.batch_size.unwrap_or(BATCH_MAX),
                job.spec.weight,
                job.row_count,
            ),
            batch: job.spec.batch_size,
            accepted_rows: 0,
            accepted_bytes: 0,
            backlog: Backlog::new(),
            blame: Blame::default(),
            controls: Controls::default(),
            downloads: Downloads::default(),
            last_read_failure: None,
            blocked_nodes: BTreeSet::new(),
            drop_count: job.drop_count,
            row_count: job.row_count,
            slowest_query: None,
            node_stats: BTreeMap::new(),
            awaits_source: false,
            paused: job.paused,
            is_ahead_of_writer: false,
            runnable: false,
            competing: false,
        }
    }

    /// Returns whether the job gets no new tasks: it is paused, or its sink is behind (backpressure).
    fn is_throttled(&self) -> bool {
        let unlogged_bytes = self.backlog.computed_count() * self.row_bytes();
        self.paused || self.is_ahead_of_writer || unlogged_bytes >= UNLOGGED_BYTES_MAX
    }

    /// Estimates the size of a row. Rows are opaque here, so only the earlier rows can tell.
    fn row_bytes(&self) -> usize {
        self.accepted_bytes.div_ceil(self.accepted_rows.max(1))
    }

    /// Returns whether the job has an input that any node may take, or that one holds.
    fn has_work(&self) -> bool {
        !self.is_throttled() && self.backlog.has_work()
    }

    /// Updates the stride state after a change of the backlog, and must follow every such change. Returns
    /// whether `runnable` or `competing` may be stale.
    fn sync_share(&mut self) -> bool {
        self.fairness.set_served(self.row_count + self.backlog.served());
        // With holders or URLs, a single node can run out of inputs while the job still has some.
        self.runnable != self.has_work() || self.backlog.has_holders() || self.backlog.has_urls()
    }

    /// Describes what slows a node down on this job, as a phrase that follows the node's name.
    fn diagnose(&self, name: &NodeId, node: &WorkerRecord) -> Option<String> {
        if let Some(failure) = node.status.as_ref()?.failed_models.get(&self.model) {
            let model = &self.model.name;
            let reason = failure.reason();
            return Some(format!("cannot load model `{model}`: {reason}"));
        }
        if let Some(reason) = node.source_problem(self.id) {
            return Some(reason);
        }
        let stats = self.node_stats.get(name)?;
        let is_fetch_bound = stats.waited > FETCH_WAIT_WARNING.max(stats.elapsed / 2);
        is_fetch_bound
            .then(|| "waits for files from other nodes most of the time: check its link".into())
    }

    /// Estimates the time per query on `node` from its own tasks, or from those of all nodes if it
    /// has finished none. Returns `None` before the first result.
    fn query_time(&self, node: &NodeId) -> Option<Duration> {
        let own = self.node_stats.get(node);
        own.and_then(|stats| stats.elapsed.checked_div(stats.queries)).or_else(|| {
            let elapsed: Duration = self.node_stats.values().map(|stats| stats.elapsed).sum();
            elapsed.checked_div(self.node_stats.values().map(|stats| stats.queries).sum())
        })
    }
}

/// The leader's scheduling state for one term.
#[derive(Clone, Debug, Default)]
pub struct Scheduler {
    term: Term,
    elected_at: Time,
    counter: u64,
    revision: Option<u64>,
    nodes: Nodes,
    jobs: BTreeMap<JobId, ActiveJob>,
    /// Unlike `jobs`, this includes cancelled jobs, whose rows must still be sealed.
    files: BTreeMap<JobId, JobFiles>,
    /// Whether the files of some job may need attention before `files_timer` fires.
    files_stale: bool,
    files_timer: Timer,
    /// The earliest time for the next visit.
    files_allowed_at: Time,
    /// The outputs for those files that have not been polled yet.
    outputs: VecDeque<SchedulerOutput>,
    finished: VecDeque<FinishedTask>,
    /// When `finished` is proposed at the latest.
    propose_at: Time,
    /// Whether the jobs' `runnable` and `competing` flags must be recomputed.
    competition_stale: bool,
    /// The number of runnable jobs.
    runnable_count: usize,
    /// When a job was last admitted, because it started, resumed or changed its weight.
    last_admission: Time,
    /// Set when no free node can get a task until something changes.
    nothing_to_assign: bool,
    /// When a free node may next start a speculative task.
    speculate_at: Option<Time>,
    /// When to retry unreadable inputs.
    retry_at: Option<Time>,
    suspects: Suspects,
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
    ///
    /// The recent rates of all running jobs cover the same interval, which begins no earlier than
    /// the last admission of a job. Otherwise the time in which an older job had the cluster to
    /// itself would make a fair schedule look unfair for 10 s.
    pub fn stats(&self, job: &Job, now: Time, uptime: Duration) -> JobStats {
        let mut stats = job.stats(uptime, self.assigned_recently(job.id, now));
        // The log remembers a node for 10 s after its last task, even if it has died since.
        stats.assigned_nodes.retain(|node| self.nodes.contains_key(node));
        stats.served = self.jobs.get(&job.id).map_or(stats.count, |active| active.fairness.served);
        if !job.is_final() {
            let since = uptime.saturating_sub(now.since(self.last_admission));
            stats.rate_10s = job.rate_since(since, uptime);
        }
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
        let late = |(name, node): (&NodeId, &WorkerRecord)| {
            let task = node.task.as_ref();
            let seconds = task.map_or(0, |task| now.since(task.dispatched).as_secs());
            let reason = if node.is_late() {
                format!(
                    "has made no progress for {seconds} s, so its task was reassigned. Restart it \
                     if this persists"
                )
            } else {
                let mut jobs = self.jobs.values().filter(|active| !active.paused);
                jobs.find_map(|active| active.diagnose(name, node))?
            };
            Some(Straggler { name: name.clone(), seconds, reason })
        };
        self.nodes.iter().filter_map(late).collect()
    }

    /// Returns the nodes whose sandbox is off.
    pub fn unconfined_nodes(&self) -> Vec<NodeId> {
        let unconfined = self.statuses().filter(|(_, status)| status.is_unconfined);
        unconfined.map(|(node, _)| node.clone()).collect()
    }

    /// Returns what each node has loaded.
    pub fn devices(&self) -> Vec<ModelDevice> {
        let mut devices = Vec::new();
        for (node, status) in self.statuses() {
            devices.extend(status.models.iter().map(|(model, device)| ModelDevice {
                node: node.clone(),
                model: model.name.clone(),
                device: device.clone(),
            }));
        }
        devices
    }

    fn tasks(&self) -> impl Iterator<Item = (&NodeId, &Task)> {
        let nodes = self.nodes.iter();
        nodes.filter_map(|(name, node)| Some((name, node.task.as_ref()?)))
    }

    /// Iterates over the last status of each live node that has reported in this term.
    fn statuses(&self) -> impl Iterator<Item = (&NodeId, &WorkerStatus)> {
        let nodes = self.nodes.iter();
        nodes.filter_map(|(name, node)| Some((name, node.status.as_ref()?)))
    }

    /// Returns the nodes that failed to load `model`, each with the reason.
    pub fn load_failures(&self, model: &Model) -> Vec<(&NodeId, &LoadFailure)> {
        let model = model.key();
        let statuses = self.statuses();
        let failures =
            statuses.filter_map(|(name, status)| Some((name, status.failed_models.get(&model)?)));
        failures.collect()
    }

    /// Handles a membership change. `staying` holds the live members that are not leaving.
    ///
    /// Every other node loses its task. `has_failed` distinguishes a crash, which an input may have
    /// caused, from a graceful leave.
    pub fn handle_members(
        &mut self,
        now: Time,
        jobs: &Jobs,
        staying: &BTreeSet<NodeId>,
        has_failed: &dyn Fn(&NodeId) -> bool,
    ) {
        self.handle_applied(jobs);
        let tracked: Vec<NodeId> = self.nodes.keys().cloned().collect();
        for node in tracked.iter().filter(|node| !staying.contains(*node)) {
            if has_failed(node) {
                self.handle_node_failure();
            }
            self.drop_task(now, node);
            self.nodes.remove(node);
            let active = self.jobs.values_mut();
            // Other nodes take hinted inputs last, so these would keep their pages open.
            active.for_each(|active| active.backlog.clear_hints(node));
        }
        for node in staying {
            self.nodes.entry(node.clone()).or_default();
        }
        self.competition_stale = true;
        // More nodes may open more pages.
        self.refresh(jobs);
    }

    /// Releases the inputs of late tasks, and fires the retry and speculation timers.
    pub fn handle_timeout(&mut self, now: Time, jobs: &Jobs) {
        self.handle_applied(jobs);
        let is_due = |task: &Task| self.deadline(task).is_some_and(|at| at <= now);
        let late = self.tasks().filter(|(_, task)| is_due(task));
        for node in late.map(|(node, _)| node.clone()).collect::<Vec<_>>() {
            let record = self.nodes.get_mut(&node);
            let task =
                record.and_then(|record| record.task.as_mut()).expect("the node has a late task");
            // The node keeps the task: it can run no other (guarantee P8), and its result may still
            // be the first to arrive.
            task.late = true;
            self.competition_stale = true;
            let job = task.job;
            let inputs = task.inputs.clone();
            self.release(now, job, &inputs);
            // An input may have hung the decoder, and would hang the next node too.
            self.handle_node_failure();
            self.wake();
        }
        if self.retry_at.take_if(|at| *at <= now).is_some() {
            self.plan_retries(now, jobs);
        }
        self.files_stale |= self.files_timer.deadline().is_some_and(|at| at <= now);
        if self.speculate_at.is_some_and(|at| at <= now) {
            self.wake();
        }
    }

    /// Returns when `task` becomes late, or `None` if it already is.
    fn deadline(&self, task: &Task) -> Option<Time> {
        let active = self.jobs.get(&task.job);
        let time = match active.map(|active| active.slowest_query) {
            // The slowest query counts and not the mean, so that a slow machine does not look hung.
            Some(Some(query)) => query * task.inputs.len() as u32 * DEADLINE_FACTOR,
            Some(None) => DEADLINE_UNMEASURED,
            // The job has ended without this task.
            None => Duration::ZERO,
        };
        // Earlier images say nothing about how long it takes to read and decode 400 megapixels.
        let is_tiled = active.is_some_and(|active| active.is_tiled);
        let time_min = if is_tiled { DEADLINE_UNMEASURED } else { DEADLINE_MIN };
        (!task.late).then(|| task.dispatched + time.max(time_min))
    }

    /// Returns the next output. After each event, call it until it returns `None`.
    pub fn poll_output(
        &mut self,
        now: Time,
        jobs: &Jobs,
        holders: Holders,
    ) -> Option<SchedulerOutput> {
        self.handle_applied(jobs);
        if let Some(tasks) = self.next_proposal(now) {
            return Some(SchedulerOutput::Propose(tasks));
        }
        // A search visits all free nodes and all jobs, so one that has found nothing is not
        // repeated until `wake` says that something has changed.
        if !self.nothing_to_assign && self.grace_end().is_none_or(|end| end <= now) {
            if let Some(output) = self.assign_next(now, jobs, holders) {
                return Some(output);
            }
            self.nothing_to_assign = true;
        }
        if self.files_stale && now < self.files_allowed_at {
            // A visit covers all jobs. With many jobs, one visit per event would delay dispatch.
            self.files_timer.wake_at(self.files_allowed_at);
        } else if self.files_stale {
            self.files_stale = false;
            let pause = Duration::from_millis((self.files.len() / JOBS_PER_MILLISECOND) as u64);
            self.files_allowed_at = now + pause;
            let was_idle = self.nothing_to_assign;
            self.plan_files(now, jobs, holders);
            // The visit has moved inputs between nodes, and no further event may come to assign
            // them.
            if was_idle && !self.nothing_to_assign {
                return self.poll_output(now, jobs, holders);
            }
        }
        self.outputs.pop_front().or_else(|| self.next_resend(now))
    }

    fn next_resend(&mut self, now: Time) -> Option<SchedulerOutput> {
        self.nodes.iter_mut().find_map(|(name, node)| {
            let resend = node.task.as_mut()?.resend.as_mut();
            let (at, assignment) = resend.filter(|(at, _)| *at <= now)?;
            *at = now + ASSIGN_RESEND_INTERVAL;
            Some(SchedulerOutput::Assign(name.clone(), assignment.clone().into()))
        })
    }

    /// Returns when to call [`Scheduler::handle_timeout`] next.
    pub fn poll_timeout(&self) -> Option<Time> {
        let resend_at = |task: &Task| task.resend.as_ref().map(|(at, _)| *at);
        let task_timers = self.tasks().flat_map(|(_, task)| [resend_at(task), self.deadline(task)]);
        // Once assigning has been tried, the grace is over. A time in the past would spin the driver.
        let grace = if self.nothing_to_assign { None } else { self.grace_end() };
        let others = [
            grace,
            self.retry_at,
            self.speculate_at,
            self.proposal_due(),
            self.files_timer.deadline(),
        ];
        task_timers.chain(others).flatten().min()
    }

    /// Returns the end of [`REPORT_GRACE`], or `None` if every node has reported.
    fn grace_end(&self) -> Option<Time> {
        let is_silent = |node: &WorkerRecord| node.status.is_none();
        self.nodes.values().any(is_silent).then_some(self.elected_at + REPORT_GRACE)
    }

    /// Checks the invariants in the crate documentation, for tests and the simulator.
    ///
    /// # Panics
    ///
    /// Panics if one is violated.
    pub fn check_invariants(&self, jobs: &Jobs) {
        for (id, active) in &self.jobs {
            let mut on_time: BTreeMap<u32, u32> = BTreeMap::new();
            for input in self.tasks_on_time(*id).flat_map(|task| &task.inputs) {
                *on_time.entry(*input).or_default() += 1;
            }
            let served = active.row_count + active.backlog.served();
            assert_eq!(
                active.fairness.served, served,
                "job {id}: the stride state disagrees with the backlog: {active:?}"
            );
            if let Some(job) = jobs.job(*id) {
                active.backlog.check_invariants(job, &on_time);
            }
        }
        self.check_fairness_bound();
    }

    fn tasks_on_time(&self, job: JobId) -> impl Iterator<Item = &Task> {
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
