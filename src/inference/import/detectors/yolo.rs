//! Recognizes the detectors that return their boxes and classes in one matrix, as YOLO does.
//!
//! A head is what a model appends to each box: mask coefficients, keypoints or an angle. An
//! end-to-end export returns final boxes, which need no non-maximum suppression.

use dlc_model::manifest::{Detector, Layout, Role, YoloHead};
use dlc_model::onnx::GraphInfo;
use dlc_types::encoding::json;
use dlc_types::encoding::json::JsonKind;

use super::error::DetectorError;
use super::evidence::{Evidence, Found, ObservedOutput};
use crate::exporters::is_ultralytics_detr;
use crate::ultralytics::UltralyticsTask;

/// The number of boxes that end-to-end exports return by default.
const END_TO_END_BOXES: i64 = 300;
/// The number of mask prototypes in the models of Ultralytics.
const USUAL_PROTOTYPES: i64 = 32;
/// The stride of the mask prototypes, in input pixels.
const PROTOTYPE_STRIDE: u64 = 4;

/// Returns whether the model looks like a YOLO detector, judging by its metadata and its output
/// shapes.
pub(super) fn is_likely(evidence: &Evidence) -> bool {
    let graph = evidence.graph;
    if let Some(task) = UltralyticsTask::of(graph) {
        return task == UltralyticsTask::Boxes;
    }
    let Some((_, [rows, columns])) = find_matrix(evidence) else { return false };
    // YOLOv5 writes `stride` and `names`, but no task.
    if graph.metadata.contains_key("stride") {
        return true;
    }
    // A transformer's tokens are a matrix too, but its shape is unlikely to match the number of
    // labels or anchors. YOLOv8 has one anchor per grid cell, and YOLOv5 has three.
    let has_anchors = cell_counts(graph).iter().any(|cells| columns == *cells || rows == 3 * cells);
    let has_labels = evidence.metadata.labels(None).is_some();
    let Ok(Some(found)) = find(evidence) else { return false };
    found.detector.layout != Layout::EndToEnd && (has_labels || has_anchors)
}

/// Returns how to decode the detector, or `None` if it lacks the outputs of a YOLO model.
pub(super) fn find(evidence: &Evidence) -> Result<Option<Found>, DetectorError> {
    let Some((boxes, shape)) = find_matrix(evidence) else { return Ok(None) };
    let head = find_head(evidence, shape)?;
    let mut roles = vec![(boxes, Role::Boxes)];
    // The number of values after each box. A mask head appends one value per prototype, so its
    // count is 0 until the prototypes are found below. In a shape, -1 means an unknown size.
    let mut appended = head.map_or(0, |head| head.value_count(0) as i64);
    if head == Some(YoloHead::Segment) {
        let Some(prototypes) = find_prototypes(evidence) else { return Ok(None) };
        roles.push((prototypes, Role::Prototypes));
        appended = if prototypes.shape[0] == -1 { USUAL_PROTOTYPES } else { prototypes.shape[0] };
    }
    let layout = match evidence.settings.layout {
        Some(layout) => layout,
        None => infer_layout(evidence, shape, appended)?,
    };
    Ok(Some(Found::new(Detector { head, ..layout.into() }, &roles)))
}

/// Returns whether the last class of `detector` may really be the angle of a rotated box. Both have
/// the same place in the output, so without metadata and labels, only the graph's `Sin` and `Cos`
/// operators suggest rotated boxes.
pub(super) fn may_take_angle_for_class(evidence: &Evidence, detector: &Detector) -> bool {
    let is_declared = evidence.settings.layout.is_some()
        || is_ultralytics(evidence.graph)
        || evidence.metadata.labels(None).is_some();
    let has_plain_boxes = detector.layout == Layout::Yolov8 && detector.head.is_none();
    has_plain_boxes && !is_declared && evidence.graph.has_trigonometry
}

/// Returns whether Ultralytics has exported the model for a task with boxes.
pub(super) fn is_ultralytics(graph: &GraphInfo) -> bool {
    UltralyticsTask::of(graph) == Some(UltralyticsTask::Boxes)
}

/// Returns the only output that is a matrix, and its shape. Some exports also have feature maps.
fn find_matrix<'a>(evidence: &'a Evidence) -> Option<(&'a ObservedOutput, [i64; 2])> {
    let [matrix] =
        evidence.candidates(&evidence.settings.boxes, |output| output.shape.len() == 2)[..]
    else {
        return None;
    };
    Some((matrix, matrix.shape[..].try_into().ok()?))
}

/// Returns the only output with three dimensions, which may hold the mask prototypes.
fn find_prototypes<'a>(evidence: &'a Evidence) -> Option<&'a ObservedOutput> {
    let [planes] = evidence.candidates(&None, |output| output.shape.len() == 3)[..] else {
        return None;
    };
    Some(planes)
}

fn find_head(evidence: &Evidence, shape: [i64; 2]) -> Result<Option<YoloHead>, DetectorError> {
    let graph = evidence.graph;
    if evidence.settings.head.is_some() {
        return Ok(evidence.settings.head);
    }
    match graph.property("task") {
        "detect" => Ok(None),
        "segment" => Ok(Some(YoloHead::Segment)),
        "obb" => Ok(Some(YoloHead::Obb)),
        "pose" => {
            // The entry is a list or a tuple of Python.
            let sizes = graph.property("kpt_shape").replace('(', "[").replace(')', "]");
            let sizes = json::parse(sizes.as_bytes(), JsonKind::Settings)
                .or(Err(DetectorError::KeypointShape))?;
            Ok(Some(YoloHead::Pose(sizes)))
        }
        // YOLOv5 records no task, and some tools drop all metadata.
        _ => Ok(has_masks(evidence, shape).then_some(YoloHead::Segment)),
    }
}

