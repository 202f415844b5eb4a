//! Admission of joining nodes by a member: name conflicts, cluster identity and reachability.
//!
//! Before admitting a node, a member connects to its advertised address. Otherwise a node behind a
//! firewall would become a member that nobody can use. If this member cannot connect, it refers the
//! node to other members.

use std::net::SocketAddr;

use dlc_messages::membership::{
    JoinRefusal, JoinRequest, MembershipReply, MembershipRequest, Update, WaitReason,
};
use dlc_types::{Incarnation, Member, MemberState, NodeId, Time, WallTime};

use crate::members::is_live;
use crate::{ExchangeError, ExchangePurpose, INCARNATION_MAX, Membership, Phase, config};

/// A pending or cached check of whether this member can connect to a joining node.
#[derive(Clone, Debug)]
pub(super) struct ReachabilityCheck {
    /// The join time, which identifies the process.
    joined: WallTime,
    /// When the check started or completed.
    at: Time,
    /// `Ok` if the node is reachable over TCP, with whether UDP datagrams reach it too. `Err` while
    /// the check is pending, or if it has failed.
    result: Result<bool, WaitReason>,
}

impl Membership {
    /// Handles a join request.
    pub(super) fn admit(&mut self, now: Time, request: JoinRequest) -> MembershipReply {
        let JoinRequest { mut member, cluster: claimed, .. } = request;
        if let Some(refusal) = self.reject_duplicate(now, &member) {
            return refusal;
        }
        let cluster = match self.cluster {
            Some(cluster) if self.is_member() => cluster,
            _ => return MembershipReply::Absent,
        };
        if member.state != MemberState::Alive || member.incarnation >= INCARNATION_MAX {
            self.stats.invalid += 1;
            return MembershipReply::Refused(JoinRefusal::Invalid);
        }
        if let Some(own) = claimed.filter(|own| *own != cluster) {
            let served = cluster;
            return MembershipReply::Refused(JoinRefusal::WrongCluster { own, served });
        }
        if !self.me.can_reach(&member) {
            self.unroutable_joiner = Some(member.addr);
            return MembershipReply::Wait(WaitReason::NetworkMismatch {
                own: member.addr,
                member: self.me.addr,
            });
        }
        if let Some(record) = self.members.record(&member.node) {
            let holder = record.member.clone();
            if is_live(holder.state)
                && (holder.storage, holder.addr) != (member.storage, member.addr)
            {
                return self.probe_holder(now, &holder, &member);
            }
            // The new record must supersede the old record of this name.
            let next = Incarnation(holder.incarnation.0 + 1);
            member.incarnation = member.incarnation.max(next);
        }
        if self.members.view().members.len() >= config::MEMBERS_MAX {
            return MembershipReply::Wait(WaitReason::Busy);
        }
        let receives_datagrams = match self.check_reachability(now, &member) {
            Ok(receives_datagrams) => receives_datagrams,
            Err(WaitReason::Unreachable(_)) => {
                let others = self.members.successors_of(&self.me.node).map(|other| other.addr);
                let others = others.take(config::REFERRALS_MAX).collect();
                return MembershipReply::Unreachable { others };
            }
            Err(reason) => return MembershipReply::Wait(reason),
        };
        // A new node must first persist the cluster id, and then repeat its request.
        if claimed.is_none() {
            return MembershipReply::SaveCluster { cluster };
        }
        let incarnation = member.incarnation;
        self.checks.remove(&member.addr);
        self.apply_updates(now, vec![Update::about_self(&member)]);
        MembershipReply::Welcome {
            cluster,
            incarnation,
            updates: self.members.updates(),
            gets_datagrams: receives_datagrams,
        }
    }

    /// Returns the reply that rejects a joining node with this node's own name, such as one that
    /// runs on a clone of its data directory. Returns `None` if there is no conflict. This node may
    /// itself still be joining.
    fn reject_duplicate(&mut self, now: Time, member: &Member) -> Option<MembershipReply> {
        let is_running = matches!(self.phase, Phase::Joining | Phase::Member);
        if member.node != self.me.node || !is_running {
            return None;
        }
        let is_clone = member.storage == self.me.storage;
        // A node whose address has changed may reach itself at the old one.
        if is_clone && member.addr == self.me.addr {
            return Some(MembershipReply::Absent);
        }
        // Another node may take the name as long as this one is not a member.
        if !is_clone && !self.is_member() {
            return None;
        }
        let refusal = self.refuse_name(now, &member.node, self.me.addr, is_clone);
        Some(MembershipReply::Refused(refusal))
    }

