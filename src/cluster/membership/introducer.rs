//! The introducer: a discovery service that refers joining nodes to existing members.
//!
//! The introducer is not a member and does not admit nodes; members do (see `admission`). It holds
//! only soft state: members announce themselves every second, so it can be restarted or replaced at
//! any time.
//!
//! The introducer also authorizes the bootstrap of a new cluster. It cannot distinguish its first
//! start from a move to another machine, where it knows no members yet. It therefore authorizes
//! only a node on its own machine, and only after it has waited for announcements and knows no
//! members.
//!
//! A node can host an introducer, which then also knows whether that node belongs to a cluster.
//!
//! The introducer is driven like [`Membership`](super::Membership), but has no timers.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use dlc_messages::membership::{
    Datagram, JoinRequest, MemberDatagram, MembershipReply, MembershipRequest, Message,
    RecipientTag, ViewDigest, WaitReason,
};
use dlc_types::{Rng, ServerId, Time};

/// Grace period after startup for existing members to announce themselves.
pub const STARTUP_WAIT: Duration = Duration::from_secs(3);
/// Maximum time after startup for which undecryptable datagrams can postpone a new cluster. There
/// is a limit because anyone can send them. It leaves a member time for five handshake attempts,
/// even if it is never told that the restarted introducer has lost their encryption session.
const STARTUP_WAIT_MAX: Duration = Duration::from_secs(30);
/// A member that has not announced itself for this long is no longer considered live.
pub(crate) const SILENCE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a node's exclusive authorization to bootstrap a cluster lasts. By then, the node must
/// have persisted the new cluster's log and id.
pub(super) const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of addresses stored. The one that has been silent longest is evicted first.
const MEMBERS_MAX: usize = 5000;
/// Maximum number of members returned to a joining node.
const REFERRALS_MAX: usize = 5;

/// A member's latest announcement.
#[derive(Clone, Copy, Debug)]
struct Announcement {
    /// The announcement's recipient tag, which is a hash of the cluster id and so identifies the
    /// cluster.
    cluster: RecipientTag,
    /// Digest of the member's list of live members.
    digest: ViewDigest,
    heard: Time,
}

/// The sans-I/O state machine of an introducer.
#[derive(Clone, Debug)]
pub struct Introducer {
    started: Time,
    /// The earliest time to authorize a new cluster. An undecryptable datagram postpones it,
    /// because the sender may be a member that still uses a session from before the introducer's
    /// restart.
    bootstrap_from: Time,
    members: BTreeMap<SocketAddr, Announcement>,
    /// The node authorized to bootstrap a cluster, and when that authorization expires.
    bootstrapping: Option<(ServerId, Time)>,
    host_has_cluster: bool,
    rng: Rng,
    outputs: VecDeque<(SocketAddr, Datagram)>,
}

impl Introducer {
    /// Creates an introducer that knows no members. `seed` determines which members it names to
    /// joining nodes.
    pub fn new(seed: u64, now: Time) -> Introducer {
        Introducer {
            started: now,
            bootstrap_from: now,
            members: BTreeMap::new(),
            bootstrapping: None,
            host_has_cluster: false,
            rng: Rng::new(seed),
            outputs: VecDeque::new(),
        }
    }

