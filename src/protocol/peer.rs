//! The first frame of each TCP connection, the messages between members, the commands in the
//! replicated log, and the transfer of file bytes.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::client::{Reply, Request};
use crate::raft;
use crate::scheduler::{JobCommand, ScheduleMessage};
use crate::sdfs::{CatalogCommand, StoreMessage, UploadedFile};
use crate::types::{BlobId, ClusterId, FileName, NodeId, RequestId, Server, WallTime};

/// The first frame of every TCP connection, from the side that connects.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// The sender's [`crate::PROTOCOL_VERSION`].
    pub version: u8,
    /// Where the sender has connected to. Otherwise a stranger could redirect the connection to another
    /// member, which would carry out commands that were meant for this one.
    pub to: SocketAddr,
    pub purpose: Purpose,
}

/// What a connection is for. It decides which frames may follow.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Purpose {
    /// [`PeerMessage`] frames, only from the member `from` to the member `to`.
    Peer {
        cluster: ClusterId,
        from: Server,
        /// If another server has this address now, it closes the connection.
        to: Server,
    },
    /// One [`crate::membership::MembershipRequest`] and its reply.
    Membership,
    /// [`Request`] frames, and a [`Reply`] to each.
    Client,
    /// [`BlobRequest`] frames, with the bytes of files and the replies.
    Blobs,
    /// The node connects to the member at this address. After its answer `()`, it passes everything on, as it is. For clients that
    /// reach only one node.
    Relay(SocketAddr),
}

/// A client has asked a node to stop, delete or replace something.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditEntry {
    pub at: WallTime,
    pub client: SocketAddr,
    pub node: NodeId,
    /// Begins with a verb.
    pub request: String,
}

impl fmt::Display for AuditEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} asked {} to {}", self.client, self.node, self.request)
    }
}

/// A message between members. It may be lost, repeated or late.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum PeerMessage {
    Consensus(raft::Message),
    Store(StoreMessage),
    Schedule(ScheduleMessage),
    /// From the node that was asked. Every member remembers it, because that node may stop.
    Audit(AuditEntry),
    /// To the leader: a client's command. `token` is the sender's number for it.
    Forward {
        token: u64,
        request: Request,
    },
    /// The leader's reply to a `Forward`.
    Answer {
        token: u64,
        reply: Box<Reply>,
    },
    /// The reply to a `Forward` if the receiver is not the leader, not ready, or has too many commands to
    /// answer. The sender tries again.
    Retry {
        token: u64,
    },
}

/// A command in the replicated log.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LogCommand {
    /// Makes a client's retry idempotent: a command with an id that was applied before is not
    /// applied again.
    pub request: Option<RequestId>,
    /// `Jobs::uptime` when it was proposed.
    pub uptime: Duration,
    pub change: Change,
}

/// A change of one of the two replicated state machines. Clients ask for it in these words, and the log on disk knows each variant
/// by its position: a new one comes last.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Change {
    Catalog(CatalogCommand),
    Job(JobCommand),
}

impl From<CatalogCommand> for Change {
    fn from(command: CatalogCommand) -> Change {
        Change::Catalog(command)
    }
}

impl From<JobCommand> for Change {
    fn from(command: JobCommand) -> Change {
        Change::Job(command)
    }
}

impl Change {
    /// The finished uploads that this change makes use of.
    pub fn uploads(&self) -> &[UploadedFile] {
        match self {
            Change::Catalog(CatalogCommand::Put(files))
            | Change::Job(JobCommand::Attend { inputs: files, .. }) => files,
            _ => &[],
        }
    }

    pub fn with_uploads(mut self, uploads: Vec<UploadedFile>) -> Change {
        if let Change::Catalog(CatalogCommand::Put(files))
        | Change::Job(JobCommand::Attend { inputs: files, .. }) = &mut self
        {
            *files = uploads;
        }
        self
    }
}

impl LogCommand {
    pub fn encode(&self) -> Arc<[u8]> {
        crate::encode(self).into()
    }
}

/// On a [`Purpose::Blobs`] connection, from the side that connected.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BlobRequest {
    /// Store these blobs, and have `copies` of the `next` nodes store them too. Their bytes follow in chunks, one blob after the
    /// other, and then their digests, `Vec<Digest>`. A chunk may end anywhere, also within a blob. The replies are
    /// [`BlobReply::Stored`] for each node, in any order.
    Store { blobs: Vec<BlobHeader>, next: Vec<SocketAddr>, copies: u8 },
    /// Send these blobs. For each blob, in order, the reply is [`BlobReply::Sending`] and then the chunks, or
    /// [`BlobReply::Refused`].
    Read(Vec<BlobId>),
    /// These blobs arrived with a wrong digest: check the copies on disk.
    /// There is no reply.
    Check(Vec<BlobId>),
    /// Send some chunks that mean nothing, so that this side can measure its link.
    Sample,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlobHeader {
    /// The id that the leader gave to the upload.
    pub blob: BlobId,
    /// Kept with the bytes, so that `rebuild` can restore a lost catalog.
    pub name: FileName,
    #[serde(deserialize_with = "crate::types::file_bytes")]
    pub bytes: u64,
}

/// On a [`Purpose::Blobs`] connection, from the side that accepted it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BlobReply {
    /// From the node with this number in the request: 0 is the receiver, and 1 the first of the `next` ones. It has the blobs on disk,
    /// or says why not.
    Stored(u8, Result<(), String>),
    /// Not all nodes have answered yet.
    Waiting,
    /// This many bytes follow in chunks.
    Sending(u64),
    /// Why a blob cannot be read.
    Refused(String),
}
