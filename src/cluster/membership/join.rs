//! Joining, leaving and stopping, from the perspective of the node that does so.
//!
//! A joining node makes rounds of requests, with exponential backoff: to the introducers, to the
//! members that they return, and to its former members. The other side is in `admission` and
//! `introducer`.
//!
//! A node that belongs to a cluster but reaches none of its members starts alone. Otherwise a
//! cluster could not restart after a power outage. Divergent member lists are reconciled later (see
//! `anti_entropy`).
//!
//! To *bootstrap* is to found a cluster with a new id. A node that *starts alone* keeps its cluster
//! id, and is the only member until it finds the others.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;

use dlc_messages::membership::{
    JoinRefusal, JoinRequest, JoinStatus, MembershipReply, MembershipRequest, Message, Update,
    WaitReason,
};
use dlc_types::{ClusterId, Incarnation, MemberState, Time};

use crate::events::EventKind;
use crate::{ExchangeError, ExchangePurpose, INCARNATION_MAX, Membership, Output, Phase, config};

/// The addresses that a node may send join requests to.
#[derive(Clone, Debug, Default)]
pub(super) struct Contacts {
    pub(super) introducers: Vec<SocketAddr>,
    /// Whether the first introducer may authorize a new cluster. False if the first configured
    /// introducer has no address and is missing from the list.
    pub(super) first_may_bootstrap: bool,
    /// Number of introducers that must report that they know no cluster before this node may
    /// bootstrap a cluster. See [`Membership::set_bootstrap_quorum`].
    pub(super) bootstrap_quorum: usize,
    /// Addresses of the members that this node knew before it restarted. Includes this node's
    /// previous address if it has changed: a process that responds there reveals this data
    /// directory as a clone.
    pub(super) former_members: Vec<SocketAddr>,
    /// Whether `former_members` has any address besides this node's own previous address.
    pub(super) knows_others: bool,
}

/// State of a join in progress.
#[derive(Clone, Debug, Default)]
pub(super) struct JoinState {
    /// Whether the user requested a new cluster.
    is_new_cluster: bool,
    /// From this time on, a node that reaches no member of its cluster starts alone.
    pub(super) alone_at: Time,
    /// When the next join request is due.
    pub(super) next_at: Time,
    /// Number of unsuccessful rounds so far, which determines the backoff.
    rounds: u32,
    /// Contacts still to try in this round.
    queue: VecDeque<SocketAddr>,
    /// Contacts already tried in this round.
    tried: BTreeSet<SocketAddr>,
    /// Whether the first introducer authorized a new cluster in this round.
    may_bootstrap: bool,
    /// The introducers that reported in this round that they know no cluster.
    without_cluster: BTreeSet<SocketAddr>,
    /// Whether a process that may know the cluster told this node to wait in this round.
    must_wait: bool,
    /// The refusal from a member of another cluster in this round. The round continues, because
    /// other contacts may belong to the right cluster.
    wrong_cluster: Option<JoinRefusal>,
    /// For each contact, the latest reason why it did not admit this node.
    reasons: BTreeMap<SocketAddr, WaitReason>,
    /// Whether the join is waiting for the cluster id to be written to disk.
    saving_cluster_id: bool,
}

impl Membership {
    /// Handles the `join` command, or `join --new` if `is_new_cluster`.
    ///
    /// The node retries until it is admitted or refused. Does nothing on a member or on a node that
    /// has left.
    pub fn handle_join(&mut self, now: Time, is_new_cluster: bool) {
        match self.phase {
            Phase::Idle => {
                self.phase = Phase::Joining;
                self.me.joined = self.wall_time(now);
                self.joining = JoinState { is_new_cluster, alone_at: now, ..JoinState::default() };
                if !self.contacts.former_members.is_empty() {
                    // Randomized, so that after a power outage one node starts first and admits the
                    // rest.
                    let wait = self
                        .rng
                        .duration_between(config::START_ALONE_AFTER, 2 * config::START_ALONE_AFTER);
                    self.joining.alone_at = now + wait;
                }
                self.start_round();
                self.advance_join(now);
            }
            Phase::Joining if is_new_cluster => {
                self.joining.is_new_cluster = true;
                self.joining.next_at = now;
                self.advance_join(now);
            }
            _ => {}
        }
    }

