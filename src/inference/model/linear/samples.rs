//! Standardizes embeddings for training, a few at a time.

use std::ops::Range;

use ndarray::{Array1, Array2, Zip, aview1};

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
        let mut sums = Array1::<f64>::zeros(length);
        let mut squares = Array1::<f64>::zeros(length);
        for embedding in embeddings {
            Zip::from(&mut sums).and(&mut squares).and(*embedding).for_each(
                |sum, square, value| {
                    *sum += f64::from(*value);
                    *square += f64::from(*value).powi(2);
                },
            );
        }
        let count = embeddings.len() as f64;
        let mean = sums / count;
        let variance = squares / count - mean.pow2();
        let scale = variance.mapv(|variance| variance.max(STD_MIN.powi(2)).sqrt().recip() as f32);
        Samples { embeddings, mean: mean.mapv(|mean| mean as f32), scale }
    }

    /// Returns the standardized `rows`, with the shape `[rows, features]`.
    pub(super) fn block(&self, rows: Range<usize>) -> Array2<f32> {
        let mut block = Array2::zeros((rows.len(), self.mean.len()));
        for (row, embedding) in block.outer_iter_mut().zip(&self.embeddings[rows]) {
            let features = Zip::from(row).and(aview1(embedding)).and(&self.mean).and(&self.scale);
            features.for_each(|feature, value, mean, scale| *feature = (value - mean) * scale);
        }
        block
    }
}
