//! Finds out from which dataset a classifier has learned, and which dataset a job reads.

use dlc_model::manifest::Training;
use dlc_os::progress;
use dlc_types::Digest;
use dlc_types::source::address::is_in_bucket;
use dlc_types::source::selection::{join_glob, split_root};

use crate::{Client, ClientError, datasets, registry};

/// Returns the training of the `model` of a job if `train` has made it, and the address of the
/// job's `dataset`.
///
/// # Errors
/// A request fails.
pub fn find_training(
    client: &mut Client,
    model: Digest,
    dataset: &str,
) -> Result<Option<(Training, [String; 1])>, ClientError> {
    let mut models = registry::published(client)?.into_iter();
    let probe =
        models.find(|entry| entry.model.digest == model && entry.model.origin.may_be_trained());
    let Some(probe) = probe else { return Ok(None) };
    let Some(training) = registry::read_manifest(client, &probe)?.training else { return Ok(None) };
    Ok(Some((training, [address(client, dataset)?])))
}

/// Returns the address of a job's `dataset` that all its names have in common: a path without
/// links, also for a directory that was uploaded.
///
/// # Errors
/// The request fails.
pub fn address(client: &mut Client, dataset: &str) -> Result<String, ClientError> {
    if let Some((root, glob)) = split_root(dataset) {
        let root = if is_in_bucket(&root) { root } else { real_path(&root) };
        return Ok(join_glob(&root, glob.as_deref()));
    }
    Ok(match datasets::origin(client, dataset)? {
        Some(origin) => join_glob(&origin.directory, origin.pattern.as_deref()),
        None => dataset.into(),
    })
}

/// Returns `path` without links, or as it is if this machine lacks it.
pub fn real_path(path: &str) -> String {
    let _watch = progress::watch(path.as_ref());
    std::fs::canonicalize(path).map_or(path.into(), |real| real.to_string_lossy().into())
}
