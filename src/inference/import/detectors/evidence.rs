//! The inputs and the result of recognizing a detector's layout.

use std::collections::BTreeMap;

use dlc_model::manifest::{Detector, Layout, Output, Role, YoloHead};
use dlc_model::onnx::GraphInfo;
use serde::Deserialize;

use crate::exporters::ExportMetadata;

/// The bound on the magnitude of a normalized box coordinate. It exceeds 1, because boxes may reach
/// beyond the image's edges.
const FRACTION_MAX: f32 = 4.0;
/// The maximum number of outputs that are considered for one role in a detector, such as holding
/// the boxes. All combinations are tried, and an untrusted file can have thousands of outputs.
const CANDIDATES_MAX: usize = 32;

/// What a user or a library has declared about a detector, in `NAME.toml` or in Python.
#[derive(Default, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct DetectorSettings {
    pub(super) layout: Option<Layout>,
    pub(super) head: Option<YoloHead>,
    /// The name of the output with the boxes.
    pub(super) boxes: Option<String>,
    /// The name of the output with the logits or the confidences.
    pub(super) scores: Option<String>,
    /// The name of the output with the class of each box.
    pub(super) classes: Option<String>,
    /// The IoU threshold of non-maximum suppression.
    pub(super) iou: Option<f32>,
    pub(super) boxes_max: Option<u32>,
    /// Whether a box also suppresses boxes of other classes.
    pub(super) across_classes: bool,
    /// Whether normalized box coordinates refer to the image without its padding.
    pub(super) ignores_padding: bool,
}

/// Everything from which a model's task is inferred: its graph, its metadata, the user's settings,
/// and its outputs for a test image.
pub(crate) struct Evidence<'a> {
    pub(crate) graph: &'a GraphInfo<'a>,
    pub(crate) metadata: &'a ExportMetadata,
    pub(super) settings: &'a DetectorSettings,
    pub(super) outputs: Vec<ObservedOutput>,
}

/// One output of the model, for one image.
pub(super) struct ObservedOutput {
    pub(super) name: String,
    /// The output's shape, in which -1 is an unknown size. Empty if even the rank is unknown.
    pub(super) shape: Vec<i64>,
    pub(super) is_integer: bool,
    /// The output's values for the test image, in row-major order. Empty unless the model has run.
    pub(super) values: Vec<f32>,
}

impl<'a> Evidence<'a> {
    /// Collects what is known about a model before it has run. The outputs have the shapes that
    /// `graph` declares, and no values yet.
    pub(crate) fn new(
        graph: &'a GraphInfo,
        metadata: &'a ExportMetadata,
        settings: &'a DetectorSettings,
    ) -> Evidence<'a> {
        let outputs = graph.outputs.iter().map(|output| ObservedOutput {
            name: output.name.clone(),
            shape: output.shape.clone().unwrap_or_default(),
            is_integer: output.is_integer,
            values: Vec::new(),
        });
        Evidence { graph, metadata, settings, outputs: outputs.collect() }
    }

    /// Adds the values of the outputs for one test image, by name.
    pub(crate) fn add_values(&mut self, mut values: BTreeMap<String, Vec<f32>>) {
        for output in &mut self.outputs {
            output.values = values.remove(&output.name).unwrap_or_default();
        }
    }

    /// Returns the outputs that may have a certain role in a detector, such as holding the boxes:
    /// the output that the user has `named` for that role, or else all outputs that are `suitable`.
    pub(super) fn candidates(
        &self,
        named: &Option<String>,
        suitable: impl Fn(&ObservedOutput) -> bool,
    ) -> Vec<&ObservedOutput> {
        match named {
            Some(name) => self.outputs.iter().filter(|output| output.name == *name).collect(),
            None => {
                self.outputs.iter().filter(|output| suitable(output)).take(CANDIDATES_MAX).collect()
            }
        }
    }
}

impl ObservedOutput {
    pub(super) fn is_named_like(&self, part: &str) -> bool {
        self.name.to_lowercase().contains(part)
    }

    /// Returns whether no value is too large for a coordinate that is a fraction of the image.
    pub(super) fn may_be_fractions(&self) -> bool {
        self.values.iter().all(|value| value.abs() < FRACTION_MAX)
    }

    pub(super) fn may_be_probabilities(&self) -> bool {
        !self.is_integer && self.values.iter().all(|value| (0.0..=1.0).contains(value))
    }

    pub(super) fn may_be_whole_numbers(&self) -> bool {
        self.values.iter().all(|value| value.fract() == 0.0)
    }

    /// Returns whether each group of four values may be `[x0, y0, x1, y1]`.
    pub(super) fn may_be_corners(&self) -> bool {
        let boxes = self.values.as_chunks().0;
        let inverted = boxes.iter().filter(|[x0, y0, x1, y1]| x1 < x0 || y1 < y0).count();
        // D-FINE predicts each edge on its own, so a few of its poorest boxes are inverted.
        inverted <= boxes.len() / 10
    }
}

/// A recognized detector: how it is decoded, and which outputs hold its boxes, scores and classes.
pub(crate) struct Found {
    pub(crate) detector: Detector,
    pub(super) roles: Vec<(String, Role)>,
}

impl Found {
    pub(super) fn new(detector: Detector, roles: &[(&ObservedOutput, Role)]) -> Found {
        let roles = roles.iter().map(|(output, role)| (output.name.clone(), *role));
        Found { detector, roles: roles.collect() }
    }

    /// Marks which of the `outputs` hold the boxes, the scores and so on. Clears their activations,
    /// because the detector's layout determines the activation.
    pub(crate) fn assign_roles(&self, outputs: &mut [Output]) {
        for output in outputs {
            let own = self.roles.iter().find(|(name, _)| *name == output.name);
            let kept = output.role.filter(|role| *role == Role::Embedding);
            output.role = own.map(|(_, role)| *role).or(kept);
            output.activation = None;
        }
    }
}
