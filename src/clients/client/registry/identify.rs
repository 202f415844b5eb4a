//! Computes the [`identity`] of a model in the cluster. A table records it to detect a change of
//! model.

use dlc_import::{ImportError, identity};
use dlc_messages::client::PublishedModel;
use dlc_model::manifest::{Architecture, Manifest};
use dlc_types::model::{ModelIdentity, ModelOrigin, ModelRecord, RecordKind};

use crate::{Client, ClientError, transfer};

/// Returns what determines the rows of a model in the cluster, apart from the task and the options
/// of a job. It downloads the manifest, and rarely the weights.
///
/// # Errors
/// A file of the model has no readable replica, or is invalid.
pub fn identify(
    client: &mut Client,
    published: &PublishedModel,
) -> Result<ModelIdentity, ClientError> {
    let mut manifest = super::read_manifest(client, published)?;
    // A user's ONNX file from a node's model directory (`node --models`) has no recorded aspects,
    // so compute them from the file.
    if manifest.source.aspects.is_empty()
        && manifest.architecture == Architecture::Onnx
        && !manifest.is_builtin()
    {
        let file = transfer::read_weights(client, &published.weights)?;
        manifest.source = identity::of_onnx(&file).map_err(|cause| ImportError::Onnx {
            model: manifest.name.to_string(),
            cause: cause.into(),
        })?;
    }
    Ok(identity::of_model(&manifest, published.weights.blob.digest))
}

/// Returns what parts record about a model in the cluster, which has this `manifest`. Of a
/// composite model, they record only the first model.
pub fn describe_first(published: &PublishedModel, manifest: &Manifest) -> ModelRecord {
    let identity = identity::digest_of_first(manifest, published.weights.blob.digest);
    let (name, origin) = match &manifest.bundle {
        Some(bundle) => (bundle.first_name.as_str(), &bundle.first_origin),
        None => (published.model.name.as_str(), &published.model.origin),
    };
    let commit = manifest.source.commit.as_ref();
    // A model that `dlc.Model.save` has written has no checkpoint, and so an empty revision.
    let encoder = manifest.text_encoder.as_ref().filter(|encoder| !encoder.revision.is_empty());
    let (kind, name, revision) = match origin {
        // The repository alone would not lead to the file of `OWNER/NAME:PATH.onnx`.
        ModelOrigin::Hub(name)
            if let Some(hub) = commit
                && !name.contains(':') =>
        {
            (RecordKind::Hub, hub.repository.as_str(), &hub.commit)
        }
        // A chain keeps the commit of its detector, but not the origin.
        ModelOrigin::Composite(_) if let Some(hub) = commit => {
            (RecordKind::Hub, hub.repository.as_str(), &hub.commit)
        }
        ModelOrigin::Checkpoint(path) if let Some(encoder) = encoder => {
            (RecordKind::Checkpoint, path.as_str(), &encoder.revision)
        }
        ModelOrigin::Hub(name)
        | ModelOrigin::Checkpoint(name)
        | ModelOrigin::OnnxFile(name)
        | ModelOrigin::Endpoint(name) => (RecordKind::Other, name.as_str(), &identity),
        ModelOrigin::Composite(command) => {
            (RecordKind::Other, command.split(' ').next().unwrap_or(name), &identity)
        }
        ModelOrigin::ModelDirectory | ModelOrigin::LinearProbe { .. } => {
            (RecordKind::Other, name, &identity)
        }
    };
    ModelRecord { kind, name: name.into(), revision: revision.clone(), identity }
}
