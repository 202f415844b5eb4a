//! Rows with an embedding of unit length, and no labels.

use dlc_protocol::outcome::Outcome;
use dlc_table::{Record, UnitVector, Value};

use super::Postprocessor;
use crate::preprocess::Geometry;
use crate::tensor::{EMBEDDING, NamedTensors};
use crate::vector::normalize;

/// The position of the embedding in a row. The values before it are those of a classifier.
pub(super) const POSITION: usize = 3;

/// A model's output that is no embedding.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the embedding is empty, or contains NaN or infinity: check the model")]
pub struct InvalidEmbedding;

pub(super) struct Embedding;

impl Postprocessor for Embedding {
    fn outputs(&self) -> Vec<&str> {
        vec![EMBEDDING]
    }

    fn rows(&self, tensors: Vec<NamedTensors>, _: &[Geometry]) -> Vec<Outcome> {
        let outcome = |mut tensors| match take_unit_vector(&mut tensors) {
            Ok(embedding) => row(embedding),
            Err(error) => Outcome::Error(error.to_string()),
        };
        tensors.into_iter().map(outcome).collect()
    }
}

/// Removes the embedding from `tensors`, and scales it to length 1.
pub(super) fn take_unit_vector(tensors: &mut NamedTensors) -> Result<UnitVector, InvalidEmbedding> {
    let mut values = tensors.remove(EMBEDDING).unwrap_or_default().values;
    if values.is_empty() || !values.iter().all(|value| value.is_finite()) {
        return Err(InvalidEmbedding);
    }
    normalize(&mut values);
    Ok(UnitVector::quantize(&values))
}

/// Returns the row that holds only `embedding`.
pub fn row(embedding: UnitVector) -> Outcome {
    let mut values = vec![Value::Null; POSITION];
    values.push(Value::UnitVector(embedding));
    Record(values).encode()
}

/// Returns the embedding in a row of this postprocessor, or of a classifier.
///
/// # Errors
/// Why there is none, as an error row would say it.
pub fn of_row(outcome: &Outcome) -> Result<UnitVector, &str> {
    match Record::decode(outcome)?.0.into_iter().nth(POSITION) {
        Some(Value::UnitVector(embedding)) => Ok(embedding),
        _ => Err("the model returned no embedding"),
    }
}
