//! Selects the files that are shards, as Spark does below the directory of a table.
//!
//! A skipped entry is only counted, whereas a failed entry gets an error row.

use std::ffi::OsStr;
use std::path::Path;

use dlc_types::source::selection::{Format, UnsupportedFormat};

use dlc_storage::names::{has_data_extension, has_image_extension, is_hidden_by_spark};
use dlc_storage::{Entries, Entry, EntryKind, Glob, Skip};

/// Marks the `entries` that are not shards in `format` as skipped. `glob` is the listing's glob.
pub(crate) fn select_shards(entries: Entries, format: Format, glob: Option<Glob>) -> Entries {
    Box::new(entries.map(move |entry| Ok(examine(entry?, format, glob.as_ref()))))
}

/// Returns whether `path` has a component that Spark would ignore, such as `_temporary`. A
/// component does not count if `glob` matches it with an explicit leading underscore.
pub(crate) fn is_hidden(path: &Path, glob: Option<&Glob>) -> bool {
    let is_wanted = |name: &OsStr| glob.is_some_and(|glob| glob.asks_for_hidden(name));
    path.iter().any(|name| is_hidden_by_spark(name) && !is_wanted(name))
}

fn examine(entry: Entry, format: Format, glob: Option<&Glob>) -> Entry {
    let path = entry.path.as_path();
    let is_shard =
        shard_format(path) == Some(format) || glob.is_some_and(|glob| glob.names_shard(path));
    let kind = match entry.kind {
        _ if is_hidden(path, glob) => EntryKind::Skipped(Skip::Hidden),
        // A shard that is a broken link stands for many inputs, and must not merely be counted.
        EntryKind::Skipped(Skip::Unusable(error)) if is_shard => EntryKind::Failed(error),
        kind if is_shard => kind,
        EntryKind::File(..) if has_image_extension(path) => EntryKind::Skipped(Skip::StrayImage),
        EntryKind::File(..) => EntryKind::Skipped(Skip::NotAnImage),
        // An extension such as `.json` shows that the unreadable entry is a file, and it is no
        // shard. Without one, the entry stays failed, because it may be a directory of shards.
        EntryKind::Failed(error) if has_data_extension(path) => {
            EntryKind::Skipped(Skip::Unusable(error))
        }
        kind => kind,
    };
    Entry { kind, ..entry }
}

/// Returns the format of a file that is found in a directory, or `None` if the name does not
/// suggest a shard.
pub(crate) fn shard_format(path: &Path) -> Option<Format> {
    /// The stems of files such as `labels.csv`, which describe a dataset and are not its shards.
    const DESCRIPTIONS: [&str; 6] =
        ["classes", "labels", "metadata", "statistics", "stats", "summary"];
    let name = path.file_name()?.to_string_lossy().to_lowercase();
    let stem = name.split('.').next()?;
    let format = Format::of(&name);
    let is_json = name.split('.').skip(1).any(|extension| extension == "json");
    let is_shard = match format {
        Format::Images | Format::Unsupported(UnsupportedFormat::UnknownContent) => false,
        Format::Tar | Format::Parquet => true,
        // Text and JSON files are mostly notes, captions or settings, except Spark's `part-*`.
        _ if format == Format::Lines || is_json => stem.starts_with("part-"),
        _ => !DESCRIPTIONS.contains(&stem) && !stem.ends_with("_stats"),
    };
    is_shard.then_some(format)
}
