//! Sending, validating and dispatching membership datagrams.
//!
//! A datagram identifies its sender only by a short hash, its tag. A receiver that does not know
//! the tag exchanges full member lists with the sender, and ignores its pings until then.

use std::net::SocketAddr;

use dlc_messages::membership::{
    Datagram, MemberDatagram, Message, RecipientTag, SenderTag, Update, ViewDigest,
};
use dlc_types::{Member, MemberState, NodeId, Time};

use crate::detector::Requester;
use crate::{Membership, Output, Phase};

impl Membership {
    /// Handles a datagram. Invalid and misaddressed ones are dropped and counted.
    pub fn handle_datagram(&mut self, now: Time, from: SocketAddr, datagram: Datagram) {
        self.detect_pause(now);
        if !matches!(self.phase, Phase::Member | Phase::Leaving { .. }) {
            self.stats.not_member += 1;
            return;
        }
        match datagram {
            Datagram::Member(datagram) => self.handle_member_datagram(now, from, datagram),
            Datagram::SyncWith(member) => self.sync_with(now, member),
        }
        self.finish_input(now);
    }

    fn handle_member_datagram(&mut self, now: Time, from: SocketAddr, datagram: MemberDatagram) {
        let own_tag = self.cluster.map(|cluster| RecipientTag::of(cluster, Some(&self.me.node)));
        if own_tag != Some(datagram.to) {
            self.stats.wrong_destination += 1;
            return;
        }
        let sender = self.members.by_tag(datagram.from);
        let sender = sender.map(|record| record.member.node.clone());
        self.apply_updates_from(now, sender.as_ref(), datagram.updates);
        // An unknown sender may have introduced itself with an update.
        let Some(record) = self.members.by_tag(datagram.from) else {
            self.stats.unknown_senders += 1;
            return self.sync_with(now, from);
        };
        if record.member.node == self.me.node {
            // Another process uses this node's name. The other members will notify one of the two.
            self.stats.invalid += 1;
            return;
        }
        let sender = Member { incarnation: datagram.incarnation, ..record.member.clone() };
        self.handle_member_message(now, from, &sender, datagram.message);
    }

    /// Dispatches a message. `sender` carries the incarnation that the datagram claims.
    fn handle_member_message(
        &mut self,
        now: Time,
        from: SocketAddr,
        sender: &Member,
        message: Message,
    ) {
        self.detector.record_heard(now, &sender.node);
        match message {
            Message::Ping { sequence, digest } => {
                self.compare_digest(now, from, sender, digest);
                self.acknowledge(from, sender, sequence, Some(digest));
            }
            Message::Ack { sequence, digest } => {
                // An ack omits the digest if it equals the digest in the ping.
                let digest = digest.unwrap_or_else(|| self.members.digest());
                self.compare_digest(now, from, sender, digest);
                self.detector.handle_ack(now, &sender.server_id(), sequence);
                self.run_probe_actions(now);
            }
            Message::PingReq { sequence, target, connect } => {
                self.acknowledge(from, sender, sequence, None);
                if target != self.me.node
                    && let Some(member) = self.members.live(&target)
                {
                    let requester = Requester { node: sender.node.clone(), addr: from, sequence };
                    let server = member.server_id();
                    self.detector.probe_now(now, &server, connect, Some(requester));
                }
            }
            Message::IndirectAck { sequence, target } => {
                self.detector.handle_ack(now, &target, sequence);
                self.run_probe_actions(now);
            }
            Message::Gossip => {}
            // These are for introducers.
            Message::Announce { .. } | Message::Leave { .. } => self.stats.invalid += 1,
        }
    }

    /// Returns the update that tells `sender` it was suspected, removed or replaced, if any.
    fn correction(&self, sender: &Member) -> Vec<Update> {
        match self.members.record(&sender.node) {
            Some(record) if is_stale(&record.member, sender) => vec![record.update()],
            _ => Vec::new(),
        }
    }

    /// Acks a ping. `ping_digest` is the digest of the sender's member list, or `None` if the
    /// message was a request for an indirect probe.
    fn acknowledge(
        &mut self,
        to: SocketAddr,
        sender: &Member,
        sequence: u64,
        ping_digest: Option<ViewDigest>,
    ) {
        let mut extra = self.correction(sender);
        if matches!(self.phase, Phase::Leaving { .. }) {
            extra.push(Update::about_self(&self.me));
        }
        let digest = Some(self.members.digest()).filter(|digest| ping_digest != Some(*digest));
        let message = Message::Ack { sequence, digest };
        self.transmit(to, Some(&sender.node), message, extra);
    }

    /// Pings a live or removed member. A suspected or removed member learns its state from the
    /// ping.
    pub(super) fn ping(&mut self, target: &NodeId, sequence: u64) {
        let Some(record) = self.members.record(target) else {
            return;
        };
        let addr = record.member.addr;
        let mut extra = Vec::new();
        if record.member.state != MemberState::Alive {
            extra.push(record.update());
        }
        let digest = self.members.digest();
        let message = Message::Ping { sequence, digest };
        self.transmit(addr, Some(target), message, extra);
    }

    /// Sends a message with `updates` to the member `node`, or to an introducer if that is `None`.
    /// Queued gossip is piggybacked on pings and acks.
    pub(super) fn transmit(
        &mut self,
        to: SocketAddr,
        node: Option<&NodeId>,
        message: Message,
        updates: Vec<Update>,
    ) {
        let Some(cluster) = self.cluster else {
            return;
        };
        let carries_updates = matches!(message, Message::Ping { .. } | Message::Ack { .. });
        let mut datagram = MemberDatagram {
            to: RecipientTag::of(cluster, node),
            from: SenderTag::of(&self.me.server_id()),
            incarnation: self.me.incarnation,
            message,
            updates,
        };
        if carries_updates {
            self.gossip.piggyback(&mut datagram);
        }
        let datagram = Datagram::Member(datagram);
        self.outputs.push_back(Output::Transmit { to, datagram });
    }
}

/// Returns whether the cluster knows a newer incarnation or a worse state than `sender` claims.
fn is_stale(recorded: &Member, sender: &Member) -> bool {
    recorded.incarnation > sender.incarnation
        || recorded.incarnation == sender.incarnation && recorded.state != MemberState::Alive
}
