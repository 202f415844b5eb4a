//! The limits within which dlc's results must [agree](dlc_model::compare) with the results of the
//! original Python model.
//!
//! A level is one step of an 8-bit pixel value.

use dlc_model::compare::{self, BoxLimits, BoxMatch, Limits, Position};
pub(super) use dlc_model::compare::{Mismatch, Prediction, map};
use dlc_model::postprocess::classification::USUAL_TOP;
use dlc_model::postprocess::detection::DEFAULT_THRESHOLD;

/// The tolerance for the mean difference of two input tensors, in 8-bit levels. It admits the
/// different rounding of Pillow and torchvision, but not a different filter.
const LEVELS_MAX: f64 = 0.5;
const LIMITS: Limits = Limits::VERIFICATION;
const BOX_LIMITS: BoxLimits = BoxLimits {
    confidence: LIMITS.box_confidence,
    position: Position::Pixels(LIMITS.box_pixels.expect("verification limits each coordinate")),
};
/// The exporter stores at most this many values of an output, which are evenly spaced.
const STORED_VALUES_MAX: usize = 1 << 20;
/// The fraction of the pixels in a mask or a depth map that may differ from Python's for the same
/// input, because rounding decides between two classes with nearly equal scores.
pub(super) const TIED_PIXELS_MAX: f64 = 0.002;
/// The fraction of the pixels in a mask or a depth map that may differ from Python's if the input
/// tensors differ by rounding.
pub(super) const ROUNDED_PIXELS_MAX: f64 = 0.02;

/// Returns the mean difference of input tensors of the same shape, in 8-bit levels. `std` has the
/// standard deviation by which each channel was normalized.
pub(super) fn levels(actual: &[f32], expected: &[f32], std: &[f32]) -> f64 {
    let plane = actual.len() / std.len();
    let differences = actual.iter().zip(expected).enumerate();
    let differences = differences.map(|(index, (a, b))| ((a - b) * std[index / plane]).abs());
    255.0 * differences.map(f64::from).sum::<f64>() / actual.len() as f64
}

/// Checks a mean pixel difference from [`levels`] against its tolerance.
pub(super) fn pixels(levels: f64) -> Result<f64, Mismatch> {
    if levels <= LEVELS_MAX { Ok(levels) } else { Err(Mismatch::Pixels(levels)) }
}

/// Returns the L2 distance between two outputs, relative to the norm of `expected`.
pub(super) fn output(name: &str, actual: &[f32], expected: &[f32]) -> Result<f64, Mismatch> {
    // The exporter subsamples a large output.
    let step = actual.len().div_ceil(STORED_VALUES_MAX).max(1);
    let actual = Vec::from_iter(actual.iter().step_by(step).copied());
    compare::output(name, &actual, expected, LIMITS.output_error)
}

/// Returns the cosine similarity of two embeddings.
pub(super) fn embedding(actual: &[f32], expected: &[f32]) -> Result<f64, Mismatch> {
    compare::embedding(actual, expected, LIMITS.cosine)
}

/// Compares our best labels with all `expected` predictions, and returns the largest difference of
/// a confidence.
pub(super) fn ranking(actual: &[(String, f32)], expected: &[Prediction]) -> Result<f64, Mismatch> {
    let best = &actual[..actual.len().min(USUAL_TOP as usize)];
    compare::ranking(best, expected, LIMITS.probability)
}

/// Compares dlc's boxes (`actual`) with the original model's boxes (`expected`) for the same input,
/// without a confidence threshold.
pub(super) fn all_boxes(
    actual: &[Prediction],
    expected: &[Prediction],
) -> Result<BoxMatch, Mismatch> {
    let mut result = BoxMatch::default();
    result.add_image(actual, expected, 0.0, BOX_LIMITS);
    // Matching is not one-to-one, so a surplus box can match too. Compare the counts as well.
    result.unmatched = result.unmatched.max(actual.len().abs_diff(expected.len()));
    result.allow(LIMITS.unmatched_boxes)
}

