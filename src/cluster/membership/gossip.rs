//! Infection-style dissemination: updates piggybacked on pings and acks (SWIM, section 4.1).
//!
//! Every change is also broadcast once (see `suspicion`), and piggybacking makes up for lost
//! broadcasts. A member exchanges pings and acks with six ring neighbours, and repeats each update
//! to each of them about twice. A member that still misses an update is detected by the digest of
//! its member list (see `anti_entropy`).

use std::collections::BTreeMap;

use dlc_messages::datagram_size;
use dlc_messages::membership::{DATAGRAM_PAYLOAD_MAX, MemberDatagram, Update};
use dlc_types::{NodeId, Time};

use crate::config::PIGGYBACK_MAX;

#[derive(Clone, Debug)]
struct QueuedUpdate {
    update: Update,
    since: Time,
    /// Number of datagrams on which the update has been piggybacked.
    sent: u32,
}

/// Queue of the latest update about each member, held until it has been sent often enough.
#[derive(Clone, Debug, Default)]
pub(crate) struct Gossip {
    queue: BTreeMap<NodeId, QueuedUpdate>,
}

impl Gossip {
    /// Queues `update`, replacing any older update about the same member.
    pub(crate) fn push(&mut self, now: Time, update: Update) {
        let node = update.member.node.clone();
        let new = QueuedUpdate { update, since: now, sent: 0 };
        self.queue.insert(node, new);
    }

    /// Drops the updates that were queued before `since`.
    ///
    /// Updates only get that old when so many members join or fail at once that the datagrams have
    /// no room for them. Members that missed them catch up with a full sync, because the digests of
    /// their member lists differ.
    pub(crate) fn expire(&mut self, since: Time) {
        self.queue.retain(|_, queued| queued.since >= since);
    }

    /// Adds as many updates to `datagram` as fit, least often sent first.
    pub(crate) fn piggyback(&mut self, datagram: &mut MemberDatagram) {
        // One byte is the tag of `Datagram::Member`.
        let mut size = 1 + datagram_size(datagram);
        let mut waiting: Vec<&mut QueuedUpdate> = self.queue.values_mut().collect();
        waiting.sort_by_key(|queued| queued.sent);
        for QueuedUpdate { update, sent, .. } in waiting {
            let mut others = datagram.updates.iter();
            if others.any(|other| other.member.node == update.member.node) {
                continue;
            }
            size += datagram_size(update);
            if size > DATAGRAM_PAYLOAD_MAX {
                break;
            }
            datagram.updates.push(update.clone());
            *sent += 1;
        }
        self.queue.retain(|_, queued| queued.sent < PIGGYBACK_MAX);
    }
}
