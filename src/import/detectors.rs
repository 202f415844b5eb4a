//! Recognizes the [`Layout`] of a detector by its outputs, its metadata and its labels.

use dlc_model::manifest::{Detector, Layout, Output, Role};
use dlc_model::onnx::{GraphInfo, GraphOutput};

use crate::exporters::ExportMetadata;

/// The number of boxes that end-to-end exports return by default.
const END_TO_END_BOXES: i64 = 300;
/// Each `model_type` that is decoded like RT-DETR, but keeps only this many pairs of query and class.
const FEWER_PAIRS: [&str; 3] = ["conditional_detr", "deformable_detr", "dab-detr"];
const FEWER_PAIRS_MAX: u32 = 100;

/// A detector, and the names of its outputs.
pub(crate) struct Found {
    pub(crate) detector: Detector,
    roles: Vec<(String, Role)>,
}

impl Found {
    /// Gives `outputs` their roles, and takes their activations, because the layout has its own.
    pub(crate) fn assign_roles(&self, outputs: &mut [Output]) {
        for output in outputs {
            let own = self.roles.iter().find(|(name, _)| *name == output.name);
            let kept = output.role.filter(|role| *role == Role::Embedding);
            output.role = own.map(|(_, role)| *role).or(kept);
            output.activation = None;
        }
    }
}

/// Returns the detector if the files show that the model is one.
///
/// # Errors
/// They show it, but not a layout that we know.
pub(crate) fn recognize(
    graph: &GraphInfo,
    metadata: &ExportMetadata,
) -> Result<Option<Found>, DetectorError> {
    match graph.metadata.get("task").map(String::as_str) {
        Some("detect") => return assume(graph, metadata).map(Some),
        Some(task @ ("segment" | "pose" | "obb")) => {
            return Err(DetectorError::Unsupported(task.into()));
        }
        _ => {}
    }
    let architecture = metadata.config["architectures"][0].as_str().unwrap_or_default();
    // YOLOv5 writes `stride` and `names`, but no task.
    let is_detector = architecture.ends_with("ForObjectDetection")
        || output(graph, "pred_boxes").is_some()
        || find_torchvision(graph).is_some()
        || graph.metadata.contains_key("stride") && matrix(graph).is_some();
    if is_detector {
        return assume(graph, metadata).map(Some);
    }
    // Tokens could have the same shape as one of these, but not by chance.
    let fits_labels = metadata.labels(None).is_some();
    let has_anchors = matrix(graph).is_some_and(|(_, [rows, columns])| {
        cell_counts(graph).any(|cells| columns == cells || rows == 3 * cells)
    });
    let found =
        find_yolo(graph, metadata).filter(|found| found.detector.layout != Layout::EndToEnd);
    Ok(found.filter(|_| fits_labels || has_anchors))
}

/// Returns the layout of a model that is known to be a detector.
///
/// # Errors
/// Its outputs fit no layout, or several.
pub(crate) fn assume(graph: &GraphInfo, metadata: &ExportMetadata) -> Result<Found, DetectorError> {
    find_detr(graph, metadata)
        .or_else(|| find_torchvision(graph))
        .or_else(|| find_yolo(graph, metadata))
        .ok_or(DetectorError::UnknownLayout)
}

fn output<'a>(graph: &'a GraphInfo, name: &str) -> Option<&'a GraphOutput> {
    graph.outputs.iter().find(|output| output.name == name)
}

fn find_detr(graph: &GraphInfo, metadata: &ExportMetadata) -> Option<Found> {
    let logits = output(graph, "logits")?;
    let boxes = output(graph, "pred_boxes")?;
    let model_type = metadata.config["model_type"].as_str().unwrap_or_default();
    let columns = logits.shape.as_ref().and_then(|shape| u64::try_from(*shape.last()?).ok());
    let has_labels = |count: Option<u64>| count.is_some_and(|count| metadata.has_labels(count));
    let layout = match model_type {
        "detr" | "yolos" | "table-transformer" => Layout::Detr,
        "rt_detr" | "rt_detr_v2" | "d_fine" => Layout::RtDetr,
        _ if has_labels(columns.map(|columns| columns - 1)) => Layout::Detr,
        _ if has_labels(columns) || FEWER_PAIRS.contains(&model_type) => Layout::RtDetr,
        _ => return None,
    };
    let boxes_max = FEWER_PAIRS.contains(&model_type).then_some(FEWER_PAIRS_MAX);
    Some(Found {
        detector: Detector { boxes_max, ..layout.into() },
        roles: vec![(logits.name.clone(), Role::Scores), (boxes.name.clone(), Role::Boxes)],
    })
}

