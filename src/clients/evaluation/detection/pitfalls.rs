//! Finds the images for which COCO's metric cannot mean what a user would think.
//!
//! pycocotools gives the same figures for them, without a warning.

use std::collections::BTreeMap;

use dlc_model::postprocess::detection::Detections;

use super::Tally;
use super::annotations::AnnotatedImage;
use super::matching::Rectangle;
use super::precision::DETECTIONS_MAX;

/// The largest value of a box that is measured in fractions of its image, which it may overhang.
const FRACTION_MAX: f64 = 1.5;
/// A true box is outside its image if it ends beyond this multiple of the image's side.
const OVERHANG_MAX: f64 = 1.2;

/// The evaluated images whose boxes the metric misjudges, by cause.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Pitfalls {
    /// Images with a true box that has an angle.
    pub(super) rotated: Tally,
    /// Images whose true boxes look like fractions of the image, and not like pixels.
    pub(super) fractional_truths: Tally,
    /// Images whose detections look like fractions.
    pub(super) fractional_detections: Tally,
    /// Images with a true box far beyond their edge, as if it were given by two corners.
    pub(super) overhanging: Tally,
    /// Images with more objects of one class than the metric counts detections.
    pub(super) crowded: Tally,
    /// The number of all images that have true boxes.
    pub(super) with_truths: u64,
    /// The number of all images that have detections.
    pub(super) with_detections: u64,
}

impl Pitfalls {
    /// Examines an annotated image, and the detections of its row.
    pub(super) fn add(&mut self, image: &AnnotatedImage, detections: &Detections) {
        let truths = Vec::from_iter(image.boxes.iter().map(|truth| truth.rectangle));
        let found = detections.boxes.iter().map(|found| Rectangle::from_corners(found.bounds));
        let size = image.size.unwrap_or([detections.width, detections.height].map(f64::from));
        self.with_truths += u64::from(!truths.is_empty());
        self.with_detections += u64::from(!detections.boxes.is_empty());
        for (tally, applies) in [
            (&mut self.rotated, image.has_rotated_box),
            (&mut self.fractional_truths, are_fractions(&truths)),
            (&mut self.fractional_detections, are_fractions(&Vec::from_iter(found))),
            (&mut self.overhanging, truths.iter().any(|truth| overhangs(truth, size))),
            (&mut self.crowded, is_crowded(image)),
        ] {
            if applies {
                tally.add(&image.file);
            }
        }
    }
}

fn are_fractions(boxes: &[Rectangle]) -> bool {
    let is_small =
        |own: &Rectangle| own.x.max(own.y).max(own.width).max(own.height) <= FRACTION_MAX;
    boxes.iter().all(is_small) && boxes.iter().any(|own| own.area() > 0.0)
}

fn overhangs(own: &Rectangle, [width, height]: [f64; 2]) -> bool {
    own.x + own.width > OVERHANG_MAX * width || own.y + own.height > OVERHANG_MAX * height
}

fn is_crowded(image: &AnnotatedImage) -> bool {
    let mut counts: BTreeMap<usize, usize> = BTreeMap::new();
    for truth in image.boxes.iter().filter(|truth| !truth.is_crowd) {
        *counts.entry(truth.class).or_default() += 1;
    }
    counts.into_values().any(|count| count > DETECTIONS_MAX)
}
