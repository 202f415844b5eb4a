//! Recognizes the [`Layout`] of a detector by the shapes of its outputs, and by their values.
//!
//! | module | outputs | layouts |
//! |---|---|---|
//! | [`queries`] | a matrix of boxes, and a matrix of logits | DETR, RT-DETR, RF-DETR |
//! | [`lists`] | a list each of boxes, confidences and classes | torchvision, D-FINE |
//! | [`yolo`] | one matrix with everything, and perhaps mask prototypes | YOLO |
//!
//! What the user or the exporter has declared takes precedence. The outputs' shapes and the model's
//! labels come next, and then the outputs' values for a test image. The outputs' names only break a
//! tie. Whatever remains ambiguous is refused, and the error names the [`DetectorSettings`] that
//! would settle it.

mod error;
mod evidence;
mod lists;
mod queries;
pub(crate) mod test_run;
mod yolo;

use dlc_model::manifest::{Detector, Layout};

pub use self::error::DetectorError;
pub(crate) use self::evidence::{DetectorSettings, Evidence, Found};

/// Returns how to decode the model's outputs into boxes, or `None` unless its graph, metadata or
/// settings show that the model is a detector.
///
/// # Errors
/// The model is a detector, but its layout is unknown or ambiguous.
pub(crate) fn recognize(evidence: &Evidence) -> Result<Option<Found>, DetectorError> {
    let architecture = evidence.metadata.config["architectures"][0].as_str().unwrap_or_default();
    let is_detector = *evidence.settings != DetectorSettings::default()
        || architecture.ends_with("ForObjectDetection")
        || queries::is_likely(evidence)
        || lists::is_likely(evidence)
        || yolo::is_likely(evidence);
    if is_detector { assume(evidence).map(Some) } else { Ok(None) }
}

/// Returns how to decode the outputs of a model that is known to be a detector.
///
/// # Errors
/// The outputs fit no known family of detectors, or several.
pub(crate) fn assume(evidence: &Evidence) -> Result<Found, DetectorError> {
    let Found { detector, roles } = find(evidence)?.ok_or(DetectorError::UnknownLayout)?;
    if yolo::may_take_angle_for_class(evidence, &detector) {
        return Err(DetectorError::AngleOrClass);
    }
    let settings = evidence.settings;
    let detector = Detector {
        iou: settings.iou.or(detector.iou),
        boxes_max: settings.boxes_max.or(detector.boxes_max),
        suppresses_across_classes: settings.across_classes,
        // A model that takes a padding mask predicts its boxes relative to the unpadded image.
        ignores_padding: settings.ignores_padding || evidence.graph.form.masks_padding,
        head: settings.head.or(detector.head),
        ..detector
    };
    Ok(Found { detector, roles })
}

fn find(evidence: &Evidence) -> Result<Option<Found>, DetectorError> {
    match evidence.settings.layout {
        Some(Layout::Detr | Layout::RtDetr | Layout::RfDetr) => return queries::find(evidence),
        Some(Layout::Torchvision | Layout::DFine) => return lists::find(evidence),
        Some(Layout::Yolov5 | Layout::Yolov8 | Layout::EndToEnd | Layout::UltralyticsDetr) => {
            return yolo::find(evidence);
        }
        None => {}
    }
    for find_family in [lists::find, queries::find, yolo::find] {
        if let Some(found) = find_family(evidence)? {
            return Ok(Some(found));
        }
    }
    Ok(None)
}
