//! The commands `train [MODEL]`, `models`, `models show` and `models remove`.
//!
//! Without a DATASET, `train` trains nothing: it publishes weights that are trained already, and
//! has every node load them.

pub(crate) mod train;

use std::path::Path;

use dlc_client::registry::{LocalModelError, published, saved_linear_probes};
use dlc_client::{Client, ClientError, ErrorKind, registry};
use dlc_messages::client::PublishedModel;
use dlc_model::postprocess::OutputRequest;
use dlc_types::ModelName;
use dlc_types::model::{ModelOrigin, OutputKind};
use serde_json::json;

use crate::output::tables;
use crate::{CommandError, CommandOutput, NodeKind, command_output};

/// The models that `train` without arguments stores in the cluster. Other models are stored there
/// on first use.
const DEFAULT_MODELS: [&str; 2] = ["lenet", "resnet50"];

/// The text below the list of the models that need no Python.
const LEGEND: &str = "\
These models need no Python. Neither do their fine-tuned copies, nor ONNX files such as YOLO's.
A model for texts takes --labels and `embed-text`. An expected model, such as CLIP, was tested only
with random weights, and not with its real files. Other models are exported with PyTorch.";

/// Publishes trained models, and has every node load them: the model that `only` names, or LeNet
/// and ResNet-50 if it is `None`. A model whose files are missing is skipped, as long as another
/// model is published.
pub(crate) fn train(
    client: &mut Client,
    only: Option<&str>,
) -> Result<CommandOutput, CommandError> {
    let names = only.map_or(DEFAULT_MODELS.to_vec(), |name| vec![name]);
    let mut published = Vec::new();
    let mut skipped = Vec::new();
    for name in names {
        let name = ModelName::resolve(name)?;
        match publish(client, &name) {
            Ok(model) => published.push(model),
            Err(error) if error.downcast_ref::<LocalModelError>().is_some() => {
                skipped.push((name, error))
            }
            Err(error) => return Err(error.into()),
        }
    }
    if published.is_empty() {
        let (_, error) = skipped.swap_remove(0);
        return Err(error.into());
    }
    let not_loaded = registry::preload(client, &published)?;
    let mut text = String::from(if not_loaded.iter().all(|(_, reason)| reason.has_failed()) {
        "Models are ready for inference"
    } else {
        "Models are published, but some nodes have not loaded them yet"
    });
    let mut warnings = Vec::new();
    for (node, reason) in not_loaded {
        text += &format!("\nwarning: {node} {reason}");
        warnings.push(json!({ "name": node, "why": reason.to_string() }));
    }
    for (name, error) in &skipped {
        text += &format!("\nskipped {name}: {error}");
    }
    let published = published.iter().map(|entry| {
        json!({ "name": entry.model.name, "version": entry.version, "digest": entry.weights.blob.digest.to_string() })
    });
    let skipped = Vec::from_iter(skipped.iter().map(|(name, _)| name));
    command_output(
        text,
        json!({ "models": Vec::from_iter(published), "skipped": skipped, "not_loaded": warnings }),
    )
}

fn publish(client: &mut Client, name: &ModelName) -> Result<PublishedModel, ClientError> {
    let published = registry::publish_named(client, name)?;
    published.ok_or_else(|| LocalModelError::NotInModelDirectory(name.clone()).into())
}

