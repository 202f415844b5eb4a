//! Membership messages: SWIM datagrams over UDP, and join, sync and probe requests over TCP.
//!
//! Members send datagrams every second, so sender and recipient are identified by short hashes
//! rather than by name. "SWIM" is Das, Gupta and Motivala, *SWIM: Scalable Weakly-consistent
//! Infection-style Process Group Membership Protocol*.

use std::net::SocketAddr;

use dlc_types::text::list;
use dlc_types::{ClusterId, Incarnation, Member, NodeId, ServerId, WallTime};
use serde::{Deserialize, Serialize};

/// Maximum datagram size in bytes. It fits the minimum IPv6 MTU of 1,280 without fragmentation.
pub const DATAGRAM_MAX: usize = 1200;
/// Bytes that encryption adds to a datagram.
pub const OVERHEAD_BYTES: usize = 19;
/// Maximum size of a datagram before encryption, in bytes.
pub const DATAGRAM_PAYLOAD_MAX: usize = DATAGRAM_MAX - OVERHEAD_BYTES;

/// A gossiped claim about one member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Update {
    /// The member's record.
    pub member: Member,
    /// The origin of the claim: the member itself, or the node that suspected or removed it.
    pub source: NodeId,
}

impl Update {
    /// Creates the update that `member` makes about itself.
    pub fn about_self(member: &Member) -> Update {
        Update { member: member.clone(), source: member.node.clone() }
    }
}

/// Identifies the sender of a datagram by a hash of its name and storage id. The probability of a
/// collision among 4,096 members is about 10^-12.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SenderTag([u8; 8]);

impl SenderTag {
    /// Computes the tag of `server`.
    pub fn of(server: &ServerId) -> SenderTag {
        let mut hasher = blake3::Hasher::new();
        hasher.update(b"member ");
        hasher.update(server.node.as_str().as_bytes());
        hasher.update(&server.storage.0.to_be_bytes());
        SenderTag(truncated_hash(&hasher))
    }
}

/// Identifies the recipient of a datagram by a hash of its name and cluster. Without it, a process
/// of another cluster, or one that took over a dead member's port, would reply in its place.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RecipientTag([u8; 4]);

impl RecipientTag {
    /// Computes the tag of the node `to` in `cluster`. `None` stands for an introducer.
    pub fn of(cluster: ClusterId, to: Option<&NodeId>) -> RecipientTag {
        let mut hasher = blake3::Hasher::new();
        hasher.update(b"receiver ");
        hasher.update(&cluster.0.to_be_bytes());
        hasher.update(to.map_or("", NodeId::as_str).as_bytes());
        RecipientTag(truncated_hash(&hasher))
    }
}

fn truncated_hash<const N: usize>(hasher: &blake3::Hasher) -> [u8; N] {
    let mut prefix = [0; N];
    prefix.copy_from_slice(&hasher.finalize().as_bytes()[..N]);
    prefix
}

/// A hash of a membership view. Members with the same view have the same digest.
pub type ViewDigest = [u8; 8];

/// The plaintext of a UDP datagram.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Datagram {
    /// From a member.
    Member(MemberDatagram),
    /// From an introducer: sync with the member at this address, whose view of the cluster differs.
    SyncWith(SocketAddr),
}

/// A datagram from a member to another member or to an introducer. A recipient that does not know
/// the sender starts a full state sync with it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberDatagram {
    /// The intended recipient.
    pub to: RecipientTag,
    /// The member that has sent the datagram.
    pub from: SenderTag,
    /// The sender's incarnation: SWIM's counter, which a member raises to refute a suspicion.
    pub incarnation: Incarnation,
    /// The probe, reply or announcement.
    pub message: Message,
    /// Piggybacked gossip.
    pub updates: Vec<Update>,
}

/// A message of the failure detector.
///
/// ```text
/// monitor ── Ping ──▶ target        monitor ─── PingReq ───▶ helper ── Ping ──▶ target
///         ◀── Ack ───                       ◀───── Ack ─────        ◀── Ack ───
///                                           ◀─ IndirectAck ─
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    /// A direct probe.
    Ping {
        /// Echoed in the reply.
        sequence: u64,
        /// The digest of the sender's view.
        digest: ViewDigest,
    },
    /// The reply to `Ping`. The receiver of a `PingReq` also sends it immediately. The requester
    /// then knows that its own network works, even if the target is dead.
    Ack {
        /// Echoed from the request.
        sequence: u64,
        /// The digest of the sender's view; `None` if it equals the digest in the ping.
        digest: Option<ViewDigest>,
    },
    /// An indirect probe: asks a helper to ping a target that has not replied to the sender.
    PingReq {
        /// Echoed in the replies.
        sequence: u64,
        /// The member to probe.
        target: NodeId,
        /// Whether the helper should connect to the target at once, because the target has closed
        /// or refused a TCP connection.
        connect: bool,
    },
    /// From a helper: the target of a `PingReq` has replied.
    IndirectAck {
        /// Echoed from the `PingReq`.
        sequence: u64,
        /// The member that replied.
        target: ServerId,
    },
    /// Carries only the piggybacked updates.
    Gossip,
    /// A periodic heartbeat from a member to an introducer.
    Announce {
        /// The address at which other members reach the sender.
        addr: SocketAddr,
        /// The digest of the sender's view.
        digest: ViewDigest,
    },
    /// To an introducer: the sender is leaving.
    Leave {
        /// The address that the sender has announced.
        addr: SocketAddr,
    },
}

