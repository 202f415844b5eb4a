//! The index of a part, which says for each row which input it belongs to.
//!
//! It lies between the magic number and the first row group, where Parquet readers do not look. So a
//! part and its index appear together, and reading the index needs no Parquet decoder.
//!
//! | bytes | content |
//! |---|---|
//! | 4 | `PAR1` |
//! | 8 | `dlcpart` and the version of this format |
//! | 8 | the size of the file |
//! | 32 | the BLAKE3 digest of the rest of the file |
//! | 8 | the size of the index |
//! | 32 | the BLAKE3 digest of the index |
//! | any | the index, and then the rest of the Parquet file |

use dlc_protocol::listing::ByteRange;
use dlc_protocol::outcome::{RESULT_BYTES_MAX, TEXT_MAX};
use dlc_protocol::parts::{DestinationFile, Identity, PartFile, SourceColumns};
use dlc_protocol::results::Row;
use dlc_protocol::types::Digest;
use dlc_protocol::{decode, decode_large, encode};
use serde::{Deserialize, Serialize};

use crate::environment::{Cause, Environment, Storage, TableLayout};
use crate::error::WriteError;

/// No part of ours is larger, in bytes.
pub const PART_BYTES_MAX: u64 = 512 << 20;
const MAGIC: [u8; 8] = *b"dlcpart1";
const HEADER_START: usize = 4;
const INDEX_START: usize = HEADER_START + 88;

/// Why a file is not the part that was written. Each message can follow "because".
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DamagedPart {
    /// It does not begin like a part.
    #[error("it has no index, as if another program or version had rewritten it")]
    NoIndex,
    /// Its size or its content is not what its header says.
    #[error("it was truncated or changed")]
    Changed,
}

#[derive(Serialize, Deserialize)]
struct Header {
    magic: [u8; 8],
    file_bytes: u64,
    rest_digest: [u8; 32],
    index_bytes: u64,
    index_digest: [u8; 32],
}

impl Header {
    /// Parses the `start` of a file with `file_bytes`.
    fn parse(start: &[u8], file_bytes: u64) -> Result<Header, DamagedPart> {
        let header = start.get(HEADER_START..INDEX_START).and_then(|bytes| decode(bytes).ok());
        let header: Header = header.ok_or(DamagedPart::NoIndex)?;
        if header.magic != MAGIC {
            return Err(DamagedPart::NoIndex);
        }
        let is_valid = header.file_bytes == file_bytes
            && file_bytes <= PART_BYTES_MAX
            && (1..=file_bytes.saturating_sub(INDEX_START as u64)).contains(&header.index_bytes);
        if is_valid { Ok(header) } else { Err(DamagedPart::Changed) }
    }

    fn parse_index(&self, bytes: &[u8]) -> Result<PartIndex, DamagedPart> {
        let is_intact = Digest::of(bytes).0 == self.index_digest;
        is_intact.then(|| decode_large(bytes).ok()).flatten().ok_or(DamagedPart::Changed)
    }
}

/// The lengths of some embeddings.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Lengths {
    #[default]
    None,
    Equal(u32),
    Mixed,
}

impl Lengths {
    pub(crate) fn merge(self, other: Lengths) -> Lengths {
        match (self, other) {
            (Lengths::None, known) | (known, Lengths::None) => known,
            _ if self == other => self,
            _ => Lengths::Mixed,
        }
    }

    pub(crate) fn common(self) -> Option<u32> {
        if let Lengths::Equal(length) = self { Some(length) } else { None }
    }
}

/// What the index says about one row.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct IndexedRow {
    pub(crate) identity: Identity,
    pub(crate) is_error: bool,
}

/// What a part has beside its columns.
#[derive(Debug, Serialize, Deserialize)]
pub struct PartIndex {
    pub(crate) columns: SourceColumns,
    /// Those of its own embeddings.
    pub(crate) lengths: Lengths,
    /// See [`TableLayout::embedding_length`].
    pub(crate) declared_length: Option<u32>,
    pub(crate) rows: Vec<IndexedRow>,
    /// The true label of each row. Empty if none has one.
    pub(crate) truths: Vec<Option<String>>,
}

