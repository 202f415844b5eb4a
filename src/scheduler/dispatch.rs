//! Task dispatch: selects the job that a free node serves next, and builds its assignment.
//!
//! This module determines which jobs compete, admits new ones, serves the job with the smallest
//! pass (guarantee P9; see [`fairness`](crate::fairness) for the bound), and sizes the task. The
//! job's [`Backlog`](crate::backlog::Backlog) selects the inputs.
//!
//! Each assignment carries prefetch hints for inputs that the node may get next. They are not
//! binding: the job is selected only once the node is free, and another node takes hinted inputs if
//! nothing else is left.
//!
//! Speculative execution mitigates stragglers: an otherwise idle node duplicates a task that has
//! taken [twice as long](SPECULATION_FACTOR) as this node would need. A task runs on at most two
//! nodes, and the first result wins.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dlc_protocol::FRAME_MAX;
use dlc_protocol::held::HoldOrder;
use dlc_protocol::outcome::RESULT_BYTES_MAX;
use dlc_protocol::scheduler::{AssignedInput, Assignment, AssignmentId, PrefetchHint};
use dlc_protocol::stages::{Stage, StageTimes};
use dlc_protocol::types::{JobId, NodeId, Time};

use crate::fairness::StrideState;
use crate::jobs::{BATCH_MAX, Job, Jobs};
use crate::{
    ASSIGN_RESEND_INTERVAL, ActiveJob, Holders, Scheduler, SchedulerOutput, Task, WorkerRecord,
};

/// Maximum number of jobs for which a node gets prefetch hints in one assignment.
const PREFETCH_JOBS_MAX: usize = 4;
/// A node has memory for this many prefetched inputs per image that it processes in parallel, which
/// the jobs share. Larger tasks hide their own reads.
const PREFETCH_ROUNDS: usize = 8;
/// The limits of that number for one job. The upper one bounds the size of an assignment.
const PREFETCH_INPUTS_MIN: usize = 256;
const PREFETCH_INPUTS_MAX: usize = 2_048;
/// Target upper bound of a task's duration, because another job may be waiting for the node.
const TASK_DURATION_MAX: Duration = Duration::from_secs(1);
/// Without a batch size, a task has at most this many images per compute thread while other jobs run.
/// Fairness is only as fine as the tasks. Those of a job that runs alone grow further, so that the gaps
/// between them matter little.
const AUTOMATIC_ROUNDS_MAX: usize = 8;
/// Those tasks may have this many rounds even if that exceeds [`BATCH_MAX`], up to this many inputs.
/// Eight GPUs would otherwise run empty seven times per second.
const LARGE_TASK_ROUNDS: usize = 16;
const LARGE_TASK_INPUTS_MAX: usize = 4_096;
/// Long paths limit such a task to this many bytes, so that it fits a frame together with its hints.
const LARGE_TASK_BYTES_MAX: usize = FRAME_MAX / 4;
/// The task size of a job whose reads have all failed. Failures take long too, but a task has them
/// concurrently.
const FAILING_TASK_INPUTS: usize = 16;
/// A node duplicates a task that has taken this multiple of the node's own estimate. With a smaller
/// factor, identical machines would duplicate each other's tasks and be busy when a job arrives.
const SPECULATION_FACTOR: u32 = 2;
/// Minimum age of a task before it is duplicated. A loaded machine can delay a task by this much.
const SPECULATION_DELAY_MIN: Duration = Duration::from_millis(50);

