//! Deliberate bugs, which prove that the simulator's checks work: each bug must make a check fail.
//!
//! The code asks [`is`] at the place of each bug. Outside the unit tests the answer is `false` at
//! compile time, so that no executable contains a bug. A test plants one bug for its own thread, and
//! `make sim SEEDS=2000 PLANT=vote-twice` does the same.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "failpoints", derive(clap::ValueEnum))]
pub enum Bug {
    /// A voter acknowledges log entries before they are on disk (against P3, P10).
    AckBeforeFsync,
    /// The suspicion of a single monitor removes a member (against P2).
    RemovalWithoutAgreement,
    /// Inputs that were handed out are handed out again.
    TaskTwice,
    /// A repeated report of a task counts its rows again (against P7).
    RowTwice,
    /// A candidate counts one vote twice (against P10).
    VoteTwice,
    /// The term and the vote are not written to disk (against P10).
    TermNotPersisted,
    /// A server votes for a candidate whose log lacks entries (against P3).
    VoteForShorterLog,
    /// The leader commits an entry of an older term by counting its copies (Raft's figure 8).
    OldEntryByCounting,
    /// The vote of a node counts although the node has lost the disk that made it a voter.
    WipedVoterVotes,
    /// A leader changes the voters before it knows which entries are committed, or while another
    /// change is pending.
    VotersInHaste,
    /// A server acknowledges a snapshot before it is on disk.
    SnapshotBeforeFsync,
    /// A repeated command of a client is executed again.
    RequestTwice,
    /// A leader answers reads without confirming that it is still the leader (against P4).
    ReadWithoutConfirmation,
    /// A worker accepts a task while it runs another one (against P8).
    TwoTasksAtOnce,
    /// The leader does not replace lost copies (against P5).
    NoRepair,
    /// A node does not report that one of its copies is damaged (against P5, P6).
    DecayIgnored,
    /// An upload is committed with too few copies (against P3).
    CommitShort,
    /// A node deletes copies that its catalog does not list yet (against P3).
    SweptInHaste,
    /// The leader permits the deletion of a copy while a change of copies waits in the log (against P3).
    ReleasedInHaste,
    /// The versions of a file start at 0 again after a delete (against P4).
    NumberedAnew,
    /// A leader whose disk hangs does not give up leadership (against P13).
    HangingLeaderStays,
    /// Clients wait for disks that hang or are full (against P13).
    BadDisksAwaited,
    /// The leader does not replace a voter that is about to leave (against P13).
    VoteLeftBehind,
    /// A put is answered as soon as its log entry is committed, before it is on four disks (against P3).
    AnsweredAtCommit,
    /// The leader does not forget the reads that it has answered.
    ReadsKept,
    /// The leader remembers each repetition of a command separately, without a bound.
    WaitersPileUp,
    /// A node repeats a command without a pause until it gets an answer.
    ResentAtOnce,
    /// Files keep one version fewer than the user has set (against P3).
    KeptShort,
    /// The jobs of clients that are gone go on.
    ClientAwaited,
    /// When a node of a chain fails, those behind it get nothing more, and nobody hears of them.
    ChainForgotten,
    /// A sender takes the answers of a chain in the order of its nodes, whoever gives them (against P3).
    AnswersInOrder,
}

#[cfg(not(feature = "failpoints"))]
#[inline(always)]
pub fn is(_bug: Bug) -> bool {
    false
}

#[cfg(feature = "failpoints")]
pub use active::{is, plant};

#[cfg(feature = "failpoints")]
mod active {
    use std::cell::Cell;

    use super::Bug;

    thread_local! {
        static PLANTED: Cell<Option<Bug>> = const { Cell::new(None) };
    }

    /// Plants `bug` in this thread, and removes the one before.
    pub fn plant(bug: Option<Bug>) {
        PLANTED.set(bug);
    }

    pub fn is(bug: Bug) -> bool {
        PLANTED.get() == Some(bug)
    }
}
