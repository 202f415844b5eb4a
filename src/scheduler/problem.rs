//! Explains why a job waits. A job that makes no progress must name the cause (guarantee P19).
//!
//! Lack of progress alone decides whether a job has a problem, so an unforeseen cause is reported
//! too. The known causes only make the message more specific.

use std::time::Duration;

use dlc_protocol::source::listing::Access;
use dlc_protocol::types::{NodeId, Time};

use crate::jobs::Job;
use crate::listing::describe_nodes;
use crate::load_waits::LOAD_WAIT_MAX;
use crate::{ActiveJob, Scheduler};

/// A job without progress for this long is stalled. That is longer than a normal round of retries.
const STALL_TIME: Duration = Duration::from_secs(20);
/// A task that has run for this long is reported as the cause of a stalled job.
const LONG_TASK: Duration = Duration::from_secs(10);

impl Scheduler {
    /// Says why `job` waits, or returns `None` if there is nothing to report. Failing runners and
    /// an unusable dataset or output directory are reported at once, and other causes only after
    /// `STALL_TIME` without progress. `uptime` is the value of
    /// [`Jobs::uptime`](crate::jobs::Jobs::uptime) at `now`.
    pub(crate) fn explain_wait(&self, job: &Job, now: Time, uptime: Duration) -> Option<String> {
        let active = self.jobs.get(&job.id)?;
        if let Some(outage) =
            self.explain_writer_fault(job).or_else(|| self.explain_outage(job, active))
        {
            return Some(outage);
        }
        if let Some(cause) = self.explain_failing_runners(active) {
            return Some(cause);
        }
        if job.paused || job.idle_time(uptime) < STALL_TIME {
            return None;
        }
        if active.leases.by_node.values().any(|lease| !lease.unfinished.is_empty())
            && active.last_unfinished.is_some_and(|at| now.since(at) < STALL_TIME)
        {
            return Some(self.describe_regions(active));
        }
        let files = self.files.get(&job.id);
        let storage_fault = files.and_then(|files| files.explain(job));
        // Causes come before their symptoms: a lost file also keeps the model from loading.
        let cause = storage_fault
            .or_else(|| self.explain_slow_writer(job))
            .or_else(|| self.explain_model(job, active))
            .or_else(|| self.explain_tasks(active, now))
            .or_else(|| explain_downloads(active))
            .or_else(|| active.shard_reads.explain(job))
            .or_else(|| files?.lister.explain(job, &self.nodes))
            .unwrap_or_else(|| {
                "no node takes its inputs, or SDFS is slow to store its rows: see `status`".into()
            });
        Some(format!("no progress for over {} s: {cause}", STALL_TIME.as_secs()))
    }

    /// Says which load of a model holds `job` up, if any. Every job begins with such a wait, so
    /// only `job_stats` shows it, and a client that waits for the job stays silent.
    pub fn explain_loading(&self, job: &Job, now: Time) -> Option<String> {
        let active = self.jobs.get(&job.id).filter(|_| !job.paused && !job.is_final())?;
        if let Some(cause) = self.explain_model(job, active) {
            return Some(cause);
        }
        let mut waits = self.nodes.iter().filter_map(|(name, node)| {
            let (model, _) = node.load_waits.longest(now)?;
            Some((name, &model.name))
        });
        let Some((node, model)) = waits.next() else { return self.explain_overdue_load(active) };
        let nodes = match waits.filter(|(_, other)| *other == model).count() {
            0 => format!("{node} is"),
            others => format!("{} nodes are", others + 1),
        };
        Some(format!(
            "{nodes} loading model `{model}`. To keep the rates equal, a node that loads a model \
             takes no task for up to {} s. Nodes that have all models go on",
            LOAD_WAIT_MAX.as_secs()
        ))
    }

    /// Names a node that works without the job's model, so that the job can fall behind other jobs.
    fn explain_overdue_load(&self, active: &ActiveJob) -> Option<String> {
        let model = &active.model;
        let (node, status) =
            self.statuses().find(|(_, status)| status.overdue_models.contains(model))?;
        Some(match status.failed_models.get(model) {
            Some(failure) => {
                format!("it runs on the other nodes, but {node} {}", failure.describe(&model.name))
            }
            None => {
                format!(
                    "it runs on the other nodes, but {node} is still loading model `{}`",
                    model.name
                )
            }
        })
    }

    /// Returns a message that says how many tiles or boxes are left in the job's unfinished images.
    fn describe_regions(&self, active: &ActiveJob) -> String {
        let stats = self.nodes.keys().filter_map(|node| active.node_stats.get(node));
        let left: u64 = stats.map(|stats| u64::from(stats.regions_left)).sum();
        // `wait` prints each change, so the number has one significant digit.
        let rounded = left.next_multiple_of(10_u64.pow(left.max(1).ilog10()));
        format!("large images are being computed, with up to {rounded} tiles or boxes left")
    }

    /// Explains why no node can read the source of `job`, if that is the case.
    fn explain_outage(&self, job: &Job, active: &ActiveJob) -> Option<String> {
        if job.is_final() {
            return None;
        }
        for node in self.nodes.values() {
            // A node that has not checked the directory yet counts as having access, or every job
            // would begin with an outage.
            if node.may_have_access(active) && node.cut_off(job.id).is_none() {
                return None;
            }
        }
        Some(describe_nodes(job, &self.nodes))
    }

    fn explain_model(&self, job: &Job, active: &ActiveJob) -> Option<String> {
        // The model is of no use on a node that may not read the job's directory (`--share`).
        let is_loaded = self.nodes.values().any(|node| {
            node.has_loaded(&active.model) && node.access(job.id) != Some(&Access::NotShared)
        });
        if job.is_final() || is_loaded {
            return None;
        }
        let model = &job.model.name;
        Some(match self.load_failures(&job.spec.model).first() {
            Some((node, failure)) => {
                format!("{node} {}", failure.describe(model))
            }
            None => format!("the nodes are still loading model `{model}`"),
        })
    }

    fn explain_tasks(&self, active: &ActiveJob, now: Time) -> Option<String> {
        let long = || self.tasks().filter(|(_, task)| now.since(task.dispatched) >= LONG_TASK);
        let advice = |node: &NodeId| format!("check the load, the memory and the mounts of {node}");
        if let Some((node, _)) = long().find(|(_, task)| task.job == active.id) {
            return Some(format!("a task takes long: {}", advice(node)));
        }
        if let Some(failure) = &active.last_read_failure
            && !active.retries.is_empty()
        {
            return Some(format!("some inputs cannot be read, and are tried again: {failure}"));
        }
        // Another job's task is a cause only if this job has inputs that wait for a node.
        if !active.has_work() {
            return None;
        }
        let (node, task) = long().next()?;
        Some(format!("a task of job {} takes long: {}", task.job, advice(node)))
    }
}

fn explain_downloads(active: &ActiveJob) -> Option<String> {
    let mut leases = active.leases.by_node.iter();
    leases.find_map(|(node, lease)| Some(format!("{node} waits for {}", lease.delay.as_ref()?)))
}
