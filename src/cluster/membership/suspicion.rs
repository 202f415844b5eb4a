//! The suspicion protocol: applying updates, accusing and removing members, and refuting false
//! reports about this node.
//!
//! A suspect is removed when a second member accuses it or when its suspicion times out.
//! Accusations, removals and refutations are broadcast to all live members.
//!
//! A process is *evicted*, and must stop, when a newer process owns its name.

use std::net::SocketAddr;
use std::time::Duration;

use dlc_messages::membership::{Message, Update};
use dlc_types::failpoints::Failpoint;
use dlc_types::{Incarnation, Member, MemberState, NodeId, SUCCESSORS, ServerId, Time, failpoints};

use crate::events::{EventKind, ProbeFailure, RemovalReason};
use crate::members::{MemberRecord, is_live, precedence};
use crate::{INCARNATION_MAX, Membership, Output, Phase, UPDATES_MAX, config};

/// Time within which a live process on a clone of this node's data directory answers this node's
/// refutation with a yet higher incarnation.
const CLONE_DETECTION_WINDOW: Duration = Duration::from_secs(60);

impl Membership {
    /// Applies updates from `sender`, which is `None` if it is unknown. A removed member cannot
    /// remove others, because it may be the isolated one.
    pub(super) fn apply_updates_from(
        &mut self,
        now: Time,
        sender: Option<&NodeId>,
        mut updates: Vec<Update>,
    ) {
        let record = sender.and_then(|sender| self.members.record(sender));
        if record.is_some_and(|record| !is_live(record.member.state)) {
            updates.retain(|update| {
                update.member.node == self.me.node || update.member.state != MemberState::Failed
            });
        }
        self.apply_updates(now, updates);
    }

    /// Applies at most `UPDATES_MAX` updates, skipping invalid ones.
    pub(super) fn apply_updates(&mut self, now: Time, updates: Vec<Update>) {
        for (index, update) in updates.into_iter().enumerate() {
            if index >= UPDATES_MAX || update.member.incarnation >= INCARNATION_MAX {
                self.stats.invalid += 1;
                continue;
            }
            self.apply_update(now, update);
        }
    }

    fn apply_update(&mut self, now: Time, update: Update) {
        if !self.is_member() {
            return;
        }
        if update.member.node == self.me.node {
            self.apply_update_about_self(now, update);
            return;
        }
        // A removed member cannot accuse others, because it may be the isolated one.
        if update.member.state == MemberState::Suspect
            && self.members.live(&update.source).is_none()
        {
            return;
        }
        let node = update.member.node.clone();
        let state = update.member.state;
        if self.merge(now, update, RemovalReason::Reported) && state == MemberState::Suspect {
            self.handle_accusation(now, &node);
        }
    }

    /// Merges an update about another member, queues it for gossip, records the event and
    /// recomputes the successors. `reason` is used only if the update removes the member. Returns
    /// whether anything changed.
    fn merge(&mut self, now: Time, update: Update, reason: RemovalReason) -> bool {
        let member = update.member.clone();
        let by = update.source.clone();
        let old = self.members.record(&member.node);
        let old = old.map(|record| record.member.clone());
        if !self.members.merge(now, update.clone()) {
            let is_new = is_live(member.state) && self.members.live(&member.node).is_none();
            if is_new && self.members.view().members.len() >= config::MEMBERS_MAX {
                self.stats.refused_members += 1;
            }
            return false;
        }
        let record = self.members.record(&member.node);
        if record.is_some_and(|record| record.was_live) {
            self.gossip.push(now, update);
        }
        if member.state == MemberState::Alive {
            self.detector.handle_new_incarnation(now, &member.server_id());
        }
        if let Some(kind) = event_for_change(old.as_ref(), &member, &by, reason) {
            match kind {
                EventKind::Removed(_) => self.stats.removals += 1,
                EventKind::Returned => self.stats.flaps += 1,
                _ => {}
            }
            self.record_event(now, &member, by, kind);
        }
        self.monitor_successors(now);
        true
    }

    /// Returns the members that this node monitors: its nearest ring successors.
    pub(super) fn successors(&self) -> impl Iterator<Item = ServerId> {
        let after = self.members.successors_of(&self.me.node);
        after.map(Member::server_id).take(SUCCESSORS)
    }

    pub(super) fn monitor_successors(&mut self, now: Time) {
        let successors: Vec<ServerId> = self.successors().collect();
        self.detector.monitor(now, &successors, &mut self.rng);
    }