impl Scheduler {
    /// Assigns a task to the first free node that can get one.
    pub(super) fn assign_next(
        &mut self,
        now: Time,
        jobs: &Jobs,
        holders: Holders,
    ) -> Option<SchedulerOutput> {
        self.update_competition(now);
        // Rechecks go first. Otherwise a node that other jobs keep busy would stay cut off.
        if let Some((node, job, inputs)) = self.next_recheck(now) {
            return self.assign(now, jobs, node, job, inputs, holders);
        }
        if let Some((node, job, inputs)) = self.next_resumption(now) {
            self.competition_stale = true;
            return self.assign(now, jobs, node, job, inputs, holders);
        }
        let found = self
            .free_nodes()
            .find_map(|(name, node)| Some((name.clone(), self.choose_job(name, node)?)));
        let Some((node, id)) = found else {
            // Only a node with nothing else to do duplicates work.
            return self.speculate(now, jobs, holders);
        };
        let count = self.prepare_selection(jobs.job(id)?, &node, holders)?;
        let active = &self.jobs[&id];
        let is_only_node = || self.is_only_capable_node(&node, active);
        let mut inputs = active.backlog.select(&node, is_only_node, count);
        let job = jobs.job(id)?;
        let bytes = || dlc_protocol::encode(&self.assigned_inputs(&inputs, job)).len();
        if inputs.len() > BATCH_MAX as usize && bytes() > LARGE_TASK_BYTES_MAX {
            inputs.truncate(BATCH_MAX as usize);
        }
        inputs.truncate(self.count_fitting_heads(job, &inputs));
        // The job is charged now and not for its result. Otherwise it would keep the smallest pass
        // while the task runs, and get every other free node too.
        let active = self.jobs.get_mut(&id)?;
        if active.batch.is_none() {
            active.fairness.batch = active.fairness.batch.max(inputs.len() as u32);
        }
        active.fairness.record_dispatch(inputs.len() as u64);
        self.assign(now, jobs, node, id, inputs, holders)
    }

    /// Returns how many of `inputs` fit into one assignment, with the names and the kept values of
    /// their rows. The first input always fits.
    fn count_fitting_heads(&self, job: &Job, inputs: &[u32]) -> usize {
        if job.spec.logs_rows() {
            return inputs.len();
        }
        let pages = &self.files[&job.id].pages;
        let mut bytes = 0;
        for (count, input) in inputs.iter().enumerate() {
            bytes += pages.head_bytes(job, *input);
            if bytes > RESULT_BYTES_MAX {
                return count.max(1);
            }
        }
        inputs.len()
    }

    /// Returns what a worker needs to hold the rows of `inputs`, unless `job` logs its rows.
    fn hold_order(&self, job: &Job, inputs: &[u32]) -> Option<HoldOrder> {
        if job.spec.logs_rows() {
            return None;
        }
        let pages = &self.files[&job.id].pages;
        let backlog = &self.jobs[&job.id].backlog;
        // A control has its row already, and its page may be closed.
        let needed = inputs.iter().filter(|input| backlog.needs_row(job, **input));
        let heads = needed.map(|input| pages.head(job, *input)).collect();
        Some(HoldOrder { submitted: job.submitted, drop_count: job.drop_count, heads })
    }

    /// Prepares the backlog of `job` for a selection on behalf of `node`, and returns its task size.
    fn prepare_selection(&mut self, job: &Job, node: &NodeId, holders: Holders) -> Option<usize> {
        let active = self.jobs.get_mut(&job.id)?;
        let is_alone = self.runnable_count <= 1;
        let size = active.task_size(node, &self.nodes[node], self.nodes.len(), is_alone);
        let holders_of = |input: u32| match job.inputs.stored() {
            Some(list) => holders(list.files[input as usize].id),
            None => Vec::new(),
        };
        active.backlog.prepare(job, size * self.nodes.len(), holders_of);
        Some(size)
    }

    /// Returns the largest task that a job without a batch size has had, or gets beside other jobs.
    pub(super) fn automatic_batch(&self, job: &Job) -> u32 {
        let parallelism = self.statuses().map(|(_, status)| status.parallelism).max();
        let size = AUTOMATIC_ROUNDS_MAX as u32 * u32::from(parallelism.unwrap_or(1));
        size.min(LARGE_TASK_INPUTS_MAX as u32).max(job.largest_task)
    }

    pub(super) fn free_nodes(&self) -> impl Iterator<Item = (&NodeId, &WorkerRecord)> {
        self.nodes.iter().filter(|(_, node)| node.task.is_none())
    }

    /// Returns whether no other node can run this job.
    fn is_only_capable_node(&self, node: &NodeId, active: &ActiveJob) -> bool {
        let mut others = self.nodes.iter().filter(|(name, _)| *name != node);
        !others.any(|(_, other)| other.can_run(active))
    }

