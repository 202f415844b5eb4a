//! The scheduling core: which node runs which inputs of which job.
//!
//! A job has *inputs* (images), and each input gets one *row* in the job's result. A *task* is
//! up to one batch of inputs that one node runs together.
//!
//! Decides: which task a free node gets (the leader's [`Scheduler`]), whether a node accepts a
//! task ([`worker::Worker`]), and which jobs exist ([`jobs::Jobs`], a state
//! machine on the replicated log). Leaves to others: which files a data set has, where the
//! bytes are, who leads, and running the network.
//!
//! The scheduler takes the live members, the workers' statuses and results, and the applied
//! jobs. It emits messages to workers, and finished tasks for the log. Its state is volatile: a
//! new leader rebuilds it from the workers' reports and the log.
//!
//! Invariants, which [`Scheduler::check_invariants`] and the tests assert:
//! - **One task per node (P8).** The scheduler tracks at most one task for each node. An
//!   assignment consumes the token that came with the node's last report, and a worker accepts
//!   it only while idle. A node whose task is late stays busy until that task ends.
//! - **One row per input (P7).** An input without a row is waiting, in a task that is on time,
//!   or proposed to the log. The log counts only the first row of an input.
//! - **Fairness (P9).** The passes of competing jobs differ by at most the bound in [`fair`].
//!   Two jobs compete if both have inputs that any node may take, and if every node that works
//!   for such jobs has loaded their networks.
//!
//! Tasks are not queued on a node, but data is prefetched: an assignment carries hints, which
//! are inputs that the node will probably get next. The node reads and decodes them while it
//! computes.

mod backlog;
mod dispatch;
pub mod fairness;
pub mod jobs;
pub mod loaded_models;
mod results;
pub mod rows;
#[cfg(test)]
mod tests;
mod timing;
pub mod worker;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use dlc_protocol::client::{JobStats, LateNode};
use dlc_protocol::scheduler::{
    Assignment, AssignmentId, FinishedTask, LoadFailure, Model, ModelKey, WorkerStatus,
};
use dlc_protocol::types::{Blob, JobId, NodeId, Term, Time};

use self::backlog::Backlog;
use self::fairness::Share;
use self::jobs::{Job, Jobs};

/// Interval at which a worker reports its status.
pub const REPEAT_INTERVAL: Duration = Duration::from_millis(500);
/// Interval at which unconfirmed assignments are repeated. It is longer than
/// [`REPEAT_INTERVAL`], so that a status can confirm an assignment first.
const ASSIGN_REPEAT: Duration = Duration::from_millis(750);
/// Finished tasks wait this long for others, so that one log entry carries them all.
const PROPOSAL_DELAY: Duration = Duration::from_millis(10);
/// A new leader waits this long for the reports of all live nodes before it assigns anything.
/// Otherwise it would hand out inputs that some node is already running.
const REPORT_GRACE: Duration = Duration::from_millis(200);
/// A task is late after this time at the earliest. The inputs of a late task are handed out
/// again.
const DEADLINE_MIN: Duration = Duration::from_secs(10);
/// Deadline of a task while no task of its job has been measured.
const DEADLINE_UNMEASURED: Duration = Duration::from_secs(120);
/// A task is late when it takes this many times what the job's slowest query would need.
const DEADLINE_FACTOR: u32 = 8;
/// Time that [`Scheduler::assigned_recently`] looks back.
const ASSIGNED_WINDOW: Duration = Duration::from_secs(10);
/// `status` names no node that has waited less than this for the files of a job.
const WAIT_NOTICED: Duration = Duration::from_secs(1);
/// Retry interval of inputs of which no copy can be read.
const DEFER_TIME: Duration = Duration::from_secs(2);
/// Maximum [size](dlc_protocol::scheduler::Outcome::size) of the rows in one proposal. Further rows follow in the next proposal of the same turn.
const PROPOSAL_ROWS_MAX: usize = 8_192;

