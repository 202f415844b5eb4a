//! The leader's periodic work: a *visit* is one pass over the unfinished jobs, which plans all
//! their work except the assignment of tasks.
//!
//! The steps replace lost files, load pages of the dataset's listing, store rows, supervise the
//! node that writes the output table, list further inputs, and lease inputs to the nodes.
//!
//! Each step starts only the work that its job needs and that is not under way yet, so an extra
//! visit is harmless. An event requests a visit through the agenda. A step that waits for a
//! deadline schedules the next visit with the [`Timer`].

use dlc_protocol::types::Time;

use crate::state::Jobs;
use crate::timer::Timer;
use crate::{Holders, Scheduler, SchedulerOutput};

impl Scheduler {
    /// Queues the outputs that are due for all jobs, and sets the timer.
    pub(super) fn visit_jobs(&mut self, now: Time, jobs: &Jobs, holders: Holders) {
        let mut timer = Timer::default();
        for job in jobs.unfinished() {
            let active = self.jobs.get_mut(&job.id);
            let files = self.files.entry(job.id).or_default();
            let leasable = active.as_ref().map_or(0, |active| active.leasable().count());
            let needed_page = files.pages.next_to_load(job, leasable);
            let remedies = files.losses.plan(now, job, needed_page, holders, &mut timer);
            self.outputs.extend(remedies.into_iter().map(SchedulerOutput::Log));
            self.outputs.extend(files.plan_load(now, job, needed_page, &mut timer));
            self.outputs.extend(files.plan_store(now, job, active, &mut timer));
            self.supervise_writer(now, job, jobs, &mut timer);
            self.plan_part_orders(now, job, jobs.uptime, &mut timer);
            self.plan_listing(now, job, &mut timer);
            self.plan_leases(now, job, holders, &mut timer);
            self.plan_runner_deadline(now, job.id, &mut timer);
        }
        self.plan_drains(jobs);
        self.visit_timer = timer;
    }
}
