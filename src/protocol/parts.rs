//! Jobs whose rows the cluster writes as Parquet *parts*, into a directory or a prefix in a bucket.
//!
//! ```text
//!              segments          orders            parts
//! coordinator ─────────► SDFS ─────────► a writer ───────► the destination
//!      ▲                                    │
//!      └──────── its status, and which inputs have a row already
//! ```
//!
//! One node at a time is the *writer* of a job. It merges the job's segments into parts, after which
//! they are deleted. A *run* is one job in the history of a destination. Each row has an
//! [`Identity`], by which a later run recognizes its input. The crate `dlc-sink` has the writer.

mod identity;
mod names;

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

pub use self::identity::{Identity, IdentityKind};
pub use self::names::{DestinationFile, PartName, SettingsTag};
use crate::encode;
use crate::selection::KeptColumn;
use crate::types::{BlobId, Digest, JobId, NodeId};

/// Where a job writes its parts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartsSpec {
    /// An absolute path or `s3://BUCKET/PREFIX`, normalized like the root of a source.
    pub root: String,
    /// Tells this job from all others that write there, in any cluster.
    pub run: RunId,
    /// The digest of the zero-shot labels and their prompts. Their embeddings would differ between
    /// processors.
    pub labels: Option<Digest>,
}

/// A random number that identifies a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunId(pub u64);

impl fmt::Display for RunId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// What a writer has found in a destination that it has accepted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Opened {
    /// The run's first lease. The parts of earlier runs have lower epochs.
    pub first_epoch: u32,
    /// The names of all its parts have this.
    pub tag: SettingsTag,
    /// Set if an earlier run has left parts.
    pub earlier_columns: Option<SourceColumns>,
    /// For a job over SDFS files, one bit for each, set if it has a row already.
    #[serde(with = "crate::bytes")]
    pub unchanged_files: Arc<[u8]>,
}

/// What the listing of a run has resolved. Later runs keep it, so that all parts have one schema.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceColumns {
    /// See [`Selection::column`](crate::selection::Selection::column).
    pub input: Option<String>,
    /// See [`Selection::kept`](crate::selection::Selection::kept).
    pub kept: Vec<KeptColumn>,
}

/// The table that a run has left, including the rows of earlier runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartsSummary {
    /// The number of rows.
    pub rows: u64,
    /// The number of error rows among them.
    pub errors: u64,
    /// See [`PartFile::fingerprint`].
    pub fingerprint: Digest,
}

/// A part, as a listing of its destination shows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PartFile {
    /// Its name.
    pub name: PartName,
    /// Its size in bytes.
    pub bytes: u64,
}

impl PartFile {
    /// Identifies a table by its sorted `parts`. A part is rewritten only to remove rows or to change
    /// its schema, which changes its size.
    pub fn fingerprint(parts: &[PartFile]) -> Digest {
        Digest::of(&encode(&parts))
    }
}

/// How far a job has come with its parts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartsProgress {
    /// Whether a writer has accepted the destination. No work starts before that.
    pub is_open: bool,
    /// The number of inputs so far that are not computed, because they have a row.
    pub unchanged: u64,
    /// Set once the writer has finished, unless it could not.
    pub table: Option<PartsSummary>,
}

impl PartsProgress {
    /// Returns the number of rows whose inputs a completed job with `computed` rows has not found.
    pub fn vanished(&self, computed: u64) -> u64 {
        self.table.map_or(0, |table| table.rows.saturating_sub(computed + self.unchanged))
    }
}

/// A change to the writing of a job, in the log. Only the coordinator proposes it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WriterEvent {
    /// This node becomes the writer of the next generation.
    Assigned(NodeId),
    /// The destination is accepted, and the job starts.
    Opened(Opened),
    /// The rows of these segments are in parts.
    Written(Vec<BlobId>),
    /// Nothing more is written. `None` if a job that was cancelled or has failed leaves no table.
    Closed(Option<PartsSummary>),
}

/// The state of a writer, which its node reports with its own.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriterStatus {
    /// Counts the assignments of the job's writers.
    pub generation: u32,
    /// Set from when it has accepted the destination, until the log has that.
    pub opened: Option<Opened>,
    /// The segments of its orders whose rows are in parts.
    pub written: Vec<BlobId>,
    /// What it is doing.
    pub activity: WriterActivity,
}

/// What a writer is doing. Each reason is a full message, without the name of the node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum WriterActivity {
    /// Nothing is wrong.
    #[default]
    Working,
    /// It waits for the lease of another run to expire.
    Waiting(String),
    /// The storage has failed or is full. The writer tries again, and another node may do better.
    Failing(String),
    /// This node may not write there. Another one might.
    Denied(String),
    /// The job must not write there. This is final.
    Refused(String),
    /// It has finished. This is final.
    Closed(Option<PartsSummary>),
}

/// Asks the writer of a job which inputs of the next page have a row from an earlier run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LookupRequest {
    /// The job.
    pub job: JobId,
    /// The number of its pages so far. The answer depends on the rows that they have claimed.
    pub page_number: u64,
    /// Those of the page's inputs, and then those of its shards.
    pub identities: Vec<Identity>,
}

impl LookupRequest {
    /// Identifies the request in its reply.
    pub fn digest(&self) -> Digest {
        Digest::of(&encode(self))
    }
}

/// The reply to a [`LookupRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LookupReply {
    /// The job.
    pub job: JobId,
    /// See [`LookupRequest::digest`].
    pub request: Digest,
    /// One for each identity, in order.
    pub verdicts: Vec<Verdict>,
}

/// What the earlier runs have for one input or shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verdict {
    /// The number of rows that stand for it. If there are none, it must be computed.
    pub current_rows: u64,
    /// For the entry of a list, the serial of the row that it keeps or replaces.
    pub claimed: Option<u64>,
    /// Whether there are rows with its key, of whatever revision.
    pub is_known: bool,
}
