//! The outputs of a model, and what they mean.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::is_default;
use crate::tensor::{EMBEDDING, PROBABILITIES};
use crate::vector::{sigmoid, softmax};

/// One output of a model's graph.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Output {
    /// Its name in the graph.
    pub name: String,
    /// What it is used for, unless a job names the outputs itself.
    pub role: Option<Role>,
    /// How its values become confidences. Without one, it cannot serve as class scores. The warm-up
    /// decides that of a map.
    pub activation: Option<Activation>,
    /// Its shape for one image, if the graph declares one. A size of -1 varies.
    pub shape: Option<Vec<i64>>,
    /// Whether its values are integers rather than floats. Its TOML key is `integer`.
    #[serde(rename = "integer", default, skip_serializing_if = "is_default")]
    pub is_integer: bool,
}

/// What an output holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// One score per class; for a detector, per query and class.
    Scores,
    /// A vector, or tokens of which the first is the class token.
    Embedding,
    /// The boxes of a detector. See [`Layout`].
    Boxes,
    /// The class of each box, in the layout of torchvision.
    Classes,
    /// Values per pixel, at any resolution: the scores of each class, an opacity or a depth.
    Map,
}

/// A function from the scores of all classes to their confidences.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Activation {
    /// For classes that exclude each other.
    Softmax,
    /// For independent classes.
    Sigmoid,
    /// For scores that are probabilities already.
    None,
    /// [`Activation::Softmax`], unless the warm-up shows that the scores are a distribution.
    Auto,
}

impl Activation {
    /// Converts `scores` in place.
    pub fn apply(self, scores: &mut [f32]) {
        match self {
            Activation::Softmax | Activation::Auto => softmax(scores),
            Activation::Sigmoid => scores.iter_mut().for_each(|score| *score = sigmoid(*score)),
            Activation::None => {}
        }
    }
}

impl Output {
    /// Describes the outputs of LeNet and ResNet-50.
    pub(super) fn of_libtorch() -> Vec<Output> {
        let scores = Output {
            name: PROBABILITIES.into(),
            role: Some(Role::Scores),
            activation: Some(Activation::None),
            ..Output::default()
        };
        let embedding =
            Output { name: EMBEDDING.into(), role: Some(Role::Embedding), ..Output::default() };
        vec![scores, embedding]
    }

    /// Returns the number of values per image, if it is known and constant.
    pub fn length(&self) -> Option<u64> {
        let mut sizes = self.shape.as_ref()?.iter();
        sizes.try_fold(1u64, |length, size| length.checked_mul(u64::try_from(*size).ok()?))
    }

    /// Returns whether this can be one vector per image, as opposed to tokens or a spatial map.
    pub fn may_be_vector(&self) -> bool {
        self.shape.iter().flatten().filter(|size| **size > 1).count() <= 1
    }

    /// Returns whether this can be floats per pixel.
    pub fn may_be_map(&self) -> bool {
        let has_two_sides = |shape: &Vec<i64>| shape.iter().filter(|size| **size != 1).count() >= 2;
        !self.is_integer && self.shape.as_ref().is_none_or(has_two_sides)
    }

    /// Returns whether this can be `[tokens, dimensions]`.
    pub fn may_be_tokens(&self) -> bool {
        self.shape.as_ref().is_none_or(|shape| shape.len() == 2)
    }
}

/// How the outputs of a detector are decoded.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Detector {
    /// The shapes and units of the outputs.
    pub layout: Layout,
    /// Non-maximum suppression drops a box if its intersection over union with a better box of its
    /// class exceeds this. Without a value, there is no suppression.
    pub iou: Option<f32>,
    /// The maximum number of boxes per image. The default is one per query or anchor.
    pub boxes_max: Option<u32>,
    /// Whether a better box of any class suppresses a box. Its TOML key is `across_classes`.
    #[serde(rename = "across_classes", default, skip_serializing_if = "is_default")]
    pub suppresses_across_classes: bool,
    /// Whether relative boxes refer to the image without its padding, as in transformers.
    #[serde(default, skip_serializing_if = "is_default")]
    pub ignores_padding: bool,
}

/// The outputs of a family of detectors with `C` classes, for one image.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Layout {
    /// Logits `[queries, C + 1]`, whose last class is "no object", and boxes `[queries, 4]`: center
    /// and size, from 0 to 1 (Carion et al., 2020). Each query has its best class.
    Detr,
    /// Logits `[queries, C]` of independent classes, and the same boxes (Zhao et al., 2024). A
    /// query can have several classes.
    RtDetr,
    /// `[anchors, 5 + C]`: center and size in input pixels, objectness, and class probabilities.
    Yolov5,
    /// `[4 + C, anchors]`: center and size in input pixels, and class probabilities. YOLO11 has
    /// it too.
    Yolov8,
    /// `[boxes, 6]`: corners in input pixels, confidence, and class.
    EndToEnd,
    /// The same in three outputs: `[boxes, 4]`, `[boxes]` and `[boxes]`.
    Torchvision,
}

impl Layout {
    /// Returns the outputs that it needs.
    pub fn roles(self) -> &'static [Role] {
        match self {
            Layout::Detr | Layout::RtDetr => &[Role::Scores, Role::Boxes],
            Layout::Yolov5 | Layout::Yolov8 | Layout::EndToEnd => &[Role::Boxes],
            Layout::Torchvision => &[Role::Scores, Role::Boxes, Role::Classes],
        }
    }

    /// Returns whether its coordinates are from 0 to 1, rather than pixels.
    pub fn has_relative_boxes(self) -> bool {
        matches!(self, Layout::Detr | Layout::RtDetr)
    }
}

impl fmt::Display for Layout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Layout::Detr => "DETR",
            Layout::RtDetr => "RT-DETR",
            Layout::Yolov5 => "YOLOv5",
            Layout::Yolov8 => "YOLOv8",
            Layout::EndToEnd => "an end-to-end export",
            Layout::Torchvision => "torchvision",
        })
    }
}

impl From<Layout> for Detector {
    /// Uses the defaults of the family's own pipeline.
    fn from(layout: Layout) -> Detector {
        let (iou, boxes_max) = match layout {
            Layout::Yolov5 => (Some(0.45), Some(1_000)),
            Layout::Yolov8 => (Some(0.7), Some(300)),
            Layout::Detr | Layout::RtDetr | Layout::EndToEnd | Layout::Torchvision => (None, None),
        };
        Detector {
            layout,
            iou,
            boxes_max,
            suppresses_across_classes: false,
            ignores_padding: false,
        }
    }
}

/// The text tower of a CLIP-like model. It stays in the model's source, where a client runs it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TextEncoder {
    /// Converts the logits of zero-shot labels to confidences.
    pub activation: Activation,
    /// The version of the source from which the image tower was exported.
    pub revision: String,
}
