//! Joining and leaving.
//!
//! Decides: whom this node asks to be admitted, and how often; when it goes on without the others; and how it announces
//! that it leaves. Leaves to others: the answers of a member (`admission`) and of an introducer (`introducer`).
//!
//! A node asks in rounds: the introducers, the members that they name, and its former members. A node that belongs to a
//! cluster and finds nobody of it becomes a member alone. Otherwise a cluster could not start again after a power cut.
//! Views that differ become equal later (`convergence`).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;

use dlc_protocol::membership::{
    JoinRefusal, JoinRequest, MembershipReply, MembershipRequest, Message, Update, WaitReason,
};
use dlc_protocol::types::{ClusterId, Incarnation, MemberState, Time};

use crate::evidence::EventKind;
use crate::{ExchangeError, ExchangePurpose, INCARNATION_MAX, Membership, Output, Phase, config};

/// Whom a node may ask to be admitted.
#[derive(Clone, Debug, Default)]
pub(super) struct Contacts {
    pub(super) introducers: Vec<SocketAddr>,
    /// The first introducer may permit a new cluster. It may not if the one that the user named first has no address
    /// and is missing from the list.
    pub(super) first_permits: bool,
    /// The members before this start. They include this node itself if it had another address. If a process answers
    /// there, this data directory is a copy.
    pub(super) former_members: Vec<SocketAddr>,
    /// They were more than this node.
    pub(super) knows_others: bool,
}

/// The progress of a join.
#[derive(Clone, Debug, Default)]
pub(super) struct Joining {
    /// The user wants a new cluster.
    is_new: bool,
    /// From then on, a node that finds nobody of its cluster becomes a member alone.
    pub(super) alone_at: Time,
    pub(super) next_at: Time,
    rounds: u32,
    /// Whom to ask in this round.
    queue: VecDeque<SocketAddr>,
    /// The contacts that were asked in this round.
    asked: BTreeSet<SocketAddr>,
    /// In this round, the first introducer has permitted a new cluster.
    may_form: bool,
    /// In this round, a process that may know the cluster has told the node to wait.
    must_wait: bool,
    /// In this round, a member of another cluster has answered. Another contact may serve the right one.
    wrong_cluster: Option<JoinRefusal>,
    /// The last reason of each contact that did not admit the node.
    reasons: BTreeMap<SocketAddr, WaitReason>,
    /// The driver is saving the cluster id.
    saving_cluster: bool,
}

impl Membership {
    /// The command `join`, or `join --new` if `is_new`. The node asks until it is admitted or refused. Without effect
    /// on a member, and on a node that has left.
    pub fn handle_join(&mut self, now: Time, is_new: bool) {
        match self.phase {
            Phase::Idle => {
                self.phase = Phase::Joining;
                self.me.joined = self.wall(now);
                self.joining = Joining { is_new, alone_at: now, ..Joining::default() };
                if !self.contacts.former_members.is_empty() {
                    // Random, so that one node begins after a power cut and admits the others.
                    let wait = self.rng.span(config::ALONE_AFTER, 2 * config::ALONE_AFTER);
                    self.joining.alone_at = now + wait;
                }
                self.start_round();
                self.advance_join(now);
            }
            Phase::Joining if is_new => {
                self.joining.is_new = true;
                self.joining.next_at = now;
                self.advance_join(now);
            }
            _ => {}
        }
    }

    /// The command `leave`. `Output::Left` follows after several announcements.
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

