//! Which job a free node serves next, and the assignment that it gets.
//!
//! Decides: which jobs compete, where a job enters among them, that the job with the
//! smallest pass is served (P9; the bound is in [`fair`](crate::fairness)), and how many inputs a task has. Leaves to others: which
//! inputs of that job are taken ([`Backlog`](crate::backlog::Backlog)).
//!
//! Each assignment carries hints of inputs that the node may get next. They are not binding:
//! the job is chosen when the node is free, and another node takes hinted inputs if nothing
//! else is left.
//!
//! Speculative execution is one rule: a node with nothing else to do repeats a task that has
//! taken [twice as long](PATIENCE) as this node would need. A task runs on two nodes at most, and the
//! first result counts.

use std::collections::BTreeSet;
use std::time::Duration;

use dlc_protocol::scheduler::{AssignedInput, Assignment, AssignmentId, Hint};
use dlc_protocol::types::{JobId, NodeId, Time};

use crate::fairness::Share;
use crate::jobs::{Job, Jobs};
use crate::{ASSIGN_REPEAT, ActiveJob, Holds, ScheduleOutput, Scheduler, Task, WorkerRecord};

/// Maximum number of jobs of which a node prefetches a task.
const HINTED_JOBS: usize = 4;
/// A task should take no longer, because another job may wait for its node.
const TASK_TIME: Duration = Duration::from_secs(1);
/// A node repeats a task that has taken this many times its own time. With a smaller factor, equal machines
/// would repeat each other's tasks, and be busy when the next job comes.
const PATIENCE: u32 = 2;
/// A busy machine delays a task by this much. Such a task is not repeated.
const PATIENCE_MIN: Duration = Duration::from_millis(50);

impl Scheduler {
    /// Assigns a task to the first free node that can get one.
    pub(super) fn assign_next(
        &mut self,
        now: Time,
        jobs: &Jobs,
        holds: Holds,
    ) -> Option<ScheduleOutput> {
        self.update_competition(now, jobs);
        let found = self
            .free_nodes()
            .find_map(|(name, node)| Some((name.clone(), self.choose_job(name, node)?)));
        let Some((node, id)) = found else {
            return self.speculate(now, jobs, holds);
        };
        let (active, job) = (&self.jobs[&id], jobs.job(id)?);
        let held = |input: u32| holds(&node, &job.inputs[input as usize]);
        let count = active.task_size(&node, &self.nodes[&node]);
        let inputs = active.backlog.choose(&node, self.is_alone(&node, active), count, &held);
        self.jobs.get_mut(&id)?.share.record_dispatch(inputs.len() as u64);
        self.assign(now, jobs, node, id, inputs, holds)
    }

    fn free_nodes(&self) -> impl Iterator<Item = (&NodeId, &WorkerRecord)> {
        self.nodes.iter().filter(|(_, node)| node.task.is_none())
    }

    /// Whether no other node has loaded the network of this job.
    fn is_alone(&self, node: &NodeId, active: &ActiveJob) -> bool {
        let mut others = self.nodes.iter().filter(|(name, _)| *name != node);
        !others.any(|(_, other)| other.has_loaded(&active.model))
    }

    /// Has a free node repeat the task that is due first. If that is in the future, notes when.
    fn speculate(&mut self, now: Time, jobs: &Jobs, holds: Holds) -> Option<ScheduleOutput> {
        let pairs =
            self.free_nodes().flat_map(|free| self.tasks().map(move |(_, task)| (free, task)));
        let due =
            pairs.filter_map(|(free, task)| Some((self.repeat_due(free, task)?, free.0, task)));
        let (due, node, task) = due.min_by_key(|(due, ..)| *due)?;
        if now < due {
            self.speculate_at = Some(due);
            return None;
        }
        let backlog = &self.jobs[&task.job].backlog;
        let inputs = task.inputs.iter().copied().filter(|it| backlog.may_repeat(*it));
        self.assign(now, jobs, node.clone(), task.job, inputs.collect(), holds)
    }

    /// When the free node may repeat `task`, if ever.
    fn repeat_due(&self, (name, node): (&NodeId, &WorkerRecord), task: &Task) -> Option<Time> {
        let active = self.jobs.get(&task.job)?;
        let is_open = !task.late && task.inputs.iter().any(|it| active.backlog.may_repeat(*it));
        if !is_open || active.paused || !node.has_loaded(&active.model) {
            return None;
        }
        let own = active.query_time(name)? * task.inputs.len() as u32;
        Some(task.dispatched + PATIENCE_MIN.max(PATIENCE * own))
    }

    /// Updates which jobs are runnable and competing, and admits those that have become so.
    fn update_competition(&mut self, now: Time, jobs: &Jobs) {
        if !std::mem::take(&mut self.competition_stale) {
            return;
        }
        let with_work = self.jobs.values().filter(|active| active.has_work());
        let wanted: BTreeSet<_> = with_work.map(|active| &active.model).collect();
        let nodes = self.nodes.values();
        let working: Vec<&WorkerRecord> =
            nodes.filter(|node| wanted.iter().any(|model| node.has_loaded(model))).collect();
        let mut entering = Vec::new();
        for (id, active) in &mut self.jobs {
            let mut loaded = working.iter().map(|node| node.has_loaded(&active.model));
            let runnable = active.has_work() && loaded.clone().any(|loaded| loaded);
            let competing = runnable && loaded.all(|loaded| loaded);
            if (runnable && !active.runnable) || (competing && !active.competing) {
                entering.push((*id, runnable, competing));
                (active.runnable, active.competing) = (false, false);
            } else {
                (active.runnable, active.competing) = (runnable, competing);
            }
        }
        for (id, runnable, competing) in entering {
            if jobs.job(id).is_some_and(|job| !job.is_attended) {
                self.last_admission = now;
            }
            let smallest = self.smallest_share();
            if let Some(active) = self.jobs.get_mut(&id) {
                active.share.enter(smallest.as_ref());
                (active.runnable, active.competing) = (runnable, competing);
            }
        }
    }

