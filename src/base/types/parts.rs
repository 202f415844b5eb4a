//! Jobs whose rows the cluster writes as parts into a destination.
//!
//! ```text
//! workers ── stage their parts ──► the destination ◄── renames them ── the writer
//!    │                                                                  ▲     │
//!    └── report their names ──► coordinator ── commits them to the log ─┘     │
//!                                    ▲                                        │
//!                                    └── its status, and which inputs have a row already
//! ```
//!
//! Each worker writes the rows that it holds. The writer has the table
//! lease, and only the writer changes what readers see. A worker that cannot write to the
//! destination stores its part in SDFS, and the writer copies the part.
//!
//! Each row has an [`Identity`], by which a later run recognizes its input. The crate `dlc-tables`
//! has the writer. Only a node that sees the client's [`Landmark`] becomes the writer.

mod identity;
mod inspection;
mod names;
mod signatures;

use std::fmt;
use std::num::NonZero;
use std::ops::Range;
use std::str::FromStr;
use std::time::Duration;

use crate::migrations::MissingPartsV5;
use crate::migrations::ModelIdentityV2;
use crate::migrations::TableChangesV5;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use self::identity::{Identity, IdentityKind, ShortDigest, hash};
pub use self::inspection::{
    AccessFault, Inspection, InspectionRequest, Landmark, MarkerId, Observation, PlacedMarker,
    Sight, TableLeaseStamp,
};
pub use self::names::{DestinationFile, PartName, PartVersion, SettingsTag};
pub use self::signatures::without_signature;
use crate::encoding::stored::{converted, since};
use crate::model::ModelIdentity;
use crate::model::precision::DefaultScale;
use crate::source::kept::KeptColumn;
use crate::source::omissions::Tally;
use crate::source::selection::Format;
use crate::{BlobId, Digest, encode};

/// The longest pause of a writer between two attempts to reach its storage.
pub const WRITER_PAUSE_MAX: Duration = Duration::from_secs(4);
/// A writer that is not stuck reports its status at least this often.
pub const WRITER_REPORT_INTERVAL: Duration = Duration::from_secs(2);

/// The destination of a job with `--out DIR/`, and the settings that are compared with earlier
/// runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartsSpec {
    /// The destination: an absolute path or `s3://BUCKET/PREFIX`, normalized like a source's root.
    pub root: String,
    /// The id that distinguishes this run from all runs, of any cluster, with the same destination.
    pub run: RunId,
    /// The digest of the zero-shot labels, if the job has any. Runs compare this instead of the
    /// labels' embeddings, which differ between CPUs.
    pub labels: Option<Digest>,
    /// The properties of the job's model that determine its rows.
    #[serde(deserialize_with = "converted::<3, ModelIdentityV2, _, _>")]
    pub model: ModelIdentity,
    /// The length of the embeddings, if the rows have embeddings and the model declares the length.
    #[serde(deserialize_with = "since::<2, _, _>")]
    pub embedding_length: Option<u32>,
    /// Whether this run and all later runs only add results, and never replace or remove any.
    #[serde(deserialize_with = "since::<2, _, _>")]
    pub is_appending: bool,
    /// What may differ from the earlier runs.
    #[serde(deserialize_with = "converted::<6, TableChangesV5, _, _>")]
    pub allowed_changes: Vec<TableChange>,
    /// What the client has seen at the destination, if anything.
    #[serde(deserialize_with = "since::<4, _, _>")]
    pub landmark: Option<Landmark>,
    /// Whether this run removes the results of vanished inputs.
    #[serde(deserialize_with = "since::<5, _, _>")]
    pub is_pruning: bool,
    /// The digest of the model's files, by which a table without a [`ModelIdentity`] knows it.
    #[serde(deserialize_with = "since::<6, _, _>")]
    pub files_digest: Option<Digest>,
}

/// A value of `--allow-change`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum TableChange {
    /// The job may use another model or other options than the earlier runs of the table did, as
    /// long as the columns stay the same.
    Model,
    /// The job may read another dataset than the earlier runs of the table did.
    Dataset,
}

impl FromStr for TableChange {
    type Err = &'static str;

