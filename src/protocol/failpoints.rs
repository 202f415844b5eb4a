//! Failpoints that inject deliberate bugs, to prove that the simulator's invariant checkers work:
//! each one must make a check fail.
//!
//! The code calls [`is_active`] at the site of each bug. Without the cargo feature `failpoints`
//! that is `false` at compile time, so release executables contain none of them. A test activates
//! one failpoint for its own thread, as does `make sim SEEDS=2000 FAILPOINT=vote-twice`.

/// A bug that can be injected. P1 to P22 are the guarantees in `bin/docs/reference/guarantees.md`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "failpoints", derive(clap::ValueEnum))]
pub enum Failpoint {
    /// A voter acknowledges log entries before they are on disk (violates P3, P10).
    AckBeforeFsync,
    /// The suspicion of a single monitor removes a member (violates P2).
    RemovalWithoutAgreement,
    /// Inputs that are already assigned are assigned again.
    TaskTwice,
    /// The rows of a duplicated task report are counted again (violates P7).
    RowTwice,
    /// A candidate counts one vote twice (violates P10).
    VoteTwice,
    /// The term and the vote are not persisted (violates P10).
    TermNotPersisted,
    /// A server votes for a candidate whose log lacks entries (violates P3).
    VoteForShorterLog,
    /// The leader commits an entry of an earlier term by counting replicas (Raft, figure 8).
    CommitPriorTermEntry,
    /// A node's vote counts although it has lost the disk that made it a voter.
    WipedVoterVotes,
    /// A leader changes the voters before it knows which entries are committed, or while another
    /// change is pending.
    PrematureVoterChange,
    /// A server acknowledges a snapshot before it is on disk.
    SnapshotBeforeFsync,
    /// A retried client request is executed again.
    RequestTwice,
    /// A leader serves reads without confirming its leadership (violates P4).
    ReadWithoutConfirmation,
    /// A worker accepts a task while it is running another one (violates P8).
    TwoTasksAtOnce,
    /// The leader does not replace lost replicas (violates P5).
    NoRepair,
    /// A node does not report a corrupt replica (violates P5, P6).
    CorruptionIgnored,
    /// An upload is committed with too few replicas (violates P3).
    CommitUnderReplicated,
    /// A node deletes replicas that its catalog does not list yet (violates P3).
    PrematureSweep,
    /// The leader lets a node delete a replica while a log entry that changes replica sets is not
    /// applied yet (violates guarantee P3, durability).
    PrematureRelease,
    /// A file's version numbers restart at 0 after a delete (violates P4).
    VersionsRestart,
    /// A leader whose disk hangs does not step down (violates P13).
    NoStepDownOnDiskStall,
    /// Clients wait for disks that hang or are full (violates P13).
    WaitForBadDisks,
    /// The leader does not replace a voter that is about to leave (violates P13).
    LeavingVoterNotReplaced,
    /// A put is acknowledged once its entry is committed, before it is on four disks (violates P3).
    AckAtCommit,
    /// The leader never frees the reads that it has served.
    ReadsLeaked,
    /// The leader queues every retransmission of a request separately, without a bound.
    UnboundedWaiters,
    /// A node retransmits a request without delay until it gets a reply.
    ResendWithoutDelay,
    /// Files retain one version fewer than the user has configured (violates guarantee P3,
    /// durability).
    RetentionOffByOne,
    /// A job on a dataset gets the files of an unfinished upload.
    DraftVisible,
    /// A temporary dataset outlives a client that has died before it submitted its job.
    UploadNeverExpires,
    /// The log's record of a part omits its last row, which a later part then repeats
    /// (violates P7).
    OverlappingParts,
    /// A page or a part is committed before its replicas exist (violates P3).
    SealBeforeReplication,
    /// A worker does not compare a shared file with its listed size and time (violates P7).
    ChangedFileIgnored,
    /// An input that nobody can read is retried forever (violates P19).
    RetryForever,
    /// The failure of an input counts against it although the whole source is down (violates P19).
    OutageBlamedOnInputs,
    /// A writer publishes a part without checking that it still has the lease (violates P20).
    DeposedWriterPublishes,
    /// A writer renames a worker's part without checking that it still has the lease (violates
    /// P20).
    RenameAfterLeaseLost,
    /// A part is committed a second time (violates P7).
    PartCommittedTwice,
    /// A job writes the manifest that marks its table as complete before all its rows are in
    /// Parquet files (violates guarantee P20).
    ManifestBeforeParts,
    /// A rerun leaves an input's old row in the table beside its new row (violates guarantee P20).
    ReplacedRowKept,
    /// An input that cannot be read gets an error row in place of its result (violates P20).
    UnreadReplacesResult,
    /// The results below a path that cannot be listed are removed (violates guarantee P20).
    UnreadPathIgnored,
    /// The result of a vanished input is removed from the table without being saved in `_removed/`
    /// (violates P20).
    RemovedWithoutCopy,
    /// A table loses most of its results although the user has not allowed that (violates P20).
    TableShrinksUnasked,
    /// When a node of a replication chain fails, the downstream nodes get no more data and are
    /// never reported.
    ChainNotRepaired,
    /// An uploader matches replies to the nodes of a replication chain by arrival order, instead of
    /// by the chain position in each reply (violates P3, durability).
    ChainRepliesByArrival,
}

/// A text that an executable contains only if it was built with failpoints. A test checks that the
/// released programs lack it.
pub const MARKER: &str = "this executable contains failpoints";

/// Returns whether the failpoint is active, which it never is in this build.
#[cfg(not(feature = "failpoints"))]
#[inline(always)]
pub fn is_active(_failpoint: Failpoint) -> bool {
    false
}

/// Does nothing. It exists so that the simulator also compiles without the feature `failpoints`.
///
/// # Panics
/// If there is a `failpoint`.
#[cfg(not(feature = "failpoints"))]
pub fn activate(failpoint: Option<Failpoint>) {
    assert!(failpoint.is_none(), "{failpoint:?} needs the cargo feature `failpoints`");
}

#[cfg(feature = "failpoints")]
pub use active::{activate, is_active};

#[cfg(feature = "failpoints")]
mod active {
    use std::cell::Cell;

    use super::Failpoint;

    thread_local! {
        static ACTIVE: Cell<Option<Failpoint>> = const { Cell::new(None) };
    }

    /// Activates `failpoint` for this thread, and deactivates the previous failpoint.
    pub fn activate(failpoint: Option<Failpoint>) {
        ACTIVE.set(failpoint);
    }

    /// Returns whether `failpoint` is active on this thread.
    pub fn is_active(failpoint: Failpoint) -> bool {
        std::hint::black_box(super::MARKER);
        ACTIVE.get() == Some(failpoint)
    }
}
