//! The tasks that Ultralytics records in the metadata of its exports.

use dlc_model::onnx::GraphInfo;
use dlc_types::model::OutputKind;

/// The task of an export of Ultralytics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UltralyticsTask {
    /// The tasks `detect`, `segment`, `pose` and `obb`.
    Boxes,
    Classify,
    /// One class per pixel. The graph ends in an argmax.
    Semantic,
    Depth,
    /// A task of a later release. Each task has its own way to resize, so nothing is known.
    Unknown,
}

impl UltralyticsTask {
    /// Returns `None` if the file records no task, or comes from another library.
    pub(crate) fn of(graph: &GraphInfo) -> Option<UltralyticsTask> {
        let is_ultralytics =
            graph.property("author") == "Ultralytics" || graph.metadata.contains_key("imgsz");
        match graph.metadata.get("task")?.as_str() {
            "detect" | "segment" | "pose" | "obb" => Some(UltralyticsTask::Boxes),
            "classify" => Some(UltralyticsTask::Classify),
            "semantic" if is_ultralytics => Some(UltralyticsTask::Semantic),
            "depth" if is_ultralytics => Some(UltralyticsTask::Depth),
            _ => is_ultralytics.then_some(UltralyticsTask::Unknown),
        }
    }

    /// Returns dlc's name for a task with one value per pixel.
    pub(crate) fn map_kind(self) -> Option<OutputKind> {
        match self {
            UltralyticsTask::Semantic => Some(OutputKind::Segmentation),
            UltralyticsTask::Depth => Some(OutputKind::Depth),
            _ => None,
        }
    }
}

/// Fails if Ultralytics has exported the model for a task that dlc does not know.
pub(crate) fn check_task(graph: &GraphInfo) -> Result<(), UnknownTask> {
    if UltralyticsTask::of(graph) == Some(UltralyticsTask::Unknown) {
        return Err(UnknownTask(graph.property("task").chars().take(50).collect()));
    }
    Ok(())
}

/// Ultralytics has exported the model for the task of this name, which dlc does not know.
#[derive(Debug, thiserror::Error)]
#[error(
    "Ultralytics has exported it for the task {0:?}, whose preprocessing and outputs dlc does not \
     know: choose a --task, and put a preprocessor_config.json such as {{\"size\": 640, \
     \"letterbox\": true, \"interpolation\": \"linear\", \"do_normalize\": false}} beside it, or \
     use `dlc.Model.from_onnx` in Python"
)]
pub struct UnknownTask(String);
