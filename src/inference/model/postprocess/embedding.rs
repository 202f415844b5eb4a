//! Rows with an embedding, and no labels.

use dlc_image::Geometry;
use dlc_rows::{Column, ColumnType, Floats, Record, Schema, Value};
use dlc_types::job::OutputSpec;
use dlc_types::model::OutputKind;
use dlc_types::outcome::{Outcome, RESULT_BYTES_MAX};

use super::budget::Budget;
use super::{OutputError, Postprocessor, StopSignal, finite_values, tensor};
use crate::manifest::Manifest;
use crate::tensor::NamedTensors;
use crate::vector::normalize;

/// The position of the embedding in a row. The earlier positions hold a classifier's values.
const POSITION: usize = 3;
/// The memory that is charged per embedding value, which is copied four times on its way into a
/// row.
const BYTES_PER_VALUE: usize = 4 * size_of::<f32>();

pub(super) fn column() -> Column {
    Column::new("embedding", POSITION, ColumnType::list(ColumnType::Float))
}

/// The postprocessor of embedding models. Classifiers also use it to extract their embeddings.
pub(super) struct Embedding<'a> {
    /// The name of the model's output tensor with the embedding, or `None` if it has none.
    pub(super) output: Option<&'a str>,
    is_normalized: bool,
}

impl<'a> Embedding<'a> {
    pub(super) fn new(spec: &'a OutputSpec, manifest: &'a Manifest) -> Embedding<'a> {
        let selected = if spec.kind == OutputKind::Embedding { spec.outputs.first() } else { None };
        let selected = selected.map(|output| output.name.as_str());
        let output = selected.or(manifest.embedding_output().map(|output| output.name.as_str()));
        Embedding { output, is_normalized: spec.is_normalized }
    }

    /// Returns the embedding without normalizing it: the output vector, or the first token's vector
    /// if the output has the shape `[tokens, length]`.
    pub(super) fn extract(
        &self,
        tensors: &NamedTensors,
        budget: &mut Budget,
    ) -> Result<Vec<f32>, OutputError> {
        let name = self.output.ok_or(OutputError::Missing)?;
        let tensor = tensor(tensors, name)?;
        let vector = match tensor.shape[..] {
            _ if tensor.is_vector() && !tensor.shape.contains(&0) => {
                budget.reserve(tensor.element_count(), BYTES_PER_VALUE)?;
                tensor.clone()
            }
            [(1..), length @ (1..)] => {
                budget.reserve(length, BYTES_PER_VALUE)?;
                tensor.slice(0)
            }
            _ => return Err(OutputError::shape(name, tensor, "one vector, or a list of tokens")),
        };
        finite_values(name, vector)
    }

    /// Encodes `embedding` for a row, after scaling it to length 1 if the job asks for that.
    pub(super) fn to_value(&self, mut embedding: Vec<f32>) -> Floats {
        if self.is_normalized {
            normalize(&mut embedding);
        }
        Floats::new(&embedding)
    }
}

impl Postprocessor for Embedding<'_> {
    fn outputs(&self) -> Vec<&str> {
        self.output.into_iter().collect()
    }

    fn rows(&self, tensors: Vec<NamedTensors>, _: &[Geometry], stop: &StopSignal) -> Vec<Outcome> {
        let embeddings =
            tensors.iter().map(|tensors| self.extract(tensors, &mut Budget::new(stop)));
        let to_row = |embedding| row(self.to_value(embedding));
        embeddings.map(|embedding| embedding.map_or_else(Outcome::from, to_row)).collect()
    }
}

/// Returns the row that holds only `embedding`.
pub fn row(embedding: Floats) -> Outcome {
    let mut values = vec![Value::Null; POSITION];
    values.push(Value::Floats(embedding));
    Record(values).encode()
}

/// Returns whether the rows that `spec` describes have the column `embedding`.
pub fn is_included(spec: &OutputSpec) -> bool {
    // With `--each-box`, the embeddings belong to the boxes, and not to a column of their own.
    spec.has_embedding && spec.each_box.is_none() || spec.kind == OutputKind::Embedding
}

/// Returns the number of values in the embedding of a row that `spec` describes, or `None` if the
/// row has no embedding.
pub fn length(spec: &OutputSpec, outcome: &Outcome) -> Option<u32> {
    if !is_included(spec) {
        return None;
    }
    match Record::decode(outcome).ok()?.get(POSITION) {
        Value::Floats(embedding) => Some(embedding.values().len() as u32),
        _ => None,
    }
}

/// Returns the length of the embeddings in the rows that `spec` describes, if the model declares
/// it.
pub fn declared_length(spec: &OutputSpec, manifest: &Manifest) -> Option<u32> {
    if let Some(crops) = spec.of_crops() {
        return declared_length(&crops, &manifest.each_box.as_ref()?.manifest);
    }
    if !is_included(spec) {
        return None;
    }
    let name = Embedding::new(spec, manifest).output?;
    let shape = manifest.outputs.iter().find(|output| output.name == name)?.shape.as_ref()?;
    let length = u32::try_from(*shape.iter().rfind(|size| **size != 1)?).ok()?;
    // In a fixed-length column, even an error row takes the space of a whole embedding. The model
    // is untrusted, so ignore a length that no row could hold.
    (length as usize <= RESULT_BYTES_MAX / size_of::<f32>()).then_some(length)
}

/// Declares that all embeddings in a table with `schema` have this `length`.
pub fn fix_length(schema: &mut Schema, length: u32) {
    for own in schema.columns.iter_mut().filter(|own| **own == column()) {
        own.kind = ColumnType::Vector(length);
    }
}

/// Returns the embedding in a row of this postprocessor, or of a classifier.
///
/// # Errors
/// The message of an error row, or a message that the row has no embedding.
pub fn of_row(outcome: &Outcome) -> Result<Vec<f32>, &str> {
    match Record::decode(outcome)?.get(POSITION) {
        Value::Floats(embedding) => Ok(embedding.values().collect()),
        _ => Err("the model returned no embedding"),
    }
}
