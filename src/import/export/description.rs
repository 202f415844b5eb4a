//! Reads what the exporter has found out about a model, and turns that into a manifest.
//!
//! Nothing is derived from processor files here. `dlc_export/reference.py` writes the description.

use std::collections::BTreeMap;
use std::path::Path;

use dlc_model::manifest::{Activation, Detector, InputSpec, Manifest, Output, Role, TextEncoder};
use dlc_model::onnx::{self, Ending, GraphInfo, InputForm};
use dlc_model::vector::is_distribution;
use dlc_protocol::model::OutputKind;
use serde::Deserialize;

use super::compare::Prediction;
use super::error::{ExportError, invalid};
use crate::detectors;
use crate::directory::ModelDirectory;
use crate::exporters::ExportMetadata;
use crate::prepare::{PrepareError, PreparedModel, imagenet_labels};
use crate::tasks::UnclearTask;

const DESCRIPTION_FILE: &str = "description.json";
/// Size limit of the files of all samples together, which the verification holds in memory. It
/// suffices for an input of 2,048 x 2,048 pixels.
const SAMPLE_BYTES_MAX: u64 = 512 << 20;
const SAMPLES_MAX: usize = 32;

/// By the name of an output, its values for each test image.
pub(super) type ObservedOutputs = BTreeMap<String, Vec<Vec<f32>>>;

/// What the exporter has measured, and what the user or the model's library has declared.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Description {
    input: InputSpec,
    mean: Vec<f32>,
    std: Vec<f32>,
    /// The preprocessing in words.
    summary: String,
    /// The part of the summary that the user sees at the model's first use. Release 0.2 wrote none.
    brief: Option<String>,
    #[serde(default)]
    form: InputForm,
    /// The only batch size with which the graph may run, if there is one.
    batch_size: Option<u64>,
    pub(super) task: OutputKind,
    #[serde(default)]
    pub(super) labels: Vec<String>,
    /// Their shapes are those that were observed. The graph decides a missing activation.
    pub(super) outputs: Vec<Output>,
    #[serde(default)]
    detector: DetectorSettings,
    /// How zero-shot labels are scored, if the model has a text tower.
    text_activation: Option<Activation>,
    /// All samples come from one pipeline, so they have the same kinds of results. Only a shipped
    /// graph has none.
    pub(super) samples: Vec<Sample>,
}

/// What replaces the defaults of a [`Detector`]'s layout.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct DetectorSettings {
    iou: Option<f32>,
    boxes_max: Option<u32>,
    across_classes: bool,
    ignores_padding: bool,
}

/// One test image in the original pipeline. Its tensors are files of little-endian floats.
#[derive(Deserialize)]
pub(super) struct Sample {
    /// The names of the image file, and of the file with its input tensor.
    pub(super) image: String,
    pub(super) tensor: String,
    /// `[channels, height, width]`.
    pub(super) shape: [usize; 3],
    /// The file of each output of the model, by name. It has evenly spaced values of a large one.
    pub(super) outputs: BTreeMap<String, String>,
    /// The best classes, or all boxes, if the model's library has a postprocessor of its own.
    pub(super) predictions: Option<Vec<Prediction>>,
    /// The file with the class or the depth of each pixel, on the same condition.
    pub(super) map: Option<String>,
}

pub(super) fn read(directory: &ModelDirectory, name: &str) -> Result<Vec<u8>, ExportError> {
    directory.read(name, SAMPLE_BYTES_MAX).map_err(ExportError::file(name))
}

pub(super) fn read_floats(directory: &ModelDirectory, name: &str) -> Result<Vec<f32>, ExportError> {
    Ok(read(directory, name)?.as_chunks().0.iter().copied().map(f32::from_le_bytes).collect())
}

impl Description {
    /// Returns the description in `directory`, and its text.
    pub(super) fn read(directory: &ModelDirectory) -> Result<(Description, Vec<u8>), ExportError> {
        let text = directory
            .read_document(DESCRIPTION_FILE)
            .map_err(ExportError::file(DESCRIPTION_FILE))?;
        let description: Description =
            serde_json::from_slice(&text).map_err(|error| invalid(DESCRIPTION_FILE, error))?;
        if !(1..=SAMPLES_MAX).contains(&description.samples.len()) {
            return Err(invalid(DESCRIPTION_FILE, "it has no test images, or too many"));
        }
        let mut bytes = 0;
        for Sample { image, tensor, outputs, map, .. } in &description.samples {
            for name in [image, tensor].into_iter().chain(outputs.values()).chain(map) {
                let path = directory.resolve(name).map_err(ExportError::file(name))?;
                bytes +=
                    path.metadata().map_err(ExportError::io(&path))?.len().min(SAMPLE_BYTES_MAX);
            }
        }
        if bytes >= SAMPLE_BYTES_MAX {
            return Err(ExportError::LargeSamples { bytes_max: SAMPLE_BYTES_MAX });
        }
        Ok((description, text))
    }

    /// Returns the preprocessing in the words that the user sees at the model's first use.
    pub(super) fn brief(&self) -> &str {
        self.brief.as_ref().unwrap_or(&self.summary)
    }

    /// Returns whether some images may get another tensor than in Python. The exporter then leaves
    /// the summary unabridged, because only the summary names those images.
    pub(super) fn differs_from_python(&self) -> bool {
        self.brief() == self.summary
    }

    /// Reads the values of the outputs whose activation is not known.
    pub(super) fn read_outputs(
        &self,
        directory: &ModelDirectory,
    ) -> Result<ObservedOutputs, ExportError> {
        let mut observed = ObservedOutputs::new();
        for output in self.outputs.iter().filter(|output| needs_activation(output)) {
            let files = self.samples.iter().filter_map(|sample| sample.outputs.get(&output.name));
            let vectors = files.map(|file| read_floats(directory, file));
            observed.insert(output.name.clone(), vectors.collect::<Result<_, _>>()?);
        }
        Ok(observed)
    }

