//! Publishes a user's ONNX file on its first use.

use std::ffi::OsStr;
use std::path::Path;

use dlc_model::manifest::{Architecture, Manifest};
use dlc_model::onnx;
use dlc_model::onnx::Wishes;
use dlc_protocol::client::{PublishedModel, Refusal};
use dlc_protocol::scheduler::Model;
use dlc_protocol::types::{Digest, ModelName};
use dlc_util::terminal;

use super::directory::Folder;
use super::exporters::Said;
use super::preprocessor::Preprocessor;
use super::stored::StoredFiles;
use super::{IMAGENET, IfTaken, is_file, local, publish, published};
use crate::{Client, ClientError};

/// Upper bound of the numeric suffix that makes a model's name unique.
const NAMES_MAX: usize = 1_000;
/// Maximum length of a derived name, which leaves room for the suffix.
const NAME_LENGTH: usize = 55;

/// A model that has been adapted for the nodes, but not published yet.
struct Network {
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
/// The file or its metadata is invalid, or the model fails its warm-up. Files that this call
/// created in SDFS are deleted again.
pub fn import(
    client: &mut Client,
    path: &Path,
    shown: &str,
    source: &str,
) -> Result<PublishedModel, ClientError> {
    let local = |why: String| ClientError::local(shown, why);
    let Network { file, mut manifest, note } = read(client, path).map_err(local)?;
    let weights = Digest::of(&file);
    manifest.digest = Some(weights.to_string());
    let models = published(client)?;
    let mut if_taken = IfTaken::Refuse;
    for name in names(path) {
        manifest.weights = name.file("onnx");
        manifest.name = name;
        let bytes = manifest.to_bytes();
        Manifest::parse(&bytes, shown).map_err(|error| ClientError::Other(error.to_string()))?;
        let Some(known) = models.iter().find(|it| it.model.name == manifest.name.as_str()) else {
            break;
        };
        if known.model.digest == Model::digest_of(Digest::of(&bytes), weights) {
            return Ok(known.clone());
        }
        // Replace the model if only its companion files changed. Otherwise try the next name.
        if known.weights.blob.digest == weights && known.model.source == source {
            if_taken = IfTaken::Replace;
            break;
        }
    }
    let name = &manifest.name;
    let mut stored = StoredFiles::default();
    let weights = stored.store(client, file, "onnx")?;
    let published = publish(client, &mut stored, &manifest, weights, source.into(), if_taken);
    match &published {
        Ok(_) => terminal::notice(&format!("{shown} is published as {name}: {note}")),
        // Another client took the name in the meantime.
        Err(ClientError::Refused(Refusal::ModelReplaced(_))) => {
            return import(client, path, shown, source);
        }
        // Report the original error rather than a cleanup failure.
        Err(_) => drop(stored.discard(client)),
    }
    published
}

/// Imports a model without labels again if a label file has since been added beside its source.
pub fn add_labels(
    client: &mut Client,
    known: PublishedModel,
) -> Result<PublishedModel, ClientError> {
    let Model { source, labels, .. } = &known.model;
    let is_better = |it: Network| {
        !it.manifest.labels.is_empty() && Digest::of(&it.file) == known.weights.blob.digest
    };
    if *labels == 0 && is_file(source) && read(client, Path::new(source)).is_ok_and(is_better) {
        return import(client, Path::new(source), source, source);
    }
    Ok(known)
}

fn read(client: &mut Client, path: &Path) -> Result<Network, String> {
    let folder = Folder::of(path)?;
    let file = folder.read_network()?;
    let description = onnx::describe(&file)?;
    let said = Said::collect(&description, &folder)?;
    let preprocessor = Preprocessor(&said.images);
    let input = preprocessor.input(&description.input)?;
    let [mut mean, mut std] = preprocessor.normalisation(input.channels);
    let wishes = Wishes {
        is_blue_first: preprocessor.is_blue_first() && input.channels == 3,
        has_several_labels: said.has_several_labels,
    };
    if wishes.is_blue_first {
        // The settings are in the model's channel order, but the manifest is in RGB order.
        mean.reverse();
        std.reverse();
    }
    let imagenet = || Some(local::read_manifest(client, &IMAGENET.parse().ok()?).ok()?.labels);
    let (labels, labelled) = match said.labels {
        Some((labels, place)) => (labels, format!("the labels in {place}")),
        None => match (description.outputs == Some(1000)).then(imagenet).flatten() {
            Some(labels) => (labels, "the labels of ImageNet".into()),
            None => (
                Vec::new(),
                "output indexes as labels: add a labels.txt beside it, with one label per line"
                    .into(),
            ),
        },
    };
    let output = match (
        description.gives_probabilities,
        said.has_several_labels || description.outputs == Some(1),
    ) {
        (true, _) => "as probabilities",
        (false, true) => "after a sigmoid",
        (false, false) => "after a softmax",
    };
    let note = format!("{}, its first output {output}, {labelled}", preprocessor.note(&input));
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
        backbone: None,
        layer: None,
    };
    let file = onnx::adapt(&file, &description, wishes)?.unwrap_or(file);
    Ok(Network { file, manifest, note })
}

/// Returns candidate names in order of preference: the file stem, the directory name, then the stem
/// with a numeric suffix.
fn names(path: &Path) -> impl Iterator<Item = ModelName> {
    let clean = |name: Option<&OsStr>| -> String {
        let allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
        let name = name.unwrap_or_default().to_string_lossy().into_owned();
        let name = name.chars().map(|c| if allowed(c) { c } else { '_' });
        let name = name.skip_while(|c| "-.".contains(*c));
        name.take(NAME_LENGTH).collect()
    };
    let absolute = std::path::absolute(path).unwrap_or_default();
    // Hugging Face puts `model.onnx` in a directory named `onnx`.
    let folder = absolute.ancestors().skip(1).find(|it| !it.ends_with("onnx"));
    let own = clean(path.file_stem());
    let folder = clean(folder.and_then(Path::file_name));
    let names = [own.clone(), folder].into_iter();
    let numbered = (2..NAMES_MAX).map(move |number| format!("{own}-{number}"));
    names.chain(numbered).filter_map(|name| ModelName::for_user_model(&name).ok())
}
