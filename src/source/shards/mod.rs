//! Files that hold many inputs: tar archives, Parquet files and lists.
//!
//! A shard is listed in *pieces* of up to 64 MiB, each of which becomes one page. Finding the inputs
//! of a piece reads their images anyway, so these are returned too, and the node holds them for its
//! tasks. A piece follows from its cursor alone, so any node can list it again.
//!
//! | module | a position is | an input is |
//! |---|---|---|
//! | [`archive`] | a byte offset | an image member |
//! | [`parquet`] | a row | a row with an image or an address |
//! | [`text_list`] | a byte offset | a line or a record with an address |

mod archive;
mod columns;
mod error;
mod page;
pub(crate) mod parquet;
mod piece;
mod reader;
#[cfg(test)]
mod tests;
mod text_list;

use dlc_protocol::listing::{Cursor, FilePart, ListedPage, Locator, ShardFailure, Witness};
use dlc_protocol::selection::{Format, KeptType, Selection};
use dlc_protocol::{decode, encode};
use serde::{Deserialize, Serialize};

use self::error::ShardError;
pub use self::page::ShardPage;
use self::piece::{Content, Piece, Position};
use crate::content::ContentError;
use crate::error::{FileError, RootError, SourceError};
use crate::source::Source;
use crate::store::Store;

/// The selection is resolved with the first readable one of this many shards.
const SURVEYED_SHARDS_MAX: usize = 8;
/// Members share a request if at most this many bytes lie between them.
const GAP_BYTES_MAX: u64 = 256 << 10;
/// The same for the rows of a Parquet file.
const GAP_ROWS_MAX: u64 = 16;

/// What a [`Cursor`] in a shard means.
#[derive(Serialize, Deserialize)]
struct ShardCursor {
    file: FilePart,
    position: Position,
}

impl From<ShardCursor> for Cursor {
    fn from(cursor: ShardCursor) -> Cursor {
        Cursor(encode(&cursor).into())
    }
}

/// Returns the cursor at the start of a shard.
pub(crate) fn first_cursor(file: &FilePart) -> Cursor {
    ShardCursor { file: file.clone(), position: Position::START }.into()
}

/// Lists the piece at `cursor`. If the shard cannot be read, the page has its error row and a
/// [`ShardFailure`], for which the `witnesses` are read. May block.
///
/// # Errors
/// The root has failed, or the cursor is not that of a shard.
pub fn list_shard(
    source: &Source,
    cursor: &Cursor,
    witnesses: &[Witness],
) -> Result<ShardPage, RootError> {
    let ShardCursor { file, position } = decode(&cursor.0).map_err(|_| RootError::InvalidCursor)?;
    let error = match read_piece(source, &file, position) {
        Ok(piece) => return Ok(ShardPage::new(source, &file, position, piece)),
        Err(ShardError::Read(SourceError::Root(error))) => return Err(error),
        Err(error) => error,
    };
    let is_certain = matches!(error, ShardError::Content(_));
    let failure = (!is_certain)
        .then(|| ShardFailure { has_reached_store: reaches(source.store(), witnesses) });
    let ShardPage { page, images, .. } =
        ShardPage::new(source, &file, position, Piece::lost(&error));
    Ok(ShardPage { page: ListedPage { failure, ..page }, images, error: Some(error.into()) })
}

/// Returns whether `store` answers for one of the `witnesses`.
fn reaches(store: &dyn Store, witnesses: &[Witness]) -> bool {
    witnesses.iter().any(|Witness { path, stamp, .. }| {
        let first_byte = store.read(&FilePart::whole(path.clone(), *stamp).part(0, 1));
        matches!(first_byte, Ok(_) | Err(SourceError::File(FileError::Changed)))
    })
}

fn read_piece(source: &Source, file: &FilePart, position: Position) -> Result<Piece, ShardError> {
    let Source { store, selection } = source;
    match selection.format() {
        Format::Tar => archive::read_piece(&**store, file, selection, position),
        Format::Parquet => parquet::read_piece(&**store, file, selection, position),
        _ => text_list::read_piece(&**store, file, selection, position),
    }
}

