//! The loss of a linear probe: class-balanced cross-entropy with an L2 penalty on the weights.

use ndarray::linalg::general_mat_mul;
use ndarray::{Array2, Axis, s};
use rayon::prelude::*;

use super::lbfgs::Evaluated;
use super::predict;
use super::samples::Samples;

/// Weight of the summed loss relative to the L2 penalty (`C` in scikit-learn). A larger weight
/// rarely changes the top label, but raises its probability. With this weight, 99.7 % of the
/// predictions with a probability above 0.9 are correct on the flowers dataset.
const LOSS_WEIGHT: f32 = 0.02;
/// The number of samples that stay in a core's cache between the two matrix products.
const BLOCK_ROWS: usize = 256;
/// The samples are divided into at most this many shares, each with a gradient of its own. The
/// number is fixed, so that the rounding does not depend on the number of cores.
const SHARES_MAX: usize = 32;

/// The loss on some samples.
pub(super) struct Loss<'a> {
    samples: &'a Samples<'a>,
    labels: &'a [usize],
    /// The weight of a sample of each class. All classes have the same total weight.
    class_weights: Vec<f32>,
}

impl<'a> Loss<'a> {
    pub(super) fn new(samples: &'a Samples<'a>, labels: &'a [usize], classes: usize) -> Loss<'a> {
        let mut counts = vec![0_usize; classes];
        for label in labels {
            counts[*label] += 1;
        }
        let class_weights = counts.iter().map(|count| 1.0 / (classes * count) as f32).collect();
        Loss { samples, labels, class_weights }
    }

    /// Returns the loss and its gradient. `parameters` has the weights of each class in a row, and
    /// its bias in the last column.
    pub(super) fn evaluate(&self, parameters: &Array2<f32>) -> Evaluated {
        let rows = self.labels.len();
        let length = self.samples.mean.len();
        let share_rows = rows.div_ceil(SHARES_MAX).max(BLOCK_ROWS);
        let starts = Vec::from_iter((0..rows).step_by(share_rows));
        let decay = 1.0 / (LOSS_WEIGHT * rows as f32);
        let mut gradient = parameters * decay;
        gradient.column_mut(length).fill(0.0);
        let mut value = 0.5 * f64::from((&gradient * parameters).sum());
        // With many classes a gradient is large, so only one per core exists at a time.
        for starts in starts.chunks(rayon::current_num_threads()) {
            let of_share =
                |start: &usize| self.sum(parameters, *start, rows.min(start + share_rows));
            for share in starts.par_iter().map(of_share).collect::<Vec<_>>() {
                value += share.value;
                gradient += &share.gradient;
            }
        }
        Evaluated { value, gradient }
    }

    /// Returns the cross-entropy of the samples from `start` to `end`, and its gradient.
    fn sum(&self, parameters: &Array2<f32>, start: usize, end: usize) -> Evaluated {
        let length = self.samples.mean.len();
        let weights = parameters.slice(s![.., ..length]);
        let mut value = 0.0;
        let mut gradient = Array2::zeros(parameters.dim());
        for first in (start..end).step_by(BLOCK_ROWS) {
            let rows = first..end.min(first + BLOCK_ROWS);
            let labels = &self.labels[rows.clone()];
            let block = self.samples.block(rows);
            let mut residuals = predict(block.view(), weights, parameters.column(length));
            for (mut row, label) in residuals.outer_iter_mut().zip(labels) {
                let weight = self.class_weights[*label];
                value -= f64::from(weight * row[*label].max(f32::MIN_POSITIVE).ln());
                row[*label] -= 1.0;
                row *= weight;
            }
            let mut of_weights = gradient.slice_mut(s![.., ..length]);
            general_mat_mul(1.0, &residuals.t(), &block, 1.0, &mut of_weights);
            gradient.column_mut(length).scaled_add(1.0, &residuals.sum_axis(Axis(0)));
        }
        Evaluated { value, gradient }
    }
}
