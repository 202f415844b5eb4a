//! The client side of the model registry: resolves model names, and publishes models on first use.
//!
//! | module | purpose |
//! |---|---|
//! | [`import`] | publishes what [`dlc_import`] has made of a user's model |
//! | `composite` | joins the models of one job |
//! | `commits` | reuses a published commit of a repository on Hugging Face |
//! | `identify` | finds the identity by which tables know a model |
//! | [`saved_linear_probes`] | saves the linear probes that this user has trained |
//! | [`local`] | publishes models from a node's model directory |
//! | `preload` | has all nodes load published models |
//! | [`linear_probes`] | publishes linear probes |
//! | `stored` | stores a model's files in SDFS |
//!
//! A model consists of weights and a manifest. Publishing stores them in SDFS, warms the model up
//! if the cluster is a lasting one, and records its name in the Raft log.

mod commits;
mod composite;
mod identify;
pub(crate) mod import;
pub mod linear_probes;
pub(crate) mod local;
mod preload;
pub mod saved_linear_probes;
mod stored;
mod table_models;
pub mod training;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use dlc_endpoint::Prompt;
use dlc_import::Snapshot;
pub use dlc_import::is_onnx_path;
use dlc_messages::client::{NodeRequest, PublishedModel, ReadRequest, Refusal, Reply};
use dlc_messages::model::{Model, ModelFiles};
use dlc_messages::scheduler::JobCommand;
use dlc_model::manifest::{Manifest, ManifestError, Role};
use dlc_model::postprocess::extras::ColumnError;
use dlc_model::postprocess::{OutputRequest, RequestError};
use dlc_model::weights::WeightsFile;
use dlc_os::terminal;
use dlc_types::model::{FileRef, HubCommit, ModelOrigin, OutputKind};
use dlc_types::{LocatedBlob, ModelName};

pub use self::composite::JobModels;
pub use self::identify::{describe_first, identify};
pub use self::local::LocalModelError;
pub use self::preload::{NotLoaded, preload};
use self::stored::{ModelContent, during_publication};
pub use self::table_models::{TableModel, is_linear_probe};
use crate::error::{ErrorKind, OperationError};
use crate::{Client, ClientError, ask, transfer};

/// Interval between polls while a node warms up a model.
const POLL_PERIOD: Duration = Duration::from_millis(10);
/// Number of polls after which the user is told that a model is still loading. They take at least
/// 30 s.
const SILENT_POLLS: usize = 3_000;
/// The name of the ResNet-50 model with the 1,000 labels of ImageNet.
pub const IMAGENET: &str = "imagenet";

/// Lists the models that are stored in the cluster, ready for jobs.
///
/// # Errors
/// The request fails.
pub fn published(client: &mut Client) -> Result<Vec<PublishedModel>, ClientError> {
    ask!(client.request(ReadRequest::Models), Reply::Models)
}

/// Resolves a `--model` argument, and publishes the model to the cluster if this is its first use.
///
/// `name` is anything that [`dlc_import::resolve()`] accepts, or the name of a published model, of
/// a linear probe that this user has trained, or of a model in the node's model directory.
///
/// # Errors
/// [`Refusal::UnknownModel`], with the available names, if nothing matches, and
/// [`RegistryError::AmbiguousName`] if two models do. Downloading, importing and publishing can
/// fail too.
pub fn find(client: &mut Client, name: &str) -> Result<PublishedModel, ClientError> {
    find_for(client, name, &OutputRequest::default())
}

/// Resolves a model and stores it in the cluster, like [`find`]. If the model is imported and its
/// files do not determine its task, `request` chooses the task.
///
/// # Errors
/// As for [`find`].
pub fn find_for(
    client: &mut Client,
    name: &str,
    request: &OutputRequest,
) -> Result<PublishedModel, ClientError> {
    find_pinned(client, name, request, None)
}

