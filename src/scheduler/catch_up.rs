//! Brings the leader's volatile state of each job in line with the log.
//!
//! That state includes the *leases*, which say which node owns which inputs, and the loaded *pages*
//! of the dataset's listing. A *split* is a range of inputs that the log has added.

use std::collections::BTreeSet;

use dlc_protocol::source::address::is_in_bucket;
use dlc_protocol::source::selection::Format;
use dlc_protocol::types::JobId;

use crate::jobs::{Job, Jobs, Listing};
use crate::{ActiveJob, Scheduler, WorkerRecord};

impl Scheduler {
    /// Catches up with the changes that were applied to `jobs` since the last call.
    pub fn handle_applied(&mut self, jobs: &Jobs) {
        if self.revision != Some(jobs.revision()) {
            self.revision = Some(jobs.revision());
            self.refresh(jobs);
        }
    }

    /// Brings the volatile state of all jobs in line with the log and with the loaded pages of
    /// their listings.
    pub(crate) fn refresh(&mut self, jobs: &Jobs) {
        self.files.retain(|id, _| jobs.job(*id).is_some_and(|job| job.completed.is_none()));
        self.needs_visit = true;
        // A cancelled job loses its leases here, so it gets no further task or row.
        let active_jobs = || jobs.unfinished().filter(|job| !job.cancelled);
        let unfinished: BTreeSet<JobId> = active_jobs().map(|job| job.id).collect();
        let count_before = self.jobs.len();
        self.jobs.retain(|id, _| unfinished.contains(id));
        if self.jobs.len() < count_before {
            self.competition_stale = true;
            for node in self.nodes.values_mut() {
                node.failed_reads.retain(|job, _| unfinished.contains(job));
                node.has_read.retain(|job| unfinished.contains(job));
            }
        }
        active_jobs().for_each(|job| self.refresh_job(job));
        self.wake();
    }

    fn refresh_job(&mut self, job: &Job) {
        let active = self.jobs.entry(job.id).or_insert_with(|| ActiveJob::new(job, self.term));
        let pages = &mut self.files.entry(job.id).or_default().pages;
        let known_inputs = active.leases.total;
        active.handle_applied(job);
        for (name, node) in &self.nodes {
            // A node may report the task of an earlier leader before this leader knows its inputs.
            if let Some(task) = &node.task
                && task.id.term < self.term
                && task.job == job.id
                && !task.late
            {
                active.leases.start(name, &task.inputs);
            }
        }
        active.handle_new_splits(job, known_inputs, pages, &self.nodes);

        pages.cluster_capacity = self.nodes.values().map(WorkerRecord::task_size_max).sum();
        pages.drop_closed(job);
        pages.move_window(job, &active.in_shards);
        active.described = pages.open_inputs(job);
        active.has_urls = pages.has_urls;
        active.settle_listed_inputs(job, pages);
        self.competition_stale |= active.sync_fairness();
    }
}

impl ActiveJob {
    fn handle_applied(&mut self, job: &Job) {
        self.paused = job.paused;
        self.is_ahead_of_writer = job.is_ahead_of_writer();
        self.row_count = job.row_count;
        // Recompute this, because a directory's format is known only once its first page is listed.
        self.may_be_remote = job.inputs.listing().is_some_and(|Listing { source, .. }| {
            is_in_bucket(&source.root) || source.selection.format() != Format::Images
        });
        if self.leases.drop_count != job.drop_count || self.fairness.weight != job.spec.weight {
            // The job has lost rows or has a new weight. It enters fair sharing anew, so that it
            // does not carry over its old lead or lag. Otherwise it would take all nodes until it
            // had made up for minutes of lost rows.
            self.fairness.weight = job.spec.weight;
            self.runnable = false;
            self.competing = false;
        }
        self.leases.handle_applied(job);
        self.settled.forget_stored(job);
        self.retries.forget(&job.done);
        self.duplicated.subtract(&job.done);
    }
}
