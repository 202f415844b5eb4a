//! The outputs of a model, and what they mean.

use serde::{Deserialize, Serialize};

use super::is_default;
use crate::tensor::{EMBEDDING, PROBABILITIES};
use crate::vector::{sigmoid, softmax};

/// One output of a model's graph.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Output {
    /// The output's name in the graph.
    pub name: String,
    /// What the output is used for, unless a job selects outputs by name.
    pub role: Option<Role>,
    /// How the output's values become confidences. An output without an activation cannot serve as
    /// class scores. For a per-pixel map, the warm-up determines the activation.
    pub activation: Option<Activation>,
    /// The output's shape for one image, if the graph declares it. A dynamic dimension is -1.
    pub shape: Option<Vec<i64>>,
    /// Whether the output holds integers rather than floats. The TOML key is `integer`.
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
    /// The boxes of a detector. See [`Layout`](super::Layout).
    Boxes,
    /// The class of each box, in the layouts of torchvision and D-FINE.
    Classes,
    /// Values per pixel, at any resolution: the scores of each class, an opacity or a depth.
    /// Integers are the classes themselves.
    Map,
    /// The planes `[prototypes, height, width]` from which a detector's instance masks are mixed.
    Prototypes,
}

/// A function from the scores of all classes to their confidences.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Activation {
    /// Softmax, for mutually exclusive classes.
    Softmax,
    /// An element-wise sigmoid, for independent classes.
    Sigmoid,
    /// The identity, for scores that are already probabilities.
    None,
    /// [`Activation::Softmax`], unless the warm-up shows that the scores already sum to 1.
    Auto,
}

impl Activation {
    /// Converts `scores` to confidences in place.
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

    /// Returns whether the output can be one vector per image, as opposed to tokens or a spatial
    /// map. An undeclared shape gives `true`.
    pub fn may_be_vector(&self) -> bool {
        self.shape.iter().flatten().filter(|size| **size > 1).count() <= 1
    }

    /// Returns whether the output's declared type and shape allow a per-pixel map of floats.
    pub fn may_be_map(&self) -> bool {
        if self.is_integer {
            return false;
        }
        let Some(shape) = &self.shape else { return true };
        shape.iter().filter(|size| **size != 1).count() >= 2
    }

    /// Returns whether the manifest declares that the output holds the class of each pixel.
    pub fn is_class_map(&self) -> bool {
        self.is_integer && self.role == Some(Role::Map)
    }

    /// Returns whether the output's shape can be `[tokens, dimensions]`.
    pub fn may_be_tokens(&self) -> bool {
        self.shape.as_ref().is_none_or(|shape| shape.len() == 2)
    }
}

/// The text tower of a CLIP-like model. The tower is not uploaded to the cluster: a client runs it
/// from the model's checkpoint.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TextEncoder {
    /// Converts the logits of zero-shot labels to confidences.
    pub activation: Activation,
    /// The commit or the digest of the checkpoint from which the image tower was exported.
    pub revision: String,
}
