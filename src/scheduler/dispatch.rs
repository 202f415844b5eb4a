//! Gives each free node its next task: the next inputs of its lease, in the job that is furthest
//! behind. Jobs thus get query rates in proportion to their weights (guarantee P9; see
//! [`fairness`](crate::fairness) for the bound).
//!
//! A *lease* is the inputs of a job that one node owns. A job's *pass* is its virtual time in
//! stride scheduling. A job with work is *runnable* if some node can run it, and *competing* if
//! every working node can. A *probe* is a small task for a node that is *cut off* from a job's
//! source, and its *control* is a known good input.
//!
//! An image with hundreds of tiles takes longer than a task may. It stays in its lease as
//! *unfinished*, and the node gets no other input of that job meanwhile. Equal query rates would
//! then starve the other jobs, so the job shares the node by time: after each of its tasks, the
//! other jobs get the node for as long as that task has taken.

use std::time::Duration;

use dlc_protocol::failpoints::{self, Failpoint};
use dlc_protocol::metrics::stages::{Stage, StageTimes};
use dlc_protocol::scheduler::held::{HoldOrder, TASK_ROW_BYTES_MAX};
use dlc_protocol::scheduler::input_set::InputSet;
use dlc_protocol::scheduler::{Assignment, AssignmentId, UpcomingJob};
use dlc_protocol::types::{JobId, NodeId, Time};

use crate::fairness::StrideState;
use crate::jobs::{BATCH_MAX, Job, Jobs};
use crate::{
    ASSIGN_RESEND_INTERVAL, ActiveJob, AssignedTask, Holders, NextTask, Scheduler, SchedulerOutput,
    WorkerRecord,
};

/// A node decodes ahead for at most this many jobs.
const UPCOMING_JOBS_MAX: usize = 4;
/// A node decodes this many tasks ahead. With more than one task, a core that has finished its part
/// of the running task still has work.
const PREFETCH_TASKS: usize = 2;
/// A node reads at least this many objects or entries of a list ahead. That hides 160 ms of latency
/// on a node that classifies 300 images/s.
const PREFETCH_OBJECTS_MIN: usize = 48;
/// The number of inputs that a node may decode ahead for all jobs together, as a multiple of its
/// parallelism. This suffices for larger tasks too, because their later inputs are read while the
/// model runs on their first inputs.
const PREFETCH_ROUNDS: usize = 8;
/// The number of inputs that each job may decode ahead, however many jobs share the node.
const PREFETCH_INPUTS_MIN: usize = 256;
/// Maximum number of inputs that a node decodes ahead for one job.
const PREFETCH_INPUTS_MAX: usize = 2_048;
/// Target upper bound of a task's duration, because another job may be waiting for the node.
const TASK_DURATION_MAX: Duration = Duration::from_secs(1);
/// Maximum number of images per compute thread in a task, if the job has no batch size and other
/// jobs are running. Small tasks keep fairness fine-grained. The tasks of a job that runs alone
/// grow further, to amortize the idle time between them.
const AUTOMATIC_ROUNDS_MAX: usize = 8;
/// The number of images per compute thread that an automatically sized task may have, even if that
/// exceeds [`BATCH_MAX`]. A node with eight GPUs would otherwise finish a task, and wait for the
/// next, seven times per second.
const LARGE_TASK_ROUNDS: usize = 16;
/// Maximum number of inputs in an automatically sized task.
const LARGE_TASK_INPUTS_MAX: usize = 4_096;
/// Minimum task size of a job whose reads have all failed. A read may take long to fail, and the
/// reads of one task wait concurrently.
const FAILING_TASK_INPUTS: usize = 16;

impl Scheduler {
    /// Assigns a task to the first free node that can get one. Returns whether there was such a
    /// node.
    pub(super) fn assign_next(&mut self, now: Time, jobs: &Jobs, holders: Holders) -> bool {
        self.update_competition(now);
        // Probes go first, because a node that other jobs keep busy would otherwise stay cut off.
        // Only a node with nothing else to do duplicates work.
        let next = self
            .next_probe(now, jobs)
            .or_else(|| self.next_continuation(now))
            .or_else(|| self.next_fair_task(jobs, holders))
            .or_else(|| self.next_speculation(now, jobs));
        let Some(next) = next else { return false };
        self.assign(now, jobs, next, holders);
        true
    }

