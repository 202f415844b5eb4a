//! Compares dlc's results with the results of the original Python model. Each comparison returns
//! how close they are, or a [`Mismatch`] beyond its tolerance. NaN is beyond every tolerance.
//!
//! A level is one step of an 8-bit pixel value. A map is a result with one class, opacity or depth
//! per pixel.

use dlc_model::postprocess::classification::{self, USUAL_TOP};
use dlc_model::postprocess::detection::{DEFAULT_THRESHOLD, Detection};
use dlc_protocol::model::OutputKind;
use serde::Deserialize;

/// The tolerance for the mean difference of two input tensors, in 8-bit levels. It admits the
/// different rounding of Pillow and torchvision, but not a different filter.
const LEVELS_MAX: f64 = 0.5;
/// The tolerance for the relative error of an output, given the same input.
const OUTPUT_ERROR_MAX: f64 = 0.005;
/// The L2 norm below which a vector is only rounding noise, as in some untrained models.
const NEGLIGIBLE_LENGTH: f64 = 1e-15;
const CONFIDENCE_DIFFERENCE_MAX: f64 = 0.02;
const COSINE_MIN: f64 = 0.999;
const BOX_PIXELS_MAX: f64 = 4.0;
/// The fraction of the boxes that may differ at a confidence threshold of 0, where rounding decides
/// between equal scores.
const UNMATCHED_SHARE_MAX: f64 = 0.05;
/// The exporter stores at most this many values of an output, which are evenly spaced.
const STORED_VALUES_MAX: usize = 1 << 20;
/// Two opacities or depths are the same if they differ by no more than this share of their range.
const MAP_DIFFERENCE_MAX: f32 = 0.02;
/// The fraction of the pixels in a mask or a depth map that may differ from Python's for the same
/// input, because rounding decides between two classes with nearly equal scores.
pub(super) const TIED_PIXELS_MAX: f64 = 0.002;
/// The fraction of the pixels in a mask or a depth map that may differ from Python's if the input
/// tensors differ by rounding.
pub(super) const ROUNDED_PIXELS_MAX: f64 = 0.02;

/// A class of a classifier, or a box of a detector.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Prediction {
    label: String,
    confidence: f64,
    #[serde(default)]
    corners: [f64; 4],
}

impl From<Detection> for Prediction {
    fn from(Detection { label, confidence, bounds, .. }: Detection) -> Prediction {
        Prediction { label, confidence: confidence.into(), corners: bounds.map(f64::from) }
    }
}

impl From<classification::Prediction> for Prediction {
    fn from((label, confidence): classification::Prediction) -> Prediction {
        Prediction { label, confidence: confidence.into(), corners: [0.0; 4] }
    }
}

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

fn dot(a: &[f32], b: &[f32]) -> f64 {
    a.iter().zip(b).map(|(a, b)| f64::from(*a) * f64::from(*b)).sum()
}

fn length(vector: &[f32]) -> f64 {
    dot(vector, vector).sqrt()
}

/// Returns the L2 distance between two outputs, relative to the norm of `expected`.
pub(super) fn output(name: &str, actual: &[f32], expected: &[f32]) -> Result<f64, Mismatch> {
    // The exporter subsamples a large output, but release 0.1 stored all values.
    let step = if actual.len() == expected.len() {
        1
    } else {
        actual.len().div_ceil(STORED_VALUES_MAX).max(1)
    };
    let actual = Vec::from_iter(actual.iter().step_by(step).copied());
    let difference: Vec<f32> = actual.iter().zip(expected).map(|(a, b)| a - b).collect();
    let error = if actual.len() == expected.len() {
        length(&difference) / length(expected).max(NEGLIGIBLE_LENGTH)
    } else {
        1.0
    };
    if error <= OUTPUT_ERROR_MAX {
        Ok(error)
    } else {
        Err(Mismatch::Output { name: name.into(), error })
    }
}

