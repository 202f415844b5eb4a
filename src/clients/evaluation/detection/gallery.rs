//! Selects the images and the boxes that a report draws.

use dlc_model::postprocess::detection::{BoxDetail, Detection, Detections};
use dlc_types::row::RowImage;

use super::annotations::Annotations;
use super::matching::{AREA_RANGES, Matcher, Rectangle, TrueBox, Verdict, iou_threshold};

/// The maximum number of images that a report draws.
const IMAGES_MAX: usize = 48;
/// Maximum number of detections that are drawn per image. The same limit applies to true boxes.
const BOXES_MAX: usize = 300;

/// What a drawn box is. Boxes match if they have the same class and an IoU of at least 0.5.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BoxKind {
    /// A detection that is not judged: its image or class has no annotations, or it is in a crowd.
    Detected,
    /// A detection that matches a true box.
    Correct,
    /// A detection that matches no true box: a false positive.
    Wrong,
    /// A true box that a drawn detection matches.
    Found,
    /// A true box that no drawn detection matches: a false negative.
    Missed,
    /// A region with a crowd of objects.
    Crowd,
}

impl BoxKind {
    /// Returns the word for this kind, which also names its CSS class.
    pub(crate) fn name(self) -> &'static str {
        match self {
            BoxKind::Detected => "detected",
            BoxKind::Correct => "correct",
            BoxKind::Wrong => "wrong",
            BoxKind::Found => "found",
            BoxKind::Missed => "missed",
            BoxKind::Crowd => "crowd",
        }
    }
}

/// A detection or a true box.
#[derive(Clone, Debug)]
pub struct DrawnBox {
    /// Whether the box is a detection or a true box, and whether it has a match.
    pub kind: BoxKind,
    /// The name of the box's class.
    pub label: String,
    /// The detection's confidence from 0 to 1, or `None` for a true box.
    pub confidence: Option<f32>,
    /// The box's position and size, in pixels of the image.
    pub rectangle: Rectangle,
    /// The mask, the keypoints or the corners of a detection.
    pub detail: Option<BoxDetail>,
    /// The label and the confidence from the classifier that `--each-box` has run on the box's
    /// crop.
    pub crop: Option<(String, f32)>,
}

impl DrawnBox {
    pub(crate) fn new(detection: Detection) -> DrawnBox {
        DrawnBox {
            kind: BoxKind::Detected,
            crop: detection.crop_prediction().map(|(label, confidence)| (label.into(), confidence)),
            label: detection.label,
            confidence: Some(detection.confidence),
            rectangle: Rectangle::from_corners(detection.bounds),
            detail: detection.detail,
        }
    }

    /// Returns the label and the confidence of a detection, or `None` for a true box. If a
    /// classifier has run on the crop, returns both labels and the confidence of the classifier.
    pub(crate) fn prediction(&self) -> Option<(String, f32)> {
        match &self.crop {
            Some((label, confidence)) => Some((format!("{}: {label}", self.label), *confidence)),
            None => Some((self.label.clone(), self.confidence?)),
        }
    }
}

/// An image with its boxes.
#[derive(Clone, Debug)]
pub struct DrawnImage {
    /// The image's name and version.
    pub input: RowImage,
    /// The image's width in pixels.
    pub width: u32,
    /// The image's height in pixels.
    pub height: u32,
    /// The detections, most confident first, and then the true boxes.
    pub boxes: Vec<DrawnBox>,
    /// The detections beyond the limit of `boxes`, which are only counted.
    pub undrawn: Vec<DrawnBox>,
}

impl DrawnImage {
    /// Creates an image with the boxes whose confidence is at least `confidence_min`. `detections`
    /// must be sorted by descending confidence.
    pub(crate) fn new(input: RowImage, detections: &Detections, confidence_min: f32) -> DrawnImage {
        let confident = detections.boxes.iter().filter(|found| found.confidence >= confidence_min);
        let boxes = confident.cloned().map(DrawnBox::new).collect();
        let Detections { width, height, .. } = *detections;
        DrawnImage { input, width, height, boxes, undrawn: Vec::new() }.limited_to(BOXES_MAX)
    }

    /// Leaves all but the first `count` detections undrawn.
    pub(crate) fn limited_to(mut self, count: usize) -> DrawnImage {
        let rest = self.boxes.split_off(count.min(self.boxes.len()));
        self.undrawn.splice(..0, rest.into_iter().map(|found| DrawnBox { detail: None, ..found }));
        self
    }

    /// Marks the detections as correct or wrong, and adds the true boxes as found or missed.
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
            // Match at an IoU of 0.5, over objects of all sizes.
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
        for (truth, is_found) in truths.iter().zip(is_found).take(BOXES_MAX) {
            let kind = if truth.is_crowd {
                BoxKind::Crowd
            } else if is_found {
                BoxKind::Found
            } else {
                BoxKind::Missed
            };
            self.boxes.push(DrawnBox {
                kind,
                label: annotations.classes[truth.class].clone(),
                confidence: None,
                rectangle: truth.rectangle,
                detail: None,
                crop: None,
            });
        }
    }

    /// Returns the number of the image's boxes of this `kind`.
    pub fn count(&self, kind: BoxKind) -> usize {
        self.boxes.iter().filter(|drawn| drawn.kind == kind).count()
    }

    /// Returns the key by which a gallery ranks images: the number of mistakes, and then whether
    /// the image has any box.
    fn priority(&self) -> (usize, bool) {
        (self.count(BoxKind::Wrong) + self.count(BoxKind::Missed), !self.boxes.is_empty())
    }
}

/// A bounded selection of images to draw. Prefers images with many mistakes, then images with any
/// box, and then earlier images.
#[derive(Clone, Debug, Default)]
pub struct Gallery {
    /// The selected images, with the most mistakes first.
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
