//! Model manifests (`models/NAME.toml`): the input that a model expects and the meaning of its
//! outputs.
//!
//! A manifest may come from another node, so every field is validated as untrusted input. For
//! example, `weights` must be a plain file name, so that it cannot point outside the model
//! directory. The contents of the weights file are checked by `dlc_runners`.

mod detector;
mod error;
mod migrations;
mod outputs;

use std::path::Path;

pub use dlc_image::{Filter, Fit, InputSpec, Resize};
use dlc_image::{ImageError, InputTensor, Normalization};
use dlc_types::job::EXTRA_MODELS_MAX;
use dlc_types::model::{ModelIdentity, ModelOrigin, OutputKind};
use dlc_types::{Digest, ModelFile, ModelName};
use serde::{Deserialize, Serialize};

pub use self::detector::{Detector, Layout, YoloHead};
pub use self::error::{FieldError, InvalidLabel, ManifestError};
pub use self::outputs::{Activation, Output, Role, TextEncoder};
use crate::linear::LinearHead;

/// The version of the manifests that this release writes.
pub const MANIFEST_VERSION: u32 = 1;
/// Maximum size of a manifest in bytes, enough for a linear head with 1,000 classes.
pub(crate) const MANIFEST_BYTES_MAX: u64 = 32 << 20;
/// Maximum number of labels of a model.
pub const LABELS_MAX: usize = 100_000;
const LABEL_LENGTH_MAX: usize = 200;
/// Maximum number of outputs. Outputs are limited because the messages that assign work to nodes
/// may carry their names.
const OUTPUTS_MAX: usize = 256;
const OUTPUT_NAME_BYTES_MAX: usize = 400;
const OUTPUT_RANK_MAX: usize = 8;

/// Validates a label.
///
/// # Errors
///
/// Fails if the label is empty, is longer than 200 bytes, or contains control characters.
pub fn check_label(label: &str) -> Result<(), InvalidLabel> {
    if label.is_empty() || label.len() > LABEL_LENGTH_MAX || label.chars().any(char::is_control) {
        return Err(InvalidLabel { label: label.into(), bytes_max: LABEL_LENGTH_MAX });
    }
    Ok(())
}

/// Returns the number of classes of a classifier or a detector, if its `outputs` declare it.
pub fn count_classes(
    task: OutputKind,
    detector: Option<Detector>,
    outputs: &[Output],
) -> Option<u64> {
    if let Some(detector) = detector {
        return Some(detector.count_classes(outputs)? as u64);
    }
    let scores = outputs.iter().find(|output| output.role == Some(Role::Scores))?;
    // The single score of a binary classifier stands for two classes.
    let least = if task == OutputKind::MultiLabel { 1 } else { 2 };
    Some(scores.length()?.max(least))
}

/// A model's architecture, which determines its backend and the format of its weights.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Architecture {
    /// LeNet-5, for 28 x 28 grayscale images.
    Lenet,
    /// ResNet-50, with torchvision's tensor names.
    Resnet50,
    /// Any architecture: the weights file is an ONNX file, which also contains the graph.
    Onnx,
    /// A model that runs in the server of an endpoint. The weights file is the job's prompt.
    Endpoint,
}

impl Architecture {
    /// The extension of the weights file.
    pub fn extension(self) -> &'static str {
        match self {
            Architecture::Lenet | Architecture::Resnet50 => "safetensors",
            Architecture::Onnx => "onnx",
            Architecture::Endpoint => "prompt",
        }
    }
}