impl PartIndex {
    /// Returns the index of a whole `file`.
    ///
    /// # Errors
    /// Any byte of it is not as it was written.
    pub fn of_file(file: &[u8]) -> Result<PartIndex, DamagedPart> {
        let header = Header::parse(file, file.len() as u64)?;
        let (index, rest) = file[INDEX_START..].split_at(header.index_bytes as usize);
        if Digest::of(rest).0 != header.rest_digest {
            return Err(DamagedPart::Changed);
        }
        header.parse_index(index)
    }

    /// Adds the identities and the true labels to the decoded `rows` of its part.
    ///
    /// # Errors
    /// They are not as many as it knows.
    pub fn complete(self, mut rows: Vec<Row>) -> Result<Vec<Row>, DamagedPart> {
        if rows.len() != self.rows.len() {
            return Err(DamagedPart::Changed);
        }
        let mut truths = self.truths.into_iter();
        for (row, indexed) in rows.iter_mut().zip(self.rows) {
            row.identity = Some(indexed.identity);
            row.truth = truths.next().flatten();
        }
        Ok(rows)
    }

    /// Reads only the index of `part`, without its true labels.
    pub(crate) fn read(storage: &dyn Storage, part: PartFile) -> Result<PartIndex, WriteError> {
        let read = |offset, length| {
            storage.read(DestinationFile::Part(part.name), ByteRange { offset, length })
        };
        let damaged = |cause| WriteError::Damaged(part.name, cause);
        let header = Header::parse(&read(0, INDEX_START as u64)?, part.bytes).map_err(damaged)?;
        let index = header.parse_index(&read(INDEX_START as u64, header.index_bytes)?);
        Ok(PartIndex { truths: Vec::new(), ..index.map_err(damaged)? })
    }

    /// Returns whether a job with these `columns` could have written it. A forged index must not put
    /// arbitrary amounts into the log or into later parts.
    pub(crate) fn is_plausible(&self, columns: &SourceColumns) -> bool {
        let kept = self.columns.kept.iter().map(|column| &column.name);
        kept.eq(columns.kept.iter().map(|column| &column.name))
            && self.columns.input.iter().all(|name| name.len() <= TEXT_MAX)
            && self.lengths.common().is_none_or(|length| length as usize <= RESULT_BYTES_MAX)
    }

    /// Indexes `rows`, which must have identities, and whose embeddings have these `lengths`.
    pub(crate) fn new(rows: &[Row], columns: SourceColumns, lengths: Lengths) -> PartIndex {
        let index = |row: &Row| IndexedRow {
            identity: row.identity.expect("the rows of a job with parts have identities"),
            is_error: row.outcome.is_error(),
        };
        let has_truths = rows.iter().any(|row| row.truth.is_some());
        PartIndex {
            columns,
            lengths,
            declared_length: None,
            rows: rows.iter().map(index).collect(),
            truths: rows.iter().filter(|_| has_truths).map(|row| row.truth.clone()).collect(),
        }
    }

    /// Encodes the file with this index and its `rows`.
    pub(crate) fn encode_file(
        &mut self,
        environment: &dyn Environment,
        layout: TableLayout,
        rows: &[Row],
    ) -> Result<Vec<u8>, Cause> {
        self.declared_length = layout.embedding_length;
        let index = encode(self);
        self.truths = Vec::new();
        let preamble = [&[0; INDEX_START - HEADER_START][..], &index].concat();
        let mut file = environment.encode(layout, &preamble, rows)?;
        let header = Header {
            magic: MAGIC,
            file_bytes: file.len() as u64,
            rest_digest: Digest::of(&file[INDEX_START + index.len()..]).0,
            index_bytes: index.len() as u64,
            index_digest: Digest::of(&index).0,
        };
        file[HEADER_START..INDEX_START].copy_from_slice(&encode(&header));
        Ok(file)
    }
}
