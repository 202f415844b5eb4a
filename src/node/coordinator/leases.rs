//! Attended jobs: those whose clients wait for the rows.
//!
//! Decides: when such a client is gone. Then its job is cancelled, and its inputs with it. Nobody else
//! would read the rows.

use std::collections::BTreeMap;

use dlc_protocol::client::SILENCE_MAX;
use dlc_protocol::failpoints;
use dlc_protocol::failpoints::Bug;
use dlc_protocol::scheduler::JobCommand;
use dlc_protocol::types::{JobId, Time};

use super::Coordinator;
use crate::context::Context;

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
        let attended = ctx.state.jobs.unfinished().filter(|job| job.is_attended && !job.cancelled);
        let until = |job| (job, self.attended.0.get(&job).copied().unwrap_or(now + SILENCE_MAX));
        self.attended.0 = attended.map(|job| until(job.id)).collect();
        for (job, until) in self.attended.0.iter_mut().filter(|it| *it.1 <= now) {
            *until = now + SILENCE_MAX;
            if !failpoints::is(Bug::ClientAwaited) {
                ctx.propose(None, JobCommand::Finish(*job));
            }
        }
    }
}
