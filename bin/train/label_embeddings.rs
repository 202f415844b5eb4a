//! `train embed-labels`: precomputes the text embeddings of the default labels. `make models` turns
//! them into the zero-shot head in SigLIP's manifest.

use std::collections::HashMap;
use std::path::Path;

use anyhow::Result;
use dlc_client::images::classifier::{format_prompt, normalized_mean, parse_labels};
use dlc_inference::TextEncoder;
use dlc_model::manifest::NOT_SURE;
use half::f16;
use safetensors::Dtype;
use safetensors::tensor::TensorView;

/// Converts cosine similarities to logits. This value makes the probabilities well calibrated; see
/// `models/siglip.md`.
const LOGIT_SCALE: f32 = 100.0;
/// The logit of [`NOT_SURE`]. A label must exceed it to match an image.
const NOT_SURE_LOGIT: f32 = 5.5;

/// Embeds the labels in `default-labels.txt` and writes `default-labels.safetensors`, both in the
/// directory `models`. Returns the number of labels.
///
/// # Errors
///
/// Fails if the label list or the text encoder cannot be loaded, or the output cannot be written.
pub fn write(models: &Path) -> Result<usize> {
    let entries = parse_labels(&models.join("default-labels.txt").display().to_string())?;
    let encoder = TextEncoder::new(models.into());
    let rows = entries.iter().map(|entry| {
        let embeddings = entry.prompts.iter().map(|it| encoder.encode(&format_prompt(it)));
        Ok(normalized_mean(embeddings.collect::<Result<Vec<_>, _>>()?.into_iter(), LOGIT_SCALE))
    });
    let mut rows = rows.collect::<Result<Vec<Vec<f32>>>>()?;
    // The abstention label has zero weights, so its logit is just its bias.
    rows.push(vec![0.0; rows[0].len()]);
    let labels = entries.iter().map(|entry| &entry.label[..]).chain([NOT_SURE]);
    let labels = serde_json::to_string(&labels.collect::<Vec<_>>())?;
    let mut biases = vec![0.0f32; entries.len()];
    biases.push(NOT_SURE_LOGIT);
    let shape = vec![rows.len(), rows[0].len()];
    let values = rows.iter().flatten();
    let rows: Vec<u8> = values.flat_map(|it| f16::from_f32(*it).to_le_bytes()).collect();
    let biases: Vec<u8> = biases.iter().flat_map(|it| it.to_le_bytes()).collect();
    let tensors = [
        ("biases", TensorView::new(Dtype::F32, vec![shape[0]], &biases)?),
        ("words", TensorView::new(Dtype::F16, shape, &rows)?),
    ];
    let metadata = HashMap::from([("labels".into(), labels)]);
    let path = models.join("default-labels.safetensors");
    safetensors::serialize_to_file(tensors, Some(metadata), &path)?;
    Ok(entries.len())
}
