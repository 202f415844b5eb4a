//! Postprocessors turn the tensors of a model into result rows.
//!
//! A job's [`OutputSpec`] selects the postprocessor. Each [`OutputKind`] has a module here. To add
//! a kind, follow "Add a task" in `src/inference/README.md`.

pub mod answer;
mod budget;
pub mod class_names;
pub mod classification;
pub mod detection;
pub mod embedding;
pub mod extras;
pub mod maps;
mod raw;
mod request;

use dlc_image::Geometry;
use dlc_rows::Schema;
use dlc_types::job::OutputSpec;
use dlc_types::model::OutputKind;
use dlc_types::outcome::Outcome;

pub use self::budget::StopSignal;
use self::classification::{Classification, LabelSet};
pub use self::request::{
    DETECTORS, OutputRequest, ROWS, RequestError, crops_edges, describe_outputs, parse_threshold,
    resolve, resolve_for_crops, resolve_for_extra,
};
use crate::manifest::{Manifest, Output, Role};
use crate::tensor::{NamedTensors, Tensor};

/// The bytes that are charged to an image's memory budget for each class or box in its row. This
/// covers the confidence, the box, and a label of up to 200 bytes that is copied twice.
const LABELED_ITEM_BYTES: usize = 640;

/// Turns the outputs of a model into rows.
pub trait Postprocessor {
    /// Returns the names of the outputs that the backend must compute.
    fn outputs(&self) -> Vec<&str>;

    /// Returns one outcome per image, in order. The tensors come from an untrusted model, so an
    /// image whose tensors are unusable gets an error, and nothing panics. An image also gets an
    /// error if it exceeds its [`budget`] of time and memory, or once `stop` is raised.
    fn rows(
        &self,
        tensors: Vec<NamedTensors>,
        geometry: &[Geometry],
        stop: &StopSignal,
    ) -> Vec<Outcome>;
}

/// Why a model's outputs for one image cannot be converted to a row.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OutputError {
    /// The model lacks the kind of output that the job needs, such as class scores or boxes.
    #[error("the model has no output for this task: see `models show`")]
    Missing,
    /// The output with this name has integers where the manifest declares floats, or the reverse.
    #[error(
        "the model's output {0:?} has another type than its manifest declares: correct `integer` there"
    )]
    ElementType(String),
    /// An output has the wrong shape.
    #[error(
        "the model's output {name:?} has the shape {shape:?} per image instead of {expected}: \
         choose another --task or --output"
    )]
    Shape {
        /// The output's name.
        name: String,
        /// The output's actual shape.
        shape: Vec<usize>,
        /// What the postprocessor needs.
        expected: String,
    },
    /// The output with this name is not finite.
    #[error(
        "the model's output {0:?} contains NaN or infinity: retrain the model, or correct its mean \
         and standard deviation"
    )]
    NotFinite(String),
    /// The output with this name has confidences above 1.
    #[error(
        "the model's output {0:?} has confidences above 1, so its layout is not the assumed one: \
         name its `layout`, or the `head` of a YOLO model, in a line such as \
         `detector = {{ head = \"obb\" }}` in NAME.toml beside NAME.onnx, or use --task raw"
    )]
    NotProbabilities(String),
    /// All box coordinates are below 2, so they are probably fractions of the image and not pixels.
    #[error(
        "the model's boxes seem to be fractions of the image, but its layout needs pixels: export it \
         from PyTorch instead of TensorFlow, or use --task raw"
    )]
    NormalizedBoxes,
    /// The number of classes differs from the number of labels.
    #[error(
        "the manifest expects {expected} outputs, but the model has {actual}: correct the labels"
    )]
    LabelCount {
        /// The number of labels.
        expected: usize,
        /// The number of classes.
        actual: usize,
    },
    /// A detector has returned a class that has no label.
    #[error("the model predicted class {0}, which has no label: correct the labels")]
    Unlabeled(String),
    /// The model returns a single score, whose softmax would always be 1.
    #[error(
        "the model has a single output, so every image would get the same label: use --task raw, \
         or the activation \"sigmoid\" in its manifest"
    )]
    SingleScore,
    /// The model has seen only a part of the image.
    #[error(
        "the model's preprocessing crops the image, so its output does not cover it: resize the \
         whole image, or pad it"
    )]
    Cropped,
    /// The single-channel output with this name cannot be used as a mask, because its values are
    /// neither logits nor opacities from 0 to 1.
    #[error(
        "the model's output {0:?} is neither logits nor values from 0 to 1: remove its final argmax \
         or scaling, or use --task raw"
    )]
    NotOpacities(String),
    /// The embedding does not fit the linear head.
    #[error(
        "the embedding has {actual} dimensions, but the model's linear head takes {expected}: \
         retrain the head, on a model whose embeddings all have the same length"
    )]
    Dimensions {
        /// The length of this embedding.
        actual: usize,
        /// The length that the linear head takes.
        expected: usize,
    },
    /// Postprocessing the image would exceed its budget of computation steps.
    #[error(
        "the model's output for this image takes too long to turn into a row, because too many \
         classes or boxes compete for the same pixels: check the model, or use a higher --threshold \
         for a detector"
    )]
    TimeLimit,
    /// Postprocessing the image would exceed its memory budget.
    #[error(
        "the model's output for this image needs more than {} MiB of memory to become a row: use a \
         model with a smaller output, or a higher --threshold",
        budget::BYTES_MAX >> 20
    )]
    MemoryLimit,
    /// The work was cancelled through a [`StopSignal`], because the row is no longer needed.
    #[error("the job has ended before this row was complete")]
    Stopped,
}