    /// Returns a task of the job that is furthest behind its fair share, and counts the task's
    /// inputs toward that share.
    fn next_fair_task(&mut self, jobs: &Jobs, holders: Holders) -> Option<NextTask> {
        let (node, job) = self
            .free_nodes()
            .find_map(|(name, node)| Some((name.clone(), self.choose_job(name, node)?)))?;
        let size = self.task_size(job, &node);
        self.extend_lease(jobs.job(job)?, &node, size, holders);
        let active = self.jobs.get_mut(&job)?;
        let inputs = active.next_inputs(&node, size);
        assert!(!inputs.is_empty(), "job {job} was chosen, but has no input for {node}");
        if active.batch.is_none() {
            active.fairness.batch = active.fairness.batch.max(inputs.count() as u32);
        }
        // The job is charged now and not for its result. Otherwise it would keep the smallest pass
        // while the task runs, and get every other free node too.
        active.fairness.record_dispatch(inputs.count() as u64);
        Some(NextTask { node, job, inputs })
    }

    /// Returns a task in which an idle node resumes the images of which it has computed only some
    /// tiles or boxes, if such a task is due.
    fn next_continuation(&self, now: Time) -> Option<NextTask> {
        for (name, node) in self.free_nodes() {
            let waiting = self.jobs.values().filter(|active| {
                active.has_unfinished(name) && !active.is_throttled() && active.admits(name, node)
            });
            // Several such jobs take turns.
            let oldest = waiting
                .min_by_key(|active| active.node_stats.get(name).map(|stats| stats.last_assigned));
            let Some(active) = oldest else { continue };
            if node.continue_at <= now || self.choose_job(name, node).is_none() {
                let inputs = active.leases.by_node[name].unfinished.clone();
                return Some(NextTask { node: name.clone(), job: active.id, inputs });
            }
        }
        None
    }

    fn task_size(&self, job: JobId, node: &NodeId) -> usize {
        self.jobs[&job].task_size(
            node,
            &self.nodes[node],
            self.nodes.len(),
            self.runnable_count <= 1,
        )
    }

    /// Returns the batch size to display for a job that has none: its largest task so far, or the
    /// task size while other jobs run, whichever is larger.
    pub(super) fn automatic_batch(&self, job: &Job) -> u32 {
        let parallelism = self.statuses().map(|(_, status)| status.parallelism).max();
        let size = AUTOMATIC_ROUNDS_MAX as u32 * u32::from(parallelism.unwrap_or(1));
        size.min(LARGE_TASK_INPUTS_MAX as u32).max(job.largest_task)
    }

    /// Iterates over the nodes that have no task, and are not in a [load wait](crate::load_waits).
    pub(super) fn free_nodes(&self) -> impl Iterator<Item = (&NodeId, &WorkerRecord)> {
        self.nodes.iter().filter(|(_, node)| node.task.is_none() && !node.is_in_load_wait())
    }

    /// Updates which jobs some node can run (runnable) and all working nodes can run (competing). A
    /// job that has become either enters fair sharing.
    fn update_competition(&mut self, now: Time) {
        if !self.competition_stale {
            return;
        }
        self.competition_stale = false;
        for node in self.nodes.values_mut() {
            node.update_load_wait(now, &self.jobs);
        }
        let with_work: Vec<&ActiveJob> =
            self.jobs.values().filter(|active| active.has_work()).collect();
        // A node counts as working if it is neither late nor in a load wait, and can run some job
        // with work. Other nodes favor no job, and counting them would leave no job competing.
        let is_working = |node: &WorkerRecord| {
            !node.is_late()
                && !node.is_in_load_wait()
                && with_work.iter().any(|active| node.can_run(active))
        };
        let working = Vec::from_iter(self.nodes.iter().filter(|(_, node)| is_working(node)));
        let mut entering = Vec::new();
        for (id, active) in &mut self.jobs {
            let is_open_to_all = active.has_work_for_any_node();
            let mut able = working.iter().map(|(name, node)| {
                let lease = active.leases.by_node.get(*name);
                let has_work =
                    is_open_to_all || lease.is_some_and(|lease| active.leases.has_untried(lease));
                has_work && active.admits(name, node) && !active.has_unfinished(name)
            });
            let runnable = active.has_work() && able.clone().any(|is_able| is_able);
            // A job that only some nodes can run may fall behind for good, so the fairness bound
            // cannot hold for it.
            let competing = runnable && able.all(|is_able| is_able);
            if (runnable && !active.runnable) || (competing && !active.competing) {
                // The job's pass is out of date, and must not count as the smallest when the job
                // enters below. Otherwise the job would unfairly take all nodes until it had caught
                // up.
                entering.push((*id, runnable, competing));
                active.runnable = false;
                active.competing = false;
            } else {
                active.runnable = runnable;
                active.competing = competing;
            }
        }
        for (id, runnable, competing) in entering {
            let smallest = self.furthest_behind();
            if let Some(active) = self.jobs.get_mut(&id) {
                active.fairness.enter(smallest.as_ref());
                active.runnable = runnable;
                active.competing = competing;
            }
        }
        self.runnable_count = self.jobs.values().filter(|active| active.runnable).count();
    }

