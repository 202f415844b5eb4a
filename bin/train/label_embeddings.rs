//! `train embed-labels`: computes the zero-shot calibration, and the head for the default labels.
//! `make models` copies both into SigLIP's manifest.

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use dlc_client::images::labels::{self, LabelPrompts, parse_labels};
use dlc_client::images::prompts::{average_prompts, format_prompt};
use dlc_model::linear::stack_rows;
use dlc_model::manifest::NOT_SURE;
use dlc_model::zero_shot::Calibration;
use half::f16;
use ndarray::{Array2, Axis};
use safetensors::Dtype;
use safetensors::tensor::TensorView;
use serde::Deserialize;
use serde_json::json;

/// A row of `dlc classify --embeddings`.
#[derive(Deserialize)]
struct EmbeddedImage {
    file: PathBuf,
    embedding: Vec<f32>,
}

/// Reads `default-labels.txt` and writes `default-labels.safetensors`, both in the directory
/// `models`. `scenes` has the embeddings of ordinary photographs. Returns the number of labels.
///
/// # Errors
///
/// Fails if an input or the text encoder cannot be loaded, or the output cannot be written.
pub fn write(models: &Path, scenes: &Path) -> Result<usize> {
    let entries = parse_labels(&models.join("default-labels.txt").display().to_string())?;
    let image_mean = balanced_mean(scenes).with_context(|| scenes.display().to_string())?;
    let texts = embed_labels(models, &entries)?;
    let calibration = Calibration { image_mean, text_mean: mean_row(&texts)? };
    let head = calibration.label_head(&texts);

    let weights = head.weights.iter().flat_map(|weight| f16::from_f32(*weight).to_le_bytes());
    let weights: Vec<u8> = weights.collect();
    let mut tensors =
        vec![("weights", TensorView::new(Dtype::F16, head.weights.shape().into(), &weights)?)];
    let vectors = [
        ("biases", to_bytes(&head.biases)),
        ("image_mean", to_bytes(&calibration.image_mean)),
        ("text_mean", to_bytes(&calibration.text_mean)),
    ];
    for (name, bytes) in &vectors {
        let shape = vec![bytes.len() / size_of::<f32>()];
        tensors.push((name, TensorView::new(Dtype::F32, shape, bytes)?));
    }
    let labels: Vec<&str> =
        entries.iter().map(|entry| entry.label.as_str()).chain([NOT_SURE]).collect();
    let names = json!({ "labels": labels, "groups": labels::groups(&entries) });
    // One key, because the order of several would differ from run to run.
    let metadata = HashMap::from([("names".into(), names.to_string())]);
    let path = models.join("default-labels.safetensors");
    safetensors::serialize_to_file(tensors, Some(metadata), &path)?;
    Ok(entries.len())
}

/// Returns one unit vector per label.
fn embed_labels(models: &Path, entries: &[LabelPrompts]) -> Result<Array2<f32>> {
    let encode = dlc_inference::text_encoder()?;
    let prompts = entries.iter().flat_map(|entry| &entry.prompts);
    let rows = encode(models, &Vec::from_iter(prompts.map(|text| format_prompt(text))))?.embeddings;
    let embeddings = stack_rows(&Vec::from_iter(rows.into_iter().map(|row| row.vector)))?;
    let counts: Vec<usize> = entries.iter().map(|entry| entry.prompts.len()).collect();
    Ok(average_prompts(&embeddings, &counts))
}

/// Returns the mean embedding of the images in a JSON Lines file. Each directory has the same
/// weight, so that the mean does not depend on which kind of photograph was easiest to collect.
fn balanced_mean(rows: &Path) -> Result<Vec<f32>> {
    let mut directories: BTreeMap<PathBuf, Vec<Vec<f32>>> = BTreeMap::new();
    for line in std::fs::read_to_string(rows)?.lines() {
        let EmbeddedImage { mut file, embedding } = serde_json::from_str(line)?;
        file.pop();
        directories.entry(file).or_default().push(embedding);
    }
    let means = directories.values().map(|embeddings| mean_row(&stack_rows(embeddings)?));
    mean_row(&stack_rows(&means.collect::<Result<Vec<_>>>()?)?)
}

fn mean_row(matrix: &Array2<f32>) -> Result<Vec<f32>> {
    Ok(matrix.mean_axis(Axis(0)).context("there are no embeddings")?.to_vec())
}

fn to_bytes(values: &[f32]) -> Vec<u8> {
    values.iter().flat_map(|value| value.to_le_bytes()).collect()
}
