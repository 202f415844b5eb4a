//! The files that `save_pretrained` writes. What can be refused without Python is refused here,
//! before the weights are downloaded or an environment is created.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{ErrorKind, Read as _};
use std::path::Path;

use dlc_util::progress;
use serde_json::Value;

use super::Failure;
use super::cache::Entry;
use crate::error::ExportError;
use crate::registry::directory::CONFIG_BYTES_MAX;
use crate::registry::hub::{CONFIG_FILES, MODEL_FILE, Repository};

const WEIGHTS: &str = "model.safetensors";
/// Lists the shards, if the weights are in several files.
const WEIGHTS_INDEX: &str = "model.safetensors.index.json";
const PICKLES: [&str; 2] = ["pytorch_model.bin", "pytorch_model.bin.index.json"];
const TOKENIZER_FILES: [&str; 9] = [
    "tokenizer.json",
    "tokenizer_config.json",
    "special_tokens_map.json",
    "added_tokens.json",
    "tokenizer.model",
    "spiece.model",
    "vocab.json",
    "vocab.txt",
    "merges.txt",
];
/// More than the limit of a model, because a checkpoint may also hold a text tower.
const FILE_BYTES_MAX: u64 = 8 << 30;

/// Returns whether `directory` holds a configuration with weights.
pub(crate) fn has_safetensors(directory: &Path) -> bool {
    let has = |name: &str| directory.join(name).is_file();
    has(CONFIG_FILES[0]) && (has(WEIGHTS) || has(WEIGHTS_INDEX))
}

/// Fails unless `directory` holds a checkpoint that the exporter may understand.
pub(super) fn check_directory(directory: &Path) -> Result<(), ExportError> {
    if has_safetensors(directory) {
        return check_configuration(directory);
    }
    let has_pickle = PICKLES.iter().any(|name| directory.join(name).exists());
    Err(if has_pickle { ExportError::Pickle } else { ExportError::NoModel })
}

/// Like [`check_directory`]. Returns `false` if the repository has no model at all, or if its ONNX
/// file can be used instead.
pub(super) fn is_exportable(repository: Repository) -> Result<bool, Failure> {
    let refusal = if repository.has(WEIGHTS)? || repository.has(WEIGHTS_INDEX)? {
        let directory = tempfile::tempdir().map_err(ExportError::io(std::env::temp_dir()))?;
        download_configuration(repository, directory.path())?;
        match check_configuration(directory.path()) {
            Ok(()) => return Ok(true),
            Err(refusal) => refusal,
        }
    } else if repository.has(PICKLES[0])? || repository.has(PICKLES[1])? {
        ExportError::Pickle
    } else {
        return Ok(false);
    };
    if repository.has(MODEL_FILE)? { Ok(false) } else { Err(refusal.into()) }
}

fn check_configuration(directory: &Path) -> Result<(), ExportError> {
    let mut files = Vec::new();
    for name in CONFIG_FILES {
        let file = read_json(directory, name)?;
        if !file["auto_map"].is_null() || !file["image_processor"]["auto_map"].is_null() {
            return Err(ExportError::RemoteCode(name));
        }
        files.push(file);
    }
    let config = &files[0];
    let processors = &files[1..];
    let is_timm = config["architecture"].is_string();
    if is_timm {
        return Ok(());
    }
    if let Some(class) = config["architectures"][0].as_str()
        && !is_supported_class(class, config["is_encoder_decoder"] == true)
    {
        return Err(ExportError::UnsupportedTask(class.into()));
    }
    if processors.iter().all(Value::is_null) {
        return Err(ExportError::NoProcessor);
    }
    Ok(())
}

/// Classes with a head are named `ModelForTask`. "For" also occurs inside of names: `PoolFormer`.
fn is_supported_class(class: &str, is_encoder_decoder: bool) -> bool {
    let mut tasks = class.rmatch_indices("For").map(|(index, word)| &class[index + word.len()..]);
    match tasks.find(|task| task.starts_with(char::is_uppercase)) {
        Some(task) => task.starts_with("ImageClassification") || task == "ObjectDetection",
        None => !is_encoder_decoder,
    }
}