    /// Starts the speculative task that is due first, or sets the timer if it is not due yet.
    fn speculate(&mut self, now: Time, jobs: &Jobs, holders: Holders) -> Option<SchedulerOutput> {
        let running: BTreeSet<JobId> = self.tasks().map(|(_, task)| task.job).collect();
        let fastest =
            running.into_iter().filter_map(|job| Some((job, self.fastest_free_node(job)?)));
        let fastest: BTreeMap<JobId, (Duration, &NodeId)> = fastest.collect();
        let due = self.tasks().filter_map(|(_, task)| {
            let (query_time, node) = *fastest.get(&task.job)?;
            Some((self.speculation_due(task, query_time)?, node, task))
        });
        let (due, node, task) = due.min_by_key(|(due, ..)| *due)?;
        if now < due {
            // A straggler causes no event, so only a timer can notice it.
            self.speculate_at = Some(due);
            return None;
        }
        let backlog = &self.jobs[&task.job].backlog;
        let inputs = task.inputs.iter().copied().filter(|input| backlog.may_speculate(*input));
        self.assign(now, jobs, node.clone(), task.job, inputs.collect(), holders)
    }

    /// Returns the free node that would run a task of `job` the fastest, with its time per query.
    fn fastest_free_node(&self, job: JobId) -> Option<(Duration, &NodeId)> {
        let active = self.jobs.get(&job).filter(|active| !active.is_throttled())?;
        let capable = self.free_nodes().filter(|(name, node)| active.admits(name, node));
        capable.filter_map(|(name, _)| Some((active.query_time(name)?, name))).min()
    }

    /// Returns when a free node with this `query_time` may duplicate `task`, if ever.
    fn speculation_due(&self, task: &Task, query_time: Duration) -> Option<Time> {
        let backlog = &self.jobs.get(&task.job)?.backlog;
        // The inputs of a late task are requeued, and need no speculation.
        if task.late || !task.inputs.iter().any(|input| backlog.may_speculate(*input)) {
            return None;
        }
        let estimate = query_time * task.inputs.len() as u32;
        Some(task.dispatched + SPECULATION_DELAY_MIN.max(SPECULATION_FACTOR * estimate))
    }

    /// Updates which jobs are runnable and competing, and admits those that have become so.
    fn update_competition(&mut self, now: Time) {
        if !self.competition_stale {
            return;
        }
        self.competition_stale = false;
        self.release_stranded_inputs();
        let with_work: Vec<&ActiveJob> =
            self.jobs.values().filter(|active| active.has_work()).collect();
        // A node that can run none of these jobs favors none, and must not end their competition.
        let is_working = |node: &WorkerRecord| with_work.iter().any(|active| node.can_run(active));
        let working = Vec::from_iter(self.nodes.iter().filter(|(_, node)| is_working(node)));
        let mut entering = Vec::new();
        for (id, active) in &mut self.jobs {
            let mut able = working.iter().map(|(name, node)| {
                active.admits(name, node) && active.backlog.has_new_work_for(name)
            });
            let runnable = active.has_work() && able.clone().any(|is_able| is_able);
            // A job that only some nodes can run may fall behind for good, so the fairness bound
            // cannot hold for it.
            let competing = runnable && able.all(|is_able| is_able);
            if (runnable && !active.runnable) || (competing && !active.competing) {
                // Its pass is out of date, and must not count as the smallest when it enters below.
                // Otherwise it would take all nodes until it had caught up (guarantee P9).
                entering.push((*id, runnable, competing));
                active.runnable = false;
                active.competing = false;
            } else {
                active.runnable = runnable;
                active.competing = competing;
            }
        }
        for (id, runnable, competing) in entering {
            self.last_admission = now;
            let smallest = self.furthest_behind();
            if let Some(active) = self.jobs.get_mut(&id) {
                active.fairness.enter(smallest.as_ref());
                active.runnable = runnable;
                active.competing = competing;
            }
        }
        self.runnable_count = self.jobs.values().filter(|active| active.runnable).count();
    }

    /// Returns the state with the smallest pass among the competing jobs, or among the runnable
    /// ones if no job competes.
    pub(super) fn furthest_behind(&self) -> Option<StrideState> {
        let least = |jobs: &mut dyn Iterator<Item = &ActiveJob>| {
            let least = jobs.min_by_key(|active| active.fairness.pass);
            least.map(|active| active.fairness.clone())
        };
        least(&mut self.jobs.values().filter(|active| active.competing))
            .or_else(|| least(&mut self.jobs.values().filter(|active| active.runnable)))
    }

