//! Reads what the exporter has found out about a model, and turns that into a
//! [manifest](dlc_model::manifest).
//!
//! `dlc_export/reference.py` writes the description. The preprocessing comes from it alone, and not
//! from files such as `preprocessor_config.json`.

use std::collections::BTreeMap;
use std::path::Path;

use dlc_model::manifest::{Activation, InputSpec, Manifest, Output, Role, TextEncoder};
use dlc_model::onnx;
use dlc_model::onnx::{Ending, GraphInfo, GraphOutput, InputForm};
use dlc_model::vector::is_distribution;
use dlc_model::weights::{WeightsCache, WeightsFile};
use dlc_types::encoding::json;
use dlc_types::encoding::json::JsonKind;
use dlc_types::model::OutputKind;
use serde::Deserialize;

use super::compare::Prediction;
use super::error::{ExportError, invalid};
use crate::detectors::{self, DetectorSettings, Evidence};
use crate::directory::{CONFIG_BYTES_MAX, ModelDirectory};
use crate::exporters::ExportMetadata;
use crate::prepare::{PrepareError, PreparedModel, check_size_input, imagenet_labels};
use crate::preprocessor::Preprocessing;
use crate::tasks::{TaskError, UnclearTask, check_unsorted};
use crate::{copies, roles};

const DESCRIPTION_FILE: &str = "description.json";
/// Size limit of the test images and of Python's results for them, all together, which the
/// verification holds in memory. It suffices for an input of 2,048 x 2,048 pixels.
const SAMPLE_BYTES_MAX: u64 = 512 << 20;
const SAMPLES_MAX: usize = 32;

/// By the name of an output, its values for each test image, or only for the first.
pub(super) type ObservedOutputs = BTreeMap<String, Vec<Vec<f32>>>;

/// The contents of `description.json`: what the Python exporter has measured about a model, and
/// what the user or the model's library has declared.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Description {
    input: InputSpec,
    mean: Vec<f32>,
    std: Vec<f32>,
    /// The preprocessing in words.
    summary: String,
    /// The part of the summary that the user sees at the model's first use. `None` stands for the
    /// whole summary.
    brief: Option<String>,
    /// Whether the preprocessing was read from a checkpoint's settings, instead of being measured.
    #[serde(skip)]
    is_derived: bool,
    #[serde(default)]
    form: InputForm,
    /// The graph's fixed batch size, or `None` if it accepts any size.
    batch_size: Option<u64>,
    /// The declared task of the model, if any.
    pub(super) task: Option<OutputKind>,
    /// The output that the user or the library has named for the task.
    output: Option<String>,
    /// The `model_type` of a module of transformers, which shows whether it has a class token.
    model_type: Option<String>,
    #[serde(default)]
    pub(super) labels: Vec<String>,
    /// The outputs, with their observed shapes. A missing activation or role is inferred later.
    pub(super) outputs: Vec<Output>,
    #[serde(default)]
    detector: DetectorSettings,
    /// How zero-shot labels are scored, if the model has a text tower.
    text_activation: Option<Activation>,
    /// The results of the original pipeline for each test image. All samples have the same kinds of
    /// results. The list is empty only for a graph that ships with dlc.
    pub(super) samples: Vec<Sample>,
}

/// One test image, with what the original Python model has computed for it. Its tensors are files
/// of little-endian floats.
#[derive(Deserialize)]
pub(super) struct Sample {
    /// The name of the image file.
    pub(super) image: String,
    /// The name of the file with the image's input tensor.
    pub(super) tensor: String,
    /// The shape of the input tensor, `[channels, height, width]`.
    pub(super) shape: [usize; 3],
    /// The file with the values of each output, by output name. A large output is subsampled
    /// evenly.
    pub(super) outputs: BTreeMap<String, String>,
    /// The best classes, or all boxes, if the model's library has a postprocessor of its own.
    pub(super) predictions: Option<Vec<Prediction>>,
    /// The file with the class or the depth of each pixel, if the model's library has its own
    /// postprocessor.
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
            .read(DESCRIPTION_FILE, CONFIG_BYTES_MAX)
            .map_err(ExportError::file(DESCRIPTION_FILE))?;
        let description: Description = json::parse(&text, JsonKind::Settings)
            .map_err(|error| invalid(DESCRIPTION_FILE, error))?;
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

    /// Returns whether dlc may preprocess some images differently from Python. The exporter signals
    /// this by making `brief` equal to `summary`, because only the full text says which images
    /// differ.
    pub(super) fn differs_from_python(&self) -> bool {
        !self.is_derived && self.brief() == self.summary
    }

    pub(super) fn input(&self) -> &InputSpec {
        &self.input
    }

