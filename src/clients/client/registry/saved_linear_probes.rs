//! The linear probes that this user has trained. Their manifests stay in the user's data directory,
//! so that they can be published again wherever they are missing.
//!
//! A linear probe's [manifest](dlc_model::manifest) has its head, its labels and the name of its
//! backbone.

use std::io;
use std::path::PathBuf;

use dlc_messages::client::PublishedModel;
use dlc_model::manifest::Manifest;
use dlc_os::terminal::notice;
use dlc_os::{atomic_file, links};
use dlc_types::model::ModelOrigin;
use dlc_types::{Digest, LocatedBlob, ModelName};

use super::linear_probes::find_embedding_model;
use super::stored::ModelContent;
use super::{IfTaken, RegistryError, published};
use crate::error::{ErrorKind, OperationError};
use crate::{Client, ClientError};

fn directory() -> Option<PathBuf> {
    Some(dlc_os::dirs::user_dir("XDG_DATA_HOME", ".local/share")?.join("dlc/models"))
}

fn file(name: &ModelName) -> Option<PathBuf> {
    Some(directory()?.join(name.file("toml")))
}

/// Saves a linear probe's manifest, which contains its head, in the user's data directory.
///
/// # Errors
/// There is no such directory, or the file cannot be written.
pub fn save(manifest: &Manifest) -> Result<(), ClientError> {
    let file = writable_directory()?.join(manifest.name.file("toml"));
    Ok(atomic_file::write(file, &manifest.to_bytes())?)
}

/// Checks that [`save`] can write to the user's data directory.
///
/// # Errors
/// There is no such directory, or it is not writable.
pub fn check_writable() -> Result<(), ClientError> {
    writable_directory().map(drop)
}

fn writable_directory() -> Result<PathBuf, ClientError> {
    let path = directory().ok_or(SavedLinearProbeError::NoDataDirectory)?;
    match links::create_directories(&path, 0o777).and_then(|()| tempfile::tempfile_in(&path)) {
        Ok(_) => Ok(path),
        Err(cause) => Err(SavedLinearProbeError::ProbesUnwritable { path, cause }.into()),
    }
}

/// Deletes this user's saved copy of the linear probe `name`. Returns whether there was one.
///
/// # Errors
/// The file cannot be deleted.
pub(crate) fn delete(name: &ModelName) -> Result<bool, ClientError> {
    let Some(file) = file(name).filter(|file| file.exists()) else {
        return Ok(false);
    };
    match std::fs::remove_file(&file) {
        Err(cause) if cause.kind() != io::ErrorKind::NotFound => {
            Err(SavedLinearProbeError::DeleteProbe { path: file, cause }.into())
        }
        _ => Ok(true),
    }
}

/// Lists the names of the linear probes that this user has trained and saved.
pub fn names() -> Vec<ModelName> {
    let Some(directory) = directory() else { return Vec::new() };
    let Ok(entries) = std::fs::read_dir(directory) else { return Vec::new() };
    let files = entries.flatten().map(|entry| entry.file_name());
    files.filter_map(|file| ModelName::new(file.to_str()?.strip_suffix(".toml")?).ok()).collect()
}

/// Publishes the linear probe `name` to the cluster, if this user has trained it.
///
/// # Errors
/// The linear probe's manifest is invalid, its backbone has changed or is missing, or publishing
/// fails.
pub(crate) fn publish(
    client: &mut Client,
    name: &ModelName,
) -> Result<Option<PublishedModel>, ClientError> {
    let Some(file) = file(name).filter(|file| file.exists()) else {
        return Ok(None);
    };
    let mut manifest = Manifest::read(&file).map_err(RegistryError::Manifest)?;
    let Some(weights) = find_weights(client, &manifest)? else {
        return Err(SavedLinearProbeError::BackboneChanged(name.clone()).into());
    };
    // The weights are a new export of the same checkpoint, so refer to them from now on.
    if manifest.weights_digest() != Some(weights.blob.digest) {
        manifest.digest = Some(weights.blob.digest.to_string());
        // The old file stays valid, so a failure only repeats the comparison of the checkpoints.
        let _ = save(&manifest);
    }
    let origin = ModelOrigin::LinearProbe { trained_on: None };
    let weights = ModelContent::Stored(weights);
    super::publish(client, &manifest, weights, Vec::new(), origin, IfTaken::Replace).map(Some)
}

