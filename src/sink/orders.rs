//! What the log asks of a writer.

use dlc_protocol::job::JobSpec;
use dlc_protocol::parts::{PartsSpec, SourceColumns};
use dlc_protocol::sdfs::LocatedBlob;
use dlc_protocol::selection::Format;
use dlc_protocol::types::JobId;
use rangemap::RangeSet;

/// The complete instructions of a writer. Newer ones replace older ones, which may be skipped.
#[derive(Clone, Debug, PartialEq)]
pub struct WriterOrders {
    /// The job whose parts it writes.
    pub job: JobId,
    /// Counts the assignments of its writers. A writer never takes the lease of a later one.
    pub generation: u32,
    /// The job's model, dataset and columns.
    pub spec: JobSpec,
    /// The destination, and what may differ from its earlier runs.
    pub parts: PartsSpec,
    /// For a job over SDFS files, the start of their names that the column `file` omits.
    pub sdfs_prefix: String,
    /// The format of the job's dataset, as far as the listing knows.
    pub format: Format,
    /// What its listing has resolved so far.
    pub columns: SourceColumns,
    /// Set once the log has [`Opened::first_epoch`](dlc_protocol::parts::Opened::first_epoch).
    pub first_epoch: Option<u32>,
    /// The segments whose rows are not known to be in parts, oldest first.
    pub segments: Vec<LocatedBlob>,
    /// What to do with them.
    pub goal: Goal,
}

/// What a writer works toward.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Goal {
    /// More segments will come, so it waits for large parts.
    Collect,
    /// It writes the segments at once.
    Flush,
    /// All rows of the job are in parts. It makes the table follow the dataset, and writes the manifest.
    Complete(Completion),
    /// The job was cancelled or has failed. It keeps what it can, and writes no manifest.
    Abandon,
}

/// What a completed job has done.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Completion {
    /// The number of its rows, including those that only keep an earlier result.
    pub rows: u64,
    /// The serials of the earlier rows whose inputs it has listed.
    pub claimed: RangeSet<u64>,
    /// The number of inputs that had a row already.
    pub unchanged: u64,
    /// The number of listed entries that are no inputs.
    pub skipped: u64,
}
