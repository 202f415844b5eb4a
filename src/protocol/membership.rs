//! The messages of membership: datagrams over UDP, and requests with their replies over TCP.
//!
//! Members send datagrams every second, so these have hashes in place of the names of their sender and receiver.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::types::{ClusterId, Incarnation, Member, NodeId, Server, WallTime};

/// Longest datagram, in bytes. It needs no fragments on any IPv6 path, whose smallest MTU is 1,280.
pub const DATAGRAM_MAX: usize = 1200;
/// Bytes that encryption adds to a datagram.
pub const OVERHEAD_BYTES: usize = 19;
/// The same before its encryption.
pub const DATAGRAM_PAYLOAD: usize = DATAGRAM_MAX - OVERHEAD_BYTES;

/// What the sender believes about a member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Update {
    pub member: Member,
    /// The source: the member itself, or the node that suspected or removed it.
    pub by: NodeId,
}

impl Update {
    /// About `member`, in its own name.
    pub fn own(member: &Member) -> Update {
        Update { member: member.clone(), by: member.node.clone() }
    }
}

/// The sender of a datagram, as a hash of its name and storage id. In one of 10^12 clusters with 4,096 members, two
/// members have the same tag.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Tag([u8; 8]);

impl Tag {
    pub fn of(server: &Server) -> Tag {
        let mut hasher = blake3::Hasher::new();
        hasher.update(b"member ");
        hasher.update(server.node.as_str().as_bytes());
        hasher.update(&server.storage.0.to_be_bytes());
        Tag(first_bytes(&hasher))
    }
}

/// The receiver of a datagram, as a hash of its name and cluster. Without it, a process of
/// another cluster, or one that got the port of a dead member, would answer in its place.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Address([u8; 4]);

impl Address {
    /// `None` stands for an introducer.
    pub fn of(cluster: ClusterId, to: Option<&NodeId>) -> Address {
        let mut hasher = blake3::Hasher::new();
        hasher.update(b"receiver ");
        hasher.update(&cluster.0.to_be_bytes());
        hasher.update(to.map_or("", NodeId::as_str).as_bytes());
        Address(first_bytes(&hasher))
    }
}

fn first_bytes<const N: usize>(hasher: &blake3::Hasher) -> [u8; N] {
    let mut first = [0; N];
    first.copy_from_slice(&hasher.finalize().as_bytes()[..N]);
    first
}

/// Equal at members that have the same view.
pub type ViewDigest = [u8; 8];

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Datagram {
    Member(MemberDatagram),
    /// From an introducer: this member of the same cluster has another view.
    Meet(SocketAddr),
}

/// A datagram from a member to another one, or to an introducer. A receiver that does not know the sender exchanges
/// everything with it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberDatagram {
    pub to: Address,
    pub from: Tag,
    /// The sender's incarnation.
    pub incarnation: Incarnation,
    pub message: Message,
    pub updates: Vec<Update>,
}

/// `digest` is that of the sender's view. `sequence` comes back in the reply.
///
/// ```text
/// monitor ── Ping ──▶ target        monitor ── PingReq ──▶ helper ── Ping ──▶ target
///         ◀── Ack ───                       ◀── Ack ─────        ◀── Ack ───
///                                           ◀─ Answered ─
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    Ping {
        sequence: u64,
        digest: ViewDigest,
    },
    /// The reply to `Ping`. A helper replies to `PingReq` with it at once too: this shows the
    /// monitor that datagrams reach it, also if the target is dead.
    Ack {
        sequence: u64,
        /// `None` if it is the same as in the ping.
        digest: Option<ViewDigest>,
    },
    /// The target did not answer the sender: ping it too, and report if it answers.
    PingReq {
        sequence: u64,
        target: NodeId,
        /// The target closed or refused a connection: try at once to connect to it.
        connect: bool,
    },
    /// The target of a `PingReq` answered.
    Answered {
        sequence: u64,
        target: Server,
    },
    /// Only carries updates.
    News,
    /// To an introducer, in each period: the sender is a member, and others reach it here.
    Announce {
        addr: SocketAddr,
        digest: ViewDigest,
    },
    /// To an introducer: the member at this address leaves.
    Leave {
        addr: SocketAddr,
    },
}

