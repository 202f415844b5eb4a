//! Networks that people teach: the weights of the network for words, with another last layer.

use super::{TAUGHT, WORDS, local_manifests};
use crate::client::images::labels;
use crate::client::{Client, ClientError};
use crate::models::layer::{Layer, Matrix};
use crate::models::manifest::Manifest;
use crate::terminal;
use crate::wire::client::{PublishedModel, Refusal};

/// The network whose features the new one `name` uses.
///
/// *Errors*: the name cannot be used, or no node has that network.
pub fn find_base(client: &mut Client, name: &str) -> Result<PublishedModel, ClientError> {
    let unusable = |why| ClientError::Other(format!("cannot train {name:?}: {why}"));
    super::check_name(name).map_err(ClientError::Other)?;
    let mut published = super::published(client)?.into_iter();
    if published.any(|it| it.model.name == name && !it.model.source.starts_with(TAUGHT)) {
        let why = "a network that was not made by `train` has this name: use another one, or first `models remove` it";
        return Err(unusable(why.into()));
    }
    super::find(client, WORDS).map_err(|error| match error {
        ClientError::Refused(Refusal::UnknownModel { .. }) => unusable(format!(
            "this node has no network {WORDS}: run `make models` where huggingface.co can be reached, and copy \
             {WORDS}.toml and {WORDS}.onnx to the node's folder `models`"
        )),
        error => error,
    })
}

/// Whether a published network has this name, or one that this user keeps.
pub fn is_taken(client: &mut Client, name: &str) -> Result<bool, ClientError> {
    let is_kept =
        local_manifests::names().iter().any(|it| it == name) && !super::was_removed(client, name);
    Ok(is_kept || super::published(client)?.iter().any(|it| it.model.name == name))
}

/// A row for the name of each class, with so many columns. Zeros if the node cannot read texts: then the examples must do.
pub fn read_names(
    client: &mut Client,
    base: &PublishedModel,
    names: &[String],
    columns: usize,
) -> Matrix {
    let texts: Vec<String> = names.iter().map(|name| name.replace('/', " ")).collect();
    let encoded = labels::encode(client, base, &texts).map_err(|why| why.to_string());
    let rows = encoded.and_then(|rows| Ok(Matrix::try_from(rows)?));
    rows.unwrap_or_else(|why| {
        terminal::notice(&format!("the names of the classes do not help: {why}"));
        Matrix::zeros(names.len(), columns)
    })
}

/// Publishes the network `base` with another last layer.
pub fn publish(
    client: &mut Client,
    name: &str,
    source: String,
    base: PublishedModel,
    labels: Vec<String>,
    layer: Layer,
) -> Result<(), ClientError> {
    let manifest = Manifest {
        name: name.into(),
        digest: Some(base.weights.blob.digest.to_string()),
        labels,
        layer: Some(layer),
        ..super::read_manifest(client, &base)?
    };
    super::publish(client, &manifest, base.weights, source, false)?;
    local_manifests::keep(&manifest);
    Ok(())
}
