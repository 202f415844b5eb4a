//! Keeps the jobs' rates and the failures of the last five minutes, for the dashboard's chart.
//!
//! Each node samples its own copy of the replicated state. So the history costs no messages, and
//! survives the coordinator. It is not stored, and begins anew when the node starts.

use std::collections::VecDeque;
use std::time::Duration;

use dlc_messages::client::JobStatus;
use dlc_messages::metrics::rate_chart::{Mark, MarkKind, RateChart, RateSample};
use dlc_scheduler::state::Jobs;
use dlc_types::{JobId, NodeId, Time, View};

const WINDOW: Duration = Duration::from_secs(300);
const SAMPLE_PERIOD: Duration = Duration::from_secs(1);
/// Only this many running jobs are sampled, the oldest first. More lines could not be told apart.
const JOBS_MAX: usize = 16;
/// Maximum number of marks. The oldest marks are dropped first.
const MARKS_MAX: usize = 200;

/// The samples and the marks of a [`RateChart`], each oldest first.
#[derive(Default)]
pub(crate) struct RateHistory {
    samples: VecDeque<(Time, JobId, RateSample)>,
    marks: VecDeque<(Time, MarkKind, NodeId)>,
    next_sample: Time,
    /// The last node that was known as the coordinator.
    coordinator: Option<NodeId>,
}

impl RateHistory {
    /// Samples the rates of the running jobs, if that is due. The history needs no timer, because a
    /// node that knows a coordinator wakes twice a second to report.
    pub(crate) fn sample(&mut self, now: Time, jobs: &Jobs, uptime: Duration) {
        if now < self.next_sample {
            return;
        }
        self.next_sample = now + SAMPLE_PERIOD;
        let running = jobs.unfinished().filter(|job| job.status(false) == JobStatus::InProgress);
        for job in running.take(JOBS_MAX) {
            let rate = job.recent_rate(uptime);
            let sample = RateSample { age_ms: 0, rate, weight: job.spec.weight };
            self.samples.push_back((now, job.id, sample));
        }
        while self.samples.pop_front_if(|(at, ..)| now.since(*at) > WINDOW).is_some() {}
        while self.marks.pop_front_if(|(at, ..)| now.since(*at) > WINDOW).is_some() {}
    }

    /// Marks the members of the `earlier` view that have failed or stopped in the new `view`.
    pub(crate) fn handle_view(&mut self, now: Time, earlier: &View, view: &View) {
        for node in view.failed.iter().filter(|node| earlier.members.contains_key(*node)) {
            let kind = if view.stopped.contains(node) { MarkKind::Stop } else { MarkKind::Failure };
            self.mark(now, kind, node);
        }
    }

    /// Records that `node` is the coordinator, and marks that if it replaces another node.
    pub(crate) fn handle_coordinator(&mut self, now: Time, node: &NodeId) {
        let earlier = self.coordinator.replace(node.clone());
        if earlier.is_some_and(|earlier| earlier != *node) {
            self.mark(now, MarkKind::Takeover, node);
        }
    }

    fn mark(&mut self, now: Time, kind: MarkKind, node: &NodeId) {
        if self.marks.len() == MARKS_MAX {
            self.marks.pop_front();
        }
        self.marks.push_back((now, kind, node.clone()));
    }

    /// Returns the history as it looks at `now`.
    pub(crate) fn chart(&self, now: Time) -> RateChart {
        let age_ms = |at: Time| now.since(at).as_millis() as u64;
        let mut chart = RateChart::default();
        for &(at, job, sample) in &self.samples {
            chart.jobs.entry(job).or_default().push(RateSample { age_ms: age_ms(at), ..sample });
        }
        for (at, kind, node) in &self.marks {
            chart.marks.push(Mark { age_ms: age_ms(*at), kind: *kind, node: node.clone() });
        }
        chart
    }
}

#[cfg(test)]
mod tests {
    use test_fixtures::node;

    use super::*;

    #[test]
    fn only_a_change_of_the_coordinator_is_marked_and_only_for_five_minutes() {
        let mut history = RateHistory::default();
        for name in ["a", "a", "b", "b"] {
            history.handle_coordinator(Time(0), &node(name));
        }
        let mut marks_after = |time: Duration| {
            history.sample(Time(0) + time, &Jobs::default(), time);
            history.chart(Time(0) + time).marks
        };
        let takeover = Mark { age_ms: 300_000, kind: MarkKind::Takeover, node: node("b") };
        assert_eq!(marks_after(WINDOW), [takeover]);
        assert_eq!(marks_after(WINDOW + SAMPLE_PERIOD), []);
    }

    #[test]
    fn only_the_newest_marks_are_kept() {
        let mut history = RateHistory::default();
        for number in 0..=MARKS_MAX as u64 {
            history.mark(Time(number), MarkKind::Failure, &test_fixtures::node("n0"));
        }
        assert_eq!(history.marks.len(), MARKS_MAX);
        assert_eq!(history.marks[0].0, Time(1));
    }
}
