//! Publishes models from a node's model directory.

use dlc_model::manifest::Manifest;
use dlc_protocol::client::{ConnectionRequest, LocalModel, PublishedModel, Reply};
use dlc_protocol::model::ModelOrigin;
use dlc_protocol::types::{ModelFile, ModelName};

use super::IfTaken;
use super::stored::ModelContent;
use crate::error::RegistryError;
use crate::{Client, ClientError, ask};

fn list(client: &mut Client) -> Result<Vec<LocalModel>, ClientError> {
    ask!(client.request(ConnectionRequest::LocalModels), Reply::LocalModels)
}

/// Lists the models that the node can publish. Empty if it cannot read its model directory.
pub(crate) fn names(client: &mut Client) -> Vec<ModelName> {
    let models = list(client).unwrap_or_default().into_iter();
    let complete = models.filter(|model| model.problem.is_none());
    complete.map(|model| model.name).collect()
}

/// Publishes the model `name`. Returns `None` if the directory has no such manifest.
///
/// # Errors
/// [`RegistryError::IncompleteModel`] if the manifest is invalid or the weights are missing.
pub(crate) fn publish(
    client: &mut Client,
    name: &ModelName,
) -> Result<Option<PublishedModel>, ClientError> {
    let Some(model) = list(client)?.into_iter().find(|model| model.name == *name) else {
        return Ok(None);
    };
    if let Some(problem) = model.problem {
        return Err(RegistryError::IncompleteModel { name: name.clone(), problem }.into());
    }
    // A copied manifest may describe other weights.
    let manifest = Manifest { source: Default::default(), ..read_manifest(client, name)? };
    let weights = read_local(client, &manifest.weights)?;
    let weights = ModelContent::new(weights, manifest.architecture.extension());
    let origin = ModelOrigin::ModelDirectory;
    super::publish(client, &manifest, weights, origin, IfTaken::Replace).map(Some)
}

/// Reads the manifest of a model in the node's model directory.
///
/// # Errors
/// It is missing or invalid, or the request fails.
pub(crate) fn read_manifest(
    client: &mut Client,
    name: &ModelName,
) -> Result<Manifest, ClientError> {
    let file = name.file("toml");
    let manifest = Manifest::parse(&read_local(client, &file)?, &file.to_string());
    Ok(manifest.map_err(RegistryError::Manifest)?)
}

/// Reads a file in the node's model directory.
fn read_local(client: &mut Client, file: &ModelFile) -> Result<Vec<u8>, ClientError> {
    let mut content = Vec::new();
    loop {
        let request =
            ConnectionRequest::ReadLocalModel { file: file.clone(), offset: content.len() as u64 };
        let chunk = ask!(client.request_fetched(request), Reply::Bytes)?;
        if chunk.is_empty() {
            return Ok(content);
        }
        content.extend_from_slice(&chunk);
    }
}
