//! Gathers the evidence for [`blame`](crate::blame): retries the inputs that are set aside, adds
//! controls to their tasks, and notices the nodes that can read nothing.
//!
//! A task that reads nothing is a *miss*, and the node's next task has a control. If that is a miss
//! too, the node is *cut off* from the source: it gets only small *rechecks* of this job, until it reads
//! something again. While all nodes are cut off, the job waits and no input is blamed.

use std::time::Duration;

use dlc_protocol::failpoints;
use dlc_protocol::failpoints::Failpoint;
use dlc_protocol::listing::Access;
use dlc_protocol::outcome::Outcome;
use dlc_protocol::scheduler::{ControlInput, InputRef, WorkerStatus};
use dlc_protocol::types::{JobId, NodeId, Time};

use crate::blame::{Evidence, Readers};
use crate::jobs::{CONTROLS_MAX, Job, Jobs};
use crate::{ActiveJob, Scheduler, Task, WorkerRecord};

/// The interval between two rounds of retries, and the shortest one between the rechecks of a node.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How often a job gets a newer control. Inputs may be deleted soon after they were read.
const CONTROL_INTERVAL: Duration = Duration::from_secs(1);

/// The consecutive misses of one node in one job.
#[derive(Clone, Debug)]
pub(crate) struct Misses {
    /// Why an input of the last one was not read.
    reason: String,
    /// When the next recheck is due, if the node is cut off.
    recheck_at: Option<Time>,
}

/// The leader's use of the controls of one job.
#[derive(Clone, Debug, Default)]
pub(crate) struct Controls {
    /// How often a control has failed. The next one is used then, because it may have been deleted.
    failures: usize,
    /// When to log a newer one.
    renew_at: Time,
}

impl WorkerRecord {
    /// Returns why the node is cut off from the source of `job`, if it is.
    pub(crate) fn cut_off(&self, job: JobId) -> Option<&str> {
        let misses = self.misses.get(&job)?;
        misses.recheck_at.map(|_| misses.reason.as_str())
    }

    /// Returns whether the node has neither refused the job, nor got ready for it.
    pub(crate) fn is_starting(&self, active: &ActiveJob) -> bool {
        let has_failed = |status: &WorkerStatus| status.failed_models.contains_key(&active.model);
        let has_refused = self.status.as_ref().is_some_and(has_failed)
            || self.access(active.id) == Some(&Access::NotShared)
            || self.source_problem(active.id).is_some();
        !has_refused && !self.is_ready_for(active)
    }
}

impl Scheduler {
    /// Returns the nodes that must try an input of `active` before it gets an error row.
    pub(crate) fn readers(&self, active: &ActiveJob) -> Readers {
        // A node whose task is late may hang forever, and no input must wait for its strike.
        let can_read = |node: &WorkerRecord| node.can_run(active) && !node.is_late();
        let nodes = self.nodes.iter().filter(|(_, node)| can_read(node));
        Readers {
            nodes: nodes.map(|(name, _)| name.clone()).collect(),
            is_one_starting: self.nodes.values().any(|node| node.is_starting(active)),
        }
    }

    /// Reserves each input whose retry is due for one node.
    pub(crate) fn plan_retries(&mut self, now: Time, jobs: &Jobs) {
        let smallest = self.furthest_behind();
        let waiting = self.jobs.values().filter(|active| active.backlog.has_deferred());
        for (id, readers) in Vec::from_iter(waiting.map(|active| (active.id, self.readers(active))))
        {
            let (Some(active), Some(job)) = (self.jobs.get_mut(&id), jobs.job(id)) else {
                continue;
            };
            if let Some(smallest) = &smallest
                && !active.runnable
            {
                active.fairness.give_up_lag(smallest);
            }
            let ActiveJob { backlog, blame, .. } = active;
            blame.forget_finished(job);
            backlog.reserve_deferred(|input| blame.next_reader(now, &readers, input));
            self.retry_at = Some(now + RETRY_INTERVAL);
        }
        self.competition_stale = true;
        self.wake();
    }

    /// Returns a free node whose recheck is due, with the job and the inputs of the recheck. A control
    /// alone would not do, because all controls may have been deleted.
    pub(crate) fn next_recheck(&self, now: Time) -> Option<(NodeId, JobId, Vec<u32>)> {
        self.free_nodes().find_map(|(name, node)| {
            node.misses.iter().find_map(|(job, misses)| {
                let active = self.jobs.get(job)?;
                let is_wanted =
                    !active.is_throttled() && active.backlog.uncomputed(active.row_count) > 0;
                if now < misses.recheck_at? || !is_wanted || !node.is_ready_for(active) {
                    return None;
                }
                // Rechecks must not keep an input that is due from the nodes that can read.
                let is_spare = |input| {
                    active.blame.is_waiting(now, input)
                        || !self.nodes.values().any(|node| node.can_run(active))
                };
                let input = active.backlog.select_for_recheck(self.counter as usize, is_spare);
                Some((name.clone(), *job, Vec::from_iter(input)))
            })
        })
    }