/// Returns whether the model outputs prototype masks, and its detection output of this `shape` has
/// room for one mask coefficient per prototype in each box.
fn has_masks(evidence: &Evidence, shape: [i64; 2]) -> bool {
    let Some(prototypes) = find_prototypes(evidence) else { return false };
    let input_height = evidence.graph.input_shape.get(2).copied().flatten();
    // The stride tells prototypes from a feature map, whose stride is at least 8.
    let has_stride =
        input_height.is_none_or(|height| prototypes.shape[1] == (height / PROTOTYPE_STRIDE) as i64);
    let count = prototypes.shape[0];
    has_stride && count > 0 && infer_layout(evidence, shape, count).is_ok()
}

/// Returns the number of grid cells of a YOLO model with three scales, and with four scales. The
/// list is empty if the input has no fixed size.
fn cell_counts(graph: &GraphInfo) -> Vec<i64> {
    let [_, _, Some(height), Some(width)] = graph.input_shape[..] else { return Vec::new() };
    let cells = [8, 16, 32, 64].map(|stride| ((height / stride) * (width / stride)) as i64);
    vec![cells[..3].iter().sum(), cells.iter().sum()]
}

/// Returns the only YOLO output format that fits a matrix whose boxes end with this many `appended`
/// values, such as mask coefficients. A size of -1 is unknown.
fn infer_layout(
    evidence: &Evidence,
    [rows, columns]: [i64; 2],
    appended: i64,
) -> Result<Layout, DetectorError> {
    let Evidence { graph, metadata, .. } = evidence;
    // A final box has four coordinates, a confidence and a class.
    let has_final_boxes = columns == 6 + appended;
    if is_ultralytics_detr(graph) {
        return infer_ultralytics_detr(evidence, columns);
    }
    let is_end_to_end = graph.property("end2end") == "True" || graph.has_ultralytics_nms();
    if is_end_to_end && (has_final_boxes || columns == -1) {
        return Ok(Layout::EndToEnd);
    }
    let cells = cell_counts(graph);
    if !is_ultralytics(graph) && cells.contains(&rows) && rows > columns {
        return Err(DetectorError::Yolox);
    }

    // Whether an axis of `size` can hold one anchor: `box_values` (four coordinates, plus the
    // objectness in YOLOv5), one score per class, and the appended values.
    let fits = |size: i64, box_values: i64| {
        let classes = size - box_values - appended;
        match metadata.labels(None) {
            Some(_) => classes > 0 && metadata.has_labels(classes as u64),
            // Without labels, the shorter axis is taken for the values of one anchor.
            None => classes > 0 && (rows == -1 || columns == -1 || size == rows.min(columns)),
        }
    };
    // Exports of the `ultralytics` package name a task in their metadata, and never have an
    // objectness. The original YOLOv5 writes `stride`, but no task.
    let is_yolov5 = !is_ultralytics(graph) && graph.metadata.contains_key("stride");
    let may_be_yolov5 = !is_ultralytics(graph) && fits(columns, 5);
    let may_be_yolov8 = !is_yolov5 && fits(rows, 4);
    let has_yolov5_anchors = is_yolov5 || cells.iter().any(|cells| rows == 3 * cells);
    // Final boxes have as many columns as the anchors of YOLOv5 with one class.
    if has_final_boxes && !has_yolov5_anchors {
        let is_clear = rows == END_TO_END_BOXES || !may_be_yolov5 && !may_be_yolov8;
        return if is_clear { Ok(Layout::EndToEnd) } else { Err(DetectorError::FinalOrAnchors) };
    }
    if rows == END_TO_END_BOXES && rows > columns && columns > 0 && !has_yolov5_anchors {
        let may_have_head = columns > 6 && !is_ultralytics(graph);
        return Err(if may_have_head {
            DetectorError::LostHead
        } else {
            DetectorError::UnknownLayout
        });
    }
    match (may_be_yolov8, may_be_yolov5) {
        (true, false) => Ok(Layout::Yolov8),
        (false, true) => Ok(Layout::Yolov5),
        _ if [rows, columns] == [-1, -1] && is_ultralytics(graph) => Ok(Layout::Yolov8),
        _ if [rows, columns] == [-1, -1] && is_yolov5 => Ok(Layout::Yolov5),
        _ => Err(DetectorError::UnknownLayout),
    }
}

/// Returns the layout of an RT-DETR from Ultralytics, if each box has a confidence and a class.
/// Older releases export a probability per class instead. With two classes both forms have six
/// columns, so the values of the test pass decide.
fn infer_ultralytics_detr(evidence: &Evidence, columns: i64) -> Result<Layout, DetectorError> {
    let (matrix, _) = find_matrix(evidence).ok_or(DetectorError::UnknownLayout)?;
    let boxes = matrix.values.as_chunks::<6>().0;
    if !matches!(columns, 6 | -1) || boxes.iter().any(|values| values[5].fract() != 0.0) {
        return Err(DetectorError::EarlyUltralyticsDetr);
    }
    let has_fractions = boxes.iter().all(|values| values[..4].iter().all(|value| *value <= 1.0));
    if boxes.is_empty() || !has_fractions {
        return Err(DetectorError::UnknownLayout);
    }
    Ok(Layout::UltralyticsDetr)
}
