//! Tells an outage from a bad input, by reading a *control*: an input that the job has read before.
//!
//! After a task that has read nothing, the node's next task has a control. If that task reads
//! nothing either, the node is *cut off* from the source. It then gets only small *probes* of this
//! job, until it reads something again. While all nodes are cut off, the job waits and no input is
//! [blamed](crate::blame).

use std::time::Duration;

use crate::blame::{Evidence, RETRY_INTERVAL, Readers};
use crate::jobs::{CANARIES_MAX, Job, Jobs};
use crate::{ActiveJob, AssignedTask, Holders, NextTask, Scheduler, WorkerRecord};

use dlc_protocol::failpoints::{self, Failpoint};
use dlc_protocol::scheduler::input_set::InputSet;
use dlc_protocol::scheduler::leases::InputRef;
use dlc_protocol::scheduler::{Canary, ReadOutcomes};
use dlc_protocol::source::listing::Access;
use dlc_protocol::types::{JobId, NodeId, Time};

/// How often a job gets a newer control, the known good input that is read again to test the
/// source. Inputs may be deleted soon after they were read.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);

/// The state of a node on which all reads of its last task of a job have failed.
#[derive(Clone, Debug)]
pub(crate) struct FailedReads {
    /// The error of one of the failed reads.
    reason: String,
    /// When a small task next tests whether the node can read the source again. `None` while the
    /// node still gets regular tasks.
    probe_at: Option<Time>,
}

/// The leader's state for rotating and renewing one job's controls: the inputs that are read again
/// to test whether the source works.
#[derive(Clone, Debug, Default)]
pub(crate) struct Controls {
    /// The number of failed reads of controls, the known good inputs. Each failure rotates to the
    /// next control, because the failed control may have been deleted.
    failures: usize,
    /// When to record a more recently read input for testing the source.
    renew_at: Time,
}

impl Controls {
    /// Returns how many new controls, the known good inputs that test the source, `job` needs. A
    /// new job takes all its controls at once, so that one deleted file does not look like an
    /// outage. After that they are renewed one at a time.
    pub(crate) fn wanted(&self, now: Time, job: &Job) -> usize {
        (CANARIES_MAX - job.canaries.len()).max((self.renew_at <= now).into())
    }

    /// Returns as many of the `offered` inputs as `job` still needs for testing its source.
    pub(crate) fn renew(&mut self, now: Time, job: &Job, mut offered: Vec<Canary>) -> Vec<Canary> {
        offered.truncate(self.wanted(now, job));
        if !offered.is_empty() {
            self.renew_at = now + RENEWAL_INTERVAL;
        }
        offered
    }
}

impl WorkerRecord {
    /// Returns why the node cannot read even the known good inputs of `job`, if that is so.
    pub(crate) fn cut_off(&self, job: JobId) -> Option<&str> {
        let failed = self.failed_reads.get(&job)?;
        failed.probe_at.map(|_| failed.reason.as_str())
    }

    /// Returns whether the node is still loading the job's model or checking the job's source.
    pub(crate) fn is_starting(&self, active: &ActiveJob) -> bool {
        if self.is_ready_for(active) || self.is_draining() {
            return false;
        }
        let has_refused =
            self.status.iter().any(|status| status.failed_models.contains_key(&active.model))
                || self.access(active.id) == Some(&Access::NotShared)
                || self.source_problem(active.id).is_some();
        !has_refused
    }
}

impl Scheduler {
    /// Returns the nodes that can work on `active`.
    pub(crate) fn readers(&self, active: &ActiveJob) -> Readers {
        let mut readers = Readers::default();
        for (name, node) in &self.nodes {
            // A node whose task is late may hang forever, and no input must wait for it.
            if node.can_run(active) && !node.is_late() {
                readers.nodes.push(name.clone());
            } else if node.is_starting(active) {
                readers.starting += 1;
            }
        }
        readers
    }

    /// Returns a probe, if one is due: a small task that tests whether a free node can read a job's
    /// source again.
    pub(crate) fn next_probe(&mut self, now: Time, jobs: &Jobs) -> Option<NextTask> {
        let (node, job) = self.due_probe(now)?;
        let inputs = self.lease_for_probe(now, jobs.job(job)?, &node);
        Some(NextTask { node, job, inputs })
    }

    fn due_probe(&self, now: Time) -> Option<(NodeId, JobId)> {
        for (name, node) in self.free_nodes() {
            for (job, failed) in &node.failed_reads {
                let active = &self.jobs[job];
                let is_due = failed.probe_at.is_some_and(|at| at <= now);
                if is_due && !active.is_throttled() && node.is_ready_for(active) {
                    return Some((name.clone(), *job));
                }
            }
        }
        None
    }

