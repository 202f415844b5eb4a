//! Hashes the contents of a checkpoint, regardless of how its files are formatted and sharded.
//!
//! The digests are part of the model's identity, which a result table stores so that a rerun can
//! tell whether the model has changed. Each named digest in it is called an aspect.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

use dlc_types::encoding::json;
use dlc_types::encoding::json::JsonKind;
use dlc_types::model::ModelIdentity;
use serde_json::{Value, json};

use super::{Checkpoint, TOKENIZER_FILES, hash, is_adapter};
use crate::export::ExportError;
use crate::file_names::{CONFIG_FILES, OPEN_CLIP_CONFIG};
use crate::identity::digest_of;

/// The size limit for normalizing a JSON file before it is hashed, enough for a tokenizer. A larger
/// file is hashed byte for byte, like a file with more values than a tokenizer has.
const JSON_BYTES_MAX: u64 = 100_000_000;
/// Settings that are left out when a checkpoint's configuration is hashed. Settings that begin with
/// an underscore are ignored too.
const IGNORED_SETTINGS: [&str; 11] = [
    // Where and by what the files were saved.
    "name_or_path",
    "base_model_name_or_path",
    "transformers_version",
    "peft_version",
    // Every export computes in float32.
    "dtype",
    "torch_dtype",
    // The manifest has the labels and the preprocessing that result from these.
    "id2label",
    "label2id",
    "label_names",
    "label_descriptions",
    "pretrained_cfg",
];

impl Checkpoint {
    /// Returns the digests of the checkpoint's weights, configuration, adapters and tokenizer. With
    /// the model's manifest, they let a rerun tell whether the model has changed.
    pub(crate) fn identity(&self) -> Result<ModelIdentity, ExportError> {
        let mut contents: BTreeMap<&str, BTreeMap<String, String>> = BTreeMap::new();
        for (name, path) in &self.files {
            let aspect = match name.as_str() {
                name if name == CONFIG_FILES[0] || name == OPEN_CLIP_CONFIG => "configuration",
                name if is_adapter(name) => "adapters",
                name if TOKENIZER_FILES.contains(&name) => "tokenizer",
                name if name.ends_with(".safetensors") || name.ends_with(".bin") => "weights",
                _ => continue,
            };
            for (item, digest) in hash_items(name, path).map_err(ExportError::io(path))? {
                // Append the digest, because two shards may have a tensor of the same name.
                contents.entry(aspect).or_default().entry(item).or_default().push_str(&digest);
            }
        }
        let aspects =
            contents.into_iter().map(|(aspect, items)| (aspect.into(), digest_of(&items)));
        Ok(ModelIdentity { aspects: aspects.collect(), ..ModelIdentity::default() })
    }
}

/// Returns the name and the digest of each tensor, or of the whole file. It is left to the exporter
/// to refuse a malformed file.
fn hash_items(name: &str, path: &Path) -> io::Result<Vec<(String, String)>> {
    if name.ends_with(".safetensors")
        && let Ok(tensors) = hash_tensors(path)
    {
        return Ok(tensors);
    }
    let mut text = Vec::new();
    // Weights are not JSON, and need not be read into memory to show that.
    if !name.ends_with(".bin") && !name.ends_with(".safetensors") {
        File::open(path)?.take(JSON_BYTES_MAX).read_to_end(&mut text)?;
    }
    let digest = match json::parse::<Value>(&text, JsonKind::Tokenizer) {
        Ok(mut json) => {
            // Only configurations are normalized. In a tokenizer's vocabulary, every key matters.
            if name.ends_with("config.json") {
                normalize_settings(&mut json);
            }
            json.sort_all_objects();
            digest_of(&json)
        }
        Err(_) => hash(File::open(path)?)?,
    };
    Ok(vec![(name.into(), digest)])
}

fn hash_tensors(path: &Path) -> io::Result<Vec<(String, String)>> {
    let mut digests = Vec::new();
    for (name, tensor) in dlc_weights::list_safetensors(path).map_err(io::Error::other)? {
        let data = hash(tensor.open()?)?;
        digests.push((name, digest_of(&(tensor.dtype(), tensor.shape(), data))));
    }
    Ok(digests)
}

fn normalize_settings(value: &mut Value) {
    match value {
        Value::Object(settings) => {
            settings.retain(|key, _| {
                !key.starts_with('_') && !IGNORED_SETTINGS.contains(&key.as_str())
            });
            settings.values_mut().for_each(normalize_settings);
        }
        Value::Array(items) => items.iter_mut().for_each(normalize_settings),
        // Formatters turn 1.0 into 1.
        Value::Number(number) => *value = json!(number.as_f64()),
        _ => {}
    }
}