    fn from_str(name: &str) -> Result<TableChange, &'static str> {
        match name {
            "model" => Ok(TableChange::Model),
            "dataset" => Ok(TableChange::Dataset),
            _ => Err("use model or dataset"),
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
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Opened {
    /// The epoch of the run's first table lease. The files of earlier runs have lower epochs.
    pub first_epoch: u32,
    /// The hash of the settings of the table's first run, which is in the names of all parts of the
    /// table.
    pub tag: SettingsTag,
    /// The input column and the kept columns of the parts of earlier runs, if there are such parts.
    pub earlier_columns: Option<SourceColumns>,
    /// How many inputs of the job need no row. It is 0, except in a [migrated](crate::migrations)
    /// entry.
    pub unchanged: u64,
    /// The format in which earlier runs have read the same dataset. It keeps a stray file from
    /// changing which files of a directory are inputs.
    pub earlier_format: Option<Format>,
    /// The index of the run's root among the table's roots. See [`Identity::root_index`].
    pub root_index: u64,
    /// The scale with which the table was begun.
    pub default_scale: DefaultScale,
    /// Whether the table has the columns of
    /// [`has_sent_size`](crate::job::OutputSpec::has_sent_size).
    pub has_sent_size: bool,
}

/// The columns of a dataset that a run reads, as its listing has resolved them. Later runs use the
/// same columns, so that all parts have one schema.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceColumns {
    /// The column with the inputs. See
    /// [`Selection::column`](crate::source::selection::Selection::column).
    pub input: Option<String>,
    /// The columns that are copied to the rows. See
    /// [`Selection::kept`](crate::source::selection::Selection::kept).
    pub kept: Vec<KeptColumn>,
}

/// The totals of the table that a run has left, including the rows of earlier runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartsSummary {
    /// The number of rows.
    pub rows: u64,
    /// The number of error rows, which `rows` includes.
    pub errors: u64,
    /// The digest of the names and sizes of all parts. See [`PartFile::fingerprint`].
    pub fingerprint: Digest,
    /// What the run has changed, if it has completed.
    #[serde(default, deserialize_with = "since::<2, _, _>")]
    pub run: Option<Box<RunSummary>>,
    /// The size of all parts together.
    #[serde(default, deserialize_with = "since::<3, _, _>")]
    pub bytes: u64,
    /// The [identities](crate::model::ModelRecord::identity) of up to two models that have computed
    /// results.
    #[serde(default, deserialize_with = "since::<6, _, _>")]
    pub models: Vec<String>,
}

/// What a completed run has done to its table.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunSummary {
    /// The number of results and error rows that the run has computed.
    pub computed: u64,
    /// The number of inputs whose earlier row is up to date. That row may be an error, if the
    /// image cannot be decoded.
    pub unchanged: u64,
    /// The number of results that `--prune` has removed.
    pub removed: u64,
    /// The error rows of the run's inputs, whether they are new or unchanged.
    pub errors: Tally,
    /// The results that stay because the run could not read their inputs, or may not replace them.
    pub stale: Tally,
    /// The number of results that stay although the dataset no longer has their inputs.
    #[serde(default, deserialize_with = "since::<3, _, _>")]
    pub vanished: u64,
    /// Whether the table has `--append`, so that it is meant to have results of vanished inputs.
    #[serde(default, deserialize_with = "since::<3, _, _>")]
    pub is_appending: bool,
    /// The parts that the manifest had listed, and that were missing.
    #[serde(default, deserialize_with = "converted::<6, MissingPartsV5, _, _>")]
    pub missing_parts: MissingParts,
    /// The first [`NAMES_MAX`](RunSummary::NAMES_MAX) files or shards that were not computed for
    /// the reason [`CHANGED_INPUT`]. `stale` counts their results.
    #[serde(default, deserialize_with = "since::<5, _, _>")]
    pub changed: Vec<String>,
    /// Why `--prune` has removed nothing, as a phrase that can follow "because".
    #[serde(default, deserialize_with = "since::<5, _, _>")]
    pub prune_refusal: Option<String>,
    /// How many of the `unchanged` rows have got an [update](crate::row::Row::is_update).
    #[serde(default, deserialize_with = "since::<6, _, _>")]
    pub updated: u64,
}

/// The parts that a complete manifest lists, and that its table lacks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MissingParts {
    /// The number of these parts.
    pub count: u64,
    /// The first [`RunSummary::NAMES_MAX`] of their names.
    pub names: Vec<String>,
}

/// Why a run with `--append` does not compute a file or a shard that has results.
pub const CHANGED_INPUT: &str = "its file has changed, and --append never replaces a result";
/// The reason in an [update](crate::row::Row::is_update).
pub const SAME_IMAGE: &str = "its image has not changed, so it keeps its earlier result";

impl RunSummary {
    /// The maximum length of each list of names.
    pub const NAMES_MAX: usize = 10;

    /// Returns the number of rows that belong to the run's dataset.
    pub fn current_rows(&self) -> u64 {
        self.computed + self.unchanged + self.stale.total()
    }
}

impl PartsSummary {
    /// Returns an error message if a completed run counts as failed, because its dataset is empty.
    pub fn failure(&self) -> Option<String> {
        let is_empty = self.run.as_ref()?.current_rows() == 0;
        is_empty.then(|| "the dataset has no images: check the path, and any mount below it".into())
    }
}

/// A part, as a listing of its destination shows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PartFile {
    /// The file name, by which older parts sort first.
    pub name: PartName,
    /// The size of the file in bytes.
    pub bytes: u64,
}

impl PartFile {
    /// Hashes the names and sizes of a table's sorted `parts`. Their contents need no hashing,
    /// because a name never gets other content.
    pub fn fingerprint(parts: &[PartFile]) -> Digest {
        let mut originals = Vec::new();
        let mut versions = Vec::new();
        for (position, PartFile { name, bytes }) in parts.iter().enumerate() {
            originals.push((name.epoch, name.sequence, name.tag, bytes));
            if let Some(version) = name.version {
                versions.extend(encode(&(position, version)));
            }
        }
        // Ended jobs have stored this digest, so its encoding must not change.
        Digest::of(&[encode(&originals), versions].concat())
    }
}

