//! A linear probe, and its out-of-distribution detector.
//!
//! A softmax gives one of its classes to any input, often with a high probability. The detector
//! therefore bounds the probe's support: an image must resemble the examples of some class, or be a
//! good match for the name of one. It is a nearest class mean test (as in Lee et al., "A Simple
//! Unified Framework for Detecting Out-of-Distribution Samples", 2018), but without a covariance,
//! which a handful of examples cannot estimate.

use ndarray::{Array1, Array2, ArrayView1, Axis, aview1};

use crate::linear::LinearHead;
use crate::vector::{normalize, sigmoid};
use crate::zero_shot::Calibration;

/// An image resembles a class if its projection on the class mean reaches this fraction of that of
/// a typical example. Chosen on `data/scenes` and the flowers dataset.
const PROJECTION_FRACTION: f32 = 0.45;
/// Converts a projection to a logit. It affects only the confidence of `not sure`.
const PROJECTION_SCALE: f32 = 20.0;
/// Fewer examples say too little about the extent of a class.
pub const SUPPORT_EXAMPLES_MIN: usize = 3;

/// A classifier that was trained on embeddings.
pub struct Probe {
    /// One output per class.
    pub head: LinearHead,
    /// The probe applies to an image if any output is positive. Without it, it applies to all.
    pub support: Option<LinearHead>,
}

impl Probe {
    /// Trains a probe. The first three arguments are those of [`LinearHead::train`].
    ///
    /// It has a support if the backbone has a `calibration`, and each class has at least
    /// [`SUPPORT_EXAMPLES_MIN`] examples that resemble each other. A class of "everything else"
    /// does not, and then no image is out of distribution.
    ///
    /// # Panics
    ///
    /// As for [`LinearHead::train`], and if the calibration has another dimension.
    pub fn train(
        embeddings: &Array2<f32>,
        labels: &[usize],
        label_embeddings: &Array2<f32>,
        calibration: Option<&Calibration>,
    ) -> Probe {
        Probe {
            head: LinearHead::train(embeddings, labels, label_embeddings),
            support: calibration.and_then(|calibration| {
                fit_support(embeddings, labels, label_embeddings, calibration)
            }),
        }
    }
}

/// For each row of `embeddings` outside the `support`, returns the confidence that it is outside.
pub fn detect_outliers(support: Option<&LinearHead>, embeddings: &Array2<f32>) -> Vec<Option<f32>> {
    let Some(support) = support else {
        return vec![None; embeddings.nrows()];
    };
    let detect = |logits: ArrayView1<f32>| {
        let best = logits.iter().copied().fold(f32::MIN, f32::max);
        (best <= 0.0).then(|| sigmoid(-best))
    };
    support.logits(embeddings).outer_iter().map(detect).collect()
}

fn fit_support(
    embeddings: &Array2<f32>,
    labels: &[usize],
    label_embeddings: &Array2<f32>,
    calibration: &Calibration,
) -> Option<LinearHead> {
    let classes = label_embeddings.nrows();
    let has_name = |class: &usize| label_embeddings.row(*class).iter().any(|value| *value != 0.0);
    let named: Vec<usize> = (0..classes).filter(has_name).collect();
    let mut support = calibration.search_head(&label_embeddings.select(Axis(0), &named));
    let image_mean = aview1(&calibration.image_mean);
    for class in 0..classes {
        let members: Vec<usize> =
            (0..labels.len()).filter(|index| labels[*index] == class).collect();
        let examples = embeddings.select(Axis(0), &members) - image_mean;
        let threshold = PROJECTION_FRACTION * typical_projection(&examples)?;
        let direction = unit(examples.sum_axis(Axis(0)));
        let bias = -PROJECTION_SCALE * (threshold + direction.dot(&image_mean));
        support.push((direction * PROJECTION_SCALE).view(), bias);
    }
    Some(support)
}

/// Returns the mean projection of each centered example on the mean of the others (leave-one-out),
/// or `None` if the examples are too few, or have too little in common.
fn typical_projection(examples: &Array2<f32>) -> Option<f32> {
    if examples.nrows() < SUPPORT_EXAMPLES_MIN {
        return None;
    }
    let sum = examples.sum_axis(Axis(0));
    let projections = examples.map_axis(Axis(1), |example| example.dot(&unit(&sum - &example)));
    projections.mean().filter(|mean| *mean > projections.std(0.0))
}

fn unit(mut vector: Array1<f32>) -> Array1<f32> {
    normalize(vector.as_slice_mut().expect("the vector is contiguous"));
    vector
}

#[cfg(test)]
mod tests {
    use dlc_protocol::types::Rng;

    use super::*;

    const DIMENSIONS: usize = 32;

    /// Returns one noisy embedding near each of the given axes.
    fn embeddings(axes: &[usize], seed: u64) -> Array2<f32> {
        let mut rng = Rng::new(seed);
        Array2::from_shape_fn((axes.len(), DIMENSIONS), |(row, column)| {
            f32::from(u8::from(column == axes[row])) + 0.1 * (rng.next_f32() - 0.5)
        })
    }

    /// Trains on two classes of equal size, and returns which of the axes 0, 1 and 20 are outliers.
    fn outliers(axes: &[usize], names: &Array2<f32>) -> Vec<bool> {
        let zeros = vec![0.0; DIMENSIONS];
        let calibration = Calibration { image_mean: zeros.clone(), text_mean: zeros };
        let labels: Vec<usize> = (0..axes.len()).map(|index| 2 * index / axes.len()).collect();
        let probe = Probe::train(&embeddings(axes, 1), &labels, names, Some(&calibration));
        let detected = detect_outliers(probe.support.as_ref(), &embeddings(&[0, 1, 20], 2));
        detected.iter().map(Option::is_some).collect()
    }

    #[test]
    fn an_image_far_from_all_examples_is_an_outlier_unless_it_matches_a_class_name() {
        let axes = [0, 0, 0, 0, 1, 1, 1, 1];
        let mut names = Array2::zeros((2, DIMENSIONS));
        assert_eq!(outliers(&axes, &names), [false, false, true]);
        names[[1, 20]] = 0.1;
        assert_eq!(outliers(&axes, &names), [false; 3]);
    }

    #[test]
    fn a_tiny_or_catch_all_class_leaves_the_support_unbounded() {
        let names = Array2::zeros((2, DIMENSIONS));
        assert_eq!(outliers(&[0, 0, 1, 1], &names), [false; 3]);
        assert_eq!(outliers(&[0, 0, 0, 0, 0, 0, 2, 3, 4, 5, 6, 7], &names), [false; 3]);
    }
}
