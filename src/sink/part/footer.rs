//! Verifies the footer of a part, without which no Parquet reader can read any of its rows.
//!
//! An interrupted copy or a crashed file system typically damages the end of a file. The data pages
//! are verified only when they are read, because that takes as long as reading the whole table.

use dlc_protocol::types::Digest;
use serde::{Deserialize, Serialize};

use crate::environment::{Environment, StorageError};
use crate::part::index::PartIndex;
use crate::part::part_reader::PartReader;

/// The magic number with which a Parquet file begins and ends.
const PARQUET_MAGIC: &[u8; 4] = b"PAR1";
/// The size of the footer's length and of the magic number, which follow the footer.
const TRAILER_BYTES: u64 = 8;
/// The maximum number of bytes that are verified. A footer with 1,000 class names has 30 kB.
const VERIFIED_BYTES_MAX: u64 = 4 << 20;
/// The number of bytes in which a footer of unknown size is expected.
const EXPECTED_BYTES: u64 = 64 << 10;

/// The digest of the last bytes of a part, which are its footer and the trailer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FooterDigest {
    bytes: u64,
    digest: [u8; 32],
}

impl FooterDigest {
    /// Hashes the footer of a `file` that has just been encoded.
    pub(crate) fn of(file: &[u8]) -> FooterDigest {
        let bytes = announced_bytes(file).expect("the encoder writes a trailer");
        let bytes = bytes.min(VERIFIED_BYTES_MAX);
        FooterDigest { bytes, digest: Digest::of(&file[file.len() - bytes as usize..]).0 }
    }
}

/// Returns the size of the footer and the trailer, according to the trailer at the `end` of a file.
fn announced_bytes(end: &[u8]) -> Option<u64> {
    let length = end.strip_suffix(PARQUET_MAGIC)?.last_chunk()?;
    Some(u64::from(u32::from_le_bytes(*length)) + TRAILER_BYTES)
}

/// Returns whether `file` begins and ends as a Parquet file does.
pub(crate) fn is_framed_as_parquet(file: &PartReader) -> Result<bool, StorageError> {
    // A write that was cut off after the first magic number also ends with that number.
    if file.file_bytes() < PARQUET_MAGIC.len() as u64 + TRAILER_BYTES {
        return Ok(false);
    }
    Ok(file.start().starts_with(PARQUET_MAGIC) && file.read_last(4)? == PARQUET_MAGIC)
}

/// Returns whether the part with this `index` has the footer that was written.
pub(crate) fn has_intact_footer(
    environment: &dyn Environment,
    part: &PartReader,
    index: &PartIndex,
) -> Result<bool, StorageError> {
    match index.footer {
        Some(FooterDigest { bytes, digest }) => {
            Ok(Digest::of(&part.read_last(bytes.min(VERIFIED_BYTES_MAX))?).0 == digest)
        }
        None => has_well_formed_footer(environment, part, index.rows()),
    }
}

/// Parses the footer of a part of release 0.3, which has recorded no digest of it.
fn has_well_formed_footer(
    environment: &dyn Environment,
    part: &PartReader,
    rows: u64,
) -> Result<bool, StorageError> {
    let mut end = part.read_last(EXPECTED_BYTES)?;
    let Some(bytes) = announced_bytes(&end) else { return Ok(false) };
    if bytes > VERIFIED_BYTES_MAX {
        return Ok(bytes < part.file_bytes());
    }
    if bytes > end.len() as u64 {
        end = part.read_last(bytes)?;
    }
    let Some(start) = end.len().checked_sub(bytes as usize) else { return Ok(false) };
    Ok(environment.is_footer(&end[start..end.len() - TRAILER_BYTES as usize], rows))
}