/// The status of a job's writer, which its node includes in its reports to the coordinator.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriterStatus {
    /// The generation of this writer.
    pub generation: u32,
    /// What the writer has found in the destination. Reported until the log has recorded it.
    pub opened: Option<Opened>,
    /// The committed parts that the writer was told to add to the table, and has added.
    pub written: Vec<BlobId>,
    /// The committed parts that the writer cannot add to the table, because the staged files are
    /// gone or unreadable.
    pub lost: Vec<BlobId>,
    /// The epoch of the current table lease, while workers may stage their parts. Otherwise `None`.
    pub staging_epoch: Option<u32>,
    /// How many parts the writer has yet to read or to rewrite in its current scan of the table. It
    /// is rounded up to one significant digit, so that it seldom changes the status.
    pub parts_left: usize,
    /// Whether the writer is working, waiting, failing or finished.
    pub activity: WriterActivity,
}

/// What a writer is doing. A variant's string gives the reason as a full message, without the name
/// of the node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum WriterActivity {
    /// Nothing is wrong.
    #[default]
    Working,
    /// The writer waits for the table lease of another run to expire.
    Waiting(String),
    /// The storage is overloaded or does not answer. The writer keeps its table lease and its
    /// state, and repeats the access.
    Stalled {
        /// The last error, as a full message.
        reason: String,
        /// Whether the storage has asked for fewer requests, which shows that this node reaches it.
        is_throttled: bool,
    },
    /// The storage needs a repair, such as more space, or the writer has lost its table lease. The
    /// writer keeps trying, and another node may do better.
    Failing(String),
    /// This node cannot write to the destination, but another node might. This is final.
    Denied(String),
    /// The job must not write to the destination, from any node. This is final.
    Refused(String),
    /// The writer has finished. This is final. The table's summary is `None` if a cancelled or
    /// failed job leaves no table.
    Closed(Option<PartsSummary>),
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

/// The result of looking up one input or shard among the rows of earlier runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verdict {
    /// How the input compares with its earlier rows.
    pub state: InputState,
    /// The serials of the earlier rows that the input keeps or replaces. A row that no input claims
    /// in this way belongs to a vanished input.
    pub claimed: Range<u64>,
    /// The identity and the name that the input's row must have, if the input is in a shard that
    /// the table knows under another name.
    pub known_as: Option<Box<NamedIdentity>>,
}

/// How an input compares with its row from an earlier run. The model runs on the input unless it is
/// `Unchanged`, `Conflicting` or `SameImage`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum InputState {
    /// The row is up to date, so the job leaves the input out.
    Unchanged,
    /// The input has a result, and has changed or cannot be examined. The table has `--append`, so
    /// the result stays as stale.
    Conflicting,
    /// The input has no earlier row.
    New,
    /// The earlier row is an error.
    Failed,
    /// The image has another digest. If its row has no digest, the image or its shard has another
    /// size, modification time or ETag.
    Changed,
    /// The file has another stamp or change time, and only its digest can tell whether it has
    /// another image.
    Touched,
    /// The result stays, but its row needs another stamp, true label, name or kept value.
    SameImage,
    /// The image may have changed, because its version (such as its size and modification time) is
    /// unknown, now or in the earlier run.
    Unknown,
    /// The table has rows for some members of this shard, but the shard must be read for the
    /// others.
    Incomplete,
}

impl InputState {
    /// Says why an input with an earlier row is computed again. Returns `None` if the input is new,
    /// or its result stays.
    pub fn reason_to_repeat(self) -> Option<&'static str> {
        match self {
            InputState::Unchanged
            | InputState::Conflicting
            | InputState::New
            | InputState::SameImage => None,
            InputState::Touched => Some("its file may have changed, and could not be compared"),
            InputState::Incomplete => Some("some of its members have no result"),
            InputState::Failed => Some("its row is an error"),
            InputState::Changed => Some("its file has changed in size, time, ETag or digest"),
            InputState::Unknown => Some("its size and time are unknown, now or in the earlier run"),
        }
    }
}

/// Tells the reader of a table that it has results whose inputs have vanished. A table with
/// `--append` gets no such warning, because its purpose is to collect them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VanishedWarning(NonZero<u64>);

impl VanishedWarning {
    /// Returns the warning of `count` results, or `None` if there are none.
    pub fn new(count: u64) -> Option<VanishedWarning> {
        NonZero::new(count).map(VanishedWarning)
    }

    /// Returns the number of results whose inputs have vanished.
    pub fn count(self) -> u64 {
        self.0.get()
    }
}

impl fmt::Display for VanishedWarning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.count() {
            1 => write!(f, "The table has 1 result whose input has vanished. To remove it")?,
            count => write!(
                f,
                "The table has {count} results whose inputs have vanished. To remove them"
            )?,
        }
        write!(f, ", run `infer` again with --prune.")
    }
}
