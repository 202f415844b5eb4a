//! Tells from a file's name whether it is an image or a shard, and whether a directory walk skips
//! it.

use std::ffi::OsStr;
use std::path::Path;

pub use dlc_protocol::source::selection::has_image_extension;
use dlc_protocol::source::selection::{Format, UnsupportedFormat};

/// Returns whether `name` is hidden, or names a thumbnail cache, a trash or a snapshot directory.
pub fn is_ignored_name(name: &OsStr) -> bool {
    const NAMES: [&str; 6] =
        ["@eaDir", "#recycle", "#snapshot", "$RECYCLE.BIN", "__MACOSX", "lost+found"];
    name.as_encoded_bytes().starts_with(b".") || NAMES.iter().any(|known| name == *known)
}

/// Returns whether Spark ignores `name` in a table's directory. It ignores `_temporary` and
/// `_SUCCESS`, but not the partition `_x=1`. This does not apply to images: cameras write
/// `_DSC0001.JPG`.
pub(crate) fn is_hidden_by_spark(name: &OsStr) -> bool {
    let name = name.as_encoded_bytes();
    name.starts_with(b"_") && !name.contains(&b'=')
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

/// Returns whether `path` has an extension that is common beside images, and is never used for an
/// image.
pub(crate) fn has_data_extension(path: &Path) -> bool {
    const EXTENSIONS: [&str; 21] = [
        "cls", "csv", "gz", "html", "json", "jsonl", "log", "md", "mov", "mp4", "npy", "npz",
        "parquet", "pdf", "tar", "tsv", "txt", "xml", "xmp", "yaml", "zip",
    ];
    let extension = path.extension().unwrap_or_default();
    EXTENSIONS.iter().any(|known| extension.eq_ignore_ascii_case(known))
}
