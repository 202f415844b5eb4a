//! Identifies a model by what determines its rows, so that a table can be continued anywhere.
//!
//! | aspects | computed from |
//! |---|---|
//! | `weights`, `graph` | an ONNX file or an exported module, when it is imported |
//! | `weights`, `configuration`, `adapters`, `tokenizer` | a checkpoint, when it is exported |
//! | `preprocessing`, `labels`, `outputs`, `head` | the manifest |
//! | `decoder` | this release |
//! | `weights for --each-box`, and so on | the identity of the second model of a chain |
//!
//! Tables store the aspects, so a change to their definition makes every table refuse its model.

use std::collections::BTreeMap;

use dlc_model::manifest::Manifest;
use dlc_model::onnx::{self, Fingerprint, OnnxError};
use dlc_protocol::model::ModelIdentity;
use dlc_protocol::outcome::DECODER_VERSION;
use dlc_protocol::types::Digest;
use serde::Serialize;
use serde_json::{Value, json};

/// Returns the identity of a model whose file has the digest `weights`.
pub fn of_model(manifest: &Manifest, weights: Digest) -> ModelIdentity {
    let input = manifest.input.with_steps(manifest.input.steps().into());
    // The declared shapes depend on the exporter's version.
    let outputs = manifest.outputs.iter();
    let outputs = outputs.map(|output| (&output.name, (output.role, output.activation)));
    let outputs = BTreeMap::from_iter(outputs);
    // The empty values stand for fields that manifests no longer have, but stored digests cover.
    let mut aspects = BTreeMap::from([
        ("weights".into(), weights.to_string()),
        ("preprocessing".into(), digest_of(&(input, &manifest.mean, &manifest.std))),
        ("labels".into(), digest_of(&(&manifest.labels, json!({})))),
        ("outputs".into(), digest_of(&(outputs, manifest.detector))),
        ("decoder".into(), DECODER_VERSION.to_string()),
    ]);
    if let Some(head) = &manifest.head {
        aspects.insert("head".into(), digest_of(&(head, Value::Null, Value::Null)));
    }
    // The source's digest of the weights replaces that of the whole file.
    aspects.extend(manifest.source.aspects.clone());
    ModelIdentity { aspects, ..manifest.source.clone() }
}

/// Returns the [`Manifest::source`] of a chain, given the identities of its two models.
pub fn of_chain(mut detector: ModelIdentity, second: ModelIdentity) -> ModelIdentity {
    let renamed = second.aspects.into_iter();
    let renamed = renamed.map(|(name, value)| (format!("{name} for --each-box"), value));
    detector.aspects.extend(renamed);
    // A published chain outlives its release.
    detector.aspects.retain(|name, _| !name.starts_with("decoder"));
    ModelIdentity { each_box_commit: second.commit, ..detector }
}

/// Returns the [`Manifest::source`] of an ONNX file.
///
/// # Errors
/// The file is malformed.
pub fn of_onnx(file: &[u8]) -> Result<ModelIdentity, OnnxError> {
    let Fingerprint { graph, weights } = onnx::fingerprint(file)?;
    let aspects = [("graph".into(), graph.to_string()), ("weights".into(), weights.to_string())];
    Ok(ModelIdentity { aspects: aspects.into(), ..ModelIdentity::default() })
}

pub(crate) fn digest_of(value: &impl Serialize) -> String {
    Digest::of(&serde_json::to_vec(value).expect("plain values serialize to JSON")).to_string()
}
