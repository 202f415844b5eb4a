//! What the name of a file says: whether it is an image, and whether a walk skips it.

use std::ffi::OsStr;
use std::path::Path;

/// Returns whether `name` is hidden, or is that of a thumbnail cache, a trash or a snapshot
/// directory.
pub fn is_ignored_name(name: &OsStr) -> bool {
    const NAMES: [&str; 6] =
        ["@eaDir", "#recycle", "#snapshot", "$RECYCLE.BIN", "__MACOSX", "lost+found"];
    name.as_encoded_bytes().starts_with(b".") || NAMES.iter().any(|known| name == *known)
}

/// Returns whether `path` has the extension of an image format, supported or not.
pub fn has_image_extension(path: &Path) -> bool {
    const EXTENSIONS: [&str; 23] = [
        "jpg", "jpeg", "png", "jpe", "jfif", "webp", "gif", "bmp", "tif", "tiff", "heic", "heif",
        "hif", "avif", "jxl", "jp2", "psd", "pbm", "pgm", "ppm", "pam", "pnm", "tga",
    ];
    has_extension(path, &EXTENSIONS) || has_raw_extension(path)
}

/// Returns whether `path` has the extension of a camera raw format.
fn has_raw_extension(path: &Path) -> bool {
    const EXTENSIONS: [&str; 26] = [
        "3fr", "arw", "cr2", "cr3", "crw", "dcr", "dng", "erf", "fff", "iiq", "kdc", "mef", "mos",
        "mrw", "nef", "nrw", "orf", "pef", "raf", "raw", "rw2", "rwl", "sr2", "srf", "srw", "x3f",
    ];
    has_extension(path, &EXTENSIONS)
}

/// Returns whether `path` has an extension that is common beside images, and never that of one.
pub(crate) fn has_data_extension(path: &Path) -> bool {
    const EXTENSIONS: [&str; 21] = [
        "cls", "csv", "gz", "html", "json", "jsonl", "log", "md", "mov", "mp4", "npy", "npz",
        "parquet", "pdf", "tar", "tsv", "txt", "xml", "xmp", "yaml", "zip",
    ];
    has_extension(path, &EXTENSIONS)
}

fn has_extension(path: &Path, extensions: &[&str]) -> bool {
    let extension = path.extension().unwrap_or_default();
    extensions.iter().any(|known| extension.eq_ignore_ascii_case(known))
}