/// Whether a node holds the bytes of an input.
pub type Holds<'a> = &'a dyn Fn(&NodeId, &Blob) -> bool;

#[derive(Clone, Debug, PartialEq)]
pub enum ScheduleOutput {
    /// Send to the worker of this node, which may be the leader itself. It lacks the holders of its inputs.
    Assign(NodeId, Assignment),
    /// Append to the log as `JobCommand::Finished`.
    Propose(Vec<FinishedTask>),
}

#[derive(Clone, Debug)]
struct Task {
    id: AssignmentId,
    token: u64,
    job: JobId,
    inputs: Vec<u32>,
    dispatched: Time,
    /// Past its deadline: its inputs are handed out again.
    late: bool,
    /// When the assignment is sent again. `None` once a status has shown the task.
    repeat: Option<(Time, Assignment)>,
}

impl Task {
    fn new(id: AssignmentId, token: u64, job: JobId, inputs: Vec<u32>, dispatched: Time) -> Task {
        Task { id, token, job, inputs, dispatched, late: false, repeat: None }
    }
}

#[derive(Clone, Debug, Default)]
struct WorkerRecord {
    /// Its last status in this term.
    status: Option<WorkerStatus>,
    task: Option<Task>,
}

impl WorkerRecord {
    fn has_loaded(&self, model: &ModelKey) -> bool {
        let status = self.status.as_ref();
        status.is_some_and(|status| status.models.contains(model))
    }
}

/// What one node has done for a job in this term.
#[derive(Clone, Debug, Default)]
struct Work {
    /// When it got its last task.
    assigned: Time,
    // Sums over its finished tasks.
    queries: u32,
    elapsed: Duration,
    /// See [`TaskResult::waited`](dlc_protocol::scheduler::TaskResult::waited).
    waited: Duration,
}

/// The volatile state of an unfinished job.
#[derive(Clone, Debug)]
struct ActiveJob {
    model: ModelKey,
    share: Share,
    backlog: Backlog,
    counted: u64,
    /// Longest time per query of a finished task.
    slowest_query: Option<Duration>,
    work: BTreeMap<NodeId, Work>,
    /// Paused by a user: no more of its tasks are handed out.
    paused: bool,
    /// Has inputs that any node may take, and a node that has loaded its network.
    runnable: bool,
    /// Runnable, and every working node has loaded its network.
    competing: bool,
}

impl ActiveJob {
    fn new(job: &Job) -> ActiveJob {
        ActiveJob {
            model: job.model.key(),
            share: Share::new(job.batch, job.weight, job.counted),
            backlog: Backlog::new(job),
            counted: job.counted,
            slowest_query: None,
            work: BTreeMap::new(),
            paused: job.paused,
            runnable: false,
            competing: false,
        }
    }

    /// Whether any node may take an input of this job.
    fn has_work(&self) -> bool {
        !self.paused && self.backlog.has_work()
    }

    /// Must follow each change of the backlog. Returns whether `runnable` may be out of date.
    fn settle(&mut self) -> bool {
        self.share.set_served(self.counted + self.backlog.served());
        self.runnable != self.has_work()
    }

    /// What keeps a node from this job, as the rest of a sentence about it.
    fn obstacle(&self, name: &NodeId, node: &WorkerRecord) -> Option<String> {
        if let Some(failure) = node.status.as_ref()?.failed_models.get(&self.model) {
            let (network, why) = (&self.model.0, failure.reason());
            return Some(format!("cannot load the network {network}: {why}"));
        }
        let work = self.work.get(name)?;
        let waits = work.waited > WAIT_NOTICED.max(work.elapsed / 2);
        waits.then(|| "waits for files from other nodes most of the time: check its link".into())
    }

