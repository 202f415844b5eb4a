//! Jobs whose rows the cluster writes as Parquet *parts*, into a directory or a prefix in a bucket.
//!
//! ```text
//! workers ── stage their parts ──► the destination ◄── renames them ── the writer
//!    │                                                                  ▲     │
//!    └── report their names ──► coordinator ── commits them to the log ─┘     │
//!                                    ▲                                        │
//!                                    └── its status, and which inputs have a row already
//! ```
//!
//! Each worker writes the rows that it [holds](crate::held). One node at a time is the *writer* of
//! a job. It holds the lease of the destination, and only it changes what readers see. A worker
//! that cannot write to the destination stores its part in SDFS, and the writer copies the part.
//!
//! A *run* is one job in the history of a destination. Each row has an [`Identity`], by which a
//! later run recognizes its input. The crate `dlc-sink` has the writer.

mod identity;
mod names;
mod signatures;

use std::fmt;
use std::ops::Range;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

pub use self::identity::{Identity, IdentityKind, hash};
pub use self::names::{DestinationFile, PartName, SettingsTag};
pub(crate) use self::signatures::without_signature;
use crate::kept::KeptColumn;
use crate::model::ModelIdentity;
use crate::omissions::Tally;
use crate::selection::Format;
use crate::stored::{from_v2, since_v3};
use crate::types::{BlobId, Digest, JobId, NodeId};
use crate::{encode, v2};

/// Where a job writes its parts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartsSpec {
    /// An absolute path or `s3://BUCKET/PREFIX`, normalized like the root of a source.
    pub root: String,
    /// Tells this job from all others that write there, in any cluster.
    pub run: RunId,
    /// The digest of the zero-shot labels. Their embeddings would differ between
    /// processors.
    pub labels: Option<Digest>,
    /// What determines the rows of the job's model.
    #[serde(deserialize_with = "from_v2::<v2::TableModel, _, _>")]
    pub model: ModelIdentity,
    /// The length of its embeddings, if the rows have them and the model declares it.
    pub embedding_length: Option<u32>,
    /// Whether the rows of vanished inputs stay, in this run and all later ones.
    pub is_appending: bool,
    /// What may differ from the earlier runs.
    pub allowed_changes: Vec<TableChange>,
}

/// A value of `--allow-change`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TableChange {
    /// The model, or an option that leaves the columns as they are.
    Model,
    /// The DATASET of the command.
    Dataset,
    /// The number of results, which may fall by more than a tenth.
    Size,
}

impl FromStr for TableChange {
    type Err = &'static str;

    fn from_str(name: &str) -> Result<TableChange, &'static str> {
        match name {
            "model" => Ok(TableChange::Model),
            "dataset" => Ok(TableChange::Dataset),
            "size" => Ok(TableChange::Size),
            _ => Err("use model, dataset or size"),
        }
    }
}

/// A random number that identifies a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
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
    /// Likewise, set if only its true label has changed.
    pub retained_files: Vec<u8>,
    /// The serials of the earlier rows of all those files.
    pub claimed: Vec<Range<u64>>,
    /// The format in which earlier runs have read the same dataset. It keeps a stray file from
    /// changing which files of a directory are inputs.
    #[serde(deserialize_with = "since_v3")]
    pub earlier_format: Option<Format>,
    /// The number that the table has for the root of the job's dataset. See [`Identity::variant`].
    #[serde(deserialize_with = "since_v3")]
    pub root_index: u64,
    /// For a job over SDFS files, the earlier rows that its new rows replace, in input order.
    #[serde(deserialize_with = "since_v3")]
    pub replaced: Vec<ReplacedRows>,
}

/// Consecutive inputs whose earlier rows have consecutive serials.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplacedRows {
    /// The indexes that the inputs have once the unchanged files are left out.
    pub inputs: Range<u32>,
    /// The serial of the first input's row.
    pub first_serial: u64,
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
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartsSummary {
    /// The number of rows.
    pub rows: u64,
    /// The number of error rows among them.
    pub errors: u64,
    /// See [`PartFile::fingerprint`].
    pub fingerprint: Digest,
    /// Set if the run has completed.
    #[serde(default)]
    pub run: Option<Box<RunSummary>>,
    /// The size of all parts together. It is 0 for a job of release 0.2.
    #[serde(default, deserialize_with = "since_v3")]
    pub bytes: u64,
}

/// What a completed run has done to its table.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunSummary {
    /// The number of its new results and error rows.
    pub computed: u64,
    /// The number of inputs whose earlier row is up to date. That row may be an error, if the
    /// image cannot be decoded.
    pub unchanged: u64,
    /// The number of results that it has moved to `_removed/`.
    pub removed: u64,
    /// The error rows of the run's inputs, whether they are new or unchanged.
    pub errors: Tally,
    /// The earlier results that stay although the run has not confirmed them.
    pub stale: Tally,
    /// The number of stale results that stay only because the table would shrink too much. The
    /// inputs of the other stale results could not be examined or read.
    #[serde(default, deserialize_with = "since_v3")]
    pub protected: u64,
    /// Whether the table keeps the rows of vanished inputs. The removed results are then results
    /// that newer rows have replaced.
    #[serde(default, deserialize_with = "since_v3")]
    pub is_appending: bool,
}

