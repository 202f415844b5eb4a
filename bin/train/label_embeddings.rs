//! `train words`: gives each everyday word its row of numbers, with which `make models` writes the manifest of `siglip`.

use std::collections::HashMap;
use std::path::Path;

use anyhow::Result;
use dlc_client::images::classifier::{direction, parse_words, sentence};
use dlc_inference::Texts;
use dlc_model::manifest::NOT_SURE;
use half::f16;
use safetensors::Dtype;
use safetensors::tensor::TensorView;

/// With this factor, the shares of the labels say how often they are right: see `siglip.md`.
const SCALE: f32 = 100.0;
/// A word fits a photograph if their product is larger.
const LIMIT: f32 = 5.5;

/// Writes `everyday.safetensors` for `everyday.txt` in the folder `models`. Returns the number of words.
pub fn write(models: &Path) -> Result<usize> {
    let words = parse_words(&models.join("default-labels.txt").display().to_string())?;
    let encoder = Texts::new(models.into());
    let rows = words.iter().map(|word| {
        let texts = word.texts.iter().map(|it| encoder.encode(&sentence(it)));
        Ok(direction(texts.collect::<Result<Vec<_>>>()?.into_iter(), SCALE))
    });
    let mut rows = rows.collect::<Result<Vec<Vec<f32>>>>()?;
    // The label for photographs that no word fits.
    rows.push(vec![0.0; rows[0].len()]);
    let labels = words.iter().map(|word| &word.label[..]).chain([NOT_SURE]);
    let labels = serde_json::to_string(&labels.collect::<Vec<_>>())?;
    let mut biases = vec![0.0f32; words.len()];
    biases.push(LIMIT);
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
    Ok(words.len())
}