/// Compares a linear probe in the cluster with this user's saved probe of the same name. They
/// differ after training again on another cluster or without a cluster.
///
/// # Errors
/// The probes differ, and the cluster's is not known to be the newer one.
pub(super) fn check_current(
    client: &mut Client,
    published: &PublishedModel,
) -> Result<(), ClientError> {
    let name = &published.model.name;
    if let ModelOrigin::LinearProbe { .. } = published.model.origin
        && let Some(Ok(saved)) = file(name).map(|file| Manifest::read(&file))
        && Digest::of(&saved.to_bytes()) != published.manifest.blob.digest
    {
        let stored = super::read_manifest(client, published)?;
        let time = |probe: &Manifest| probe.training.as_ref().map(|training| training.time_ms);
        if (&saved.head, &saved.labels) == (&stored.head, &stored.labels) {
            return Ok(());
        }
        if time(&saved) >= time(&stored) {
            return Err(SavedLinearProbeError::OutdatedInCluster(name.clone()).into());
        }
        notice(&format!("the cluster's {name} is newer than the one that you have trained"));
    }
    Ok(())
}

/// Locates the weights that `probe` was trained on, and stores its backbone in the cluster if
/// necessary. Returns `None` if the backbone's weights have changed, or if the cluster lacks the
/// weights and the probe names no backbone.
fn find_weights(client: &mut Client, probe: &Manifest) -> Result<Option<LocatedBlob>, ClientError> {
    let matches = |weights: &LocatedBlob| Some(weights.blob.digest) == probe.weights_digest();
    if let Some(weights) = published(client)?.into_iter().map(|entry| entry.weights).find(matches) {
        return Ok(Some(weights));
    }
    // A linear probe that is its own backbone would recurse forever.
    let backbone = probe.backbone.as_ref().filter(|name| *name != probe.name.as_str());
    let Some(backbone) = backbone else {
        return Ok(None);
    };
    let found = find_embedding_model(client, backbone).inspect_err(|_| {
        notice(&format!(
            "{} needs its backbone {backbone}: restore that, or train again",
            probe.name
        ));
    })?;
    // Compare the checkpoints too, because another release of dlc may export the same checkpoint to
    // a different file with the same outputs.
    let source = super::read_manifest(client, &found)?.source;
    let is_same_checkpoint = !source.aspects.is_empty() && source.aspects == probe.source.aspects;
    Ok((is_same_checkpoint || matches(&found.weights)).then_some(found.weights))
}

/// Why a linear probe cannot be saved locally, restored to a cluster or deleted.
#[derive(Debug, thiserror::Error)]
enum SavedLinearProbeError {
    /// The weights on which this saved linear probe was trained are no longer available.
    #[error(
        "cannot publish {0}, because the weights of its backbone have changed: train {0} again"
    )]
    BackboneChanged(ModelName),
    /// The cluster has another linear probe of this name, which the user may mean to have replaced.
    #[error(
        "the cluster's {0} differs from the one that you have trained last: run `train {0}` to \
         publish yours, or use another name for it"
    )]
    OutdatedInCluster(ModelName),
    /// Neither `XDG_DATA_HOME` nor `HOME` is set.
    #[error(
        "cannot save trained models (there is no home directory): set XDG_DATA_HOME to a writable \
         directory"
    )]
    NoDataDirectory,
    /// The directory for the user's linear probes is not writable.
    #[error(
        "cannot save trained models ({path}: {cause}): set XDG_DATA_HOME to a writable directory"
    )]
    ProbesUnwritable {
        /// The file or directory.
        path: PathBuf,
        /// The underlying error.
        cause: io::Error,
    },
    /// The saved copy of a linear probe could not be deleted.
    #[error("cannot delete {path}: {cause}")]
    DeleteProbe {
        /// The file or directory.
        path: PathBuf,
        /// The underlying error.
        cause: io::Error,
    },
}

impl OperationError for SavedLinearProbeError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::BackboneChanged(..) | Self::OutdatedInCluster(..) => ErrorKind::Conflict,
            Self::NoDataDirectory | Self::ProbesUnwritable { .. } | Self::DeleteProbe { .. } => {
                ErrorKind::Internal
            }
        }
    }
}