/// Resolves a model like [`find_for`], but pins it to the Hugging Face commit that a table has
/// `recorded`, if `name` is that repository without a revision. A notice says if the hub has a
/// newer commit.
///
/// # Errors
/// As for [`find`].
pub fn find_pinned(
    client: &mut Client,
    name: &str,
    request: &OutputRequest,
    recorded: Option<&HubCommit>,
) -> Result<PublishedModel, ClientError> {
    if let Some(repository) = dlc_import::hub_repository(name) {
        // `OWNER/NAME@main` asks for the newest commit. The main branch's web address does not.
        let has_revision = name.contains('@') || repository.to_string().contains('@');
        let recorded =
            recorded.filter(|recorded| !has_revision && recorded.repository == repository.id());
        return match recorded.and_then(|recorded| Snapshot::recorded(repository, &recorded.commit))
        {
            Some(snapshot) => commits::find_snapshot(client, &snapshot, request),
            None => commits::find_newest(client, repository, request),
        };
    }
    let path = Path::new(name);
    let mut request = request.clone();
    if !is_onnx_path(name)
        && let Ok(model_name) = ModelName::resolve(name)
    {
        if dlc_import::has_model(path) {
            // The name is also a local model's directory. Import it again in case it has changed,
            // with the task and the output of the earlier import.
            if let Some(earlier) = published_from(client, &model_name, path)? {
                request = choice_of(&read_manifest(client, &earlier)?);
            }
        } else if let Some(model) = find_named(client, &model_name)? {
            return Ok(model);
        }
    }
    if let Some(model) = dlc_import::resolve(name, &request)? {
        return import::publish_imported(client, model, name);
    }
    Err(Refusal::UnknownModel { model: name.into(), known: available(client)? }.into())
}

/// Resolves a model by its name alone, and publishes it to the cluster if necessary. Unlike
/// [`find`], never treats `name` as a path or a repository, so a server can call it with untrusted
/// input.
///
/// # Errors
/// [`Refusal::UnknownModel`] if no model has that name. Publishing can fail too.
pub fn find_by_name(client: &mut Client, name: &ModelName) -> Result<PublishedModel, ClientError> {
    match find_named(client, name)? {
        Some(model) => Ok(model),
        None => {
            let known = available(client)?;
            Err(Refusal::UnknownModel { model: name.to_string(), known }.into())
        }
    }
}

/// Returns the request that makes a new import choose the same task and output tensor as
/// `manifest`.
fn choice_of(manifest: &Manifest) -> OutputRequest {
    let output = match manifest.task {
        OutputKind::Classification | OutputKind::MultiLabel => manifest.output(Role::Scores),
        OutputKind::Embedding => manifest.output(Role::Embedding),
        OutputKind::Segmentation | OutputKind::Matting | OutputKind::Depth => {
            manifest.output(Role::Map)
        }
        OutputKind::Detection | OutputKind::Raw | OutputKind::Answer => None,
    };
    let outputs = Vec::from_iter(output.map(|output| output.name.clone()));
    OutputRequest { task: Some(manifest.task), output: outputs, ..OutputRequest::default() }
}

/// Returns the published model `name`, if any. Fails if that name stands for a model that has not
/// come from `directory`.
fn published_from(
    client: &mut Client,
    name: &ModelName,
    directory: &Path,
) -> Result<Option<PublishedModel>, ClientError> {
    let entry = published(client)?.into_iter().find(|entry| entry.model.name == *name);
    let origin = match &entry {
        Some(entry) => entry.model.origin.clone(),
        None if !available(client)?.contains(name) => return Ok(None),
        None if saved_linear_probes::names().contains(name) => {
            ModelOrigin::LinearProbe { trained_on: None }
        }
        None => ModelOrigin::ModelDirectory,
    };
    let is_same = |local: &Path, published: &str| {
        local
            .canonicalize()
            .is_ok_and(|local| Path::new(published).canonicalize().ok() == Some(local))
    };
    let is_from_directory = match &origin {
        ModelOrigin::Checkpoint(path) => is_same(directory, path),
        ModelOrigin::OnnxFile(path) => {
            dlc_import::ONNX_FILES.iter().any(|file| is_same(&directory.join(file), path))
        }
        _ => false,
    };
    if !is_from_directory {
        return Err(RegistryError::AmbiguousName { directory: directory.into(), origin }.into());
    }
    Ok(entry)
}

