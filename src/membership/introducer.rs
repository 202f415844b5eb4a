//! The introducer: a discovery service that refers joining nodes to existing members.
//!
//! The introducer is not a member and does not admit nodes; members do (see `admission`). It holds
//! only soft state: members announce themselves every second, so it can be restarted or replaced at
//! any time.
//!
//! It also authorizes the bootstrap of a new cluster. It cannot distinguish its first start from a
//! move to another machine, where it knows no members yet. It therefore authorizes only a node on
//! its own machine, and only after it has waited for announcements and knows no members.
//!
//! It is driven like [`Membership`](super::Membership), but has no timers.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use dlc_protocol::membership::{
    Address, Datagram, JoinRequest, MemberDatagram, MembershipReply, MembershipRequest, Message,
    ViewDigest, WaitReason,
};
use dlc_protocol::types::{Rng, Server, Time};

/// Grace period after startup for existing members to announce themselves.
const STARTUP_WAIT: Duration = Duration::from_secs(3);
/// A member that has not announced itself for this long is no longer considered live.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(5);
/// Once a node is authorized to bootstrap a cluster, no other node is for this long. By then, it
/// must have persisted the new cluster's log and id.
pub(super) const FORMING_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of addresses stored. The one that has been silent longest is evicted first.
const MEMBERS_MAX: usize = 5000;
/// Maximum number of members returned to a joining node.
const NAMED_MAX: usize = 5;

/// A member's latest announcement.
#[derive(Clone, Copy, Debug)]
struct Entry {
    /// The announcement's destination hash, which is derived from the cluster id and identifies it.
    cluster: Address,
    /// Digest of the member's view.
    digest: ViewDigest,
    heard: Time,
}

/// The sans-I/O state machine of an introducer.
#[derive(Clone, Debug)]
pub struct Introducer {
    started: Time,
    members: BTreeMap<SocketAddr, Entry>,
    /// The node authorized to bootstrap a cluster, and when that authorization expires.
    forming: Option<(Server, Time)>,
    rng: Rng,
    outputs: VecDeque<(SocketAddr, Datagram)>,
}

impl Introducer {
    /// Creates an introducer that knows no members. `seed` determines its random referrals.
    pub fn new(seed: u64, now: Time) -> Introducer {
        Introducer {
            started: now,
            members: BTreeMap::new(),
            forming: None,
            rng: Rng::new(seed),
            outputs: VecDeque::new(),
        }
    }

    /// Returns the next datagram to send and its destination. Delivery is best effort.
    pub fn poll_output(&mut self) -> Option<(SocketAddr, Datagram)> {
        self.outputs.pop_front()
    }

    /// Handles a member's announcement or departure. Other datagrams are ignored.
    pub fn handle_datagram(&mut self, now: Time, from: SocketAddr, datagram: Datagram) {
        let Datagram::Member(MemberDatagram { to, message, .. }) = datagram else {
            return;
        };
        match message {
            Message::Announce { addr, digest } => {
                let is_new = !self.members.contains_key(&addr);
                let other = self.choose(now, 1, |_, entry| is_new && entry.cluster != to);
                if let Some(other) = other.first() {
                    log::warn!(
                        "two clusters use this introducer: {addr} and {other} belong to different ones, and new nodes join \
                         the larger one. Stop one cluster, or give its nodes another --introducer"
                    );
                }
                self.forming = None;
                self.add(addr, to, digest, now);
                // Heal a partition whose sides do not know each other, such as after a full
                // restart.
                let differs = |_, entry: &Entry| entry.cluster == to && entry.digest != digest;
                if let Some(other) = self.choose(now, 1, differs).pop() {
                    self.outputs.push_back((from, Datagram::Meet(other)));
                }
            }
            Message::Leave { addr } => drop(self.members.remove(&addr)),
            // These are for members.
            _ => {}
        }
    }

