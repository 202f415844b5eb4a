//! Joins a detector and the model of `--each-box` into one model, a *chain*.
//!
//! Its manifest contains the second manifest, and its weights file is both files in a row. So the
//! cluster stores, loads and schedules it like any other model.

use dlc_import::identity;
use dlc_model::manifest::{Manifest, SecondModel};
use dlc_model::postprocess::RequestError;
use dlc_protocol::client::PublishedModel;
use dlc_protocol::model::{ModelOrigin, OutputKind};
use dlc_protocol::types::{Digest, ModelName};

use super::stored::ModelContent;
use super::{IfTaken, ModelCopy, RegistryError, identify, publish, published, read_manifest};
use crate::{Client, ClientError, transfer};

/// Publishes the chain of two published models, unless the cluster has it already.
///
/// # Errors
/// They cannot form a chain, or their files cannot be read or stored.
pub fn publish_chain(
    client: &mut Client,
    detector: &PublishedModel,
    second: &PublishedModel,
) -> Result<PublishedModel, ClientError> {
    let manifest = describe(client, detector, second)?;
    // The manifest has the digests of both files, so it identifies the chain.
    let digest = Digest::of(&manifest.to_bytes());
    let mut models = published(client)?.into_iter();
    if let Some(existing) = models.find(|entry| entry.manifest.blob.digest == digest) {
        return Ok(existing);
    }
    let mut weights = transfer::read(client, &detector.weights)?;
    weights.extend(transfer::read(client, &second.weights)?);
    let origin = origin(&detector.model.name, &second.model.name);
    publish(client, &manifest, ModelContent::new(weights, "onnx"), origin, IfTaken::Replace)
}

fn describe(
    client: &mut Client,
    detector: &PublishedModel,
    second: &PublishedModel,
) -> Result<Manifest, ClientError> {
    let mut read = |model: &PublishedModel| -> Result<Manifest, ClientError> {
        let source = identify(client, model)?;
        let digest = Some(model.weights.blob.digest.to_string());
        Ok(Manifest { source, digest, ..read_manifest(client, model)? })
    };
    let offset = detector.weights.blob.bytes as usize;
    let origin = second.model.origin.clone();
    let manifest = join(read(detector)?, SecondModel { offset, origin, manifest: read(second)? })?;
    // Each pair of versions gets its own name, so a chain only ever replaces an equal one.
    let digest = Digest::of(&manifest.to_bytes()).to_string();
    let [first, last] = [detector, second].map(|entry| entry.model.name.as_str());
    let name = ModelName::new(&format!("{first:.26}-{last:.26}-{digest:.8}"))?;
    Ok(Manifest { name, ..manifest })
}

impl ModelCopy {
    /// Returns the chain that runs `second` on each box of this model.
    ///
    /// # Errors
    /// This model is no detector, or one of the two is a chain.
    pub fn chain(mut self, second: ModelCopy) -> Result<ModelCopy, ClientError> {
        let origin = origin(&self.manifest.name, &second.manifest.name);
        let offset = self.weights.len();
        self.weights.extend(second.weights);
        let second = SecondModel { offset, origin: second.origin, manifest: second.manifest };
        Ok(ModelCopy { manifest: join(self.manifest, second)?, weights: self.weights, origin })
    }
}

fn join(detector: Manifest, mut second: SecondModel) -> Result<Manifest, RegistryError> {
    let refuse = |model: Manifest, cause| Err(RegistryError::Request { model: model.name, cause });
    if detector.each_box.is_some() {
        return refuse(detector, RequestError::ThirdStage);
    }
    if detector.detector.is_none() {
        let cause = RequestError::Option { task: detector.task, option: "--each-box" };
        return refuse(detector, cause);
    }
    let task = second.manifest.task;
    if task == OutputKind::Detection || task.has_map() {
        return refuse(second.manifest, RequestError::CropTask(task));
    }
    let source = identity::of_chain(detector.source, std::mem::take(&mut second.manifest.source));
    Ok(Manifest { task: OutputKind::Detection, source, each_box: Some(second.into()), ..detector })
}

fn origin(detector: &ModelName, second: &ModelName) -> ModelOrigin {
    ModelOrigin::Chain(format!("{detector} --each-box {second}"))
}