/// Returns the cluster's model `name`, and publishes it from a local copy if necessary. Returns
/// `None` if there is no such model, or if a user has removed it.
fn find_named(
    client: &mut Client,
    name: &ModelName,
) -> Result<Option<PublishedModel>, ClientError> {
    if let Some(model) = published(client)?.into_iter().find(|entry| entry.model.name == *name) {
        saved_linear_probes::check_current(client, &model)?;
        return import::refresh_labels(client, model).map(Some);
    }
    // A local copy must not bring back a model that a user has removed.
    if removed(client)?.contains(name) {
        return Ok(None);
    }
    publish_named(client, name)
}

/// Publishes to the cluster the linear probe `name` that this user has saved, or else the model in
/// the node's model directory. It replaces a published model of that name. Returns `None` if there
/// is neither.
///
/// # Errors
/// The model is incomplete, fails its warm-up, or cannot be stored.
pub fn publish_named(
    client: &mut Client,
    name: &ModelName,
) -> Result<Option<PublishedModel>, ClientError> {
    match saved_linear_probes::publish(client, name)? {
        Some(probe) => Ok(Some(probe)),
        None => local::publish(client, name),
    }
}

/// Fails if `name` can only be the name of a model, and no model has that name.
///
/// # Errors
/// [`Refusal::UnknownModel`], or the request fails.
pub fn check_known(client: &mut Client, name: &str) -> Result<(), ClientError> {
    let is_elsewhere = dlc_import::hub_repository(name).is_some() || Path::new(name).exists();
    let Some(resolved) = ModelName::resolve(name).ok().filter(|_| !is_elsewhere) else {
        return Ok(());
    };
    match available(client)? {
        known if known.contains(&resolved) => Ok(()),
        known => Err(Refusal::UnknownModel { model: name.into(), known }.into()),
    }
}

/// The names that [`find`] accepts, sorted.
fn available(client: &mut Client) -> Result<Vec<ModelName>, ClientError> {
    let removed = removed(client)?;
    let unpublished = saved_linear_probes::names().into_iter().chain(local::names(client));
    let unpublished = unpublished.filter(|name| !removed.contains(name));
    let mut names: BTreeSet<ModelName> = unpublished.collect();
    names.extend(published(client)?.into_iter().map(|entry| entry.model.name));
    Ok(names.into_iter().collect())
}

/// Removes a model from the cluster, and deletes this user's saved copy if it is a linear probe.
/// Returns whether there was such a copy.
///
/// # Errors
/// There is no such model, the copy cannot be deleted, or the request fails.
pub fn remove(client: &mut Client, name: &ModelName) -> Result<bool, ClientError> {
    let was_published = match client.change(JobCommand::RemoveModel(name.clone())) {
        Ok(_) => true,
        Err(ClientError::Refused(Refusal::UnknownModel { .. })) => false,
        Err(error) => return Err(error),
    };
    let was_saved = saved_linear_probes::delete(name)?;
    if !was_published && !was_saved {
        return Err(RegistryError::NothingToRemove(name.clone()).into());
    }
    Ok(was_saved)
}

/// Returns the names that `models remove` has removed from the cluster. A leftover local copy must
/// not bring such a model back. Built-in models are exempt: they are always published again on
/// demand.
///
/// # Errors
/// The request fails.
pub fn removed(client: &mut Client) -> Result<BTreeSet<ModelName>, ClientError> {
    let names = ask!(client.request(ReadRequest::RemovedModels), Reply::RemovedModels)?;
    Ok(names.into_iter().filter(|name| !name.is_builtin()).collect())
}

/// Downloads and parses the TOML manifest that describes a model in the cluster.
///
/// # Errors
/// The manifest has no readable replica, or is invalid.
pub fn read_manifest(client: &mut Client, model: &PublishedModel) -> Result<Manifest, ClientError> {
    let name = model.manifest.blob.name.as_str();
    let manifest = Manifest::parse(&transfer::read(client, &model.manifest)?, name);
    Ok(manifest.map_err(RegistryError::Manifest)?)
}

/// The files of a model, on this machine.
pub struct ModelCopy {
    /// The model's preprocessing, outputs and labels.
    pub manifest: Manifest,
    /// The weights file, followed by those of a composite model's further models.
    pub weights: Vec<WeightsFile>,
    /// Where the model comes from.
    pub origin: ModelOrigin,
}