impl RunSummary {
    /// Returns the number of rows that belong to its dataset. `--append` has kept any others.
    pub fn current_rows(&self) -> u64 {
        self.computed + self.unchanged + self.stale.total()
    }
}

impl PartsSummary {
    /// Says why a completed run counts as failed: it has not read or confirmed any result.
    pub fn failure(&self) -> Option<String> {
        let run = self.run.as_ref()?;
        let stale = run.stale.total();
        // The dataset of protected results is readable, and the user may want it to be this small.
        if stale > 0 && stale + self.errors == self.rows && run.protected == 0 {
            let reason = "all results of the table are stale, because none of their inputs could be \
                          read. No result is lost: restore the dataset, and run the command again";
            return Some(reason.into());
        }
        if run.current_rows() == 0 {
            return Some(
                "the dataset has no images: check the path, and any mount below it".into(),
            );
        }
        None
    }
}

/// A part, as a listing of its destination shows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PartFile {
    /// The file name, by which older parts sort first.
    pub name: PartName,
    /// Its size in bytes.
    pub bytes: u64,
}

impl PartFile {
    /// Identifies a table by its sorted `parts`. A part is rewritten only to add or remove rows, or to
    /// change its schema, which changes its size.
    pub fn fingerprint(parts: &[PartFile]) -> Digest {
        Digest::of(&encode(&parts))
    }
}

/// How far a job has come with its parts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartsProgress {
    /// Whether a writer has accepted the destination. No work starts before that.
    pub is_open: bool,
    /// The number of inputs so far that are not computed, because they have a row.
    pub unchanged: u64,
    /// Set once the writer has finished, unless it could not.
    pub table: Option<PartsSummary>,
}

impl PartsProgress {
    /// Returns the number of rows that `--append` has kept although their inputs have vanished.
    pub fn vanished(&self) -> Option<u64> {
        Some(self.table.as_ref()?.rows.saturating_sub(self.run()?.current_rows()))
    }

    /// Returns what the run has done, once it has completed.
    pub fn run(&self) -> Option<&RunSummary> {
        self.table.as_ref()?.run.as_deref()
    }
}

/// A change to the writing of a job, in the log. Only the coordinator proposes it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WriterEvent {
    /// This node becomes the writer of the next generation.
    Assigned(NodeId),
    /// The destination is accepted, and the job starts.
    Opened(Opened),
    /// These parts are in the table, so their rows are final.
    Written(Vec<BlobId>),
    /// Nothing more is written. `None` if a job that was cancelled or has failed leaves no table.
    Closed(Option<PartsSummary>),
    /// These staged parts are gone, so their rows must be computed again.
    Lost(Vec<BlobId>),
}

/// The state of a writer, which its node reports with its own.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriterStatus {
    /// Counts the assignments of the job's writers.
    pub generation: u32,
    /// Set from when it has accepted the destination, until the log has that.
    pub opened: Option<Opened>,
    /// The parts of its orders that are in the table.
    pub written: Vec<BlobId>,
    /// The staged parts of its orders that are gone.
    pub lost: Vec<BlobId>,
    /// The epoch of its lease, while workers may stage parts for it.
    pub staging_epoch: Option<u32>,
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
    /// The job whose writer is asked.
    pub job: JobId,
    /// The number of its pages so far. The answer depends on the rows that they have claimed.
    pub page_number: u64,
    /// The inputs of the page, and then its shards.
    pub inputs: Vec<NamedIdentity>,
}

/// An input or a shard whose earlier rows are looked up.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamedIdentity {
    /// Identifies the input within its dataset.
    pub identity: Identity,
    /// The path of the input below the dataset's root, or the absolute address of an entry of a
    /// list. With `--append`, this finds a row that another dataset has left for the same file.
    pub name: String,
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
    /// Echoed from the request.
    pub job: JobId,
    /// See [`LookupRequest::digest`].
    pub request: Digest,
    /// One for each input of the request, in order.
    pub verdicts: Vec<Verdict>,
}

/// What the earlier runs have for one input or shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verdict {
    /// How it compares with its rows.
    pub state: InputState,
    /// The serials of the rows that it keeps or replaces. A row that nothing claims has vanished.
    pub claimed: Range<u64>,
    /// Set if the input is in a shard that the table knows under another name. The row must have
    /// this identity and this name.
    pub known_as: Option<Box<NamedIdentity>>,
}

/// How an input compares with its earlier row. It is computed unless its variant says otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum InputState {
    /// The row is up to date, so the job leaves the input out.
    Unchanged,
    /// The result is up to date, and gets the input's new name, true label and kept values.
    Retained,
    /// There is no row.
    New,
    /// The row is an error.
    Failed,
    /// The image or its shard has another version.
    Changed,
    /// One of the two versions is not known.
    Unknown,
    /// The table has rows for some members of this shard, but the shard must be read for the
    /// others.
    Incomplete,
}

impl InputState {
    /// Says why an input that the table knows is computed again.
    pub fn reason_to_repeat(self) -> Option<&'static str> {
        match self {
            InputState::Unchanged | InputState::Retained | InputState::New => None,
            InputState::Incomplete => Some("some of its members have no result"),
            InputState::Failed => Some("its row is an error"),
            InputState::Changed => Some("its file has changed in size, time, ETag or digest"),
            InputState::Unknown => Some("its size and time are unknown, now or in the earlier run"),
        }
    }
}
