//! Recognizes the detectors that return three parallel lists: boxes, confidences and classes.
//!
//! In a shape, -1 is an unknown size.

use dlc_model::manifest::{Layout, Role};

use super::error::DetectorError;
use super::evidence::{Evidence, Found, ObservedOutput};
use crate::roles::prefer;

const TORCHVISION_NAMES: [&str; 3] = ["boxes", "scores", "labels"];

/// Three outputs that may describe the same boxes.
struct Lists<'a> {
    boxes: &'a ObservedOutput,
    scores: &'a ObservedOutput,
    classes: &'a ObservedOutput,
}

/// Returns whether the outputs look like lists of boxes, confidences and classes, for a model that
/// is not declared to be a detector.
pub(super) fn is_likely(evidence: &Evidence) -> bool {
    // An output of shape `[4]` may be one box or the scores of four classes, so it counts only if
    // its name contains "box".
    find_lists(evidence)
        .iter()
        .any(|lists| matches!(lists.boxes.shape[..], [_, 4]) || lists.boxes.is_named_like("box"))
}

/// Returns how to decode the detector, or `None` if no three outputs look like lists of boxes,
/// confidences and classes.
pub(super) fn find(evidence: &Evidence) -> Result<Option<Found>, DetectorError> {
    let mut all = find_lists(evidence);
    prefer(&mut all, |lists| lists.classes.is_integer);
    prefer(&mut all, |lists| lists.boxes.is_named_like("box"));
    prefer(&mut all, |lists| lists.scores.is_named_like("score"));
    let Some(&Lists { boxes, scores, classes }) = all.first() else { return Ok(None) };
    if all.len() > 1 {
        let roles = [("boxes", boxes), ("scores", scores), ("classes", classes)];
        return Err(DetectorError::Roles(
            roles.map(|(role, output)| (role, output.name.clone())).into(),
        ));
    }

    // Values that are all zeros and ones do not count as fractions of the image. They may be pixels
    // that were rounded, or clipped to the image size of 1 x 1 that dlc passes.
    let has_fractions = boxes.may_be_fractions() && !boxes.may_be_whole_numbers();
    let graph = evidence.graph;
    // TensorFlow's boxes have y before x. The test image has no objects and cannot reveal the
    // order, so the user must name the layout of a model that may come from TensorFlow.
    let may_be_tensorflow = graph.form.is_channels_last || graph.producer == "tf2onnx";
    let names = [boxes, scores, classes].map(|output| output.name.as_str());
    let may_be_transposed = may_be_tensorflow && names != TORCHVISION_NAMES;
    let layout = match evidence.settings.layout {
        Some(layout) => layout,
        None if has_fractions && graph.size_input().is_some() => Layout::DFine,
        None if !has_fractions && !may_be_transposed => Layout::Torchvision,
        None => {
            let layout = if has_fractions { "d-fine" } else { "torchvision" };
            return Err(DetectorError::AxisOrder { boxes: boxes.name.clone(), layout });
        }
    };
    let roles = [(boxes, Role::Boxes), (scores, Role::Scores), (classes, Role::Classes)];
    Ok(Some(Found::new(layout.into(), &roles)))
}

fn find_lists<'a>(evidence: &'a Evidence) -> Vec<Lists<'a>> {
    let settings = evidence.settings;
    let all_boxes = evidence.candidates(&settings.boxes, |output| {
        matches!(output.shape[..], [4] | [_, 4 | -1]) && output.may_be_corners()
    });
    let all_scores = evidence.candidates(&settings.scores, |output| {
        // Exporters fill unused places with -1.
        is_list(output)
            && !output.is_integer
            && output.values.iter().all(|value| value.abs() <= 1.0)
    });
    let all_classes = evidence
        .candidates(&settings.classes, |output| is_list(output) && output.may_be_whole_numbers());

    let mut all = Vec::new();
    for boxes in all_boxes {
        for &scores in all_scores.iter().filter(|scores| describes(scores, boxes)) {
            for &classes in all_classes.iter().filter(|classes| describes(classes, boxes)) {
                if classes.name != scores.name {
                    all.push(Lists { boxes, scores, classes });
                }
            }
        }
    }
    all
}

fn is_list(output: &ObservedOutput) -> bool {
    matches!(output.shape[..], [] | [_] | [_, 1])
}

/// Returns whether `list` has one value for each of the `boxes`.
fn describes(list: &ObservedOutput, boxes: &ObservedOutput) -> bool {
    list.name != boxes.name && 4 * list.values.len() == boxes.values.len()
}
