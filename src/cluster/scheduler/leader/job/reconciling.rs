//! Does everything for a job except assigning its tasks.
//!
//! Each step starts only the work that the job needs and that is not under way yet, so an extra
//! reconciliation is harmless. A step that waits for a time sets the timer of the
//! [`Outbox`](crate::leader::outbox::Outbox).

use std::time::Duration;

use dlc_messages::scheduler::JobCommand;
use dlc_types::{InputSet, NodeId, Time};

use super::ActiveJob;
use crate::leader::blame::RETRY_INTERVAL;
use crate::leader::context::Context;
use crate::leader::failing_runners;
use crate::leader::fairness::FairShare;
use crate::leader::input_kind::InputKind;
use crate::leader::leases::Stealing;
use crate::leader::nodes::{Nodes, WorkerRecord};
use crate::leader::readers::Readers;

/// A node keeps its lease for this long while it reloads its model.
const RELOADING_TIME_MAX: Duration = Duration::from_secs(5);
/// A node keeps its lease for this long while it waits for its rows to be written.
const WRITING_TIME_MAX: Duration = Duration::from_secs(30);

impl ActiveJob {
    /// Queues the outputs that are due. `behind` is the share of the job that is furthest behind.
    pub(crate) fn reconcile(&mut self, ctx: &mut Context, behind: Option<&FairShare>) {
        if !ctx.job.is_aborted()
            && !ctx.job.may_end()
            && let Some(reason) = ctx.job.obstacle()
        {
            ctx.outbox.log(JobCommand::Fail { job: self.id(), reason });
            // The proposal may be lost, so it is repeated until the log has it.
            return ctx.outbox.wake_at(ctx.now + RETRY_INTERVAL);
        }
        let needed_page = self.discovery.needed_page(ctx, self.grants().leasable().count());
        self.output.plan_losses(ctx, needed_page);
        self.discovery.plan_load(ctx, needed_page);
        self.output.plan(ctx, self.discovery.pages(), &self.leases);
        self.discovery.plan_listing(ctx, &self.source);
        if self.is_aborted() {
            return;
        }
        match ctx.nodes.grace_end().filter(|end| ctx.now < *end) {
            // A new leader first waits for the nodes to report their leases, so that it does not
            // lease the same inputs again.
            Some(end) => ctx.outbox.wake_at(end),
            None => self.plan_leases(ctx, behind),
        }
        if self.calls_endpoint() {
            self.plan_calls(ctx);
        }
        let cause = self.find_failing_runners(ctx.nodes);
        self.runners.plan(ctx, cause);
    }

    /// Expires, grants and moves leases. Files are leased together with a task instead.
    fn plan_leases(&mut self, ctx: &mut Context, behind: Option<&FairShare>) {
        let failures = ctx.nodes.load_failures(&self.settings.model);
        self.failed_loaders.extend(failures.map(|(node, _)| node.clone()));
        let readers = self.readers(ctx.nodes);
        self.expire_leases(ctx);
        if self.retries.poll_round(ctx, self.leases.failed()) {
            // A job that only waits for retries must not build up priority.
            if let Some(behind) = behind {
                self.share.forfeit_lag(behind);
            }
            self.lease_retries(ctx.now, &readers, &self.leases.set_aside().clone());
        }
        self.discovery.plan_splits(ctx, &readers, &self.leases);
        if !self.is_throttled() && self.discovery.kind() == InputKind::Urls {
            for (node, inputs) in self.grants().spread_urls(&readers) {
                self.grant(ctx.job, node, &inputs);
            }
        }
        if !self.is_throttled() && !self.grants().has_leasable() {
            self.plan_stealing(ctx);
        }
        // The leases go first, because a node forgets each shard read that the next order no longer
        // names.
        self.leases.send_updates(ctx);
        self.discovery.send_read_orders(ctx);
    }

