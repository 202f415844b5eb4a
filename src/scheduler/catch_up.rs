//! Brings the leader's volatile state of each job in line with the log.

use std::collections::BTreeSet;

use dlc_protocol::types::JobId;

use crate::jobs::{Job, Jobs};
use crate::sealing::JobFiles;
use crate::{ActiveJob, Scheduler, WorkerRecord};

impl Scheduler {
    /// Catches up with the changes that were applied to `jobs` since the last call.
    pub fn handle_applied(&mut self, jobs: &Jobs) {
        if self.revision != Some(jobs.revision()) {
            self.revision = Some(jobs.revision());
            self.refresh(jobs);
        }
    }

    /// Brings the volatile state of all jobs in line with the log and with the loaded pages.
    pub(crate) fn refresh(&mut self, jobs: &Jobs) {
        self.files.retain(|id, _| jobs.job(*id).is_some_and(|job| job.completed.is_none()));
        self.files_stale = true;
        // A cancelled job loses its backlog here, so it gets no further task or row.
        let active_jobs = || jobs.unfinished().filter(|job| !job.cancelled && !job.is_outdated());
        let unfinished: BTreeSet<JobId> = active_jobs().map(|job| job.id).collect();
        let count_before = self.jobs.len();
        for (id, ended) in self.jobs.extract_if(.., |id, _| !unfinished.contains(id)) {
            self.outputs.extend(ended.downloads.cancel(id, self.term));
        }
        if self.jobs.len() < count_before {
            self.competition_stale = true;
            for node in self.nodes.values_mut() {
                node.misses.retain(|job, _| unfinished.contains(job));
                node.has_read.retain(|job| unfinished.contains(job));
            }
        }
        active_jobs().for_each(|job| self.refresh_job(job));
        self.wake();
    }

    fn refresh_job(&mut self, job: &Job) {
        let pages = &mut self.files.entry(job.id).or_default().pages;
        pages.cluster_capacity = self.nodes.values().map(WorkerRecord::task_size_max).sum();
        pages.drop_closed(job);
        let open_end = pages.open_end(job);
        // A worker may report a task before a new leader knows its job, or its inputs.
        let known = self.jobs.get(&job.id).map_or(0, |active| active.backlog.open_end());
        let mut running: Vec<u32> = Vec::new();
        if known < open_end {
            let inputs = self.tasks_on_time(job.id).flat_map(|task| &task.inputs);
            running.extend(inputs.filter(|input| **input >= known));
        }
        let active = self.jobs.entry(job.id).or_insert_with(|| ActiveJob::new(job));
        active.paused = job.paused;
        active.is_ahead_of_writer = job.is_ahead_of_writer();
        let has_dropped_rows = active.drop_count != job.drop_count;
        if has_dropped_rows {
            active.drop_count = job.drop_count;
            active.backlog.handle_dropped(job);
        }
        if has_dropped_rows || active.fairness.weight != job.spec.weight {
            // Re-admit the job, so that it does not carry over its old lead or lag. Otherwise it
            // would take all nodes until it had made up for minutes of lost rows.
            active.fairness.weight = job.spec.weight;
            active.runnable = false;
            active.competing = false;
        }
        let new_rows = job.row_count.saturating_sub(active.row_count);
        // This precedes the refill of the window, which would offer the new inputs to all nodes.
        let JobFiles { holdings, pages, .. } = &self.files[&job.id];
        holdings.hand_over(job, known..open_end, &mut active.backlog);
        for (input, url) in pages.urls(known..open_end).filter(|(input, _)| !job.has_row(*input)) {
            active.backlog.add_url(input);
            active.downloads.add(input, url.clone());
        }
        active.backlog.handle_applied(job, new_rows, open_end);
        active.backlog.start(job, &running);
        active.row_count = job.row_count;
        self.competition_stale |= active.sync_share();
        self.reopen_lost_inputs(job, open_end);
    }

    /// Offers the inputs whose rows were dropped, as far as their pages are open again.
    fn reopen_lost_inputs(&mut self, job: &Job, open_end: u32) {
        let active = self.jobs.get_mut(&job.id).expect("the job is active");
        let reopened = active.backlog.reopen_lost(open_end);
        if reopened.is_empty() {
            return;
        }
        active.downloads.forget(&reopened);
        let urls = self.files[&job.id].pages.urls(0..open_end);
        for (input, url) in urls.filter(|(input, _)| reopened.contains(input)) {
            active.backlog.add_url(input);
            active.downloads.add(input, url.clone());
        }
        // A speculative task may still have such an input.
        let running = self.tasks_on_time(job.id).flat_map(|task| task.inputs.iter().copied());
        let running = Vec::from_iter(running.filter(|input| reopened.contains(input)));
        let active = self.jobs.get_mut(&job.id).expect("the job is active");
        active.backlog.start(job, &running);
        active.sync_share();
        self.competition_stale = true;
    }
}
