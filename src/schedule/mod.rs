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
//!   assignment consumes the token that came with the node's last result, and a worker accepts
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
#[cfg(test)]
mod cluster_tests;
mod dispatch;
pub mod fair;
#[cfg(test)]
pub(crate) mod harness;
pub mod jobs;
#[cfg(test)]
mod jobs_tests;
pub mod networks;
pub mod profile;
mod results;
pub mod rows;
mod speculation;
#[cfg(test)]
mod speculation_tests;
#[cfg(test)]
mod tests;
mod timing;
pub mod worker;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use backlog::Backlog;
use fair::Share;
use jobs::{BATCH_MAX, Job, Jobs};
use worker::INCARNATION_SHIFT;

use crate::types::{Blob, JobId, NodeId, Term, Time};
use crate::wire::schedule::{
    Assignment, AssignmentId, FinishedTask, LoadFailure, Model, ModelKey, ScheduleMessage,
    WorkerStatus,
};

/// Interval at which queries, statuses and results are repeated.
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
const DEADLINE_FACTOR: u64 = 8;
/// Time that [`Scheduler::assigned_recently`] looks back.
const ASSIGNED_WINDOW: Duration = Duration::from_secs(10);
/// Maximum number of tasks of lost nodes whose dispatch time is remembered, to time a late result. Beyond
/// that the oldest is forgotten, and its late result is timed from the start of this leader's
/// term.
const LOST_MAX: usize = 1_024;
/// Maximum [size](crate::wire::schedule::Outcome::size) of the rows in one proposal. Further rows follow in the next proposal of the same turn.
const PROPOSAL_ROWS_MAX: usize = 8_192;

/// Whether a node holds the bytes of an input.
pub type Holds<'a> = &'a dyn Fn(&NodeId, &Blob) -> bool;

#[derive(Clone, Debug, PartialEq)]
pub enum ScheduleOutput {
    /// Send to the worker of `to`, which may be this node.
    Send {
        to: NodeId,
        /// `Query`, `Assign` or `DoneAck`. An `Assign` lacks the holders of its inputs.
        message: ScheduleMessage,
    },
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
    /// When the node's previous result came. `None` if the node has been without work since,
    /// because that time is not a scheduling delay.
    last_result_at: Option<Time>,
    /// A status has shown the task, or it comes from a former leader.
    confirmed: bool,
    /// Past its deadline: its inputs are handed out again.
    late: bool,
    /// Has a speculative copy on another node, or is one.
    copied: bool,
    /// Sent again until the task is confirmed.
    assignment: Option<Assignment>,
    repeat_at: Time,
    deadline: Time,
}

#[derive(Clone, Debug)]
struct WorkerRecord {
    /// Its last status in this term.
    status: Option<WorkerStatus>,
    query_at: Time,
    task: Option<Task>,
    /// Its last result, until the worker is told that it arrived.
    unacknowledged: Option<AssignmentId>,
    /// See [`Task::last_result_at`].
    last_result_at: Option<Time>,
}

impl WorkerRecord {
    fn is_free(&self) -> bool {
        self.status.is_some() && self.task.is_none()
    }

    fn has_loaded(&self, model: &ModelKey) -> bool {
        let status = self.status.as_ref();
        status.is_some_and(|status| status.models.contains(model))
    }
}

/// The volatile state of an unfinished job.
#[derive(Clone, Debug)]
struct ActiveJob {
    model: ModelKey,
    share: Share,
    backlog: Backlog,
    counted: u64,
    in_flight: u64,
    /// Longest time per query of a finished task, in nanoseconds.
    slowest_query: u64,
    started: bool,
    assigned: BTreeMap<NodeId, Time>,
    /// Paused by a user: no more of its tasks are handed out.
    paused: bool,
    /// Has inputs that any node may take, and a node that has loaded its network.
    runnable: bool,
    /// Runnable, and every working node has loaded its network.
    competing: bool,
}

impl ActiveJob {
    fn update_share(&mut self) {
        let served = self.counted + self.backlog.proposed() + self.in_flight;
        self.share.set_served(served);
    }

    /// Fills the window of fresh inputs. Returns whether any node may take an input of this
    /// job.
    fn fill_window(&mut self, job: &Job) -> bool {
        // Fill the window of a paused job too: it needs those inputs when it resumes.
        self.backlog.fill_window(job) && !self.paused
    }

