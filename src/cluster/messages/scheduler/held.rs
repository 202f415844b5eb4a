//! *Held rows*, which stay on the worker that has computed them until that worker writes them as a
//! [part](dlc_types::parts).
//!
//! ```text
//! coordinator ── Assign: compute these inputs, and hold their rows ► a worker
//!             ◄── WorkerReport: which inputs have rows ──────────────
//!    logs that the worker *holds* the rows that it has accepted
//!             ── WritePart: these inputs, to this place ───────────► ──► the destination, or SDFS
//!             ◄── PartReport: the name and the digest ───────────────
//!    logs the part, or refuses it as a whole
//! ```
//!
//! The log says who holds each row, so a new coordinator loses none. If the worker is lost, its
//! rows leave the job's count, and are computed again.
//!
//! An input for which no model runs has no worker. The coordinator passes its row, which has no
//! values, to the job's writer: see [`PartKind::Settled`].

use std::ops::Range;

use dlc_types::metrics::accuracy::Accuracy;
use dlc_types::outcome::{Outcome, RowBytes};
use dlc_types::part_format::{PartFormat, PartKind, StagingArea};
use dlc_types::parts::Identity;
use dlc_types::row::{Row, count_errors};
use dlc_types::{BlobId, FileName, JobId, LocatedBlob, UploadedFile, WallTime};
use serde::{Deserialize, Serialize};

use crate::results::LoggedPart;
use crate::sdfs::Placement;

/// The memory budget for the rows of one task, in bytes. A task that has reached it begins no
/// further batch, and leaves its other inputs to a later task.
pub const TASK_ROW_BYTES_MAX: usize = 64 << 20;

/// What the dataset's listing knows about a [`Row`], which is everything but the model's values.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RowHead {
    /// The index of the input in its job.
    pub index: u32,
    /// The input's path, relative to the root.
    pub file: String,
    /// The input's ground-truth label, if it has a label.
    pub truth: Option<String>,
    /// The encoded kept values. See [`Row::kept`].
    pub kept: Option<RowBytes>,
    /// Identifies the input and its row across the jobs that write to one table. `None` without
    /// `--out DIR/`.
    pub identity: Option<Identity>,
    /// Why the client could not upload the input. The worker sees only an empty file in its place.
    pub upload_error: Option<String>,
}

impl RowHead {
    /// Builds the row from the model's `outcome`. If the client could not upload the input, the row
    /// gets that error instead.
    pub fn complete(self, outcome: Outcome) -> Row {
        let RowHead { index, file, truth, kept, identity, upload_error } = self;
        let outcome = upload_error.map_or(outcome, Outcome::Error);
        Row { index, file, truth, kept, outcome, identity }
    }
}

/// Tells a worker to hold the rows of a task, instead of reporting their values.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct HoldOrder {
    /// When the job was submitted. This tells the job apart from another that gets the same id
    /// after a `rebuild`.
    pub submitted: WallTime,
    /// How often the job has given up lost rows, to compute them again. While the worker's log has
    /// a lower count, that log may show rows for the task's inputs that no longer exist.
    pub drop_count: u32,
}

/// Tells a worker to write held rows as one part.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PartOrder {
    /// The job that the rows belong to.
    pub job: JobId,
    /// Identifies the order and its part. Later orders have higher ids.
    pub id: BlobId,
    /// The name that the part has if it is in SDFS.
    pub name: FileName,
    /// The inputs whose rows the part must have, in order.
    pub inputs: Vec<Range<u32>>,
    /// The inputs that may have error rows, because the coordinator has accepted their errors.
    pub errors: Vec<Range<u32>>,
    /// How to encode the rows.
    pub format: PartFormat,
    /// The file that names the labels: the job's zero-shot labels, or else its model's manifest.
    pub labels: Option<LocatedBlob>,
    /// Where the part goes.
    pub target: PartTarget,
    /// Whether the job was cancelled or has failed. Encoding then has a time limit, and goes ahead
    /// even if the names of the labels cannot be read.
    pub is_aborted: bool,
}

impl PartOrder {
    /// Returns the Raft log's record of the part that this order asked for, which has these `rows`
    /// and is stored as `file`.
    pub fn record(&self, rows: &[Row], file: UploadedFile, kind: PartKind) -> LoggedPart {
        LoggedPart {
            job: self.job,
            file,
            inputs: self.inputs.clone(),
            errors: count_errors(rows),
            accuracy: Accuracy::default(),
            kind,
        }
    }
}

/// Where a worker stores a part.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum PartTarget {
    /// In the destination, as a staged part.
    Destination(StagingArea),
    /// In SDFS, on these nodes.
    Sdfs(Placement),
}

/// A worker's reply to a [`PartOrder`], and to each retransmission of it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PartReport {
    /// The job of the order that this report answers.
    pub job: JobId,
    /// The id of the order that this report answers.
    pub id: BlobId,
    /// The stored part or the failure, or `None` while the worker is still writing.
    pub result: Option<Result<LoggedPart, PartFailure>>,
}

/// Why a [`PartOrder`] has led to no part.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum PartFailure {
    /// The rows of these inputs are lost, because their worker has restarted or does not answer.
    RowsLost(Vec<Range<u32>>),
    /// The rows do not fit their columns, or encoding them has exceeded the time limit for an
    /// aborted job.
    Encoding(String),
    /// The worker cannot write to the destination.
    Destination(String),
    /// SDFS accepts no file at the moment, from any node.
    Placement(String),
    /// The worker's upload to SDFS has failed.
    Upload(String),
}