/// The contents of a model's `NAME.toml`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Manifest {
    /// The version of the manifest format. Defaults to 1, so a handwritten manifest can omit it.
    #[serde(default = "first_version")]
    pub version: u32,
    /// The model's name, which must match the manifest's file name.
    pub name: ModelName,
    /// Selects the backend and the format of the weights.
    pub architecture: Architecture,
    /// File name of the weights, in the same directory as the manifest.
    pub weights: ModelFile,
    /// BLAKE3 digest of the weights file, 64 hexadecimal digits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub digest: Option<String>,
    /// The model's default task, which a job can override with `--task`.
    #[serde(default)]
    pub task: OutputKind,
    /// Input shape and resizing.
    pub input: InputSpec,
    /// Per-channel mean, subtracted from pixel values in the range 0 to 1. The channels are in the
    /// model's order.
    pub mean: Vec<f32>,
    /// Per-channel standard deviation, by which the centered values are divided. A negative value
    /// inverts the image.
    pub std: Vec<f32>,
    /// One label per class, in order. If empty, predictions are class indices.
    #[serde(default)]
    pub labels: Vec<String>,
    /// All outputs of the graph that are tensors of numbers. An ONNX model must list them.
    #[serde(default = "Output::of_libtorch")]
    pub outputs: Vec<Output>,
    /// How to decode the outputs into boxes, if the model is a detector.
    pub detector: Option<Detector>,
    /// The text tower that embeds zero-shot labels, if the model's checkpoint has a text tower.
    pub text_encoder: Option<TextEncoder>,
    /// For a linear probe: the model whose embeddings it classifies, as `--model` names it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backbone: Option<String>,
    /// A linear head on the model's embeddings, which replaces the model's own outputs. Its TOML
    /// key is `layer`.
    #[serde(rename = "layer", default, skip_serializing_if = "Option::is_none")]
    pub head: Option<LinearHead>,
    /// For a linear probe: what it has learned from, and how well.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub training: Option<Training>,
    /// The digests that identify the checkpoint or ONNX file that the model came from, which the
    /// other fields do not capture. dlc computes them when it imports the model, and ignores the
    /// value in a user's manifest.
    #[serde(default, skip_serializing_if = "is_default")]
    pub source: ModelIdentity,
    /// The second model of a chain (`--each-box`), which runs on each box that a detector finds.
    /// The other fields describe the detector.
    pub each_box: Option<Box<SecondModel>>,
    /// The extra models of a bundle (`--also`), which run on the same images as the first model.
    /// The other fields describe the first model.
    pub bundle: Option<Box<Bundle>>,
}

/// The training of a linear probe.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Training {
    /// The addresses of the dataset, and of its table of embeddings if that was used.
    pub datasets: Vec<String>,
    /// The number of images that were classified by a head that had not learned from them.
    pub held_out: u64,
    /// How many of those images were classified correctly.
    pub correct: u64,
    /// When the probe was trained, in milliseconds since 1970.
    pub time_ms: u64,
}

/// The extra models that `--also` runs on the same images as a job's first model.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Bundle {
    /// The name of the first model, for messages. The enclosing manifest's `name` stands for the
    /// combination of all the models.
    pub first_name: ModelName,
    /// Where the first model came from, so that a client can find its text encoder for zero-shot
    /// labels.
    pub first_origin: ModelOrigin,
    /// The extra models, in the order of their columns and of their weights.
    pub extras: Vec<ExtraModel>,
}

/// A model that runs on the same images as a job's first model (`--also`), with its default task
/// and options.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ExtraModel {
    /// The name of the struct column that gets the model's results.
    pub column: String,
    /// Where the model's weights begin, in bytes, if the weights files of all the job's models are
    /// taken as one.
    pub offset: usize,
    /// The model's own manifest, which must not contain further models.
    pub manifest: Manifest,
}

/// The second model of a chain (`--each-box`), which runs on each box that the detector finds.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SecondModel {
    /// The byte offset of the second model's weights if they are taken to follow the detector's
    /// weights in one file.
    pub offset: usize,
    /// Where the second model came from, so that a client can find its text encoder for zero-shot
    /// labels.
    pub origin: ModelOrigin,
    /// The second model's own manifest, which must not contain further models.
    pub manifest: Manifest,
}

/// The only field that all versions of the manifest format have in common.
#[derive(Deserialize)]
struct Versioned {
    version: u32,
}