    /// What a join is waiting for, as a text for the user. `None` if no join is running.
    pub fn status(&self) -> Option<String> {
        if !matches!(self.phase, Phase::Joining) {
            return None;
        }
        if self.joining.saving_cluster {
            return Some("waiting for this node's disk to save the cluster id".into());
        }
        if self.me.addr.ip().is_unspecified() {
            return Some("waiting for a network: this machine has no address yet".into());
        }
        let is_introducer = |addr: &SocketAddr| self.contacts.introducers.contains(addr);
        // A member knows more than an introducer.
        let reasons = self.joining.reasons.iter();
        let reason = reasons.max_by_key(|(addr, reason)| (!is_introducer(addr), *reason));
        if let Some((addr, reason)) = reason {
            let kind = if is_introducer(addr) { "introducer" } else { "member" };
            return Some(format!("waiting for the {kind} at {addr}: {reason}"));
        }
        let contacts = &self.contacts;
        let contacts = contacts.introducers.iter().chain(&contacts.former_members);
        let contacts: Vec<String> = contacts.map(SocketAddr::to_string).collect();
        Some(if contacts.is_empty() {
            "waiting for the address of an introducer: name one with --introducer".into()
        } else {
            format!(
                "waiting for an introducer or a member at {}. Start it, or open its port for TCP and UDP in the firewall \
                 of its machine",
                contacts.join(", ")
            )
        })
    }

    fn start_round(&mut self) {
        let mut former = self.contacts.former_members.clone();
        let joining = &mut self.joining;
        joining.queue = self.contacts.introducers.iter().copied().collect();
        joining.asked.clear();
        // Many silent machines would take long.
        for _ in 0..config::FORMER_MEMBERS_ASKED.min(former.len()) {
            let chosen = self.rng.below(former.len() as u64) as usize;
            joining.queue.push_back(former.swap_remove(chosen));
        }
    }

    /// Asks the next contact, unless it is too early for that.
    pub(super) fn advance_join(&mut self, now: Time) {
        let is_asking = self.is_exchanging(ExchangePurpose::Join);
        if is_asking || self.joining.saving_cluster || self.joining.next_at > now {
            return;
        }
        if self.me.addr.ip().is_unspecified() {
            // `handle_address` goes on.
            self.joining.next_at = Time::MAX;
            return;
        }
        if self.joining.is_new && self.cluster.is_none() {
            return self.form_cluster();
        }
        let Some(to) = self.joining.queue.pop_front() else {
            return self.end_round(now);
        };
        self.joining.asked.insert(to);
        let contacts = &self.contacts;
        let request = JoinRequest {
            member: self.me.clone(),
            cluster: self.cluster,
            first: contacts.first_permits && contacts.introducers.first() == Some(&to),
        };
        // No timer is needed before this attempt has a result.
        self.joining.next_at = now + config::EXCHANGE_TIMEOUT;
        let request = MembershipRequest::Join(request);
        self.exchange(now, to, request, ExchangePurpose::Join);
    }

