//! Resolves the DATASET of `infer`, and checks it before the model is prepared. It is, in order:
//!
//! 1. an `s3://` address, or a path that begins with `/`, `./` or `../`;
//! 2. an uploaded dataset;
//! 3. a pattern that matches SDFS files;
//! 4. an existing local path.

use std::io;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use dlc_client::{Client, ClientError, jobs};
use dlc_protocol::client::Refusal;
use dlc_protocol::listing::is_in_bucket;
use dlc_source::{EntryKind, RootError};
use dlc_util::progress;

use crate::{CommandError, NodeKind};

/// Why a local path cannot be the dataset of a job. Paths are as the user typed them.
#[derive(Debug, thiserror::Error)]
pub enum LocalDatasetError {
    /// It is missing or inaccessible.
    #[error(
        "cannot open the directory {path}: {cause}{}",
        if .path.contains('*') { ". Globs are not supported: name a directory" } else { "" }
    )]
    Open {
        /// The path.
        path: String,
        /// The underlying error.
        cause: io::Error,
    },
    /// It is a file.
    #[error(
        "{0} is a file, but `infer` reads a whole directory: name its directory, or use `classify \
         --model MODEL {file}` for single images",
        file = quote(.0)
    )]
    File(String),
    /// It cannot be listed, or has no entries.
    #[error(transparent)]
    Root(#[from] RootError),
    /// It has entries, but no images.
    #[error("there are no images in {0}: name a directory that has some")]
    NoImages(String),
    /// Its absolute path cannot be sent to the nodes.
    #[error("the path {0:?} is not valid UTF-8: rename the directory, or move the images")]
    NotUtf8(PathBuf),
    /// It exists, but the nodes of the cluster may not read it.
    #[error(
        "no live node shares {absolute}: restart the nodes that can read it with `--share {}`, or \
         store it with `upload_data {} --name NAME` and give NAME as the dataset",
        quote(.absolute), quote(.path)
    )]
    NotShared {
        /// The path.
        path: String,
        /// Its absolute path.
        absolute: String,
    },
}

fn quote(word: &str) -> String {
    shlex::try_quote(word).map_or(word.into(), Into::into)
}

/// Returns the name or the absolute path under which the nodes find `dataset`.
///
/// # Errors
/// It names no inputs that the nodes may read, or a request fails.
pub(super) fn resolve(
    client: &mut Client,
    dataset: &str,
    node: NodeKind,
) -> Result<String, CommandError> {
    if is_in_bucket(dataset) {
        jobs::check_dataset(client, dataset)?;
        return Ok(dataset.into());
    }
    if node == NodeKind::Temporary {
        let real = real_directory(dataset)?;
        check_has_images(dataset)?;
        return Ok(real);
    }
    if ["/", "./", "../"].iter().any(|start| dataset.starts_with(start)) {
        return resolve_shared(client, dataset);
    }
    match jobs::check_dataset(client, dataset) {
        Ok(()) => Ok(dataset.into()),
        Err(ClientError::Refused(Refusal::NoInputs(_))) if exists(dataset) => {
            resolve_shared(client, dataset)
        }
        Err(error) => Err(error.into()),
    }
}

fn exists(path: &str) -> bool {
    let _watch = progress::watch(path.as_ref());
    Path::new(path).symlink_metadata().is_ok()
}

/// Returns an absolute path of the directory that is below a share. It prefers one that keeps the
/// symbolic links, because they may lead elsewhere on the nodes.
fn resolve_shared(client: &mut Client, path: &str) -> Result<String, CommandError> {
    let absolute = absolute_with_links(path);
    let real = match (real_directory(path), &absolute) {
        // The nodes may have a mount that this machine lacks.
        (Err(LocalDatasetError::Open { .. }), Some(_)) if path.starts_with('/') => {
            jobs::check_dataset(client, path)?;
            return Ok(path.into());
        }
        (real, _) => real?,
    };
    for candidate in absolute.iter().chain([&real]) {
        match jobs::check_dataset(client, candidate) {
            Ok(()) => return Ok(candidate.clone()),
            Err(ClientError::Refused(Refusal::NotShared(_))) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Err(LocalDatasetError::NotShared { path: path.into(), absolute: real }.into())
}

/// Returns `None` for a path with `..`, whose meaning depends on the links before it.
fn absolute_with_links(path: &str) -> Option<String> {
    let absolute = std::path::absolute(path).ok()?;
    if absolute.components().any(|component| component == Component::ParentDir) {
        return None;
    }
    // Collecting the components drops a final slash.
    PathBuf::from_iter(absolute.components()).into_os_string().into_string().ok()
}

fn real_directory(path: &str) -> Result<String, LocalDatasetError> {
    let _watch = progress::watch(path.as_ref());
    let real = std::fs::canonicalize(path)
        .map_err(|cause| LocalDatasetError::Open { path: path.into(), cause })?;
    if !real.is_dir() {
        return Err(LocalDatasetError::File(path.into()));
    }
    real.into_os_string().into_string().map_err(|real| LocalDatasetError::NotUtf8(real.into()))
}

/// Lists the directory up to its first image.
fn check_has_images(path: &str) -> Result<(), LocalDatasetError> {
    for entry in dlc_source::local_images(path.as_ref(), Arc::default())? {
        if !matches!(entry?.kind, EntryKind::Skipped(_)) {
            return Ok(());
        }
    }
    Err(LocalDatasetError::NoImages(path.into()))
}
