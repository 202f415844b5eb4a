//! Files that hold many inputs: tar archives, Parquet files and lists.
//!
//! A shard is listed in sections of up to 64 MiB, each of which goes to the coordinator as one
//! page. Finding the inputs of a section reads their images anyway, so these are returned too, and
//! the node holds them for its tasks. A section follows from its cursor alone, which names the file
//! and a position, so any node can list it again.
//!
//! | module | a position is | an input is |
//! |---|---|---|
//! | [`archive`] | a byte offset | an image member |
//! | [`parquet`] | a row | a row with an image or an address |
//! | [`text_list`] | a byte offset | a line or a record with an address |
//!
//! Archives and text lists may be compressed: see [`decompression`] and [`verification`].

mod archive;
mod columns;
mod decompression;
mod error;
mod kept;
mod page;
pub(crate) mod parquet;
mod partitions;
mod reader;
mod result_table;
mod section;
mod survey;
#[cfg(test)]
pub(crate) mod tests;
mod text_list;
mod verification;

use std::collections::BTreeMap;

use dlc_types::source::listing::{Cursor, FilePart, ListedPage, Locator, ShardFailure, Witness};
use dlc_types::source::selection::{Format, Selection};
use dlc_types::{decode, encode};
use serde::{Deserialize, Serialize};

pub use self::archive::LOST_LABELS;
pub use self::columns::is_of_classifier;
pub use self::decompression::Decompressors;
pub(crate) use self::error::ShardError;
pub use self::page::ShardPage;
use self::reader::SectionReader;
pub use self::result_table::ResultTable;
pub(crate) use self::section::FIRST_SECTION_BYTES;
use self::section::{Content, Position, Section};
pub(crate) use self::survey::resolve_selection;
pub(crate) use self::text_list::{LabelRow, LabelTable};
use crate::error::DatasetError;
use crate::source::Source;
use dlc_storage::{FileError, RootError, SourceError, Store};

/// Members of a tar archive share a request if at most this many bytes lie between them.
const GAP_BYTES_MAX: u64 = 256 << 10;
/// Rows of a Parquet file share a request if at most this many rows lie between them.
const GAP_ROWS_MAX: u64 = 16;

/// The decoded form of a [`Cursor`] that points into a shard.
#[derive(Serialize, Deserialize)]
struct ShardCursor {
    file: FilePart,
    position: Position,
}

impl ShardCursor {
    fn decode(cursor: &Cursor) -> Result<ShardCursor, RootError> {
        decode(&cursor.position).map_err(|_| DatasetError::InvalidCursor.into())
    }
}

impl From<ShardCursor> for Cursor {
    fn from(cursor: ShardCursor) -> Cursor {
        Cursor { shard_bytes: cursor.file.stamp.bytes, ..Cursor::at(encode(&cursor).into()) }
    }
}

/// Returns the cursor at the start of a shard.
pub(crate) fn first_cursor(file: &FilePart) -> Cursor {
    ShardCursor { file: file.clone(), position: Position::START }.into()
}

/// Lists the inputs of the section that begins at `cursor`, as one page. May block.
///
/// If the shard cannot be read, the page has an error row. Unless the content is at fault, the page
/// also has a [`ShardFailure`], which says whether the store still serves the `witnesses`. This
/// distinguishes an outage from a bad shard.
///
/// # Errors
/// The whole dataset is inaccessible, or the cursor does not point into a shard.
pub fn list_shard(
    source: &Source,
    cursor: &Cursor,
    witnesses: &[Witness],
) -> Result<ShardPage, RootError> {
    let ShardCursor { file, position } = ShardCursor::decode(cursor)?;
    let read = |selection: &Selection| {
        let section = read_section(&source.selecting(selection), &file, position)?;
        if section.is_compressed && verification::is_needed(selection, cursor, position) {
            verification::verify(source, &file)?;
        }
        Ok(section)
    };
    let error = match kept::read_section(source, &file, read) {
        Ok((section, kept)) => {
            let mut listed = ShardPage::new(source, &file, position, section);
            listed.page.findings.kept = kept;
            return Ok(listed);
        }
        Err(ShardError::Read(SourceError::Root(error))) => return Err(error),
        Err(error) => error,
    };
    let failure = match error {
        // Damaged content cannot be the result of an outage.
        ShardError::Content(_) => None,
        _ => Some(ShardFailure { has_reached_store: reaches(source.store(), witnesses) }),
    };
    let ShardPage { page, images, .. } =
        ShardPage::new(source, &file, position, Section::lost(&error));
    Ok(ShardPage { page: ListedPage { failure, ..page }, images, error: Some(error.into()) })
}

