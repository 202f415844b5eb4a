//! Computes the [`identity`] of a model in the cluster: a digest or a short value for each *aspect*
//! that affects its results, such as the weights. An output table records it to detect a change of
//! model.

use dlc_import::{ImportError, identity};
use dlc_model::manifest::Architecture;
use dlc_protocol::client::PublishedModel;
use dlc_protocol::model::ModelIdentity;

use crate::{Client, ClientError, transfer};

/// Returns what determines the rows of a model in the cluster, apart from the task and the options
/// of a job. It downloads the manifest, and rarely the weights.
///
/// # Errors
/// A file of the model has no readable replica, or is invalid.
pub fn identify(
    client: &mut Client,
    published: &PublishedModel,
) -> Result<ModelIdentity, ClientError> {
    let mut manifest = super::read_manifest(client, published)?;
    // A user's ONNX file from a node's model directory (`node --models`) has no recorded aspects,
    // so compute them from the file.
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
    Ok(identity::of_model(&manifest, published.weights.blob.digest))
}
