//! Publishes the networks in the model directory of a node.

use super::{publish, store};
use crate::client::{Client, ClientError, ask};
use crate::models::manifest::{self, Manifest};
use crate::wire::client::{ConnectionRequest, LocalModel, PublishedModel, Reply};

/// The models that were published, and the names of others with the reasons.
type Outcome = (Vec<PublishedModel>, Vec<(String, String)>);

/// Publishes the model `only` (a name or an alias), or all models.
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
        Some((name, problem)) if published.is_empty() => {
            Err(ClientError::Other(format!("cannot publish {name}: {problem}")))
        }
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
        let request =
            ConnectionRequest::ReadLocalModel { file: file.into(), offset: content.len() as u64 };
        let part = ask!(client.request(request), Reply::Bytes)?;
        if part.is_empty() {
            return Ok(content);
        }
        content.extend_from_slice(&part);
    }
}