    /// Handles the `leave` command. [`Output::Left`] follows once the departure is announced.
    pub fn handle_leave(&mut self, now: Time) {
        match self.phase {
            Phase::Member => {
                self.me.state = MemberState::Left;
                self.exchanges.clear();
                self.phase = Phase::Leaving { next_at: now, rounds: 0 };
                self.advance_leave(now);
            }
            Phase::Idle | Phase::Joining => {
                self.phase = Phase::Ended;
                self.exchanges.clear();
                self.outputs.push_back(Output::Left);
            }
            Phase::Leaving { .. } | Phase::Ended => {}
        }
    }

    /// Announces that this process is about to exit on request, and may return.
    ///
    /// The other members remove this node as if it had failed, but at once and without a suspicion.
    /// If the datagrams are lost, they detect the exit as a crash.
    pub fn handle_stop(&mut self) {
        if self.is_member() {
            self.me.state = MemberState::Failed;
            self.broadcast(&Update::about_self(&self.me));
        }
        self.phase = Phase::Ended;
        self.exchanges.clear();
    }

    /// Returns what the join is waiting for, or `None` if none is running.
    pub fn join_status(&self) -> Option<JoinStatus> {
        if !matches!(self.phase, Phase::Joining) {
            return None;
        }
        if self.joining.saving_cluster_id {
            return Some(JoinStatus::SavingClusterId);
        }
        if self.me.addr.ip().is_unspecified() {
            return Some(JoinStatus::NoAddress);
        }
        let is_introducer = |addr: &SocketAddr| self.contacts.introducers.contains(addr);
        // A member's reason is more informative than an introducer's.
        let reasons = self.joining.reasons.iter();
        let reason = reasons.max_by_key(|(addr, reason)| (!is_introducer(addr), *reason));
        let quorum = self.contacts.bootstrap_quorum;
        let knows_no_cluster = reason.is_none_or(|(_, reason)| *reason == WaitReason::NoMembers);
        if quorum > 1 && self.cluster.is_none() && knows_no_cluster {
            return Some(JoinStatus::WaitingForAllIntroducers(quorum));
        }
        if let Some((addr, reason)) = reason {
            return Some(if is_introducer(addr) {
                JoinStatus::WaitingForIntroducer(*addr, reason.clone())
            } else {
                JoinStatus::WaitingForMember(*addr, reason.clone())
            });
        }
        let contacts = [&self.contacts.introducers[..], &self.contacts.former_members].concat();
        Some(if contacts.is_empty() {
            JoinStatus::NoContacts
        } else {
            JoinStatus::NoReply(contacts)
        })
    }

    /// Queues the contacts for a round of join requests: all introducers, then some former members.
    fn start_round(&mut self) {
        let mut former = self.contacts.former_members.clone();
        let joining = &mut self.joining;
        joining.queue = self.contacts.introducers.iter().copied().collect();
        joining.tried.clear();
        joining.without_cluster.clear();
        // Try only a sample: waiting for many unresponsive machines would take too long.
        for _ in 0..config::FORMER_MEMBERS_PER_ROUND.min(former.len()) {
            let chosen = self.rng.below(former.len() as u64) as usize;
            joining.queue.push_back(former.swap_remove(chosen));
        }
    }

    /// Sends the next join request if one is due.
    pub(super) fn advance_join(&mut self, now: Time) {
        let is_request_pending = self.is_exchanging(ExchangePurpose::Join);
        if is_request_pending || self.joining.saving_cluster_id || self.joining.next_at > now {
            return;
        }
        if self.me.addr.ip().is_unspecified() {
            // `handle_address_change` resumes the join.
            self.joining.next_at = Time::MAX;
            return;
        }
        if self.joining.is_new_cluster && self.cluster.is_none() {
            return self.bootstrap_cluster();
        }
        let Some(to) = self.joining.queue.pop_front() else {
            return self.end_round(now);
        };
        self.joining.tried.insert(to);
        let contacts = &self.contacts;
        let request = JoinRequest {
            member: self.me.clone(),
            cluster: self.cluster,
            is_first_introducer: contacts.first_may_bootstrap
                && contacts.introducers.first() == Some(&to),
        };
        // No timer is needed until this attempt completes.
        self.joining.next_at = now + config::EXCHANGE_TIMEOUT;
        let request = MembershipRequest::Join(request);
        self.start_exchange(now, to, request, ExchangePurpose::Join);
    }