    /// Adapts an ONNX `file` for the runners. `revision` is the checkpoint's commit or digest.
    pub(super) fn prepare(
        &self,
        file: Vec<u8>,
        observed: &ObservedOutputs,
        path: &Path,
        revision: &str,
    ) -> Result<PreparedModel, ExportError> {
        let mut graph = onnx::describe(&file)?;
        self.correct(&mut graph);
        let mut manifest =
            Manifest::of_onnx(self.input.clone(), self.mean.clone(), self.std.clone());
        manifest.task = self.task;
        manifest.labels = self.labels.clone();
        manifest.outputs = self.outputs.clone();
        for output in manifest.outputs.iter_mut().filter(|output| needs_activation(output)) {
            output.activation = Some(self.choose_activation(output, &graph, observed));
        }
        self.add_detector(&mut manifest, &graph)?;
        if manifest.labels.is_empty() && self.task.is_classifier() {
            let classes = manifest.output(Role::Scores).and_then(Output::length);
            let embedded = ExportMetadata::of_labels(&[], &graph).label_lists.pop();
            let embedded = embedded.map(|labels| labels.value);
            manifest.labels = embedded.or_else(|| imagenet_labels(classes)).unwrap_or_default();
        }
        // A binary classifier with one logit may name only its positive class.
        if let (OutputKind::Classification | OutputKind::Segmentation, [only]) =
            (self.task, &manifest.labels[..])
        {
            manifest.labels.insert(0, format!("not {only}"));
        }
        let revision = revision.into();
        manifest.text_encoder =
            self.text_activation.map(|activation| TextEncoder { activation, revision });
        // A shipped graph has a valid description, apart from what its checkpoint has added.
        let source = if self.samples.is_empty() { "config.json" } else { DESCRIPTION_FILE };
        manifest.validate(source).map_err(PrepareError::from)?;
        let file = onnx::adapt(&file, &graph)?.unwrap_or(file);
        let note = format!("{} (measured). Its default task is {}", self.summary, self.task);
        Ok(PreparedModel {
            path: path.into(),
            file,
            manifest,
            note,
            is_guess: false,
            is_chosen: false,
        })
    }

    /// Replaces what `graph` has inferred from declared shapes by what was observed.
    fn correct(&self, graph: &mut GraphInfo) {
        let InputSpec { channels, height, width, .. } = self.input;
        let side = |pixels: u32| Some(pixels.into()).filter(|_| !self.input.has_variable_size());
        graph.input_shape = vec![self.batch_size, Some(channels.into()), side(height), side(width)];
        graph.form = self.form.clone();
        for declared in &mut graph.outputs {
            if let Some(observed) = self.outputs.iter().find(|output| output.name == declared.name)
            {
                declared.shape.clone_from(&observed.shape);
            }
        }
    }

    fn choose_activation(
        &self,
        output: &Output,
        graph: &GraphInfo,
        observed: &ObservedOutputs,
    ) -> Activation {
        if observed
            .get(&output.name)
            .is_some_and(|vectors| are_probabilities(output, graph, vectors))
        {
            Activation::None
        } else if self.task == OutputKind::MultiLabel || output.length() == Some(1) {
            Activation::Sigmoid
        } else {
            Activation::Softmax
        }
    }

    /// A model with raw outputs gets its layout too, if that is clear, for `--task detection`.
    fn add_detector(&self, manifest: &mut Manifest, graph: &GraphInfo) -> Result<(), PrepareError> {
        let metadata = ExportMetadata::of_labels(&self.labels, graph);
        let found = match (self.task, detectors::assume(graph, &metadata)) {
            (OutputKind::Detection | OutputKind::Raw, Ok(found)) => found,
            (OutputKind::Detection, Err(cause)) => {
                return Err(UnclearTask::new(cause.into(), &manifest.outputs).into());
            }
            _ => return Ok(()),
        };
        found.assign_roles(&mut manifest.outputs);
        let DetectorSettings { iou, boxes_max, across_classes, ignores_padding } = self.detector;
        manifest.detector = Some(Detector {
            layout: found.detector.layout,
            iou: iou.or(found.detector.iou),
            boxes_max: boxes_max.or(found.detector.boxes_max),
            suppresses_across_classes: across_classes,
            // A model that is told about its padding places boxes on the rest.
            ignores_padding: ignores_padding || self.form.masks_padding,
        });
        if let Some(labels) = metadata.labels(None) {
            manifest.labels.clone_from(&labels.value);
        }
        Ok(())
    }
}

/// Returns whether `output` may have scores, and its library has not named their activation.
fn needs_activation(output: &Output) -> bool {
    let may_be_scores =
        !output.is_integer && output.may_be_vector() && output.role != Some(Role::Map);
    may_be_scores && output.activation.is_none()
}

/// Values are probabilities if both the graph and the test images say so, or if they always sum
/// to 1. Small logits alone can lie between 0 and 1 by chance.
fn are_probabilities(output: &Output, graph: &GraphInfo, vectors: &[Vec<f32>]) -> bool {
    let declared = graph.outputs.iter().find(|declared| declared.name == output.name);
    let is_squashed = declared.is_some_and(|declared| {
        matches!(declared.ending, Ending::Probabilities | Ending::Squashed)
    });
    let is_in_range = vectors.iter().flatten().all(|value| (0.0..=1.0).contains(value));
    is_squashed && is_in_range || vectors.iter().all(|vector| is_distribution(vector))
}