    /// Reports that the node which hosts this introducer belongs to a cluster, although it may not
    /// have announced itself yet.
    pub fn handle_host_has_cluster(&mut self) {
        self.host_has_cluster = true;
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
                        "two clusters use this introducer: {addr} and {other} belong to different \
                         ones, and new nodes join the larger one. Stop one cluster, or give its \
                         nodes another --introducer"
                    );
                }
                self.bootstrapping = None;
                self.add(addr, to, digest, now);
                // Heal a partition whose sides do not know each other, such as after a full
                // restart.
                let differs =
                    |_, entry: &Announcement| entry.cluster == to && entry.digest != digest;
                if let Some(other) = self.choose(now, 1, differs).pop() {
                    self.outputs.push_back((from, Datagram::SyncWith(other)));
                }
            }
            Message::Leave { addr } => drop(self.members.remove(&addr)),
            // These are for members.
            _ => {}
        }
    }

    /// Handles a datagram that held no message, such as a handshake or data that cannot be
    /// decrypted.
    ///
    /// Such a datagram postpones the bootstrap of a new cluster, because it suggests that members
    /// exist. After the introducer restarts, it can read nothing from a member until they have a
    /// new encryption session, which packet loss or a flood can delay.
    pub fn handle_unreadable_datagram(&mut self, now: Time) {
        self.bootstrap_from = (now + SILENCE_TIMEOUT).min(self.started + STARTUP_WAIT_MAX);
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
        let own = request.cluster.map(|cluster| RecipientTag::of(cluster, None));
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
        match self.bootstrap_refusal(now, &request, is_local) {
            Some(reason) => MembershipReply::Wait(reason),
            None => {
                self.bootstrapping = Some((request.member.server_id(), now + BOOTSTRAP_TIMEOUT));
                MembershipReply::Bootstrap
            }
        }
    }

    /// Returns members of the cluster `own`. If there are none, returns members of the largest
    /// other cluster, which admit a new node or explain the mismatch.
    fn members_for(
        &mut self,
        now: Time,
        own: Option<RecipientTag>,
        requester: SocketAddr,
    ) -> Vec<SocketAddr> {
        let members = self.choose(now, REFERRALS_MAX, |addr, entry| {
            addr != requester && own == Some(entry.cluster)
        });
        if !members.is_empty() {
            return members;
        }
        let mut sizes: BTreeMap<RecipientTag, usize> = BTreeMap::new();
        for (addr, entry) in &self.members {
            if *addr != requester && is_live(entry, now) {
                *sizes.entry(entry.cluster).or_default() += 1;
            }
        }
        let Some((largest, _)) = sizes.into_iter().max_by_key(|(_, size)| *size) else {
            return Vec::new();
        };
        self.choose(now, REFERRALS_MAX, |addr, entry| addr != requester && entry.cluster == largest)
    }

    /// Returns why the requesting node may not bootstrap a new cluster now, or `None` if it may.
    fn bootstrap_refusal(
        &self,
        now: Time,
        request: &JoinRequest,
        is_local: bool,
    ) -> Option<WaitReason> {
        let others = self.members.iter();
        let others = others.filter(|(addr, _)| **addr != request.member.addr);
        // A cluster exists, and its silent members may return.
        if let Some((last, _)) = others.max_by_key(|(_, entry)| entry.heard) {
            return Some(WaitReason::MembersSilent { last: *last });
        }
        // A cluster may exist whose members have not announced themselves yet.
        if now < self.bootstrap_from || self.host_has_cluster {
            return Some(WaitReason::Starting);
        }
        // The founder must run on the machine of its first introducer, and must be able to vote.
        if !request.is_first_introducer || !is_local || request.member.is_worker {
            return Some(WaitReason::NoMembers);
        }
        // Another node is already authorized to bootstrap.
        if let Some((server, until)) = &self.bootstrapping
            && *until > now
            && *server != request.member.server_id()
        {
            return Some(WaitReason::Forming);
        }
        None
    }

    /// Returns up to `count` random live members that satisfy `predicate`.
    fn choose(
        &mut self,
        now: Time,
        count: usize,
        predicate: impl Fn(SocketAddr, &Announcement) -> bool,
    ) -> Vec<SocketAddr> {
        let mut found = Vec::new();
        for (addr, entry) in &self.members {
            if is_live(entry, now) && predicate(*addr, entry) {
                found.push(*addr);
            }
        }
        let mut chosen = Vec::new();
        while chosen.len() < count && !found.is_empty() {
            let index = self.rng.below(found.len() as u64) as usize;
            chosen.push(found.swap_remove(index));
        }
        chosen
    }

    /// Records an announcement. If the table is full, evicts the member that has been silent
    /// longest.
    fn add(&mut self, addr: SocketAddr, cluster: RecipientTag, digest: ViewDigest, heard: Time) {
        let entry = Announcement { cluster, digest, heard };
        self.members.insert(addr, entry);
        if self.members.len() > MEMBERS_MAX
            && let Some((&oldest, _)) = self.members.iter().min_by_key(|(_, entry)| entry.heard)
        {
            self.members.remove(&oldest);
        }
    }
}

fn is_live(entry: &Announcement, now: Time) -> bool {
    now.since(entry.heard) < SILENCE_TIMEOUT
}
