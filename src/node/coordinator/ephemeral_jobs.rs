//! Serves the clients of ephemeral jobs: records their new inputs, delivers their rows, and tracks
//! their leases.
//!
//! Each [`Exchange`] renews the job's lease. When that expires, nobody is left to take the rows, so
//! the job is cancelled.

use std::collections::{BTreeMap, BTreeSet};

use dlc_protocol::client::{LEASE_TTL, Refusal, Reply};
use dlc_protocol::failpoints;
use dlc_protocol::failpoints::Failpoint;
use dlc_protocol::scheduler::JobCommand;
use dlc_protocol::staging::Exchange;
use dlc_protocol::types::{JobId, ServerId, Time};

use super::Coordinator;
use crate::context::Context;

/// New inputs are logged once they are at least one in this many of the uncomputed ones. A busy job
/// thus needs few entries, and an idle one gets its inputs at once.
const INPUTS_PER_ENTRY_DIVISOR: u64 = 8;

struct Lease {
    expires: Time,
    /// The highest number of inputs that this coordinator has proposed.
    proposed_inputs: u64,
}

/// The lease of each ephemeral job.
#[derive(Default)]
pub(super) struct Leases(BTreeMap<JobId, Lease>);

impl Leases {
    /// Returns the lease of `job`, and grants one if this coordinator has not done so yet.
    fn get(&mut self, now: Time, job: JobId) -> &mut Lease {
        self.0.entry(job).or_insert(Lease { expires: now + LEASE_TTL, proposed_inputs: 0 })
    }

    pub(super) fn poll_timeout(&self) -> Option<Time> {
        self.0.values().map(|lease| lease.expires).min()
    }
}

impl Coordinator {
    /// Serves an exchange that the node `from` has forwarded. Rows are valid whoever leads, so the
    /// leadership is not confirmed first.
    pub(super) fn exchange(
        &mut self,
        ctx: &mut Context,
        from: &ServerId,
        Exchange { job: id, staged, cursor, .. }: Exchange,
    ) -> Result<Reply, Refusal> {
        let jobs = &ctx.state.jobs;
        let job = jobs.job(id).filter(|job| job.is_ephemeral()).ok_or(Refusal::UnknownJob(id))?;
        if job.holder().is_some_and(|holder| holder != from) {
            return Err(Refusal::InputsLost(id));
        }
        self.check_model_loadable(ctx, job)?;
        let delivery = self.scheduler.deliver(ctx.now, jobs, id, cursor);
        let delivery = delivery.ok_or(Refusal::UnknownJob(id))?;
        let lease = self.leases.get(ctx.now, id);
        lease.expires = ctx.now + LEASE_TTL;
        let known = lease.proposed_inputs.max(job.total);
        let new = u64::from(staged).saturating_sub(known);
        let uncomputed = self.scheduler.uncomputed(id) + (known - job.total);
        if new > 0 && new * INPUTS_PER_ENTRY_DIVISOR >= uncomputed {
            lease.proposed_inputs = staged.into();
            ctx.propose(
                None,
                JobCommand::AddInputs { job: id, holder: from.clone(), total: staged },
            );
        }
        Ok(Reply::Delivery(delivery))
    }

    /// Grants leases to new ephemeral jobs, and removes those that were released or cancelled.
    pub(super) fn follow_ephemeral_jobs(&mut self, ctx: &mut Context) {
        let jobs = &ctx.state.jobs;
        if self.followed_revision.replace(jobs.revision()) == Some(jobs.revision()) {
            return;
        }
        for job in jobs.unfinished().filter(|job| job.is_ephemeral() && !job.cancelled) {
            self.leases.get(ctx.now, job.id);
        }
        let over = jobs.unfinished().filter(|job| job.is_ephemeral() && job.cancelled);
        let over: BTreeSet<JobId> = over.map(|job| job.id).collect();
        for &job in over.difference(&self.ending) {
            let at = ctx.wall_now();
            ctx.propose(None, JobCommand::Completed { job, at, summary: None });
        }
        self.ending = over;
    }

    /// Cancels the ephemeral jobs whose leases have expired.
    pub(super) fn expire_leases(&mut self, ctx: &mut Context) {
        let now = ctx.now;
        self.leases.0.retain(|job, _| !ctx.state.jobs.is_over(*job));
        for (job, lease) in self.leases.0.iter_mut().filter(|(_, lease)| lease.expires <= now) {
            lease.expires = now + LEASE_TTL;
            if !failpoints::is_active(Failpoint::LeaseNeverExpires) {
                ctx.propose(None, JobCommand::Release(*job));
            }
        }
    }
}
