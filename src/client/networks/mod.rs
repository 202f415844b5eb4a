//! The networks that are published in the cluster: finds and publishes them.
//!
//! | file | what it does |
//! |---|---|
//! | [`import`] | publishes a user's ONNX file |
//! | [`hub`] | downloads one from Hugging Face |
//! | [`folder`] | reads it, and the files beside it, within limits |
//! | [`exporters`] | knows what each exporter says about its networks, and where |
//! | [`preprocessor`] | turns that into the steps that prepare an image |
//! | [`local_manifests`] | keeps the networks that this user has trained |
//! | [`local`] | publishes the networks in the model directory of a node |
//! | [`taught`] | publishes a network that somebody has taught |

mod exporters;
mod folder;
mod hub;
pub mod import;
pub mod local;
pub mod local_manifests;
mod preprocessor;
pub mod taught;

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use self::hub::Repository;
use super::transfer::{self, Content};
use super::{Client, ClientError, ask};
use crate::models::manifest::{self, Manifest};
use crate::terminal;
use crate::types::{Digest, FileName};
use crate::wire::client::{NodeRequest, PublishedModel, ReadRequest, Refusal, Reply};
use crate::wire::schedule::{JobCommand, Model, ModelFiles};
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
        let whole = std::path::absolute(path).map_err(|error| ClientError::local(path, error))?;
        return import::import(client, path, name, &whole.to_string_lossy());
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
        return import::add_labels(client, models.swap_remove(place));
    }
    if let Some(repository) = repository {
        let (_folder, path) = repository.download()?;
        let source = repository.to_string();
        return import::import(client, &path, &source, &source);
    }
    if was_removed(client, name) {
        let known = models.into_iter().map(|it| it.model.name).collect();
        return Err(Refusal::UnknownModel { model: name.into(), known }.into());
    }
    if let Some(kept) = local_manifests::publish(client, name)? {
        return Ok(kept);
    }
    if let Some(published) = local::publish_local(client, Some(name))?.0.pop() {
        return Ok(published);
    }
    if path.exists() {
        let why =
            "is no ONNX file: export the network with `torch.onnx.export` to a file NAME.onnx";
        return Err(ClientError::local(path, why));
    }
    let known = models.into_iter().map(|it| it.model.name);
    let known: BTreeSet<String> = known.chain(local_manifests::names()).collect();
    let (model, known) = (name.into(), known.into_iter().collect());
    Err(Refusal::UnknownModel { model, known }.into())
}

/// Removes a network. An empty version of its manifest stays, so that no node and no user publishes an old copy by using its name.
pub fn remove(client: &mut Client, name: &str) -> Result<(), ClientError> {
    if published(client)?.iter().any(|it| it.model.name == name) {
        let file = FileName::new(&format!("models/{name}.toml"))?;
        transfer::put_one(client, Content::Bytes(Default::default(), Digest::of(&[])), &file)?;
    }
    let was_kept = local_manifests::forget(name);
    match client.change(JobCommand::Remove(name.into())) {
        Err(ClientError::Refused(Refusal::UnknownModel { .. })) if was_kept => Ok(()),
        result => result.map(drop),
    }
}

/// Those that come with the program return when somebody needs them.
pub fn was_removed(client: &mut Client, name: &str) -> bool {
    let file = FileName::new(&format!("models/{name}.toml")).ok();
    let newest = file.and_then(|file| transfer::locate(client, &file, 1).ok()?.pop());
    !manifest::OWN.contains(&name) && newest.is_some_and(|(_, file)| file.blob.bytes == 0)
}

pub fn read_manifest(
    client: &mut Client,
    network: &PublishedModel,
) -> Result<Manifest, ClientError> {
    let name = network.manifest.blob.name.as_str();
    let manifest = Manifest::parse(&transfer::read(client, &network.manifest)?, name);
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

/// Stores `bytes` as the file `models/NAME`, unless that has a recent version with the same content.
fn store(client: &mut Client, name: &str, bytes: Vec<u8>) -> Result<Located, ClientError> {
    let name = &FileName::new(&format!("models/{name}"))?;
    let digest = Digest::of(&bytes);
    let versions = transfer::locate(client, name, VERSIONS).unwrap_or_default();
    let mut files = versions.into_iter().map(|(_, file)| file);
    if let Some(found) = files.find(|file| file.blob.digest == digest) {
        return Ok(found);
    }
    let content = Content::Bytes(bytes.into(), digest);
    transfer::put_one(client, content, name).map(|(_, file)| file)
}

/// Has this client's node try a network whose `weights` are in SDFS, and publishes it if it works. `source` tells people where it
/// comes from. A network that `is_new` may not replace another one.
pub fn publish(
    client: &mut Client,
    manifest: &Manifest,
    weights: Located,
    source: String,
    is_new: bool,
) -> Result<PublishedModel, ClientError> {
    let name = &manifest.name;
    let stored = store(client, &format!("{name}.toml"), manifest.to_bytes())?;
    let files = ModelFiles {
        name: name.clone(),
        digest: Model::digest_of(stored.blob.digest, weights.blob.digest),
        manifest: stored,
        weights,
    };
    let model = Model {
        name: name.clone(),
        manifest: (files.manifest.blob.name.clone(), files.manifest.blob.id),
        weights: (files.weights.blob.name.clone(), files.weights.blob.id),
        digest: files.digest,
        source,
        labels: manifest.labels.len() as u32,
    };
    let trial = NodeRequest::TryModel(Box::new(files.clone()));
    let mut polls = 0;
    while let Reply::Pending = client.request(trial.clone())? {
        polls += 1;
        if polls == SILENT_POLLS {
            terminal::notice(&format!("a node tries {name} first, which can take a minute"));
        }
        std::thread::sleep(POLL_PERIOD);
    }
    let publish = |model| JobCommand::Publish { model, is_new };
    let version = ask!(client.change(publish(model.clone())), Reply::Published)?;
    Ok(PublishedModel { model, version, weights: files.weights, manifest: files.manifest })
}