    /// Handles another member's accusation of `node`. Two accusers remove it. If this node's own
    /// probe failed recently, it becomes the second accuser. Otherwise, if it is a monitor of
    /// `node`, it probes immediately.
    fn handle_accusation(&mut self, now: Time, node: &NodeId) {
        let Some(record) = self.members.record(node) else {
            return;
        };
        if record.accusers.len() >= 2 {
            self.remove(now, node);
        } else if self.detector.failed_recently(now, node) {
            self.accuse(now, node);
        } else if self.detector.monitored().any(|name| name == node) {
            let server = record.member.server_id();
            self.detector.probe_now(now, &server, false, None);
        }
    }

    /// Handles a failed probe of `node`. `accuse` says whether this node may be the first to
    /// declare `node` suspect. Otherwise the failure only confirms another member's accusation,
    /// either an existing one or one that arrives soon.
    pub(super) fn handle_probe_failure(
        &mut self,
        now: Time,
        node: &NodeId,
        failure: ProbeFailure,
        accuse: bool,
    ) {
        let Some(record) = self.members.record(node) else {
            return;
        };
        if !is_live(record.member.state) {
            return;
        }
        let member = record.member.clone();
        self.record_event(now, &member, self.me.node.clone(), EventKind::ProbeFailed(failure));
        if accuse || member.state == MemberState::Suspect {
            self.accuse(now, node);
        }
    }

    /// Declares `node` suspect and broadcasts this accusation, including to `node`, which may
    /// refute it.
    fn accuse(&mut self, now: Time, node: &NodeId) {
        let Some(member) = self.members.live(node) else {
            return;
        };
        let mut member = member.clone();
        member.state = MemberState::Suspect;
        let addr = member.addr;
        let by = self.me.node.clone();
        let update = Update { member, source: by };
        if !self.merge(now, update.clone(), RemovalReason::Reported) {
            // Already accused by this node. Resend in case the target missed it.
            self.transmit(addr, Some(node), Message::Gossip, vec![update]);
            return;
        }
        self.stats.accusations += 1;
        self.broadcast(&update);
        let accusers = self.members.record(node).map(|r| r.accusers.len());
        if accusers.is_some_and(|count| {
            count >= 2 || failpoints::is_active(Failpoint::RemovalWithoutAgreement)
        }) {
            self.remove(now, node);
        }
    }

    /// Removes `node`. Only the members that declared it suspect broadcast the removal, because the
    /// other members received the same accusations and remove it on their own.
    fn remove(&mut self, now: Time, node: &NodeId) {
        let Some(record) = self.members.record(node) else {
            return;
        };
        let accusers: Vec<NodeId> = record.accusers.iter().cloned().collect();
        let is_accuser = accusers.contains(&self.me.node);
        let mut member = record.member.clone();
        member.state = MemberState::Failed;
        let by = self.me.node.clone();
        let update = Update { member, source: by };
        let reason = match accusers.len() {
            0 | 1 => RemovalReason::Expired,
            _ => RemovalReason::Agreement(accusers),
        };
        if self.merge(now, update.clone(), reason) && is_accuser {
            self.broadcast(&update);
        }
    }

    /// Returns when a suspect is removed unless it refutes the suspicion first.
    pub(super) fn suspicion_expiry(&self, record: &MemberRecord) -> Time {
        let node = &record.member.node;
        // Waiting is pointless if no third member can confirm, or if the process is known to be
        // gone.
        let certain = self.members.alive_count() <= 1 || self.detector.was_refused(node);
        let timeout =
            if certain { config::SUSPICION_TIMEOUT_SHORT } else { config::SUSPICION_TIMEOUT };
        // A member that still acks has probably not received the accusation yet.
        let acked_at = self.detector.acked_at(node);
        record.since.max(acked_at.unwrap_or(record.since)) + timeout
    }

    pub(super) fn expire_suspicions(&mut self, now: Time) {
        let expired: Vec<NodeId> = self
            .members
            .suspects()
            .filter(|record| self.suspicion_expiry(record) <= now)
            .map(|record| record.member.node.clone())
            .collect();
        for node in expired {
            self.remove(now, &node);
        }
    }

