//! Keeps tables and reports from overwriting a file of the user's.
//!
//! dlc's cache directory records the digest of each output, which shows whether an existing file is
//! an unedited output. A file has no record if another machine has written it, or if the cache is
//! gone. Only Parquet then proves its origin, because a program that edits it leaves its own name.

use std::fs::File;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use dlc_client::ErrorKind;
use dlc_os::atomic_file::{AtomicFile, WriteError};
use dlc_os::cache::CacheError;
use dlc_os::{atomic_file, cache, progress};
use dlc_types::Digest;
use dlc_types::parts::DestinationFile;

use crate::CommandError;
use crate::error::Failure;

/// The directory in the cache that has the digest of each output.
const RECORDS: &str = "outputs";

/// Checks that an output can be written to `path`, and returns the target to write later. Leaves no
/// file behind, because a listing of the dataset could find it. `may_replace` decides about an
/// existing file that has no record.
///
/// # Errors
/// The path is not writable, or names a file of the user's.
pub(crate) fn prepare(
    path: &str,
    may_replace: impl FnOnce(&Path) -> bool,
) -> Result<AtomicFile, CommandError> {
    let _watch = progress::watch(path.as_ref());
    let target = AtomicFile::new(path)?;
    let name = target.path().file_name().unwrap_or_default().to_string_lossy();
    if let Some(DestinationFile::Part(_)) = DestinationFile::parse(&name) {
        return Err(OutputFileError::PartOfTable(path.into()).into());
    }
    if target.replaces_content() {
        let resolved = target.path();
        // Without the records, an edited file would pass for an earlier output.
        if let Err(cause @ CacheError::Writable(_)) = cache::private_directory(RECORDS) {
            return Err(OutputFileError::RecordsRefused(path.into(), cause).into());
        }
        let recorded =
            record_path(resolved).and_then(|record| std::fs::read_to_string(record).ok());
        match recorded {
            None if may_replace(resolved) => {}
            None => return Err(OutputFileError::ForeignOutput(path.into()).into()),
            Some(_) if recorded == digest(resolved) => {}
            Some(_) => return Err(OutputFileError::OutputEdited(path.into()).into()),
        }
    }
    // Test that the directory is writable.
    target.create()?;
    target.discard();
    Ok(target)
}

/// Syncs the fully written temporary `file`, renames it to the path of `target`, and records its
/// digest.
pub(crate) fn commit(target: &AtomicFile, file: &File) -> Result<(), WriteError> {
    // A network file system may report a full disk only when the file is synced.
    file.sync_all().map_err(|error| target.error(error))?;
    target.commit()?;
    // The cluster may now free its copy, so the rename must survive a power failure too. Not every
    // directory can be opened or synced.
    let _ = File::open(target.path().with_file_name(".")).and_then(|parent| parent.sync_all());
    record_digest(target.path());
    Ok(())
}

/// Records the digest of an output file, so that a later run does not overwrite the user's edits.
fn record_digest(path: &Path) {
    if let (Some(record), Some(digest)) = (record_path(path), digest(path))
        && atomic_file::write(&record, digest.as_bytes()).is_err()
    {
        // With a stale record, the file would look edited.
        let _ = std::fs::remove_file(record);
    }
}

/// Returns the cache file that records the digest of the output file `path`.
fn record_path(path: &Path) -> Option<PathBuf> {
    // `..` and links give one file many paths.
    let path = std::fs::canonicalize(path).ok()?;
    let name = Digest::of(path.as_os_str().as_bytes()).to_string();
    Some(cache::private_directory(RECORDS).ok()?.join(name))
}

fn digest(path: &Path) -> Option<String> {
    let mut hasher = blake3::Hasher::new();
    Some(hasher.update_reader(File::open(path).ok()?).ok()?.finalize().to_string())
}

/// Why an existing file is not replaced.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OutputFileError {
    /// A report would replace a table.
    #[error("{0} is a table, which the report would replace: name a file that ends in .html")]
    ReportOverTable(PathBuf),
    /// The output would replace a file that dlc cannot prove to have written.
    #[error(
        "{0} exists, and is not an earlier output that dlc has recorded here: name another file, or remove it"
    )]
    ForeignOutput(PathBuf),
    /// The output would replace results that a table has collected.
    #[error("{0} has the name of a part of a table: name another file")]
    PartOfTable(PathBuf),
    /// An earlier output file was edited since.
    #[error("{0} has changed since `dlc` wrote it: name another file, or remove it")]
    OutputEdited(PathBuf),
    /// The cache cannot show whether an earlier output file was edited.
    #[error("{0} exists, and the cache cannot show whether you have edited it: {1}")]
    RecordsRefused(PathBuf, CacheError),
}

impl Failure for OutputFileError {
    fn kind(&self) -> ErrorKind {
        ErrorKind::InvalidInput
    }
}
