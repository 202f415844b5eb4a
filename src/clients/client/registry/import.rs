//! Publishes an imported model under a free name.
//!
//! Importing has turned a user's model into ONNX weights and a [manifest](dlc_model::manifest).
//! Publishing stores both in the cluster.

use std::ffi::OsStr;
use std::path::Path;

use dlc_import::{ImportError, ImportedModel};
use dlc_messages::client::{PublishedModel, Refusal};
use dlc_messages::model::Model;
use dlc_model::manifest::Manifest;
use dlc_model::postprocess::OutputRequest;
use dlc_os::terminal;
use dlc_types::model::{ModelOrigin, OutputKind};
use dlc_types::{Digest, ModelName};

use super::stored::ModelContent;
use super::{IfTaken, publish, published};
use crate::{Client, ClientError};

/// Maximum length of a model name that is derived from a path. It leaves room for a suffix such as
/// `-2`.
const NAME_LENGTH_MAX: usize = 55;

/// Stores a model in the cluster under a free name, or returns the identical model that is already
/// there. A new commit on Hugging Face, or a model whose labels or settings files have changed,
/// replaces its earlier version instead.
///
/// `display_name` appears in messages to this user.
///
/// # Errors
/// The manifest is invalid, or the model fails its warm-up.
pub(super) fn publish_imported(
    client: &mut Client,
    mut model: ImportedModel,
    display_name: &str,
) -> Result<PublishedModel, ClientError> {
    let notice = model.notice.take();
    let published = publish_under_free_name(client, model, display_name)?;
    // Print the notice about the model's settings only on success: it would distract from an error.
    if let Some(notice) = notice {
        terminal::notice(&notice);
    }
    Ok(published)
}

fn publish_under_free_name(
    client: &mut Client,
    model: ImportedModel,
    display_name: &str,
) -> Result<PublishedModel, ClientError> {
    let ImportedModel { weights: file, mut manifest, origin, path, is_chosen, .. } = model;
    let weights = manifest.weights_digest().expect("an imported model has a digest");
    let content = ModelContent::of_onnx(file, weights);
    loop {
        let models = published(client)?;
        // The cluster has one model per branch of a Hugging Face repository, so a new commit
        // replaces the model of the earlier commit.
        let earlier_commit = match origin {
            ModelOrigin::Hub(_) => models.iter().find(|entry| entry.model.origin == origin),
            _ => None,
        };
        let earlier_name = earlier_commit.map(|entry| entry.model.name.clone());
        let mut if_taken = IfTaken::Refuse;
        for name in earlier_name.into_iter().chain(names(&path)) {
            manifest.weights = name.file("onnx");
            manifest.name = name;
            let bytes = manifest.to_bytes();
            Manifest::parse(&bytes, display_name).map_err(|error| ImportError::Onnx {
                model: display_name.into(),
                cause: error.into(),
            })?;
            let Some(existing) = models.iter().find(|entry| entry.model.name == manifest.name)
            else {
                break;
            };
            if existing.model.digest == Model::digest_of(Digest::of(&bytes), weights) {
                let mut existing = existing.clone();
                // The checkpoint may have moved since it was published, and the job must find its
                // text tower at the path that the user has named now.
                if matches!(origin, ModelOrigin::Checkpoint(_)) {
                    existing.model.origin = origin;
                }
                return Ok(existing);
            }
            // The same weights from the same origin have a new manifest, so the files beside them,
            // such as the labels, have changed. Replace the model, unless this job's options chose
            // the settings: those must not change the model for other jobs.
            let has_new_companions = existing.weights.blob.digest == weights
                && existing.model.origin == origin
                && !is_chosen;
            if earlier_commit.is_some() || has_new_companions {
                if_taken = IfTaken::Replace;
                break;
            }
        }
        let name = &manifest.name;
        let published =
            publish(client, &manifest, content.clone(), Vec::new(), origin.clone(), if_taken);
        match &published {
            Ok(_) => terminal::detail(&format!("the cluster knows {display_name} as {name}")),
            // Another client took the name in the meantime.
            Err(ClientError::Refused(Refusal::ModelReplaced(_))) => continue,
            Err(_) => {}
        }
        return published;
    }
}

/// If `existing` has no labels, and a label file has since been added beside its ONNX file, imports
/// and publishes it again. Otherwise returns `existing`.
///
/// # Errors
/// As for [`publish_imported`].
pub(crate) fn refresh_labels(
    client: &mut Client,
    existing: PublishedModel,
) -> Result<PublishedModel, ClientError> {
    let Model { origin, task, labels, .. } = &existing.model;
    let request = OutputRequest { task: Some(*task), ..OutputRequest::default() };
    if *labels == 0
        && (task.is_classifier()
            || matches!(task, OutputKind::Detection | OutputKind::Segmentation))
        && let ModelOrigin::OnnxFile(path) = origin
        // A `path` that is not absolute names a Hugging Face repository, which a server must not
        // download.
        && Path::new(path).is_absolute()
        && dlc_import::is_onnx_path(path)
        && let Ok(Some(model)) = dlc_import::resolve(path, &request)
        && !model.manifest.labels.is_empty()
        && model.manifest.weights_digest() == Some(existing.weights.blob.digest)
    {
        return publish_imported(client, model, path);
    }
    Ok(existing)
}

/// Returns candidate names for the model at `path`, in order of preference: the file stem, the
/// directory name, then the stem with a numeric suffix.
pub(super) fn names(path: &Path) -> impl Iterator<Item = ModelName> {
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
    let numbered = (2_u32..).map(move |number| format!("{stem}-{number}"));
    names.chain(numbered).filter_map(|name| ModelName::for_user_model(&name).ok())
}
