//! The index of an output folder: a CSV file that maps each original to its copy.
//!
//! The columns are the copy's path within the folder, the original's path, and the stamps (size and
//! modification time) of the original and the copy.

use std::collections::{BTreeMap, HashMap};
use std::ffi::OsStr;
use std::fs::Permissions;
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Component, Path, PathBuf};

use dlc_client::images::files::SORT_RECORD_FILE;

use super::COPY_DEPTHS;
use super::file_ops::stamp;

/// The entries, by the path of the original. Where possible, that path is relative to the output
/// folder's parent, so that originals and copies can be moved together.
pub(crate) type Index = BTreeMap<PathBuf, IndexEntry>;

/// What the index records about one copy.
pub(crate) struct IndexEntry {
    /// The copy's path, relative to the output folder.
    pub(crate) path: PathBuf,
    /// The stamp of the original when it was copied.
    pub(crate) original_stamp: String,
    /// The stamp of the copy when it was created.
    pub(crate) copy_stamp: String,
}

/// Reads the index. Malformed rows are skipped, so their copies count as the user's files. The
/// result is empty if there is no index, or if none of its copies exists any more.
pub(crate) fn read(folder: &Path) -> io::Result<Index> {
    let text = match std::fs::read(folder.join(SORT_RECORD_FILE)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        text => text?,
    };
    let parse = |row: csv::ByteRecord| {
        let path = |column| Some(PathBuf::from(OsStr::from_bytes(row.get(column)?)));
        let stamp = |column| String::from_utf8_lossy(row.get(column).unwrap_or_default()).into();
        let copy = IndexEntry { path: path(0)?, original_stamp: stamp(2), copy_stamp: stamp(3) };
        let parts: Vec<Component> = copy.path.components().collect();
        let is_inside = COPY_DEPTHS.contains(&parts.len())
            && parts.iter().all(|part| matches!(part, Component::Normal(_)));
        is_inside.then_some((path(1)?, copy))
    };
    let mut reader = csv::ReaderBuilder::new();
    let reader = reader.has_headers(false).flexible(true);
    let rows = reader.from_reader(&text[..]).into_byte_records();
    let copies: Index = rows.flatten().filter_map(parse).collect();
    let exists = |copy: &IndexEntry| folder.join(&copy.path).exists();
    Ok(match copies.values().any(exists) {
        true => copies,
        false => Index::new(),
    })
}

/// Replaces the index atomically.
pub(crate) fn write(folder: &Path, copies: &Index) -> io::Result<()> {
    let mut file = tempfile::Builder::new();
    let file = file.permissions(Permissions::from_mode(0o644));
    let mut writer = csv::WriterBuilder::new();
    let writer = writer.quote_style(csv::QuoteStyle::Always);
    let mut writer = writer.from_writer(file.tempfile_in(folder)?);
    for (file, copy) in copies {
        let paths = [&copy.path, file].map(|path| path.as_os_str().as_bytes());
        let stamps = [&copy.original_stamp, &copy.copy_stamp].map(|stamp| stamp.as_bytes());
        writer.write_record(paths.into_iter().chain(stamps))?;
    }
    let file = writer.into_inner().map_err(|error| error.into_error())?;
    file.persist(folder.join(SORT_RECORD_FILE))?;
    Ok(())
}

/// Re-keys the entries of originals that were moved to one of `files`. They are recognized by file
/// name, size and modification time. Relative paths start at `parent`.
pub(crate) fn track_moves<'a>(
    copies: &mut Index,
    files: impl Iterator<Item = &'a PathBuf>,
    parent: &Path,
) {
    let key =
        |file: &Path, stamp: &str| Some((file.file_name()?.to_os_string(), stamp.to_string()));
    let missing = copies.iter().filter(|(file, _)| !parent.join(file).exists());
    let missing =
        missing.filter_map(|(file, copy)| Some((key(file, &copy.original_stamp)?, file.clone())));
    let mut missing: HashMap<_, PathBuf> = missing.collect();
    for file in files {
        let stamp = stamp(&parent.join(file)).unwrap_or_default();
        if !copies.contains_key(file)
            && let Some(old) = key(file, &stamp).and_then(|key| missing.remove(&key))
            && let Some(copy) = copies.remove(&old)
        {
            copies.insert(file.clone(), copy);
        }
    }
}
