//! The files that `save_pretrained` writes. What can be refused without Python is refused here,
//! before the weights are downloaded or an environment is created.

mod identity;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use dlc_util::progress;
use serde_json::Value;

use super::cache::Entry;
use super::error::{ExportError, invalid};
use crate::directory::{CONFIG_BYTES_MAX, ModelDirectory};
use crate::file_names::{ADAPTER_FILES, CONFIG_FILES, MODEL_FILE, PICKLES, WEIGHTS, WEIGHTS_INDEX};
use crate::hub::Repository;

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

/// The files of a checkpoint that determine its export. The exporter sees no others.
pub(super) struct Checkpoint {
    /// The canonical path for each name.
    files: BTreeMap<String, PathBuf>,
    /// A digest of the files as they were at the start. For a directory, it stands in for a commit.
    pub(super) digest: String,
}

impl Checkpoint {
    /// Finds, checks and hashes the files in the untrusted directory `path`.
    pub(super) fn open(path: &Path) -> Result<Checkpoint, ExportError> {
        let directory = open_directory(path)?;
        check_directory(&directory)?;
        let mut files = BTreeMap::new();
        for name in CONFIG_FILES.map(String::from).into_iter().chain(data_files(&directory)?) {
            if directory.has(&name) {
                let file = directory.resolve(&name).map_err(ExportError::file(&name))?;
                files.insert(name, file);
            }
        }
        if !files.contains_key(WEIGHTS) {
            let index =
                directory.resolve(WEIGHTS_INDEX).map_err(ExportError::file(WEIGHTS_INDEX))?;
            files.insert(WEIGHTS_INDEX.into(), index);
        }
        Ok(Checkpoint { digest: digest(&files)?, files })
    }

    /// Creates `directory` with a link to each file.
    pub(super) fn link_into(&self, directory: &Path) -> io::Result<()> {
        fs::create_dir(directory)?;
        self.files.iter().try_for_each(|(name, path)| symlink(path, directory.join(name)))
    }

    /// Fails if a training has saved again, since the cache would keep new weights as the old ones.
    pub(super) fn check_unchanged(&self) -> Result<(), ExportError> {
        if digest(&self.files)? != self.digest {
            return Err(ExportError::ChangedMeanwhile);
        }
        Ok(())
    }
}

pub(super) fn open_directory(path: &Path) -> Result<ModelDirectory, ExportError> {
    ModelDirectory::new(path).map_err(ExportError::io(path))
}

/// Fails unless `directory` holds a checkpoint that the exporter may understand.
pub(super) fn check_directory(directory: &ModelDirectory) -> Result<(), ExportError> {
    if directory.has(CONFIG_FILES[0]) && (directory.has(WEIGHTS) || directory.has(WEIGHTS_INDEX)) {
        return check_configuration(directory);
    }
    let has_pickle = PICKLES.iter().any(|name| directory.has(name));
    Err(if has_pickle { ExportError::Pickle } else { ExportError::NoModel })
}

/// Like [`check_directory`]. Returns `false` if the repository has no model at all, or if its ONNX
/// file can be used instead.
pub(super) fn is_exportable(repository: Repository) -> Result<bool, ExportError> {
    let refusal = if repository.has(WEIGHTS)? || repository.has(WEIGHTS_INDEX)? {
        let directory = tempfile::tempdir().map_err(ExportError::io(std::env::temp_dir()))?;
        download_configuration(repository, directory.path())?;
        match check_configuration(&open_directory(directory.path())?) {
            Ok(()) => return Ok(true),
            Err(refusal) => refusal,
        }
    } else if repository.has(PICKLES[0])? || repository.has(PICKLES[1])? {
        ExportError::Pickle
    } else {
        return Ok(false);
    };
    if repository.has(MODEL_FILE)? { Ok(false) } else { Err(refusal) }
}

fn check_configuration(directory: &ModelDirectory) -> Result<(), ExportError> {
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
    // transformers would load the weights from the path in this setting.
    if config["transformers_weights"].as_str().is_some_and(|name| name != WEIGHTS) {
        return Err(invalid(CONFIG_FILES[0], "`transformers_weights` names another file"));
    }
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
fn read_json(directory: &ModelDirectory, name: &str) -> Result<Value, ExportError> {
    if !directory.has(name) {
        return Ok(Value::Null);
    }
    let bytes = directory.read_document(name).map_err(ExportError::file(name))?;
    serde_json::from_slice(&bytes).map_err(|error| invalid(name, error))
}

/// Returns the names of the files with weights, and of the tokenizer's if there is a text tower.
fn data_files(directory: &ModelDirectory) -> Result<BTreeSet<String>, ExportError> {
    let mut names = BTreeSet::from([WEIGHTS.to_string()]);
    names.extend(ADAPTER_FILES.map(String::from));
    // As in transformers, a single file takes precedence over the shards of an earlier save.
    let index =
        if directory.has(WEIGHTS) { Value::Null } else { read_json(directory, WEIGHTS_INDEX)? };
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

fn digest(files: &BTreeMap<String, PathBuf>) -> Result<String, ExportError> {
    let mut listing = blake3::Hasher::new();
    for (name, path) in files {
        let digest = File::open(path).and_then(hash).map_err(ExportError::io(path))?;
        listing.update(name.as_bytes()).update(digest.as_bytes());
    }
    Ok(listing.finalize().to_string())
}

fn hash(reader: impl io::Read) -> io::Result<String> {
    Ok(blake3::Hasher::new().update_reader(reader)?.finalize().to_string())
}

/// Returns the checkpoint of a commit in the cache, and downloads it if necessary.
pub(super) fn download(repository: Repository) -> Result<Entry, ExportError> {
    // Release 0.1 has left entries without the second word, whose digests nobody has checked.
    let entry =
        Entry::new("checkpoints", repository.name(), &[&repository.to_string(), "verified"])?;
    entry.ensure(|directory| {
        progress::notice(&format!("downloading {repository}"));
        download_configuration(repository, directory)?;
        repository.fetch(WEIGHTS_INDEX, &directory.join(WEIGHTS_INDEX), CONFIG_BYTES_MAX)?;
        let downloaded = open_directory(directory)?;
        for name in data_files(&downloaded)? {
            repository.fetch(&name, &directory.join(&name), FILE_BYTES_MAX)?;
        }
        check_directory(&downloaded)
    })?;
    Ok(entry)
}

fn download_configuration(repository: Repository, directory: &Path) -> Result<(), ExportError> {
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
