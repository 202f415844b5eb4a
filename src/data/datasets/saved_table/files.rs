//! Finds the files of a table of results.

use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::sync::Arc;

use dlc_rows::TableFormat;
use dlc_types::source::address::{is_in_bucket, normalize_root};
use dlc_types::source::listing::{FilePart, RelativePath};

use super::manifest::{Manifest, ManifestError};
use dlc_storage::{
    Entry, EntryKind, FileError, Glob, Root, RootError, ShareError, Shares, SourceError, Store,
    refresh_path,
};

/// Why the files of a table cannot be listed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OpenError {
    #[error(transparent)]
    Share(#[from] ShareError),
    #[error(transparent)]
    Root(#[from] RootError),
    #[error("there is no such file: name the file or the directory that `infer --out` wrote")]
    Missing,
    #[error("it is a file, but its name does not end in .parquet, .csv or .jsonl")]
    UnknownFormat,
    #[error("{0}: {1}")]
    File(RelativePath, SourceError),
    #[error(transparent)]
    Manifest(#[from] ManifestError),
    #[error(
        "its manifest lists the part {0:?}, which is missing: restore that file, or run `infer` \
         again to compute its rows"
    )]
    MissingPart(String),
}

/// The files of a table.
pub(crate) struct TableFiles {
    pub(crate) store: Arc<dyn Store>,
    /// A single file, or the Parquet files of a directory with the oldest part first.
    pub(crate) files: Vec<FilePart>,
    pub(crate) is_directory: bool,
    pub(super) manifest: Option<Manifest>,
}

impl TableFiles {
    /// Opens `table`, which is a file or a directory, on this machine or in a bucket. May block.
    pub(crate) fn open(table: &str) -> Result<TableFiles, OpenError> {
        refresh_path(table.as_ref());
        if is_single_file(table) {
            return open_file(table);
        }
        if !is_in_bucket(table) && Path::new(table).is_file() {
            return Err(OpenError::UnknownFormat);
        }
        open_directory(table)
    }
}

/// Returns whether `table` names a file, and not a directory of parts.
pub(crate) fn is_single_file(table: &str) -> bool {
    let path = Path::new(table);
    !table.ends_with('/') && !path.is_dir() && TableFormat::of_path(path).is_ok()
}

pub(super) fn open_store(directory: &str) -> Result<Arc<dyn Store>, OpenError> {
    if !is_in_bucket(directory) {
        return Ok(Arc::new(Root::local(Path::new(directory))?));
    }
    let root = normalize_root(directory).ok_or(ShareError::InvalidAddress)?;
    Ok(Shares::new(&[root.as_str().into()], &[])?.store(&root)?)
}

fn open_file(table: &str) -> Result<TableFiles, OpenError> {
    let (directory, name) = table.rsplit_once('/').unwrap_or((".", table));
    let store = open_store(&format!("{directory}/"))?;
    let path = RelativePath(name.as_bytes().into());
    let stamp = store.stamp(&path).map_err(|cause| match cause {
        SourceError::File(FileError::Missing | FileError::ObjectMissing) => OpenError::Missing,
        cause => OpenError::File(path.clone(), cause),
    })?;
    let files = vec![FilePart::whole(path, stamp)];
    Ok(TableFiles { store, files, is_directory: false, manifest: None })
}

/// Finds the parts that a complete manifest lists, because a copy of a table may also have the
/// parts of earlier runs. Without such a manifest, all Parquet files count.
fn open_directory(table: &str) -> Result<TableFiles, OpenError> {
    let store = open_store(table)?;
    let glob = Glob::new("*.parquet").expect("a valid glob");
    let entries = store.clone().list(None, Some(glob))?;
    let manifest = Manifest::read(&*store)?;
    let listed = manifest.as_ref().and_then(Manifest::part_names);
    let mut missing = listed.clone().unwrap_or_default();
    let mut files = Vec::new();
    for entry in entries {
        let Entry { path, kind } = entry?;
        // Parquet readers ignore such names.
        if path.as_path().as_os_str().as_bytes().starts_with(b"_") {
            continue;
        }
        let name = path.to_string();
        if listed.as_ref().is_some_and(|listed| !listed.contains(&name)) {
            continue;
        }
        match kind {
            EntryKind::File(stamp, _) => {
                missing.remove(&name);
                files.push(FilePart::whole(path, stamp));
            }
            EntryKind::Failed(cause) => return Err(OpenError::File(path, cause.into())),
            EntryKind::Skipped(_) => {}
        }
    }
    if let Some(name) = missing.pop_first() {
        return Err(OpenError::MissingPart(name));
    }
    files.sort();
    Ok(TableFiles { store, files, is_directory: true, manifest })
}
