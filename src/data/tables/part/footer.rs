//! Verifies the footer of a part, without which no Parquet reader can read any of its rows.
//!
//! An interrupted copy or a crashed file system typically damages the end of a file. The data pages
//! are verified only when they are read, because that takes as long as reading the whole table.

use dlc_types::Digest;
use serde::{Deserialize, Serialize};

use crate::environment::StorageError;
use crate::part::index::PartIndex;
use crate::part::part_reader::PartReader;

/// The magic number with which a Parquet file begins and ends.
const PARQUET_MAGIC: &[u8; 4] = b"PAR1";
/// The size of the footer's length and of the magic number, which follow the footer.
const TRAILER_BYTES: u64 = 8;
/// The maximum number of bytes that are verified. A footer with 1,000 class names has 30 kB.
const VERIFIED_BYTES_MAX: u64 = 4 << 20;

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

/// Returns whether the part with this `index` has the footer that was written. Without a
/// digest, only its end is checked.
pub(crate) fn has_intact_footer(
    part: &PartReader,
    index: &PartIndex,
) -> Result<bool, StorageError> {
    let Some(FooterDigest { bytes, digest }) = index.footer else {
        return Ok(announced_bytes(&part.read_last(TRAILER_BYTES)?).is_some());
    };
    Ok(Digest::of(&part.read_last(bytes.min(VERIFIED_BYTES_MAX))?).0 == digest)
}
