//! Publishes a user's ONNX file on its first use.

use std::ffi::OsStr;
use std::path::Path;

use dlc_model::manifest::Manifest;
use dlc_model::postprocess::OutputRequest;
use dlc_protocol::client::{PublishedModel, Refusal};
use dlc_protocol::job::OutputKind;
use dlc_protocol::model::{Model, ModelOrigin};
use dlc_protocol::types::{Digest, ModelName};
use dlc_util::terminal;

use super::prepare::{PreparedModel, prepare};
use super::preprocessor::Strictness;
use super::stored::ModelContent;
use super::{IfTaken, publish, published};
use crate::error::RegistryError;
use crate::{Client, ClientError};

/// Upper bound of the numeric suffix that makes a model's name unique.
const NAMES_MAX: usize = 1_000;
/// Maximum length of a derived name, which leaves room for the suffix.
const NAME_LENGTH_MAX: usize = 55;

/// Publishes the ONNX file at `path`, or returns the identical model that is already published.
///
/// `display_name` appears in messages to this user; `origin` is recorded in the registry.
/// `request` decides the task if the files leave a choice.
///
/// # Errors
/// The file or its metadata is invalid, or the model fails its warm-up.
pub(crate) fn import(
    client: &mut Client,
    path: &Path,
    display_name: &str,
    origin: &ModelOrigin,
    request: &OutputRequest,
) -> Result<PublishedModel, ClientError> {
    let import_error = |cause| RegistryError::Import { model: display_name.into(), cause };
    let PreparedModel { file, mut manifest, note, is_chosen } =
        prepare(client, path, request, Strictness::Strict).map_err(import_error)?;
    let weights = Digest::of(&file);
    manifest.digest = Some(weights.to_string());
    let models = published(client)?;
    let mut if_taken = IfTaken::Refuse;
    for name in names(path) {
        manifest.weights = name.file("onnx");
        manifest.name = name;
        let bytes = manifest.to_bytes();
        Manifest::parse(&bytes, display_name).map_err(|error| import_error(error.into()))?;
        let Some(existing) = models.iter().find(|entry| entry.model.name == manifest.name) else {
            break;
        };
        if existing.model.digest == Model::digest_of(Digest::of(&bytes), weights) {
            return Ok(existing.clone());
        }
        // Replace the model if only its companion files changed. The options of one job must not
        // change it for the others. Otherwise try the next name.
        if existing.weights.blob.digest == weights && existing.model.origin == *origin && !is_chosen
        {
            if_taken = IfTaken::Replace;
            break;
        }
    }
    let name = &manifest.name;
    let weights = ModelContent::new(file, "onnx");
    let published = publish(client, &manifest, weights, origin.clone(), if_taken);
    match &published {
        Ok(_) => terminal::notice(&format!("{display_name} is published as {name}: {note}")),
        // Another client took the name in the meantime.
        Err(ClientError::Refused(Refusal::ModelReplaced(_))) => {
            return import(client, path, display_name, origin, request);
        }
        Err(_) => {}
    }
    published
}

/// Imports a model without labels again if a label file has since been added beside its file.
///
/// # Errors
/// As for [`import`].
pub(crate) fn refresh_labels(
    client: &mut Client,
    existing: PublishedModel,
) -> Result<PublishedModel, ClientError> {
    let Model { origin, task, labels, .. } = &existing.model;
    let request = OutputRequest { task: Some(*task), ..OutputRequest::default() };
    let has_new_labels = |prepared: PreparedModel| {
        !prepared.manifest.labels.is_empty()
            && Digest::of(&prepared.file) == existing.weights.blob.digest
    };
    if *labels == 0
        && matches!(task, OutputKind::Classification | OutputKind::Detection)
        && let ModelOrigin::OnnxFile(path) = origin
        && prepare(client, Path::new(path), &request, Strictness::Strict).is_ok_and(has_new_labels)
    {
        return import(client, Path::new(path), path, origin, &request);
    }
    Ok(existing)
}

/// Returns candidate names in order of preference: the file stem, the directory name, then the stem
/// with a numeric suffix.
fn names(path: &Path) -> impl Iterator<Item = ModelName> {
    let sanitize = |name: Option<&OsStr>| -> String {
        let allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
        let name = name.unwrap_or_default().to_string_lossy().into_owned();
        let name = name.chars().map(|c| if allowed(c) { c } else { '_' });
        let name = name.skip_while(|c| "-.".contains(*c));
        name.take(NAME_LENGTH_MAX).collect()
    };
    let absolute = std::path::absolute(path).unwrap_or_default();
    // Hugging Face puts `model.onnx` in a directory named `onnx`.
    let directory = absolute.ancestors().skip(1).find(|ancestor| !ancestor.ends_with("onnx"));
    let stem = sanitize(path.file_stem());
    let directory = sanitize(directory.and_then(Path::file_name));
    let names = [stem.clone(), directory].into_iter();
    let numbered = (2..NAMES_MAX).map(move |number| format!("{stem}-{number}"));
    names.chain(numbered).filter_map(|name| ModelName::for_user_model(&name).ok())
}
