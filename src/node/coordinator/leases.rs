//! Leases of ephemeral jobs.
//!
//! The client renews its job's lease by polling for rows. When the lease expires, nobody is left to
//! read them, so the job is cancelled and its inputs are deleted.

use std::collections::BTreeMap;

use dlc_protocol::client::LEASE_TTL;
use dlc_protocol::failpoints;
use dlc_protocol::failpoints::Failpoint;
use dlc_protocol::scheduler::JobCommand;
use dlc_protocol::types::{JobId, Time};

use super::Coordinator;
use crate::context::Context;

/// The lease expiry time of each ephemeral job.
#[derive(Default)]
pub(super) struct Leases(BTreeMap<JobId, Time>);

impl Leases {
    /// Renews the lease of `job`, if it has one.
    pub(super) fn renew(&mut self, now: Time, job: JobId) {
        if let Some(expiry) = self.0.get_mut(&job) {
            *expiry = now + LEASE_TTL;
        }
    }

    pub(super) fn poll_timeout(&self) -> Option<Time> {
        self.0.values().min().copied()
    }
}

impl Coordinator {
    /// Grants leases to new ephemeral jobs, and cancels those whose leases have expired.
    pub(super) fn expire_leases(&mut self, ctx: &mut Context) {
        let now = ctx.now;
        let ephemeral =
            ctx.state.jobs.unfinished().filter(|job| job.is_ephemeral && !job.cancelled);
        let expiry = |job| (job, self.leases.0.get(&job).copied().unwrap_or(now + LEASE_TTL));
        self.leases.0 = ephemeral.map(|job| expiry(job.id)).collect();
        for (job, expiry) in self.leases.0.iter_mut().filter(|it| *it.1 <= now) {
            *expiry = now + LEASE_TTL;
            if !failpoints::is_active(Failpoint::LeaseNeverExpires) {
                ctx.propose(None, JobCommand::Release(*job));
            }
        }
    }
}
