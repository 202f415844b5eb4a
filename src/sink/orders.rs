//! The instructions that a node derives from the replicated log for the writer of a job's table.
//!
//! A *destination* is the directory or bucket prefix of a job's output table (`--out DIR/`). A
//! *part* is one Parquet file of the table. Each job that writes to the table is a *run*. The
//! *writer* is the node that manages the table for the job. The writer holds a *lease*, a lock file
//! whose number (*epoch*) rises with each acquisition.

use dlc_protocol::job::JobSpec;
use dlc_protocol::parts::{PartsSpec, SourceColumns};
use dlc_protocol::results::PartKind;
use dlc_protocol::sdfs::LocatedBlob;
use dlc_protocol::selection::Format;
use dlc_protocol::types::JobId;
use rangemap::RangeSet;

/// The complete instructions for the node that manages a job's output table. Each value supersedes
/// the previous value, so it is enough to deliver the newest.
#[derive(Clone, Debug, PartialEq)]
pub struct WriterOrders {
    /// The job whose table is written.
    pub job: JobId,
    /// A fencing token, which rises each time the Raft log assigns a node to manage the job's
    /// table. A node never takes the table's lease from a holder with a higher generation.
    pub generation: u32,
    /// The job's model, dataset and columns.
    pub spec: JobSpec,
    /// The output directory, and the settings that are compared with those of earlier jobs there.
    pub parts: PartsSpec,
    /// For a job over SDFS files, the start of their names that the column `file` omits.
    pub sdfs_prefix: String,
    /// The format of the job's dataset, as far as the listing knows.
    pub format: Format,
    /// The input column and the copied dataset columns, as far as the job's listing has resolved
    /// them.
    pub columns: SourceColumns,
    /// The number of the job's first lease of the table. It is `None` until the job has opened the
    /// table, and the Raft log has recorded
    /// [`Opened::first_epoch`](dlc_protocol::parts::Opened::first_epoch).
    pub first_epoch: Option<u32>,
    /// The committed Parquet files that are not known to be in the table, oldest first.
    pub pending: Vec<PendingPart>,
    /// The file that names the model's classes, which each Parquet part records in its metadata.
    pub labels: Option<LocatedBlob>,
    /// The number of the cluster's members, each of which may write Parquet files.
    pub node_count: usize,
    /// What to do once the pending Parquet files are in the table.
    pub goal: Goal,
}

/// A Parquet file that the Raft log has committed.
#[derive(Clone, Debug, PartialEq)]
pub struct PendingPart {
    /// The id, the size and the digest of the file, and its replicas if it is in SDFS.
    pub file: LocatedBlob,
    /// Where the file is.
    pub kind: PartKind,
    /// The number in the name that the Parquet file gets in the table.
    pub sequence: u32,
}

/// What a table writer works toward.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Goal {
    /// The job is running, so the table writer waits for more Parquet files.
    Collect,
    /// All rows of the job are in Parquet files. The writer makes the table match the dataset, and
    /// writes the manifest.
    Complete(Completion),
    /// The job was cancelled or has failed. The writer keeps the Parquet files that it can read,
    /// and does not mark the table complete.
    Abandon,
}

/// What a completed job has done.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Completion {
    /// The number of the job's rows, including the rows that reuse a result of an earlier run, for
    /// example because the input is now unreadable.
    pub rows: u64,
    /// The serial numbers of the earlier rows whose inputs are still in the dataset.
    pub claimed: RangeSet<u64>,
    /// The number of inputs that had a row already.
    pub unchanged: u64,
    /// The number of listed directory entries that are not inputs.
    pub skipped: u64,
}
