//! Embeds texts with the text tower of a model such as CLIP or SigLIP, and turns zero-shot labels
//! into a linear head. The tower is a shipped graph if one fits, and otherwise runs in Python.

use std::fs;
use std::path::Path;

use dlc_model::linear::{LinearHead, stack_rows};
use dlc_os::dirs;
use dlc_os::progress::StepClock;
use dlc_tokenizer::TEXT_BYTES_MAX;
use dlc_types::encoding::json;
use dlc_types::encoding::json::JsonKind;
use dlc_types::model::ModelOrigin;

use super::cache::Entry;
use super::checkpoint::{Checkpoint, read_json};
use super::error::{ExportError, invalid};
use super::shipped::TextEmbeddings;
use super::{blame_download, checkpoint, python, shipped};
use crate::file_names::{CONFIG_FILES, MODULE_FILE, has_model};
use crate::hub::Repository;

const INPUT_FILE: &str = "texts.json";
const OUTPUT_FILE: &str = "embeddings.json";
/// The size limit of a file with embeddings, enough for 1,000 texts with 8,192 dimensions.
const OUTPUT_BYTES_MAX: u64 = 256 << 20;

/// Returns the linear layer that computes the logits of `labels` from L2-normalized image
/// embeddings. `revision` is the commit or digest of the checkpoint that was exported.
pub(crate) fn head(
    origin: &ModelOrigin,
    revision: &str,
    labels: &[String],
) -> Result<LinearHead, ExportError> {
    let list = serde_json::json!(labels).to_string();
    let key = [revision, &python::exporter_version(), &shipped::version(), &list];
    let entry = Entry::new("labels", "list", &key)?;
    entry.ensure(|out| {
        let checkpoint = open(origin, revision)?;
        let texts = embed(&checkpoint, &origin.to_string(), &write_prompts(&checkpoint, labels)?)?;
        let path = out.join(OUTPUT_FILE);
        let text = serde_json::to_vec(&texts).expect("plain values serialize to JSON");
        fs::write(&path, text).map_err(ExportError::io(path))
    })?;
    let TextEmbeddings { embeddings, scale, bias } = read_embeddings(entry.path(), labels.len())?;
    let embeddings = stack_rows(&embeddings).map_err(|error| invalid(OUTPUT_FILE, error))?;
    Ok(LinearHead { weights: embeddings * scale, biases: vec![bias; labels.len()] })
}

/// Returns the prompt of each label, from the template of the zero-shot pipeline of transformers.
fn write_prompts(checkpoint: &Checkpoint, labels: &[String]) -> Result<Vec<String>, ExportError> {
    let config = read_json(&checkpoint.directory, CONFIG_FILES[0])?;
    // SigLIP was trained on lower case. The pipeline forgets that for SigLIP 2, whose tokenizer
    // keeps capitals.
    let lowers_case = config["model_type"].as_str().is_some_and(|name| name.contains("siglip"));
    let mut prompts = Vec::new();
    for label in labels {
        let label = if lowers_case { label.to_lowercase() } else { label.clone() };
        prompts.push(format!("This is a photo of {label}."));
    }
    Ok(prompts)
}

/// Returns a unit vector for each text, from the commit that `repository` is pinned to.
pub(crate) fn of_repository(
    repository: Repository,
    texts: &[String],
) -> Result<Vec<Vec<f32>>, ExportError> {
    checkpoint::check_text_tower(repository).map_err(blame_download)?;
    let checkpoint = Checkpoint::download(repository).map_err(blame_download)?;
    embed_queries(&checkpoint, &repository.id(), texts).map_err(blame_download)
}