impl ModelCopy {
    /// Imports a model without a node. Returns `None` if [`dlc_import::resolve()`] does not
    /// recognize `name`.
    ///
    /// # Errors
    /// The model cannot be downloaded, read or exported.
    pub fn import(name: &str, request: &OutputRequest) -> Result<Option<ModelCopy>, ClientError> {
        let Some(model) = dlc_import::resolve(name, request)? else { return Ok(None) };
        if let Some(notice) = &model.notice {
            terminal::notice(notice);
        }
        let name = import::names(&model.path).next().expect("numbered names never end");
        let manifest = Manifest { name, ..model.manifest };
        Ok(Some(ModelCopy { manifest, weights: vec![model.weights], origin: model.origin }))
    }

    /// Downloads the model that [`find_for`] finds.
    ///
    /// # Errors
    /// As for [`find`], or one of its files has no readable replica.
    pub fn download(
        client: &mut Client,
        name: &str,
        request: &OutputRequest,
    ) -> Result<ModelCopy, ClientError> {
        let published = find_for(client, name, request)?;
        ModelCopy::of_published(client, published)
    }

    /// Downloads a model of the cluster.
    ///
    /// # Errors
    /// One of its files has no readable replica.
    pub fn of_published(
        client: &mut Client,
        published: PublishedModel,
    ) -> Result<ModelCopy, ClientError> {
        let manifest = read_manifest(client, &published)?;
        let mut weights = Vec::new();
        for file in published.files().all_weights() {
            weights.push(transfer::read_weights(client, file)?);
        }
        Ok(ModelCopy { manifest, weights, origin: published.model.origin })
    }
}

/// Stores `bytes` in SDFS, and calls `submit` with a reference to the file. The cluster keeps the
/// file for as long as an unfinished job refers to it.
///
/// # Errors
/// The file cannot be stored, or `submit` fails.
pub(crate) fn with_stored_file<T>(
    client: &mut Client,
    bytes: Vec<u8>,
    extension: &str,
    submit: impl FnOnce(&mut Client, FileRef) -> Result<T, ClientError>,
) -> Result<T, ClientError> {
    let content = ModelContent::new(bytes, extension);
    during_publication(client, vec![content.name().clone()], |client| {
        let file = content.store(client)?;
        submit(client, (&file.blob).into())
    })
}

/// Publishes the model of a single job that calls an endpoint with `prompt`.
///
/// The name has a random suffix, so no other job has this model. What the nodes find out about the
/// job's server, such as an empty quota, thus never applies to a later job.
pub(crate) fn publish_prompt(
    client: &mut Client,
    prompt: &Prompt,
) -> Result<PublishedModel, ClientError> {
    let is_allowed = |letter: &char| letter.is_ascii_alphanumeric() || "._-".contains(*letter);
    let letters = prompt.model.rsplit('/').next().unwrap_or_default().chars().filter(is_allowed);
    let stem = String::from_iter(letters.skip_while(|letter| !letter.is_ascii_alphanumeric()));
    let suffix = getrandom::u32().expect("the kernel provides random bytes");
    let name = ModelName::new(format!("{stem:.54}-{suffix:08x}").trim_start_matches('-'))?;
    let manifest = prompt.manifest(name);
    let weights = ModelContent::new(prompt.to_bytes(), manifest.architecture.extension());
    let origin = ModelOrigin::Endpoint(prompt.model.clone());
    publish(client, &manifest, weights, Vec::new(), origin, IfTaken::Refuse)
}

/// What to do if a new model's name already belongs to another model in the cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
enum IfTaken {
    Replace,
    Refuse,
}

