//! Tells from a file's name whether it is an image, and whether a directory walk skips it.

use std::ffi::OsStr;
use std::path::Path;

pub use dlc_types::source::selection::has_image_extension;

/// Returns whether `name` is hidden, or names a thumbnail cache, a trash or a snapshot directory.
pub fn is_ignored_name(name: &OsStr) -> bool {
    const NAMES: [&str; 6] =
        ["@eaDir", "#recycle", "#snapshot", "$RECYCLE.BIN", "__MACOSX", "lost+found"];
    name.as_encoded_bytes().starts_with(b".") || NAMES.iter().any(|known| name == *known)
}

/// Returns whether Spark ignores `name` in a table's directory. It ignores `_temporary` and
/// `_SUCCESS`, but not the partition `_x=1`. This does not apply to images: cameras write
/// `_DSC0001.JPG`.
pub fn is_hidden_by_spark(name: &OsStr) -> bool {
    let name = name.as_encoded_bytes();
    name.starts_with(b"_") && !name.contains(&b'=')
}

/// Returns whether `path` has an extension that is common beside images, and is never used for an
/// image.
pub fn has_data_extension(path: &Path) -> bool {
    const EXTENSIONS: [&str; 21] = [
        "cls", "csv", "gz", "html", "json", "jsonl", "log", "md", "mov", "mp4", "npy", "npz",
        "parquet", "pdf", "tar", "tsv", "txt", "xml", "xmp", "yaml", "zip",
    ];
    let extension = path.extension().unwrap_or_default();
    EXTENSIONS.iter().any(|known| extension.eq_ignore_ascii_case(known))
}
