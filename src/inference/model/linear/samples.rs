//! Standardizes embeddings for training, a few at a time.

use std::ops::Range;

use ndarray::{Array1, Array2};

/// Lower bound on a feature's standard deviation, so that near-constant features are not amplified.
const STD_MIN: f64 = 1e-3;

/// Embeddings, and what gives each of their features the mean 0 and the variance 1.
pub(super) struct Samples<'a> {
    embeddings: &'a [&'a [f32]],
    pub(super) mean: Array1<f32>,
    /// The reciprocal of each feature's standard deviation.
    pub(super) scale: Array1<f32>,
}

impl<'a> Samples<'a> {
    pub(super) fn new(embeddings: &'a [&'a [f32]]) -> Samples<'a> {
        let length = embeddings.first().map_or(0, |first| first.len());
        let mut sums = vec![0.0; length];
        let mut squares = vec![0.0; length];
        for embedding in embeddings {
            assert_eq!(embedding.len(), length);
            for ((sum, square), value) in sums.iter_mut().zip(&mut squares).zip(*embedding) {
                *sum += f64::from(*value);
                *square += f64::from(*value).powi(2);
            }
        }
        let count = embeddings.len() as f64;
        let mean = Array1::from(sums) / count;
        let variance = Array1::from(squares) / count - mean.pow2();
        let scale = variance.mapv(|variance| variance.max(STD_MIN.powi(2)).sqrt().recip() as f32);
        Samples { embeddings, mean: mean.mapv(|mean| mean as f32), scale }
    }

    /// Returns the standardized `rows`, with the shape `[rows, features]`.
    pub(super) fn block(&self, rows: Range<usize>) -> Array2<f32> {
        // Slices are vectorized, whereas ndarray's own loops are not even inlined.
        let mean = self.mean.as_slice().expect("the array is contiguous");
        let scale = self.scale.as_slice().expect("the array is contiguous");
        let shape = (rows.len(), mean.len());
        let mut values = Vec::with_capacity(shape.0 * shape.1);
        for embedding in &self.embeddings[rows] {
            let features = embedding.iter().zip(mean).zip(scale);
            values.extend(features.map(|((value, mean), scale)| (value - mean) * scale));
        }
        Array2::from_shape_vec(shape, values).expect("all embeddings have one length")
    }
}
