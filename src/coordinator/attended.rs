//! Attended jobs: those whose clients wait for the rows.
//!
//! Decides: when such a client is gone. Then its job is cancelled, and its inputs with it. Nobody else
//! would read the rows.

use std::collections::BTreeMap;

use super::Coordinator;
use crate::node::context::Context;
use crate::planted::{self, Bug};
use crate::types::{JobId, Time};
use crate::wire::client::SILENCE_MAX;
use crate::wire::peer::Change;
use crate::wire::schedule::{JobCommand, JobControl};

/// For each attended job, when it is cancelled unless its client asks again.
#[derive(Default)]
pub(super) struct AttendedJobs(BTreeMap<JobId, Time>);

impl AttendedJobs {
    /// A client has asked for rows of `job`.
    pub(super) fn handle_question(&mut self, now: Time, job: JobId) {
        if let Some(until) = self.0.get_mut(&job) {
            *until = now + SILENCE_MAX;
        }
    }

    pub(super) fn poll_timeout(&self) -> Option<Time> {
        self.0.values().min().copied()
    }
}

impl Coordinator {
    /// Cancels the attended jobs whose clients are gone.
    pub(super) fn cancel_unattended(&mut self, ctx: &mut Context) {
        let now = ctx.now;
        let jobs = ctx.state.jobs.unfinished();
        let attended = jobs.filter(|job| job.is_attended && !job.cancelled);
        let known = std::mem::take(&mut self.attended.0);
        let mut late = Vec::new();
        for job in attended.map(|job| job.id) {
            let until = known.get(&job).copied().unwrap_or(now + SILENCE_MAX);
            let is_late = until <= now;
            if is_late && !planted::is(Bug::ClientAwaited) {
                late.push(job);
            }
            // The proposal may be lost.
            let until = if is_late { now + SILENCE_MAX } else { until };
            self.attended.0.insert(job, until);
        }
        for job in late {
            let control = JobControl::Cancel;
            ctx.propose(None, Change::Job(JobCommand::Control { job, control }));
        }
    }
}
