//! Which job a free node serves next, and the assignment that it gets.
//!
//! Decides: which jobs compete, where a job enters among them, that the job with the
//! smallest pass is served (P9; the bound is in [`fair`](super::fair)), and how many inputs a task has. Leaves to others: which
//! inputs of that job are taken ([`Backlog`](super::backlog::Backlog)).
//!
//! Each assignment carries hints of inputs that the node may get next. They are not binding:
//! the job is chosen when the node is free, and another node takes hinted inputs if nothing
//! else is left.

use std::collections::BTreeSet;
use std::time::Duration;

use super::fair::Share;
use super::jobs::{Job, Jobs};
use super::speculation::expected_time;
use super::{
    ASSIGN_REPEAT, ASSIGNED_WINDOW, ActiveJob, Holds, ScheduleOutput, Scheduler, Task,
    WorkerRecord, capable_nodes,
};
use crate::types::{JobId, NodeId, Time};
use crate::wire::schedule::{AssignedInput, Assignment, AssignmentId, Hint, ScheduleMessage};

/// Maximum number of jobs of which a node prefetches a task.
const HINTED_JOBS: usize = 4;
/// A task should take no longer, because another job may wait for its node.
const TASK_TIME: Duration = Duration::from_secs(1);

impl Scheduler {
    /// Assigns a task to the first free node that can get one.
    pub(super) fn assign_next(
        &mut self,
        now: Time,
        jobs: &Jobs,
        holds: Holds,
    ) -> Option<ScheduleOutput> {
        self.update_competition(jobs);
        let nodes = self.nodes.iter().filter(|(_, node)| node.is_free());
        let found = nodes
            .filter_map(|(name, node)| Some((name.clone(), self.choose_job(name, node)?)))
            .next();
        match found {
            Some((node, job)) => self.assign_job(now, jobs, &node, job, holds),
            None => self.speculate(now, jobs, holds),
        }
    }