/// Returns whether `store` is reachable, by reading a byte from any of the `witnesses`. The error
/// that a file has changed also counts as success.
fn reaches(store: &dyn Store, witnesses: &[Witness]) -> bool {
    witnesses.iter().any(|Witness { path, stamp, .. }| {
        let first_byte = store.read(&FilePart::whole(path.clone(), *stamp).part(0, 1));
        matches!(first_byte, Ok(_) | Err(SourceError::File(FileError::Changed)))
    })
}

fn read_section(
    source: &Source,
    file: &FilePart,
    position: Position,
) -> Result<Section, ShardError> {
    let Source { store, selection, .. } = source;
    match selection.format() {
        Format::Tar => archive::read_section(source, file, position),
        Format::Parquet => parquet::read_section(&**store, file, selection, position),
        _ => text_list::read_section(source, file, position),
    }
}

/// Returns whether `next` follows `first` in the same shard, closely enough to read both together.
/// In a compressed archive any later member qualifies, because it is read sequentially.
pub(crate) fn are_neighbors(first: &Locator, next: &Locator) -> bool {
    let is_near =
        |end: u64, start: u64, gap| start.checked_sub(end).is_some_and(|distance| distance <= gap);
    match (first, next) {
        _ if first.shard().is_none() || first.shard() != next.shard() => false,
        (Locator::Bytes(first), Locator::Bytes(next)) => {
            is_near(first.span().offset + first.span().length, next.span().offset, GAP_BYTES_MAX)
        }
        (Locator::Compressed { range: first, .. }, Locator::Compressed { range: next, .. }) => {
            first.offset < next.offset
        }
        (Locator::Row { row: start, .. }, Locator::Row { row: end, .. }) => {
            first < next && is_near(*start, *end, GAP_ROWS_MAX + 1)
        }
        _ => false,
    }
}

type Images = Vec<Result<Vec<u8>, SourceError>>;

/// Reads members of an uncompressed tar archive that are [neighbors](are_neighbors), with one
/// request.
pub(crate) fn read_members(store: &dyn Store, members: &[Locator]) -> Images {
    let parts = Vec::from_iter(members.iter().filter_map(|member| match member {
        Locator::Bytes(part) => Some(part),
        _ => None,
    }));
    let (Some(first), Some(last)) = (parts.first(), parts.last()) else { return Vec::new() };
    let start = first.span().offset;
    let length = last.span().offset + last.span().length - start;
    let bytes = match store.read(&first.part(start, length)) {
        Ok(bytes) => bytes,
        Err(error) => return vec![Err(error); parts.len()],
    };
    let spans = parts.iter().map(|part| part.span());
    spans
        .map(|span| Ok(bytes[(span.offset - start) as usize..][..span.length as usize].to_vec()))
        .collect()
}

/// Reads members of the compressed archive `file` that are [neighbors](are_neighbors), in one scan.
pub(crate) fn read_compressed(source: &Source, file: &FilePart, members: &[Locator]) -> Images {
    // The decompressed members may still be in memory. Read one byte from the store anyway, so that
    // success always means that the store still serves the file.
    if let Err(error) = source.store.read(&file.part(0, 1)) {
        return vec![Err(error); members.len()];
    }
    let ranges = Vec::from_iter(members.iter().filter_map(|member| match member {
        Locator::Compressed { range, .. } => Some(range),
        _ => None,
    }));
    let offset = ranges.first().map_or(0, |range| range.offset);
    let mut reader = match SectionReader::open(source, file, Position { offset, ..Position::START })
    {
        Ok(reader) => reader,
        Err(error) => return vec![Err(error.into()); members.len()],
    };
    let images = ranges.iter().map(|range| {
        reader.offset = range.offset;
        Ok(reader.extend(Vec::new(), range.length)?)
    });
    images.collect()
}

/// Reads rows of `file` that are [neighbors](are_neighbors).
pub(crate) fn read_rows(source: &Source, file: &FilePart, inputs: &[Locator]) -> Images {
    let rows = Vec::from_iter(inputs.iter().filter_map(|input| match input {
        Locator::Row { row, element, .. } => Some((*row, *element)),
        _ => None,
    }));
    let Some(&(last, _)) = rows.last() else { return Vec::new() };
    let read_from = |first| {
        let section = parquet::read_rows(source.store(), file, &source.selection, first..=last)?;
        let images = section.samples.into_iter().filter_map(|sample| match sample.content {
            Content::Row { row, element, image } => Some(((row, element), image)),
            _ => None,
        });
        Ok::<_, SourceError>(BTreeMap::from_iter(images))
    };
    let mut images = Ok(BTreeMap::new());
    let mut results = Images::with_capacity(rows.len());
    for place in &rows {
        // Read on from this row if it is not loaded: an earlier read ends early if its section
        // fills up.
        if images.as_ref().is_ok_and(|images| !images.contains_key(place)) {
            images = read_from(place.0);
        }
        results.push(match &mut images {
            Ok(images) => images.remove(place).ok_or(FileError::Changed.into()),
            Err(error) => Err(error.clone()),
        });
    }
    results
}
