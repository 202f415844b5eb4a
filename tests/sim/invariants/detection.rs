//! Checks that failures are detected in time (P1), and that each removal has a reason (P2).

use std::time::Duration;

use dlc_types::{Incarnation, Member, ServerId, Time, View};

use super::{DETECTION_MAX, FAILURES_MAX, JOIN_GRACE, PARTITION_GRACE, REMOVED_AFTER_PARTITION};
use crate::event_loop::{BootId, Sim};
use crate::host::Process;
use crate::network::HostId;
use crate::workload::HEAL_AT;

impl Sim {
    /// Schedules a check that all live members detect the failure of `id` within `limit` (guarantee
    /// P1). Call it immediately before a crash, or before a pause that ends in a crash.
    pub fn expect_detection(&mut self, id: HostId, limit: Duration) {
        let Some(process) = self.hosts[id].process() else {
            return;
        };
        let server = process.server_id.clone();
        let incarnation = process.membership.me().incarnation;
        if self.checker.nodes[id].joined_at.is_none() || !self.hosts[id].is_active() {
            return;
        }
        let started = self.now;
        let observers: Vec<BootId> = (0..self.node_count)
            .filter(|other| *other != id && self.hosts[*other].is_active())
            .filter(|other| self.checker.view(*other).live_member(&server).is_some())
            .map(|other| self.boot_id(other))
            .collect();
        self.after(limit, move |sim| {
            sim.check_detection(started, id, &server, incarnation, &observers);
        });
    }

    fn check_detection(
        &mut self,
        started: Time,
        id: HostId,
        server: &ServerId,
        incarnation: Incarnation,
        observers: &[BootId],
    ) {
        // The failed node may already have been restarted.
        if self.now > Time(0) + HEAL_AT {
            return;
        }
        // A restarted process that is paused before it has joined keeps the port open, so the crash
        // looks like silence (seed 259).
        let silent_at = started + DETECTION_MAX;
        if self.hosts[id].is_paused() && self.now < silent_at {
            let server = server.clone();
            let observers = observers.to_vec();
            return self.after(silent_at.since(self.now), move |sim| {
                sim.check_detection(started, id, &server, incarnation, &observers);
            });
        }
        let stable_from = started - Duration::from_secs(3);
        let is_stable = |since: Option<Time>| since.is_some_and(|since| since <= stable_from);
        let disrupted = self
            .checker
            .nodes
            .iter()
            .filter(|node| node.disrupted_at.is_some_and(|at| at >= stable_from));
        if !is_stable(self.checker.fully_connected_since)
            || !is_stable(self.checker.baseline_since)
            || disrupted.count() > FAILURES_MAX
        {
            return;
        }
        self.count("failures with a checked detection time");
        for boot in observers {
            let node = &self.checker.nodes[boot.0];
            let is_same = self.boot_id(boot.0) == *boot && self.hosts[boot.0].is_active();
            if !is_same || node.disrupted_at.is_some_and(|at| at >= stable_from) {
                continue;
            }
            let stale_member =
                node.view.live_member(server).filter(|member| member.incarnation <= incarnation);
            if let Some(member) = stale_member {
                let message = format!(
                    "node-{id} failed at {started}, but node-{} still sees it as {:?}, \
                     incarnation {}",
                    boot.0, member.state, member.incarnation.0
                );
                return self.report_violation("P1", message);
            }
        }
    }

    /// Checks that every removal from the view of `id` is justified (guarantee P2).
    pub fn check_view(&mut self, id: HostId, view: &View) {
        let old = std::mem::replace(&mut self.checker.nodes[id].view, view.clone());
        let removed_members =
            old.members.values().filter(|member| view.live_member(&member.server_id()).is_none());
        let removed_members: Vec<(HostId, Member)> = removed_members
            .filter_map(|member| Some((self.host_at(member.addr)?, member.clone())))
            .collect();
        for (removed, member) in removed_members {
            if removed == id {
                continue;
            }
            match self.removal_justification(id, removed, &member) {
                Some(reason) => self.count(reason),
                None => {
                    let message =
                        format!("node-{id} removed node-{removed}, which is alive and reachable");
                    return self.report_violation("P2", message);
                }
            }
        }
    }

    /// Returns why `by` was allowed to remove `removed`, or `None` if it was not.
    fn removal_justification(
        &self,
        by: HostId,
        removed: HostId,
        member: &Member,
    ) -> Option<&'static str> {
        let host = &self.hosts[removed];
        let is_same = |process: &Process| {
            process.server_id == member.server_id()
                && process.membership.me().joined == member.joined
        };
        let is_alive = host.is_active() && host.process().is_some_and(is_same);
        let from = self.now - PARTITION_GRACE;
        // A new member ignores pings until it learns of its admission, which others may see first.
        let joined = self.checker.nodes[removed].joined_at;
        let is_settled = joined.is_some_and(|at| at + JOIN_GRACE <= self.now);
        let reasons = [
            (!is_alive, "removed: dead"),
            (!is_settled, "removed: just joined"),
            (self.checker.nodes[removed].is_leaving, "removed: leaving"),
            (
                self.checker.partition_explains_removal(from, self.now, by, removed),
                REMOVED_AFTER_PARTITION,
            ),
        ];
        let reason = reasons.into_iter().find(|(is_valid, _)| *is_valid);
        reason.map(|(_, reason)| reason)
    }
}
