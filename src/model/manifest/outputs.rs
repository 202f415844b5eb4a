//! The outputs of a model, and what they mean.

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
    /// The boxes of a detector. See [`Layout`](super::Layout).
    Boxes,
    /// The class of each box, in the layouts of torchvision and D-FINE.
    Classes,
    /// Values per pixel, at any resolution: the scores of each class, an opacity or a depth.
    Map,
    /// The planes `[prototypes, height, width]` from which a detector's instance masks are mixed.
    Prototypes,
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

/// The text tower of a CLIP-like model. It stays in the model's source, where a client runs it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TextEncoder {
    /// Converts the logits of zero-shot labels to confidences.
    pub activation: Activation,
    /// The version of the source from which the image tower was exported.
    pub revision: String,
}
