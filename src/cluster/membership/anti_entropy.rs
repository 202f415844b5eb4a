//! Anti-entropy and partition healing.
//!
//! Pings and acks carry a digest of the sender's view. Two members whose digests keep differing
//! perform a push-pull sync of their full state over TCP. Members also ping removed members and
//! announce themselves to the introducers, so that the sides of a partition find each other again.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use dlc_messages::membership::{MembershipRequest, Message, ViewDigest};
use dlc_types::{Member, MemberState, NodeId, SUCCESSORS, Time};

use crate::{DIVERGENT_VIEWS_MAX, ExchangePurpose, Membership, config};

/// Reconnection attempts are more frequent for this long after startup or the latest removal.
const RECONNECT_EAGER: Duration = Duration::from_secs(60);

/// A member whose digest of the member list differs from this node's.
#[derive(Clone, Debug)]
pub(super) struct DivergentView {
    pub(super) since: Time,
    pub(super) digest: ViewDigest,
    pub(super) addr: SocketAddr,
}

impl Membership {
    /// Compares the digest of the member list of `sender` with this node's, and schedules or
    /// cancels a full sync.
    pub(super) fn compare_digest(
        &mut self,
        now: Time,
        from: SocketAddr,
        sender: &Member,
        digest: ViewDigest,
    ) {
        let record = self.members.record(&sender.node);
        let unknown = record.is_none_or(|record| record.member.incarnation < sender.incarnation);
        let leaving = record.is_some_and(|record| record.member.state == MemberState::Left);
        if !unknown && (leaving || digest == self.members.digest()) {
            self.divergent_views.remove(&sender.node);
            return;
        }
        let since = match self.divergent_views.get(&sender.node) {
            Some(divergent) => divergent.since,
            None if self.divergent_views.len() >= DIVERGENT_VIEWS_MAX => return,
            // A sync with an unknown member or incarnation is due immediately.
            None if unknown => now - config::SYNC_AFTER,
            None => now,
        };
        let divergent = DivergentView { since, digest, addr: from };
        self.divergent_views.insert(sender.node.clone(), divergent);
    }

    /// Returns when the next full sync is due, or `None` if no peer's member list differs or a sync
    /// is running.
    pub(super) fn sync_due(&self) -> Option<Time> {
        let since = self.divergent_views.values().map(|divergence| divergence.since).min()?;
        if self.is_exchanging(ExchangePurpose::Sync) {
            return None;
        }
        Some(since + config::SYNC_AFTER)
    }

    /// Syncs with the peer whose member list has differed from this node's the longest. Only one
    /// sync runs at a time.
    pub(super) fn sync_if_due(&mut self, now: Time) {
        if self.sync_due().is_none_or(|due| due > now) {
            return;
        }
        let digest = self.members.digest();
        self.divergent_views.retain(|_, peer| peer.digest != digest);
        let longest = self.divergent_views.iter().min_by_key(|(_, peer)| peer.since);
        let due = longest.filter(|(_, peer)| peer.since + config::SYNC_AFTER <= now);
        let Some((node, addr)) = due.map(|(node, peer)| (node.clone(), peer.addr)) else {
            return;
        };
        // If the sync fails, the next ping or ack with a different digest schedules another.
        self.divergent_views.remove(&node);
        self.sync_with(now, addr);
    }

    /// Starts a full state sync with the member at `addr`, unless one is already running.
    pub(super) fn sync_with(&mut self, now: Time, addr: SocketAddr) {
        let Some(cluster) = self.cluster else { return };
        if self.is_exchanging(ExchangePurpose::Sync) {
            return;
        }
        self.stats.syncs += 1;
        let request = MembershipRequest::Sync {
            cluster,
            from: self.me.node.clone(),
            updates: self.members.updates(),
        };
        self.start_exchange(now, addr, request, ExchangePurpose::Sync);
    }

    /// Pings one removed member, to heal partitions. Only its ring predecessors do so, which keeps
    /// the cost per member independent of the cluster size.
    ///
    /// Also syncs with one former member that has not been seen since startup and, if this node
    /// receives no datagrams, asks its successor to test that again.
    pub(super) fn reconnect(&mut self, now: Time) {
        let failed: Vec<NodeId> = self
            .members
            .tombstones()
            .filter_map(|(_, node)| self.members.record(node))
            .filter(|record| record.member.state == MemberState::Failed)
            .filter(|record| self.is_predecessor(&record.member.node, SUCCESSORS))
            .map(|record| record.member.node.clone())
            .collect();
        let newest = self.members.tombstones().next_back().map(|(at, _)| *at);
        // If no member was removed, count from about the time of the join, so that the attempts to
        // reach former members slow down too.
        let newest = newest.unwrap_or(self.joining.alone_at);
        let eager = now.since(newest) < RECONNECT_EAGER;
        let factor = if eager { 1 } else { 5 };
        self.next_reconnect = now + config::RECONNECT_PERIOD * factor;
        if !failed.is_empty() {
            let chosen = self.rng.below(failed.len() as u64) as usize;
            // No probe has the sequence number 0, so the ack does not complete a probe.
            self.ping(&failed[chosen], 0);
        }
        let next = self.members.successors_of(&self.me.node).next();
        if let Some(addr) = next.map(|next| next.addr)
            && !self.receives_datagrams
        {
            let request = MembershipRequest::CheckDatagrams(self.me.clone());
            self.start_exchange(now, addr, request, ExchangePurpose::CheckSelf);
        }
        // A node that started alone has no records of the others, only their addresses.
        let members = &self.members.view().members;
        let former = &mut self.contacts.former_members;
        former.retain(|addr| members.values().all(|member| member.addr != *addr));
        if !former.is_empty() {
            let chosen = former[self.rng.below(former.len() as u64) as usize];
            self.sync_with(now, chosen);
        }
    }

    /// Announces this member's address and the digest of its member list to the introducers.
    pub(super) fn announce(&mut self, now: Time) {
        self.next_announce = now + config::ANNOUNCE_PERIOD;
        let addr = self.me.addr;
        let digest = self.members.digest();
        self.send_to_introducers(&Message::Announce { addr, digest });
    }

    /// Sends `message` to each configured introducer, and to the same ports on this machine, where
    /// an introducer may have been started without this node's knowledge.
    pub(super) fn send_to_introducers(&mut self, message: &Message) {
        let mut introducers = BTreeSet::new();
        for addr in &self.contacts.introducers {
            introducers.insert(*addr);
            introducers.insert(SocketAddr::new(self.me.addr.ip(), addr.port()));
        }
        for introducer in introducers {
            self.transmit(introducer, None, message.clone(), Vec::new());
        }
    }
}
