//! What a client is told about the members of the cluster, and about their history.

use std::net::SocketAddr;

use dlc_types::{BlobId, DiskState, Incarnation, Index, MemberState, NodeId, Term};
use serde::{Deserialize, Serialize};

/// A row of `list_mem`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberInfo {
    /// The process id, `NAME:HH:MM:SS`.
    pub id: String,
    /// The node's name.
    pub name: NodeId,
    /// The member's address, for both TCP and UDP.
    pub addr: SocketAddr,
    /// Whether the member is alive or suspect.
    pub state: MemberState,
    /// The member's current SWIM incarnation.
    pub incarnation: Incarnation,
    /// The member's role in the Raft group.
    pub role: Role,
    /// The state of the member's disk.
    pub disk: DiskState,
    /// Whether the member's network link is slow.
    pub slow: bool,
    /// Whether the queried node can connect to the member.
    pub reachable: bool,
    /// Whether the member receives unsolicited UDP datagrams, which a firewall may block. The
    /// queried node reports this only for itself, and gives `true` for all other members.
    pub gets_datagrams: bool,
}

/// A member's role in the Raft group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// The Raft leader.
    Coordinator,
    /// A voter other than the leader.
    Standby,
    /// A learner: it receives the log but does not vote.
    Member,
    /// A node that only computes: it never votes, and holds no replicas.
    Worker,
}

/// The state of a node's replica of the log, as the command `rebuild` needs it to recover from a
/// lost quorum.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogState {
    /// The term of the last entry.
    pub last_term: Term,
    /// The index of the last entry.
    pub last_index: Index,
    /// The number of files in the node's catalog.
    pub files: u64,
    /// The newest blob in the node's catalog.
    pub newest_blob: Option<BlobId>,
    /// Whether the node can reach a majority of the voters.
    pub has_quorum: bool,
    /// The voters that are not live members.
    pub missing_voters: Vec<NodeId>,
    /// Whether a recovery from a lost quorum (`rebuild`) has begun and not ended.
    pub is_rebuilding: bool,
}

/// Where the web server of a node listens.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DashboardAddress {
    /// The address to put in URLs.
    pub addr: SocketAddr,
    /// The SHA-256 fingerprint of the server's TLS certificate. `None` on loopback, without TLS.
    pub fingerprint: Option<String>,
}

impl DashboardAddress {
    /// Returns the URL of the root, with a final slash.
    pub fn url(&self) -> String {
        let scheme = if self.fingerprint.is_some() { "https" } else { "http" };
        format!("{scheme}://{}/", self.addr)
    }
}

/// Selects events from a node's history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EventFilter {
    /// Membership events, and audited requests, which name files, datasets and models.
    All,
    /// Only membership events, which name nothing but nodes and their addresses.
    Membership,
}

/// An event in a node's history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordedEvent {
    /// The name of the node that the event concerns.
    pub node: String,
    /// What kind of event it is.
    pub topic: EventTopic,
    /// The time in UTC, and then a description for people.
    pub line: String,
}

/// The kind of a [`RecordedEvent`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum EventTopic {
    /// A client has made an audited request.
    Audit,
    /// A member did not answer, was suspected, or has returned after its removal.
    Suspicion,
    /// A member was removed as failed.
    Failed,
    /// A member was stopped, and may return.
    Stopped,
    /// A member has left the cluster.
    Left,
    /// Any other change of the members or of the coordinator.
    Membership,
    /// Missing replicas were copied. No node records this: `status` asks the coordinator.
    Repair,
}