/// `models`: lists the cluster's models, and the linear probes that this user has trained and saved
/// locally, but that the cluster lacks. Without a cluster, it lists the models that need no Python.
pub(crate) fn list(client: &mut Client, node: NodeKind) -> Result<CommandOutput, CommandError> {
    if node == NodeKind::Temporary {
        return list_without_cluster();
    }
    let models = published(client)?;
    let rows = models.iter().map(|entry| {
        let labels = Some(entry.model.labels).filter(|labels| *labels > 0);
        vec![
            entry.model.name.to_string(),
            entry.model.task.to_string(),
            labels.map_or_else(String::new, |labels| labels.to_string()),
            format!("{:.1}", entry.files().weights_bytes() as f64 / 1e6),
            entry.model.digest.to_string()[..12].into(),
            entry.model.origin.to_string(),
        ]
    });
    let is_published = |name: &ModelName| models.iter().any(|entry| entry.model.name == *name);
    let removed = registry::removed(client)?;
    let saved = saved_linear_probes::names().into_iter().filter(|name| !is_published(name));
    let saved = saved.filter(|name| !removed.contains(name));
    let saved = saved.map(|name| {
        let source = "trained by you; published on first use".into();
        let task = OutputKind::Classification.to_string();
        vec![name.to_string(), task, String::new(), String::new(), String::new(), source]
    });
    let rows = rows.chain(saved);
    let table = tables::table(&["Name", "Task", "Labels", "MB", "Digest", "Source"], rows);
    let json = models.iter().map(|entry| {
        json!({
            "name": entry.model.name, "digest": entry.model.digest.to_string(),
            "bytes": entry.files().weights_bytes(), "source": entry.model.origin.to_string(),
            "labels": entry.model.labels, "task": entry.model.task,
        })
    });
    command_output(table, json!({ "models": json.collect::<Vec<_>>() }))
}

/// Lists the built-in models, this user's linear probes, and the models that need no Python.
fn list_without_cluster() -> Result<CommandOutput, CommandError> {
    let classifier = |name: &str, status| (name.into(), OutputKind::Classification, false, status);
    let mut models = Vec::from(DEFAULT_MODELS.map(|name| classifier(name, "built in")));
    models.push(classifier("imagenet", "built in"));
    for name in saved_linear_probes::names() {
        models.push(classifier(name.as_str(), "trained by you"));
    }
    for model in dlc_import::shipped_models() {
        let status = if model.is_tested { "tested" } else { "expected" };
        models.push((model.repository, model.task, model.has_text_tower, status));
    }
    let mut rows = Vec::new();
    let mut available = Vec::new();
    for (name, task, embeds_texts, status) in models {
        available
            .push(json!({ "name": name, "task": task, "texts": embeds_texts, "status": status }));
        let texts = if embeds_texts { "yes" } else { "" };
        rows.push(vec![name, task.to_string(), texts.into(), status.into()]);
    }
    let table = tables::table(&["Name", "Task", "Texts", "Status"], rows);
    command_output(format!("{table}\n{LEGEND}"), json!({ "models": [], "available": available }))
}

/// `models show`: prints the TOML manifest that describes a model. Stores the model in the cluster
/// first if necessary.
pub(crate) fn show(client: &mut Client, name: &str) -> Result<CommandOutput, CommandError> {
    // Users need the manifest most when a model's task cannot be inferred. In that case, retry with
    // the task `raw`, which every model supports.
    let request = OutputRequest { task: Some(OutputKind::Raw), ..OutputRequest::default() };
    let model = match registry::find(client, name) {
        Err(error) if error.kind() == ErrorKind::InvalidInput => {
            registry::find_for(client, name, &request)
        }
        found => found,
    }?;
    let mut manifest = registry::read_manifest(client, &model)?;
    // The text is meant for editing, so omit `source`, the fingerprint of the original model, which
    // publishing computes again.
    manifest.source = Default::default();
    let mut text = String::from_utf8_lossy(&manifest.to_bytes()).trim_end().to_string();
    if let ModelOrigin::OnnxFile(path) = &model.model.origin
        && Path::new(path).is_absolute()
    {
        let beside = Path::new(path).with_extension("toml");
        let advice = format!("To change it, save it as {beside:?}, and use the ONNX file again.");
        text = format!("# {advice}\n{text}");
    }
    command_output(text, json!(manifest))
}

/// `models remove`: removes a model from the cluster. For a linear probe, it also deletes this
/// user's local copy.
pub(crate) fn remove(client: &mut Client, name: &str) -> Result<CommandOutput, CommandError> {
    let name = ModelName::resolve(name)?;
    let was_saved = registry::remove(client, &name)?;
    let suffix = if was_saved { ", and so is your saved copy of it" } else { "" };
    let text = format!("{name} is removed{suffix}. Jobs that have already started continue");
    command_output(text, json!({ "removed": name }))
}