    /// Builds the refusal for a name that the node at `holder` owns, and suggests a free name.
    pub(super) fn refuse_name(
        &mut self,
        now: Time,
        taken: &NodeId,
        holder: SocketAddr,
        is_clone: bool,
    ) -> JoinRefusal {
        self.suggested_names.retain(|_, at| now.since(*at) < config::CHECK_LIFETIME);
        let free = self.free_name(taken);
        // Reserve it, so that machines starting together get different suggestions.
        self.suggested_names.insert(free.clone(), now);
        if is_clone {
            JoinRefusal::ClonedDataDirectory { holder, suggested_name: free }
        } else {
            JoinRefusal::NameInUse { holder, suggested_name: free }
        }
    }

    /// Returns the first unused name among `NAME-2`, `NAME-3` and so on.
    fn free_name(&self, taken: &NodeId) -> NodeId {
        let mut base = taken.as_str();
        // If `NAME` and `NAME-2` are both taken, suggest `NAME-3` rather than `NAME-2-2`.
        if let Some((prefix, number)) = base.rsplit_once('-')
            && number.parse::<u32>().is_ok()
            && NodeId::new(prefix).is_ok_and(|id| self.is_name_taken(&id))
        {
            base = prefix;
        }
        let names = (2..=u32::MAX).map(|number| {
            let number = format!("-{number}");
            let length = base.len().min(NodeId::LENGTH_MAX - number.len());
            NodeId::new(&format!("{}{number}", &base[..length])).expect("a valid name")
        });
        let mut free = names.filter(|name| !self.is_name_taken(name));
        free.next().expect("there are fewer members than names")
    }

    fn is_name_taken(&self, name: &NodeId) -> bool {
        *name == self.me.node
            || self.members.record(name).is_some()
            || self.suggested_names.contains_key(name)
    }

    /// Handles a join under a name that a live member with another address or data directory holds.
    /// The newcomer must retry until that member has acked a fresh probe, which gets the newcomer
    /// refused, or has been removed, which frees the name.
    fn probe_holder(&mut self, now: Time, holder: &Member, newcomer: &Member) -> MembershipReply {
        let since = self.holder_probes.get(&holder.node).copied();
        let since = since.filter(|since| now.since(*since) < config::CHECK_LIFETIME);
        let acked_at = self.detector.acked_at(&holder.node);
        if since.is_some_and(|since| acked_at.is_some_and(|at| at > since)) {
            self.holder_probes.remove(&holder.node);
            let is_clone = holder.storage == newcomer.storage;
            let refusal = self.refuse_name(now, &holder.node, holder.addr, is_clone);
            return MembershipReply::Refused(refusal);
        }
        if since.is_none() {
            self.holder_probes.retain(|_, since| now.since(*since) < config::CHECK_LIFETIME);
            self.holder_probes.insert(holder.node.clone(), now);
            let server = holder.server_id();
            self.detector.probe_now(now, &server, true, None);
            self.run_detector(now);
        }
        MembershipReply::Wait(WaitReason::ProbingHolder)
    }

    /// Checks that this member can connect to `member`, and returns whether `member` receives
    /// datagrams. Fails with the reason to wait while the check is pending or if it cannot connect.
    pub(super) fn check_reachability(
        &mut self,
        now: Time,
        member: &Member,
    ) -> Result<bool, WaitReason> {
        let addr = member.addr;
        self.checks.retain(|_, check| now.since(check.at) < config::CHECK_LIFETIME);
        match self.checks.get(&addr) {
            Some(check) if check.joined == member.joined => check.result.clone(),
            None if self.checks.len() >= config::CHECKS_MAX => Err(WaitReason::Busy),
            _ => {
                let check = ReachabilityCheck {
                    joined: member.joined,
                    at: now,
                    result: Err(WaitReason::Connecting(addr)),
                };
                self.checks.insert(addr, check);
                let request = MembershipRequest::Probe {
                    target: member.server_id(),
                    joined: member.joined,
                    is_new: true,
                };
                self.start_exchange(now, addr, request, ExchangePurpose::Check);
                Err(WaitReason::Connecting(addr))
            }
        }
    }

    pub(super) fn handle_check_result(
        &mut self,
        now: Time,
        addr: SocketAddr,
        result: Result<MembershipReply, ExchangeError>,
    ) {
        if let Some(check) = self.checks.get_mut(&addr) {
            check.at = now;
            check.result = match result {
                Ok(MembershipReply::Present { gets_datagrams: receives_datagrams, .. }) => {
                    Ok(receives_datagrams)
                }
                _ => Err(WaitReason::Unreachable(addr)),
            };
        }
    }
}