    /// Ends a round in which no contact admitted this node. The node then gives up, bootstraps a
    /// cluster, starts alone, or retries after a backoff.
    fn end_round(&mut self, now: Time) {
        let joining = &mut self.joining;
        let wrong_cluster = joining.wrong_cluster.take();
        let may_bootstrap = std::mem::take(&mut joining.may_bootstrap)
            && joining.without_cluster.len() >= self.contacts.bootstrap_quorum;
        if !std::mem::take(&mut joining.must_wait) {
            // A node that knows other members of its own cluster stays with that cluster.
            let knows_others = self.contacts.knows_others;
            if let Some(reason) = wrong_cluster
                && !knows_others
            {
                return self.abort_join(reason);
            }
            match self.cluster {
                None if may_bootstrap => return self.bootstrap_cluster(),
                Some(cluster) if joining.alone_at <= now => {
                    if knows_others {
                        log::warn!(
                            "no other member responds at {:?}: this node starts alone and keeps \
                             trying. If their addresses have changed, restart it with the new \
                             address of one of them in --introducer",
                            self.contacts.former_members
                        );
                    }
                    return self.become_member(now, cluster, self.me.incarnation, Vec::new());
                }
                _ => {}
            }
        }
        let backoff = config::JOIN_BACKOFF * (1 << joining.rounds.min(16));
        let backoff = backoff.min(config::JOIN_BACKOFF_MAX);
        joining.rounds += 1;
        // Jitter keeps nodes that started together from retrying in lockstep.
        joining.next_at = now + self.rng.duration_between(backoff / 2, backoff);
        self.start_round();
    }

    /// Handles the reply to a join request.
    pub(super) fn handle_join_reply(
        &mut self,
        now: Time,
        to: SocketAddr,
        result: Result<MembershipReply, ExchangeError>,
    ) {
        if !matches!(self.phase, Phase::Joining) || self.joining.saving_cluster_id {
            return;
        }
        let joining = &mut self.joining;
        joining.next_at = now;
        // While a member checks again whether it can connect to this node, `join_status` keeps
        // showing the previous reason to wait.
        let is_checking = matches!(result, Ok(MembershipReply::Wait(WaitReason::Connecting(_))));
        let last = joining.reasons.remove(&to);
        let last = if is_checking { last } else { None };
        if let Ok(MembershipReply::Bootstrap | MembershipReply::Wait(WaitReason::NoMembers)) =
            result
        {
            joining.without_cluster.insert(to);
        }
        match result {
            Ok(MembershipReply::Welcome { cluster, incarnation, updates, gets_datagrams })
                if self.cluster == Some(cluster) =>
            {
                self.receives_datagrams = gets_datagrams;
                return self.become_member(now, cluster, incarnation, updates);
            }
            Ok(MembershipReply::Members(members)) => self.try_next(members),
            Ok(MembershipReply::Unreachable { others }) => {
                let reason = WaitReason::Unreachable(self.me.addr);
                joining.reasons.insert(to, reason);
                joining.must_wait = true;
                self.try_next(others);
            }
            Ok(MembershipReply::Bootstrap) => joining.may_bootstrap = true,
            Ok(MembershipReply::SaveCluster { cluster }) if self.cluster.is_none() => {
                joining.queue.push_front(to);
                return self.save_cluster_id(cluster, false);
            }
            Ok(MembershipReply::Wait(reason)) => {
                joining.reasons.insert(to, last.unwrap_or(reason.clone()));
                joining.must_wait |= reason != WaitReason::NoMembers;
                if matches!(reason, WaitReason::Connecting(_) | WaitReason::ProbingHolder) {
                    joining.queue.push_front(to);
                    joining.next_at = now + config::CHECK_INTERVAL;
                }
            }
            // This can happen if another cluster has taken over an introducer.
            Ok(MembershipReply::Refused(reason @ JoinRefusal::WrongCluster { .. })) => {
                joining.wrong_cluster = Some(reason);
            }
            Ok(MembershipReply::Refused(reason)) => return self.abort_join(reason),
            Err(ExchangeError::TimedOut | ExchangeError::Unreachable)
                if !self.contacts.introducers.contains(&to) =>
            {
                joining.reasons.insert(to, WaitReason::NoAnswer(to));
            }
            // This contact cannot help, so the round continues with the next contact.
            Ok(_) | Err(_) => {}
        }
        self.advance_join(now);
    }