    /// The share with the smallest pass among the competing jobs, or among the runnable ones if
    /// no job competes.
    fn smallest_share(&self) -> Option<Share> {
        let least = |shares: &mut dyn Iterator<Item = &ActiveJob>| {
            let least = shares.min_by_key(|active| active.share.pass);
            least.map(|active| active.share.clone())
        };
        least(&mut self.jobs.values().filter(|active| active.competing))
            .or_else(|| least(&mut self.jobs.values().filter(|active| active.runnable)))
    }

    /// The job that the node serves next: the smallest pass, then the newest, which may be short.
    fn choose_job(&self, name: &NodeId, node: &WorkerRecord) -> Option<JobId> {
        let mut best: Option<(JobId, &ActiveJob)> = None;
        for (id, active) in &self.jobs {
            let better = best.is_none_or(|(_, best)| active.share.pass <= best.share.pass);
            let retry = || active.backlog.retries(name, self.is_alone(name, active)).next();
            if better
                && !active.paused
                && node.has_loaded(&active.model)
                && (active.backlog.has_work() || retry().is_some())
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
        inputs: Vec<u32>,
        holds: Holds,
    ) -> Option<ScheduleOutput> {
        let (token, found) = (self.nodes[&node].status.as_ref()?.token, jobs.job(job)?);
        self.counter += 1;
        let (term, counter) = (self.term, self.counter);
        let id = AssignmentId { term, counter };
        // First, because the hints must not have these inputs.
        self.begin_task(jobs, &node, Task::new(id, token, job, inputs.clone(), now));
        let assignment = Assignment {
            id,
            token,
            job,
            model: found.model.key(),
            wanted: found.wanted,
            inputs: assigned(&inputs, found),
            hints: self.hints(jobs, &node, holds),
            holders: Vec::new(),
        };
        let task = self.nodes.get_mut(&node)?.task.as_mut()?;
        task.repeat = Some((now + ASSIGN_REPEAT, assignment.clone()));
        Some(ScheduleOutput::Assign(node, assignment))
    }

    pub(super) fn begin_task(&mut self, jobs: &Jobs, node: &NodeId, task: Task) {
        if let (Some(active), Some(job)) = (self.jobs.get_mut(&task.job), jobs.job(task.job)) {
            active.work.entry(node.clone()).or_default().assigned = task.dispatched;
            active.backlog.start(job, &task.inputs);
            self.competition_stale |= active.settle();
        }
        self.nodes.entry(node.clone()).or_default().task = Some(task);
    }

    /// New inputs for `node` to prefetch: a task of each of the jobs with the smallest passes, in the order of
    /// [`Scheduler::choose_job`], because one of them is next.
    fn hints(&mut self, jobs: &Jobs, node: &NodeId, holds: Holds) -> Vec<Hint> {
        let known = &self.nodes[node];
        let mut next: Vec<(i128, JobId)> = Vec::with_capacity(HINTED_JOBS + 1);
        for (id, active) in self.jobs.iter().filter(|(_, active)| active.runnable) {
            let pass = active.share.pass;
            let place = next.partition_point(|(before, _)| *before < pass);
            if place < HINTED_JOBS && known.has_loaded(&active.model) {
                next.insert(place, (pass, *id));
                next.truncate(HINTED_JOBS);
            }
        }
        let hint = |(_, id): (i128, JobId)| {
            let (active, job) = (self.jobs.get_mut(&id)?, jobs.job(id)?);
            let held = |input: u32| holds(node, &job.inputs[input as usize]);
            let size = active.task_size(node, known);
            let inputs = active.backlog.hint(job, (node, self.nodes.len()), size, &held);
            let (model, inputs) = (active.model.clone(), assigned(&inputs, job));
            (!inputs.is_empty()).then_some(Hint { model, inputs })
        };
        next.into_iter().filter_map(hint).collect()
    }
}

impl ActiveJob {
    /// How many inputs `node` gets at once: a batch, or what it computes in [`TASK_TIME`]. Before a task of the job has been
    /// measured, and if the network is slow, as many as it computes side by side.
    fn task_size(&self, node: &NodeId, known: &WorkerRecord) -> usize {
        let side_by_side = u128::from(known.status.as_ref().map_or(1, |it| it.images.max(1)));
        let query = self.query_time(node);
        let in_time = query.map_or(0, |one| TASK_TIME.as_nanos() / one.as_nanos().max(1));
        // Whole rounds, so that no lane is idle during the last one.
        let rounds = (in_time / side_by_side).max(1);
        (rounds * side_by_side).min(self.share.batch.into()) as usize
    }
}

/// The inputs with these indexes, without their sources.
fn assigned(indexes: &[u32], job: &Job) -> Vec<AssignedInput> {
    let assigned = |&index: &u32| AssignedInput {
        index,
        blob: job.inputs[index as usize].clone(),
        sources: Vec::new(),
    };
    indexes.iter().map(assigned).collect()
}