    /// Replaces the measured preprocessing of a shipped graph by a checkpoint's `own`.
    pub(super) fn set_preprocessing(&mut self, own: Preprocessing) {
        // The exporter's words are shorter, so they stay if they are true.
        if (&own.input, &own.mean, &own.std) == (&self.input, &self.mean, &self.std) {
            return;
        }
        self.input = own.input;
        self.mean = own.mean;
        self.std = own.std;
        self.summary = own.description;
        self.brief = None;
        self.is_derived = true;
    }

    /// Reads Python's outputs for the test images, from which the meaning of each output is
    /// inferred.
    pub(super) fn read_outputs(
        &self,
        directory: &ModelDirectory,
    ) -> Result<ObservedOutputs, ExportError> {
        let mut observed = ObservedOutputs::new();
        for output in &self.outputs {
            // Choosing an activation takes all test images. One is enough to recognize a detector.
            let count = if needs_activation(output) { self.samples.len() } else { 1 };
            let files = self
                .samples
                .iter()
                .take(count)
                .filter_map(|sample| sample.outputs.get(&output.name));
            let vectors = files.map(|file| read_floats(directory, file));
            observed.insert(output.name.clone(), vectors.collect::<Result<_, _>>()?);
        }
        Ok(observed)
    }

    /// Builds the manifest of an exported ONNX `file`, and rewrites the file to take the input
    /// format that nodes use, as a copy in `cache`. `revision` is the checkpoint's commit or
    /// digest.
    pub(super) fn prepare(
        &self,
        file: &WeightsFile,
        cache: &WeightsCache,
        observed: &ObservedOutputs,
        path: &Path,
        revision: &str,
    ) -> Result<PreparedModel, ExportError> {
        let content = file.map().map_err(ExportError::io(path))?;
        let mut graph = onnx::describe(&content)?;
        let mut manifest = self.to_manifest(&mut graph, observed)?;
        let revision = revision.into();
        manifest.text_encoder =
            self.text_activation.map(|activation| TextEncoder { activation, revision });
        // A shipped graph's own description is valid, so an error must come from the checkpoint's
        // `config.json`.
        let source = if self.samples.is_empty() { "config.json" } else { DESCRIPTION_FILE };
        manifest.validate(source).map_err(PrepareError::from)?;
        let file = copies::of_adapted(cache, file, onnx::adapt(&content, &graph)?);
        let file = file.map_err(ExportError::io(path))?;
        let method = if self.is_derived { "" } else { " (measured)" };
        let note = format!("{}{method}. Its default task is {}", self.summary, manifest.task);
        Ok(PreparedModel { path: path.into(), file, manifest, note, guess: None, is_chosen: false })
    }

    /// Checks that the outputs suit the task. `file` is `None` if the model is not converted yet.
    pub(super) fn check(
        &self,
        file: Option<&[u8]>,
        observed: &ObservedOutputs,
    ) -> Result<(), PrepareError> {
        let mut graph = file.map(onnx::describe).transpose()?.unwrap_or_default();
        if file.is_none() {
            for Output { name, shape, is_integer, .. } in self.outputs.iter().cloned() {
                graph.outputs.push(GraphOutput { name, shape, is_integer, ending: Ending::Other });
            }
        }
        Ok(self.to_manifest(&mut graph, observed)?.validate("the model")?)
    }

    fn to_manifest(
        &self,
        graph: &mut GraphInfo,
        observed: &ObservedOutputs,
    ) -> Result<Manifest, PrepareError> {
        self.correct(graph);
        let mut metadata = ExportMetadata::of_labels(&self.labels, graph);
        metadata.config = serde_json::json!({ "model_type": self.model_type });
        let mut evidence = Evidence::new(graph, &metadata, &self.detector);
        // Use output values to infer a detector's layout only if the model's library has given no
        // predictions that will verify it, because the values of an untrained model could mislead.
        if self.samples.iter().all(|sample| sample.predictions.is_none()) {
            let first = observed
                .iter()
                .filter_map(|(name, all)| Some((name.clone(), all.first()?.clone())));
            evidence.add_values(first.collect());
        }

        let mut manifest =
            Manifest::of_onnx(self.input.clone(), self.mean.clone(), self.std.clone());
        manifest.task = self.choose_task(&evidence);
        manifest.outputs = self.outputs.clone();
        self.assign_roles(&mut manifest, &evidence)
            .map_err(|cause| UnclearTask::new(cause, &self.outputs))?;
        check_size_input(graph, &manifest)?;
        // The layout of a detector has its own activation.
        if manifest.detector.is_none() {
            for output in manifest.outputs.iter_mut().filter(|output| needs_activation(output)) {
                output.activation = Some(choose_activation(manifest.task, output, graph, observed));
            }
        }
        manifest.labels = self.choose_labels(&manifest, &metadata);
        Ok(manifest)
    }