/// Completes the selection of `source` from the first of the `shards` that can be read: chooses the
/// column, and finds the types of the kept ones.
///
/// # Errors
/// That shard lacks a column, or leaves a choice.
pub(crate) fn resolve_selection(
    source: &Source,
    shards: &[FilePart],
) -> Result<Selection, RootError> {
    let Source { store, selection } = source;
    let has_images = matches!(selection.format(), Format::Tar | Format::Parquet);
    if selection.is_repeated() && has_images && selection.uploaded.is_none() {
        // The earlier run has done it, and the first shard may not need to be read at all.
        return Ok(Selection::clone(selection));
    }
    for file in shards.iter().take(SURVEYED_SHARDS_MAX) {
        let resolved = match selection.format() {
            Format::Images => break,
            Format::Tar => archive::resolve(&**store, file, selection),
            Format::Parquet => parquet::resolve(&**store, file, selection),
            Format::Unsupported(cause) => {
                return Err(RootError::Format(store.path().join(file.path.as_path()), cause));
            }
            _ => text_list::resolve(&**store, file, selection),
        };
        match resolved.and_then(|resolved| keep_types(selection, resolved)) {
            Ok(selection) => return Ok(selection),
            Err(ShardError::Read(SourceError::Root(error))) => return Err(error),
            Err(ShardError::Content(cause)) if cause.is_about_selection() => {
                return Err(RootError::Selection(store.path().join(file.path.as_path()), cause));
            }
            // It gets its error row when it is listed.
            Err(_) => {}
        }
    }
    Ok(Selection::clone(selection))
}

/// A repeated run must give the kept columns the types that the earlier parts have. Any value can
/// become text.
fn keep_types(given: &Selection, resolved: Selection) -> Result<Selection, ShardError> {
    if !given.is_repeated() {
        return Ok(resolved);
    }
    let is_text_only = given.format() != Format::Parquet;
    match given.kept.iter().find(|column| is_text_only && column.kind != KeptType::Text) {
        Some(column) => Err(ContentError::OtherType(column.name.clone()).into()),
        None => Ok(Selection { kept: given.kept.clone(), ..resolved }),
    }
}

/// Returns whether `next` follows `first` closely in the same shard.
pub(crate) fn are_neighbors(first: &Locator, next: &Locator) -> bool {
    let is_near =
        |end: u64, start: u64, gap| start.checked_sub(end).is_some_and(|distance| distance <= gap);
    match (first, next) {
        _ if first.shard().is_none() || first.shard() != next.shard() => false,
        (Locator::Bytes(first), Locator::Bytes(next)) => {
            is_near(first.span().offset + first.span().length, next.span().offset, GAP_BYTES_MAX)
        }
        (Locator::Row { row: first, .. }, Locator::Row { row: next, .. }) => {
            is_near(first.saturating_add(1), *next, GAP_ROWS_MAX)
        }
        _ => false,
    }
}

type Images = Vec<Result<Vec<u8>, SourceError>>;

/// Reads members that are [neighbors](are_neighbors), with one request.
pub(crate) fn read_members(store: &dyn Store, members: &[Locator]) -> Images {
    let parts = Vec::from_iter(members.iter().filter_map(|member| match member {
        Locator::Bytes(part) => Some(part),
        _ => None,
    }));
    let (Some(first), Some(last)) = (parts.first(), parts.last()) else { return Vec::new() };
    let start = first.span().offset;
    let all = store.read(&first.part(start, last.span().offset + last.span().length - start));
    let cut = |part: &&FilePart| {
        let all = all.as_ref().map_err(SourceError::clone)?;
        Ok(all[(part.span().offset - start) as usize..][..part.span().length as usize].to_vec())
    };
    parts.iter().map(cut).collect()
}

/// Reads rows of `file` that are [neighbors](are_neighbors).
pub(crate) fn read_rows(source: &Source, file: &FilePart, inputs: &[Locator]) -> Images {
    let rows = Vec::from_iter(inputs.iter().filter_map(|input| match input {
        Locator::Row { row, .. } => Some(*row),
        _ => None,
    }));
    let (Some(first), Some(last)) = (rows.first(), rows.last()) else { return Vec::new() };
    let mut piece = parquet::read_rows(source.store(), file, &source.selection, *first..=*last);
    let take = |row: &u64| {
        let samples = &mut piece.as_mut().map_err(|error| error.clone())?.samples;
        match samples.get_mut((row - first) as usize).map(|sample| &mut sample.content) {
            Some(Content::Row { row: found, image }) if found == row => Ok(std::mem::take(image)),
            _ => Err(FileError::Changed.into()),
        }
    };
    rows.iter().map(take).collect()
}
