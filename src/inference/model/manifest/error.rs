//! The errors of reading and validating a manifest.

use std::io;
use std::path::PathBuf;
use std::str::Utf8Error;

use dlc_types::model::OutputKind;
use dlc_types::{ModelFile, ModelName};

use super::MANIFEST_VERSION;
use crate::document::TooManyValues;

/// Why a manifest cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ManifestError {
    /// The file or its directory cannot be read.
    #[error("{}: cannot read: {cause}: check that it exists and is readable", path.display())]
    Unreadable {
        /// The file or directory.
        path: PathBuf,
        /// The operating system's error.
        cause: io::Error,
    },
    /// The model needs a backbone that is no longer built in.
    #[error(
        "{path}: this model needs siglip, which is no longer built in: train it again with `train \
         NAME FOLDER --model google/siglip-base-patch16-224`, or give that model to `infer`"
    )]
    BackboneGone {
        /// The manifest's path.
        path: String,
    },
    /// The file is too large.
    #[error(
        "{}: the file has {length} bytes, but the limit is {limit}: correct the manifest",
        path.display()
    )]
    TooLarge {
        /// The manifest's path.
        path: PathBuf,
        /// The file's size in bytes.
        length: u64,
        /// The maximum size in bytes.
        limit: u64,
    },
    /// Parsing the file would need too much memory.
    #[error("{path}: {cause}: correct the manifest")]
    TooComplex {
        /// The manifest's path.
        path: String,
        /// The limit that the file exceeds.
        cause: TooManyValues,
    },
    /// The file is not text.
    #[error("{}: the file is not valid UTF-8 ({cause}): correct the manifest", path.display())]
    NotUtf8 {
        /// The manifest's path.
        path: PathBuf,
        /// The position of the invalid bytes.
        cause: Utf8Error,
    },
    /// Another release has written the file.
    #[error(
        "{}: the manifest has version {version}, but this program reads version \
         {MANIFEST_VERSION}: use the release of dlc that wrote it, or a newer one",
        path.display()
    )]
    UnknownVersion {
        /// The manifest's path.
        path: PathBuf,
        /// The value of the manifest's field `version`.
        version: u32,
    },
    /// The file is not TOML, or a field is missing, unknown or of the wrong type.
    #[error("{}: line {line}: {reason}: correct the manifest", path.display())]
    Syntax {
        /// The manifest's path.
        path: PathBuf,
        /// The line number, counted from 1.
        line: usize,
        /// The TOML parser's diagnostic.
        reason: String,
    },
    /// The file is not named after the model.
    #[error(
        "{}: field `name`: {name} does not match the file name: rename the file to {name}.toml or \
         change the field",
        path.display()
    )]
    NameMismatch {
        /// The manifest's path.
        path: PathBuf,
        /// The name in the manifest.
        name: ModelName,
    },
    /// A field has an invalid value.
    #[error("{}: field `{field}`: {problem}", path.display())]
    InvalidField {
        /// The manifest's path.
        path: PathBuf,
        /// The TOML key.
        field: &'static str,
        /// What is wrong with the value.
        problem: FieldError,
    },
}

/// What is wrong with the value of a manifest's field.
#[derive(Debug, thiserror::Error)]
pub enum FieldError {
    /// The weights are not in the architecture's format.
    #[error("{file}: this architecture needs a .{expected} file")]
    Extension {
        /// The name of the weights file.
        file: ModelFile,
        /// The extension that the architecture requires.
        expected: &'static str,
    },
    /// This text is not a digest.
    #[error("{0:?}: a BLAKE3 digest has 64 hexadecimal digits: correct it or remove the field")]
    Digest(String),
    /// The manifest's `input` is invalid, regardless of the architecture.
    #[error(transparent)]
    Input(#[from] dlc_image::InputSpecError),
    /// A model on libtorch has inputs of varying size.
    #[error("fit = \"variable\" needs an ONNX model")]
    VariableSize,
    /// There are no outputs, or they exceed the limits.
    #[error("list 1 to {max} outputs, with short names and at most 8 dimensions")]
    OutputCount {
        /// The maximum number of outputs.
        max: usize,
    },
    /// The output with this name repeats the name or the role of an earlier output.
    #[error("{0:?}: give each name and each role to one output only")]
    RepeatedOutput(String),
    /// The threshold of non-maximum suppression is out of range, or missing.
    #[error("use an `iou` from 0 to 1, which `across_classes` needs too")]
    Iou,
    /// A detector lacks an output.
    #[error(
        "a detector needs an output with role = \"boxes\". The layouts detr, rt-detr and rf-detr \
         also need \"scores\", torchvision and d-fine need \"scores\" and \"classes\", and the head \
         \"segment\" needs \"prototypes\""
    )]
    DetectorOutputs,
    /// A detector's `head`, which adds a mask, keypoints or an angle to each box, is invalid or
    /// does not suit the layout of the detector's output tensors.
    #[error(
        "`head` needs the layout yolov5, yolov8 or end-to-end, and `pose` needs the number of \
         keypoints and then 2 or 3, as in {{ pose = [17, 3] }}"
    )]
    YoloHead,
    /// The manifest lacks an output or a TOML table that its task needs.
    #[error("{task} needs {needs}")]
    Task {
        /// The manifest's task.
        task: OutputKind,
        /// What is missing.
        needs: &'static str,
    },
    /// LeNet cannot take this `[channels, height, width]`.
    #[error(
        "{} x {} x {}: lenet needs channels = 1, height = 28, width = 28", .0[0], .0[1], .0[2]
    )]
    LenetShape([u32; 3]),
    /// ResNet-50 cannot take this `[channels, height, width]`.
    #[error(
        "{} x {} x {}: resnet50 needs channels = 3 and at least 32 pixels on each side",
        .0[0], .0[1], .0[2]
    )]
    ResnetShape([u32; 3]),
    /// A per-channel list has the wrong length.
    #[error("{count} values: give one value for each of the {channels} channels")]
    ValueCount {
        /// The length of the list.
        count: usize,
        /// The number of input channels.
        channels: u32,
    },
    /// This value is NaN or infinite.
    #[error("{0}: use finite numbers")]
    NotFinite(f32),
    /// A standard deviation is zero.
    #[error("0: use another number")]
    Zero,
    /// There are no labels, or too many.
    #[error("{count} labels: give one label per model output, 1 to {max} in total")]
    LabelCount {
        /// The number of labels.
        count: usize,
        /// The maximum number of labels.
        max: usize,
    },
    /// A label is invalid.
    #[error(transparent)]
    Label(#[from] InvalidLabel),
    /// The linear head has the wrong number of rows, or is not finite.
    #[error(
        "the linear head does not match the labels or is not finite: create it with `train NAME \
         FOLDER`"
    )]
    Head,
    /// The manifest has a second model for `--each-box`, but its first model is not a detector, or
    /// the second model contains further models.
    #[error("a chain is a detector and one more model: create it with `infer --each-box`")]
    Chain,
    /// The manifest has too many extra models for `--also`, or one of them consists of several
    /// models.
    #[error(
        "a bundle has up to eight single models beside its first: create it with `infer --also`"
    )]
    Bundle,
}

/// A label that is empty, is too long, or contains control characters.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{label:?}: a label must have 1 to {bytes_max} bytes and no control characters")]
pub struct InvalidLabel {
    /// The rejected text.
    pub(crate) label: String,
    /// The maximum length of a label.
    pub(crate) bytes_max: usize,
}
