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
    /// A voter acknowledges log entries before they are on disk. This violates the guarantees P3
    /// (durability) and P10 (one coordinator).
    AckBeforeFsync,
    /// The suspicion of a single monitor removes a member. This violates the guarantee P2
    /// (accuracy).
    RemovalWithoutAgreement,
    /// Inputs that are already assigned are assigned again.
    TaskTwice,
    /// The rows of a duplicated task report are counted again. This violates the guarantee P7
    /// (exactly once).
    RowTwice,
    /// A candidate counts one vote twice. This violates the guarantee P10 (one coordinator).
    VoteTwice,
    /// The term and the vote are not persisted. This violates the guarantee P10 (one coordinator).
    TermNotPersisted,
    /// A server votes for a candidate whose log lacks entries. This violates the guarantee P3
    /// (durability).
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
    /// A leader serves reads without confirming its leadership. This violates the guarantee P4
    /// (order).
    ReadWithoutConfirmation,
    /// A worker accepts a task while it is running another one. This violates the guarantee P8 (one
    /// task).
    TwoTasksAtOnce,
    /// The leader does not replace lost replicas. This violates the guarantee P5 (repair).
    NoRepair,
    /// A node does not report a corrupt replica. This violates the guarantees P5 (repair) and P6
    /// (integrity).
    CorruptionIgnored,
    /// An upload is committed with too few replicas. This violates the guarantee P3 (durability).
    CommitUnderReplicated,
    /// A node deletes replicas that its catalog does not list yet. This violates the guarantee P3
    /// (durability).
    PrematureSweep,
    /// The leader lets a node delete a replica while a log entry that changes replica sets is not
    /// applied yet. This violates the guarantee P3 (durability).
    PrematureRelease,
    /// A file's version numbers restart at 0 after a delete. This violates the guarantee P4
    /// (order).
    VersionsRestart,
    /// A leader whose disk hangs does not step down. This violates the guarantee P13 (degraded
    /// hardware).
    NoStepDownOnDiskStall,
    /// Clients wait for disks that hang or are full. This violates the guarantee P13 (degraded
    /// hardware).
    WaitForBadDisks,
    /// The leader does not replace a voter that is about to leave. This violates the guarantee P13
    /// (degraded hardware).
    LeavingVoterNotReplaced,
    /// A put is acknowledged once its entry is committed, before it is on four disks. This violates
    /// the guarantee P3 (durability).
    AckAtCommit,
    /// The leader never frees the reads that it has served.
    ReadsLeaked,
    /// The leader queues every retransmission of a request separately, without a bound.
    UnboundedWaiters,
    /// A node retransmits a request without delay until it gets a reply.
    ResendWithoutDelay,
    /// Files retain one version fewer than the user has configured. This violates the guarantee P3
    /// (durability).
    RetentionOffByOne,
    /// A job on a dataset gets the files of an unfinished upload.
    DraftVisible,
    /// A temporary dataset outlives a client that has died before it submitted its job.
    UploadNeverExpires,
    /// The log's record of a part omits its last row, which a later part then repeats. This
    /// violates the guarantee P7 (exactly once).
    OverlappingParts,
    /// A page or a part is committed before its replicas exist. This violates the guarantee P3
    /// (durability).
    SealBeforeReplication,
    /// A worker does not compare a shared file with its listed size and time. This violates the
    /// guarantee P7 (exactly once).
    ChangedFileIgnored,
    /// An input that nobody can read is retried forever. This violates the guarantee P19 (every job
    /// ends, or says why not).
    RetryForever,
    /// The failure of an input counts against it although the whole source is down. This violates
    /// the guarantee P19 (every job ends, or says why not).
    OutageBlamedOnInputs,
    /// A writer publishes a part without checking that it still has the table lease. This violates
    /// the guarantee P20 (no result is lost).
    DeposedWriterPublishes,
    /// A writer renames a worker's part without checking that it still has the table lease. This
    /// violates the guarantee P20 (no result is lost).
    RenameAfterLeaseLost,
    /// A part is rewritten under its old name, so a reader that has listed it misses rows. This
    /// violates the guarantee P20 (no result is lost).
    PartOverwritten,
    /// A part without remaining rows is deleted before an empty version has superseded it. This
    /// violates the guarantee P20 (no result is lost).
    PartDeletedUnfenced,
    /// A rewritten part counts as newer than the parts that replace its rows. This violates the
    /// guarantee P20 (no result is lost).
    RewrittenPartOutranks,
    /// A writer leaves the old version of a part that its predecessor has rewritten. This violates
    /// the guarantee P20 (no result is lost).
    SupersededPartKept,
    /// A part is committed a second time. This violates the guarantee P7 (exactly once).
    PartCommittedTwice,
    /// A job writes the manifest that marks its table as complete before all its rows are in parts.
    /// This violates the guarantee P20 (no result is lost).
    ManifestBeforeParts,
    /// A rerun leaves an input's old row in the table beside its new row. This violates the
    /// guarantee P20 (no result is lost).
    ReplacedRowKept,
    /// An input that cannot be read gets an error row in place of its result. This violates the
    /// guarantee P20 (no result is lost).
    UnreadReplacesResult,
    /// `--prune` removes results although a path could not be listed. This violates the guarantee
    /// P20 (no result is lost).
    UnreadPathIgnored,
    /// The results of vanished inputs are removed without `--prune`. This violates the guarantee
    /// P20 (no result is lost).
    PrunedUnasked,
    /// A run with `--append` replaces the result of a changed input. This violates the guarantee
    /// P20 (no result is lost).
    AppendReplacesResult,
    /// When a node of a replication chain fails, the downstream nodes get no more data and are
    /// never reported.
    ChainNotRepaired,
    /// An uploader matches replies to the nodes of a replication chain by arrival order, instead of
    /// by the chain position in each reply. This violates the guarantee P3 (durability).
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
