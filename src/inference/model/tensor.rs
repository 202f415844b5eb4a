//! Tensors: what a model takes for one image, and what a postprocessor turns into a row.

use std::collections::BTreeMap;

pub use dlc_image::InputTensor;

/// The output of LeNet and ResNet-50 with one probability per class, `[classes]`.
pub const PROBABILITIES: &str = "probabilities";
/// The output of LeNet and ResNet-50 that holds the input of their last layer, `[dimensions]`. It
/// is not normalized.
pub const EMBEDDING: &str = "embedding";

/// One output of a model for one image, without the batch dimension.
#[derive(Clone, Debug, PartialEq)]
pub struct Tensor {
    /// The size of each dimension. Their product is the number of `elements`.
    pub shape: Vec<usize>,
    /// The tensor's values, in row-major order.
    pub elements: Elements,
}

/// The elements of a [`Tensor`].
#[derive(Clone, Debug, PartialEq)]
pub enum Elements {
    /// Floats of any precision.
    Floats(Vec<f32>),
    /// Integers of any width, or Booleans.
    Integers(Vec<i64>),
}

/// The outputs of a model for one image, by name.
pub type NamedTensors = BTreeMap<String, Tensor>;

impl Tensor {
    /// Creates a tensor of floats.
    pub fn new(shape: Vec<usize>, values: Vec<f32>) -> Tensor {
        Tensor { shape, elements: Elements::Floats(values) }
    }

    /// Creates a tensor with one dimension.
    pub fn vector(values: Vec<f32>) -> Tensor {
        Tensor::new(vec![values.len()], values)
    }

    /// Returns the number of elements.
    pub fn element_count(&self) -> usize {
        match &self.elements {
            Elements::Floats(values) => values.len(),
            Elements::Integers(values) => values.len(),
        }
    }

    /// Returns the elements as floats.
    pub fn into_floats(self) -> Vec<f32> {
        match self.elements {
            Elements::Floats(values) => values,
            Elements::Integers(values) => values.into_iter().map(|value| value as f32).collect(),
        }
    }

    /// Returns whether at most one dimension has more than one element.
    pub fn is_vector(&self) -> bool {
        self.shape.iter().filter(|size| **size != 1).count() <= 1
    }

    /// Returns whether no element is NaN or infinite.
    pub fn is_finite(&self) -> bool {
        match &self.elements {
            // Unlike `all`, a fold without an early exit is vectorized.
            Elements::Floats(values) => {
                values.iter().fold(true, |is_finite, value| is_finite & value.is_finite())
            }
            Elements::Integers(_) => true,
        }
    }

    /// Keeps only the first `count` slices of the first dimension, which must have that many.
    pub fn truncate(&mut self, count: usize) {
        self.shape[0] = count;
        let length = self.shape.iter().product();
        match &mut self.elements {
            Elements::Floats(values) => values.truncate(length),
            Elements::Integers(values) => values.truncate(length),
        }
    }

    /// Returns the slice at `index` of the first dimension, without that dimension.
    ///
    /// # Panics
    ///
    /// Panics if there is no such slice.
    pub fn slice(&self, index: usize) -> Tensor {
        let shape = self.shape[1..].to_vec();
        let length: usize = shape.iter().product();
        let range = index * length..(index + 1) * length;
        let elements = match &self.elements {
            Elements::Floats(values) => Elements::Floats(values[range].to_vec()),
            Elements::Integers(values) => Elements::Integers(values[range].to_vec()),
        };
        Tensor { shape, elements }
    }
}
