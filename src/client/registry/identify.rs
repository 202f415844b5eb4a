//! Finds the [`identity`] by which tables know a published model.

use dlc_import::{ImportError, identity};
use dlc_model::manifest::{Architecture, Manifest};
use dlc_protocol::client::PublishedModel;
use dlc_protocol::model::{Model, ModelIdentity};
use dlc_protocol::types::Digest;

use crate::{Client, ClientError, transfer};

/// How tables know a model.
pub struct IdentifiedModel {
    /// What determines its rows, apart from the task and the options of a job.
    pub identity: ModelIdentity,
    /// The [`Model::digest`] that release 0.1 gave the same files under the same name.
    pub legacy_digest: Digest,
}

/// Identifies a published model. It downloads the manifest, and rarely the weights.
///
/// # Errors
/// A file of the model has no readable replica, or is invalid.
pub fn identify(
    client: &mut Client,
    published: &PublishedModel,
) -> Result<IdentifiedModel, ClientError> {
    let mut manifest = super::read_manifest(client, published)?;
    // Neither release 0.1 nor a node's model directory records the fingerprint of a user's file.
    if manifest.source.aspects.is_empty()
        && manifest.architecture == Architecture::Onnx
        && !manifest.is_builtin()
    {
        let file = transfer::read(client, &published.weights)?;
        manifest.source = identity::of_onnx(&file).map_err(|cause| ImportError::Onnx {
            model: manifest.name.to_string(),
            cause: cause.into(),
        })?;
    }
    let weights = published.weights.blob.digest;
    Ok(IdentifiedModel {
        identity: identity::of_model(&manifest, weights),
        legacy_digest: legacy_digest(&manifest, weights),
    })
}

pub(super) fn legacy_digest(manifest: &Manifest, weights: Digest) -> Digest {
    let manifest = Manifest { source: ModelIdentity::default(), ..manifest.clone() };
    Model::digest_of(Digest::of(&manifest.to_bytes()), weights)
}