    /// Whether `node` may take an input of this job. `capable_nodes` returns all nodes that
    /// have loaded its network.
    fn has_work_for<'a>(&self, node: &NodeId, capable_nodes: impl Fn() -> Vec<&'a NodeId>) -> bool {
        let may_retry = || {
            self.backlog.has_failed_inputs() && self.backlog.has_retry_for(node, &capable_nodes())
        };
        !self.paused && (self.backlog.has_work_for_any_node() || may_retry())
    }

    /// Whether `runnable` may be out of date.
    fn is_runnable_stale(&self) -> bool {
        let has_work = self.backlog.has_work_for_any_node() || self.backlog.has_fresh();
        self.runnable != (has_work && !self.paused)
    }

    fn deadline(&self, queries: u64) -> Duration {
        if self.slowest_query == 0 {
            return DEADLINE_UNMEASURED;
        }
        let slow = self.slowest_query.saturating_mul(queries);
        Duration::from_nanos(slow.saturating_mul(DEADLINE_FACTOR)).max(DEADLINE_MIN)
    }
}

/// The leader's side of scheduling, for one term.
#[derive(Clone, Debug)]
pub struct Scheduler {
    term: Term,
    began: Time,
    counter: u64,
    revision: Option<u64>,
    nodes: BTreeMap<NodeId, WorkerRecord>,
    jobs: BTreeMap<JobId, ActiveJob>,
    /// When the tasks of lost nodes were dispatched.
    lost: BTreeMap<AssignmentId, Time>,
    finished: VecDeque<FinishedTask>,
    finished_rows: usize,
    /// When `finished` goes to the log at the latest.
    propose_at: Time,
    outbox: VecDeque<ScheduleOutput>,
    /// `runnable` and `competing` of the jobs may be out of date.
    competition_stale: bool,
    /// No free node can get a task until something changes.
    nothing_to_assign: bool,
    /// When a free node may get a copy of a running task.
    speculate_at: Option<Time>,
    /// When unreadable inputs are tried again, at the earliest.
    retry_at: Option<Time>,
}

impl Scheduler {
    pub fn new(term: Term, now: Time) -> Scheduler {
        Scheduler {
            term,
            began: now,
            counter: 0,
            revision: None,
            nodes: BTreeMap::new(),
            jobs: BTreeMap::new(),
            lost: BTreeMap::new(),
            finished: VecDeque::new(),
            finished_rows: 0,
            propose_at: now,
            outbox: VecDeque::new(),
            competition_stale: true,
            nothing_to_assign: false,
            speculate_at: None,
            retry_at: None,
        }
    }

    /// Whether a task of `job` was handed out, or found running, in this term.
    pub fn started(&self, job: JobId) -> bool {
        self.jobs.get(&job).is_some_and(|active| active.started)
    }

    /// Queries of `job` that are finished or in tasks. `None` once the job has ended.
    pub fn served(&self, job: JobId) -> Option<u64> {
        self.jobs.get(&job).map(|active| active.share.served)
    }

    /// Nodes that got a task of `job` in the last 10 s.
    pub fn assigned_recently(&self, job: JobId, now: Time) -> Vec<NodeId> {
        let Some(active) = self.jobs.get(&job) else {
            return Vec::new();
        };
        let recent = |at: &Time| now.since(*at) < ASSIGNED_WINDOW;
        let nodes = active.assigned.iter().filter(|(_, at)| recent(at));
        nodes.map(|(node, _)| node.clone()).collect()
    }

