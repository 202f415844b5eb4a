//! What a part is made from: its size, its schema, and where a worker puts it.

use serde::{Deserialize, Serialize};

use crate::job::OutputSpec;
use crate::model::{ModelKey, ModelRecord};
use crate::parts::RunId;

/// A part is full once it has this many rows.
pub const PART_ROWS: u64 = 100_000;
/// A part is full once its rows take this many bytes in memory.
pub const PART_BYTES: u64 = 40 << 20;

/// Returns whether a part with this many `rows`, which take `bytes` in memory, is full.
pub fn is_full(rows: u64, bytes: u64) -> bool {
    rows >= PART_ROWS || bytes >= PART_BYTES
}

/// The parameters that determine the schema and the metadata of a job's parts.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PartFormat {
    /// The model that has computed the rows.
    pub model: ModelKey,
    /// What the files record about the job's first model.
    pub model_record: Option<Box<ModelRecord>>,
    /// The columns of the rows.
    pub output: OutputSpec,
    /// The further metadata that parts need if the job has `--out DIR/`.
    pub table: Option<TableFormat>,
}

/// The metadata that a worker needs, besides the rows, to write a part of a table.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct TableFormat {
    /// The column of the dataset that has the inputs.
    pub input_column: Option<String>,
    /// The length of the model's embeddings, for a part that has only error rows.
    pub embedding_length: Option<u32>,
}

/// A destination in which workers may stage parts, because the writer is ready to rename them.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StagingArea {
    /// The directory or S3 prefix of the table: [`PartsSpec::root`](crate::parts::PartsSpec::root).
    pub root: String,
    /// The random id of the job, which the lease file must contain.
    pub run: RunId,
    /// The epoch of the current table lease.
    pub epoch: u32,
}

/// Where the file of a committed part is, and what it has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum PartKind {
    /// A part in SDFS. If the job has a destination, its writer copies the part there.
    #[default]
    Stored,
    /// A part that a worker has staged in the destination. The writer adds it to the table by
    /// renaming it.
    Staged {
        /// The epoch in which the worker has written the file.
        epoch: u32,
        /// The size of the header and the row index that dlc puts at the start of the file. The
        /// header contains the digest of everything after the index.
        head_bytes: u64,
    },
    /// An SDFS file with rows for which no model has run, for example because the image could
    /// not be read. The writer encodes them as a part.
    Settled,
}

impl PartKind {
    /// Returns whether the file is in SDFS, rather than in the destination.
    pub fn is_in_sdfs(self) -> bool {
        !matches!(self, PartKind::Staged { .. })
    }
}
