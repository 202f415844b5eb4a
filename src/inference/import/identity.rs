//! Identifies a model by what determines its rows, so that a result table can be continued on any
//! machine. An identity consists of named *aspects*, each of which is a digest or a version.
//!
//! | aspects | computed from |
//! |---|---|
//! | `weights`, `graph` | an ONNX file or an exported module, when it is imported |
//! | `weights`, `configuration`, `adapters`, `tokenizer` | a checkpoint, when it is exported |
//! | `preprocessing`, `labels`, `outputs`, `head` | the manifest |
//! | `weights for --each-box`, and so on | the identity of the second model of a chain |
//! | `weights for --also NAME`, and so on | the identity of an extra model of a bundle |
//!
//! Result tables store the aspects. If their definition changes, every existing table rejects the
//! model that wrote it.

use std::collections::BTreeMap;

use dlc_image::AxisOrder;
use dlc_model::manifest::Manifest;
use dlc_model::onnx;
use dlc_model::onnx::Fingerprint;
use dlc_model::weights::WeightsFile;
use dlc_types::Digest;
use dlc_types::model::ModelIdentity;
use serde::Serialize;
use serde_json::{Value, json};

use crate::directory::ReadError;

/// Returns the digests of the weights and settings behind a model's results, by which a rerun
/// tells whether the model has changed. `weights` is the digest of the model's file.
pub fn of_model(manifest: &Manifest, weights: Digest) -> ModelIdentity {
    // Write out the preprocessing as explicit steps before it is hashed.
    let mut steps = manifest.input.steps().into_owned();
    // Leave out the order of a resize's passes, so that a table can be continued after an upgrade
    // of Pillow. The table may then have rows of both orders, which round pixels differently.
    for scaling in steps.iter_mut().filter_map(|step| step.resize.as_mut()) {
        scaling.order = AxisOrder::default();
    }
    let input = manifest.input.with_steps(steps);
    // Leave out the declared shapes, which depend on the exporter's version.
    let outputs = manifest.outputs.iter();
    let outputs = outputs.map(|output| (&output.name, (output.role, output.activation)));
    let outputs = BTreeMap::from_iter(outputs);
    // `json!({})` and `Value::Null` below are placeholders for fields that manifests no longer
    // have. They keep the digests equal to those in existing tables.
    let mut aspects = BTreeMap::from([
        ("weights".into(), weights.to_string()),
        ("preprocessing".into(), digest_of(&(input, &manifest.mean, &manifest.std))),
        ("labels".into(), digest_of(&(&manifest.labels, json!({})))),
        ("outputs".into(), digest_of(&(outputs, manifest.detector))),
    ]);
    if let Some(head) = &manifest.head {
        aspects.insert("head".into(), digest_of(&(head, Value::Null, Value::Null)));
    }
    // If `manifest.source` has a digest of the weights, it replaces the digest of the whole file.
    aspects.extend(manifest.source.aspects.clone());
    ModelIdentity { aspects, ..manifest.source.clone() }
}

/// Returns one digest of the aspects of a model, or of the first model of a chain or a bundle.
/// `weights` is as for [`of_model`].
pub fn digest_of_first(manifest: &Manifest, weights: Digest) -> String {
    of_model(manifest, weights).digest_of_first()
}

/// Returns the aspects that determine the embeddings of a model, which its labels and its linear
/// head do not. `weights` is as for [`of_model`].
pub fn of_embeddings(manifest: &Manifest, weights: Digest) -> BTreeMap<String, String> {
    let mut aspects = of_model(manifest, weights).aspects;
    aspects.retain(|name, _| name != "labels" && name != "head");
    aspects
}

/// Combines the identifying digests of a `detector` and of the `second` model that `--each-box`
/// runs on its boxes, for [`Manifest::source`].
pub fn of_chain(mut detector: ModelIdentity, second: ModelIdentity) -> ModelIdentity {
    add_aspects(&mut detector, second.aspects, "--each-box");
    ModelIdentity { each_box_commit: second.commit, ..detector }
}

/// Adds the identifying digests of the `extra` model that `--also` runs for `column` to `bundle`,
/// the [`Manifest::source`] of all the job's models together.
pub fn add_extra(bundle: &mut ModelIdentity, column: &str, extra: ModelIdentity) {
    add_aspects(bundle, extra.aspects, &format!("--also {column}"));
    bundle.also_commits.extend(extra.commit.map(|commit| (column.into(), commit)));
}

/// Adds `aspects`, the named digests of a further model, to `identity`. Each name gets the
/// command-line `option` of that model as a suffix.
fn add_aspects(identity: &mut ModelIdentity, aspects: BTreeMap<String, String>, option: &str) {
    for (name, value) in aspects {
        identity.aspects.insert(format!("{name} for {option}"), value);
    }
}

/// Returns the digests of an ONNX file's graph and weights, for [`Manifest::source`].
///
/// # Errors
/// The file is malformed or unreadable.
pub fn of_onnx(file: &WeightsFile) -> Result<ModelIdentity, ReadError> {
    let Fingerprint { graph, weights } = onnx::fingerprint(&file.map()?)?;
    let aspects = [("graph".into(), graph.to_string()), ("weights".into(), weights.to_string())];
    Ok(ModelIdentity { aspects: aspects.into(), ..ModelIdentity::default() })
}

pub(crate) fn digest_of(value: &impl Serialize) -> String {
    Digest::of(&serde_json::to_vec(value).expect("plain values serialize to JSON")).to_string()
}
