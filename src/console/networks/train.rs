//! `train`: publishes the networks in the model directory of a node.

use serde_json::json;

use super::{publish, store};
use crate::console::client::{Client, ClientError, ask};
use crate::console::{Answer, answer};
use crate::models::manifest::{self, Manifest};
use crate::wire::client::{ConnectionRequest, LocalModel, PublishedModel, Reply};

/// Publishes the model `only` (a name or an alias), or all models.
pub fn train(client: &mut Client, only: Option<&str>) -> Result<Answer, ClientError> {
    let (published, skipped) = publish_local(client, only)?;
    if published.is_empty() {
        let why = format!("this node does not have {}", only.unwrap_or("any model"));
        return Err(ClientError::Other(why));
    }
    let mut text = String::from("Models are ready for inference");
    for (name, reason) in &skipped {
        text += &format!("\nskipped {name}: {reason}");
    }
    let published = published.iter().map(|it| {
        json!({ "name": it.model.name, "version": it.version, "digest": it.weights.blob.digest.to_string() })
    });
    let skipped = skipped.iter().map(|(name, _)| name);
    answer(
        text,
        json!({ "models": published.collect::<Vec<_>>(), "skipped": skipped.collect::<Vec<_>>() }),
    )
}

/// The models that were published, and the names of others with the reasons.
type Outcome = (Vec<PublishedModel>, Vec<(String, String)>);

/// As [`train`].
pub fn publish_local(client: &mut Client, only: Option<&str>) -> Result<Outcome, ClientError> {
    let request = ConnectionRequest::LocalModels;
    let models = ask!(client.request(request), Reply::LocalModels)?;
    let (mut published, mut skipped) = (Vec::new(), Vec::new());
    let only = only.map(manifest::resolve_alias);
    for LocalModel { name, problem } in models {
        match problem {
            _ if only.is_some_and(|only| only != name) => {}
            Some(problem) => skipped.push((name, problem)),
            None => {
                let manifest = read_manifest(client, &name)?;
                let weights = read_local(client, &manifest.weights)?;
                let weights = store(client, &manifest.weights, weights)?;
                let source = "the model directory of a node".into();
                published.push(publish(client, &manifest, weights, source, false)?);
            }
        }
    }
    match skipped.first() {
        Some((name, problem)) if published.is_empty() => Err(ClientError::Other(format!(
            "cannot publish {name}: {problem}"
        ))),
        _ => Ok((published, skipped)),
    }
}

/// The manifest of a model in the node's model directory.
pub fn read_manifest(client: &mut Client, name: &str) -> Result<Manifest, ClientError> {
    let file = format!("{name}.toml");
    let manifest = Manifest::parse(&read_local(client, &file)?, &file);
    manifest.map_err(|error| ClientError::Other(error.to_string()))
}

/// Reads a file in the node's model directory.
fn read_local(client: &mut Client, file: &str) -> Result<Vec<u8>, ClientError> {
    let mut content = Vec::new();
    loop {
        let request = ConnectionRequest::ReadLocalModel {
            file: file.into(),
            offset: content.len() as u64,
        };
        let part = ask!(client.request(request), Reply::Bytes)?;
        if part.is_empty() {
            return Ok(content);
        }
        content.extend_from_slice(&part);
    }
}