    /// All contacts were asked, and none has admitted this node.
    fn end_round(&mut self, now: Time) {
        let joining = &mut self.joining;
        let wrong_cluster = joining.wrong_cluster.take();
        let may_form = std::mem::take(&mut joining.may_form);
        if !std::mem::take(&mut joining.must_wait) {
            // A node that knows others of its cluster goes on with them.
            let knows_others = self.contacts.knows_others;
            if let Some(reason) = wrong_cluster.filter(|_| !knows_others) {
                return self.abort_join(reason);
            }
            match self.cluster {
                None if may_form => return self.form_cluster(),
                Some(cluster) if joining.alone_at <= now => {
                    if knows_others {
                        log::warn!(
                            "no other member answers at {:?}: this node starts alone and keeps trying. If their addresses \
                             have changed, start it with the new address of one after --introducer",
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
        // A random wait, so that nodes that started together do not ask together.
        joining.next_at = now + self.rng.span(backoff / 2, backoff);
        self.start_round();
    }

    /// Handles the reply to a join request.
    pub(super) fn handle_join_reply(
        &mut self,
        now: Time,
        to: SocketAddr,
        result: Result<MembershipReply, ExchangeError>,
    ) {
        if !matches!(self.phase, Phase::Joining) || self.joining.saving_cluster {
            return;
        }
        let joining = &mut self.joining;
        joining.next_at = now;
        // While a member checks again, the last result counts.
        let is_checking = matches!(result, Ok(MembershipReply::Wait(WaitReason::Connecting(_))));
        let last = joining.reasons.remove(&to).filter(|_| is_checking);
        match result {
            Ok(MembershipReply::Welcome { cluster, incarnation, updates, gets_datagrams })
                if self.cluster == Some(cluster) =>
            {
                self.gets_datagrams = gets_datagrams;
                return self.become_member(now, cluster, incarnation, updates);
            }
            Ok(MembershipReply::Members(members)) => self.ask_too(members),
            Ok(MembershipReply::Unreachable { others }) => {
                let reason = WaitReason::Unreachable(self.me.addr);
                joining.reasons.insert(to, reason);
                joining.must_wait = true;
                self.ask_too(others);
            }
            Ok(MembershipReply::Form) => joining.may_form = true,
            Ok(MembershipReply::Enter { cluster }) if self.cluster.is_none() => {
                joining.queue.push_front(to);
                return self.save_cluster(cluster, false);
            }
            Ok(MembershipReply::Wait(reason)) => {
                joining.reasons.insert(to, last.unwrap_or(reason.clone()));
                joining.must_wait |= reason != WaitReason::NoMembers;
                if matches!(reason, WaitReason::Connecting(_) | WaitReason::ProbingHolder) {
                    joining.queue.push_front(to);
                    joining.next_at = now + config::CHECK_INTERVAL;
                }
            }
            // That can happen if an introducer was taken over by another cluster.
            Ok(MembershipReply::Refused(reason @ JoinRefusal::WrongCluster { .. })) => {
                joining.wrong_cluster = Some(reason);
            }
            Ok(MembershipReply::Refused(reason)) => return self.abort_join(reason),
            Err(ExchangeError::TimedOut | ExchangeError::Unreachable)
                if !self.contacts.introducers.contains(&to) =>
            {
                joining.reasons.insert(to, WaitReason::NoAnswer(to));
            }
            Ok(_) | Err(_) => {}
        }
        self.advance_join(now);
    }

    /// Asks these members next, unless they were asked in this round.
    fn ask_too(&mut self, members: Vec<SocketAddr>) {
        let (own, joining) = (self.me.addr, &mut self.joining);
        let is_new = |addr: &SocketAddr| *addr != own && !joining.asked.contains(addr);
        for addr in members.into_iter().filter(is_new) {
            joining.queue.retain(|other| *other != addr);
            joining.queue.push_front(addr);
        }
    }

    fn form_cluster(&mut self) {
        // Nobody needs to admit this node.
        self.joining = Joining::default();
        let cluster = ClusterId(self.rng.next_u128());
        self.save_cluster(cluster, true);
    }

    fn save_cluster(&mut self, cluster: ClusterId, begins: bool) {
        self.joining.saving_cluster = true;
        self.joining.next_at = Time::MAX;
        self.outputs.push_back(Output::Enter { cluster, begins });
    }

    /// The cluster id of [`Output::Enter`] is on disk. The node asks again, now with that id.
    pub fn handle_entered(&mut self, now: Time, cluster: ClusterId) {
        self.notice_pause(now);
        if matches!(self.phase, Phase::Joining) && self.joining.saving_cluster {
            self.joining.saving_cluster = false;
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

    fn become_member(
        &mut self,
        now: Time,
        cluster: ClusterId,
        incarnation: Incarnation,
        updates: Vec<Update>,
    ) {
        if incarnation > self.me.incarnation && incarnation < INCARNATION_MAX {
            self.me.incarnation = incarnation;
            self.outputs.push_back(Output::Incarnation(incarnation));
        }
        self.phase = Phase::Member;
        self.next_announce = now;
        self.next_reconnect = now + config::RECONNECT_PERIOD;
        self.outputs.push_back(Output::Joined { member: self.me.clone(), cluster });
        let own = Update::own(&self.me);
        self.members.merge(now, own.clone());
        self.gossip.push(now, own);
        self.record_own(now, EventKind::Joined);
        let recorded = self.events.len();
        self.apply_updates(now, updates);
        // The others had joined before.
        let mut news = self.events.split_off(recorded);
        news.retain(|event| event.kind != EventKind::Joined);
        self.events.append(&mut news);
        if !self.is_member() {
            return;
        }
        self.broadcast(&Update::own(&self.me));
        self.announce(now);
    }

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
        self.broadcast(&Update::own(&self.me));
        let addr = self.me.addr;
        self.tell_introducers(&Message::Leave { addr });
    }
}