    /// Updates which jobs are runnable and competing, and admits those that have become so.
    pub(super) fn update_competition(&mut self, jobs: &Jobs) {
        if !std::mem::take(&mut self.competition_stale) {
            return;
        }
        let mut wanted = BTreeSet::new();
        for (id, active) in &mut self.jobs {
            let job = jobs.job(*id);
            if job.is_some_and(|job| active.fill_window(job)) {
                wanted.insert(active.model.clone());
            }
        }
        let nodes = self.nodes.values();
        let working: Vec<&WorkerRecord> = nodes
            .filter(|node| wanted.iter().any(|model| node.has_loaded(model)))
            .collect();
        let mut entering = Vec::new();
        for (id, active) in &mut self.jobs {
            let job = jobs.job(*id);
            let has_work = job.is_some_and(|job| active.fill_window(job));
            let mut loaded = working.iter().map(|node| node.has_loaded(&active.model));
            let runnable = has_work && loaded.clone().any(|loaded| loaded);
            let competing = runnable && loaded.all(|loaded| loaded);
            if (runnable && !active.runnable) || (competing && !active.competing) {
                entering.push((*id, runnable, competing));
                (active.runnable, active.competing) = (false, false);
            } else {
                (active.runnable, active.competing) = (runnable, competing);
            }
        }
        for (id, runnable, competing) in entering {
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
    pub(super) fn choose_job(&self, name: &NodeId, node: &WorkerRecord) -> Option<JobId> {
        let mut best: Option<(JobId, &ActiveJob)> = None;
        for (id, active) in &self.jobs {
            let better = best.is_none_or(|(_, best)| active.share.pass <= best.share.pass);
            if better
                && node.has_loaded(&active.model)
                && active.has_work_for(name, || capable_nodes(&self.nodes, &active.model))
            {
                best = Some((*id, active));
            }
        }
        best.map(|(id, _)| id)
    }

    pub(super) fn assign_job(
        &mut self,
        now: Time,
        jobs: &Jobs,
        node: &NodeId,
        job: JobId,
        holds: Holds,
    ) -> Option<ScheduleOutput> {
        let active = self.jobs.get_mut(&job)?;
        let found = jobs.job(job)?;
        let held = |input: u32| holds(node, &found.inputs[input as usize]);
        let count = task_size(found, node, self.nodes.get(node)?);
        let inputs = if active.backlog.has_failed_inputs() {
            let capable_nodes = capable_nodes(&self.nodes, &active.model);
            active.backlog.take(node, &capable_nodes, count, &held)
        } else {
            active.backlog.take(node, &[], count, &held)
        };
        let queries = inputs.len() as u64;
        active.share.record_dispatch(queries);
        active.in_flight += queries;
        self.competition_stale |= !active.backlog.fill_window(found);
        self.start_task(now, jobs, node, job, inputs, holds)
    }

    /// Sends `node` the assignment of `inputs`, which are already counted as dispatched.
    pub(super) fn start_task(
        &mut self,
        now: Time,
        jobs: &Jobs,
        node: &NodeId,
        job: JobId,
        inputs: Vec<u32>,
        holds: Holds,
    ) -> Option<ScheduleOutput> {
        let token = self.nodes.get(node)?.status.as_ref()?.token;
        let active = self.jobs.get_mut(&job)?;
        let found = jobs.job(job)?;
        active.started = true;
        active.record_assigned(node, now);
        self.counter += 1;
        let mut assignment = Assignment {
            id: AssignmentId {
                term: self.term,
                counter: self.counter,
            },
            token,
            job,
            model: active.model.0.clone(),
            digest: active.model.1,
            wanted: found.wanted,
            inputs: assigned(&inputs, found),
            hints: Vec::new(),
            holders: Vec::new(),
        };
        let deadline = now + active.deadline(inputs.len() as u64);
        assignment.hints = self.hints(jobs, node, holds);
        let known = self.nodes.get_mut(node)?;
        // The token in this assignment acknowledges the node's last result.
        known.unacknowledged = None;
        known.task = Some(Task {
            id: assignment.id,
            token,
            job,
            inputs,
            dispatched: now,
            last_result_at: known.last_result_at.take(),
            confirmed: false,
            late: false,
            copied: false,
            assignment: Some(assignment.clone()),
            repeat_at: now + ASSIGN_REPEAT,
            deadline,
        });
        let (to, term) = (node.clone(), self.term);
        let message = ScheduleMessage::Assign { term, assignment };
        Some(ScheduleOutput::Send { to, message })
    }

    /// New inputs for `node` to prefetch: a task of each of the jobs with the smallest passes, in the order of
    /// [`Scheduler::choose_job`], because one of them is next.
    fn hints(&mut self, jobs: &Jobs, node: &NodeId, holds: Holds) -> Vec<Hint> {
        let Some(known) = self.nodes.get(node) else {
            return Vec::new();
        };
        let mut next: Vec<(i128, JobId)> = Vec::with_capacity(HINTED_JOBS + 1);
        for (id, active) in self.jobs.iter().filter(|(_, active)| active.runnable) {
            let pass = active.share.pass;
            let place = next.partition_point(|(before, _)| *before < pass);
            if place < HINTED_JOBS && known.has_loaded(&active.model) {
                next.insert(place, (pass, *id));
                next.truncate(HINTED_JOBS);
            }
        }
        let mut hints = Vec::new();
        for (_, id) in next {
            let (Some(active), Some(job)) = (self.jobs.get_mut(&id), jobs.job(id)) else {
                continue;
            };
            active.backlog.fill_window(job);
            let held = |input: u32| holds(node, &job.inputs[input as usize]);
            let size = task_size(job, node, known);
            let inputs = active.backlog.hint(node, self.nodes.len(), size, &held);
            if !inputs.is_empty() {
                hints.push(Hint {
                    model: active.model.0.clone(),
                    digest: active.model.1,
                    inputs: assigned(&inputs, job),
                });
            }
        }
        hints
    }
}

impl ActiveJob {
    fn record_assigned(&mut self, node: &NodeId, now: Time) {
        let recent = |at: &Time| now.since(*at) < ASSIGNED_WINDOW;
        self.assigned.retain(|_, at| recent(at));
        self.assigned.insert(node.clone(), now);
    }
}

/// How many inputs `node` gets at once: a batch, or what it computes in [`TASK_TIME`]. Before a task of the job has been
/// measured, and if the network is slow, as many as it computes side by side.
fn task_size(job: &Job, node: &NodeId, known: &WorkerRecord) -> usize {
    let side_by_side = known
        .status
        .as_ref()
        .map_or(1, |status| status.images.max(1));
    let of_one = expected_time(&job.profiles, node, 1);
    let in_time = of_one.map_or(0, |one| TASK_TIME.as_nanos() / one.as_nanos().max(1));
    // Whole rounds, so that no lane is idle during the last one.
    let rounds = (in_time / u128::from(side_by_side)).max(1);
    let size = (rounds * u128::from(side_by_side)).min(job.batch.into());
    size as usize
}

/// The inputs with these indexes, without their sources.
fn assigned(indexes: &[u32], job: &Job) -> Vec<AssignedInput> {
    let assigned = |index: &u32| {
        let input = &job.inputs[*index as usize];
        AssignedInput {
            index: *index,
            blob: input.clone(),
            sources: Vec::new(),
        }
    };
    indexes.iter().map(assigned).collect()
}
