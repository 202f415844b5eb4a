//! The table `[detector]` of a manifest: how the outputs of a detector are decoded.

use std::fmt;

use dlc_types::job::BoxField;
use serde::{Deserialize, Serialize};

use super::is_default;
use super::outputs::{Output, Role};

/// How the outputs of a detector are decoded.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Detector {
    /// The shapes and units of the outputs.
    pub layout: Layout,
    /// The threshold of non-maximum suppression: a box is dropped if its intersection over union
    /// with a more confident box of its class exceeds this value. `None` disables suppression.
    pub iou: Option<f32>,
    /// The maximum number of boxes per image. The default is one per query or anchor.
    pub boxes_max: Option<u32>,
    /// Whether a better box of any class suppresses a box. Its TOML key is `across_classes`.
    #[serde(rename = "across_classes", default, skip_serializing_if = "is_default")]
    pub suppresses_across_classes: bool,
    /// Whether box coordinates from 0 to 1 span the image without its padding, as in transformers.
    /// Otherwise they span the whole input tensor.
    #[serde(default, skip_serializing_if = "is_default")]
    pub ignores_padding: bool,
    /// The meaning of any further values at the end of each box of a YOLO model.
    #[serde(default, skip_serializing_if = "is_default")]
    pub head: Option<YoloHead>,
}

/// The outputs of a family of detectors with `C` classes, for one image.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Layout {
    /// Logits `[queries, C + 1]`, whose last class is "no object", and boxes `[queries, 4]`: center
    /// and size, from 0 to 1 (Carion et al., 2020). A query yields only its most likely class.
    Detr,
    /// Logits `[queries, C]` of independent classes, and the boxes of DETR (Zhao et al., 2024). A
    /// query can have several classes.
    RtDetr,
    /// RF-DETR gives a box and a logit per class for each query. The logits may end with one unused
    /// class, and the boxes are clipped to the image (Robinson et al., 2025).
    RfDetr,
    /// `[boxes, 6]`: center and size from 0 to 1, confidence, and class. Ultralytics exports
    /// RT-DETR in this way.
    UltralyticsDetr,
    /// `[anchors, 5 + C]`: center and size in input pixels, objectness, and class probabilities.
    Yolov5,
    /// `[4 + C, anchors]`: center and size in input pixels, and class probabilities. YOLO11 and
    /// YOLO26 have this layout too.
    Yolov8,
    /// `[boxes, 6]`: corners in input pixels, confidence, and class.
    EndToEnd,
    /// Corners `[boxes, 4]` in input pixels, confidences `[boxes]` and classes `[boxes]`.
    Torchvision,
    /// The outputs of torchvision, but with corners from 0 to 1. D-FINE and the original RT-DETR
    /// multiply these corners by a second input, the image's size, for which dlc passes 1 x 1.
    DFine,
}

/// What a YOLO model appends to the values of each box. The names are the tasks of Ultralytics.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum YoloHead {
    /// One coefficient for each plane of the output with [`Role::Prototypes`].
    Segment,
    /// Keypoints of the shape `[count, 2]` or `[count, 3]`: x and y in input pixels, and optionally
    /// a confidence.
    Pose([u16; 2]),
    /// The angle of an oriented bounding box, in radians. In every layout, such a box has a center
    /// and a size instead of corners.
    Obb,
}

impl YoloHead {
    /// Returns the extra field that each box has in the results: a mask, keypoints or corners.
    pub fn field(self) -> BoxField {
        match self {
            YoloHead::Segment => BoxField::Mask,
            YoloHead::Pose(_) => BoxField::Keypoints,
            YoloHead::Obb => BoxField::Corners,
        }
    }

    /// Returns the number of values that this head appends to each box, for a model with this many
    /// mask `prototypes`.
    pub fn value_count(self, prototypes: usize) -> usize {
        match self {
            YoloHead::Segment => prototypes,
            YoloHead::Pose([count, values]) => usize::from(count) * usize::from(values),
            YoloHead::Obb => 1,
        }
    }
}

impl Layout {
    /// Returns whether the coordinates are from 0 to 1, rather than pixels.
    pub fn has_relative_boxes(self) -> bool {
        !self.is_yolo() && self != Layout::Torchvision
    }

    /// Returns whether the family's own pipeline clips boxes to the image.
    pub fn clips_boxes(self) -> bool {
        !self.has_relative_boxes() || self == Layout::RfDetr
    }

    /// Returns whether the boxes can have a [`YoloHead`].
    pub fn is_yolo(self) -> bool {
        matches!(self, Layout::Yolov5 | Layout::Yolov8 | Layout::EndToEnd)
    }
}

impl Detector {
    /// Returns the kinds of outputs, such as boxes and scores, that the detector needs.
    pub fn roles(&self) -> &'static [Role] {
        match self.layout {
            Layout::Detr | Layout::RtDetr | Layout::RfDetr => &[Role::Scores, Role::Boxes],
            Layout::Torchvision | Layout::DFine => &[Role::Scores, Role::Boxes, Role::Classes],
            _ if self.head == Some(YoloHead::Segment) => &[Role::Boxes, Role::Prototypes],
            Layout::Yolov5 | Layout::Yolov8 | Layout::EndToEnd | Layout::UltralyticsDetr => {
                &[Role::Boxes]
            }
        }
    }

    /// Returns the number of classes, if the shapes of the detector's `outputs` show it.
    pub fn count_classes(&self, outputs: &[Output]) -> Option<usize> {
        let size = |role, axis: usize| {
            let output = outputs.iter().find(|output| output.role == Some(role))?;
            usize::try_from(*output.shape.as_ref()?.get(axis)?).ok()
        };
        let appended = match self.head {
            Some(YoloHead::Segment) => size(Role::Prototypes, 0)?,
            Some(head) => head.value_count(0),
            None => 0,
        };
        match self.layout {
            // Subtract the values that are not classes: DETR's "no object", YOLO's four
            // coordinates, and YOLOv5's objectness.
            Layout::Detr => size(Role::Scores, 1)?.checked_sub(1),
            Layout::RtDetr | Layout::RfDetr => size(Role::Scores, 1),
            Layout::Yolov5 => size(Role::Boxes, 1)?.checked_sub(5 + appended),
            Layout::Yolov8 => size(Role::Boxes, 0)?.checked_sub(4 + appended),
            Layout::UltralyticsDetr | Layout::EndToEnd | Layout::Torchvision | Layout::DFine => {
                None
            }
        }
    }
}

impl fmt::Display for Layout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Layout::Detr => "DETR",
            Layout::RtDetr => "RT-DETR",
            Layout::RfDetr => "RF-DETR",
            Layout::UltralyticsDetr => "Ultralytics' RT-DETR",
            Layout::Yolov5 => "YOLOv5",
            Layout::Yolov8 => "YOLOv8",
            Layout::EndToEnd => "an end-to-end export",
            Layout::Torchvision => "torchvision",
            Layout::DFine => "D-FINE",
        })
    }
}

impl From<Layout> for Detector {
    /// Creates a detector with the default settings of the layout's reference implementation.
    fn from(layout: Layout) -> Detector {
        let (iou, boxes_max) = match layout {
            Layout::Yolov5 => (Some(0.45), Some(1_000)),
            Layout::Yolov8 => (Some(0.7), Some(300)),
            // The other families return no duplicates.
            _ => (None, None),
        };
        Detector {
            layout,
            iou,
            boxes_max,
            suppresses_across_classes: false,
            ignores_padding: false,
            head: None,
        }
    }
}