    /// Moves `members` to the front of the queue, except those already tried in this round.
    fn try_next(&mut self, members: Vec<SocketAddr>) {
        let own = self.me.addr;
        let joining = &mut self.joining;
        for addr in members {
            if addr == own || joining.tried.contains(&addr) {
                continue;
            }
            joining.queue.retain(|other| *other != addr);
            joining.queue.push_front(addr);
        }
    }

    fn bootstrap_cluster(&mut self) {
        if self.me.is_worker {
            return self.abort_join(JoinRefusal::WorkerCannotBootstrap);
        }
        // The founder needs no admission. With no contacts left in the queue, it starts alone once
        // the cluster id is saved.
        self.joining = JoinState::default();
        let cluster = ClusterId(self.rng.next_u128());
        self.save_cluster_id(cluster, true);
    }

    fn save_cluster_id(&mut self, cluster: ClusterId, is_founder: bool) {
        self.joining.saving_cluster_id = true;
        self.joining.next_at = Time::MAX;
        self.outputs.push_back(Output::SaveClusterId { cluster, is_founder });
    }

    /// Reports that the id from [`Output::SaveClusterId`] is on disk, and resumes the join with it.
    pub fn handle_cluster_id_saved(&mut self, now: Time, cluster: ClusterId) {
        self.detect_pause(now);
        if matches!(self.phase, Phase::Joining) && self.joining.saving_cluster_id {
            self.joining.saving_cluster_id = false;
            self.joining.next_at = now;
            self.cluster = Some(cluster);
            self.advance_join(now);
        }
        self.finish_input(now);
    }

    fn abort_join(&mut self, reason: JoinRefusal) {
        self.phase = Phase::Idle;
        self.outputs.push_back(Output::JoinRefused { reason });
    }

    /// Completes the join, with the `incarnation` and the member records (`updates`) that the
    /// admitting member sent. A node that starts alone has no updates.
    fn become_member(
        &mut self,
        now: Time,
        cluster: ClusterId,
        incarnation: Incarnation,
        updates: Vec<Update>,
    ) {
        assert!(matches!(self.phase, Phase::Joining), "only a joining node becomes a member");
        if incarnation > self.me.incarnation && incarnation < INCARNATION_MAX {
            self.me.incarnation = incarnation;
            self.outputs.push_back(Output::SaveIncarnation(incarnation));
        }
        self.phase = Phase::Member;
        self.next_announce = now;
        self.next_reconnect = now + config::RECONNECT_PERIOD;
        self.outputs.push_back(Output::Joined { member: self.me.clone(), cluster });
        let own = Update::about_self(&self.me);
        self.members.merge(now, own.clone());
        self.gossip.push(now, own);
        self.record_own_event(now, EventKind::Joined);
        let recorded = self.events.len();
        self.apply_updates(now, updates);
        // The other members were there first, so they get no join events.
        let mut new_events = self.events.split_off(recorded);
        new_events.retain(|event| event.kind != EventKind::Joined);
        self.events.append(&mut new_events);
        // One of the updates may have shown that a newer process owns this node's name.
        if !self.is_member() {
            return;
        }
        self.broadcast(&Update::about_self(&self.me));
        self.announce(now);
    }

    /// Announces the departure again if that is due, or emits [`Output::Left`] after the last
    /// round.
    pub(super) fn advance_leave(&mut self, now: Time) {
        let Phase::Leaving { next_at, rounds } = &mut self.phase else {
            return;
        };
        if *next_at > now {
            return;
        }
        if *rounds >= config::LEAVE_ROUNDS {
            self.phase = Phase::Ended;
            self.outputs.push_back(Output::Left);
            return;
        }
        *rounds += 1;
        *next_at = now + config::LEAVE_INTERVAL;
        self.broadcast(&Update::about_self(&self.me));
        let addr = self.me.addr;
        self.send_to_introducers(&Message::Leave { addr });
    }
}