/// Compares the boxes that a user gets by default, except those so close to the threshold, or to
/// the least confident box that the detector keeps, that a slightly different input could drop
/// them.
pub(super) fn confident_boxes(
    actual: &[Prediction],
    expected: &[Prediction],
) -> Result<BoxMatch, Mismatch> {
    let last = expected.iter().map(|found| found.confidence).reduce(f64::min).unwrap_or(0.0);
    let threshold = last.max(DEFAULT_THRESHOLD.into()) + LIMITS.box_confidence;
    let mut result = BoxMatch::default();
    result.add_image(actual, expected, threshold, BOX_LIMITS);
    result.allow(0.0)
}

#[cfg(test)]
mod tests {
    use dlc_types::model::OutputKind;

    use super::*;

    fn found(label: &str, confidence: f64, left: f64) -> Prediction {
        Prediction {
            label: label.into(),
            confidence,
            corners: [left, 0.0, 100.0, 100.0],
            detail: None,
        }
    }

    #[test]
    fn boxes_are_sets_without_those_near_the_threshold() {
        let expected = [found("cat", 0.9, 0.0), found("dog", 0.51, 9.0), found("cat", 0.1, 50.0)];
        let reordered = [found("cat", 0.1, 51.0), found("dog", 0.5, 9.0), found("cat", 0.91, 3.0)];
        assert_eq!(all_boxes(&reordered, &expected).unwrap().count, 3);
        let only_best = &expected[..1];
        assert_eq!(confident_boxes(only_best, &expected).unwrap().count, 1);
        assert!(all_boxes(only_best, &expected).is_err());
        for wrong in [found("dog", 0.9, 0.0), found("cat", 0.87, 0.0), found("cat", 0.9, 5.0)] {
            let mismatch = confident_boxes(&[wrong], &expected).unwrap_err();
            assert_eq!(mismatch, Mismatch::Boxes { unmatched: 2, total: 2 });
        }
    }

    #[test]
    fn a_ranking_needs_the_right_labels_and_the_best_class() {
        let expected = [found("a", 0.2, 0.0), found("b", 0.7, 0.0), found("a", 0.1, 0.0)];
        assert!(ranking(&[("b".into(), 0.69), ("a".into(), 0.21)], &expected).is_ok());
        for (label, confidence) in [("a", 0.7), ("a", 0.2), ("c", 0.7), ("b", 0.75)] {
            assert!(ranking(&[(label.into(), confidence)], &expected).is_err(), "{label}");
        }
        assert!(ranking(&[], &expected).is_err());
    }

    #[test]
    fn maps_may_differ_in_a_share_of_their_pixels() {
        let expected = [0.0, 100.0, 50.0, 50.0];
        let actual = [0.0, 100.0, 51.0, 53.0];
        assert_eq!(map(OutputKind::Depth, &actual, &expected, 0.25), Ok(0.25));
        assert_eq!(
            map(OutputKind::Segmentation, &actual, &expected, 0.25),
            Err(Mismatch::Map(0.5))
        );
        assert!(map(OutputKind::Depth, &expected[..3], &expected, 0.25).is_err());
    }

    #[test]
    fn small_values_are_compared_relatively_and_nan_never_agrees() {
        assert!(output("logits", &[1e-6, 2e-6], &[2e-6, 1e-6]).is_err());
        assert!(output("logits", &[1.0, f32::NAN], &[1.0, 2.0]).is_err());
        assert!(embedding(&[1.0, f32::NAN], &[1.0, 2.0]).is_err());
        assert!(embedding(&[0.0, 0.0], &[1.0, 2.0]).is_err());
        assert!(embedding(&[0.0, 0.0], &[0.0, 0.0]).is_ok());
        let pixels =
            |actual: &[f32], expected: &[f32], std: &[f32]| pixels(levels(actual, expected, std));
        assert!(pixels(&[f32::NAN], &[0.0], &[1.0]).is_err());
        assert!(
            pixels(&[0.01], &[0.0], &[0.1]).is_ok() && pixels(&[0.01], &[0.0], &[1.0]).is_err()
        );
    }
}
