//! Publishes linear probes: a new linear head on the frozen weights of a backbone model.
//!
//! The head is part of the [manifest](dlc_model::manifest), so a linear probe shares the weights
//! file of its backbone.

use dlc_import::ImportError;
use dlc_model::linear::LinearHead;
use dlc_model::manifest::Manifest;
use dlc_model::postprocess::{self, OutputRequest};
use dlc_protocol::client::PublishedModel;
use dlc_protocol::model::{ModelOrigin, OutputKind};
use dlc_protocol::types::ModelName;

use super::stored::ModelContent;
use super::{IMAGENET, IfTaken, RegistryError, saved_linear_probes};
use crate::error::{ErrorKind, OperationError};
use crate::{Client, ClientError};

/// The backbone of a linear probe if the user names none. With ten examples per class, it reaches
/// 93 % accuracy on the flowers dataset, where [`IMAGENET`] reaches 78 %.
const DEFAULT_BACKBONE: &str = "facebook/dinov2-small";

/// Finds the backbone for a new linear probe `name`: the model that `backbone` names, or DINOv2. If
/// that model is itself a probe, the new probe shares its backbone.
///
/// # Errors
/// A model that is not a linear probe has this name, or the backbone is not available.
pub fn find_backbone(
    client: &mut Client,
    name: &ModelName,
    backbone: Option<&str>,
) -> Result<PublishedModel, ClientError> {
    let found = match find_embedding_model(client, backbone.unwrap_or(DEFAULT_BACKBONE)) {
        Err(ClientError::Import(ImportError::Download(cause))) if backbone.is_none() => {
            return Err(LinearProbeError::NoDefaultBackbone(cause.to_string()).into());
        }
        found => found?,
    };
    // Checked last, because publishing the backbone may have taken the name.
    let is_conflict = |entry: &PublishedModel| {
        entry.model.name == *name && !matches!(entry.model.origin, ModelOrigin::LinearProbe { .. })
    };
    if super::published(client)?.iter().any(is_conflict) {
        return Err(LinearProbeError::NameTaken(name.clone()).into());
    }
    Ok(found)
}

/// Resolves the model `name`, and checks that it can produce embeddings.
pub(super) fn find_embedding_model(
    client: &mut Client,
    name: &str,
) -> Result<PublishedModel, ClientError> {
    let request = OutputRequest { embeddings: true, ..OutputRequest::default() };
    let model = super::find_for(client, name, &request)?;
    // For other tasks, the manifest shows whether the model also works with `--task embedding`.
    if !model.model.task.is_classifier() && model.model.task != OutputKind::Embedding {
        let request = OutputRequest { task: Some(OutputKind::Embedding), ..request };
        postprocess::resolve(&request, &super::read_manifest(client, &model)?)
            .map_err(|cause| RegistryError::Request { model: model.model.name.clone(), cause })?;
    }
    Ok(model)
}

/// Returns whether a model in the cluster, or a linear probe that this user has saved, has this
/// name.
///
/// # Errors
/// The request fails.
pub fn is_taken(client: &mut Client, name: &ModelName) -> Result<bool, ClientError> {
    let is_saved =
        saved_linear_probes::names().contains(name) && !super::removed(client)?.contains(name);
    Ok(is_saved || super::published(client)?.iter().any(|entry| entry.model.name == *name))
}

/// Stores `backbone` with a new `head` for these `labels` in the cluster, as the model `name`. Also
/// saves the head in this user's data directory.
///
/// `trained_on` names the training dataset, and is only shown to users.
///
/// # Errors
/// The model fails its warm-up, or cannot be stored.
pub fn publish(
    client: &mut Client,
    name: &ModelName,
    trained_on: &str,
    backbone: PublishedModel,
    labels: Vec<String>,
    head: LinearHead,
) -> Result<(), ClientError> {
    let original = super::read_manifest(client, &backbone)?;
    let manifest = Manifest {
        name: name.clone(),
        digest: Some(backbone.weights.blob.digest.to_string()),
        backbone: original.backbone.or_else(|| Some(reference(&backbone).into())),
        task: OutputKind::Classification,
        labels,
        head: Some(head),
        text_encoder: None,
        ..original
    };
    let origin = ModelOrigin::LinearProbe { trained_on: Some(trained_on.into()) };
    let weights = ModelContent::Stored(backbone.weights);
    super::publish(client, &manifest, weights, origin, IfTaken::Replace)?;
    saved_linear_probes::save(&manifest);
    Ok(())
}

/// Returns the `--model` argument that resolves to this model on a cluster that lacks it.
fn reference(published: &PublishedModel) -> &str {
    match &published.model.origin {
        ModelOrigin::OnnxFile(name) | ModelOrigin::Hub(name) | ModelOrigin::Checkpoint(name) => {
            name
        }
        ModelOrigin::ModelDirectory
        | ModelOrigin::LinearProbe { .. }
        | ModelOrigin::Composite(_) => published.model.name.as_str(),
    }
}

/// Why a linear probe cannot be trained.
#[derive(Debug, thiserror::Error)]
enum LinearProbeError {
    /// The default backbone cannot be downloaded, for this reason.
    #[error(
        "{0}. To train without Hugging Face, add `--model {IMAGENET}`, which is less accurate than \
         this default backbone"
    )]
    NoDefaultBackbone(String),
    /// A new linear probe would replace a model that is not a probe.
    #[error(
        "cannot train {0}: the name belongs to a model that `train` did not create: choose \
         another name, or run `models remove` first"
    )]
    NameTaken(ModelName),
}

impl OperationError for LinearProbeError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::NoDefaultBackbone(..) => ErrorKind::Unavailable,
            Self::NameTaken(..) => ErrorKind::Conflict,
        }
    }
}
