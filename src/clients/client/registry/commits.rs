//! Publishes a model from Hugging Face, unless the cluster already has the same commit.

use dlc_import::{ImportError, Repository, Snapshot};
use dlc_messages::client::PublishedModel;
use dlc_model::postprocess::OutputRequest;
use dlc_os::terminal::notice;
use dlc_types::model::ModelOrigin;

use super::{import, published, read_manifest};
use crate::{Client, ClientError};

/// Returns the model at the newest commit of `repository`, and stores it in the cluster if
/// necessary. If Hugging Face does not answer, falls back to the model in the cluster or in the
/// local cache.
pub(super) fn find_newest(
    client: &mut Client,
    repository: Repository,
    request: &OutputRequest,
) -> Result<PublishedModel, ClientError> {
    let origin = ModelOrigin::Hub(repository.to_string());
    let earlier = published(client)?.into_iter().find(|entry| entry.model.origin == origin);
    let Some(earlier) = earlier else {
        let snapshot = Snapshot::newest(repository).map_err(ImportError::from)?;
        return find_snapshot(client, &snapshot, request);
    };
    match Snapshot::refresh(repository) {
        Ok(snapshot) => find_snapshot(client, &snapshot, request),
        Err(error) => {
            notice(&format!("{error}. Using the published model {}", earlier.model.name));
            Ok(earlier)
        }
    }
}

/// Returns the cluster's model with the Hugging Face commit of `snapshot`, or else imports that
/// commit and publishes it to the cluster.
///
/// A mirror may not report the commit. Nothing then shows that a published model is current, so the
/// files are downloaded each time.
pub(super) fn find_snapshot(
    client: &mut Client,
    snapshot: &Snapshot,
    request: &OutputRequest,
) -> Result<PublishedModel, ClientError> {
    let name = snapshot.repository.to_string();
    let commit = snapshot.commit();
    if commit.is_some() {
        // A model that was published from the main branch serves too, if it has this commit.
        let origins =
            [name.clone(), snapshot.repository.at("main").to_string()].map(ModelOrigin::Hub);
        for entry in published(client)? {
            if origins.contains(&entry.model.origin)
                && read_manifest(client, &entry)?.source.commit == commit
            {
                return Ok(entry);
            }
        }
    }
    import::publish_imported(client, dlc_import::resolve_snapshot(snapshot, request)?, &name)
}