    /// How long `node` needs for one query. Its own tasks decide, or those of all nodes if it has finished none.
    /// `None` before the first result.
    fn query_time(&self, node: &NodeId) -> Option<Duration> {
        let own = self.work.get(node);
        own.and_then(|it| it.elapsed.checked_div(it.queries)).or_else(|| {
            let elapsed: Duration = self.work.values().map(|it| it.elapsed).sum();
            elapsed.checked_div(self.work.values().map(|it| it.queries).sum())
        })
    }
}

/// The leader's side of scheduling, for one term.
#[derive(Clone, Debug, Default)]
pub struct Scheduler {
    term: Term,
    began: Time,
    counter: u64,
    revision: Option<u64>,
    nodes: BTreeMap<NodeId, WorkerRecord>,
    jobs: BTreeMap<JobId, ActiveJob>,
    finished: VecDeque<FinishedTask>,
    /// When `finished` goes to the log at the latest.
    propose_at: Time,
    /// `runnable` and `competing` of the jobs may be out of date.
    competition_stale: bool,
    /// When a job last entered the competition: it started, was resumed, or got another weight.
    /// Attended jobs do not count, because a web client may submit several per second.
    last_admission: Time,
    /// No free node can get a task until something changes.
    nothing_to_assign: bool,
    /// When a free node may get a copy of a running task.
    speculate_at: Option<Time>,
    /// When unreadable inputs are tried again.
    retry_at: Option<Time>,
}

impl Scheduler {
    pub fn new(term: Term, now: Time) -> Scheduler {
        Scheduler { term, began: now, ..Scheduler::default() }
    }

    /// Whether a task of `job` was handed out, or found running, in this term.
    pub fn started(&self, job: JobId) -> bool {
        self.jobs.get(&job).is_some_and(|active| !active.work.is_empty())
    }

    /// The row of `job_stats` for `job`. `uptime` is the value of [`Jobs::uptime`] at `now`.
    ///
    /// The recent rates of all running jobs cover the same interval, which begins no earlier than
    /// the last admission of a job. Otherwise the time in which an older job had the cluster to
    /// itself would make a fair schedule look unfair for 10 s.
    pub fn stats(&self, job: &Job, now: Time, uptime: Duration) -> JobStats {
        let mut stats = job.stats(uptime, self.assigned_recently(job.id, now));
        stats.served = self.jobs.get(&job.id).map_or(stats.count, |active| active.share.served);
        if !job.is_final() {
            let since = uptime.saturating_sub(now.since(self.last_admission));
            stats.rate_10s = job.rate_since(since, uptime);
        }
        stats
    }

    /// Live nodes that got a task of `job` in the last 10 s.
    fn assigned_recently(&self, job: JobId, now: Time) -> Vec<NodeId> {
        let work = self.jobs.get(&job).into_iter().flat_map(|it| &it.work);
        let recent = work.filter(|(_, work)| now.since(work.assigned) < ASSIGNED_WINDOW);
        let nodes = recent.map(|(node, _)| node);
        nodes.filter(|node| self.nodes.contains_key(*node)).cloned().collect()
    }

    /// The nodes that do not get on with a job, and why.
    pub fn late_nodes(&self, now: Time) -> Vec<LateNode> {
        let late = |(name, node): (&NodeId, &WorkerRecord)| {
            let task = node.task.as_ref();
            let seconds = task.map_or(0, |task| now.since(task.dispatched).as_secs());
            let why = if task.is_some_and(|task| task.late) {
                format!(
                    "has computed nothing for {seconds} s: others do its work. Restart it if this lasts"
                )
            } else {
                let mut jobs = self.jobs.values().filter(|active| !active.paused);
                jobs.find_map(|active| active.obstacle(name, node))?
            };
            Some(LateNode { name: name.clone(), seconds, why })
        };
        self.nodes.iter().filter_map(late).collect()
    }

    fn tasks(&self) -> impl Iterator<Item = (&NodeId, &Task)> {
        let nodes = self.nodes.iter();
        nodes.filter_map(|(name, node)| Some((name, node.task.as_ref()?)))
    }

