//! Finds the job that holds another job back.
//!
//! Jobs get query rates in proportion to their weights. So a job with a cheap model gets little of
//! the nodes' time beside a job with an expensive model, and runs far below its own speed. Its
//! stages cannot show that, because they cover only its own tasks.

use std::ops::Range;
use std::time::Duration;

use dlc_types::JobId;

use super::{ASSIGNED_WINDOW, Job, Jobs};

/// Another job holds a job back if it gets at least this multiple of that job's time on the nodes.
const TIME_RATIO_MIN: f64 = 2.0;
/// Two running jobs whose weighted rates differ by more than this factor are not limited by
/// fairness. One of them has another limit, such as its source, or they run on different nodes.
const RATE_RATIO_MAX: f64 = 2.0;

impl Jobs {
    /// Returns the job whose rate limits `job` now, or did so for most of its run if it has ended.
    /// `uptime` is the value of [`Jobs::uptime`] at this moment.
    pub fn held_back_by(&self, job: &Job, uptime: Duration) -> Option<JobId> {
        let own_cost = job.weighted_cost(job.statistics.stages().total.total())?;
        let mut costliest = None;
        let mut cost_min = TIME_RATIO_MIN * own_cost;
        for other in self.jobs().filter(|other| job.keeps_pace_with(other, uptime)) {
            // A job that waits for its source leaves the nodes to others, so only computing counts.
            let cost = other.weighted_cost(other.statistics.stages().total.busy());
            if let Some(cost) = cost.filter(|cost| *cost >= cost_min) {
                costliest = Some(other.id);
                cost_min = cost;
            }
        }
        costliest
    }
}

impl Job {
    /// Returns the seconds that a node spends on this job while a job of weight 1 gets one query,
    /// if all its queries have taken this `time`.
    fn weighted_cost(&self, time: Duration) -> Option<f64> {
        // A job that calls an endpoint takes no part in fair sharing.
        if self.spec.output.calls_endpoint() {
            return None;
        }
        let seconds = time.as_secs_f64();
        let weight = f64::from(self.spec.weight);
        (self.row_count > 0 && seconds > 0.0).then(|| weight * seconds / self.row_count as f64)
    }

    /// Returns whether this job runs beside `other`, at about the rate that fairness gives it.
    fn keeps_pace_with(&self, other: &Job, uptime: Duration) -> bool {
        if self.is_done_computing() {
            let [own, theirs] = [self.period(), other.period()];
            let overlap = own.end.min(theirs.end).saturating_sub(own.start.max(theirs.start));
            return 2 * overlap > own.end - own.start
                // The job may have become much faster after the end of the other job.
                && other.is_not_far_ahead_of(self, Job::mean_rate)
                && self.has_left_nodes_mostly_to_others();
        }
        let is_computing = |job: &Job| {
            !job.is_paused()
                && !job.is_done_computing()
                && uptime < job.last_row_uptime + ASSIGNED_WINDOW
        };
        let rate = |job: &Job| job.recent_rate(uptime);
        is_computing(self)
            && is_computing(other)
            && other.is_not_far_ahead_of(self, rate)
            && self.is_not_far_ahead_of(other, rate)
    }

    fn is_not_far_ahead_of(&self, other: &Job, rate: impl Fn(&Job) -> f64) -> bool {
        let weighted = |job: &Job| rate(job) / f64::from(job.spec.weight);
        weighted(self) <= RATE_RATIO_MAX * weighted(other)
    }

    /// The periods of two jobs also overlap if one was paused, and the other had the nodes alone.
    fn has_left_nodes_mostly_to_others(&self) -> bool {
        let Range { start, end } = self.period();
        2 * self.statistics.stages().total.total()
            < (end - start) * self.statistics.stages().nodes.len() as u32
    }

    /// Returns the cluster's uptimes from the job's submission to its newest row.
    fn period(&self) -> Range<Duration> {
        self.submitted_uptime..self.last_row_uptime.max(self.submitted_uptime)
    }

    fn mean_rate(&self) -> f64 {
        let Range { start, end } = self.period();
        self.row_count as f64 / (end - start).as_secs_f64()
    }
}
