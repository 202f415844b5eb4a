//! The instructions that a node derives from the replicated log for the [writer](crate::Writer) of
//! a job's table.

use dlc_types::job::JobSpec;
use dlc_types::part_format::PartKind;
use dlc_types::parts::{PartsSpec, SourceColumns};
use dlc_types::source::selection::Format;
use dlc_types::{JobId, LocatedBlob, NodeId};
use rangemap::RangeSet;

/// The complete instructions for a job's writer. Each value supersedes the previous value, so it is
/// enough to deliver the newest.
#[derive(Clone, Debug, PartialEq)]
pub struct WriterOrders {
    /// The job whose table is written.
    pub job: JobId,
    /// The writer's generation, which serves as a fencing token. A writer never takes the table
    /// lease from a holder with a higher generation.
    pub generation: u32,
    /// The job's model, dataset and columns.
    pub spec: JobSpec,
    /// The destination, and the settings that are compared with those of earlier runs there.
    pub parts: PartsSpec,
    /// The format of the job's dataset, as far as the listing knows.
    pub format: Format,
    /// The input column and the kept columns, as far as the job's listing has resolved them.
    pub columns: SourceColumns,
    /// The epoch of the run's first table lease. It is `None` until the job has opened the table,
    /// and the Raft log has recorded
    /// [`Opened::first_epoch`](dlc_types::parts::Opened::first_epoch).
    pub first_epoch: Option<u32>,
    /// The committed parts that are not known to be in the table, oldest first.
    pub pending: Vec<PendingPart>,
    /// The file that names the model's classes, which each part records in its metadata.
    pub labels: Option<LocatedBlob>,
    /// The number of the cluster's members, each of which may write parts.
    pub node_count: usize,
    /// What to do once the pending parts are in the table.
    pub goal: Goal,
}

/// A committed part.
#[derive(Clone, Debug, PartialEq)]
pub struct PendingPart {
    /// The id, the size and the digest of the file, and its replicas if it is in SDFS.
    pub file: LocatedBlob,
    /// Where the file is.
    pub kind: PartKind,
    /// The number in the name that the part gets in the table.
    pub sequence: u32,
}

/// What a writer works toward.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Goal {
    /// The job is running, so the writer waits for more parts.
    Collect,
    /// All rows of the job are in parts. The writer removes the rows that must leave the table, and
    /// writes the manifest.
    Complete(Completion),
    /// The job was cancelled or has failed. The writer keeps the parts that it can read, and does
    /// not mark the table complete.
    Abandon,
}

/// What a completed job has done.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Completion {
    /// The number of the job's rows, including the error rows of unreadable inputs that keep their
    /// earlier results.
    pub rows: u64,
    /// The serials of the earlier rows that the run's inputs have claimed.
    pub claimed: RangeSet<u64>,
    /// The number of inputs that had a row already.
    pub unchanged: u64,
    /// The number of listed directory entries that are not inputs.
    pub skipped: u64,
    /// A node other than the client's that has listed the dataset. Its copy may lack inputs that
    /// the user has.
    pub other_lister: Option<NodeId>,
}