/// A membership request over TCP. Each gets one [`MembershipReply`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MembershipRequest {
    /// Asks an introducer for the addresses of members, or a member for admission.
    Join(JoinRequest),
    /// Asks the receiver to test whether UDP datagrams now reach the sender, a member that could
    /// not receive datagrams when it joined. The reply is `Present` or `Wait`.
    CheckDatagrams(Member),
    /// Push-pull anti-entropy: two members exchange their full state, including removed members.
    Sync {
        /// The sender's cluster.
        cluster: ClusterId,
        /// The member that has started the sync.
        from: NodeId,
        /// The sender's full state.
        updates: Vec<Update>,
    },
    /// Asks whether the receiver is a particular process.
    Probe {
        /// The expected server.
        target: ServerId,
        /// The join time of the expected process.
        joined: WallTime,
        /// Whether the target is asking for admission, so that the prober also tests whether
        /// datagrams reach it.
        is_new: bool,
    },
}

/// A node's request to join a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    /// The node that wants to join.
    pub member: Member,
    /// The cluster that the node's data directory belongs to, if any.
    pub cluster: Option<ClusterId>,
    /// Whether the request goes to the first introducer in the node's list. Only that introducer
    /// may authorize a new cluster, and only for a node on its own machine.
    pub is_first_introducer: bool,
}

/// The reply to a [`MembershipRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MembershipReply {
    /// The node has joined.
    Welcome {
        /// The cluster that the node has joined.
        cluster: ClusterId,
        /// The node's new incarnation, higher than any that the cluster has seen for its name.
        incarnation: Incarnation,
        /// Live and removed members.
        updates: Vec<Update>,
        /// Whether the node receives unsolicited datagrams.
        gets_datagrams: bool,
    },
    /// From an introducer: ask these members. Empty if it knows no member of the node's cluster.
    Members(Vec<SocketAddr>),
    /// From an introducer: bootstrap a new cluster.
    Bootstrap,
    /// Persist the cluster id, then repeat the request with it.
    SaveCluster {
        /// The id to persist.
        cluster: ClusterId,
    },
    /// Retry shortly.
    Wait(WaitReason),
    /// The member cannot connect to the node.
    Unreachable {
        /// Other members that the joining node can ask, because they may be able to connect to it.
        others: Vec<SocketAddr>,
    },
    /// The node may not join.
    Refused(JoinRefusal),
    /// The reply to `Sync`.
    Synced {
        /// The replying member.
        from: NodeId,
        /// The replying member's full state, after merging the requester's updates.
        updates: Vec<Update>,
    },
    /// The reply to `Probe` if the receiver is the target, and to `CheckDatagrams` on success.
    Present {
        /// The digest of the replying member's view.
        digest: ViewDigest,
        /// Whether UDP datagrams reach the node that is being checked. The target of a `Probe`
        /// always sends `true`. If the probe has `is_new` set, the prober then pings the target
        /// over UDP, and overwrites this with whether it got an answer.
        gets_datagrams: bool,
    },
    /// The receiver is not a member, or not the process named in the request.
    Absent,
}

/// Why a join must wait. In the messages, "it" is the introducer or member that was asked.
#[derive(
    Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, thiserror::Error,
)]
pub enum WaitReason {
    /// The introducer does not know yet whether a cluster exists.
    #[error("it has just started and is waiting for members to announce themselves")]
    Starting,
    /// The introducer has told another node to bootstrap the cluster.
    #[error("another node is forming the cluster")]
    Forming,
    /// There is no cluster, and this node may not bootstrap one on its own.
    #[error(
        "it knows no member. Start a node on the introducer's machine, or type `join --new` to \
         start a new cluster here"
    )]
    NoMembers,
    /// The introducer knows a cluster that has no live member, and the node does not belong to it.
    #[error(
        "no member of the cluster is responding; the last one seen was at {last}. Start one of \
         them again, or restart the introducer if you want a new cluster"
    )]
    MembersSilent {
        /// The address of the member that was heard from last.
        last: SocketAddr,
    },
    /// The name is taken, and the member is probing the node that has it.
    #[error("it is checking whether another node with this name is still alive")]
    ProbingHolder,
    /// The member is testing the joining node's address.
    #[error("it is checking whether it can connect to this node at {0}")]
    Connecting(SocketAddr),
    /// Never sent: it represents [`MembershipReply::Unreachable`] locally.
    #[error(
        "it cannot connect to this node at {0}. Open port {port} for TCP and UDP in this \
         machine's firewall, or specify a reachable address with --advertise",
        port = .0.port()
    )]
    Unreachable(SocketAddr),
    /// The two addresses differ in IP version, or only one is a loopback address.
    #[error(
        "this node listens at {own} and the member at {member}, which cannot reach each other: \
         start both with --listen addresses in the same network"
    )]
    NetworkMismatch {
        /// The joining node's address.
        own: SocketAddr,
        /// The member's address.
        member: SocketAddr,
    },
    /// Never sent: the joining node got no reply from this address.
    #[error(
        "it does not answer. Start it, or open port {port} for TCP and UDP in its machine's \
         firewall",
        port = .0.port()
    )]
    NoAnswer(SocketAddr),
    /// Too many nodes are joining at once, or the cluster has reached its maximum size.
    #[error("it is busy")]
    Busy,
    /// The peer has refused the cluster key in the file at this path. The joining node creates this
    /// reason itself, so it is never sent over the network.
    #[error(
        "it refuses the cluster key in {0}. Copy this file again from a working machine of the \
         cluster"
    )]
    KeyMismatch(String),
}