    /// Returns the fair-sharing state with the smallest virtual time among the jobs that all
    /// working nodes can run, or else among the jobs that some node can run.
    pub(super) fn furthest_behind(&self) -> Option<StrideState> {
        let least = |jobs: &mut dyn Iterator<Item = &ActiveJob>| {
            let least = jobs.min_by_key(|active| active.fairness.pass);
            least.map(|active| active.fairness.clone())
        };
        least(&mut self.jobs.values().filter(|active| active.competing))
            .or_else(|| least(&mut self.jobs.values().filter(|active| active.runnable)))
    }

    /// Selects the job with the smallest [pass](crate::fairness) among the jobs that have work for
    /// `node`. Ties go to the newest job, which may be short.
    pub(super) fn choose_job(&self, name: &NodeId, node: &WorkerRecord) -> Option<JobId> {
        let mut best: Option<(JobId, &ActiveJob)> = None;
        for (id, active) in &self.jobs {
            let better = best.is_none_or(|(_, best)| active.fairness.pass <= best.fairness.pass);

            if better
                && !active.is_throttled()
                && active.admits(name, node)
                && active.has_work_for(name)
            {
                best = Some((*id, active));
            }
        }
        best.map(|(id, _)| id)
    }

    fn assign(&mut self, now: Time, jobs: &Jobs, next: NextTask, holders: Holders) {
        let NextTask { node, job, inputs } = next;
        let record = &self.nodes[&node];
        assert!(record.task.is_none(), "{node} gets a second task (guarantee P8)");
        let token = record.status.as_ref().expect("a node gets tasks only after a report").token;
        let job = jobs.job(job).expect("an active job is in the log");
        self.counter += 1;
        let id = AssignmentId { term: self.term, counter: self.counter };
        let canary = self.choose_control(job, &node, &inputs, holders);
        let hold = HoldOrder { submitted: job.submitted, drop_count: job.drop_count };
        let assignment = Assignment {
            id,
            token,
            job: job.id,
            model: job.spec.model.clone(),
            output: job.spec.output.clone(),
            // The coordinator locates any parameter file just before it sends the assignment.
            parameters: None,
            lease: self.take_update(now, job.id, &node, holders),
            inputs: inputs.clone(),
            canary,
            canaries_wanted: self.jobs[&job.id].controls.wanted(now, job) as u8,
            hold: if job.logs_rows() { None } else { Some(hold) },
            upcoming: self.upcoming_jobs(&node),
            isolates_decoder: self.needs_isolation(&node),
        };
        let task = AssignedTask {
            has_control: assignment.canary.is_some(),
            idle: self.idle_time(now, &node, job),
            // The message may be lost. A duplicate is harmless, because a token is valid only once.
            resend: Some((now + ASSIGN_RESEND_INTERVAL, assignment.clone())),
            ..AssignedTask::new(id, token, job.id, inputs, now)
        };
        self.begin_task(&node, task);
        self.outputs.push_back(SchedulerOutput::Assign(node, assignment.into()));
    }

    /// Returns how long `node` has been idle between two tasks of `job`. A free node gets a task as
    /// soon as there are inputs, so the time counts as reading if the job is listing or
    /// downloading.
    fn idle_time(&self, now: Time, node: &NodeId, job: &Job) -> StageTimes {
        let mut times = StageTimes::default();
        if let Some((_, since)) = self.nodes[node].idle_since.filter(|(last, _)| *last == job.id) {
            let stage =
                if self.jobs[&job.id].awaits_source { Stage::Reading } else { Stage::Waiting };
            times.add(stage, now.since(since));
        }
        times
    }

    pub(super) fn begin_task(&mut self, node: &NodeId, task: AssignedTask) {
        if let Some(active) = self.jobs.get_mut(&task.job) {
            active.node_stats.entry(node.clone()).or_default().last_assigned = task.dispatched;
            active.leases.start(node, &task.inputs);
            if failpoints::is_active(Failpoint::TaskTwice) {
                active.leases.revoke(node, &task.inputs);
            }
            self.competition_stale |= active.sync_fairness();
            // If no inputs are left to lease, request a planning pass: the node may have used up a
            // range of a shard, or have taken inputs from another lease.
            self.needs_visit |= !active.has_leasable();
        }
        self.nodes.entry(node.clone()).or_default().task = Some(task);
    }