    /// Selects the job with the smallest pass. Ties go to the newest job, which may be short.
    pub(super) fn choose_job(&self, name: &NodeId, node: &WorkerRecord) -> Option<JobId> {
        let mut best: Option<(JobId, &ActiveJob)> = None;
        for (id, active) in &self.jobs {
            let better = best.is_none_or(|(_, best)| active.fairness.pass <= best.fairness.pass);
            let is_only_node = || self.is_only_capable_node(name, active);
            if better
                && !active.is_throttled()
                && active.admits(name, node)
                && active.backlog.has_work_for(name, is_only_node)
            {
                best = Some((*id, active));
            }
        }
        best.map(|(id, _)| id)
    }

    fn assign(
        &mut self,
        now: Time,
        jobs: &Jobs,
        node: NodeId,
        job: JobId,
        mut inputs: Vec<u32>,
        holders: Holders,
    ) -> Option<SchedulerOutput> {
        let token = self.nodes[&node].status.as_ref()?.token;
        let job_record = jobs.job(job)?;
        self.counter += 1;
        let term = self.term;
        let counter = self.counter;
        let id = AssignmentId { term, counter };
        let control = self.choose_control(job_record, &node, &inputs);
        inputs.extend(control.filter(|control| !inputs.contains(control)));
        // The first node of a speculative task may be slow because it has just died.
        let is_speculative = self.jobs[&job].backlog.may_speculate(*inputs.first()?);
        let isolates_decoder = is_speculative || self.suspects.need_isolation(jobs);
        let idle = self.idle_time(now, &node, job_record);
        // Start the task first, so that the hints exclude its inputs.
        self.begin_task(
            jobs,
            &node,
            Task { control, idle, ..Task::new(id, token, job, inputs.clone(), now) },
        );
        let assignment = Assignment {
            id,
            token,
            job,
            model: job_record.model.key(),
            output: job_record.spec.output.clone(),
            parameters: None,
            inputs: self.assigned_inputs(&inputs, job_record),
            hold: self.hold_order(job_record, &inputs).map(Box::new),
            hints: self.prefetch_hints(jobs, &node, holders),
            holders: Vec::new(),
            isolates_decoder,
            suspended_jobs: self.suspended_jobs(&node),
        };
        let task = self.nodes.get_mut(&node)?.task.as_mut()?;
        // The message may be lost. A duplicate is harmless, because a token is valid only once.
        task.resend = Some((now + ASSIGN_RESEND_INTERVAL, assignment.clone()));
        Some(SchedulerOutput::Assign(node, assignment.into()))
    }

    /// Returns for how long `node` has waited for its next task of `job`. A free node gets a task as
    /// soon as there are inputs, so it has waited for any listing or downloads that are going on.
    fn idle_time(&self, now: Time, node: &NodeId, job: &Job) -> StageTimes {
        let mut times = StageTimes::default();
        if let Some((_, since)) = self.nodes[node].idle_since.filter(|(last, _)| *last == job.id) {
            let stage =
                if self.jobs[&job.id].awaits_source { Stage::Reading } else { Stage::Waiting };
            times.add(stage, now.since(since));
        }
        times
    }

    /// Builds the assigned inputs with these indexes. Their holders are left empty.
    fn assigned_inputs(&self, indexes: &[u32], job: &Job) -> Vec<AssignedInput> {
        let pages = &self.files[&job.id].pages;
        let backlog = &self.jobs[&job.id].backlog;
        // The page of a control may be closed, so the log has its own copy of the input.
        let content = |index| match job.controls.iter().find(|control| control.index == index) {
            // A failover can lose the row of a control. As a control it would start over in each task.
            Some(control) if !backlog.is_partial(index) => control.content.clone(),
            _ => pages.input(job, index),
        };
        let input = |&index: &u32| AssignedInput {
            index,
            content: content(index),
            holder_indexes: Vec::new(),
        };
        indexes.iter().map(input).collect()
    }

    pub(super) fn begin_task(&mut self, jobs: &Jobs, node: &NodeId, task: Task) {
        if let (Some(active), Some(job)) = (self.jobs.get_mut(&task.job), jobs.job(task.job)) {
            active.node_stats.entry(node.clone()).or_default().last_assigned = task.dispatched;
            active.backlog.start(job, &task.inputs);
            self.competition_stale |= active.sync_share();
            // The node may have used up a page, and then needs the next piece of a shard.
            self.files_stale |= active.backlog.has_holders();
        }
        self.nodes.entry(node.clone()).or_default().task = Some(task);
    }