fn first_version() -> u32 {
    1
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl Manifest {
    /// Creates the manifest of an ONNX model, with no outputs yet. The names of the model and of
    /// its weights file are placeholders.
    pub fn of_onnx(input: InputSpec, mean: Vec<f32>, std: Vec<f32>) -> Manifest {
        let name = ModelName::new("model").expect("a valid name");
        Manifest {
            version: MANIFEST_VERSION,
            weights: name.file("onnx"),
            name,
            architecture: Architecture::Onnx,
            digest: None,
            task: OutputKind::Raw,
            input,
            mean,
            std,
            labels: Vec::new(),
            outputs: Vec::new(),
            detector: None,
            text_encoder: None,
            backbone: None,
            head: None,
            training: None,
            source: ModelIdentity::default(),
            each_box: None,
            bundle: None,
        }
    }

    /// Parses and validates a manifest. `path` is used only in error messages.
    ///
    /// # Errors
    ///
    /// Fails on invalid UTF-8, TOML or field values. The message names the line or the field.
    pub fn parse(bytes: &[u8], path: &str) -> Result<Manifest, ManifestError> {
        let text = std::str::from_utf8(bytes)
            .map_err(|cause| ManifestError::NotUtf8 { path: path.into(), cause })?;
        crate::document::check_complexity(bytes)
            .map_err(|cause| ManifestError::TooComplex { path: path.into(), cause })?;
        let parsed = toml::from_str::<Manifest>(text);
        // A manifest of another version may fail to parse because of unknown fields. Its version is
        // then the more useful error.
        let version = match &parsed {
            Ok(manifest) => manifest.version,
            Err(_) => toml::from_str(text).map_or(first_version(), |Versioned { version }| version),
        };
        if version != MANIFEST_VERSION {
            return Err(ManifestError::UnknownVersion { path: path.into(), version });
        }
        migrations::check_backbone(text, path)?;
        let manifest = parsed.map_err(|error| {
            let start = error.span().map_or(0, |span| span.start);
            let line = 1 + text.bytes().take(start).filter(|byte| *byte == b'\n').count();
            let reason = error.message().replace('\n', " ");
            ManifestError::Syntax { path: path.into(), line, reason }
        })?;
        manifest.validate(path)?;
        Ok(manifest)
    }

    /// Serializes the manifest as TOML.
    pub fn to_bytes(&self) -> Vec<u8> {
        let text = toml::to_string(self).expect("a manifest is a table");
        text.into_bytes()
    }

    /// Reads and validates the manifest at `path`.
    ///
    /// # Errors
    ///
    /// Fails if the file is unreadable, too large or invalid, or if it is not named after the
    /// model.
    pub fn read(path: &Path) -> Result<Manifest, ManifestError> {
        let unreadable = |cause| ManifestError::Unreadable { path: path.into(), cause };
        let length = std::fs::metadata(path).map_err(unreadable)?.len();
        if length > MANIFEST_BYTES_MAX {
            return Err(ManifestError::TooLarge {
                path: path.into(),
                length,
                limit: MANIFEST_BYTES_MAX,
            });
        }
        let bytes = std::fs::read(path).map_err(unreadable)?;
        let manifest = Manifest::parse(&bytes, &path.to_string_lossy())?;
        if path.file_stem().unwrap_or_default() != manifest.name.as_str() {
            return Err(ManifestError::NameMismatch { path: path.into(), name: manifest.name });
        }
        Ok(manifest)
    }

    /// Validates the fields. `path` is used only in error messages.
    ///
    /// # Errors
    ///
    /// Names the first invalid field.
    pub fn validate(&self, path: &str) -> Result<(), ManifestError> {
        let checks = [
            ("weights", self.check_weights()),
            ("digest", self.check_digest()),
            ("input", self.check_input()),
            ("mean", self.check_channels(&self.mean)),
            ("std", self.check_channels(&self.std)),
            ("std", self.check_std()),
            ("labels", self.check_labels()),
            ("outputs", self.check_outputs()),
            ("detector", self.check_detector()),
            ("task", self.check_task()),
            ("layer", self.check_head()),
            ("each_box", self.check_chain()),
            ("bundle", self.check_bundle()),
        ];
        for (field, check) in checks {
            check.map_err(|problem| ManifestError::InvalidField {
                path: path.into(),
                field,
                problem,
            })?;
        }
        for extra in self.extras() {
            extra.manifest.validate(path)?;
        }
        self.each_box.as_ref().map_or(Ok(()), |second| second.manifest.validate(path))
    }

    /// Returns the conversion from pixel values to the model's input values.
    pub fn normalization(&self) -> Normalization {
        Normalization::new(&self.input, &self.mean, &self.std)
    }

    /// Decodes an image file in this process, and returns the model's input for it.
    ///
    /// # Errors
    ///
    /// Fails if the file is not a supported image, is corrupt, or is too large.
    pub fn preprocess(&self, file: &[u8]) -> Result<InputTensor, ImageError> {
        let view = dlc_image::prepare(file, &self.input)?;
        Ok(self.normalization().tensor(&view.image))
    }

    fn check_weights(&self) -> Result<(), FieldError> {
        let expected = self.architecture.extension();
        if self.weights.extension() != expected {
            return Err(FieldError::Extension { file: self.weights.clone(), expected });
        }
        Ok(())
    }

    fn check_digest(&self) -> Result<(), FieldError> {
        match &self.digest {
            Some(hex) if self.weights_digest().is_none() => Err(FieldError::Digest(hex.clone())),
            _ => Ok(()),
        }
    }

    fn check_input(&self) -> Result<(), FieldError> {
        self.input.check()?;
        let InputSpec { channels, height, width, .. } = self.input;
        let shape = [channels, height, width];
        match self.architecture {
            Architecture::Lenet if shape != [1, 28, 28] => Err(FieldError::LenetShape(shape)),
            Architecture::Resnet50 if channels != 3 || height < 32 || width < 32 => {
                Err(FieldError::ResnetShape(shape))
            }
            Architecture::Lenet | Architecture::Resnet50 if self.input.has_variable_size() => {
                Err(FieldError::VariableSize)
            }
            _ => Ok(()),
        }
    }

    fn check_channels(&self, values: &[f32]) -> Result<(), FieldError> {
        let channels = self.input.channels;
        if values.len() != channels as usize {
            return Err(FieldError::ValueCount { count: values.len(), channels });
        }
        match values.iter().find(|value| !value.is_finite()) {
            Some(value) => Err(FieldError::NotFinite(*value)),
            None => Ok(()),
        }
    }

    fn check_std(&self) -> Result<(), FieldError> {
        if self.std.contains(&0.0) { Err(FieldError::Zero) } else { Ok(()) }
    }

    fn check_labels(&self) -> Result<(), FieldError> {
        let is_builtin = matches!(self.architecture, Architecture::Lenet | Architecture::Resnet50);
        let are_optional = !is_builtin && self.head.is_none();
        if (self.labels.is_empty() && !are_optional) || self.labels.len() > LABELS_MAX {
            return Err(FieldError::LabelCount { count: self.labels.len(), max: LABELS_MAX });
        }
        Ok(self.labels.iter().try_for_each(|label| check_label(label))?)
    }

    fn check_outputs(&self) -> Result<(), FieldError> {
        // A server returns no tensors.
        if self.architecture == Architecture::Endpoint && self.outputs.is_empty() {
            return Ok(());
        }
        let are_bounded = self.outputs.iter().all(|output| {
            output.name.len() <= OUTPUT_NAME_BYTES_MAX
                && output.shape.as_ref().is_none_or(|shape| shape.len() <= OUTPUT_RANK_MAX)
        });
        if !(1..=OUTPUTS_MAX).contains(&self.outputs.len()) || !are_bounded {
            return Err(FieldError::OutputCount { max: OUTPUTS_MAX });
        }
        for (index, output) in self.outputs.iter().enumerate() {
            for earlier in &self.outputs[..index] {
                let has_same_role = output.role.is_some() && earlier.role == output.role;
                if earlier.name == output.name || has_same_role {
                    return Err(FieldError::RepeatedOutput(output.name.clone()));
                }
            }
        }
        Ok(())
    }

    fn check_detector(&self) -> Result<(), FieldError> {
        let Some(detector) = self.detector else { return Ok(()) };
        let Detector { layout, iou, suppresses_across_classes, head, .. } = detector;
        let has_invalid_keypoints = match head {
            Some(YoloHead::Pose([count, values])) => count == 0 || !(2..=3).contains(&values),
            _ => false,
        };
        if has_invalid_keypoints || head.is_some() && !layout.is_yolo() {
            return Err(FieldError::YoloHead);
        }
        let is_iou_valid = match iou {
            Some(iou) => (0.0..=1.0).contains(&iou),
            // Without a threshold there is no suppression, so `across_classes` would do nothing.
            None => !suppresses_across_classes,
        };
        if !is_iou_valid {
            return Err(FieldError::Iou);
        }
        if detector.roles().iter().any(|role| self.output(*role).is_none()) {
            return Err(FieldError::DetectorOutputs);
        }
        Ok(())
    }

    fn check_task(&self) -> Result<(), FieldError> {
        let scores = self.output(Role::Scores);
        let needs = match self.task {
            task if task.is_classifier() && self.head.is_some() => return Ok(()),
            OutputKind::Classification | OutputKind::MultiLabel
                if scores.is_none_or(|scores| scores.activation.is_none()) =>
            {
                "an output with role = \"scores\" and an activation"
            }
            OutputKind::Embedding if self.output(Role::Embedding).is_none() => {
                "an output with role = \"embedding\""
            }
            task if task.has_map() && self.output(Role::Map).is_none() => {
                "an output with role = \"map\""
            }
            OutputKind::Detection if self.detector.is_none() => "a table [detector]",
            OutputKind::Answer if self.architecture != Architecture::Endpoint => "--endpoint",
            _ => return Ok(()),
        };
        Err(FieldError::Task { task: self.task, needs })
    }

    fn check_head(&self) -> Result<(), FieldError> {
        match &self.head {
            Some(head) if !head.is_valid() || head.biases.len() != self.labels.len() => {
                Err(FieldError::Head)
            }
            _ => Ok(()),
        }
    }

    fn check_chain(&self) -> Result<(), FieldError> {
        match &self.each_box {
            Some(second) if self.detector.is_none() || second.manifest.is_composite() => {
                Err(FieldError::Chain)
            }
            _ => Ok(()),
        }
    }

    fn check_bundle(&self) -> Result<(), FieldError> {
        let extras = self.extras();
        if extras.len() > EXTRA_MODELS_MAX
            || extras.iter().any(|extra| extra.manifest.is_composite())
        {
            return Err(FieldError::Bundle);
        }
        Ok(())
    }

    /// Returns the models that `--also` has added, if any.
    pub fn extras(&self) -> &[ExtraModel] {
        self.bundle.as_ref().map_or(&[], |bundle| &bundle.extras)
    }

    /// Returns the name of the model, or of the first model if `--also` has combined several.
    pub fn first_name(&self) -> &ModelName {
        self.bundle.as_ref().map_or(&self.name, |bundle| &bundle.first_name)
    }

    /// Returns whether the manifest combines several models, as a chain (`--each-box`) or a bundle
    /// (`--also`).
    pub fn is_composite(&self) -> bool {
        self.each_box.is_some() || self.bundle.is_some()
    }

    /// Returns the classes as rows name them, in the model's order. A model without labels names
    /// its classes by their numbers. The list is empty if the number of classes is unknown too.
    pub fn class_names(&self) -> Vec<String> {
        if !self.labels.is_empty() {
            return self.labels.clone();
        }
        let count = count_classes(self.task, self.detector, &self.outputs);
        let count = count.filter(|count| *count <= LABELS_MAX as u64).unwrap_or(0);
        (0..count).map(|class| class.to_string()).collect()
    }

    /// Returns the output with this role.
    pub fn output(&self, role: Role) -> Option<&Output> {
        self.outputs.iter().find(|output| output.role == Some(role))
    }

    /// Returns the output that serves as the embedding. For a classifier without an embedding
    /// output, this is the class scores.
    pub fn embedding_output(&self) -> Option<&Output> {
        let scores = if self.detector.is_none() { self.output(Role::Scores) } else { None };
        self.output(Role::Embedding).or(scores)
    }

    /// Returns whether the weights file has the name of a built-in model. The cluster never stores
    /// a user's file under such a name.
    pub fn is_builtin(&self) -> bool {
        self.weights.is_builtin()
    }

    /// Returns the expected digest of the weights, if the manifest specifies one.
    pub fn weights_digest(&self) -> Option<Digest> {
        let hash = blake3::Hash::from_hex(self.digest.as_deref()?).ok()?;
        Some(Digest(*hash.as_bytes()))
    }
}

#[cfg(test)]
mod tests;
