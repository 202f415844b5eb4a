//! Cluster members, their health, and the membership view.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use super::{ClusterId, Incarnation, NodeId, ServerId, StorageId, WallTime};

/// The number of ring successors that each member monitors.
pub const SUCCESSORS: usize = 3;

/// Returns the position of a member or file on the consistent hashing ring.
///
/// It is the first 8 bytes of the name's BLAKE3 digest, big-endian, so similar names are spread out
/// and every node computes the same order.
pub fn ring_position(name: &str) -> u64 {
    let digest = blake3::hash(name.as_bytes());
    let mut prefix = [0; 8];
    prefix.copy_from_slice(&digest.as_bytes()[..8]);
    u64::from_be_bytes(prefix)
}

/// The identity that a node persists across restarts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The node's name.
    pub node: NodeId,
    /// The id of the node's data directory.
    pub storage: StorageId,
    /// The highest incarnation that this node has used, including in the current run.
    pub incarnation: Incarnation,
    /// The node's cluster; `None` until it first joins one.
    pub cluster: Option<ClusterId>,
    /// The addresses of the last known members, including this node.
    pub members: Vec<SocketAddr>,
    /// Whether the node never votes or holds a replica. See [`Member::is_worker`].
    pub is_worker: bool,
}

/// A member's state according to the failure detector.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MemberState {
    /// Not under suspicion.
    Alive,
    /// Suspected by a member that pings it, but not removed yet.
    Suspect,
    /// Removed, because two members suspected it, it did not refute the suspicion in time, or it
    /// announced that its process stops.
    Failed,
    /// Left the cluster voluntarily.
    Left,
}

/// A process of the cluster, as known to the other members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The node's name.
    pub node: NodeId,
    /// The id of the member's data directory.
    pub storage: StorageId,
    /// The member's SWIM incarnation number. A record with a higher number is newer.
    pub incarnation: Incarnation,
    /// The member's address, for both TCP and UDP.
    pub addr: SocketAddr,
    /// When the member joined, by its own clock.
    pub joined: WallTime,
    /// The member's state according to the failure detector.
    pub state: MemberState,
    /// The member's self-reported health.
    pub health: Health,
    /// Whether the member only runs tasks and receives the log, and never votes or holds a replica
    /// (`node --worker`). All other members are *storage nodes*.
    pub is_worker: bool,
}

impl Member {
    /// Returns whether the member's replicas count towards the replication factor: it is a storage
    /// node, it is not leaving, and its disk does not hang.
    pub fn retains_replicas(&self) -> bool {
        !self.is_worker && !self.health.is_leaving && self.health.disk != DiskState::Hanging
    }

    /// Returns whether the two addresses can reach each other: they have the same IP version, and
    /// either both or neither are loopback addresses.
    pub fn can_reach(&self, other: &Member) -> bool {
        let address_scope = |member: &Member| {
            let ip = member.addr.ip().to_canonical();
            (ip.is_ipv4(), ip.is_loopback())
        };
        address_scope(self) == address_scope(other)
    }

    /// Returns the member's IP address. Members with the same address are assumed to share a
    /// machine.
    pub fn machine(&self) -> IpAddr {
        self.addr.ip().to_canonical()
    }

    /// Returns the process id shown to users: name and join time, as `NAME:HH:MM:SS`.
    pub fn process_id(&self) -> String {
        format!("{}:{}", self.node, self.joined.format_time())
    }

    /// Returns the member's name together with the id of its data directory.
    pub fn server_id(&self) -> ServerId {
        ServerId { node: self.node.clone(), storage: self.storage }
    }
}

/// The live members (alive or suspect), as one node sees them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct View {
    /// A counter of the view's changes. It is local, and so not comparable between nodes.
    pub revision: u64,
    /// Alive and suspect members, including the node itself.
    pub members: BTreeMap<NodeId, Member>,
    /// Members that have failed and not rejoined, for as long as the node remembers them.
    pub failed: BTreeSet<NodeId>,
    /// Those of the `failed` members that were stopped on request.
    pub stopped: BTreeSet<NodeId>,
}

impl View {
    /// Returns the member `server`, if it is live and still has the same data directory.
    pub fn live_member(&self, server: &ServerId) -> Option<&Member> {
        self.members.get(&server.node).filter(|member| member.storage == server.storage)
    }

    /// Iterates over the members that may vote and hold replicas, which is all but the workers.
    /// Every quorum and every replica count refers to these.
    pub fn storage_nodes(&self) -> impl Iterator<Item = &Member> {
        self.members.values().filter(|member| !member.is_worker)
    }

    /// Returns whether new files should avoid `member`, because its link is slow or its disk is
    /// failing. The goal is that one slow link at most doubles the median latency of `put` on the
    /// other nodes.
    ///
    /// This applies only while fewer than half of the storage nodes are degraded. Otherwise
    /// `member` is no worse than the rest.
    pub fn should_avoid(&self, member: &Member) -> bool {
        let is_degraded =
            |member: &&Member| member.health.is_slow || member.health.disk == DiskState::Failing;
        is_degraded(&member)
            && 2 * self.storage_nodes().filter(is_degraded).count() < self.storage_nodes().count()
    }
}

/// A member's self-reported health, which is gossiped to all members.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Health {
    /// Whether the member was told to leave, and is handing off its replicas first.
    pub is_leaving: bool,
    /// The state of the member's disk.
    pub disk: DiskState,
    /// Whether the member receives less than 1 MB/s from the other machines.
    pub is_slow: bool,
}

/// The warning about a member with a slow link. It follows the member's name.
pub const SLOW_LINK_WARNING: &str =
    "receives less than 1 MB/s from the other machines: check the links between them";

/// The health of a node's disk. `Display` completes a sentence that starts "the disk of NODE".
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DiskState {
    /// The disk is healthy.
    #[default]
    Ok,
    /// There is no space for more replicas. The node still serves its files and writes its log.
    Full,
    /// Writes do not complete.
    Hanging,
    /// Several replicas were recently found corrupt or missing.
    Failing,
}

impl std::fmt::Display for DiskState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            DiskState::Ok => "has recovered",
            DiskState::Full => "is full: new files go to other nodes until space is freed",
            DiskState::Hanging => "hangs on writes: other nodes take over until it recovers",
            DiskState::Failing => {
                "is corrupting or losing files, so new files go to other nodes: check or replace \
                 it, then restart its node"
            }
        })
    }
}