    /// Handles a join request and returns the reply. Any other request gets `Absent`.
    ///
    /// `is_local` says whether the request comes from this machine.
    pub fn handle_request(
        &mut self,
        now: Time,
        request: MembershipRequest,
        is_local: bool,
    ) -> MembershipReply {
        let MembershipRequest::Join(request) = request else {
            return MembershipReply::Absent;
        };
        let own = request.cluster.map(|cluster| Address::of(cluster, None));
        let members = self.members_for(now, own, request.member.addr);
        if !members.is_empty() {
            return MembershipReply::Members(members);
        }
        if now < self.started + STARTUP_WAIT {
            return MembershipReply::Wait(WaitReason::Starting);
        }
        // The node already belongs to a cluster, so it can start alone.
        if own.is_some() {
            return MembershipReply::Members(Vec::new());
        }
        match self.refuse_new_cluster(now, &request, is_local) {
            Some(reason) => MembershipReply::Wait(reason),
            None => {
                self.forming = Some((request.member.server(), now + FORMING_TIMEOUT));
                MembershipReply::Form
            }
        }
    }

    /// Returns members of the cluster `own`. If there are none, returns members of the largest
    /// other cluster, which admit a new node or explain the mismatch.
    fn members_for(
        &mut self,
        now: Time,
        own: Option<Address>,
        asker: SocketAddr,
    ) -> Vec<SocketAddr> {
        let is_own = |addr: SocketAddr, entry: &Entry| addr != asker && own == Some(entry.cluster);
        let members = self.choose(now, NAMED_MAX, is_own);
        if !members.is_empty() {
            return members;
        }
        let mut sizes: BTreeMap<Address, usize> = BTreeMap::new();
        let is_other =
            |(addr, entry): &(&SocketAddr, &Entry)| **addr != asker && is_live(entry, now);
        for (_, entry) in self.members.iter().filter(is_other) {
            *sizes.entry(entry.cluster).or_default() += 1;
        }
        let largest = sizes.into_iter().max_by_key(|(_, size)| *size);
        largest.map_or_else(Vec::new, |(cluster, _)| {
            let is_wanted = |addr, entry: &Entry| addr != asker && entry.cluster == cluster;
            self.choose(now, NAMED_MAX, is_wanted)
        })
    }

    fn refuse_new_cluster(
        &self,
        now: Time,
        request: &JoinRequest,
        is_local: bool,
    ) -> Option<WaitReason> {
        let others = self.members.iter();
        let others = others.filter(|(addr, _)| **addr != request.member.addr);
        let last = others.max_by_key(|(_, entry)| entry.heard);
        let forming = self.forming.as_ref();
        let is_other =
            |(server, until): &&(Server, Time)| *until > now && *server != request.member.server();
        if let Some((last, _)) = last {
            Some(WaitReason::MembersSilent { last: *last })
        } else if !request.first || !is_local {
            Some(WaitReason::NoMembers)
        } else {
            forming.filter(is_other).map(|_| WaitReason::Forming)
        }
    }

    /// Returns up to `count` random live members that satisfy `predicate`.
    fn choose(
        &mut self,
        now: Time,
        count: usize,
        is_wanted: impl Fn(SocketAddr, &Entry) -> bool,
    ) -> Vec<SocketAddr> {
        let wanted =
            |(addr, entry): &(&SocketAddr, &Entry)| is_live(entry, now) && is_wanted(**addr, entry);
        let found = self.members.iter().filter(wanted);
        let mut found: Vec<SocketAddr> = found.map(|(addr, _)| *addr).collect();
        let mut chosen = Vec::new();
        while chosen.len() < count && !found.is_empty() {
            let index = self.rng.below(found.len() as u64) as usize;
            chosen.push(found.swap_remove(index));
        }
        chosen
    }

    fn add(&mut self, addr: SocketAddr, cluster: Address, digest: ViewDigest, heard: Time) {
        let entry = Entry { cluster, digest, heard };
        self.members.insert(addr, entry);
        if self.members.len() > MEMBERS_MAX {
            let silent = self.members.iter().min_by_key(|(_, entry)| entry.heard);
            let silent = silent.map(|(addr, _)| *addr);
            silent.and_then(|addr| self.members.remove(&addr));
        }
    }
}

fn is_live(entry: &Entry, now: Time) -> bool {
    now.since(entry.heard) < SILENCE_TIMEOUT
}
