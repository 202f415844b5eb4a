//! Gives each free node its next task: the next inputs of its lease, in the job that is furthest
//! behind. Jobs thus get query rates in proportion to their weights (guarantee P9; see
//! [`fairness`](super::fairness) for the bound).
//!
//! An image with hundreds of tiles takes longer than a task may. It stays in its lease as
//! *unfinished*, and the node gets no other input of that job meanwhile. Equal query rates would
//! then starve the other jobs, so the job shares the node by time: after each of its tasks, the
//! other jobs get the node for as long as that task has taken. A job that
//! [calls an endpoint](super::job::ActiveJob::are_calls_due) shares the node by time too.

use dlc_messages::scheduler::held::HoldOrder;
use dlc_messages::scheduler::{Assignment, UpcomingJob};
use dlc_types::{InputSet, JobId, NodeId, Time};

use super::active_jobs::ActiveJobs;
use super::context::{Context, Holders};
use super::job::{ActiveJob, PREFETCH_INPUTS_MAX};
use super::nodes::{Nodes, WorkerRecord};
use super::outbox::{Outbox, SchedulerOutput};
use super::task::AssignedTask;
use crate::state::Jobs;

/// A node decodes ahead for at most this many jobs.
const UPCOMING_JOBS_MAX: usize = 4;
/// The number of inputs that a node may decode ahead for all jobs together, as a multiple of its
/// parallelism. This suffices for larger tasks too, because their later inputs are read while the
/// model runs on their first inputs.
const PREFETCH_ROUNDS: usize = 8;
/// The number of inputs that each job may decode ahead, however many jobs share the node.
const PREFETCH_INPUTS_MIN: usize = 256;

/// The task that a free node is about to get.
struct NextTask {
    node: NodeId,
    job: JobId,
    /// The inputs to compute, from the node's lease. A source probe may have none.
    inputs: InputSet,
}

/// What is needed to choose and assign one task.
pub(crate) struct Dispatch<'a> {
    pub(crate) now: Time,
    pub(crate) state: &'a Jobs,
    pub(crate) holders: Holders<'a>,
    pub(crate) nodes: &'a mut Nodes,
    pub(crate) jobs: &'a mut ActiveJobs,
    pub(crate) outbox: &'a mut Outbox,
}