    /// Returns the control that a task with these `inputs` needs on `node`, if any.
    pub(crate) fn choose_control(&self, job: &Job, node: &NodeId, inputs: &[u32]) -> Option<u32> {
        let active = &self.jobs[&job.id];
        let is_needed = self.nodes[node].misses.contains_key(&job.id)
            || inputs.iter().any(|input| active.blame.is_set_aside(*input));
        // A control is computed again for nothing, so only a task that follows a failure has one.
        if !is_needed || job.controls.is_empty() {
            return None;
        }
        let age = active.controls.failures % job.controls.len();
        Some(job.controls[age].index)
    }

    /// Records what the `outcomes` of a task show about its node, and returns what they show about
    /// the source.
    pub(crate) fn weigh_outcomes(
        &mut self,
        now: Time,
        job: &Job,
        node: &NodeId,
        task: &Task,
        outcomes: &[(u32, Outcome)],
        suspended: &[u32],
    ) -> Evidence {
        let (Some(active), Some(record)) = (self.jobs.get_mut(&job.id), self.nodes.get_mut(node))
        else {
            return Evidence::Inconclusive;
        };
        let rows = outcomes.iter().filter(|(_, outcome)| outcome.row().is_ok());
        let read = rows.map(|(input, _)| input).chain(suspended);
        if read.clone().next().is_some() {
            record.has_read.insert(job.id);
        }
        // A URL says nothing about the files and objects of its list.
        let outcomes = outcomes.iter().filter(|(input, _)| !active.backlog.is_url(*input));
        let mut read = read.filter(|input| !active.backlog.is_url(**input));
        let has_read = read.clone().next().is_some();
        let has_read_control = read.any(|input| task.control == Some(*input));
        active.controls.failures += usize::from(task.control.is_some() && !has_read_control);
        let was_cut_off = record.cut_off(job.id).is_some();
        let reason = outcomes.rev().find_map(|(_, outcome)| match outcome {
            Outcome::Unavailable(reason) | Outcome::Postponed(reason) => Some(reason.clone()),
            _ => None,
        });
        if let Some(reason) = &reason {
            active.last_read_failure = Some(format!("on {node}, {reason}"));
        }
        if has_read || failpoints::is_active(Failpoint::OutageBlamedOnInputs) {
            record.misses.remove(&job.id);
        } else if let Some(reason) = reason {
            // A recheck of a source that hangs must leave the node time for other jobs.
            let pause = RETRY_INTERVAL.max(2 * now.since(task.dispatched));
            // Misses without a control may just be a run of bad inputs.
            let is_repeated = task.control.is_some() && record.misses.contains_key(&job.id);
            let recheck_at = is_repeated.then_some(now + pause);
            record.misses.insert(job.id, Misses { reason, recheck_at });
        }
        self.competition_stale |= was_cut_off != record.cut_off(job.id).is_some();
        if has_read_control || failpoints::is_active(Failpoint::OutageBlamedOnInputs) {
            // Only the control counts. The node may have had another input in memory during an
            // outage.
            Evidence::SourceWorks
        } else if job.controls.is_empty() && !has_read {
            Evidence::NeverRead
        } else {
            Evidence::Inconclusive
        }
    }

    /// Returns those of the new `rows` of `job` whose inputs should become controls.
    pub(crate) fn new_controls(
        &mut self,
        now: Time,
        job: &Job,
        rows: &[(u32, Outcome)],
    ) -> Vec<ControlInput> {
        let (Some(active), Some(files)) = (self.jobs.get_mut(&job.id), self.files.get(&job.id))
        else {
            return Vec::new();
        };
        let is_due = active.controls.renew_at <= now;
        // A new job takes all its controls at once, so that one deleted file does not look like an
        // outage. After that they are renewed one at a time, to keep the log small.
        let count = (CONTROLS_MAX - job.controls.len()).max(is_due.into());
        let read = rows.iter().rev().filter(|(_, outcome)| outcome.row().is_ok());
        let read = read.filter(|(input, _)| !active.backlog.is_url(*input)).take(count);
        let control = |(index, _): &(u32, Outcome)| {
            let mut content = files.pages.input(job, *index);
            if let InputRef::Shared(file) = &mut content {
                file.is_control = true;
            }
            ControlInput { index: *index, content }
        };
        let controls = Vec::from_iter(read.map(control));
        if !controls.is_empty() {
            active.controls.renew_at = now + CONTROL_INTERVAL;
        }
        controls
    }
}