/// A request of membership over TCP. Each gets one [`MembershipReply`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MembershipRequest {
    /// To an introducer, which names members, or to a member, which admits the node.
    Join(JoinRequest),
    /// From a member that was admitted although it got no datagrams: does it get them now? The answer is `Present` or
    /// `Wait`.
    Check(Member),
    /// Exchanges all that two members believe, also about removed members.
    Sync { cluster: ClusterId, from: NodeId, updates: Vec<Update> },
    /// Asks whether this is the process of `target` that joined at `joined`.
    Probe {
        target: Server,
        joined: WallTime,
        /// The target asks to be admitted, so the asker also finds out whether its datagrams arrive.
        is_new: bool,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    /// The node that wants to join.
    pub member: Member,
    /// The cluster to which its data directory belongs, if any.
    pub cluster: Option<ClusterId>,
    /// The request goes to the first introducer in the node's list. Only that one may permit a new
    /// cluster, and only on its own machine.
    pub first: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MembershipReply {
    /// The node has joined.
    Welcome {
        cluster: ClusterId,
        /// The node's new incarnation. It is higher than any that the cluster has seen of its name.
        incarnation: Incarnation,
        /// Live and removed members.
        updates: Vec<Update>,
        /// Whether the node gets datagrams that it has not asked for.
        gets_datagrams: bool,
    },
    /// From an introducer: ask these members. There are none if it knows nobody in the node's cluster.
    Members(Vec<SocketAddr>),
    /// From an introducer: begin a cluster.
    Form,
    /// Save the id of the cluster, and ask again with it.
    Enter {
        cluster: ClusterId,
    },
    /// Ask again soon.
    Wait(WaitReason),
    /// The member cannot connect to the node. These others may be able to.
    Unreachable {
        others: Vec<SocketAddr>,
    },
    Refused(JoinRefusal),
    /// The reply to `Sync`: all that the member believes, after it has merged the sender's updates.
    Synced {
        from: NodeId,
        updates: Vec<Update>,
    },
    /// The reply to `Probe`: the target is here.
    Present {
        /// Of its view.
        digest: ViewDigest,
        /// Whether the asker's datagrams arrive. The asker finds it out.
        gets_datagrams: bool,
    },
    /// This process is not a member, or not the one in the request.
    Absent,
}

/// Why a join must wait.
#[derive(
    Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, thiserror::Error,
)]
pub enum WaitReason {
    #[error("it has just started and waits for members to announce themselves")]
    Starting,
    #[error("another node is forming the cluster")]
    Forming,
    #[error(
        "it knows no member. Start a node on the introducer's machine, or type `join --new` to begin a cluster here"
    )]
    NoMembers,
    /// The introducer knows a cluster that has no live member, and the node does not belong to it.
    #[error(
        "all members of the cluster are silent, most recently the one at {last}; start one of them again, or restart \
         the introducer if you want a new cluster"
    )]
    MembersSilent { last: SocketAddr },
    #[error("another node has this name, and it checks whether that node is alive")]
    ProbingHolder,
    #[error("it checks whether it can connect to this node at {0}")]
    Connecting(SocketAddr),
    /// Nobody sends this: it stands for `MembershipReply::Unreachable`.
    #[error(
        "it cannot connect to this node at {0}. Open port {port} for TCP and UDP in the firewall of this machine, or \
         name an address that works with --advertise", port = .0.port()
    )]
    Unreachable(SocketAddr),
    #[error(
        "this node listens at {own} and the member at {member}, and these two cannot reach each other: start both \
         with --listen addresses of the same network"
    )]
    OtherNetwork { own: SocketAddr, member: SocketAddr },
    /// Nobody sends this: the node finds it out itself.
    #[error(
        "it does not answer. Start it, or open port {port} for TCP and UDP in the firewall of its machine", port = .0.port()
    )]
    NoAnswer(SocketAddr),
    /// Too many nodes join at once, or the cluster has its largest size.
    #[error("it is busy")]
    Busy,
    /// Nobody sends this: the node finds it out itself.
    #[error(
        "it refuses the cluster key in {0}. Copy this file again from a machine where the cluster works"
    )]
    OtherKey(String),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum JoinRefusal {
    #[error(
        "a live node at {holder} has the same name: choose another --name for this node, or stop \
         the other one"
    )]
    NameInUse {
        holder: SocketAddr,
        /// A similar name that nobody has.
        free: NodeId,
    },
    #[error(
        "this data directory is a copy of the one of the live node at {holder}, so this node joins as a new one. Files \
         that only it has become the newest versions"
    )]
    Copy {
        holder: SocketAddr,
        /// A similar name that nobody has.
        free: NodeId,
    },
    #[error(
        "the data directory belongs to cluster {own:?}, and the introducer serves cluster {served:?}: \
         name an introducer of {own:?}. Or start with an empty --data-dir to join {served:?} without \
         the files of this node"
    )]
    WrongCluster { own: ClusterId, served: ClusterId },
    /// The request has a state or an incarnation that no working node sends.
    #[error(
        "the join request has an invalid state or incarnation: the identity of this node is damaged, \
         so start it with an empty --data-dir"
    )]
    Invalid,
}
