//! The preamble of every TCP connection, the messages between members, and the blob transfer
//! protocol.

use std::fmt;
use std::net::SocketAddr;

use dlc_types::{BlobId, ClusterId, FileName, NodeId, ServerId, WallTime};
use serde::{Deserialize, Serialize};

use crate::client::{Reply, Request};
use crate::raft;
use crate::scheduler::SchedulerMessage;
use crate::sdfs::SdfsMessage;

/// The first frame of every TCP connection, sent by the connecting side.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// The sender's [`crate::PROTOCOL_VERSION`].
    pub version: u8,
    /// The address that the sender dialed. Without it, an attacker could redirect the connection
    /// to another member, which would execute commands that were meant for this one.
    pub to: SocketAddr,
    /// The protocol that follows.
    pub purpose: Purpose,
}

/// What a connection is for, which determines the frames that may follow.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Purpose {
    /// A one-way stream of [`PeerMessage`] frames between two members.
    Peer {
        /// The sender's cluster.
        cluster: ClusterId,
        /// The member that has opened the connection.
        from: ServerId,
        /// The intended receiver. Any other server that now has its address closes the connection.
        to: ServerId,
    },
    /// One [`crate::membership::MembershipRequest`] and its reply.
    Membership,
    /// [`Request`] frames, and a [`Reply`] to each.
    Client,
    /// A client's [`BlobRequest`] frames, their replies, and blob data.
    Blobs,
    /// A member's [`BlobRequest`] frames, their replies, and blob data. These connections do not
    /// count against the limit for clients.
    MemberBlobs,
    /// The node connects to the member at this address, replies with `()`, and then proxies all
    /// bytes unchanged. For clients that can reach only one node.
    Relay(SocketAddr),
}

/// An audit record of a client request to stop, delete or replace something.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditEntry {
    /// When the request arrived.
    pub at: WallTime,
    /// The client's address.
    pub client: SocketAddr,
    /// The node that received the request.
    pub node: NodeId,
    /// A description of the request, starting with a verb.
    pub request: String,
}

impl fmt::Display for AuditEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} asked {} to {}", self.client, self.node, self.request)
    }
}

/// A message between members. It may be lost, duplicated or delayed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum PeerMessage {
    /// Log replication and leader election.
    Raft(raft::Message),
    /// File replication.
    Sdfs(SdfsMessage),
    /// Task assignments and worker reports.
    Scheduler(SchedulerMessage),
    /// An audit record from the node that received a client's request. All members keep the record,
    /// because that node may stop.
    Audit(AuditEntry),
    /// To the leader: a client request.
    Forward {
        /// Chosen by the sender to match the reply to the request.
        token: u64,
        /// The client's request.
        request: Request,
    },
    /// The leader's reply to a `Forward`.
    ForwardReply {
        /// Echoed from the `Forward`.
        token: u64,
        /// The reply for the client.
        reply: Box<Reply>,
    },
    /// The reply to a `Forward` if the receiver is not the leader, is not ready, or is overloaded.
    /// The sender retries.
    Retry {
        /// Echoed from the `Forward`.
        token: u64,
    },
}

/// Identifies a [`PeerMessage::Forward`] and its retransmissions.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ForwardId {
    /// The node that forwarded the request, and that gets the reply.
    pub server: ServerId,
    /// The forwarding node's token for the request.
    pub token: u64,
}

/// A request on a [`Purpose::Blobs`] or [`Purpose::MemberBlobs`] connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BlobRequest {
    /// Stores blobs on the receiver, which pipelines them to further nodes (chain replication).
    ///
    /// The blobs' bytes follow back to back in chunks, and then their digests as a `Vec<Digest>`.
    /// Chunk boundaries are independent of blob boundaries. Each node's [`BlobReply::Stored`] or
    /// [`BlobReply::NotStored`] comes back in any order.
    Store {
        /// The blobs, in the order of their bytes.
        blobs: Vec<BlobHeader>,
        /// The nodes after the receiver in the chain.
        downstream: Vec<SocketAddr>,
        /// How many of the `downstream` nodes should store the blobs too.
        replicas: u8,
    },
    /// Reads blobs. For each one, in order, the reply is either [`BlobReply::Sending`] followed by
    /// chunks, or [`BlobReply::Refused`].
    Read(Vec<BlobId>),
    /// Asks the receiver to verify its replicas of these blobs, which arrived with a wrong digest.
    /// There is no reply.
    Check(Vec<BlobId>),
    /// Asks for one full chunk of filler bytes, with which the sender measures its bandwidth.
    BandwidthTest,
}

/// Announces one blob of a [`BlobRequest::Store`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlobHeader {
    /// The id that the leader assigned to the upload.
    pub blob: BlobId,
    /// The SDFS name. Stored with the bytes, so that `rebuild` can restore a lost catalog.
    pub name: FileName,
    /// The size in bytes.
    #[serde(deserialize_with = "dlc_types::deserialize_file_size")]
    pub bytes: u64,
}

/// The outcome of an upload at one of its targets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TargetAck {
    /// The target's index in the upload's list of targets.
    pub index: usize,
    /// Whether the blobs are on the target's disk.
    pub has_stored: bool,
}

/// A reply to a [`BlobRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BlobReply {
    /// The blobs are on the disk of one node of the chain.
    Stored {
        /// The node's position: 0 is the receiver, and 1 the first downstream node.
        hop: u8,
    },
    /// One node of the chain has not stored the blobs.
    NotStored {
        /// The node's position, as in `Stored`.
        hop: u8,
        /// The error from the node's disk, or from the connection to the node.
        reason: String,
    },
    /// Some nodes of the chain have not replied yet.
    Waiting,
    /// This many bytes follow in chunks.
    Sending(u64),
    /// The blob cannot be read, for this reason.
    Refused(String),
}

impl BlobReply {
    /// Reports whether the node at position `hop` of the chain has stored the blobs.
    pub fn for_hop(hop: u8, result: Result<(), impl fmt::Display>) -> BlobReply {
        match result {
            Ok(()) => BlobReply::Stored { hop },
            Err(error) => BlobReply::NotStored { hop, reason: error.to_string() },
        }
    }
}