    /// The last statuses of the live nodes in this term.
    fn statuses(&self) -> impl Iterator<Item = (&NodeId, &WorkerStatus)> {
        let nodes = self.nodes.iter();
        nodes.filter_map(|(name, node)| Some((name, node.status.as_ref()?)))
    }

    /// The nodes that could not load this network, and why.
    pub fn load_failures(&self, model: &Model) -> Vec<(&NodeId, &LoadFailure)> {
        let (model, statuses) = (model.key(), self.statuses());
        let failures =
            statuses.filter_map(|(name, status)| Some((name, status.failed_models.get(&model)?)));
        failures.collect()
    }

    /// How many nodes there are, and the largest number of images that one of them computes at once.
    pub fn capacity(&self) -> (usize, u16) {
        let images = self.statuses().map(|(_, status)| status.images);
        (self.nodes.len(), images.max().unwrap_or(1))
    }

    /// The members that stay have changed. One that has failed or leaves loses its task.
    pub fn handle_members(
        &mut self,
        now: Time,
        jobs: &Jobs,
        staying: &BTreeSet<NodeId>,
        has_failed: &dyn Fn(&NodeId) -> bool,
    ) {
        self.handle_applied(jobs);
        let gone: Vec<NodeId> = self.nodes.keys().cloned().collect();
        for node in gone.iter().filter(|node| !staying.contains(*node)) {
            self.drop_task(now, jobs, node, has_failed(node));
            self.nodes.remove(node);
            let active = self.jobs.values_mut();
            active.for_each(|active| active.backlog.forget_hints(node));
        }
        for node in staying {
            self.nodes.entry(node.clone()).or_default();
        }
        self.wake(true);
    }

    pub fn handle_timeout(&mut self, now: Time, jobs: &Jobs) {
        self.handle_applied(jobs);
        let is_due = |task: &Task| self.deadline(task).is_some_and(|at| at <= now);
        let late = self.tasks().filter(|(_, task)| is_due(task));
        for node in late.map(|(node, _)| node.clone()).collect::<Vec<_>>() {
            let known = self.nodes.get_mut(&node);
            let task = known.and_then(|it| it.task.as_mut()).expect("it is late");
            task.late = true;
            let (job, inputs) = (task.job, task.inputs.clone());
            self.release(now, job, &inputs);
            self.wake(false);
        }
        if self.retry_at.take_if(|at| *at <= now).is_some() {
            self.jobs.values_mut().for_each(|it| it.backlog.retry_deferred());
            self.wake(true);
        }
        if self.speculate_at.is_some_and(|at| at <= now) {
            self.wake(false);
        }
    }

    /// When `task` becomes late, unless it is.
    fn deadline(&self, task: &Task) -> Option<Time> {
        let time = match self.jobs.get(&task.job).map(|active| active.slowest_query) {
            Some(Some(query)) => query * task.inputs.len() as u32 * DEADLINE_FACTOR,
            Some(None) => DEADLINE_UNMEASURED,
            // The job has ended without this task.
            None => Duration::ZERO,
        };
        (!task.late).then(|| task.dispatched + time.max(DEADLINE_MIN))
    }

    pub fn poll_output(&mut self, now: Time, jobs: &Jobs, holds: Holds) -> Option<ScheduleOutput> {
        self.handle_applied(jobs);
        if let Some(tasks) = self.next_proposal(now) {
            return Some(ScheduleOutput::Propose(tasks));
        }
        if !self.nothing_to_assign && self.grace_end().is_none_or(|end| end <= now) {
            if let Some(output) = self.assign_next(now, jobs, holds) {
                return Some(output);
            }
            self.nothing_to_assign = true;
        }
        self.nodes.iter_mut().find_map(|(name, node)| {
            let repeat = node.task.as_mut()?.repeat.as_mut();
            let (at, assignment) = repeat.filter(|(at, _)| *at <= now)?;
            *at = now + ASSIGN_REPEAT;
            Some(ScheduleOutput::Assign(name.clone(), assignment.clone()))
        })
    }

