//! The networks that this user has trained. Their manifests stay in the user's files, so that `classify` can publish
//! them wherever they are missing.

use std::path::PathBuf;

use super::{TAUGHT, find};
use crate::client::{Client, ClientError};
use crate::config;
use crate::models::manifest::Manifest;
use crate::terminal::notice;
use crate::wire::client::PublishedModel;

fn folder() -> Option<PathBuf> {
    Some(config::user_folder("XDG_DATA_HOME", ".local/share")?.join("dlc/networks"))
}

fn file(name: &str) -> Option<PathBuf> {
    Some(folder()?.join(format!("{name}.toml")))
}

pub fn keep(manifest: &Manifest) {
    let write = |file: PathBuf| {
        std::fs::create_dir_all(file.with_file_name(""))?;
        std::fs::write(file, manifest.to_bytes())
    };
    let name = &manifest.name;
    if let Some(Err(error)) = file(name).map(write) {
        notice(&format!("{name} works, but is not kept on this machine: {error}"));
    }
}

/// Returns whether there was one.
pub fn forget(name: &str) -> bool {
    file(name).is_some_and(|file| std::fs::remove_file(file).is_ok())
}

pub fn names() -> Vec<String> {
    let entries = folder().map(std::fs::read_dir).into_iter().flatten();
    let paths = entries.flatten().flatten().map(|entry| entry.path());
    paths.filter_map(|path| Some(path.file_stem()?.to_str()?.into())).collect()
}

/// Publishes the network `name` if this user has trained it.
pub fn publish(client: &mut Client, name: &str) -> Result<Option<PublishedModel>, ClientError> {
    let file = file(name).unwrap_or_default();
    let Ok(bytes) = std::fs::read(&file) else {
        return Ok(None);
    };
    let refuse = |why: String| ClientError::local(&file, format!("{why}: train {name} again"));
    let manifest = Manifest::parse(&bytes, &file.to_string_lossy());
    let manifest = manifest.map_err(|error| refuse(error.to_string()))?;
    let base = manifest.weights.trim_end_matches(".onnx");
    let weights = find(client, base)?.weights;
    if manifest.digest.as_ref() != Some(&weights.blob.digest.to_string()) {
        return Err(refuse(format!("it was made for another {base}")));
    }
    let source = format!("{TAUGHT}earlier");
    super::publish(client, &manifest, weights, source, false).map(Some)
}