    /// Returns the declared task, or else infers it. A model with labels is a detector or a
    /// classifier, and any other model gets the task `raw`.
    fn choose_task(&self, evidence: &Evidence) -> OutputKind {
        if let Some(task) = self.task {
            return task;
        }
        // The exports of Ultralytics and RF-DETR bring their own labels.
        let may_be_detector = evidence.metadata.labels(None).is_some() && self.output.is_none();
        // An error also means a detector, but with an unclear layout. `assign_roles` reports it.
        if may_be_detector && !matches!(detectors::recognize(evidence), Ok(None)) {
            return OutputKind::Detection;
        }
        if self.labels.is_empty() { OutputKind::Raw } else { OutputKind::Classification }
    }

    fn assign_roles(&self, manifest: &mut Manifest, evidence: &Evidence) -> Result<(), TaskError> {
        let Manifest { task, outputs, .. } = manifest;
        let named = self.output.as_deref();
        // Keep any roles that were saved with the model, because they enter its identity.
        if outputs.iter().all(|output| output.role.is_none()) {
            let is_regression = *task == OutputKind::Raw && !self.labels.is_empty();
            let regression_output = named.filter(|_| is_regression);
            if task.is_classifier() || regression_output.is_some() {
                roles::assign_named_embedding(outputs, evidence.metadata);
            }
            roles::assign_for_task(outputs, *task, named, evidence.graph, evidence.metadata)?;
            if let Some(name) = regression_output {
                roles::assign(outputs, name, Role::Scores);
            }
        }
        let found = match *task {
            OutputKind::Classification | OutputKind::MultiLabel => {
                return check_unsorted(evidence.graph, outputs);
            }
            OutputKind::Detection => Some(detectors::assume(evidence)?),
            // If the outputs clearly belong to a detector, record its layout, so that a later
            // job can use `--task detection`.
            OutputKind::Raw => detectors::assume(evidence).ok(),
            _ => None,
        };
        if let Some(found) = found {
            found.assign_roles(outputs);
            manifest.detector = Some(found.detector);
        }
        Ok(())
    }

    fn choose_labels(&self, manifest: &Manifest, metadata: &ExportMetadata) -> Vec<String> {
        let task = manifest.task;
        let mut labels = self.labels.clone();
        if (task.is_classifier() || manifest.detector.is_some())
            && let Some(found) = metadata.labels(None)
        {
            labels.clone_from(&found.value);
        }
        if labels.is_empty() && task.is_classifier() {
            let classes = manifest.output(Role::Scores).and_then(Output::length);
            labels = imagenet_labels(classes).unwrap_or_default();
        }
        // A binary classifier with one logit may name only its positive class.
        if let (OutputKind::Classification | OutputKind::Segmentation, [only]) = (task, &labels[..])
        {
            labels.insert(0, format!("not {only}"));
        }
        labels
    }

    /// Replaces what `graph` has inferred from declared shapes by what the Python exporter has
    /// observed when it ran the model.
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
}

/// Returns whether dlc must choose an activation, such as softmax, for `output`: the output may
/// hold class scores, and the model's Python library has specified no activation.
fn needs_activation(output: &Output) -> bool {
    let may_be_scores =
        !output.is_integer && output.may_be_vector() && output.role != Some(Role::Map);
    may_be_scores && output.activation.is_none()
}

/// Returns whether an output holds probabilities: either both the graph and the test images say so,
/// or its values always sum to 1. The range alone is not enough, because small logits can lie
/// between 0 and 1 by chance.
fn are_probabilities(output: &Output, graph: &GraphInfo, vectors: &[Vec<f32>]) -> bool {
    let declared = graph.outputs.iter().find(|declared| declared.name == output.name);
    let is_squashed = declared.is_some_and(|declared| {
        matches!(declared.ending, Ending::Probabilities | Ending::Squashed)
    });
    let is_in_range = vectors.iter().flatten().all(|value| (0.0..=1.0).contains(value));
    is_squashed && is_in_range || vectors.iter().all(|vector| is_distribution(vector))
}

fn choose_activation(
    task: OutputKind,
    output: &Output,
    graph: &GraphInfo,
    observed: &ObservedOutputs,
) -> Activation {
    if observed.get(&output.name).is_some_and(|vectors| are_probabilities(output, graph, vectors)) {
        Activation::None
    } else if task == OutputKind::MultiLabel || output.length() == Some(1) {
        Activation::Sigmoid
    } else {
        Activation::Softmax
    }
}