/// Returns `Null` if the file does not exist.
pub(super) fn read_json(directory: &Path, name: &str) -> Result<Value, ExportError> {
    let path = directory.join(name);
    let mut bytes = Vec::new();
    match File::open(&path).and_then(|file| file.take(CONFIG_BYTES_MAX).read_to_end(&mut bytes)) {
        Ok(_) => serde_json::from_slice(&bytes).map_err(|error| invalid(name, error)),
        Err(cause) if cause.kind() == ErrorKind::NotFound => Ok(Value::Null),
        Err(cause) => Err(ExportError::Io { path, cause }),
    }
}

pub(super) fn invalid(name: &str, reason: impl ToString) -> ExportError {
    ExportError::InvalidFile { name: name.into(), reason: reason.to_string() }
}

/// Returns the names of the files with weights, and of the tokenizer's if there is a text tower.
fn data_files(directory: &Path) -> Result<BTreeSet<String>, ExportError> {
    let mut names = BTreeSet::from([WEIGHTS.to_string()]);
    let index = read_json(directory, WEIGHTS_INDEX)?;
    for shard in index["weight_map"].as_object().into_iter().flat_map(|shards| shards.values()) {
        let is_plain = |name: &&str| name.ends_with(".safetensors") && !name.contains('/');
        let name = shard.as_str().filter(is_plain);
        let reason = || invalid(WEIGHTS_INDEX, format!("{shard} is not a safetensors file"));
        names.insert(name.ok_or_else(reason)?.into());
    }
    let config = read_json(directory, CONFIG_FILES[0])?;
    if !config["text_config"].is_null() || !config["text_config_dict"].is_null() {
        names.extend(TOKENIZER_FILES.map(String::from));
    }
    Ok(names)
}

/// Returns a digest of the files that the exporter reads. It stands in for a commit.
pub(super) fn digest(directory: &Path) -> Result<String, ExportError> {
    let mut listing = blake3::Hasher::new();
    for name in CONFIG_FILES.map(String::from).into_iter().chain(data_files(directory)?) {
        let path = directory.join(&name);
        if path.is_file() {
            let mut hasher = blake3::Hasher::new();
            let hashed = File::open(&path).and_then(|file| hasher.update_reader(file).map(drop));
            hashed.map_err(ExportError::io(path))?;
            listing.update(name.as_bytes()).update(hasher.finalize().as_bytes());
        }
    }
    Ok(listing.finalize().to_string())
}

/// Returns the checkpoint of a commit in the cache, and downloads it if necessary.
pub(super) fn download(repository: Repository) -> Result<Entry, Failure> {
    let entry = Entry::new("checkpoints", repository.name(), &[&repository.to_string()])?;
    entry.ensure(|directory| {
        progress::notice(&format!("downloading {repository}"));
        download_configuration(repository, directory)?;
        repository.fetch(WEIGHTS_INDEX, &directory.join(WEIGHTS_INDEX), CONFIG_BYTES_MAX)?;
        for name in data_files(directory)? {
            repository.fetch(&name, &directory.join(&name), FILE_BYTES_MAX)?;
        }
        Ok(check_directory(directory)?)
    })?;
    Ok(entry)
}

fn download_configuration(repository: Repository, directory: &Path) -> Result<(), Failure> {
    for name in CONFIG_FILES {
        repository.fetch(name, &directory.join(name), CONFIG_BYTES_MAX)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_task_is_the_end_of_the_class_name() {
        for class in [
            "PoolFormerModel",
            "PoolFormerForImageClassification",
            "DeiTForImageClassificationWithTeacher",
            "CLIPVisionModelWithProjection",
        ] {
            assert!(is_supported_class(class, false), "{class}");
        }
        assert!(is_supported_class("DetrForObjectDetection", true));
        for class in ["Mask2FormerForUniversalSegmentation", "BertForMaskedLM"] {
            assert!(!is_supported_class(class, false), "{class}");
        }
        assert!(!is_supported_class("VisionEncoderDecoderModel", true));
    }
}
