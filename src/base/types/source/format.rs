//! Derives the format of a dataset's files from the extension of a file name or a glob.

use std::path::Path;

use serde::{Deserialize, Serialize};

/// The extensions of the supported compressions. A file's content decides which codec is used.
const COMPRESSIONS: [&str; 4] = ["gz", "gzip", "zst", "zstd"];
/// The extensions of unsupported compressions that are recognized by a file's first bytes.
const DETECTED_COMPRESSIONS: [&str; 4] = ["bz2", "lz4", "lzma", "xz"];
/// The extensions of the compressions that have no signature, so that only the name shows them.
const UNMARKED_COMPRESSIONS: [&str; 3] = ["br", "deflate", "snappy"];

/// How the selected files hold the inputs. In all formats but `Images`, each file is a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Format {
    /// Each file is an image.
    Images,
    /// Tar archives of images, as WebDataset writes them.
    Tar,
    /// Parquet files with a column of images or of addresses.
    Parquet,
    /// CSV files with a column of addresses.
    Csv,
    /// Tab-separated files with a column of addresses.
    Tsv,
    /// One JSON object per line. This includes `.json` files, because Spark writes JSON Lines with
    /// that extension, although most `.json` files are not lists of images.
    JsonLines,
    /// Text files with one address per line.
    Lines,
    /// A well-known format that cannot be read. A job that selects it is refused.
    Unsupported(UnsupportedFormat),
}

/// Why a file is refused by its name. Each message can follow that name.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, thiserror::Error,
)]
pub enum UnsupportedFormat {
    /// The compression is not supported, as in `.csv.br`.
    #[error("its compression is not supported: decompress it, or compress it with gzip or zstd")]
    Compression,
    /// The name gives a compression but no format, as in a bare `.gz`.
    #[error(
        "its name does not say that it is an archive or a list: end the name or the glob as in \
         .tar.gz, .csv.gz or .txt.gz, or decompress it"
    )]
    UnknownContent,
    /// The file is an archive other than tar, such as `.zip`.
    #[error("only tar archives are supported: extract it, and name the directory")]
    Archive,
    /// The file is a table in an unsupported format, such as `.arrow`.
    #[error(
        "this format of tables is not supported: convert it to Parquet or CSV, or load it in \
         Python and pass the table to `dlc.infer`"
    )]
    Table,
}

impl Format {
    /// Returns the format that the extension of a path or a glob names.
    pub fn of(path: &str) -> Format {
        let (stem, extension) = split_extension(path);
        let is_readable = COMPRESSIONS.contains(&&*extension);
        let is_unmarked = UNMARKED_COMPRESSIONS.contains(&&*extension);
        if !is_readable && !is_unmarked && !DETECTED_COMPRESSIONS.contains(&&*extension) {
            return Format::of_extension(&extension);
        }
        match Format::of_extension(&split_extension(stem).1) {
            // In pandas' `df.parquet.gzip`, the last extension names the codec of the pages.
            format @ (Format::Parquet | Format::Unsupported(_)) => format,
            Format::Images if is_readable => Format::Unsupported(UnsupportedFormat::UnknownContent),
            // The inner extension names no format, so the path may be a directory, such as
            // `example.com.br`.
            Format::Images => Format::Images,
            _ if is_unmarked => Format::Unsupported(UnsupportedFormat::Compression),
            format => format,
        }
    }

    fn of_extension(extension: &str) -> Format {
        match extension {
            "tar" | "tbz" | "tbz2" | "tgz" | "txz" | "tzst" => Format::Tar,
            "parquet" | "parq" | "pq" => Format::Parquet,
            "csv" => Format::Csv,
            "tsv" => Format::Tsv,
            "jsonl" | "ndjson" | "json" => Format::JsonLines,
            "txt" => Format::Lines,
            "7z" | "rar" | "zip" => Format::Unsupported(UnsupportedFormat::Archive),
            "arrow" | "avro" | "feather" | "h5" | "hdf5" | "ipc" | "lance" | "ods" | "orc"
            | "tfrecord" | "tfrecords" | "xls" | "xlsx" => {
                Format::Unsupported(UnsupportedFormat::Table)
            }
            _ => Format::Images,
        }
    }

    /// Returns whether files of this format are text that lists the addresses of images.
    pub fn is_text_list(self) -> bool {
        matches!(self, Format::Csv | Format::Tsv | Format::JsonLines | Format::Lines)
    }
}

/// Returns whether the name of a text list says that it is compressed.
pub fn has_compressed_name(path: &str) -> bool {
    let extension = split_extension(path).1;
    COMPRESSIONS.contains(&&*extension) || DETECTED_COMPRESSIONS.contains(&&*extension)
}

/// Returns whether `path` has the extension of an image format, supported or not.
pub fn has_image_extension(path: &Path) -> bool {
    const EXTENSIONS: [&str; 23] = [
        "jpg", "jpeg", "png", "jpe", "jfif", "webp", "gif", "bmp", "tif", "tiff", "heic", "heif",
        "hif", "avif", "jxl", "jp2", "psd", "pbm", "pgm", "ppm", "pam", "pnm", "tga",
    ];
    const CAMERA_RAW_EXTENSIONS: [&str; 26] = [
        "3fr", "arw", "cr2", "cr3", "crw", "dcr", "dng", "erf", "fff", "iiq", "kdc", "mef", "mos",
        "mrw", "nef", "nrw", "orf", "pef", "raf", "raw", "rw2", "rwl", "sr2", "srf", "srw", "x3f",
    ];
    let extension = path.extension().unwrap_or_default();
    let mut known = EXTENSIONS.iter().chain(&CAMERA_RAW_EXTENSIONS);
    known.any(|known| extension.eq_ignore_ascii_case(known))
}

/// Returns a glob for the files with the extension of `path`, such as `*.tar.gz` for `a.tar.gz`.
/// Both are relative to the root.
pub fn glob_like(path: &str) -> String {
    let directories = if path.contains('/') { "**/" } else { "" };
    let mut endings = path.rmatch_indices('.').map(|(dot, _)| &path[dot..]);
    let ending = endings.find(|ending| Format::of(ending) == Format::of(path));
    format!("{directories}*{}", ending.unwrap_or_default())
}

/// Splits `path` at its last dot, and lowercases the extension. Without a dot, both are empty.
fn split_extension(path: &str) -> (&str, String) {
    let (stem, extension) = path.rsplit_once('.').unwrap_or_default();
    (stem, extension.to_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_format_is_named_before_the_compression() {
        for (path, format) in [
            ("*.TAR.GZ", Format::Tar),
            ("part-0.c000.json.zst", Format::JsonLines),
            ("df.parquet.gzip", Format::Parquet),
            ("a.tar/photos", Format::Images),
            ("example.com.br", Format::Images),
            ("a.csv.bz2", Format::Csv),
            ("a.csv.br", Format::Unsupported(UnsupportedFormat::Compression)),
            ("a.csv.zip", Format::Unsupported(UnsupportedFormat::Archive)),
            ("*.gz", Format::Unsupported(UnsupportedFormat::UnknownContent)),
        ] {
            assert_eq!(Format::of(path), format, "{path}");
        }
    }
}