    /// When [`Scheduler::handle_timeout`] is due, if ever.
    pub fn poll_timeout(&self) -> Option<Time> {
        let repeat_at = |task: &Task| task.repeat.as_ref().map(|(at, _)| *at);
        let of_tasks = self.tasks().flat_map(|(_, task)| [repeat_at(task), self.deadline(task)]);
        let grace = self.grace_end().filter(|_| !self.nothing_to_assign);
        let others = [grace, self.retry_at, self.speculate_at, self.proposal_due()];
        of_tasks.chain(others).flatten().min()
    }

    /// The end of [`REPORT_GRACE`], while some node has not reported.
    fn grace_end(&self) -> Option<Time> {
        let is_silent = |node: &WorkerRecord| node.status.is_none();
        self.nodes.values().any(is_silent).then_some(self.began + REPORT_GRACE)
    }

    /// Returns the first violated invariant.
    pub fn check_invariants(&self, jobs: &Jobs) -> Result<(), String> {
        for (id, active) in &self.jobs {
            let mut on_time: BTreeMap<u32, u32> = BTreeMap::new();
            for input in self.tasks_on_time(*id).flat_map(|task| &task.inputs) {
                *on_time.entry(*input).or_default() += 1;
            }
            if active.share.served != active.counted + active.backlog.served() {
                return Err(format!("job {id} has a wrong share: {active:?}"));
            }
            if let Some(job) = jobs.job(*id) {
                active.backlog.check(job, &on_time)?;
            }
        }
        self.check_bound()
    }

    fn tasks_on_time(&self, job: JobId) -> impl Iterator<Item = &Task> {
        let tasks = self.tasks().map(|(_, task)| task);
        tasks.filter(move |task| task.job == job && !task.late)
    }

    /// Checks the bound of [`fair`] for all pairs of competing jobs.
    fn check_bound(&self) -> Result<(), String> {
        let competing = || self.jobs.iter().filter(|(_, active)| active.competing);
        for (ahead, high) in competing() {
            for (behind, low) in competing() {
                if !self.competition_stale && !high.share.is_within_bound(&low.share) {
                    let (high, low) = (&high.share, &low.share);
                    return Err(format!(
                        "job {ahead} is too far ahead of job {behind}: {high:?}, {low:?}"
                    ));
                }
            }
        }
        Ok(())
    }

    fn wake(&mut self, competition_stale: bool) {
        self.nothing_to_assign = false;
        self.speculate_at = None;
        self.competition_stale |= competition_stale;
    }

    /// Takes over what the log has changed since the last call.
    pub fn handle_applied(&mut self, jobs: &Jobs) {
        if self.revision == Some(jobs.revision()) {
            return;
        }
        self.revision = Some(jobs.revision());
        let active_jobs = || jobs.unfinished().filter(|job| !job.cancelled);
        let unfinished: BTreeSet<JobId> = active_jobs().map(|job| job.id).collect();
        let known = self.jobs.len();
        self.jobs.retain(|id, _| unfinished.contains(id));
        let mut competition_stale = self.jobs.len() < known;
        for job in active_jobs() {
            if !self.jobs.contains_key(&job.id) {
                let mut active = ActiveJob::new(job);
                // A worker may report a task before a new leader has applied its job.
                for task in self.tasks_on_time(job.id) {
                    active.backlog.start(job, &task.inputs);
                }
                self.jobs.insert(job.id, active);
            }
            let active = self.jobs.get_mut(&job.id).expect("inserted");
            active.paused = job.paused;
            if active.share.weight != job.weight {
                // Re-admit the job, so that it does not carry over its old lead or lag.
                active.share.weight = job.weight;
                (active.runnable, active.competing) = (false, false);
            }
            if active.counted != job.counted {
                active.counted = job.counted;
                active.backlog.remove_finished(job);
            }
            competition_stale |= active.settle();
        }
        self.wake(competition_stale);
    }
}
