//! Training data and validation for linear probes. [`crate::registry::probes`] publishes them.

pub mod examples;
pub mod validation;

use dlc_protocol::client::PublishedModel;
use dlc_util::terminal::notice;
use ndarray::Array2;

use crate::Client;
use crate::images::classifier::embed_texts;
use crate::registry::DEFAULT_MODEL;

/// Text embeddings of the class names, `[classes, dimensions]`, as a prior for training. Zeros if
/// the backbone has no text encoder, or the encoder fails.
pub fn embed_class_names(
    client: &mut Client,
    backbone: &PublishedModel,
    names: &[String],
    dimensions: usize,
) -> Array2<f32> {
    let mut matrix = Array2::zeros((names.len(), dimensions));
    if backbone.model.name.as_str() != DEFAULT_MODEL {
        return matrix;
    }
    let texts: Vec<String> = names.iter().map(|name| name.replace('/', " ")).collect();
    match embed_texts(client, &texts) {
        Ok(rows) => {
            for (mut row, embedding) in matrix.outer_iter_mut().zip(rows) {
                row.iter_mut().zip(embedding).for_each(|(slot, value)| *slot = value);
            }
        }
        Err(error) => {
            notice(&format!("training without text embeddings of the class names: {error}"))
        }
    }
    matrix
}