    /// Leases each of the failed `inputs` to its next node, if its retry is due.
    pub(super) fn lease_retries(&mut self, now: Time, readers: &Readers, inputs: &InputSet) {
        for (node, described) in self.retries.due(now, readers, inputs) {
            self.leases.grant(&node, described);
        }
    }

    /// Takes the waiting inputs from the nodes that cannot run them.
    fn expire_leases(&mut self, ctx: &mut Context) {
        // In an outage no node would do better, and each node keeps what it has read.
        let has_able_node = ctx.nodes.iter().any(|(name, node)| self.admits(name, node));
        for (name, node) in ctx.nodes.iter() {
            let is_unable = has_able_node && !self.admits(name, node);
            let patience = is_unable.then(|| self.patience(name, node));
            let mut kept = InputSet::default();
            if let Some(lease) = self.leases.of(name).filter(|_| self.can_collect_on(node)) {
                kept = lease.unfinished().clone();
            }
            self.leases.expire(ctx, name, patience, &kept);
        }
    }

    /// Returns how long a node that the job does not admit may keep its lease.
    fn patience(&self, name: &NodeId, node: &WorkerRecord) -> Duration {
        // A node loses its leases when its task becomes late, but a shard read that it finished
        // just before can give it a new lease. That lease ends at once.
        if node.is_late() {
            return Duration::ZERO;
        }
        if self.can_run_on(name, node) {
            return WRITING_TIME_MAX;
        }
        if self.is_starting_on(name, node) { RELOADING_TIME_MAX } else { Duration::ZERO }
    }

    /// Moves inputs to the nodes that are running out of them, the fastest node first.
    fn plan_stealing(&mut self, ctx: &mut Context) {
        let reading = self.discovery.reading_nodes();
        let able = ctx
            .nodes
            .iter()
            .filter(|(name, node)| !reading.contains(name) && self.may_steal(name, node));
        let mut thieves = Vec::from_iter(able.map(|(name, _)| name));
        thieves.sort_by_cached_key(|node| self.speeds.query_time(node));
        for thief in thieves {
            let mut inputs = self.grants().spare(thief, usize::MAX);
            if inputs.is_empty() && self.leases.count_of(thief) == 0 {
                let stealing = Stealing {
                    kind: self.discovery.kind(),
                    leases: &self.leases,
                    speeds: &self.speeds,
                    locatable: &self.discovery.locatable(),
                    being_stolen: &self.discovery.being_stolen(),
                    calls_endpoint: self.calls_endpoint(),
                };
                inputs = stealing.choose(ctx, thief);
                // The slower nodes would search the same leases in vain.
                if inputs.is_empty() {
                    return;
                }
            }
            let has_straggler = self.leases.duplicate(&inputs);
            // The owner may be slow because one of its inputs has just killed it.
            if has_straggler {
                self.suspects.add(&inputs);
            }
            self.grant(ctx.job, thief, &inputs.common(self.discovery.pages().described()));
            self.discovery.read_again(ctx.job, thief, &inputs);
        }
    }

    /// Returns whether the node could begin with stolen inputs as soon as it has read them.
    fn may_steal(&self, name: &NodeId, node: &WorkerRecord) -> bool {
        let is_full = self.calls_endpoint() && self.room_on(name, node) == 0;
        if is_full || !self.admits(name, node) {
            return false;
        }
        if !self.discovery.kind().is_read_ahead() {
            return node.is_free();
        }
        // A straggler that has lost its lease must not take that lease back.
        let is_straggler = node.timely_task(self.id()).is_some() && self.leases.count_of(name) == 0;
        !is_straggler
    }

    /// Names a node whose runners keep failing, if the job needs a task and no node can run one.
    pub(super) fn find_failing_runners(&self, nodes: &Nodes) -> Option<String> {
        let candidates = nodes.iter().filter(|(_, node)| self.may_have_access(node));
        failing_runners::find_cause(self.model(), candidates)
            .filter(|_| self.leases.outstanding() > 0)
    }
}
