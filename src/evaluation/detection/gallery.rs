//! Selects the images and the boxes that a report draws.

use dlc_model::postprocess::detection::{BoxDetail, Detection, Detections};

use super::annotations::Annotations;
use super::matching::{AREA_RANGES, Matcher, Rectangle, TrueBox, Verdict, iou_threshold};

/// The number of images in a gallery.
const IMAGES_MAX: usize = 48;
/// The number of detections of an image that are drawn, and of its true boxes.
const BOXES_MAX: usize = 300;

/// What a drawn box is. Boxes match if they have the same class and an IoU of at least 0.5.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BoxKind {
    /// A detection that is not judged: its image or class has no annotations, or it is in a crowd.
    Detected,
    /// A detection that matches a true box.
    Correct,
    /// A detection that matches none.
    Wrong,
    /// A true box that a drawn detection matches.
    Found,
    /// A true box that none matches.
    Missed,
    /// A region with a crowd of objects.
    Crowd,
}

/// A detection or a true box.
#[derive(Clone, Debug)]
pub struct DrawnBox {
    /// How it compares with the other boxes.
    pub kind: BoxKind,
    /// Its class.
    pub label: String,
    /// From 0 to 1, or `None` for a true box.
    pub confidence: Option<f32>,
    /// Where it is.
    pub rectangle: Rectangle,
    /// The mask, the keypoints or the corners of a detection.
    pub detail: Option<BoxDetail>,
    /// The label and the confidence that a second model has given it.
    pub crop: Option<(String, f32)>,
}

impl DrawnBox {
    /// Returns its label, with the confidence of a detection.
    pub fn caption(&self) -> String {
        match (&self.crop, self.confidence) {
            (Some((label, confidence)), _) => format!("{}: {label} {confidence:.2}", self.label),
            (None, Some(confidence)) => format!("{} {confidence:.2}", self.label),
            (None, None) => self.label.clone(),
        }
    }
}

/// An image with its boxes.
#[derive(Clone, Debug)]
pub struct DrawnImage {
    /// The `file` of its row.
    pub file: String,
    /// Its width in pixels.
    pub width: u32,
    /// Its height in pixels.
    pub height: u32,
    /// The detections, most confident first, and then the true boxes.
    pub boxes: Vec<DrawnBox>,
}

impl DrawnImage {
    /// Keeps the detections of at least `confidence_min`, which must be sorted by confidence.
    pub(super) fn new(file: &str, detections: &Detections, confidence_min: f32) -> DrawnImage {
        let draw = |detection: &Detection| DrawnBox {
            kind: BoxKind::Detected,
            label: detection.label.clone(),
            confidence: Some(detection.confidence),
            rectangle: Rectangle::from_corners(detection.bounds),
            detail: detection.detail.clone(),
            crop: detection.crop_prediction().map(|(label, confidence)| (label.into(), confidence)),
        };
        let confident = detections.boxes.iter().filter(|found| found.confidence >= confidence_min);
        let boxes = confident.take(BOXES_MAX).map(draw).collect();
        DrawnImage { file: file.into(), width: detections.width, height: detections.height, boxes }
    }

    /// Judges the detections, and adds the true boxes.
    pub(super) fn compare(&mut self, truths: &[TrueBox], annotations: &Annotations) {
        let mut is_found = vec![false; truths.len()];
        let class_of = |drawn: &DrawnBox| annotations.class(&drawn.label);
        let mut classes: Vec<usize> = self.boxes.iter().filter_map(class_of).collect();
        classes.sort_unstable();
        classes.dedup();
        for class in classes {
            let (indexes, of_class): (Vec<usize>, Vec<TrueBox>) = truths
                .iter()
                .copied()
                .enumerate()
                .filter(|(_, truth)| truth.class == class)
                .unzip();
            let detections: Vec<&mut DrawnBox> =
                self.boxes.iter_mut().filter(|drawn| class_of(drawn) == Some(class)).collect();
            let matcher = Matcher::new(&of_class, detections.iter().map(|drawn| drawn.rectangle));
            let verdicts = matcher.judge(iou_threshold(0), &AREA_RANGES[0]);
            for (drawn, verdict) in detections.into_iter().zip(verdicts) {
                drawn.kind = match verdict {
                    Verdict::TruePositive(truth) => {
                        is_found[indexes[truth]] = true;
                        BoxKind::Correct
                    }
                    Verdict::FalsePositive => BoxKind::Wrong,
                    Verdict::Ignored => BoxKind::Detected,
                };
            }
        }
        let draw = |(truth, is_found): (&TrueBox, bool)| DrawnBox {
            kind: match is_found {
                _ if truth.is_crowd => BoxKind::Crowd,
                true => BoxKind::Found,
                false => BoxKind::Missed,
            },
            label: annotations.classes[truth.class].clone(),
            confidence: None,
            rectangle: truth.rectangle,
            detail: None,
            crop: None,
        };
        self.boxes.extend(truths.iter().zip(is_found).take(BOXES_MAX).map(draw));
    }

    /// Returns the number of its boxes of this `kind`.
    pub fn count(&self, kind: BoxKind) -> usize {
        self.boxes.iter().filter(|drawn| drawn.kind == kind).count()
    }

    /// Images with more mistakes come first, and then those that have a box.
    fn priority(&self) -> (usize, bool) {
        (self.count(BoxKind::Wrong) + self.count(BoxKind::Missed), !self.boxes.is_empty())
    }
}

/// A bounded selection of images: those with the most mistakes, and otherwise the first with a box.
#[derive(Clone, Debug, Default)]
pub struct Gallery {
    /// The worst image comes first.
    pub images: Vec<DrawnImage>,
}

impl Gallery {
    pub(super) fn offer(&mut self, image: DrawnImage) {
        let priority = image.priority();
        let position = self.images.partition_point(|other| other.priority() >= priority);
        self.images.insert(position, image);
        self.images.truncate(IMAGES_MAX);
    }
}
