//! Compares results with a reference: an exported model with its Python original, or a faster
//! execution with the CPU's float32. Each comparison returns how close the two are, or a [`Mismatch`] beyond the caller's
//! limit. NaN is beyond every limit.

mod boxes;
mod limits;

use std::collections::HashMap;

use dlc_types::model::OutputKind;
use serde::Deserialize;

pub use self::boxes::{BoxLimits, BoxMatch, Position};
pub use self::limits::Limits;
use crate::postprocess::classification;
use crate::postprocess::detection::{BoxDetail, Detection};

/// The L2 norm below which a vector is only rounding noise, as in some untrained models.
const NEGLIGIBLE_LENGTH: f64 = 1e-15;
/// Two opacities or depths are the same if they differ by no more than this share of their range.
const MAP_DIFFERENCE_MAX: f32 = 0.02;

/// A class of a classifier, or a box of a detector.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct Prediction {
    /// The name of the class.
    pub label: String,
    /// The confidence, from 0 to 1.
    pub confidence: f64,
    /// The box `[x0, y0, x1, y1]`, in pixels.
    #[serde(default)]
    pub corners: [f64; 4],
    /// The mask, the keypoints or the rotated corners of the box.
    #[serde(skip)]
    pub detail: Option<BoxDetail>,
}

impl From<Detection> for Prediction {
    fn from(Detection { label, confidence, bounds, detail, .. }: Detection) -> Prediction {
        Prediction { label, confidence: confidence.into(), corners: bounds.map(f64::from), detail }
    }
}

impl From<classification::Prediction> for Prediction {
    fn from((label, confidence): classification::Prediction) -> Prediction {
        Prediction { label, confidence: confidence.into(), ..Prediction::default() }
    }
}

fn dot(a: &[f32], b: &[f32]) -> f64 {
    a.iter().zip(b).map(|(a, b)| f64::from(*a) * f64::from(*b)).sum()
}

fn length(vector: &[f32]) -> f64 {
    dot(vector, vector).sqrt()
}

/// Returns the L2 distance between two vectors, relative to the norm of `expected`.
pub fn distance(actual: &[f32], expected: &[f32]) -> f64 {
    if actual.len() != expected.len() {
        return 1.0;
    }
    let difference: Vec<f32> = actual.iter().zip(expected).map(|(a, b)| a - b).collect();
    length(&difference) / length(expected).max(NEGLIGIBLE_LENGTH)
}

/// Returns the [`distance`] between two values of the output `name`.
///
/// # Errors
/// The distance exceeds `error_max`.
pub fn output(
    name: &str,
    actual: &[f32],
    expected: &[f32],
    error_max: f64,
) -> Result<f64, Mismatch> {
    let error = distance(actual, expected);
    if error <= error_max { Ok(error) } else { Err(Mismatch::Output { name: name.into(), error }) }
}

/// Returns the cosine similarity of two embeddings.
///
/// # Errors
/// The similarity is below `cosine_min`.
pub fn embedding(actual: &[f32], expected: &[f32], cosine_min: f64) -> Result<f64, Mismatch> {
    let actual_length = length(actual);
    let expected_length = length(expected);
    let cosine = if actual.len() != expected.len() {
        0.0
    } else if actual_length < NEGLIGIBLE_LENGTH && expected_length < NEGLIGIBLE_LENGTH {
        1.0
    } else {
        dot(actual, expected) / (actual_length * expected_length)
    };
    if cosine >= cosine_min { Ok(cosine) } else { Err(Mismatch::Embedding(cosine)) }
}

/// Returns the fraction of the pixels in which two masks or depth maps differ.
///
/// # Errors
/// The fraction exceeds `share_max`.
pub fn map(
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
    let share = changed_share(actual, expected, tolerance);
    if share <= share_max { Ok(share) } else { Err(Mismatch::Map(share)) }
}

/// Returns the fraction of the values that differ by more than `tolerance`.
fn changed_share(actual: &[f32], expected: &[f32], tolerance: f32) -> f64 {
    if actual.len() != expected.len() {
        return 1.0;
    }
    let equal = actual.iter().zip(expected).filter(|(a, b)| (*a - *b).abs() <= tolerance).count();
    (actual.len() - equal) as f64 / actual.len().max(1) as f64
}

/// Compares the `actual` labels, best first, with all `expected` predictions, and returns the
/// largest difference of a confidence. Classes with similar confidences may change places, and may
/// share a label.
///
/// # Errors
/// The difference exceeds `difference_max`.
pub fn ranking(
    actual: &[(String, f32)],
    expected: &[Prediction],
    difference_max: f64,
) -> Result<f64, Mismatch> {
    let mut by_label: HashMap<&str, Vec<f64>> = HashMap::new();
    for class in expected {
        by_label.entry(&class.label).or_default().push(class.confidence);
    }
    let best = expected.iter().map(|class| class.confidence).fold(0.0, f64::max);
    // Without any label, -1 puts the difference beyond the limit.
    let actual_best = actual.first().map_or(-1.0, |(_, confidence)| f64::from(*confidence));
    let mut largest = (best - actual_best).abs();
    for (label, confidence) in actual {
        let candidates = by_label.get(label.as_str()).into_iter().flatten();
        let differences = candidates.map(|other| (other - f64::from(*confidence)).abs());
        largest = largest.max(differences.fold(1.0, f64::min));
    }
    if largest <= difference_max { Ok(largest) } else { Err(Mismatch::Confidence(largest)) }
}

/// Raises the `largest` difference so far to `value`. `None` means that nothing was compared yet.
pub fn record_max(largest: &mut Option<f64>, value: f64) {
    *largest = Some(largest.unwrap_or(0.0).max(value));
}

/// How a result differs from its reference.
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
    /// The best label has changed, although it was not nearly tied.
    #[error("the label {expected:?} becomes {actual:?}")]
    Label {
        /// The best label of the result.
        actual: String,
        /// The best label of the reference.
        expected: String,
    },
    /// The embeddings differ. Holds their cosine similarity.
    #[error("the embedding has a cosine similarity of only {0:.4}")]
    Embedding(f64),
    /// Some boxes have no counterpart.
    #[error("{unmatched} of {total} boxes differ")]
    Boxes {
        /// The number of boxes that only one side has found.
        unmatched: usize,
        /// The number of compared boxes of both sides together.
        total: usize,
    },
    /// The per-pixel maps differ. Holds the fraction of the pixels that differ.
    #[error("{:.1} % of the pixels differ", 100.0 * .0)]
    Map(f64),
    /// The maps differ in few pixels, which are this large a fraction of their foreground.
    #[error("{:.0} % of the foreground differs", 100.0 * .0)]
    Foreground(f64),
    /// There is an error instead of a result.
    #[error("it fails ({0})")]
    NoResult(String),
}
