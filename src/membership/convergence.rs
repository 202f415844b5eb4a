//! How views that differ become equal again.
//!
//! Decides: when two members exchange everything they believe, how the parts of a partitioned
//! cluster find each other, and what the introducers are told. Leaves to others: the merge
//! (`members`), and the usual ways of an update (`gossip`, `suspicion`).

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use dlc_protocol::membership::{MembershipRequest, Message, ViewDigest};
use dlc_protocol::types::{Member, MemberState, NodeId, SUCCESSORS, Time};

use crate::members::Record;
use crate::{DIFFERING_VIEWS_MAX, ExchangePurpose, Membership, config};

/// Lost members are sought more often for this long after the newest removal, or after the start.
const RECONNECT_EAGER: Duration = Duration::from_secs(60);

/// A member whose view has another digest than this node's view.
#[derive(Clone, Debug)]
pub(super) struct DifferingView {
    pub(super) since: Time,
    pub(super) digest: ViewDigest,
    pub(super) addr: SocketAddr,
}

impl Membership {
    pub(super) fn compare_digest(
        &mut self,
        now: Time,
        from: SocketAddr,
        sender: &Member,
        digest: ViewDigest,
    ) {
        let record = self.members.record(&sender.node);
        let is_older = |record: &Record| record.member.incarnation < sender.incarnation;
        let unknown = record.is_none_or(is_older);
        let leaving = record.is_some_and(|record| record.member.state == MemberState::Left);
        if !unknown && (leaving || digest == self.members.digest()) {
            self.differing_views.remove(&sender.node);
            return;
        }
        let room = self.differing_views.len() < DIFFERING_VIEWS_MAX;
        // An exchange with an unknown member is due at once.
        let since = if unknown { now - config::SYNC_AFTER } else { now };
        let known = self.differing_views.get(&sender.node).map(|it| it.since);
        if room || known.is_some() {
            let (since, addr) = (known.unwrap_or(since), from);
            let differing = DifferingView { since, digest, addr };
            self.differing_views.insert(sender.node.clone(), differing);
        }
    }

    pub(super) fn sync_due(&self) -> Option<Time> {
        let since = self.differing_views.values().map(|it| it.since).min()?;
        (!self.is_exchanging(ExchangePurpose::Sync)).then(|| since + config::SYNC_AFTER)
    }

    /// Exchanges everything with the member whose view has differed longest. Runs one exchange at a
    /// time.
    pub(super) fn synchronise(&mut self, now: Time) {
        if self.sync_due().is_none_or(|due| due > now) {
            return;
        }
        let digest = self.members.digest();
        self.differing_views.retain(|_, peer| peer.digest != digest);
        let longest = self.differing_views.iter().min_by_key(|(_, peer)| peer.since);
        let due = longest.filter(|(_, peer)| peer.since + config::SYNC_AFTER <= now);
        let Some((node, addr)) = due.map(|(node, peer)| (node.clone(), peer.addr)) else {
            return;
        };
        // If the exchange fails, the next ping or ack with another digest schedules a new one.
        self.differing_views.remove(&node);
        self.synchronise_with(now, addr);
    }

    /// Exchanges everything with the member at `addr`, unless another exchange runs.
    pub(super) fn synchronise_with(&mut self, now: Time, addr: SocketAddr) {
        let is_running = self.is_exchanging(ExchangePurpose::Sync);
        let Some(cluster) = self.cluster.filter(|_| !is_running) else {
            return;
        };
        self.stats.syncs += 1;
        let request = MembershipRequest::Sync {
            cluster,
            from: self.me.node.clone(),
            updates: self.members.updates(),
        };
        self.exchange(now, addr, request, ExchangePurpose::Sync);
    }

    /// Pings one removed member, so that the parts of a partitioned cluster find each other. Only
    /// the ring predecessors of a removed member ping it, so the cost for each member does not grow
    /// with the cluster.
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
        // Members that were not found since the start may never return either.
        let newest = newest.unwrap_or(self.joining.alone_at);
        let eager = now.since(newest) < RECONNECT_EAGER;
        let factor = if eager { 1 } else { 5 };
        self.next_reconnect = now + config::RECONNECT_PERIOD * factor;
        if !failed.is_empty() {
            let chosen = self.rng.below(failed.len() as u64) as usize;
            self.ping(&failed[chosen], 0);
        }
        let next = self.members.after(&self.me.node).next();
        if let Some(addr) = next.map(|next| next.addr).filter(|_| !self.gets_datagrams) {
            let request = MembershipRequest::Check(self.me.clone());
            self.exchange(now, addr, request, ExchangePurpose::CheckSelf);
        }
        // If this node started alone, it has no record of the others.
        let members = &self.members.view().members;
        let lost = &mut self.contacts.former_members;
        lost.retain(|addr| members.values().all(|member| member.addr != *addr));
        if !lost.is_empty() {
            let chosen = lost[self.rng.below(lost.len() as u64) as usize];
            self.synchronise_with(now, chosen);
        }
    }

    /// Tells the introducers where this member is.
    pub(super) fn announce(&mut self, now: Time) {
        self.next_announce = now + config::ANNOUNCE_PERIOD;
        let (addr, digest) = (self.me.addr, self.members.digest());
        self.tell_introducers(&Message::Announce { addr, digest });
    }

    /// One may also have been started on this machine without the knowledge of this node.
    pub(super) fn tell_introducers(&mut self, message: &Message) {
        let given = self.contacts.introducers.iter();
        let here = |addr: &SocketAddr| SocketAddr::new(self.me.addr.ip(), addr.port());
        let introducers: BTreeSet<SocketAddr> =
            given.flat_map(|addr| [*addr, here(addr)]).collect();
        for introducer in introducers {
            self.transmit(introducer, None, message.clone(), Vec::new());
        }
    }
}