    /// Returns the jobs for which `node` should decode ahead: the jobs that are furthest behind, in
    /// the order of [`Scheduler::choose_job`].
    fn upcoming_jobs(&self, node: &NodeId) -> Vec<UpcomingJob> {
        let record = &self.nodes[node];
        // Only the best few are kept, to avoid sorting all jobs for every assignment.
        let mut next: Vec<&ActiveJob> = Vec::with_capacity(UPCOMING_JOBS_MAX + 1);
        for active in self.jobs.values().filter(|active| active.runnable && !active.is_tiled) {
            let index = next.partition_point(|other| other.fairness.pass < active.fairness.pass);
            if index < UPCOMING_JOBS_MAX && record.can_run(active) {
                next.insert(index, active);
                next.truncate(UPCOMING_JOBS_MAX);
            }
        }
        let capacity = (PREFETCH_ROUNDS * record.parallelism()).min(PREFETCH_INPUTS_MAX);
        let depth_max = (capacity / next.len().max(1)).max(PREFETCH_INPUTS_MIN);
        let upcoming = next.into_iter().map(|active| UpcomingJob {
            job: active.id,
            model: active.model.clone(),
            decoding: active.decoding,
            depth: active.prefetch_depth(self.task_size(active.id, node)).min(depth_max) as u32,
        });
        upcoming.collect()
    }
}

impl WorkerRecord {
    /// Returns the maximum task size on this node for a job without a batch size.
    pub(super) fn task_size_max(&self) -> usize {
        (LARGE_TASK_ROUNDS * self.parallelism()).clamp(BATCH_MAX as usize, LARGE_TASK_INPUTS_MAX)
    }

    pub(super) fn parallelism(&self) -> usize {
        self.status.as_ref().map_or(1, |status| status.parallelism.max(1)).into()
    }
}

impl ActiveJob {
    /// Returns up to `size` ready inputs of the lease of `node`. Retries have priority.
    fn next_inputs(&self, node: &NodeId, size: usize) -> InputSet {
        let ready = &self.leases.by_node[node].ready;
        let mut inputs = ready.common(&self.leases.failed).lowest(size);
        inputs.add(&ready.lowest(size).without(&inputs).lowest(size - inputs.count()));
        inputs
    }

    /// Returns how many inputs a node should have at hand beyond a task of this `size`.
    pub(crate) fn prefetch_depth(&self, size: usize) -> usize {
        // An image that is cut into tiles is large and slow to compute, so prefetching the next one
        // would hold much memory for a long time.
        if self.is_tiled {
            return 0;
        }
        let depth_min = if self.may_be_remote { PREFETCH_OBJECTS_MIN } else { 0 };
        (PREFETCH_TASKS * size).clamp(depth_min, PREFETCH_INPUTS_MAX)
    }

    /// Returns the task size for `node` in a cluster of `nodes` nodes: the batch size, or what the
    /// node processes in [`TASK_DURATION_MAX`] if that is less. Until a task of the job has been
    /// timed, and for a slow model, this is the number of images that the node processes in
    /// parallel. `is_alone` says that no other job is runnable.
    fn task_size(
        &self,
        node: &NodeId,
        record: &WorkerRecord,
        nodes: usize,
        is_alone: bool,
    ) -> usize {
        let parallelism = if self.is_tiled { 1 } else { record.parallelism() };
        let query = self.query_time(node);
        let queries_in_time =
            query.map_or(0, |one| TASK_DURATION_MAX.as_nanos() / one.as_nanos().max(1)) as usize;
        let waiting = self.leases.waiting();
        // A round is one image per compute thread. With whole rounds, no thread idles at the end.
        let mut rounds = queries_in_time.min(waiting) / parallelism;
        if self.batch.is_none() {
            // Beyond `AUTOMATIC_ROUNDS_MAX` rounds, a task has at most as many inputs as this node
            // has finished so far, because the node may be slower than the others.
            let finished = self.node_stats.get(node).map_or(0, |stats| stats.queries as usize);
            // Beside other jobs tasks stay small, because fairness is only as fine as a task.
            let sole = if is_alone { finished } else { 0 };
            rounds = rounds.min(AUTOMATIC_ROUNDS_MAX.max(sole / parallelism));
            // Guided self-scheduling: when few inputs are left, every node gets some. This is
            // skipped for images that a node has read from a shard into memory, which stay on that
            // node anyway.
            if self.in_memory.is_empty() {
                rounds = rounds.min(1 + waiting / (2 * parallelism * nodes));
            }
        }
        // While no task has been timed, all accepted rows are error rows.
        let has_failures = !self.retries.is_empty() || self.accepted_rows > 0;
        let size_min = if query.is_none() && has_failures { FAILING_TASK_INPUTS } else { 1 };
        let size = (rounds.max(1) * parallelism).max(size_min);
        let size_max = self.batch.map_or(record.task_size_max(), |batch| batch as usize);
        size.min(size_max).min(self.inputs_within_bytes())
    }

    /// Returns how many inputs a task may have, so that their rows fit into its memory budget. The
    /// node enforces the budget too, but it would decode the other inputs in vain.
    fn inputs_within_bytes(&self) -> usize {
        (TASK_ROW_BYTES_MAX / self.row_bytes().max(1)).max(1)
    }
}
