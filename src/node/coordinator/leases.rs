//! Leases of ephemeral jobs.
//!
//! The client renews its job's lease by polling for rows. When the lease expires, nobody is left to
//! read them, so the job is cancelled and its inputs are deleted.

use std::collections::BTreeMap;

use dlc_protocol::client::SILENCE_MAX;
use dlc_protocol::failpoints;
use dlc_protocol::failpoints::Bug;
use dlc_protocol::scheduler::JobCommand;
use dlc_protocol::types::{JobId, Time};

use super::Coordinator;
use crate::context::Context;

/// The lease expiry time of each ephemeral job.
#[derive(Default)]
pub(super) struct AttendedJobs(BTreeMap<JobId, Time>);

impl AttendedJobs {
    /// Renews the lease of `job`, if it has one.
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
    /// Grants leases to new ephemeral jobs, and cancels those whose leases have expired.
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