    /// The nodes whose task is late, and for how long they have had it.
    pub fn late_nodes(&self, now: Time) -> Vec<(NodeId, Duration)> {
        let nodes = self.nodes.iter();
        let tasks = nodes.filter_map(|(name, node)| Some((name, node.task.as_ref()?)));
        let late = tasks.filter(|(_, task)| task.late);
        late.map(|(name, task)| (name.clone(), now.since(task.dispatched)))
            .collect()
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
            self.forget_hints(node);
        }
        for node in staying {
            self.nodes
                .entry(node.clone())
                .or_insert_with(|| WorkerRecord {
                    status: None,
                    query_at: now,
                    task: None,
                    unacknowledged: None,
                    last_result_at: None,
                });
        }
        self.wake(true);
        self.handle_timeout(now, jobs);
    }

    fn handle_status(&mut self, now: Time, jobs: &Jobs, node: &NodeId, mut status: WorkerStatus) {
        self.handle_applied(jobs);
        let Some(known) = self.nodes.get_mut(node) else {
            return;
        };
        if status.term != self.term || is_stale(known, &status) {
            return;
        }
        let running = status.running.take();
        let former = known.status.as_ref();
        let competition_stale = former.is_none_or(|former| former.models != status.models);
        known.status = Some(status);
        match running {
            Some((id, job, inputs)) => self.handle_running(now, jobs, node, id, job, inputs),
            None => self.handle_idle(now, jobs, node),
        }
        self.wake(competition_stale);
    }

    /// `node` runs this task. If the scheduler expected another one, the reported task replaces
    /// it.
    fn handle_running(
        &mut self,
        now: Time,
        jobs: &Jobs,
        node: &NodeId,
        id: AssignmentId,
        job: JobId,
        inputs: Vec<u32>,
    ) {
        let known = self.nodes.get_mut(node);
        let task = known.and_then(|known| known.task.as_mut());
        if let Some(task) = task.filter(|task| task.id == id) {
            task.confirmed = true;
            task.assignment = None;
            return;
        }
        self.drop_task(now, jobs, node, false);
        let distinct: BTreeSet<u32> = inputs.into_iter().take(BATCH_MAX as usize).collect();
        let inputs: Vec<u32> = distinct.into_iter().collect();
        let queries = inputs.len() as u64;
        let mut deadline = now + DEADLINE_UNMEASURED;
        if let Some(active) = self.jobs.get_mut(&job) {
            active.started = true;
            active.in_flight += queries;
            inputs.iter().for_each(|i| active.backlog.activate(*i));
            active.update_share();
            deadline = now + active.deadline(queries);
        }
        self.competition_stale = true;
        if let Some(known) = self.nodes.get_mut(node)
            && let Some(status) = &known.status
        {
            known.task = Some(Task {
                id,
                token: status.token,
                job,
                inputs,
                dispatched: now,
                last_result_at: None,
                confirmed: true,
                late: false,
                copied: false,
                assignment: None,
                repeat_at: Time::MAX,
                deadline,
            });
        }
    }

    /// `node` runs nothing. If its token is newer than its task's, the task has ended without a
    /// result. A task that the node refuses because it lacks the network is dropped too, or it
    /// would be repeated forever.
    fn handle_idle(&mut self, now: Time, jobs: &Jobs, node: &NodeId) {
        let Some(known) = self.nodes.get(node) else {
            return;
        };
        let (Some(task), Some(status)) = (&known.task, &known.status) else {
            return;
        };
        let ended = status.token > task.token;
        let model = self.jobs.get(&task.job).map(|active| &active.model);
        let lacking = model.is_none_or(|model| !known.has_loaded(model));
        if ended || (lacking && now.since(task.dispatched) >= REPEAT_INTERVAL) {
            // A token that rises within one incarnation means that another leader has the
            // result.
            let died = status.token >> INCARNATION_SHIFT > task.token >> INCARNATION_SHIFT;
            self.drop_task(now, jobs, node, ended && died);
        }
    }

    /// A message from the worker of `node`, as identified by its connection.
    pub fn handle_message(
        &mut self,
        now: Time,
        jobs: &Jobs,
        node: &NodeId,
        message: ScheduleMessage,
    ) {
        match message {
            ScheduleMessage::Status(status) => self.handle_status(now, jobs, node, status),
            ScheduleMessage::Done {
                id,
                job,
                rows,
                times,
                status,
            } => {
                self.handle_done(now, jobs, node, id, (job, rows), times);
                self.handle_status(now, jobs, node, status);
            }
            // These are for workers. Another leader sent them here by mistake.
            ScheduleMessage::Query { .. }
            | ScheduleMessage::Assign { .. }
            | ScheduleMessage::DoneAck { .. } => {}
        }
    }

    pub fn handle_timeout(&mut self, now: Time, jobs: &Jobs) {
        self.handle_applied(jobs);
        let mut late = Vec::new();
        for (name, node) in &mut self.nodes {
            let mut message = None;
            if node.status.is_none() && node.query_at <= now {
                node.query_at = now + REPEAT_INTERVAL;
                message = Some(ScheduleMessage::Query { term: self.term });
            }
            if let Some(task) = &mut node.task {
                if task.repeat_at <= now
                    && let Some(assignment) = &task.assignment
                {
                    task.repeat_at = now + ASSIGN_REPEAT;
                    let (term, assignment) = (self.term, assignment.clone());
                    message = Some(ScheduleMessage::Assign { term, assignment });
                }
                if !task.late && task.deadline <= now {
                    task.late = true;
                    late.push((task.job, task.inputs.clone()));
                }
            }
            if let Some(message) = message {
                let to = name.clone();
                self.outbox.push_back(ScheduleOutput::Send { to, message });
            }
        }
        for (job, inputs) in &late {
            self.release(jobs, *job, inputs, true);
        }
        let again = self.retry_at.is_some_and(|at| at <= now) && self.retry_unreadable(now, jobs);
        if again || !late.is_empty() {
            self.wake(true);
        } else if self.speculate_at.is_some_and(|at| at <= now) {
            self.wake(false);
        }
    }

    pub fn poll_output(&mut self, now: Time, jobs: &Jobs, holds: Holds) -> Option<ScheduleOutput> {
        self.handle_applied(jobs);
        if let Some(tasks) = self.next_proposal(now) {
            return Some(ScheduleOutput::Propose(tasks));
        }
        if !self.nothing_to_assign && !self.is_waiting_for_reports(now) {
            if let Some(output) = self.assign_next(now, jobs, holds) {
                return Some(output);
            }
            self.nothing_to_assign = true;
            let nodes = self.nodes.values_mut();
            nodes.for_each(|node| node.last_result_at = None);
        }
        self.acknowledge_all();
        self.outbox.pop_front()
    }

    /// When [`Scheduler::handle_timeout`] is due, if ever.
    pub fn poll_timeout(&self) -> Option<Time> {
        let grace = (!self.all_reported()).then_some(self.began + REPORT_GRACE);
        let grace = grace.filter(|_| self.is_grace_pending());
        let of_node = |node: &WorkerRecord| {
            let query = node.status.is_none().then_some(node.query_at);
            let task = node.task.as_ref();
            let repeat = task.filter(|task| task.assignment.is_some());
            let deadline = task.filter(|task| !task.late);
            [
                query,
                repeat.map(|task| task.repeat_at),
                deadline.map(|task| task.deadline),
            ]
        };
        let nodes = self.nodes.values().flat_map(of_node).flatten();
        let gathered = self.proposal_due();
        nodes
            .chain(grace)
            .chain(self.retry_at)
            .chain(gathered)
            .chain(self.speculate_at)
            .min()
    }

    /// Returns the first violated invariant.
    pub fn check_invariants(&self, jobs: &Jobs) -> Result<(), String> {
        for (id, active) in &self.jobs {
            let of_job = |node: &&Task| node.job == *id;
            let tasks = self.nodes.values().filter_map(|node| node.task.as_ref());
            let mut in_flight = 0;
            let mut on_time: BTreeMap<u32, u32> = BTreeMap::new();
            for task in tasks.filter(of_job) {
                in_flight += task.inputs.len() as u64;
                let inputs = task.inputs.iter().filter(|_| !task.late);
                inputs.for_each(|input| *on_time.entry(*input).or_default() += 1);
            }
            let served = active.counted + active.backlog.proposed() + in_flight;
            if in_flight != active.in_flight || served != active.share.served {
                return Err(format!("job {id}: served {served}, {active:?}"));
            }
            if let Some(job) = jobs.job(*id) {
                active.backlog.check(job, &on_time)?;
            }
        }
        self.check_bound()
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

    /// Releases the unreadable inputs whose retry is due. Returns whether there were any.
    fn retry_unreadable(&mut self, now: Time, jobs: &Jobs) -> bool {
        let mut found = false;
        for (id, active) in &mut self.jobs {
            if let Some(job) = jobs.job(*id)
                && active.backlog.release_deferred(now, job)
            {
                active.update_share();
                found = true;
            }
        }
        let jobs = self.jobs.values();
        let next = jobs.filter_map(|active| active.backlog.poll_timeout());
        self.retry_at = next.min();
        found
    }

    fn all_reported(&self) -> bool {
        self.nodes.values().all(|node| node.status.is_some())
    }

    fn is_grace_pending(&self) -> bool {
        !self.nothing_to_assign && self.statuses().next().is_some()
    }

    fn is_waiting_for_reports(&self, now: Time) -> bool {
        now < self.began + REPORT_GRACE && !self.all_reported()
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
            let known = self.jobs.entry(job.id);
            let active = known.or_insert_with(|| ActiveJob::new(job));
            active.paused = job.paused;
            if active.share.weight != job.weight {
                // Re-admit the job, so that it does not carry over its old lead or lag.
                active.share.weight = job.weight;
                (active.runnable, active.competing) = (false, false);
            }
            if active.counted != job.counted {
                active.counted = job.counted;
                active.backlog.remove_finished(job);
                active.update_share();
            }
            competition_stale |= active.is_runnable_stale();
        }
        self.wake(competition_stale);
    }

    /// `node` has lost the inputs that it prefetched.
    fn forget_hints(&mut self, node: &NodeId) {
        let jobs = self.jobs.values_mut();
        jobs.for_each(|active| active.backlog.forget_hints(node));
    }

    /// Removes the task of `node` if `condition` holds for it.
    fn end_task(&mut self, node: &NodeId, condition: impl Fn(&Task) -> bool) -> Option<Task> {
        let known = self.nodes.get_mut(node)?;
        let task = known.task.take_if(|task| condition(task))?;
        if let Some(active) = self.jobs.get_mut(&task.job) {
            active.in_flight -= task.inputs.len() as u64;
            let on_time = task.inputs.iter().filter(|_| !task.late);
            on_time.for_each(|input| active.backlog.deactivate(*input));
        }
        Some(task)
    }

    /// The task of `node` has ended without a result, so its inputs are handed out again. If
    /// the node `died`, each of them runs alone and after all others: it may have killed the
    /// node.
    fn drop_task(&mut self, now: Time, jobs: &Jobs, node: &NodeId, died: bool) {
        let Some(task) = self.end_task(node, |_| true) else {
            return;
        };
        if died {
            self.record_losses(now, jobs, node, &task);
        }
        self.release(jobs, task.job, &task.inputs, false);
        self.lost.insert(task.id, task.dispatched);
        if self.lost.len() > LOST_MAX {
            self.lost.pop_first();
        }
    }

    fn release(&mut self, jobs: &Jobs, job: JobId, inputs: &[u32], deactivate: bool) {
        if let (Some(active), Some(found)) = (self.jobs.get_mut(&job), jobs.job(job)) {
            for input in inputs {
                if deactivate {
                    active.backlog.deactivate(*input);
                }
                active.backlog.release(found, *input);
            }
            active.update_share();
        }
        self.competition_stale = true;
    }
}

fn capable_nodes<'a>(
    nodes: &'a BTreeMap<NodeId, WorkerRecord>,
    model: &ModelKey,
) -> Vec<&'a NodeId> {
    let nodes = nodes.iter().filter(|(_, node)| node.has_loaded(model));
    nodes.map(|(name, _)| name).collect()
}

impl ActiveJob {
    fn new(job: &Job) -> ActiveJob {
        ActiveJob {
            model: job.model.key(),
            share: Share::new(job.batch, job.weight, job.counted),
            backlog: Backlog::new(job),
            counted: job.counted,
            in_flight: 0,
            slowest_query: 0,
            started: false,
            assigned: BTreeMap::new(),
            paused: job.paused,
            runnable: false,
            competing: false,
        }
    }
}

/// Whether `status` is older than what is known of the node. With one token a node is first
/// idle, then running.
fn is_stale(known: &WorkerRecord, status: &WorkerStatus) -> bool {
    let confirmed = |task: &Task| task.confirmed && task.token == status.token;
    let superseded = status.running.is_none() && known.task.as_ref().is_some_and(confirmed);
    let former = known.status.as_ref();
    former.is_some_and(|former| status.token < former.token || superseded)
}
