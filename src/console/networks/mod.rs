//! The networks that are published in the cluster: finds, publishes, lists and removes them.
//!
//! | file | what it does |
//! |---|---|
//! | [`import`] | publishes a user's ONNX file |
//! | [`hub`] | downloads one from Hugging Face |
//! | [`settings`] | reads what the files beside it say |
//! | [`kept`] | keeps the networks that this user has trained |
//! | [`train`] | `train`: publishes the networks in the model directory of a node |

mod hub;
pub mod import;
pub mod kept;
mod settings;
pub mod train;

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use serde_json::json;

use self::hub::Repository;
use super::client::{Client, ClientError, ask};
use super::transfer::{self, Content};
use super::{Answer, answer, tables, terminal};
use crate::models::manifest::{self, Manifest};
use crate::types::{Digest, FileName};
use crate::wire::client::{
    ChangeRequest, NodeRequest, PublishedModel, ReadRequest, Refusal, Reply,
};
use crate::wire::schedule::{Model, ModelFiles};
use crate::wire::store::Located;

/// Others may store files with the same name at the same time.
const VERSIONS: u64 = 10;
/// How often a node is asked whether a network works.
const POLL_PERIOD: Duration = Duration::from_millis(20);
/// After so many questions the user hears what takes so long.
const SILENT_POLLS: usize = 250;
/// The network that knows everyday words, and any others. Its numbers also tell classes of one's own apart.
pub const WORDS: &str = "siglip";
/// How many numbers it has for a photograph, and for a text.
pub const FEATURES: usize = 768;
/// A faster one, with the 1,000 labels of ImageNet.
pub const PHOTO: &str = "photo";

/// How the source of the networks begins that `train NAME FOLDER` makes.
pub const TAUGHT: &str = "taught ";

pub fn published(client: &mut Client) -> Result<Vec<PublishedModel>, ClientError> {
    ask!(client.request(ReadRequest::Models), Reply::Models)
}

/// Whether `name` is that of a file or a repository, and not of a published network.
pub fn is_elsewhere(name: &str) -> bool {
    is_file(name) || Repository::parse(name).is_some()
}

fn is_file(name: &str) -> bool {
    let extension = Path::new(name).extension();
    extension.is_some_and(|it| it.eq_ignore_ascii_case("onnx"))
}

/// The network that a user means by `name`: a published one, a file `NAME.onnx`, a repository on Hugging Face, one that this user
/// has trained, or one that this node can publish.
pub fn find(client: &mut Client, name: &str) -> Result<PublishedModel, ClientError> {
    let path = Path::new(name);
    if is_file(name) {
        return import::import(client, path, name);
    }
    let name = manifest::resolve_alias(name);
    let mut models = published(client)?;
    let repository = Repository::parse(name).filter(|_| !path.exists());
    let source = repository.as_ref().map(Repository::to_string);
    let is_wanted = |it: &PublishedModel| match &source {
        Some(source) => it.model.source == *source,
        None => it.model.name == name,
    };
    if let Some(place) = models.iter().position(is_wanted) {
        return Ok(models.swap_remove(place));
    }
    if let Some(repository) = repository {
        let (_folder, path) = repository.download()?;
        return import::import(client, &path, &repository.to_string());
    }
    if let Some(kept) = kept::publish_kept(client, name)? {
        return Ok(kept);
    }
    let known = models.into_iter().map(|it| it.model.name);
    let known: BTreeSet<String> = known.chain(kept::names()).collect();
    let known = known.into_iter().collect();
    let (mut published, _) = train::publish_local(client, Some(name))?;
    let model = name.into();
    let unknown = || {
        if path.exists() {
            ClientError::Local {
            path: path.display().to_string(),
            why: "is no ONNX file: export the network with `torch.onnx.export` to a file NAME.onnx"
                .into(),
        }
        } else {
            Refusal::UnknownModel { model, known }.into()
        }
    };
    published.pop().ok_or_else(unknown)
}

pub fn read_manifest(
    client: &mut Client,
    network: &PublishedModel,
) -> Result<Manifest, ClientError> {
    let name = network.manifest.blob.name.as_str();
    let manifest = Manifest::parse(&transfer::read_version(client, &network.manifest)?, name);
    manifest.map_err(|error| ClientError::Other(error.to_string()))
}

