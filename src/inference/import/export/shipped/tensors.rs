//! Checks that the tensors of a checkpoint fit a shipped graph, and binds them to the graph.

use std::collections::BTreeMap;
use std::fs::File;

use dlc_model::onnx::{self, FloatTensor};
use dlc_weights::{StoredTensor, Tensors, WeightsError};
use serde::Deserialize;

use super::Difference;
use crate::export::error::{ExportError, invalid};

/// The maximum number of classes. An untrusted checkpoint chooses this number, and a larger head is
/// left to the exporter.
const CLASSES_MAX: u64 = 100_000;

/// The tensors that a checkpoint must have, and those that it may have.
#[derive(Deserialize)]
pub(super) struct ExpectedTensors {
    /// The shape of each tensor that the library uses, by name.
    pub(super) shapes: BTreeMap<String, Vec<Size>>,
    /// The endings of the names of the tensors that the library ignores, such as counters.
    unused: Vec<String>,
}

/// The size of one axis.
#[derive(Clone, Copy, Deserialize)]
#[serde(untagged)]
pub(super) enum Size {
    Fixed(u64),
    /// The number of classes, which fine-tuning may change, and a number of further entries.
    Classes {
        classes_plus: u64,
    },
}

impl Size {
    pub(super) fn with_classes(self, classes: u64) -> u64 {
        match self {
            Size::Fixed(size) => size,
            Size::Classes { classes_plus } => classes + classes_plus,
        }
    }
}

impl ExpectedTensors {
    /// Checks the names, types and shapes of a checkpoint's `tensors`. Returns the number of
    /// classes, or `None` if the model has no head.
    pub(super) fn compare(&self, tensors: &Tensors) -> Result<Option<u64>, Difference> {
        let mut classes = None;
        for (name, shape) in &self.shapes {
            if !tensors.get(name).is_some_and(|tensor| fits(tensor, shape, &mut classes)) {
                return Err(Difference::Tensor(name.clone()));
            }
        }
        // The library renames tensors as it loads them, so an unknown tensor could replace another.
        for name in tensors.keys().filter(|name| !self.shapes.contains_key(*name)) {
            if !self.unused.iter().any(|ending| name.ends_with(ending)) {
                return Err(Difference::Tensor(name.clone()));
            }
        }
        Ok(classes)
    }
}

/// Returns whether `tensor` has floats of this `shape`. The first tensor that counts classes stores
/// their number in `classes`, and later tensors must agree with it.
fn fits(tensor: &StoredTensor, shape: &[Size], classes: &mut Option<u64>) -> bool {
    if !tensor.is_float() || tensor.shape().len() != shape.len() {
        return false;
    }
    for (expected, &size) in shape.iter().zip(tensor.shape()) {
        let is_right = match *expected {
            Size::Fixed(fixed) => size == fixed,
            Size::Classes { classes_plus } => {
                let count = size.saturating_sub(classes_plus);
                (1..=CLASSES_MAX).contains(&count) && count == *classes.get_or_insert(count)
            }
        };
        if !is_right {
            return false;
        }
    }
    true
}

/// Writes the shipped `graph` to `out`, with these `tensors` as its weights. The tensors must have
/// been compared.
pub(super) fn bind(graph: &[u8], tensors: &Tensors, out: &mut File) -> Result<(), ExportError> {
    let read = |name: &str| tensors.get(name).map(|tensor| read(name, tensor)).transpose();
    onnx::bind_inputs(graph, read, out)
}

/// Reads the tensor `name` as float32.
pub(super) fn read(name: &str, tensor: &StoredTensor) -> Result<FloatTensor, ExportError> {
    let data = tensor.read_floats().map_err(|error| read_error(name, tensor, error))?;
    // Catch the weights of a diverged training here. An export would notice them when it runs the
    // model, but a shipped graph gets no such test. Without an early exit, this vectorizes.
    let values = data.as_chunks().0.iter().map(|value| f32::from_le_bytes(*value));
    if !values.fold(true, |are_finite, value| are_finite & value.is_finite()) {
        return Err(invalid(&format!("the tensor {name}"), "it has NaN or infinity"));
    }
    Ok(FloatTensor { shape: tensor.shape().into(), data })
}

pub(super) fn read_error(name: &str, tensor: &StoredTensor, error: WeightsError) -> ExportError {
    match error {
        WeightsError::Io(cause) => ExportError::io(tensor.path())(cause),
        error => invalid(&format!("the tensor {name}"), error),
    }
}