    /// Handles an update about this node's own name.
    ///
    /// A false update is refuted with a higher incarnation: one that declares this process suspect,
    /// failed or left, or one about a newer process that is no longer live. If a newer process is
    /// live at another address, it owns the name and this process is evicted. Otherwise the two
    /// would refute each other forever.
    fn apply_update_about_self(&mut self, now: Time, update: Update) {
        let claim = &update.member;
        let newer = precedence(claim) > precedence(&self.me);
        let worse = precedence(claim) == precedence(&self.me) && claim.state != MemberState::Alive;
        if !newer && !worse {
            return;
        }
        // No other process can be live at this node's own address. Such an update stems from an
        // earlier join request of this process, or from a process that has since exited.
        let other_process = claim.addr != self.me.addr && newer && is_live(claim.state);
        let is_clone = claim.storage == self.me.storage;
        // A stale update about this node at its former address looks like a process on a clone of
        // its data directory. Only a real clone raises the incarnation again soon afterwards.
        let clone_seen_at = self.clone_seen_at.filter(|at| now.since(*at) < CLONE_DETECTION_WINDOW);
        if other_process && is_clone {
            self.clone_seen_at = Some(now);
        }
        if other_process && (!is_clone || clone_seen_at.is_some()) {
            let reason = self.refuse_name(now, &claim.node, claim.addr, is_clone);
            self.record_event(now, &update.member, update.source, EventKind::Evicted);
            self.phase = Phase::Ended;
            self.exchanges.clear();
            self.outputs.push_back(Output::Evicted { reason });
            return;
        }
        let kind = if is_live(claim.state) { EventKind::Refuted } else { EventKind::Returned };
        self.stats.refutations += 1;
        self.raise_incarnation(now, claim.incarnation);
        let me = self.me.clone();
        self.record_event(now, &me, update.source, kind);
    }

    /// Broadcasts this node's record with an incarnation above `known`, the highest that other
    /// members may have seen.
    pub(super) fn raise_incarnation(&mut self, now: Time, known: Incarnation) {
        assert!(self.is_member(), "only a member announces a new incarnation");
        let incarnation = Incarnation(known.0 + 1);
        self.me.incarnation = incarnation;
        self.outputs.push_back(Output::SaveIncarnation(incarnation));
        let own = Update::about_self(&self.me);
        self.members.merge(now, own.clone());
        self.gossip.push(now, own.clone());
        self.broadcast(&own);
    }

    /// Sends `update` directly to all live members and, if it is a failure, to its subject.
    pub(super) fn broadcast(&mut self, update: &Update) {
        let others = self.members.view().members.values();
        let mut to: Vec<(NodeId, SocketAddr)> = others
            .filter(|member| member.node != self.me.node)
            .map(|member| (member.node.clone(), member.addr))
            .collect();
        if update.member.state == MemberState::Failed {
            to.push((update.member.node.clone(), update.member.addr));
        }
        for (node, addr) in to {
            self.transmit(addr, Some(&node), Message::Gossip, vec![update.clone()]);
        }
    }
}

/// Returns the event to record when the node `by` replaces `old` with `new`, or `None` if the
/// change is not noteworthy, such as the removal of a member that was not live here.
fn event_for_change(
    old: Option<&Member>,
    new: &Member,
    by: &NodeId,
    reason: RemovalReason,
) -> Option<EventKind> {
    let was_live = old.is_some_and(|old| is_live(old.state));
    match new.state {
        MemberState::Alive => event_for_alive(old, new),
        MemberState::Suspect => Some(EventKind::Suspected),
        MemberState::Failed | MemberState::Left if !was_live => None,
        // A member reports its own failure only when it is stopped on request.
        MemberState::Failed if *by == new.node => Some(EventKind::Stopped),
        MemberState::Failed => Some(EventKind::Removed(reason)),
        MemberState::Left => Some(EventKind::Left),
    }
}

/// Returns the event to record, if any, when the record `old` is replaced by `new`, which is alive.
fn event_for_alive(old: Option<&Member>, new: &Member) -> Option<EventKind> {
    let Some(old) = old else {
        return Some(EventKind::Joined);
    };
    let is_same_process = old.storage == new.storage && old.joined == new.joined;
    if !is_same_process {
        if is_live(old.state) && old.addr != new.addr {
            return Some(EventKind::TookOver(old.addr));
        }
        return Some(EventKind::Joined);
    }
    if old.addr != new.addr {
        return Some(EventKind::Moved(new.addr));
    }
    match old.state {
        // The member's health changed, or it refuted a suspicion that this node never saw.
        MemberState::Alive => None,
        MemberState::Suspect => Some(EventKind::Refuted),
        MemberState::Failed | MemberState::Left => Some(EventKind::Returned),
    }
}