    /// Selects new inputs for `node` to prefetch from the jobs with the smallest passes, one of
    /// which is served next. They are in the order of [`Scheduler::choose_job`].
    fn prefetch_hints(
        &mut self,
        jobs: &Jobs,
        node: &NodeId,
        holders: Holders,
    ) -> Vec<PrefetchHint> {
        let record = &self.nodes[node];
        // Only the best few are kept, to avoid sorting all jobs for every assignment.
        let mut next: Vec<(i128, JobId)> = Vec::with_capacity(PREFETCH_JOBS_MAX + 1);
        for (id, active) in self.jobs.iter().filter(|(_, active)| active.runnable) {
            let pass = active.fairness.pass;
            let index = next.partition_point(|(before, _)| *before < pass);
            // An image for tiles would wait long, and take much memory.
            if index < PREFETCH_JOBS_MAX && record.can_run(active) && !active.is_tiled {
                next.insert(index, (pass, *id));
                next.truncate(PREFETCH_JOBS_MAX);
            }
        }
        let capacity = (PREFETCH_ROUNDS * record.parallelism()).min(PREFETCH_INPUTS_MAX);
        let depth_max = (capacity / next.len().max(1)).max(PREFETCH_INPUTS_MIN);
        let hint = |(_, id): (i128, JobId)| {
            let job = jobs.job(id)?;
            let size = self.prepare_selection(job, node, holders)?;
            let active = self.jobs.get_mut(&id)?;
            let inputs = active.backlog.select_hints(job, node, self.nodes.len(), size, depth_max);
            let model = active.model.clone();
            let inputs = self.assigned_inputs(&inputs, job);
            let decoding = job.spec.output.decoding();
            (!inputs.is_empty()).then_some(PrefetchHint { model, decoding, inputs })
        };
        next.into_iter().filter_map(hint).collect()
    }
}

impl WorkerRecord {
    /// Returns the size of its largest task of a job without a batch size.
    pub(super) fn task_size_max(&self) -> usize {
        (LARGE_TASK_ROUNDS * self.parallelism()).clamp(BATCH_MAX as usize, LARGE_TASK_INPUTS_MAX)
    }

    fn parallelism(&self) -> usize {
        self.status.as_ref().map_or(1, |status| status.parallelism.max(1)).into()
    }
}

impl ActiveJob {
    /// Returns whether the node can run the job, and has room for more of its rows.
    fn admits(&self, name: &NodeId, node: &WorkerRecord) -> bool {
        node.can_run(self) && !self.blocked_nodes.contains(name)
    }

    /// Returns the task size for `node`, one of `nodes`: a batch, or what it processes in
    /// [`TASK_DURATION_MAX`] if that is less. Until a task of the job has been timed, and for a slow
    /// model, this is the number of images that the node processes in parallel.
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
        let waiting = self.backlog.waiting() + self.backlog.reserved_for(node);
        // Use whole rounds, so that no compute thread is idle during the last one.
        let mut rounds = queries_in_time.min(waiting) / parallelism;
        if self.batch.is_none() {
            // A task at most doubles what the node has done, because it may be slower than the others.
            let finished = self.node_stats.get(node).map_or(0, |stats| stats.queries as usize);
            // Beside other jobs tasks stay small, because fairness is only as fine as a task.
            let sole = if is_alone { finished } else { 0 };
            rounds = rounds.min(AUTOMATIC_ROUNDS_MAX.max(sole / parallelism));
            // Guided self-scheduling: when few inputs are left, every node gets some.
            rounds = rounds.min(1 + waiting / (2 * parallelism * nodes));
        }
        let has_failures = !self.blame.is_empty() || self.accepted_rows > 0;
        let size_min = if query.is_none() && has_failures { FAILING_TASK_INPUTS } else { 1 };
        let size = (rounds.max(1) * parallelism).max(size_min);
        let size_max = self.batch.map_or(record.task_size_max(), |batch| batch as usize);
        size.min(size_max).min(self.inputs_within_bytes())
    }

    /// Returns how many inputs a task may have, given the size of their rows.
    fn inputs_within_bytes(&self) -> usize {
        (RESULT_BYTES_MAX / self.row_bytes().max(1)).max(1)
    }
}
