//! Answers the questions of clients about jobs and nodes. Nothing here changes the scheduler.

use std::time::Duration;

use dlc_messages::client::{JobInfo, JobStats, ModelDevice, Straggler};
use dlc_types::failure::LoadFailure;
use dlc_types::model::ModelKey;
use dlc_types::row::Row;
use dlc_types::{JobId, NodeId, Time};

use super::Scheduler;
use super::job::automatic_batch;
use super::nodes::WorkerRecord;
use super::output;
use crate::state::Job;

impl Scheduler {
    /// Returns whether a task of `job` was assigned, or found running, in this term.
    pub fn has_started(&self, job: JobId) -> bool {
        self.jobs.get_running(job).is_some_and(|active| active.speeds().has_started())
    }

    /// Returns the `job_info` row of `job`. `uptime` is the value of
    /// [`Jobs::uptime`](crate::state::Jobs::uptime) at `now`.
    pub fn info(&self, job: &Job, now: Time, uptime: Duration) -> JobInfo {
        let explain_wait =
            || self.jobs.get_running(job.id)?.explain_wait(now, uptime, job, &self.nodes);
        let listers = job.inputs.listing().map(|listing| &listing.listers);
        JobInfo {
            job: job.id,
            model: job.model.name.clone(),
            digest: job.model.digest,
            may_be_trained: job.model.origin.may_be_trained(),
            precision: job.spec.model.precision,
            status: job.status(self.has_started(job.id)),
            submitted: job.submitted,
            ended: job.ended_at(),
            batch: job.spec.batch_size.unwrap_or_else(|| automatic_batch(job, &self.nodes)),
            weight: job.spec.weight,
            dataset: job.spec.dataset.clone(),
            column: job
                .inputs
                .listing()
                .and_then(|listing| listing.source.selection.column.clone()),
            output: job.spec.output.clone(),
            is_listing: job.is_listing(),
            listers: listers.into_iter().flatten().cloned().collect(),
            skipped: job.skipped().total(),
            problem: job.failure().map(String::from).or_else(explain_wait),
            accuracy: (job.accuracy.labelled > 0).then(|| job.accuracy.clone()),
            warnings: job.statistics.warnings().clone(),
            parts: job.spec.parts().cloned().zip(job.parts_progress()),
        }
    }

    /// Returns the `job_stats` row of `job`. `uptime` is as for [`Scheduler::info`].
    pub fn stats(&self, job: &Job, now: Time, uptime: Duration) -> JobStats {
        let active = self.jobs.get_running(job.id);
        let assigned = active.map(|active| active.speeds().assigned_recently(now));
        let mut stats = job.stats(uptime, assigned.unwrap_or_default());
        // The log remembers a node for 10 s after its last task, even if it has died since.
        stats.assigned_nodes.retain(|node| self.nodes.contains(node));
        stats.served = active.map_or(stats.count, |active| active.leases().served());
        stats
    }

    /// Says which load of a model holds `job` up, if any. Every job begins with such a wait, so
    /// only `job_stats` shows it, and a client that waits for the job stays silent.
    pub fn explain_loading(&self, job: &Job, now: Time) -> Option<String> {
        self.jobs.get_running(job.id)?.explain_loading(now, job, &self.nodes)
    }

    /// Returns whether `job` has given up waiting for a file of its model.
    pub fn has_lost_model(&self, now: Time, job: &Job) -> bool {
        self.jobs.get(job.id).is_some_and(|active| active.output().has_lost_model(now, job))
    }

    /// Returns the next logged rows from input `from` on, as many of one page as fit into a reply.
    /// Returns `None` while that page, which has their names, is not loaded.
    pub fn unsealed_rows(&self, job: &Job, from: u32) -> Option<Vec<Row>> {
        let Some(first) = job.first_logged_row(from) else { return Some(Vec::new()) };
        output::rows_for_reply(job, self.jobs.get(job.id)?.discovery().pages(), first)
    }

    /// Returns whether some rows of `job` are being computed, are held, or wait for the writer. See
    /// [`JobSummary::has_unstored_rows`](dlc_messages::client::JobSummary::has_unstored_rows).
    pub fn has_unstored_rows(&self, job: &Job) -> bool {
        if job.logs_rows() {
            return false;
        }
        let is_computing = self.jobs.get_running(job.id).is_some_and(|active| {
            !active.leases().finished().is_empty()
                || self.nodes.records().any(|node| node.timely_task(job.id).is_some())
                || self.nodes.iter().any(|(name, _)| active.has_calls_on(name))
        });
        let awaits_writer = job.writing.is_some() && !job.parts.is_empty();
        is_computing || !job.held.is_empty() || awaits_writer
    }

    /// Returns the nodes that are stalled or slow on a job, each with the reason.
    pub fn late_nodes(&self, now: Time) -> Vec<Straggler> {
        let mut stragglers = Vec::new();
        for (name, node) in self.nodes.iter() {
            let seconds = node.task().map_or(0, |task| task.age(now).as_secs());
            let reason = if node.is_late() {
                Some(format!(
                    "has made no progress for {seconds} s, so its task was reassigned. Restart it \
                     if this persists"
                ))
            } else {
                self.jobs.unpaused().find_map(|active| active.diagnose(name, node))
            };
            if let Some(reason) = reason {
                stragglers.push(Straggler { name: name.clone(), seconds, reason });
            }
        }
        stragglers
    }

    /// Returns the nodes whose sandbox is off.
    pub fn unconfined_nodes(&self) -> Vec<NodeId> {
        let unconfined = self.nodes.statuses().filter(|(_, status)| status.is_unconfined);
        unconfined.map(|(node, _)| node.clone()).collect()
    }

    /// Returns the models that each node has loaded, with the device that runs each model.
    pub fn devices(&self) -> Vec<ModelDevice> {
        let mut devices = Vec::new();
        for (node, status) in self.nodes.statuses() {
            devices.extend(status.models.iter().map(|(model, placement)| ModelDevice {
                node: node.clone(),
                model: model.name.clone(),
                device: placement.device.clone(),
            }));
        }
        // A node may have loaded a model at both precisions.
        devices.dedup();
        devices
    }

    /// Returns the nodes that failed to load `model`, each with the reason.
    pub fn load_failures(&self, model: &ModelKey) -> Vec<(&NodeId, &LoadFailure)> {
        self.nodes.load_failures(model).collect()
    }

    /// Returns whether a member has a share that `is_wanted`, or `None` if a member that has not
    /// reported to this new leader yet may have one.
    pub fn has_share(&self, now: Time, is_wanted: impl Fn(&str) -> bool) -> Option<bool> {
        let is_shared =
            self.nodes.records().flat_map(WorkerRecord::shares).any(|share| is_wanted(share));
        if !is_shared && !self.nodes.knows_all_shares(now) {
            return None;
        }
        Some(is_shared)
    }

    /// Returns the members that may write to `root`. Returns `None` if no such member is known, but
    /// some members have yet to report to this new leader.
    pub fn writers_of<'a>(&'a self, now: Time, root: &'a str) -> Option<Vec<&'a NodeId>> {
        let writers = Vec::from_iter(self.nodes.writable(root).map(|(name, _)| name));
        if writers.is_empty() && !self.nodes.knows_all_shares(now) {
            return None;
        }
        Some(writers)
    }
}
