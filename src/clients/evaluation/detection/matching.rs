//! Assigns the detections of one image and class to its true boxes, by COCO's greedy rule.

use std::ops::RangeInclusive;

/// The number of IoU thresholds: 0.50, 0.55, … 0.95.
pub(super) const IOU_THRESHOLDS: usize = 10;
/// COCO's ranges of areas in square pixels: all, small, medium and large objects.
pub(super) const AREA_RANGES: [RangeInclusive<f64>; 4] =
    [0.0..=1e10, 0.0..=32.0 * 32.0, 32.0 * 32.0..=96.0 * 96.0, 96.0 * 96.0..=1e10];

/// Returns the IoU threshold with this index. Rounds exactly as `numpy.linspace` does, so that an
/// IoU right on the threshold counts as it does in pycocotools.
pub(super) fn iou_threshold(index: usize) -> f64 {
    index as f64 * ((0.95 - 0.5) / (IOU_THRESHOLDS - 1) as f64) + 0.5
}

/// An upright rectangle, in pixels from the top left corner of its image.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Rectangle {
    /// The left edge.
    pub x: f64,
    /// The top edge.
    pub y: f64,
    /// The distance to the right edge.
    pub width: f64,
    /// The distance from the rectangle's top edge to its bottom edge.
    pub height: f64,
}

impl Rectangle {
    /// Converts `[x0, y0, x1, y1]`.
    pub(super) fn from_corners(corners: [f32; 4]) -> Rectangle {
        let [x, y, right, bottom] = corners.map(f64::from);
        Rectangle { x, y, width: right - x, height: bottom - y }
    }

    pub(super) fn area(&self) -> f64 {
        self.width * self.height
    }

    pub(crate) fn intersection(&self, other: &Rectangle) -> f64 {
        let width = (self.x + self.width).min(other.x + other.width) - self.x.max(other.x);
        let height = (self.y + self.height).min(other.y + other.height) - self.y.max(other.y);
        width.max(0.0) * height.max(0.0)
    }
}

/// An annotated object, or a region with a crowd of objects.
#[derive(Clone, Copy, Debug)]
pub(super) struct TrueBox {
    pub(super) class: usize,
    pub(super) rectangle: Rectangle,
    /// The area of the object's mask, which decides whether it is small, medium or large.
    pub(super) area: f64,
    pub(super) is_crowd: bool,
}

impl TrueBox {
    /// Returns whether a detector must find this box when objects with these `areas` are evaluated.
    pub(super) fn is_required(&self, areas: &RangeInclusive<f64>) -> bool {
        !self.is_crowd && areas.contains(&self.area)
    }

    /// Returns the IoU with `detection`. For a crowd region, returns the fraction of `detection`
    /// that lies inside the region.
    fn overlap(&self, detection: &Rectangle) -> f64 {
        let intersection = self.rectangle.intersection(detection);
        // Avoid dividing 0 by 0 for an empty box.
        if intersection == 0.0 {
            return 0.0;
        }
        if self.is_crowd {
            return intersection / detection.area();
        }
        intersection / (detection.area() + self.rectangle.area() - intersection)
    }
}

/// Whether a detection is a true positive, a false positive, or left out of the metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The detection matches the true box with this index.
    TruePositive(usize),
    FalsePositive,
    /// The detection is in a crowd region, or concerns an object outside the evaluated size range.
    Ignored,
}

/// The detections and the true boxes of one image and class.
pub(super) struct Matcher<'a> {
    truths: &'a [TrueBox],
    detections: Vec<Candidates>,
}

/// A detection with the true boxes that it can match at the lowest threshold.
struct Candidates {
    area: f64,
    /// The index of each true box and its overlap with the detection, by ascending index.
    overlaps: Vec<(usize, f64)>,
}

impl<'a> Matcher<'a> {
    /// Computes the overlaps between `truths` and `detections`, which must be sorted by descending
    /// confidence.
    pub(super) fn new(
        truths: &'a [TrueBox],
        detections: impl Iterator<Item = Rectangle>,
    ) -> Matcher<'a> {
        let find_candidates = |detection: Rectangle| {
            let overlaps = truths.iter().map(|truth| truth.overlap(&detection)).enumerate();
            let overlaps = overlaps.filter(|(_, overlap)| *overlap >= iou_threshold(0)).collect();
            Candidates { area: detection.area(), overlaps }
        };
        Matcher { truths, detections: detections.map(find_candidates).collect() }
    }

    /// Classifies each detection as a true positive, a false positive or ignored, by greedy
    /// matching.
    ///
    /// In order of confidence, each detection takes the unmatched true box that it overlaps most,
    /// and the last box in a tie. Boxes that are not crowds, and whose area is within `areas`, are
    /// preferred to all others. A crowd region can match any number of detections.
    pub(super) fn judge(&self, iou_min: f64, areas: &RangeInclusive<f64>) -> Vec<Verdict> {
        let is_required = |truth: usize| self.truths[truth].is_required(areas);
        let mut is_taken = vec![false; self.truths.len()];
        let mut verdicts = Vec::with_capacity(self.detections.len());
        for Candidates { area, overlaps } in &self.detections {
            let free = overlaps.iter().filter(|(truth, iou)| *iou >= iou_min && !is_taken[*truth]);
            let best = free.max_by(|(left, left_iou), (right, right_iou)| {
                is_required(*left).cmp(&is_required(*right)).then(left_iou.total_cmp(right_iou))
            });
            let verdict = match best {
                Some(&(truth, _)) => {
                    is_taken[truth] = !self.truths[truth].is_crowd;
                    if is_required(truth) { Verdict::TruePositive(truth) } else { Verdict::Ignored }
                }
                None if areas.contains(area) => Verdict::FalsePositive,
                None => Verdict::Ignored,
            };
            verdicts.push(verdict);
        }
        verdicts
    }
}