fn find_torchvision(graph: &GraphInfo) -> Option<Found> {
    let roles = [("boxes", Role::Boxes), ("scores", Role::Scores), ("labels", Role::Classes)];
    let roles = roles.map(|(name, role)| Some((output(graph, name)?.name.clone(), role)));
    Some(Found {
        detector: Layout::Torchvision.into(),
        roles: roles.into_iter().collect::<Option<_>>()?,
    })
}

/// Returns the only output that is a matrix per image. Some exports also have their feature maps.
fn matrix<'a>(graph: &'a GraphInfo) -> Option<(&'a GraphOutput, [i64; 2])> {
    let sized = |output: &'a GraphOutput| Some((output, output.shape.as_deref()?.try_into().ok()?));
    let mut matrices = graph.outputs.iter().filter_map(sized);
    matrices.next().filter(|_| matrices.next().is_none())
}

/// Returns the number of grid cells of a YOLO model with three scales, and with four.
fn cell_counts(graph: &GraphInfo) -> impl Iterator<Item = i64> {
    let size = match graph.input_shape[..] {
        [_, _, Some(height), Some(width)] => Some((height, width)),
        _ => None,
    };
    let cells = |(height, width): (u64, u64), strides: &[u64]| {
        strides.iter().map(|stride| (height / stride) * (width / stride)).sum::<u64>() as i64
    };
    size.into_iter()
        .flat_map(move |size| [cells(size, &[8, 16, 32]), cells(size, &[8, 16, 32, 64])])
}

fn find_yolo(graph: &GraphInfo, metadata: &ExportMetadata) -> Option<Found> {
    let (output, shape) = matrix(graph)?;
    let layout = yolo_layout(graph, metadata, shape)?;
    Some(Found { detector: layout.into(), roles: vec![(output.name.clone(), Role::Boxes)] })
}

/// A size of -1 is not declared.
fn yolo_layout(
    graph: &GraphInfo,
    metadata: &ExportMetadata,
    [rows, columns]: [i64; 2],
) -> Option<Layout> {
    let entry = |key| graph.metadata.get(key).map_or("", String::as_str);
    // The RT-DETR of Ultralytics has relative coordinates, and YOLOX has offsets from its cells.
    if entry("description").to_lowercase().contains("detr") || cell_counts(graph).any(|n| n == rows)
    {
        return None;
    }
    let is_end_to_end = entry("end2end") == "True" || entry("args").contains("'nms': True");
    // Ultralytics writes a task, and has no layout with objectness.
    let is_ultralytics = entry("task") == "detect";
    let is_yolov5 = !is_ultralytics && !entry("stride").is_empty();
    let fits = |size: i64, extra: i64| match metadata.labels(None) {
        Some(_) => size > extra && metadata.has_labels((size - extra) as u64),
        None => size > extra && (rows.min(columns) == -1 || size == rows.min(columns)),
    };
    match (rows, columns) {
        (_, 6 | -1) if is_end_to_end => Some(Layout::EndToEnd),
        (END_TO_END_BOXES, 6) if !is_yolov5 => Some(Layout::EndToEnd),
        // This is also the shape of YOLOv5 with one class.
        (_, 6) if !is_yolov5 && !cell_counts(graph).any(|cells| rows == 3 * cells) => {
            let may_be_yolov5 = !is_ultralytics && fits(columns, 5);
            (!may_be_yolov5 && !fits(rows, 4)).then_some(Layout::EndToEnd)
        }
        (-1, -1) if is_ultralytics => Some(Layout::Yolov8),
        (-1, -1) if is_yolov5 => Some(Layout::Yolov5),
        _ => match (fits(rows, 4) && !is_yolov5, fits(columns, 5)) {
            (true, false) => Some(Layout::Yolov8),
            (false, true) => Some(Layout::Yolov5),
            _ => None,
        },
    }
}

/// Why the outputs of a detector cannot be decoded. The message follows a list of them.
#[derive(Debug, thiserror::Error)]
pub enum DetectorError {
    /// A detector has another layout than we know, or its shape fits several.
    #[error(
        "They are not clearly those of DETR, RT-DETR, YOLOv5, YOLOv8, torchvision or an end-to-end \
         export: check that its labels match, or use --task raw. After that, `models show` prints a manifest in \
         which you can name the layout"
    )]
    UnknownLayout,
    /// An Ultralytics model has this task.
    #[error("Its task {0:?} is not supported: --task raw returns its outputs unchanged")]
    Unsupported(String),
}