impl OutputError {
    fn shape(name: &str, tensor: &Tensor, expected: impl Into<String>) -> OutputError {
        let shape = tensor.shape.clone();
        OutputError::Shape { name: name.into(), shape, expected: expected.into() }
    }
}

impl From<OutputError> for Outcome {
    fn from(error: OutputError) -> Outcome {
        Outcome::Error(error.to_string())
    }
}

/// Returns the columns of the rows that `spec` describes.
pub fn schema(spec: &OutputSpec) -> Schema {
    let mut own = match spec.kind {
        OutputKind::Classification | OutputKind::MultiLabel => classification::schema(spec),
        OutputKind::Embedding => Schema::new(vec![embedding::column()]),
        OutputKind::Detection => {
            detection::schema(spec.box_field, spec.of_crops().as_ref().map(schema))
        }
        OutputKind::Segmentation | OutputKind::Matting | OutputKind::Depth => {
            maps::schema(spec.kind)
        }
        OutputKind::Raw => raw::schema(spec),
        OutputKind::Answer => answer::schema(spec),
    };
    own.columns.extend(extras::columns(spec));
    own.keeping(&spec.kept)
}

/// Returns the postprocessor of a job. `labels` has the job's zero-shot labels, if any, from the
/// file [`OutputSpec::parameters`].
pub fn postprocessor<'a>(
    spec: &'a OutputSpec,
    manifest: &'a Manifest,
    labels: Option<&'a LabelSet>,
) -> Box<dyn Postprocessor + 'a> {
    match spec.kind {
        OutputKind::Classification | OutputKind::MultiLabel => {
            Box::new(Classification::new(spec, manifest, labels))
        }
        OutputKind::Embedding => Box::new(embedding::Embedding::new(spec, manifest)),
        OutputKind::Detection => Box::new(detection::Decoder::new(spec, manifest)),
        OutputKind::Segmentation | OutputKind::Matting | OutputKind::Depth => {
            Box::new(maps::Mapper::new(spec, manifest))
        }
        // Answers come from no tensors, so only a forged job gets here with them.
        OutputKind::Raw | OutputKind::Answer => Box::new(raw::Raw(&spec.outputs)),
    }
}

/// Returns the output that the job has selected, or else the output with this `role`.
fn selected_output<'a>(
    spec: &OutputSpec,
    manifest: &'a Manifest,
    role: Role,
) -> Option<&'a Output> {
    match spec.outputs.first() {
        Some(selected) => manifest.outputs.iter().find(|output| output.name == selected.name),
        None => manifest.output(role),
    }
}

/// Returns the tensor of the output `name`.
fn tensor<'a>(tensors: &'a NamedTensors, name: &str) -> Result<&'a Tensor, OutputError> {
    tensors.get(name).ok_or(OutputError::Missing)
}

/// Returns the values of `tensor` as floats. Fails if any value is NaN or infinite, with an error
/// about the output `name`.
fn finite_values(name: &str, tensor: Tensor) -> Result<Vec<f32>, OutputError> {
    let values = tensor.into_floats();
    // Without an early exit, the loop is vectorized.
    let is_finite = values.iter().fold(true, |is_finite, value| is_finite & value.is_finite());
    if is_finite { Ok(values) } else { Err(OutputError::NotFinite(name.into())) }
}

/// Returns the label of `class`, which is its number if the model has no labels.
fn label_of(labels: &[String], class: usize) -> Result<String, OutputError> {
    match labels.get(class) {
        Some(label) => Ok(label.clone()),
        None if labels.is_empty() => Ok(class.to_string()),
        None => Err(OutputError::Unlabeled(class.to_string())),
    }
}

#[cfg(test)]
mod tests;
