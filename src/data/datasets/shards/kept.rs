//! Gives the sections of all shards the same kept columns, whatever their format.
//!
//! A column that a shard lacks gets its value from a [directory](super::partitions) named
//! `COLUMN=VALUE` in the shard's path (Hive partitioning), or else is null.
//!
//! A column *widens* if it needs a larger type or has larger values than the job has seen so far.

use dlc_rows::Value;
use dlc_types::source::kept;
use dlc_types::source::kept::{Extent, KeptColumn, KeptType, TypeConflict};
use dlc_types::source::listing::FilePart;
use dlc_types::source::selection::{Format, Selection};

use super::error::ShardError;
use super::partitions::Partition;
use super::section::{Content, Sample, Section};
use crate::content::ContentError;
use crate::source::Source;

/// The names of the kept columns that a shard lacks, each with the error that says so.
pub(super) type Lacking = Vec<(String, ContentError)>;

/// Calls `read`, and retries without each kept column that the shard turns out to lack. Returns the
/// result and the lacking columns.
pub(super) fn with_own_columns<T>(
    mut selection: Selection,
    read: impl Fn(&Selection) -> Result<T, ShardError>,
) -> Result<(T, Lacking), ShardError> {
    let mut lacking = Lacking::new();
    loop {
        let cause = match read(&selection) {
            Err(ShardError::Content(cause)) => cause,
            result => return Ok((result?, lacking)),
        };
        match selection.kept.iter().position(|column| cause.is_lack_of(&column.name)) {
            Some(index) => lacking.push((selection.kept.remove(index).name, cause)),
            None => return Err(cause.into()),
        }
    }
}

/// Reads a range of `file` with `read`, and fills in the columns of `--keep` that the shard lacks.
/// Also returns the range's columns if they have wider types or larger values than the job knows,
/// and otherwise no columns.
///
/// # Errors
/// `read` has failed, or a column's type cannot be unified with its type in the job.
pub(super) fn read_section(
    source: &Source,
    file: &FilePart,
    read: impl Fn(&Selection) -> Result<Section, ShardError>,
) -> Result<(Section, Vec<KeptColumn>), ShardError> {
    let known = &source.selection.kept;
    let partition = |column: &KeptColumn| Partition::find(source.store(), file, &column.name);
    let mut asked = Selection::clone(&source.selection);
    // A tar archive has no header that would show which columns it lacks, so it is not asked for
    // the columns that its path provides.
    if asked.format() == Format::Tar {
        asked.kept.retain(|column| partition(column).is_none());
    }
    let (mut section, lacking) = with_own_columns(asked.clone(), read)?;
    asked.kept.retain(|column| lacking.iter().all(|(name, _)| *name != column.name));
    let Section { samples, kept_types, .. } = &mut section;
    // A format that has only text leaves `kept_types` empty.
    let untyped = if samples.is_empty() { KeptType::Null } else { KeptType::Text };
    kept_types.resize(asked.kept.len(), Some(untyped));
    samples.iter_mut().for_each(|sample| sample.kept.resize(asked.kept.len(), Value::Null));

    let mut found = Vec::new();
    for (position, column) in known.iter().enumerate() {
        if !asked.kept.contains(column) {
            kept_types.insert(position, None);
            samples.iter_mut().for_each(|sample| sample.kept.insert(position, Value::Null));
        }
        let kind = kept_types[position].take().or_else(|| {
            let (kind, value) = partition(column)?.into_typed(&column.kind);
            samples.iter_mut().for_each(|sample| sample.kept[position] = value.clone());
            Some(kind)
        });
        let kind = kind.unwrap_or(KeptType::Null);
        reject_large_values(column, &kind, samples, position);
        found.push(describe(column, kind, samples, position));
    }
    if kept::widen(known, &found).map_err(ContentError::from)? == *known {
        found.clear();
    }
    Ok((section, found))
}

/// Gives an error row to each sample whose value in the kept column with index `position` is too
/// large to store as `kind`. Otherwise that value would fail all inputs that were read with it.
fn reject_large_values(
    known: &KeptColumn,
    kind: &KeptType,
    samples: &mut [Sample],
    position: usize,
) {
    for sample in samples {
        let extent = sample.kept[position].extent();
        if kept::is_too_large(kind, extent) {
            let cause = TypeConflict::TooLarge(known.name.as_str().into()).to_string();
            sample.content = Content::Invalid { name: sample.content.name(), cause };
            sample.kept.fill(Value::Null);
        }
    }
}

/// Describes the column `known` as it occurs in `samples`, with its type `kind` and the size of its
/// values. `position` is its index among the kept columns.
fn describe(known: &KeptColumn, kind: KeptType, samples: &[Sample], position: usize) -> KeptColumn {
    let extents = samples.iter().map(|sample| sample.kept[position].extent());
    let extent = extents.fold(Extent::default(), Extent::merge);
    KeptColumn { name: known.name.clone(), kind, extent }
}