/// Returns the cosine similarity of two embeddings.
pub(super) fn embedding(actual: &[f32], expected: &[f32]) -> Result<f64, Mismatch> {
    let actual_length = length(actual);
    let expected_length = length(expected);
    let cosine = if actual.len() != expected.len() {
        0.0
    } else if actual_length < NEGLIGIBLE_LENGTH && expected_length < NEGLIGIBLE_LENGTH {
        1.0
    } else {
        dot(actual, expected) / (actual_length * expected_length)
    };
    if cosine >= COSINE_MIN { Ok(cosine) } else { Err(Mismatch::Embedding(cosine)) }
}

/// Returns the fraction of the pixels in which two masks or depth maps differ. Fails if it exceeds
/// `share_max`.
pub(super) fn map(
    kind: OutputKind,
    actual: &[f32],
    expected: &[f32],
    share_max: f64,
) -> Result<f64, Mismatch> {
    let extreme =
        |choose: fn(f32, f32) -> f32| expected.iter().copied().reduce(choose).unwrap_or(0.0);
    let min = extreme(f32::min);
    let max = extreme(f32::max);
    let tolerance = match kind {
        OutputKind::Segmentation => 0.0,
        OutputKind::Matting => MAP_DIFFERENCE_MAX,
        // The depths of an untrained model can be equal but for rounding.
        _ => MAP_DIFFERENCE_MAX * (max - min).max(1e-3 * max.abs()),
    };
    let equal = actual.iter().zip(expected).filter(|(a, b)| (*a - *b).abs() <= tolerance).count();
    let share =
        if actual.len() == expected.len() { 1.0 - equal as f64 / actual.len() as f64 } else { 1.0 };
    if share <= share_max { Ok(share) } else { Err(Mismatch::Map(share)) }
}

/// Compares our best labels with all `expected` predictions, and returns the largest difference of
/// a confidence. Classes with similar confidences may change places, and may share a label.
pub(super) fn ranking(actual: &[(String, f32)], expected: &[Prediction]) -> Result<f64, Mismatch> {
    let best = expected.iter().map(|class| class.confidence).fold(0.0, f64::max);
    // If dlc has no label, -1 puts the difference beyond the tolerance.
    let actual_best = actual.first().map_or(-1.0, |(_, confidence)| f64::from(*confidence));
    let mut largest = (best - actual_best).abs();
    for (label, confidence) in actual.iter().take(USUAL_TOP as usize) {
        let classes = expected.iter().filter(|class| class.label == *label);
        let differences = classes.map(|class| (class.confidence - f64::from(*confidence)).abs());
        largest = largest.max(differences.fold(1.0, f64::min));
    }
    let is_close = largest <= CONFIDENCE_DIFFERENCE_MAX;
    if is_close { Ok(largest) } else { Err(Mismatch::Confidence(largest)) }
}

/// How well two sets of boxes match.
#[derive(Debug, Default)]
pub(super) struct BoxMatch {
    /// The number of expected boxes that have a counterpart.
    pub(super) count: usize,
    /// The largest difference of a coordinate between matched boxes, in pixels.
    pub(super) pixels: f64,
    /// The largest difference of the confidence between matched boxes.
    pub(super) confidence: f64,
    /// The number of boxes that were compared, from dlc and from Python together.
    total: usize,
    unmatched: usize,
}

impl BoxMatch {
    /// Looks for a counterpart of each box above `threshold`, among all boxes of the other side.
    fn new(actual: &[Prediction], expected: &[Prediction], threshold: f64) -> BoxMatch {
        let mut result = BoxMatch::default();
        result.add(actual, expected, threshold);
        result.count = result.add(expected, actual, threshold);
        result
    }

    /// Matches each of `boxes` above `threshold` with the nearest of `others`, and records the
    /// differences. Returns the number of matches.
    fn add(&mut self, boxes: &[Prediction], others: &[Prediction], threshold: f64) -> usize {
        let mut matched = 0;
        for one in boxes.iter().filter(|one| one.confidence > threshold) {
            let candidates = others.iter().filter_map(|other| distance(one, other));
            self.total += 1;
            match candidates.min_by(|a, b| a.0.total_cmp(&b.0)) {
                Some((pixels, confidence)) => {
                    matched += 1;
                    self.pixels = self.pixels.max(pixels);
                    self.confidence = self.confidence.max(confidence);
                }
                None => self.unmatched += 1,
            }
        }
        matched
    }