/// What a joining node is waiting for: first for admission, and then for the cluster's log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum JoinStatus {
    /// The join has only just begun.
    #[error("no introducer has answered yet")]
    Started,
    /// The cluster id is not on disk yet.
    #[error("waiting for this node's disk to save the cluster id")]
    SavingClusterId,
    /// The machine has no IP address.
    #[error("waiting for a network: this machine has no address yet")]
    NoAddress,
    /// The node knows neither an introducer nor a former member.
    #[error("waiting for the address of an introducer: specify one with --introducer")]
    NoContacts,
    /// None of these introducers and former members has replied.
    #[error(
        "waiting for an introducer or a member at {}. Start it, or open its port for TCP and UDP \
         in the firewall of its machine",
        list(.0)
    )]
    NoReply(Vec<SocketAddr>),
    /// The introducer at this address has not admitted the node yet.
    #[error("waiting for the introducer at {0}: {1}")]
    WaitingForIntroducer(SocketAddr, WaitReason),
    /// The node belongs to no cluster, and knows of none. It has this many introducers.
    #[error(
        "waiting for the other nodes. This one has no data, and a new cluster begins only once all \
         {0} introducers report that there is none. Start them, or type `join --new` if there has \
         never been a cluster"
    )]
    WaitingForAllIntroducers(usize),
    /// The member at this address has not admitted the node yet.
    #[error("waiting for the member at {0}: {1}")]
    WaitingForMember(SocketAddr, WaitReason),
    /// The last attempt was refused.
    #[error("{0}")]
    Refused(JoinRefusal),
    /// The node is a member, and this coordinator is sending it the log.
    #[error(
        "it is still receiving the cluster's state from the coordinator {0}, which takes a while \
         for a large cluster or on a slow link"
    )]
    ReceivingState(NodeId),
    /// The node is a member, but knows no coordinator. No member has failed.
    #[error(
        "it has no contact with a coordinator. Check with `list_mem` on another node that there \
         is one, and that it can connect to this node"
    )]
    NoCoordinator,
    /// The node is a member, but knows no coordinator, and these members have failed.
    ///
    /// Only this status suggests `rebuild`, which can discard committed changes. Without the log,
    /// the node cannot tell whether the failed members were voters.
    #[error(
        "it has no contact with a coordinator. Failed: {}. Start these nodes again. Run `rebuild` \
         only if they are permanently lost and `list_mem` shows no coordinator on any node",
        list(.0)
    )]
    MembersFailed(Vec<NodeId>),
}

/// Why a node may not join.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum JoinRefusal {
    /// A live member with another data directory has the node's name.
    #[error(
        "a live node at {holder} has the same name: choose another --name for this node, or stop \
         the other one"
    )]
    NameInUse {
        /// The address of the member that has the name.
        holder: SocketAddr,
        /// A similar name that is not in use.
        suggested_name: NodeId,
    },
    /// A live member has the same storage id: the data directory was copied.
    #[error(
        "this data directory was copied from the live node at {holder}, so this node joins as a \
         new one. Files that exist only here become the newest versions"
    )]
    ClonedDataDirectory {
        /// The address of the member that has the same storage id.
        holder: SocketAddr,
        /// A similar name that is not in use.
        suggested_name: NodeId,
    },
    /// The node belongs to another cluster.
    #[error(
        "the data directory belongs to cluster {own:?}, but the introducer serves cluster \
         {served:?}: specify an introducer of {own:?}, or start with an empty --data-dir to join \
         {served:?} without this node's files"
    )]
    WrongCluster {
        /// The cluster of the node's data directory.
        own: ClusterId,
        /// The cluster that the node tried to join.
        served: ClusterId,
    },
    /// The request has a state or an incarnation that no correct node sends.
    #[error(
        "the join request has an invalid state or incarnation: this node's identity is corrupt, \
         so start it with an empty --data-dir"
    )]
    Invalid,
    /// `join --new` was typed on a node with `--worker`, which never votes.
    #[error(
        "a worker cannot begin a cluster, because it never votes: begin it on a node without \
         --worker, and then type `join` here"
    )]
    WorkerCannotBootstrap,
}
