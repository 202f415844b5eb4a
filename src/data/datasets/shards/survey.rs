//! Checks the options of a job against its shards, before any input is listed.
//!
//! To *resolve* a selection is to fill in the column that has the inputs.

use dlc_types::source::kept::{KeptColumn, KeptType};
use dlc_types::source::listing::FilePart;
use dlc_types::source::selection::{Format, Selection};

use super::error::ShardError;
use super::kept::{Lacking, with_own_columns};
use super::partitions::Partition;
use super::{archive, parquet, text_list};
use crate::content::ContentError;
use crate::error::DatasetError;
use crate::source::Source;
use dlc_storage::{RootError, SourceError, record_progress};

/// The detection of a dataset's columns gives up after this many unusable shards. Empty shards do
/// not count.
const SURVEYED_SHARDS_MAX: usize = 8;
/// A kept column that the first readable shard lacks is looked for in at most this many shards.
const SEARCHED_SHARDS_MAX: usize = 256;

/// Chooses the column of the inputs from the first of the `shards` that can be read, and checks
/// that the kept columns exist.
///
/// # Errors
/// The input column is ambiguous, or no examined shard has a requested column.
pub(crate) fn resolve_selection(
    source: &Source,
    shards: &[FilePart],
) -> Result<Selection, RootError> {
    let given = Selection::clone(&source.selection);
    if let (Format::Unsupported(cause), [file, ..]) = (given.format(), shards) {
        return Err(
            DatasetError::Format(source.store.path().join(file.path.as_path()), cause).into()
        );
    }
    let is_self_describing = matches!(given.format(), Format::Tar | Format::Parquet);
    if given.is_repeated() && is_self_describing && given.uploaded.is_none() {
        // This job continues the table of an earlier run, which has checked the columns. Skip the
        // check, because the job may not need to read the first shard at all.
        return Ok(given);
    }
    let mut failures = 0;
    let mut header_error = None;
    for file in shards {
        let path = source.store.path().join(file.path.as_path());
        let refuse = |cause| RootError::from(DatasetError::Selection(path.clone(), cause));
        match resolve(source, file, &given) {
            Ok((resolved, lacking)) => {
                let mut resolved = Selection { kept: given.kept, ..resolved };
                let unknown = search(source, &mut resolved, lacking)?.into_iter().next();
                return unknown.map_or(Ok(resolved), |(_, cause)| Err(refuse(cause)));
            }
            Err(ShardError::Read(SourceError::Root(error))) => return Err(error),
            // The file may be an empty shard with only a header. A later shard can resolve the
            // ambiguity.
            Err(ShardError::Content(cause @ ContentError::AmbiguousHeader)) => {
                header_error.get_or_insert(refuse(cause));
                failures += 1;
            }
            Err(ShardError::Content(cause)) if cause.is_about_selection() => {
                return Err(refuse(cause));
            }
            Err(ShardError::Content(ContentError::NoRows)) => {}
            // The shard gets its error row when it is listed.
            Err(_) => failures += 1,
        }
        if failures == SURVEYED_SHARDS_MAX {
            break;
        }
    }
    header_error.map_or(Ok(given), Err)
}

/// Checks `selection` against the one shard `file`. Returns it with the input column filled in, and
/// the kept columns that this shard lacks.
pub(super) fn resolve(
    source: &Source,
    file: &FilePart,
    selection: &Selection,
) -> Result<(Selection, Lacking), ShardError> {
    record_progress();
    with_own_columns(selection.clone(), |selection| match selection.format() {
        Format::Images => Ok(selection.clone()),
        Format::Tar => archive::resolve(&source.selecting(selection), file),
        Format::Parquet => parquet::resolve(source.store(), file, selection),
        _ => text_list::resolve(&source.selecting(selection), file),
    })
}

/// Looks for the `lacking` kept columns in the names of partition directories (`NAME=VALUE/`), and
/// in a sample of the shards. Returns the columns that were not found. A partition column with a
/// text value gets the text type in `selection`.
fn search(
    source: &Source,
    selection: &mut Selection,
    mut lacking: Lacking,
) -> Result<Lacking, RootError> {
    if lacking.is_empty() {
        return Ok(lacking);
    }
    let shards: Vec<FilePart> = source.files()?.collect::<Result<_, _>>()?;
    lacking.retain(|(name, _)| {
        let partitions =
            || shards.iter().filter_map(|file| Partition::find(source.store(), file, name));
        // If any partition's value is text, make the column text before any shard is listed.
        // Otherwise a value such as `007` could be read as a number, and lose its zeros.
        if partitions().any(|partition| partition.is_text()) {
            let untyped = selection.kept.iter_mut().filter(|kept| **kept == KeptColumn::new(name));
            untyped.for_each(|column| column.kind = KeptType::Text);
        }
        partitions().next().is_none()
    });
    // Search fewer archives, because they have no schema and much of each must be read.
    let count =
        if selection.format() == Format::Tar { SURVEYED_SHARDS_MAX } else { SEARCHED_SHARDS_MAX };
    // Columns are usually added over time, so the last shard is the most likely to have them.
    for file in shards.iter().rev().step_by(shards.len().div_ceil(count).max(1)) {
        if lacking.is_empty() {
            break;
        }
        match resolve(source, file, selection) {
            Ok((_, own)) => lacking.retain(|(name, _)| own.iter().any(|(other, _)| other == name)),
            Err(ShardError::Read(SourceError::Root(error))) => return Err(error),
            // An unreadable shard gets its error row when it is listed.
            Err(_) => {}
        }
    }
    Ok(lacking)
}