    /// Fails if more than the fraction `unmatched_share` of the boxes have no counterpart.
    fn allow(self, unmatched_share: f64) -> Result<BoxMatch, Mismatch> {
        let BoxMatch { unmatched, total, .. } = self;
        let is_close = unmatched as f64 <= unmatched_share * total as f64;
        if is_close { Ok(self) } else { Err(Mismatch::Boxes { unmatched, total }) }
    }
}

/// Returns how much two boxes differ in pixels and in confidence, if they have the same label and
/// both differences are within their tolerances.
fn distance(one: &Prediction, other: &Prediction) -> Option<(f64, f64)> {
    let differences = [0, 1, 2, 3].map(|index| (one.corners[index] - other.corners[index]).abs());
    let confidence = (one.confidence - other.confidence).abs();
    let is_same = one.label == other.label
        && differences.iter().all(|pixels| *pixels <= BOX_PIXELS_MAX)
        && confidence <= CONFIDENCE_DIFFERENCE_MAX;
    is_same.then(|| (differences.into_iter().fold(0.0, f64::max), confidence))
}

/// Compares dlc's boxes (`actual`) with the original model's boxes (`expected`) for the same input,
/// without a confidence threshold.
pub(super) fn all_boxes(
    actual: &[Prediction],
    expected: &[Prediction],
) -> Result<BoxMatch, Mismatch> {
    let mut result = BoxMatch::new(actual, expected, 0.0);
    // Matching is not one-to-one, so a surplus box can match too. Compare the counts as well.
    result.unmatched = result.unmatched.max(actual.len().abs_diff(expected.len()));
    result.allow(UNMATCHED_SHARE_MAX)
}

/// Compares the boxes that a user gets by default, except those so close to the threshold, or to
/// the least confident box that the detector keeps, that a slightly different input could drop
/// them.
pub(super) fn confident_boxes(
    actual: &[Prediction],
    expected: &[Prediction],
) -> Result<BoxMatch, Mismatch> {
    let last = expected.iter().map(|found| found.confidence).reduce(f64::min).unwrap_or(0.0);
    let threshold = last.max(DEFAULT_THRESHOLD.into()) + CONFIDENCE_DIFFERENCE_MAX;
    BoxMatch::new(actual, expected, threshold).allow(0.0)
}

/// How dlc differs from the original pipeline on one image.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum Mismatch {
    /// The input tensors have different shapes, `[channels, height, width]`.
    #[error("its preprocessing makes a tensor of {actual:?} instead of {expected:?}")]
    InputShape {
        /// The shape of dlc's tensor.
        actual: [usize; 3],
        /// The shape of Python's tensor.
        expected: [usize; 3],
    },
    /// The input tensors differ. Holds their mean difference in 8-bit levels.
    #[error("its preprocessing (resize, crop or normalization) differs by {0:.1} of 255 levels")]
    Pixels(f64),
    /// An output differs although the input is the same.
    #[error("the output {name} differs by {:.1} %", 100.0 * .error)]
    Output {
        /// The output's name.
        name: String,
        /// The relative error.
        error: f64,
    },
    /// The confidences differ. Holds the largest difference.
    #[error("a confidence differs by {0:.3}")]
    Confidence(f64),
    /// The embeddings differ. Holds their cosine similarity.
    #[error("the embedding has a cosine similarity of only {0:.4}")]
    Embedding(f64),
    /// Some boxes have no counterpart.
    #[error("{unmatched} of {total} boxes differ")]
    Boxes {
        /// The number of boxes that only dlc or only Python has found.
        unmatched: usize,
        /// The number of compared boxes from dlc and from Python together.
        total: usize,
    },
    /// The per-pixel maps differ. Holds the fraction of the pixels that differ.
    #[error("{:.1} % of the pixels differ", 100.0 * .0)]
    Map(f64),
    /// dlc has an error instead of a result.
    #[error("it fails ({0})")]
    NoResult(String),
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(label: &str, confidence: f64, left: f64) -> Prediction {
        Prediction { label: label.into(), confidence, corners: [left, 0.0, 100.0, 100.0] }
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
