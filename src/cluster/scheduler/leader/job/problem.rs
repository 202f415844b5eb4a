//! Explains why a job waits. A job that makes no progress must name the cause (guarantee P19).
//!
//! Lack of progress alone decides whether a job has a problem, so an unforeseen cause is reported
//! too. The known causes only make the message more specific.

use std::time::Duration;

use dlc_types::failure::LoadFailure;
use dlc_types::source::listing::Access;
use dlc_types::{NodeId, Time, is_shorter};

use super::ActiveJob;
use crate::leader::nodes::{Nodes, WorkerRecord};
use crate::leader::output::explain_slow_writer;
use crate::load_waits::LOAD_WAIT_MAX;
use crate::state::Job;

/// A job without progress for this long is stalled. That is longer than a normal round of retries.
const STALL_TIME: Duration = Duration::from_secs(20);
/// A task that has run for this long is reported as the cause of a stalled job.
const LONG_TASK: Duration = Duration::from_secs(10);
const _: () = assert!(is_shorter(LONG_TASK, STALL_TIME));
// Guarantee P19.
const _: () = assert!(is_shorter(STALL_TIME, Duration::from_secs(30)));

impl ActiveJob {
    /// Says why the job waits, or returns `None` if there is nothing to report. Failing runners, a
    /// missing server, and an unusable dataset or destination are reported at once, and other
    /// causes only after [`STALL_TIME`] without progress. `uptime` is the cluster's uptime at
    /// `now`.
    pub(crate) fn explain_wait(
        &self,
        now: Time,
        uptime: Duration,
        job: &Job,
        nodes: &Nodes,
    ) -> Option<String> {
        let fault = self
            .output
            .explain_writer_fault(job, nodes)
            .or_else(|| self.explain_outage(job, nodes))
            .or_else(|| self.explain_servers(nodes).filter(|_| !job.is_done_computing()))
            .or_else(|| self.runners.explain(self.find_failing_runners(nodes)));
        if fault.is_some() || job.is_paused() || job.idle_time(uptime) < STALL_TIME {
            return fault;
        }
        if let Some(progress) = self.describe_regions(now, nodes) {
            return Some(progress);
        }
        // Causes come before their symptoms: a lost file also keeps the model from loading.
        let cause = self
            .output
            .explain_files(job)
            .or_else(|| explain_slow_writer(job, nodes, self.discovery.awaits_lookup()))
            .or_else(|| self.explain_model(job, nodes))
            .or_else(|| self.explain_tasks(now, nodes))
            .or_else(|| self.explain_calls(nodes))
            .or_else(|| self.explain_downloads())
            .or_else(|| self.discovery.explain(job, nodes, &self.source))
            .unwrap_or_else(|| {
                "no node takes its inputs, or SDFS is slow to store its rows: on a cluster, see \
                 `status`"
                    .into()
            });
        let mut problem = format!("no progress for over {} s: {cause}", STALL_TIME.as_secs());
        let readers = self.readers(nodes);
        if let Some(node) = readers.loading().filter(|_| !readers.nodes().is_empty()) {
            problem += &format!(
                ". Unreadable inputs wait for {node}, which still loads the model. To go on \
                 without that node, stop it"
            );
        }
        Some(problem)
    }

    /// Says which load of a model holds the job up, if any.
    pub(crate) fn explain_loading(&self, now: Time, job: &Job, nodes: &Nodes) -> Option<String> {
        if job.is_paused() || job.is_done_computing() || !job.needs_model() {
            return None;
        }
        if let Some(cause) = self.explain_model(job, nodes) {
            return Some(cause);
        }
        let mut waits =
            nodes.iter().filter_map(|(name, node)| Some((name, &node.awaited_model(now)?.name)));
        let Some((node, model)) = waits.next() else { return self.explain_overdue_load(nodes) };
        let waiting = match waits.filter(|(_, other)| *other == model).count() {
            0 => format!("{node} is"),
            others => format!("{} nodes are", others + 1),
        };
        Some(format!(
            "{waiting} loading model `{model}`. To keep the rates equal, a node that loads a model \
             takes no task for up to {} s. Nodes that have all models go on",
            LOAD_WAIT_MAX.as_secs()
        ))
    }

