//! Named tensors: what a backend computes for one image, and what a postprocessor turns into a row.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The output with one probability per class, `[classes]`.
pub const PROBABILITIES: &str = "probabilities";
/// The output with the input of the last layer, `[dimensions]`. It is not normalized.
pub const EMBEDDING: &str = "embedding";

/// One output of a model for one image, without the batch dimension.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Tensor {
    /// The size of each dimension. Their product is the length of `values`.
    pub shape: Vec<usize>,
    /// The elements in row-major order.
    pub values: Vec<f32>,
}

/// The outputs of a model for one image, by name.
pub type NamedTensors = BTreeMap<String, Tensor>;

impl Tensor {
    /// Creates a tensor with one dimension.
    pub fn vector(values: Vec<f32>) -> Tensor {
        Tensor { shape: vec![values.len()], values }
    }
}
