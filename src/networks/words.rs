//! `train words`: gives each everyday word its row of numbers, with which `make models` writes the manifest of `siglip`.

use std::collections::HashMap;
use std::path::Path;

use anyhow::Result;
use dlc::client::images::labels::{direction, parse_words, sentence};
use dlc::models::manifest::NOT_SURE;
use safetensors::{Dtype, tensor::TensorView};
use tch::{Kind, TchError, Tensor};

use crate::error::torch_error;
use crate::texts::Texts;

/// With this factor, the shares of the labels say how often they are right: see `siglip.md`.
const SCALE: f32 = 100.0;
/// A word fits a photograph if their product is larger.
const LIMIT: f32 = 5.5;

/// Writes `everyday.safetensors` for `everyday.txt` in the folder `models`. Returns the number of words.
pub fn write(models: &Path) -> Result<usize> {
    let words = parse_words(&models.join("everyday.txt").display().to_string())?;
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
    let rows = halves(&rows.concat()).map_err(torch_error)?;
    let biases: Vec<u8> = biases.iter().flat_map(|it| it.to_le_bytes()).collect();
    let tensors = [
        ("biases", TensorView::new(Dtype::F32, vec![shape[0]], &biases)?),
        ("words", TensorView::new(Dtype::F16, shape, &rows)?),
    ];
    let metadata = HashMap::from([("labels".into(), labels)]);
    let path = models.join("everyday.safetensors");
    safetensors::serialize_to_file(tensors, Some(metadata), &path)?;
    Ok(words.len())
}

/// The numbers as 16-bit floats.
fn halves(numbers: &[f32]) -> Result<Vec<u8>, TchError> {
    let mut bytes = vec![0; 2 * numbers.len()];
    let halves = Tensor::f_from_slice(numbers)?.f_to_kind(Kind::Half)?;
    halves.f_copy_data_u8(&mut bytes, numbers.len())?;
    Ok(bytes)
}
