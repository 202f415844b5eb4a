//! Publishes models from a node's model directory.
//!
//! That directory (`node --models`) has each model's weights, and its
//! [manifest](dlc_model::manifest) `NAME.toml`.

use std::io::{self, Write};

use dlc_messages::client::{ConnectionRequest, LocalModel, LocalWeights, PublishedModel, Reply};
use dlc_model::manifest::Manifest;
use dlc_model::weights::WeightsFile;
use dlc_types::model::ModelOrigin;
use dlc_types::{FileName, ModelFile, ModelName};

use super::stored::ModelContent;
use super::{IfTaken, RegistryError};
use crate::error::{ErrorKind, OperationError};
use crate::transfer::DownloadError;
use crate::{Client, ClientError, ask};

fn list(client: &mut Client) -> Result<Vec<LocalModel>, ClientError> {
    ask!(client.request(ConnectionRequest::LocalModels), Reply::LocalModels)
}

/// Lists the models in the node's model directory that have a valid manifest and their weights. The
/// list is empty if the node cannot read the directory.
pub(crate) fn names(client: &mut Client) -> Vec<ModelName> {
    let models = list(client).unwrap_or_default().into_iter();
    let complete = models.filter(|model| model.problem.is_none());
    complete.map(|model| model.name).collect()
}

/// Copies the model `name` from the node's model directory into the cluster. Returns `None` if the
/// directory has no `NAME.toml`.
///
/// # Errors
/// [`LocalModelError::IncompleteModel`] if the manifest is invalid or the weights are missing.
pub(crate) fn publish(
    client: &mut Client,
    name: &ModelName,
) -> Result<Option<PublishedModel>, ClientError> {
    let Some(model) = list(client)?.into_iter().find(|model| model.name == *name) else {
        return Ok(None);
    };
    if let Some(problem) = model.problem {
        return Err(LocalModelError::IncompleteModel { name: name.clone(), problem }.into());
    }
    // Discard `source`, the digests of the checkpoint or ONNX file that the model came from,
    // because the manifest may have been copied from another model.
    let manifest = Manifest { source: Default::default(), ..read_manifest(client, name)? };
    let file = manifest.weights.clone();
    let request = ConnectionRequest::DescribeLocalWeights(file.clone());
    let weights = ask!(client.request_fetched(request), Reply::LocalWeights)?;
    let name = FileName::for_model(weights.digest, manifest.architecture.extension());
    let weights = ModelContent::Local { name, file, weights };
    let origin = ModelOrigin::ModelDirectory;
    super::publish(client, &manifest, weights, Vec::new(), origin, IfTaken::Replace).map(Some)
}

/// Reads the manifest of a model in the node's model directory.
///
/// # Errors
/// The manifest is missing or invalid, or the request fails.
fn read_manifest(client: &mut Client, name: &ModelName) -> Result<Manifest, ClientError> {
    let file = name.file("toml");
    let mut content = Vec::new();
    download(client, &file, &mut content)?;
    let manifest = Manifest::parse(&content, &file.to_string());
    Ok(manifest.map_err(RegistryError::Manifest)?)
}

/// Opens the weights `file` in the node's model directory. It is downloaded into this user's cache,
/// unless the node is this process's own.
pub(super) fn open(
    client: &mut Client,
    file: &ModelFile,
    weights: &LocalWeights,
) -> Result<WeightsFile, ClientError> {
    if client.has_own_node
        && let Ok(in_place) = WeightsFile::open(weights.path.as_ref())
    {
        return Ok(in_place);
    }
    let cache = dlc_import::weights_cache();
    let mut downloaded = Ok(());
    let copy = cache.obtain(weights.digest, weights.bytes, |copy| {
        downloaded = download(client, file, copy);
        // After an error, the cache finds out whether its disk is the cause, and then tries again.
        downloaded.as_ref().copied().map_err(|_| io::Error::other("the download has failed"))
    });
    downloaded?;
    Ok(copy.map_err(DownloadError::Cache)?)
}

/// Copies a file in the node's model directory to `out`.
fn download(
    client: &mut Client,
    file: &ModelFile,
    out: &mut impl Write,
) -> Result<(), ClientError> {
    let mut offset = 0;
    loop {
        let request = ConnectionRequest::ReadLocalModel { file: file.clone(), offset };
        let chunk = ask!(client.request_fetched(request), Reply::Bytes)?;
        if chunk.is_empty() {
            return Ok(());
        }
        out.write_all(&chunk).map_err(DownloadError::Cache)?;
        offset += chunk.len() as u64;
    }
}

/// Why a model in the node's model directory cannot be stored in the cluster.
#[derive(Debug, thiserror::Error)]
pub enum LocalModelError {
    /// A model in the node's model directory has an invalid manifest, or lacks its weights.
    #[error("cannot publish {name}: {problem}")]
    IncompleteModel {
        /// The model.
        name: ModelName,
        /// The node's diagnostic.
        problem: String,
    },
    /// The node's model directory has no manifest of this name.
    #[error(
        "this node's model directory has no {0}.toml: run `make models`, or use `train {0} \
         FOLDER` to train a model of your own"
    )]
    NotInModelDirectory(ModelName),
}

impl OperationError for LocalModelError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::IncompleteModel { .. } => ErrorKind::Internal,
            Self::NotInModelDirectory(..) => ErrorKind::NotFound,
        }
    }
}
