//! The file of a part, and the place of its [`PartIndex`] in it.
//!
//! The index lies between the magic number and the first row group, where Parquet readers do not look. So a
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
use dlc_protocol::parts::{DestinationFile, PartFile};
use dlc_protocol::results::Row;
use dlc_protocol::stored::{PREVIOUS_VERSION, VERSION, decode_version};
use dlc_protocol::types::Digest;
use dlc_protocol::{decode, encode};
use serde::{Deserialize, Serialize};

use crate::environment::{Cause, Environment, Storage, StorageError, TableLayout};
use crate::error::WriteError;
pub use crate::index::PartIndex;

/// No part of ours is larger, in bytes.
pub const PART_BYTES_MAX: u64 = 512 << 20;
const MAGIC: [u8; 8] = *b"dlcpart3";
/// What release 0.2 has in place of [`MAGIC`]. Such a part stays as it is until its rows change.
const PREVIOUS_MAGIC: [u8; 8] = *b"dlcpart2";
/// What release 0.1 has in place of [`MAGIC`].
const OUTDATED_MAGIC: [u8; 8] = *b"dlcpart1";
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
        if ![MAGIC, PREVIOUS_MAGIC].contains(&header.magic) {
            return Err(DamagedPart::NoIndex);
        }
        // Anyone may have written the file, and these sizes decide how much of it is read.
        let is_valid = header.file_bytes == file_bytes
            && file_bytes <= PART_BYTES_MAX
            && (1..=file_bytes.saturating_sub(INDEX_START as u64)).contains(&header.index_bytes);
        if is_valid { Ok(header) } else { Err(DamagedPart::Changed) }
    }

    fn parse_index(&self, bytes: &[u8]) -> Result<PartIndex, DamagedPart> {
        if Digest::of(bytes).0 != self.index_digest {
            return Err(DamagedPart::Changed);
        }
        let version = if self.magic == MAGIC { VERSION } else { PREVIOUS_VERSION };
        let index = decode_version(version, bytes).ok();
        index.filter(PartIndex::is_plausible).ok_or(DamagedPart::Changed)
    }
}

/// Returns whether release 0.1 has written `part`.
pub(crate) fn is_outdated(storage: &dyn Storage, part: PartFile) -> Result<bool, StorageError> {
    let range = ByteRange { offset: 0, length: INDEX_START as u64 };
    let start = storage.read(DestinationFile::Part(part.name), range)?;
    Ok(start.get(HEADER_START..).is_some_and(|header| header.starts_with(&OUTDATED_MAGIC)))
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
        if rows.len() as u64 != self.rows() {
            return Err(DamagedPart::Changed);
        }
        let mut truths = self.truths.into_iter();
        let identities =
            self.spans.iter().flat_map(|span| (0..span.rows).map(|row| span.identity(row)));
        for (row, identity) in rows.iter_mut().zip(identities) {
            row.identity = Some(identity);
            row.truth = truths.next().flatten();
        }
        Ok(rows)
    }

    /// Reads only the index of `part`.
    pub(crate) fn read(storage: &dyn Storage, part: PartFile) -> Result<PartIndex, WriteError> {
        let read = |offset, length| {
            storage.read(DestinationFile::Part(part.name), ByteRange { offset, length })
        };
        let damaged = |cause| WriteError::Damaged(part.name, cause);
        let header = Header::parse(&read(0, INDEX_START as u64)?, part.bytes).map_err(damaged)?;
        header.parse_index(&read(INDEX_START as u64, header.index_bytes)?).map_err(damaged)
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
        // Parquet has absolute offsets, so the header's space is reserved first and filled in last.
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