    /// Describes what slows a node down on this job, as a phrase that follows the node's name.
    pub(crate) fn diagnose(&self, name: &NodeId, node: &WorkerRecord) -> Option<String> {
        match node.load_failure(self.model()) {
            Some(LoadFailure::NoEndpoint(_)) => return None,
            Some(failure) => return Some(failure.describe(&self.model().name)),
            None => {}
        }
        if let Some(reason) = self.source.explain_node(self.id(), name, node) {
            return Some(reason);
        }
        let advice = "waits for files from other nodes most of the time: check its link";
        self.speeds.is_fetch_bound(name).then(|| advice.into())
    }

    /// Names a node that works without the job's model, so that the job can fall behind other jobs.
    fn explain_overdue_load(&self, nodes: &Nodes) -> Option<String> {
        let model = self.model();
        let (node, status) =
            nodes.statuses().find(|(_, status)| status.overdue_models.contains(model))?;
        let cause = match status.failed_models.get(model) {
            Some(LoadFailure::NoEndpoint(_)) => return None,
            Some(failure) => failure.describe(&model.name),
            None => format!("is still loading model `{}`", model.name),
        };
        Some(format!("it runs on the other nodes, but {node} {cause}"))
    }

    /// Says how many tiles or boxes are left, if tasks keep working on unfinished images.
    fn describe_regions(&self, now: Time, nodes: &Nodes) -> Option<String> {
        let has_unfinished = self.leases.iter().any(|(_, lease)| !lease.unfinished().is_empty());
        let has_regions = has_unfinished && !self.calls_endpoint();
        if !has_regions || now.since(self.speeds.last_unfinished()?) >= STALL_TIME {
            return None;
        }
        let left: u64 = nodes.iter().map(|(name, _)| self.speeds.regions_left(name)).sum();
        // `wait` prints each change, so the number has one significant digit.
        let rounded = left.next_multiple_of(10_u64.pow(left.max(1).ilog10()));
        Some(format!("large images are being computed, with up to {rounded} tiles or boxes left"))
    }

    /// Explains why no node can read the job's source, if that is the case.
    fn explain_outage(&self, job: &Job, nodes: &Nodes) -> Option<String> {
        // A node that has not checked the directory yet counts as having access, or every job would
        // begin with an outage.
        let may_read = nodes
            .iter()
            .any(|(name, node)| self.may_have_access(node) && !self.source.is_cut_off(name));
        if job.is_done_computing() || may_read {
            return None;
        }
        Some(self.source.explain_outage(job, nodes))
    }

    fn explain_model(&self, job: &Job, nodes: &Nodes) -> Option<String> {
        // The model is of no use on a node that may not read the job's directory.
        let is_loaded = nodes.records().any(|node| {
            node.has_loaded(self.model()) && node.access(job.id) != Some(&Access::NotShared)
        });
        if job.is_done_computing() || !job.needs_model() || is_loaded {
            return None;
        }
        let model = &job.model.name;
        Some(match nodes.load_failures(self.model()).next() {
            Some((node, failure)) => format!("{node} {}", failure.describe(model)),
            None => format!("the nodes are still loading model `{model}`"),
        })
    }

    fn explain_tasks(&self, now: Time, nodes: &Nodes) -> Option<String> {
        let long = || nodes.tasks().filter(|(_, task)| task.age(now) >= LONG_TASK);
        let advice = |node: &NodeId| format!("check the load, the memory and the mounts of {node}");
        if let Some((node, _)) = long().find(|(_, task)| task.job() == self.id()) {
            return Some(format!("a task takes long: {}", advice(node)));
        }
        if let Some(failure) = self.source.last_failure()
            && !self.retries.is_empty()
        {
            return Some(format!("some inputs cannot be read, and are tried again: {failure}"));
        }
        // Another job's task is a cause only if this job has inputs that wait for a node.
        if !self.has_work() {
            return None;
        }
        let (node, task) = long().next()?;
        Some(format!("a task of job {} takes long: {}", task.job(), advice(node)))
    }

    fn explain_downloads(&self) -> Option<String> {
        self.leases
            .iter()
            .find_map(|(node, lease)| Some(format!("{node} waits for {}", lease.delay()?)))
    }
}
