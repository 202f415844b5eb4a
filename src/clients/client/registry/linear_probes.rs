//! Publishes linear probes: a new linear head on the frozen weights of a backbone model.
//!
//! The head is part of the [manifest](dlc_model::manifest), so a linear probe shares the weights
//! file of its backbone.
//!
//! Most backbones crop the center of an image, and so miss a subject at its side. A new probe
//! stretches the whole image instead. Its manifest records that, like any other preprocessing.

use dlc_import::ImportError;
use dlc_messages::client::PublishedModel;
use dlc_messages::scheduler::JobCommand;
use dlc_model::linear::LinearHead;
use dlc_model::manifest::{InputSpec, Manifest, Resize, Training};
use dlc_model::postprocess;
use dlc_model::postprocess::OutputRequest;
use dlc_os::terminal::notice;
use dlc_types::model::{ModelOrigin, OutputKind};
use dlc_types::{Digest, ModelName};

use super::stored::ModelContent;
use super::{IMAGENET, IfTaken, RegistryError, saved_linear_probes};
use crate::error::{ErrorKind, OperationError};
use crate::{Client, ClientError};

/// The backbone of a linear probe if the user names none. With ten examples per class, it reaches
/// 93 % accuracy on the flowers dataset, where [`IMAGENET`] reaches 78 %.
const DEFAULT_BACKBONE: &str = "facebook/dinov2-small";

/// The model whose embeddings a new linear probe classifies.
pub struct Backbone {
    published: PublishedModel,
    manifest: Manifest,
    /// The probe's preprocessing, which may differ from the preprocessing in `manifest`.
    input: InputSpec,
}

/// Finds the backbone for a new linear probe `name`: the model that `backbone` names, or DINOv2. If
/// that model is itself a probe, the new probe shares its backbone.
///
/// # Errors
/// A model that is not a linear probe has this name, or the backbone is not available.
pub fn find_backbone(
    client: &mut Client,
    name: &ModelName,
    backbone: Option<&str>,
) -> Result<Backbone, ClientError> {
    let found = match find_embedding_model(client, backbone.unwrap_or(DEFAULT_BACKBONE)) {
        Err(ClientError::Import(ImportError::Download(cause))) if backbone.is_none() => {
            return Err(LinearProbeError::NoDefaultBackbone(cause.to_string()).into());
        }
        found => found?,
    };
    Backbone::new(client, name, found)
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

impl Backbone {
    /// Makes `published` the backbone of a new linear probe `name`, with its own preprocessing.
    ///
    /// # Errors
    /// A model that is not a linear probe has this name, or a request fails.
    pub fn new(
        client: &mut Client,
        name: &ModelName,
        published: PublishedModel,
    ) -> Result<Backbone, ClientError> {
        // Publishing the backbone may have taken the name, so it cannot be checked earlier.
        let is_conflict = |entry: &PublishedModel| {
            entry.model.name == *name
                && !matches!(entry.model.origin, ModelOrigin::LinearProbe { .. })
        };
        if super::published(client)?.iter().any(is_conflict) {
            return Err(LinearProbeError::NameTaken(name.clone()).into());
        }
        let manifest = super::read_manifest(client, &published)?;
        Ok(Backbone { published, input: manifest.input.clone(), manifest })
    }

    /// Replaces a crop by stretching the whole image to the backbone's size. A preprocessing that
    /// pads, stretches, or has no fixed size stays as it is.
    pub fn remove_crop(&mut self) {
        let input = &self.manifest.input;
        if !postprocess::crops_edges(&self.manifest) || input.has_variable_size() {
            return;
        }
        let scaling = input.steps().iter().rev().find_map(|step| step.resize);
        self.input = InputSpec {
            resize: Some(Resize::Exact([input.height, input.width])),
            filter: scaling.unwrap_or_default().filter,
            ..input.with_steps(Vec::new())
        };
        notice(&format!(
            "the classifier sees the whole image, stretched to {}x{}, instead of the backbone's crop",
            input.width, input.height
        ));
    }

    /// Calls `submit` with a published model that computes the embeddings for the linear probe
    /// `name`. If the preprocessing has changed, that model is published only during the call. A
    /// job keeps its model even after the model has been removed.
    ///
    /// # Errors
    /// The model fails its warm-up or cannot be stored, or `submit` fails.
    pub fn with_model<T>(
        &self,
        client: &mut Client,
        name: &ModelName,
        submit: impl FnOnce(&mut Client, &PublishedModel) -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        if self.input == self.manifest.input {
            return submit(client, &self.published);
        }
        // The digest keeps the name from belonging to a user's model.
        let digest = Digest::of(&self.manifest_for(name).to_bytes()).to_string();
        let temporary = ModelName::new(&format!("{:.40}-backbone-{digest:.8}", name.as_str()))?;
        let model = self.publish(client, &self.manifest_for(&temporary), None)?;
        let result = submit(client, &model);
        // If this fails, `models` lists the model until it is removed by hand.
        let _ = client.change(JobCommand::RemoveModel(temporary));
        result
    }

    /// Stores the backbone with a new `head` for these `labels` in the cluster, as the model
    /// `name`. Returns it with its manifest, which the caller should [save](saved_linear_probes::save).
    ///
    /// `trained_on` names the training dataset, and is only shown to users.
    ///
    /// # Errors
    /// The model fails its warm-up, or cannot be stored.
    pub fn publish_probe(
        &self,
        client: &mut Client,
        name: &ModelName,
        trained_on: &str,
        labels: Vec<String>,
        head: LinearHead,
        training: Training,
    ) -> Result<(PublishedModel, Manifest), ClientError> {
        let task = OutputKind::Classification;
        let head = Some(head);
        let training = Some(training);
        let manifest = Manifest { task, labels, head, training, ..self.manifest_for(name) };
        let probe = self.publish(client, &manifest, Some(trained_on.into()))?;
        Ok((probe, manifest))
    }

    /// Returns the manifest of the linear probe `name`, except for its head.
    fn manifest_for(&self, name: &ModelName) -> Manifest {
        let original = self.manifest.clone();
        Manifest {
            name: name.clone(),
            digest: Some(self.published.weights.blob.digest.to_string()),
            backbone: original.backbone.or_else(|| Some(reference(&self.published).into())),
            input: self.input.clone(),
            text_encoder: None,
            training: None,
            ..original
        }
    }

    fn publish(
        &self,
        client: &mut Client,
        manifest: &Manifest,
        trained_on: Option<String>,
    ) -> Result<PublishedModel, ClientError> {
        let weights = ModelContent::Stored(self.published.weights.clone());
        let origin = ModelOrigin::LinearProbe { trained_on };
        super::publish(client, manifest, weights, Vec::new(), origin, IfTaken::Replace)
    }
}

/// Returns the `--model` argument that resolves to this model on a cluster that lacks it.
fn reference(published: &PublishedModel) -> &str {
    match &published.model.origin {
        ModelOrigin::OnnxFile(name) | ModelOrigin::Hub(name) | ModelOrigin::Checkpoint(name) => {
            name
        }
        ModelOrigin::ModelDirectory
        | ModelOrigin::LinearProbe { .. }
        | ModelOrigin::Endpoint(_)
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
