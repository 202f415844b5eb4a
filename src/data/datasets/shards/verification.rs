//! Verifies the checksums of a compressed shard before its rows can replace earlier results.
//!
//! gzip and zstd have their checksums after the data, so damaged images are noticed only once they
//! have rows. Withdrawing those rows would not be enough, because a job may be killed before it
//! reaches the checksum. So the first section is withheld until the whole stream has been decoded.
//! If the stream is damaged, the shard gets a single error row, and its earlier results stay.
//!
//! A Parquet file needs no such pass, because the checksum of each data page is verified before the
//! page is decoded.

use dlc_types::source::listing::{Cursor, FilePart};
use dlc_types::source::selection::Selection;

use super::error::ShardError;
use super::reader::SectionReader;
use super::section::Position;
use crate::content::ContentError;
use crate::source::Source;

/// Returns whether the section at `position` begins a shard whose rows may replace earlier results.
pub(super) fn is_needed(selection: &Selection, cursor: &Cursor, position: Position) -> bool {
    // A row does not record its list, so any list may replace its label or its kept values.
    let is_repeated_list = selection.is_repeated() && selection.format().is_text_list();
    position == Position::START && (cursor.needs_verification || is_repeated_list)
}

/// Decodes the rest of the compressed `file`. This continues with the decompressor of the first
/// section, so a shard with only one section is not read again.
///
/// # Errors
/// The file cannot be read, a checksum is wrong, or the stream is invalid. A truncated file is no
/// error, because the inputs before the cut are intact.
pub(super) fn verify(source: &Source, file: &FilePart) -> Result<(), ShardError> {
    let end = Position { offset: u64::MAX, ..Position::START };
    match SectionReader::open(source, file, end)?.reaches(end.offset) {
        Ok(_) | Err(ShardError::Content(ContentError::Truncated)) => Ok(()),
        Err(error) => Err(error),
    }
}