    /// Returns one input for a task that tests whether `node` can read the source again, and leases
    /// it to the node if necessary. The set is empty if no input is available. Rereading known good
    /// inputs alone is not enough, because they all may have been deleted.
    fn lease_for_probe(&mut self, now: Time, job: &Job, node: &NodeId) -> InputSet {
        let active = self.jobs.get_mut(&job.id).expect("the job is active");
        let own = active.leases.of(node).ready.clone();
        if !own.is_empty() {
            let untried = own.without(&active.leases.failed);
            return if untried.is_empty() { own.lowest(1) } else { untried.lowest(1) };
        }
        let mut inputs = active.leasable().lowest(1);
        if inputs.is_empty() {
            inputs = active.stealable_files(node, 1);
        }
        let mut described = self.files[&job.id].pages.describe(job, &inputs);
        // An input that has failed and waits for a retry may be unreadable for good, and would then
        // never show that the node has recovered. So these inputs come last, and take turns.
        if described.is_empty() {
            let is_outage = !self.nodes.values().any(|node| node.can_run(active));
            described.extend(active.retry_for_probe(now, is_outage));
        }
        active.leases.grant(node, described);
        active.leases.of(node).ready.clone()
    }

    /// Returns the known good input (control) that a task with these `inputs` must also read on
    /// `node`, and the nodes that have its replicas. Returns `None` if no control is needed or
    /// available.
    pub(crate) fn choose_control(
        &self,
        job: &Job,
        node: &NodeId,
        inputs: &InputSet,
        holders: Holders,
    ) -> Option<(Canary, Vec<NodeId>)> {
        let active = &self.jobs[&job.id];
        let retries = inputs.common(&active.leases.failed);
        let follows_failure = self.nodes[node].failed_reads.contains_key(&job.id)
            || retries.indexes().any(|input| active.retries.needs_control(input));
        // Computing a control is wasted work, so only a task that follows a failure has one.
        if !follows_failure {
            return None;
        }
        // Skip controls that are among the regular inputs of the task. That happens if the row of a
        // control was lost, and must be computed again.
        let others =
            Vec::from_iter(job.canaries.iter().filter(|control| !inputs.contains(&control.index)));
        let control = others[active.controls.failures.checked_rem(others.len())?].clone();
        let holders = match &control.content {
            InputRef::Stored(blob) => holders(blob.id),
            InputRef::Shared(_) => Vec::new(),
        };
        Some((control, holders))
    }

    /// Updates whether `node` counts as unable to read the job's source, from the `reads` of its
    /// finished `task`. Returns whether those reads prove that the source works.
    pub(crate) fn weigh_reads(
        &mut self,
        now: Time,
        job: &Job,
        node: &NodeId,
        task: &AssignedTask,
        reads: &ReadOutcomes,
    ) -> Evidence {
        let active = self.jobs.get_mut(&job.id).expect("the job is active");
        let record = self.nodes.get_mut(node).expect("the node has had a task");
        // A deliberate bug that only tests turn on: every failed read is blamed on its input.
        let blames_inputs = failpoints::is_active(Failpoint::OutageBlamedOnInputs);
        let was_cut_off = record.cut_off(job.id).is_some();
        // A probe of a source that hangs must leave the node time for other jobs.
        let next_probe = now + RETRY_INTERVAL.max(2 * now.since(task.dispatched));
        if reads.has_read || blames_inputs {
            record.failed_reads.remove(&job.id);
        } else if let Some(reason) = reads.failure.clone() {
            // Failures without a control may just be a run of bad inputs.
            let is_cut_off = task.has_control && record.failed_reads.contains_key(&job.id);
            let probe_at = if is_cut_off { Some(next_probe) } else { None };
            record.failed_reads.insert(job.id, FailedReads { reason, probe_at });
        } else if was_cut_off {
            // The probe has shown nothing, for example because the model's runner has died.
            record
                .failed_reads
                .entry(job.id)
                .and_modify(|failed| failed.probe_at = Some(next_probe));
        }
        if was_cut_off != record.cut_off(job.id).is_some() {
            self.competition_stale = true;
            self.needs_visit = true;
        }
        if let Some(reason) = &reads.failure {
            active.last_read_failure = Some(format!("on {node}, {reason}"));
        }

        // Only the control counts. The node may have had another input in memory during an outage.
        if reads.has_read_canary || blames_inputs {
            return Evidence::SourceWorks;
        }
        active.controls.failures += usize::from(task.has_control);
        if job.canaries.is_empty() && !reads.has_read {
            Evidence::NeverRead
        } else {
            Evidence::Inconclusive
        }
    }
}