/// Returns a unit vector for each text, from the checkpoint in the directory `path`. If there is an
/// `expected` digest, the checkpoint must have it.
pub(crate) fn of_directory(
    path: &Path,
    expected: Option<&str>,
    texts: &[String],
) -> Result<Vec<Vec<f32>>, ExportError> {
    // `infer` would run this module, and not a checkpoint beside it.
    if path.join(MODULE_FILE).exists() && expected.is_none() {
        return Err(ExportError::NoTextTower);
    }
    let checkpoint = match expected {
        Some(digest) => open_unchanged(path, digest)?,
        // The directory may have only an ONNX file.
        None => match Checkpoint::open(path) {
            Err(ExportError::NoModel) if has_model(path) => return Err(ExportError::NoTextTower),
            checkpoint => checkpoint?,
        },
    };
    embed_queries(&checkpoint, &path.to_string_lossy(), texts)
}

/// Embeds `texts` with a checkpoint that was not exported, and so may be of any kind.
fn embed_queries(
    checkpoint: &Checkpoint,
    display_name: &str,
    texts: &[String],
) -> Result<Vec<Vec<f32>>, ExportError> {
    if !checkpoint.has_text_tower()? {
        return Err(ExportError::NoTextTower);
    }
    Ok(embed(checkpoint, display_name, texts)?.embeddings)
}

fn open(origin: &ModelOrigin, revision: &str) -> Result<Checkpoint, ExportError> {
    match origin {
        ModelOrigin::Hub(name) if let Some(repository) = Repository::parse(name) => {
            Checkpoint::download(repository.at(revision))
        }
        ModelOrigin::Checkpoint(path) => open_unchanged(path.as_ref(), revision),
        _ => Err(ExportError::Changed),
    }
}

fn open_unchanged(path: &Path, digest: &str) -> Result<Checkpoint, ExportError> {
    match Checkpoint::open(path) {
        Ok(checkpoint) if checkpoint.digest() == Some(digest) => Ok(checkpoint),
        _ => Err(ExportError::Changed),
    }
}

fn embed(
    checkpoint: &Checkpoint,
    display_name: &str,
    texts: &[String],
) -> Result<TextEmbeddings, ExportError> {
    if texts.iter().any(|text| text.len() > TEXT_BYTES_MAX) {
        return Err(ExportError::LongText);
    }
    if checkpoint.lacks_vocabulary()? {
        return Err(ExportError::NoTokenizer);
    }
    let embeddings = match shipped::find(checkpoint)? {
        Ok(shipped) => shipped.embed_texts(checkpoint, texts)?,
        Err(reason) => Err(reason),
    };
    let embeddings = embeddings.or_else(|reason| {
        reason.announce(display_name);
        embed_in_python(checkpoint, display_name, texts)
    })?;
    checkpoint.check_unchanged()?;
    Ok(embeddings)
}

fn embed_in_python(
    checkpoint: &Checkpoint,
    display_name: &str,
    texts: &[String],
) -> Result<TextEmbeddings, ExportError> {
    let mut clock = StepClock::new(format!("embedding texts with {display_name}"), 1);
    // The exporter puts a second temporary directory beside its work directory.
    let parent = dirs::temporary().map_err(ExportError::io(std::env::temp_dir()))?;
    let work = &parent.path().join("work");
    let list = serde_json::json!(texts).to_string();
    let written = fs::create_dir(work).and_then(|()| fs::write(work.join(INPUT_FILE), list));
    written.map_err(ExportError::io(work))?;
    python::run(python::Task::EmbedTexts(texts), display_name, checkpoint, work, &mut clock)?;
    read_embeddings(work, texts.len())
}

/// Reads the embeddings of `count` texts from the untrusted `directory`.
fn read_embeddings(directory: &Path, count: usize) -> Result<TextEmbeddings, ExportError> {
    let directory = checkpoint::open_directory(directory)?;
    let bytes =
        directory.read(OUTPUT_FILE, OUTPUT_BYTES_MAX).map_err(ExportError::file(OUTPUT_FILE))?;
    let texts: TextEmbeddings =
        json::parse(&bytes, JsonKind::Embeddings).map_err(|error| invalid(OUTPUT_FILE, error))?;
    if texts.embeddings.len() != count {
        return Err(invalid(OUTPUT_FILE, "it has another number of texts"));
    }
    Ok(texts)
}
