//! Cluster members, their health, and the membership view.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use super::{ClusterId, Incarnation, NodeId, Server, StorageId, WallTime};

/// How many ring successors each member monitors.
pub const SUCCESSORS: usize = 3;

/// Position of a member or a file on the ring: the first 8 bytes of the name's BLAKE3 digest,
/// big-endian. The hash spreads consecutive names, and every node computes the same order.
pub fn ring_position(name: &str) -> u64 {
    let digest = blake3::hash(name.as_bytes());
    let mut first = [0; 8];
    first.copy_from_slice(&digest.as_bytes()[..8]);
    u64::from_be_bytes(first)
}

/// What a node remembers from one start to the next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    pub node: NodeId,
    pub storage: StorageId,
    /// The highest incarnation that this node ever used, this start included.
    pub incarnation: Incarnation,
    /// `None` until the node joins a cluster.
    pub cluster: Option<ClusterId>,
    /// The addresses of the last known members, with this node itself.
    pub members: Vec<SocketAddr>,
}

/// What the cluster believes about a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MemberState {
    Alive,
    /// A monitor accuses it. It has not been removed yet.
    Suspect,
    /// It was removed: two members accused it, or it did not refute the suspicion in time.
    Failed,
    /// It announced that it leaves.
    Left,
}

/// One process of the cluster, as the others know it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub node: NodeId,
    pub storage: StorageId,
    pub incarnation: Incarnation,
    /// Where it listens, for both TCP and UDP.
    pub addr: SocketAddr,
    /// When it joined, by its own clock.
    pub joined: WallTime,
    pub state: MemberState,
    pub condition: Condition,
}

impl Member {
    /// Whether its copies of files count: they stay, and its disk answers.
    pub fn keeps_copies(&self) -> bool {
        !self.condition.is_leaving && self.condition.disk != DiskState::Hanging
    }

    /// Whether the two can send to each other: both use IPv4, or both use IPv6, and neither or both listen for their
    /// own machine only.
    pub fn reaches(&self, other: &Member) -> bool {
        let network = |member: &Member| {
            let ip = member.addr.ip().to_canonical();
            (ip.is_ipv4(), ip.is_loopback())
        };
        network(self) == network(other)
    }

    /// Members with the same address run on the same machine.
    pub fn machine(&self) -> IpAddr {
        self.addr.ip().to_canonical()
    }

    /// The name and the join time, as people see it: `NAME:HH:MM:SS`.
    pub fn process_id(&self) -> String {
        format!("{}:{}", self.node, self.joined.clock())
    }

    pub fn server(&self) -> Server {
        Server { node: self.node.clone(), storage: self.storage }
    }
}

/// The live members (alive or suspect), as one node sees them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct View {
    /// Grows with each change at this node. Not comparable between nodes.
    pub number: u64,
    /// Alive and suspect members, including the node itself.
    pub members: BTreeMap<NodeId, Member>,
    /// Members that failed and have not returned, as long as the node remembers them.
    pub failed: BTreeSet<NodeId>,
}

impl View {
    /// The member `server`, if it is live and still has the same data directory.
    pub fn server(&self, server: &Server) -> Option<&Member> {
        self.members.get(&server.node).filter(|member| member.storage == server.storage)
    }

    /// Whether new files do without this member, because its link is slow or its disk fails (P17). That holds only while fewer than half
    /// of the members are like that: otherwise it is no worse than the others.
    pub fn avoids(&self, member: &Member) -> bool {
        let is_bad = |it: &&Member| it.condition.is_slow || it.condition.disk == DiskState::Failing;
        is_bad(&member) && 2 * self.members.values().filter(is_bad).count() < self.members.len()
    }
}

/// What a member says about itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Condition {
    /// It was told to leave, and hands over its files first.
    pub is_leaving: bool,
    pub disk: DiskState,
    /// See [`SLOW_LINK`].
    pub is_slow: bool,
}

/// What people read after the name of a member whose link is slow.
pub const SLOW_LINK: &str =
    "gets less than 1 MB a second from the other machines: check the links between them";

/// Whether a node's disk can take part in the cluster's work.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DiskState {
    #[default]
    Ok,
    /// No room for more copies of files. The node still serves the files it has, and still writes
    /// its log.
    Full,
    /// Writes do not finish.
    Hanging,
    /// It has damaged or lost several copies.
    Failing,
}

impl std::fmt::Display for DiskState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            DiskState::Ok => "works again",
            DiskState::Full => "is full: new files go to other nodes until there is room",
            DiskState::Hanging => "does not finish its writes: other nodes take over until it does",
            DiskState::Failing => "damages or loses files, so new files go to other nodes: check or replace it, then restart its node",
        })
    }
}
