//! The messages of Raft, and the entries of the replicated log.
//!
//! A message may be lost, repeated, late or out of order. "Raft" in this file is Ongaro and
//! Ousterhout's paper, and "thesis" is Ongaro's.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::types::{Index, Server, Term};

/// The content of a log entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Payload {
    /// A new leader appends it to commit the entries of earlier terms (Raft, section 8).
    Empty,
    /// The voters from this entry on, sorted and without duplicates.
    Voters(Vec<Server>),
    /// An encoded [`crate::peer::LogCommand`].
    Command(#[serde(with = "crate::bytes")] Arc<[u8]>),
}

impl Payload {
    /// The approximate size on the network, in bytes.
    pub fn size(&self) -> usize {
        match self {
            Payload::Empty => 0,
            Payload::Voters(voters) => voters.iter().map(|v| v.node.as_str().len() + 20).sum(),
            Payload::Command(command) => command.len(),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Term of the leader that created it.
    pub term: Term,
    pub index: Index,
    pub payload: Payload,
}

/// The state after an entry. It replaces that entry and all before it (Raft, section 7).
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    pub index: Index,
    pub term: Term,
    /// The voters after that entry, sorted.
    pub voters: Vec<Server>,
    /// The encoded state machines.
    #[serde(with = "crate::bytes")]
    pub state: Arc<[u8]>,
}

impl std::fmt::Debug for Snapshot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Snapshot { index, term, .. } = self;
        let bytes = self.state.len();
        write!(f, "Snapshot({index:?}, {term:?}, {:?}, {bytes} bytes)", self.voters)
    }
}

/// What a server must not forget. It is on disk before the server sends a message that depends on
/// it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HardState {
    /// The highest term that the server has seen.
    pub term: Term,
    /// The server that got its vote in that term.
    pub vote: Option<Server>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message {
    /// The sender's term. It is on the sender's disk.
    pub term: Term,
    pub content: Content,
}

/// The last log entry of a candidate. A voter with a newer log refuses its vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Candidacy {
    pub last_index: Index,
    pub last_term: Term,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Content {
    /// Asks for a vote in the term after [`Message::term`], without starting an election (thesis,
    /// section 9.6).
    PreVote(Candidacy),
    /// The reply to [`Content::PreVote`]. It promises nothing.
    PreVoteReply {
        /// The term of the `PreVote`.
        asked: Term,
        granted: bool,
    },
    /// Asks for a vote in [`Message::term`] (Raft, section 5.2).
    Vote(Candidacy),
    /// The reply to [`Content::Vote`]. A granted vote is on the voter's disk.
    VoteReply { granted: bool },
    /// Entries of the leader's log. Without entries it is a heartbeat, and checks that the logs
    /// agree (Raft, section 5.3).
    Append {
        /// Index of the entry before `entries`.
        previous_index: Index,
        /// Term of that entry; 0 if there is none.
        previous_term: Term,
        entries: Vec<Entry>,
        /// The leader's commit index.
        commit: Index,
        /// Comes back in the reply. So the leader confirms that it still leads, before it answers a
        /// read (thesis, section 6.4).
        round: u64,
    },
    /// The follower's log agrees with the leader's.
    Appended {
        /// Up to this index the entries agree **and** are on the follower's disk.
        matched: Index,
        /// Up to this index the entries agree. A crash may lose those after `matched`.
        verified: Index,
        /// The highest round that the follower has seen in this term.
        round: u64,
    },
    /// A part of the leader's snapshot, for a follower that lacks entries which the leader has
    /// discarded (Raft, section 7). An empty part asks how much the follower has.
    Snapshot {
        /// The last entry that the snapshot replaces.
        index: Index,
        last_term: Term,
        voters: Vec<Server>,
        /// Length of the whole state, in bytes.
        bytes: u64,
        /// Position of `part` in the state.
        offset: u64,
        #[serde(with = "crate::bytes")]
        part: Arc<[u8]>,
        round: u64,
    },
    /// The reply to [`Content::Snapshot`].
    SnapshotReceived {
        index: Index,
        /// The follower has all bytes before this one. They may not be on its disk yet.
        offset: u64,
        round: u64,
    },
    /// The follower's log has no entry that agrees with `previous_index` and `previous_term`, or the
    /// follower is in a newer term.
    Rejected {
        /// From the refused `Append`.
        previous_index: Index,
        /// The last index at which the logs may agree.
        hint_index: Index,
        /// The follower's term at `hint_index`.
        hint_term: Term,
        round: u64,
    },
}
