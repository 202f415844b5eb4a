//! Identifies a model by what determines its rows, so that a table can be continued anywhere.
//!
//! | aspects | computed from |
//! |---|---|
//! | `weights`, `graph` | an ONNX file or an exported module, when it is published |
//! | `weights`, `configuration`, `adapters`, `tokenizer` | a checkpoint, when it is exported |
//! | `preprocessing`, `labels`, `outputs`, `head` | the manifest |
//! | `decoder` | this release |
//!
//! Tables store the aspects, so a change to their definition makes every table refuse its model.

use std::collections::BTreeMap;

use dlc_image::DECODER_VERSION;
use dlc_model::manifest::{Architecture, InputSpec, Manifest};
use dlc_model::onnx::{self, Fingerprint, OnnxError};
use dlc_protocol::client::PublishedModel;
use dlc_protocol::model::{Model, ModelIdentity};
use dlc_protocol::types::Digest;
use serde::Serialize;

use crate::error::RegistryError;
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
        manifest.source = of_onnx(&file).map_err(|cause| RegistryError::Import {
            model: manifest.name.to_string(),
            cause: cause.into(),
        })?;
    }
    let weights = published.weights.blob.digest;
    Ok(IdentifiedModel {
        identity: identity(&manifest, weights),
        legacy_digest: legacy_digest(&manifest, weights),
    })
}

fn identity(manifest: &Manifest, weights: Digest) -> ModelIdentity {
    let input = InputSpec { resize: Some(manifest.input.effective_resize()), ..manifest.input };
    // The declared shapes depend on the exporter's version.
    let outputs = manifest.outputs.iter();
    let outputs = outputs.map(|output| (&output.name, (output.role, output.activation)));
    let outputs = BTreeMap::from_iter(outputs);
    let mut aspects = BTreeMap::from([
        ("weights".into(), weights.to_string()),
        ("preprocessing".into(), digest_of(&(input, &manifest.mean, &manifest.std))),
        ("labels".into(), digest_of(&(&manifest.labels, &manifest.groups))),
        ("outputs".into(), digest_of(&(outputs, manifest.detector))),
        ("decoder".into(), DECODER_VERSION.to_string()),
    ]);
    if let Some(head) = &manifest.head {
        let digest = digest_of(&(head, &manifest.support, &manifest.zero_shot));
        aspects.insert("head".into(), digest);
    }
    // The source's digest of the weights replaces that of the whole file.
    aspects.extend(manifest.source.aspects.clone());
    ModelIdentity { aspects, commit: manifest.source.commit.clone() }
}

pub(super) fn legacy_digest(manifest: &Manifest, weights: Digest) -> Digest {
    let manifest = Manifest { source: ModelIdentity::default(), ..manifest.clone() };
    Model::digest_of(Digest::of(&manifest.to_bytes()), weights)
}

/// Returns the [`Manifest::source`] of an ONNX file.
pub(super) fn of_onnx(file: &[u8]) -> Result<ModelIdentity, OnnxError> {
    let Fingerprint { graph, weights } = onnx::fingerprint(file)?;
    let aspects = [("graph".into(), graph.to_string()), ("weights".into(), weights.to_string())];
    Ok(ModelIdentity { aspects: aspects.into(), commit: None })
}

pub(super) fn digest_of(value: &impl Serialize) -> String {
    Digest::of(&serde_json::to_vec(value).expect("plain values serialize to JSON")).to_string()
}