/// Checks the name for a network of a user.
pub fn check_name(name: &str) -> Result<(), String> {
    if manifest::OWN.contains(&name) {
        Err("a network that comes with the program has this name: use another one".into())
    } else if is_file(name) {
        Err("it looks like the name of a file: leave out .onnx".into())
    } else {
        manifest::check_name(name)
    }
}

/// A network whose weights are in SDFS.
pub struct New {
    pub manifest: Manifest,
    pub weights: Located,
    /// See [`Model::source`].
    pub source: String,
    /// Whether it may not replace another network.
    pub is_new: bool,
}

/// Stores `bytes` as a file, unless it has a recent version with the same content.
pub fn store(
    client: &mut Client,
    name: &FileName,
    bytes: Vec<u8>,
    digest: Digest,
) -> Result<Located, ClientError> {
    let versions = transfer::locate(client, name, VERSIONS).unwrap_or_default();
    let mut files = versions.into_iter().map(|(_, file)| file);
    if let Some(found) = files.find(|file| file.blob.digest == digest) {
        return Ok(found);
    }
    let content = Content::Bytes(bytes.into(), digest);
    transfer::put_one(client, content, name).map(|(_, file)| file)
}

/// Has this client's node try a network, and publishes it if it works.
pub fn publish(client: &mut Client, new: New) -> Result<PublishedModel, ClientError> {
    let name = &new.manifest.name;
    let bytes = new.manifest.to_bytes();
    let digest = Digest::of(&bytes);
    let file = FileName::new(&format!("models/{name}.toml"))?;
    let files = ModelFiles {
        name: name.clone(),
        digest: Model::digest_of(digest, new.weights.blob.digest),
        manifest: store(client, &file, bytes, digest)?,
        weights: new.weights,
    };
    let model = Model {
        name: name.clone(),
        manifest: (file, files.manifest.blob.id),
        weights: (files.weights.blob.name.clone(), files.weights.blob.id),
        digest: files.digest,
        source: new.source,
        labels: new.manifest.labels.len() as u32,
    };
    let trial = NodeRequest::TryModel(Box::new(files.clone()));
    let mut polls = 0;
    while let Reply::Trying = client.request(trial.clone())? {
        polls += 1;
        if polls == SILENT_POLLS {
            terminal::notice(&format!(
                "a node tries {name} first, which can take a minute"
            ));
        }
        std::thread::sleep(POLL_PERIOD);
    }
    let is_new = new.is_new;
    let publish = |model| ChangeRequest::Publish { model, is_new };
    let version = ask!(client.change(publish(model.clone())), Reply::Published)?;
    Ok(PublishedModel {
        model,
        version,
        weights: files.weights,
        manifest: files.manifest,
    })
}

/// `models`: a table of the published networks.
pub fn list(client: &mut Client) -> Result<Answer, ClientError> {
    let models = published(client)?;
    let rows = models.iter().map(|it| {
        let labels = Some(it.model.labels).filter(|labels| *labels > 0);
        vec![
            it.model.name.clone(),
            labels.map_or_else(String::new, |labels| labels.to_string()),
            format!("{:.1}", it.weights.blob.bytes as f64 / 1e6),
            it.model.digest.to_string()[..12].into(),
            it.model.source.clone(),
        ]
    });
    let is_published = |name: &String| models.iter().any(|it| it.model.name == *name);
    let kept = kept::names().into_iter().filter(|name| !is_published(name));
    let kept = kept.map(|name| {
        let source = "you have trained it: its first use publishes it".into();
        vec![name, String::new(), String::new(), String::new(), source]
    });
    let rows = rows.chain(kept);
    let table = tables::table(&["Name", "Labels", "MB", "Digest", "Source"], rows);
    let json = models.iter().map(|it| {
        json!({
            "name": it.model.name, "digest": it.model.digest.to_string(), "bytes": it.weights.blob.bytes,
            "source": it.model.source, "labels": it.model.labels,
        })
    });
    answer(table, json!({ "models": json.collect::<Vec<_>>() }))
}

/// `models remove`.
pub fn remove(client: &mut Client, name: &str) -> Result<Answer, ClientError> {
    let was_kept = kept::forget(name);
    match client.change(ChangeRequest::RemoveModel(name.into())) {
        Err(ClientError::Refused(Refusal::UnknownModel { .. })) if was_kept => {}
        Ok(Reply::Done) => {}
        Ok(_) => return Err(client.unexpected()),
        Err(error) => return Err(error),
    }
    answer(
        format!("{name} is removed. Jobs that have begun go on"),
        json!({ "removed": name }),
    )
}
