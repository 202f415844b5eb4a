//! Tells an outage from a bad input, by reading a *canary*: an input that the job has read before.
//!
//! After a task that has read nothing, the node's next task has a canary. If that task reads
//! nothing either, the node is *cut off* from the source. It then gets only *source probes*, which
//! are tiny tasks, until it reads something again. While all nodes are cut off, the job waits and
//! no input is [blamed](super::blame).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dlc_messages::scheduler::{Canary, TaskReport};
use dlc_types::failpoints::Failpoint;
use dlc_types::source::listing::Access;
use dlc_types::{InputSet, JobId, NodeId, Time, failpoints};

use super::blame::{Evidence, RETRY_INTERVAL};
use super::nodes::{Nodes, WorkerRecord};
use super::task::AssignedTask;
use crate::state::{CANARIES_MAX, Job};

/// How often a job gets a newer canary. Inputs may be deleted soon after they were read.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of nodes that the message about an outage names.
const REASONS_MAX: usize = 3;

/// The state of a node whose last task could not read any input.
#[derive(Clone, Debug)]
struct FailedReads {
    /// The error of one of the failed reads.
    reason: String,
    /// When the next source probe is due. `None` while the node is not cut off.
    probe_at: Option<Time>,
}

/// Which nodes can read the source of one job, as their tasks have shown.
#[derive(Clone, Debug, Default)]
pub(crate) struct SourceHealth {
    failing: BTreeMap<NodeId, FailedReads>,
    /// The nodes that have read at least one input.
    proven: BTreeSet<NodeId>,
    /// The number of failed reads of canaries. Each failure rotates to the next canary, because the
    /// failed one may have been deleted.
    canary_failures: usize,
    renew_at: Time,
    /// The node and the cause of the latest failed read, as text for the user.
    last_failure: Option<String>,
}

impl SourceHealth {
    /// Returns whether the last task of `node` could not read any input.
    pub(crate) fn is_failing(&self, node: &NodeId) -> bool {
        self.failing.contains_key(node)
    }

    pub(crate) fn is_cut_off(&self, node: &NodeId) -> bool {
        self.failing.get(node).is_some_and(|failed| failed.probe_at.is_some())
    }

    pub(crate) fn is_probe_due(&self, now: Time, node: &NodeId) -> bool {
        self.failing.get(node).and_then(|failed| failed.probe_at).is_some_and(|at| at <= now)
    }

    /// Returns whether `node` has ever read an input.
    pub(crate) fn has_read(&self, node: &NodeId) -> bool {
        self.proven.contains(node)
    }

    pub(crate) fn last_failure(&self) -> Option<&str> {
        self.last_failure.as_deref()
    }

    pub(crate) fn remove_node(&mut self, node: &NodeId) {
        self.failing.remove(node);
        self.proven.remove(node);
    }

    /// Returns how many more canaries `job` needs. A new job takes all of them at once, so that one
    /// deleted file does not look like an outage. After that they are renewed one at a time.
    pub(crate) fn canaries_wanted(&self, now: Time, job: &Job) -> usize {
        (CANARIES_MAX - job.canaries.len()).max((self.renew_at <= now).into())
    }

    /// Returns as many of the `offered` canaries as `job` needs.
    pub(crate) fn renew(&mut self, now: Time, job: &Job, offered: &[Canary]) -> Vec<Canary> {
        let taken = Vec::from_iter(offered.iter().take(self.canaries_wanted(now, job)).cloned());
        if !taken.is_empty() {
            self.renew_at = now + RENEWAL_INTERVAL;
        }
        taken
    }

    /// Returns a canary for a task with these `inputs`, if the job has one.
    pub(crate) fn choose_canary<'a>(&self, job: &'a Job, inputs: &InputSet) -> Option<&'a Canary> {
        // A canary can be among the inputs if its row was lost, and must be computed again.
        let others =
            Vec::from_iter(job.canaries.iter().filter(|canary| !inputs.contains(&canary.index)));
        Some(others[self.canary_failures.checked_rem(others.len())?])
    }

    /// Records the reads of the finished `task` of `node`. Returns what they show about the source.
    pub(crate) fn weigh_reads(
        &mut self,
        now: Time,
        job: &Job,
        node: &NodeId,
        task: &AssignedTask,
        report: &TaskReport,
    ) -> Evidence {
        let reads = &report.reads;
        // A deliberate bug that only tests turn on: every failed read is blamed on its input.
        let blames_inputs = failpoints::is_active(Failpoint::OutageBlamedOnInputs);
        // A probe of a source that hangs must leave the node time for other jobs.
        let next_probe = now + RETRY_INTERVAL.max(2 * task.age(now));
        if reads.has_read || blames_inputs {
            self.failing.remove(node);
        } else if let Some(reason) = reads.failure.clone() {
            // Failures without a canary may just be a series of bad inputs.
            let is_cut_off = task.has_canary() && self.is_failing(node);
            let probe_at = is_cut_off.then_some(next_probe);
            self.failing.insert(node.clone(), FailedReads { reason, probe_at });
        } else if let Some(FailedReads { probe_at: Some(at), .. }) = self.failing.get_mut(node) {
            // The probe has shown nothing, for example because the model's runner has died.
            *at = next_probe;
        }
        if let Some(reason) = &reads.failure {
            self.last_failure = Some(format!("on {node}, {reason}"));
        }

        // Only the canary counts. The node may have had another input in memory during an outage.
        if reads.has_read_canary || blames_inputs {
            return Evidence::SourceWorks;
        }
        self.canary_failures += usize::from(task.has_canary());
        if job.canaries.is_empty() && !reads.has_read {
            Evidence::NeverRead
        } else {
            Evidence::Inconclusive
        }
    }

    /// Records that `node` has computed an input, or some of its tiles.
    pub(crate) fn handle_progress(&mut self, node: &NodeId) {
        if !self.has_read(node) {
            self.proven.insert(node.clone());
        }
    }

    /// Returns why the node cannot read the source of `job`, although its shares allow that.
    pub(crate) fn explain_node(
        &self,
        job: JobId,
        name: &NodeId,
        node: &WorkerRecord,
    ) -> Option<String> {
        if let Some(
            Access::Unusable(reason) | Access::Unavailable(reason) | Access::Broken(reason),
        ) = node.access(job)
        {
            return Some(reason.clone());
        }
        let FailedReads { reason, .. } =
            self.failing.get(name).filter(|_| self.is_cut_off(name))?;
        Some(format!("cannot even read the inputs that job {job} has read before: {reason}"))
    }

    /// Says why none of `nodes` can read the source of `job`.
    pub(crate) fn explain_outage(&self, job: &Job, nodes: &Nodes) -> String {
        let reasons = nodes.iter().filter_map(|(name, node)| {
            Some(format!("{name} {}", self.explain_node(job.id, name, node)?))
        });
        let reasons = Vec::from_iter(reasons.take(REASONS_MAX));
        let root =
            job.inputs.listing().map_or(job.spec.dataset.as_str(), |listing| &listing.source.root);
        if reasons.is_empty() {
            return format!("no live node shares {root}: start one with `--share`");
        }
        format!("no node can read {root}: {}", reasons.join("; "))
    }
}
