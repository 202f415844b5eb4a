//! Raft messages, log entries and snapshots.
//!
//! Messages may be lost, duplicated, delayed or reordered. "Raft" refers to Ongaro and Ousterhout,
//! *In Search of an Understandable Consensus Algorithm*, and "thesis" to Ongaro, *Consensus:
//! Bridging Theory and Practice*.

use std::sync::Arc;

use dlc_types::{Index, ServerId, Term};
use serde::{Deserialize, Serialize};

/// The content of a log entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Payload {
    /// The no-op that a new leader appends to commit entries of earlier terms (Raft, section 8).
    Empty,
    /// A configuration change: the voters from this entry on, sorted and without duplicates.
    Voters(Vec<ServerId>),
    /// An encoded [`crate::log::LogCommand`].
    Command(#[serde(with = "dlc_types::encoding::bytes")] Arc<[u8]>),
}

impl Payload {
    /// Returns the approximate encoded size, in bytes.
    pub fn size(&self) -> usize {
        match self {
            Payload::Empty => 0,
            // The 20 bytes roughly cover a voter's storage id and the length of its name.
            Payload::Voters(voters) => voters.iter().map(|v| v.node.as_str().len() + 20).sum(),
            Payload::Command(command) => command.len(),
        }
    }
}

/// An entry of the replicated log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The term of the leader that created the entry.
    pub term: Term,
    /// The entry's position in the log.
    pub index: Index,
    /// A command, a change of the voters, or nothing.
    pub payload: Payload,
}

/// The state as of a log entry. It replaces that entry and all earlier ones (Raft, section 7).
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    /// The index of the last entry that the snapshot covers.
    pub index: Index,
    /// The term of the last entry that the snapshot covers.
    pub term: Term,
    /// The voters as of the snapshot's last entry, sorted.
    pub voters: Vec<ServerId>,
    /// The encoded state machines.
    #[serde(with = "dlc_types::encoding::bytes")]
    pub state: Arc<[u8]>,
}

impl std::fmt::Debug for Snapshot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Snapshot { index, term, .. } = self;
        let bytes = self.state.len();
        write!(f, "Snapshot({index:?}, {term:?}, {:?}, {bytes} bytes)", self.voters)
    }
}

/// A server's persistent election state. It is synced to disk before the server sends any message
/// that depends on it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HardState {
    /// The highest term that the server has seen.
    pub term: Term,
    /// The candidate that the server voted for in `term`.
    pub vote: Option<ServerId>,
}

/// A Raft message between two servers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message {
    /// The sender's current term, which it has persisted.
    pub term: Term,
    /// The request or reply.
    pub body: MessageBody,
}

/// Describes a candidate's log. A voter whose log is more up to date refuses its vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoteRequest {
    /// The index of the candidate's last entry.
    pub last_index: Index,
    /// The term of the candidate's last entry.
    pub last_term: Term,
}

/// The body of a [`Message`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MessageBody {
    /// Asks for a vote in the term after [`Message::term`], without starting an election (thesis,
    /// section 9.6).
    PreVote(VoteRequest),
    /// The reply to [`MessageBody::PreVote`]. It is not binding.
    PreVoteReply {
        /// The term of the `PreVote`.
        request_term: Term,
        /// Whether the sender would grant its vote.
        granted: bool,
    },
    /// Asks for a vote in [`Message::term`] (Raft, section 5.2).
    Vote(VoteRequest),
    /// The reply to [`MessageBody::Vote`].
    VoteReply {
        /// Whether the vote is granted. If so, the voter has persisted it.
        granted: bool,
    },
    /// `AppendEntries`. Without entries it is a heartbeat, which still checks that the logs match
    /// (Raft, section 5.3).
    Append {
        /// The index of the entry that precedes `entries`.
        previous_index: Index,
        /// The term of the entry at `previous_index`; 0 if there is none.
        previous_term: Term,
        /// Consecutive entries of the leader's log.
        entries: Vec<Entry>,
        /// The leader's commit index.
        commit: Index,
        /// The heartbeat round, echoed in the reply. The leader uses it to confirm its leadership
        /// before it serves a read (ReadIndex; thesis, section 6.4).
        round: u64,
    },
    /// The follower's log matches the leader's.
    AppendAccepted {
        /// The logs match up to this index, **and** the follower has synced these entries.
        matched: Index,
        /// The logs match up to this index, counting entries that are not synced yet. A crash may
        /// lose the entries after `matched`.
        verified: Index,
        /// The highest round that the follower has seen in this term.
        round: u64,
    },
    /// `InstallSnapshot`: a chunk of the leader's snapshot, for a follower that needs compacted
    /// entries (Raft, section 7). An empty chunk asks how many bytes the follower has received.
    Snapshot {
        /// The index of the last entry that the snapshot covers.
        index: Index,
        /// The term of the last entry that the snapshot covers.
        last_term: Term,
        /// The voters as of the snapshot's last entry.
        voters: Vec<ServerId>,
        /// The size of the whole state, in bytes.
        bytes: u64,
        /// The byte offset of `chunk` in the state.
        offset: u64,
        /// The bytes from `offset` on.
        #[serde(with = "dlc_types::encoding::bytes")]
        chunk: Arc<[u8]>,
        /// The heartbeat round, as in [`MessageBody::Append`].
        round: u64,
    },
    /// The reply to [`MessageBody::Snapshot`].
    SnapshotReceived {
        /// The index of the snapshot that is being received.
        index: Index,
        /// The follower has all bytes before this offset, though not necessarily on disk.
        offset: u64,
        /// The echoed heartbeat round.
        round: u64,
    },
    /// The follower has no entry that matches `previous_index` and `previous_term`, or it is in a
    /// later term.
    AppendRejected {
        /// Echoed from the rejected `Append`.
        previous_index: Index,
        /// The last index at which the logs may match.
        hint_index: Index,
        /// The follower's term at `hint_index`.
        hint_term: Term,
        /// The echoed heartbeat round.
        round: u64,
    },
}
