//! Publishes a user's ONNX file on its first use.

use std::ffi::OsStr;
use std::path::Path;

use dlc_model::manifest::{Architecture, Manifest};
use dlc_model::onnx;
use dlc_model::onnx::{AdaptOptions, GraphInfo};
use dlc_protocol::client::{PublishedModel, Refusal};
use dlc_protocol::model::{Model, ModelSource};
use dlc_protocol::types::{Digest, ModelName};
use dlc_util::terminal;

use super::directory::ModelDirectory;
use super::exporters::ExportMetadata;
use super::preprocessor::{Preprocessor, Sourced};
use super::stored::ModelContent;
use super::{IMAGENET, IfTaken, local, publish, published};
use crate::error::{ImportError, RegistryError};
use crate::{Client, ClientError};

/// Upper bound of the numeric suffix that makes a model's name unique.
const NAMES_MAX: usize = 1_000;
/// Maximum length of a derived name, which leaves room for the suffix.
const NAME_LENGTH_MAX: usize = 55;

/// A model that has been adapted for the nodes, but not published yet.
struct PreparedModel {
    file: Vec<u8>,
    /// With placeholders for the name and the weights.
    manifest: Manifest,
    /// Tells the user which preprocessing and labels were assumed.
    note: String,
}

/// Publishes the ONNX file at `path`, or returns the identical model that is already published.
///
/// `display_name` appears in messages to this user; `source` is recorded in the registry.
///
/// # Errors
/// The file or its metadata is invalid, or the model fails its warm-up.
pub(crate) fn import(
    client: &mut Client,
    path: &Path,
    display_name: &str,
    source: &ModelSource,
) -> Result<PublishedModel, ClientError> {
    let import_error = |cause| RegistryError::Import { model: display_name.into(), cause };
    let PreparedModel { file, mut manifest, note } = prepare(client, path).map_err(import_error)?;
    let weights = Digest::of(&file);
    manifest.digest = Some(weights.to_string());
    let models = published(client)?;
    let mut if_taken = IfTaken::Refuse;
    for name in names(path) {
        manifest.weights = name.file("onnx");
        manifest.name = name;
        let bytes = manifest.to_bytes();
        Manifest::parse(&bytes, display_name).map_err(|error| import_error(error.into()))?;
        let Some(existing) = models.iter().find(|it| it.model.name == manifest.name) else {
            break;
        };
        if existing.model.digest == Model::digest_of(Digest::of(&bytes), weights) {
            return Ok(existing.clone());
        }
        // Replace the model if only its companion files changed. Otherwise try the next name.
        if existing.weights.blob.digest == weights && existing.model.source == *source {
            if_taken = IfTaken::Replace;
            break;
        }
    }
    let name = &manifest.name;
    let weights = ModelContent::new(file, "onnx");
    let published = publish(client, &manifest, weights, source.clone(), if_taken);
    match &published {
        Ok(_) => terminal::notice(&format!("{display_name} is published as {name}: {note}")),
        // Another client took the name in the meantime.
        Err(ClientError::Refused(Refusal::ModelReplaced(_))) => {
            return import(client, path, display_name, source);
        }
        Err(_) => {}
    }
    published
}

/// Imports a model without labels again if a label file has since been added beside its source.
///
/// # Errors
/// As for [`import`].
pub(crate) fn refresh_labels(
    client: &mut Client,
    existing: PublishedModel,
) -> Result<PublishedModel, ClientError> {
    let Model { source, labels, .. } = &existing.model;
    let has_new_labels = |it: PreparedModel| {
        !it.manifest.labels.is_empty() && Digest::of(&it.file) == existing.weights.blob.digest
    };
    if *labels == 0
        && let ModelSource::OnnxFile(path) = source
        && prepare(client, Path::new(path)).is_ok_and(has_new_labels)
    {
        return import(client, Path::new(path), path, source);
    }
    Ok(existing)
}

fn prepare(client: &mut Client, path: &Path) -> Result<PreparedModel, ImportError> {
    let directory = ModelDirectory::locate(path)?;
    let file = directory.read_model()?;
    let description = onnx::describe(&file)?;
    let metadata = ExportMetadata::collect(&description, &directory)?;
    let preprocessor = Preprocessor(&metadata.preprocessing);
    let input = preprocessor.input(&description.input_shape)?;
    let [mut mean, mut std] = preprocessor.normalization(input.channels);
    let OutputMeaning { labels, is_embedding, note } =
        interpret_output(client, &description, &metadata);
    let options = AdaptOptions {
        is_bgr: preprocessor.is_bgr() && input.channels == 3,
        is_multi_label: metadata.is_multi_label && !is_embedding,
    };
    if options.is_bgr {
        // The settings are in the model's channel order, but the manifest is in RGB order.
        mean.reverse();
        std.reverse();
    }
    let note = format!("{}, {note}", preprocessor.describe(&input));
    let name = ModelName::new("model").expect("a valid name");
    let manifest = Manifest {
        weights: name.file("onnx"),
        name,
        architecture: Architecture::Onnx,
        digest: None,
        input,
        mean,
        std,
        labels,
        outputs_embedding: is_embedding,
        backbone: None,
        head: None,
        support: None,
        zero_shot: None,
        groups: Default::default(),
    };
    let file = onnx::adapt(&file, &description, options)?.unwrap_or(file);
    Ok(PreparedModel { file, manifest, note })
}

/// What the output of a model is taken to mean.
struct OutputMeaning {
    labels: Vec<String>,
    is_embedding: bool,
    /// Tells the user.
    note: String,
}

fn interpret_output(
    client: &mut Client,
    description: &GraphInfo,
    metadata: &ExportMetadata,
) -> OutputMeaning {
    let name = description.output_name();
    let embedding = description.embedding_name();
    // A backbone often keeps the labels of the classifier that it was cut from.
    let label_count = metadata.labels.as_ref().map(|it| it.value.len() as u64);
    let has_label_per_output = label_count.is_some() && label_count == description.output_count;
    if description.resembles_embedding_model() && !has_label_per_output {
        let note = format!("its output {name:?} as an embedding, without labels");
        return OutputMeaning { labels: Vec::new(), is_embedding: true, note };
    }
    let imagenet = || Some(local::read_manifest(client, &IMAGENET.parse().ok()?).ok()?.labels);
    let (labels, label_source) = match &metadata.labels {
        Some(Sourced { value, source }) => (value.clone(), format!("the labels in {source}")),
        None => match (description.output_count == Some(1000)).then(imagenet).flatten() {
            Some(labels) => (labels, "the labels of ImageNet".into()),
            None => (
                Vec::new(),
                "output indexes as labels: add a labels.txt beside it, with one label per line"
                    .into(),
            ),
        },
    };
    let activation = if description.outputs_probabilities {
        "as probabilities"
    } else if metadata.is_multi_label || description.output_count == Some(1) {
        "after a sigmoid"
    } else {
        "after a softmax"
    };
    let embedding = if embedding == name { "the same".into() } else { format!("{embedding:?}") };
    let note =
        format!("its output {name:?} {activation}, {embedding} as its embedding, {label_source}");
    OutputMeaning { labels, is_embedding: false, note }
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
    let directory = absolute.ancestors().skip(1).find(|it| !it.ends_with("onnx"));
    let stem = sanitize(path.file_stem());
    let directory = sanitize(directory.and_then(Path::file_name));
    let names = [stem.clone(), directory].into_iter();
    let numbered = (2..NAMES_MAX).map(move |number| format!("{stem}-{number}"));
    names.chain(numbered).filter_map(|name| ModelName::for_user_model(&name).ok())
}