impl Dispatch<'_> {
    /// Assigns a task to the first free node that can get one. Returns that node and the task's
    /// job.
    pub(crate) fn assign_next(mut self) -> Option<(NodeId, JobId)> {
        // Source probes go first, because a node that other jobs keep busy would otherwise stay cut
        // off.
        let NextTask { node, job, inputs } = self
            .next_source_probe()
            .or_else(|| self.next_continuation())
            .or_else(|| self.next_fair_task())?;
        self.assign(&node, job, inputs);
        Some((node, job))
    }

    /// Returns a job with its context.
    fn open(&mut self, job: JobId) -> (&mut ActiveJob, Context<'_>) {
        let Dispatch { now, state, holders, .. } = *self;
        let active = &mut self.jobs[job];
        let job = state.job(job).expect("an active job is in the log");
        (active, Context { now, state, job, nodes: self.nodes, holders, outbox: self.outbox })
    }

    fn next_source_probe(&mut self) -> Option<NextTask> {
        let (node, job) = self.nodes.free().find_map(|(name, node)| {
            let due = self
                .jobs
                .running()
                .find(|active| active.is_source_probe_due(self.now, name, node))?;
            Some((name.clone(), due.id()))
        })?;
        let (active, ctx) = self.open(job);
        let inputs = active.lease_for_source_probe(&ctx, &node);
        Some(NextTask { node, job, inputs })
    }

    /// Returns a task in which a free node resumes its unfinished inputs, if such a task is due.
    fn next_continuation(&mut self) -> Option<NextTask> {
        let (node, job) = self
            .nodes
            .free()
            .find_map(|(name, node)| Some((name.clone(), self.choose_continuation(name, node)?)))?;
        let (active, ctx) = self.open(job);
        let inputs = active.take_continuation(&ctx, &node);
        Some(NextTask { node, job, inputs })
    }

    fn choose_continuation(&self, name: &NodeId, node: &WorkerRecord) -> Option<JobId> {
        let due = self.jobs.running().filter(|job| job.is_continuation_due(self.now, name, node));
        // Several such jobs take turns.
        let active = due.min_by_key(|active| active.speeds().last_assigned(name))?;
        let has_turn = node.may_continue(self.now) || self.choose_job(name, node).is_none();
        has_turn.then(|| active.id())
    }

    /// Returns a task of the job that is furthest behind, and charges the job for it.
    fn next_fair_task(&mut self) -> Option<NextTask> {
        let (node, job) = self
            .nodes
            .free()
            .find_map(|(name, node)| Some((name.clone(), self.choose_job(name, node)?)))?;
        let size = self.task_size(&self.jobs[job], &node);
        let (active, ctx) = self.open(job);
        let inputs = active.take_task(&ctx, &node, size);
        Some(NextTask { node, job, inputs })
    }

    /// Returns the job with the smallest virtual time among the jobs that have work for `node`.
    /// Ties go to the newest job, which may be short.
    fn choose_job(&self, name: &NodeId, node: &WorkerRecord) -> Option<JobId> {
        let mut best: Option<&ActiveJob> = None;
        for active in self.jobs.running() {
            let time = active.share().virtual_time();
            let is_better = best.is_none_or(|best| time <= best.share().virtual_time());
            if is_better
                && !active.is_throttled()
                && active.admits(name, node)
                && active.has_work_for(name)
            {
                best = Some(active);
            }
        }
        best.map(ActiveJob::id)
    }

    fn task_size(&self, active: &ActiveJob, node: &NodeId) -> usize {
        let is_alone = self.jobs.runnable().nth(1).is_none();
        active.task_size(self.nodes, node, is_alone)
    }

    fn assign(&mut self, node: &NodeId, job: JobId, inputs: InputSet) {
        let token = self.nodes[node].status().expect("a node gets tasks only after a report").token;
        let upcoming = self.upcoming_jobs(node);
        // All jobs count, because a node decodes ahead for several of them.
        let isolates_decoder = self.jobs.unpaused().any(|active| active.has_suspect_on(node));
        let (active, mut ctx) = self.open(job);
        let Context { now, job, .. } = ctx;
        let hold = HoldOrder { submitted: job.submitted, drop_count: job.drop_count };
        let assignment = Assignment {
            id: ctx.outbox.next_assignment_id(),
            token,
            job: job.id,
            model: job.spec.model.clone(),
            output: job.spec.output.clone(),
            // The coordinator locates any parameter file just before it sends the assignment.
            parameters: None,
            lease: active.take_lease_update(&mut ctx, node),
            canary: active.choose_canary(&ctx, node, &inputs),
            canaries_wanted: active.source().canaries_wanted(now, job) as u8,
            inputs,
            hold: if job.logs_rows() { None } else { Some(hold) },
            upcoming,
            isolates_decoder,
            is_closing: job.is_paused() || ctx.nodes[node].is_draining(),
        };
        let idle = active.speeds().classify_idle(ctx.nodes[node].idle_time(now, job.id));
        let task = AssignedTask::new(now, &assignment, idle);
        self.jobs.begin_task(node, self.nodes.record_mut(node), task);
        self.outbox.push(SchedulerOutput::Assign(node.clone(), assignment.into()));
    }

    /// Returns the jobs for which `node` should decode ahead: the jobs that are furthest behind, in
    /// the order of [`Dispatch::choose_job`].
    fn upcoming_jobs(&self, node: &NodeId) -> Vec<UpcomingJob> {
        let record = &self.nodes[node];
        // Only the best few are kept, to avoid sorting all jobs for every assignment.
        let mut next: Vec<&ActiveJob> = Vec::with_capacity(UPCOMING_JOBS_MAX + 1);
        for active in self.jobs.runnable().filter(|active| !active.is_tiled()) {
            let time = active.share().virtual_time();
            let index = next.partition_point(|other| other.share().virtual_time() < time);
            if index < UPCOMING_JOBS_MAX && active.can_run_on(node, record) {
                next.insert(index, active);
                next.truncate(UPCOMING_JOBS_MAX);
            }
        }
        let capacity = (PREFETCH_ROUNDS * record.parallelism()).min(PREFETCH_INPUTS_MAX);
        let depth_max = (capacity / next.len().max(1)).max(PREFETCH_INPUTS_MIN);
        let describe = |active: &&ActiveJob| {
            let job = self.state.job(active.id()).expect("an active job is in the log");
            active.upcoming(job, self.task_size(active, node), depth_max)
        };
        next.iter().map(describe).collect()
    }
}
