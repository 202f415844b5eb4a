//! Updates that travel on pings and acks.
//!
//! Decides: which updates a datagram carries, and how often each is sent. Leaves to others: which
//! updates exist (`members`), and what is sent to everyone at once (`suspicion`).
//!
//! Every change is also broadcast once, and some of these datagrams are lost. Piggybacking repairs
//! that: a member exchanges pings and acks with six ring neighbours, and repeats each update to
//! each of them about twice. A member that still missed an update is found by the digest of its
//! view (`convergence`).
//!
//! Source: SWIM, section 4.1 (infection-style dissemination by piggybacking).

use std::collections::BTreeMap;

use dlc_protocol::datagram_size;
use dlc_protocol::membership::{DATAGRAM_PAYLOAD, MemberDatagram, Update};
use dlc_protocol::types::{NodeId, Time};

use crate::config::PIGGYBACK_MAX;

#[derive(Clone, Debug)]
struct Queued {
    update: Update,
    since: Time,
    sent: u32,
}

/// The newest update about each member, until it has been sent often enough.
#[derive(Clone, Debug, Default)]
pub struct Gossip {
    queue: BTreeMap<NodeId, Queued>,
}

impl Gossip {
    /// Queues `update`. It replaces an older update about the same member.
    pub fn push(&mut self, now: Time, update: Update) {
        let node = update.member.node.clone();
        let new = Queued { update, since: now, sent: 0 };
        self.queue.insert(node, new);
    }

    /// Drops updates that were queued before `since`. Such updates exist if that many members joined
    /// or failed at once that the datagrams had no room. Members that missed them notice by the
    /// digest of their views.
    pub fn expire(&mut self, since: Time) {
        self.queue.retain(|_, queued| queued.since >= since);
    }

    /// Adds as many updates to `datagram` as fit, those sent least often first.
    pub fn piggyback(&mut self, datagram: &mut MemberDatagram) {
        // One byte says that the datagram is from a member.
        let mut size = 1 + datagram_size(datagram);
        let mut waiting: Vec<&mut Queued> = self.queue.values_mut().collect();
        waiting.sort_by_key(|queued| queued.sent);
        for Queued { update, sent, .. } in waiting {
            let mut others = datagram.updates.iter();
            if others.any(|other| other.member.node == update.member.node) {
                continue;
            }
            size += datagram_size(update);
            if size > DATAGRAM_PAYLOAD {
                break;
            }
            datagram.updates.push(update.clone());
            *sent += 1;
        }
        self.queue.retain(|_, queued| queued.sent < PIGGYBACK_MAX);
    }
}
