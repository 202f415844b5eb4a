//! Matches two sets of boxes, whose order may differ.

use super::{Mismatch, Prediction};
use crate::postprocess::detection::{BoxDetail, Keypoint, iou, mask_overlap};

/// How far a keypoint or a rotated corner may move, as a share of the diagonal of its box.
const POINT_DISTANCE_MAX: f32 = 0.1;
/// A less confident keypoint is probably hidden, so its position means nothing.
const VISIBLE_CONFIDENCE_MIN: f32 = 0.5;

/// How much a box and its counterpart may differ. Their labels must be equal.
#[derive(Clone, Copy)]
pub struct BoxLimits {
    /// The largest difference of the confidences.
    pub confidence: f64,
    /// How far the boxes may be apart.
    pub position: Position,
}

/// A limit on the distance between two boxes.
#[derive(Clone, Copy)]
pub enum Position {
    /// Each coordinate may differ by this many pixels.
    Pixels(f64),
    /// The boxes must overlap, and their masks, keypoints or rotated corners must agree.
    Overlap {
        /// The smallest intersection over union of the boxes, and of their masks.
        iou_min: f32,
        /// The most pixels in which the masks may differ.
        mask_pixels_max: u64,
    },
}

impl BoxLimits {
    /// Returns how much two boxes differ in pixels and in confidence, if they are counterparts.
    fn distance(&self, one: &Prediction, other: &Prediction) -> Option<(f64, f64)> {
        let differences =
            [0, 1, 2, 3].map(|index| (one.corners[index] - other.corners[index]).abs());
        let confidence = (one.confidence - other.confidence).abs();
        let is_near = || match self.position {
            Position::Pixels(limit) => differences.iter().all(|pixels| *pixels <= limit),
            Position::Overlap { iou_min, mask_pixels_max } => {
                self.overlap(one, other, iou_min, mask_pixels_max)
            }
        };
        let is_same = one.label == other.label && confidence <= self.confidence && is_near();
        is_same.then(|| (differences.into_iter().fold(0.0, f64::max), confidence))
    }

    fn overlap(
        &self,
        one: &Prediction,
        other: &Prediction,
        iou_min: f32,
        mask_pixels_max: u64,
    ) -> bool {
        let [bounds, other_bounds] =
            [one, other].map(|found| found.corners.map(|value| value as f32));
        // An empty box overlaps nothing, not even itself.
        if !(bounds == other_bounds || iou(bounds, other_bounds) >= iou_min) {
            return false;
        }
        let reach = POINT_DISTANCE_MAX * distance([bounds[0], bounds[1]], [bounds[2], bounds[3]]);
        let are_near = |a: [f32; 2], b: [f32; 2]| distance(a, b) <= reach;
        let agree = |(a, b): (&Keypoint, &Keypoint)| {
            f64::from((a.confidence - b.confidence).abs()) <= self.confidence
                && (a.confidence < VISIBLE_CONFIDENCE_MIN || are_near([a.x, a.y], [b.x, b.y]))
        };
        match (&one.detail, &other.detail) {
            (Some(BoxDetail::Mask(a)), Some(BoxDetail::Mask(b))) => {
                let (intersection, union) = mask_overlap(a, b);
                union - intersection <= mask_pixels_max
                    && intersection as f32 >= iou_min * union as f32
            }
            (Some(BoxDetail::Keypoints(a)), Some(BoxDetail::Keypoints(b))) => {
                a.iter().zip(b).all(agree)
            }
            // The same rotated box can begin at any of its corners.
            (Some(BoxDetail::Corners(a)), Some(BoxDetail::Corners(b))) => {
                a.iter().all(|corner| b.iter().any(|other| are_near(*corner, *other)))
            }
            (a, b) => a == b,
        }
    }
}

/// Avoids `f32::hypot`, with which the programs would need glibc 2.35.
fn distance(a: [f32; 2], b: [f32; 2]) -> f32 {
    ((a[0] - b[0]).powi(2) + (a[1] - b[1]).powi(2)).sqrt()
}

/// How well sets of boxes match.
#[derive(Clone, Copy, Debug, Default)]
pub struct BoxMatch {
    /// The number of expected boxes that have a counterpart.
    pub count: usize,
    /// The largest difference of a coordinate between matched boxes, in pixels.
    pub pixels: f64,
    /// The largest difference of the confidence between matched boxes.
    pub confidence: f64,
    /// The number of boxes that were compared, of both sides together.
    pub total: usize,
    /// How many of the compared boxes have no counterpart.
    pub unmatched: usize,
}

impl BoxMatch {
    /// Adds the boxes of one image. Looks for a counterpart of each box above `threshold`, among
    /// all boxes of the other side.
    pub fn add_image(
        &mut self,
        actual: &[Prediction],
        expected: &[Prediction],
        threshold: f64,
        limits: BoxLimits,
    ) {
        self.add(actual, expected, threshold, limits);
        self.count += self.add(expected, actual, threshold, limits);
    }

    /// Matches each of `boxes` above `threshold` with the nearest of `others`, and records the
    /// differences. Returns the number of matches.
    fn add(
        &mut self,
        boxes: &[Prediction],
        others: &[Prediction],
        threshold: f64,
        limits: BoxLimits,
    ) -> usize {
        let mut matched = 0;
        for one in boxes.iter().filter(|one| one.confidence > threshold) {
            let candidates = others.iter().filter_map(|other| limits.distance(one, other));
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

    /// Accepts this match if most of its boxes have a counterpart.
    ///
    /// # Errors
    /// More than the fraction `unmatched_share` of the boxes have no counterpart.
    pub fn allow(self, unmatched_share: f64) -> Result<BoxMatch, Mismatch> {
        let BoxMatch { unmatched, total, .. } = self;
        let is_close = unmatched as f64 <= unmatched_share * total as f64;
        if is_close { Ok(self) } else { Err(Mismatch::Boxes { unmatched, total }) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn agree(first: BoxDetail, second: BoxDetail, mask_pixels_max: u64) -> bool {
        let [first, second] = [first, second].map(|detail| Prediction {
            corners: [0.0, 0.0, 3.0, 4.0],
            detail: Some(detail),
            ..Prediction::default()
        });
        let position = Position::Overlap { iou_min: 0.5, mask_pixels_max };
        BoxLimits { confidence: 0.0, position }.distance(&first, &second).is_some()
    }

    #[test]
    fn equal_boxes_differ_by_their_masks_and_corners() {
        // The digits count the pixels of background, of foreground, and of background.
        let mask = |counts: &str| BoxDetail::Mask(counts.into());
        assert!(agree(mask("264"), mask("363"), 2));
        assert!(!agree(mask("264"), mask("363"), 1));
        assert!(!agree(mask("228"), mask("327"), 2));
        let corners = |x| BoxDetail::Corners([[x, 0.0], [3.0, 2.0], [1.5, 4.0], [0.0, 2.0]]);
        assert!(agree(corners(1.5), corners(1.9), 0) && !agree(corners(1.5), corners(2.1), 0));
    }
}