/// Stores a model's files, and makes it available to jobs. `further_weights` is as in [`Model`].
///
/// In a lasting cluster, the model must first pass its warm-up on this client's node. A temporary
/// node has no other users to protect, and its job may never need the model. An endpoint has no
/// warm-up, and only some nodes may have its server.
fn publish(
    client: &mut Client,
    manifest: &Manifest,
    weights: ModelContent,
    further_weights: Vec<LocatedBlob>,
    origin: ModelOrigin,
    if_taken: IfTaken,
) -> Result<PublishedModel, ClientError> {
    let manifest_file = ModelContent::new(manifest.to_bytes(), "toml");
    // The further weights need no protection, because their own models keep them.
    let names = vec![manifest_file.name().clone(), weights.name().clone()];
    during_publication(client, names, |client| {
        let weights = weights.store(client)?;
        let manifest_file = manifest_file.store(client)?;
        let model = Model {
            name: manifest.name.clone(),
            manifest: (&manifest_file.blob).into(),
            weights: (&weights.blob).into(),
            digest: Model::digest_of(manifest_file.blob.digest, weights.blob.digest),
            origin,
            task: manifest.task,
            labels: manifest.labels.len() as u32,
            further_weights: further_weights.iter().map(|file| (&file.blob).into()).collect(),
        };
        let mut published =
            PublishedModel { model, version: 0, manifest: manifest_file, weights, further_weights };
        if !client.has_own_node && manifest.task != OutputKind::Answer {
            warm_up(client, &published.files())?;
        }
        let is_new = if_taken == IfTaken::Refuse;
        let publish = JobCommand::Publish { model: published.model.clone(), is_new };
        published.version = ask!(client.change(publish), Reply::Published)?;
        Ok(published)
    })
}

/// Waits until this client's node has loaded the model and run it once.
///
/// # Errors
/// The node cannot load the model, or the request fails.
pub fn warm_up(client: &mut Client, files: &ModelFiles) -> Result<(), ClientError> {
    let request = NodeRequest::TryModel(Box::new(files.clone()));
    let mut polls = 0;
    while let Reply::Pending = client.request(request.clone())? {
        polls += 1;
        if polls == SILENT_POLLS {
            let name = &files.key.name;
            terminal::notice(&format!("still loading {name}"));
        }
        std::thread::sleep(POLL_PERIOD);
    }
    Ok(())
}

/// Why a model cannot be found, used as requested, or removed.
#[derive(Debug, thiserror::Error)]
pub enum RegistryError {
    /// The name refers both to a local directory and to a different model in the cluster.
    #[error(
        "the name {directory} is ambiguous, because it is a local directory and also a model of \
         the cluster (source: {origin}): write ./{directory} for the directory, or run the command \
         elsewhere for the cluster's model"
    )]
    AmbiguousName {
        /// The name, as the user gave it.
        directory: PathBuf,
        /// Where the cluster's model comes from.
        origin: ModelOrigin,
    },
    /// A model cannot give the requested rows.
    #[error("model {model} {cause}")]
    Request {
        /// The model.
        model: ModelName,
        /// Why the model cannot satisfy the request.
        cause: RequestError,
    },
    /// A model of `--also` would need options, which belong to the first model.
    #[error(
        "{cause}. But options apply only to the first model, and not to --also {column}=…, so \
         make this model the first, or set its task and its outputs in a manifest: `dlc models \
         show NAME.onnx > NAME.toml` writes one"
    )]
    ExtraModel {
        /// The name of the model's column.
        column: String,
        /// The refusal, which advises an option.
        cause: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The table cannot have the columns of `--also` or `--metadata`.
    #[error(transparent)]
    Column(ColumnError),
    /// The model with this name has no text encoder.
    #[error(
        "model {0} does not support zero-shot labels: use it without --labels, or use a CLIP or \
         SigLIP model such as google/siglip-base-patch16-224"
    )]
    NoZeroShot(ModelName),
    /// The first model of a job with `--also` has this name, and no text encoder.
    #[error(
        "--labels goes to the first model, and {0} does not support zero-shot labels: name a CLIP \
         or SigLIP model first, and give {0} to --also"
    )]
    LabelsOfExtra(ModelName),
    /// The model to remove is neither in the cluster nor saved locally.
    #[error("there is no model {0} to remove: `models` lists them")]
    NothingToRemove(ModelName),
    /// The manifest of a published, saved or built-in model is invalid.
    #[error(transparent)]
    Manifest(#[from] ManifestError),
}

impl OperationError for RegistryError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::AmbiguousName { .. }
            | Self::Request { .. }
            | Self::ExtraModel { .. }
            | Self::Column(..)
            | Self::LabelsOfExtra(..)
            | Self::NoZeroShot(..) => ErrorKind::InvalidInput,
            Self::NothingToRemove(..) => ErrorKind::NotFound,
            Self::Manifest(..) => ErrorKind::Internal,
        }
    }
}
