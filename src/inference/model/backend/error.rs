//! The errors of inference backends. They are serializable, so that they keep their type when they
//! leave a sandbox process.

use dlc_sandbox::SandboxError;
use dlc_types::Digest;
use serde::{Deserialize, Serialize};

use super::{GpuError, Runtime};
use crate::onnx::OnnxError;

const ARCHITECTURE_MISMATCH: &str = "the weights belong to another architecture; correct \
                                     `weights` or `architecture` in the manifest";

/// Why a model cannot be loaded or run. The message does not name the model; the caller adds that.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum BackendError {
    /// The weights file is invalid.
    #[error(transparent)]
    Weights(#[from] WeightsError),
    /// The ONNX file is invalid.
    #[error(transparent)]
    Onnx(#[from] OnnxError),
    /// The model's input or output is unusable.
    #[error(transparent)]
    Signature(#[from] SignatureError),
    /// The runtime cannot be loaded, for this reason.
    #[error("{}", .0.explain_absence(.1))]
    RuntimeMissing(Runtime, String),
    /// A library cannot be downloaded, or cannot be taken from the cache, for this reason.
    #[error("{0}")]
    NotFetched(String),
    /// A caller has asked for an output that the model does not have.
    #[error("the model has no output {name:?}: use one of {}", known.join(", "))]
    UnknownOutput {
        /// The requested name.
        name: String,
        /// The names of the model's outputs.
        known: Vec<String>,
    },
    /// ONNX Runtime cannot create a session, and gave this diagnostic.
    #[error("ONNX Runtime rejected the model: {0}")]
    Rejected(String),
    /// The runtime cannot run a batch, and gave this diagnostic.
    #[error("{0} failed: {1}")]
    RuntimeFailed(Runtime, String),
    /// The activations of a batch cannot be allocated.
    #[error("inference needs too much memory")]
    BatchOutOfMemory,
    /// The model does not fit in memory.
    #[error(
        "not enough free memory on this machine: close other programs, or use a larger machine or \
         a smaller model"
    )]
    ModelOutOfMemory,
    /// This many models, which `--also` has bundled for one job, do not fit in memory together.
    #[error(
        "not enough free memory on this machine for all {0} models at once: use fewer --also models \
         in each job, or a larger machine"
    )]
    BundleOutOfMemory(usize),
    /// A model that `--also` adds cannot run its default task. Holds the model's name, followed by
    /// the reason.
    #[error("its model {0}")]
    UnusableExtra(String),
    /// One of the models that `--also` combines in a job cannot be loaded. Holds that model's name
    /// and the cause.
    #[error("its model {0} cannot be loaded: {1}")]
    InBundle(String, Box<BackendError>),
    /// Another process keeps killing the subprocess that runs the model. The model is not at fault.
    #[error("another process keeps killing its runner while it loads")]
    KilledInWarmUp,
    /// The model crashed its subprocess during loading or warm-up.
    #[error("{0}: export a smaller model, or one without loops")]
    DiedInWarmUp(SandboxError),
    /// The output of this name was finite for the test image in the warm-up, and no longer is.
    #[error("its output {0:?} has become NaN or infinite for the test image")]
    NoLongerFinite(String),
    /// A GPU cannot be used.
    #[error(transparent)]
    Gpu(#[from] GpuError),
    /// The model works on the CPU, but not on a GPU that the node was told to use.
    #[error(
        "it fails on the GPU: {0}. It works on the CPU: give `infer` or `node` the option \
         `--device auto` or `--device cpu`"
    )]
    OnGpu(Box<BackendError>),
    /// The sandbox failed.
    #[error(transparent)]
    Sandbox(#[from] SandboxError),
}

impl BackendError {
    /// Converts the `error` of reading or mapping a weights file.
    pub fn unreadable(error: std::io::Error) -> BackendError {
        match error.kind() {
            std::io::ErrorKind::OutOfMemory => BackendError::ModelOutOfMemory,
            _ => WeightsError::Unreadable(error.to_string()).into(),
        }
    }
}

/// Why a weights file cannot be read, or does not fit its manifest or its architecture.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum WeightsError {
    /// The file's digest differs from the digest in the manifest.
    #[error("the weights have digest {actual} instead of {expected}: fetch or train them again")]
    DigestMismatch {
        /// The digest in the manifest.
        expected: Digest,
        /// The digest of the file.
        actual: Digest,
    },
    /// The file cannot be read, for the operating system's reason.
    #[error("the weights cannot be read ({0}): check the disk, and try again")]
    Unreadable(String),
    /// A composite model's files are not where its manifest says.
    #[error("the weights do not match the models that the manifest joins: submit the job again")]
    Misaligned,
    /// The file was written by `torch.save`.
    #[error(
        "the weights are a Python pickle (.pt), not a safetensors file: save them with \
         safetensors.torch.save_file(model.state_dict(), FILE)"
    )]
    Pickle,
    /// The safetensors parser rejected the file with this diagnostic.
    #[error("the weights are not an intact safetensors file ({0}): fetch or train them again")]
    Corrupt(String),
    /// The architecture needs a tensor of this name.
    #[error("the weights have no tensor {0}: {ARCHITECTURE_MISMATCH}")]
    MissingTensor(String),
    /// The architecture has no use for the tensor of this name.
    #[error("the weights have an unknown tensor {0}: {ARCHITECTURE_MISMATCH}")]
    UnknownTensor(String),
    /// A tensor has the wrong shape.
    #[error("tensor {name} has shape {actual:?} instead of {expected:?}: {ARCHITECTURE_MISMATCH}")]
    Shape {
        /// The tensor's name.
        name: String,
        /// The shape that the architecture needs, in which -1 matches any size.
        expected: Vec<i64>,
        /// The shape in the file.
        actual: Vec<i64>,
    },
    /// A tensor does not hold floating-point numbers.
    #[error("tensor {name} has type {data_type}: save the weights as floats")]
    DataType {
        /// The tensor's name.
        name: String,
        /// The tensor's element type, as safetensors names it.
        data_type: String,
    },
    /// The tensor of this name is not finite.
    #[error("tensor {0} contains NaN or infinity: train the model again")]
    NotFinite(String),
}

/// Why a model's input or output is not what its manifest describes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum SignatureError {
    /// The model has this many inputs instead of one.
    #[error(
        "the model has {0} inputs: export it with images as its only input. For Keras, export a \
         SavedModel and convert that with tf2onnx"
    )]
    InputCount(usize),
    /// The input has this type, as ONNX Runtime names it.
    #[error("the model's input is {0}: export it with a float32 input")]
    InputType(String),
    /// The input shape differs from the manifest's.
    #[error(
        "the model's input has shape {actual:?} instead of {expected:?} (batch, channels, height, \
         width): correct `input` in its manifest"
    )]
    InputShape {
        /// The shape of one image, according to the manifest.
        expected: [i64; 4],
        /// The shape in the graph, in which -1 is a dynamic dimension.
        actual: Vec<i64>,
    },
    /// An output of a batch has this shape, which does not begin with the number of images.
    #[error("the model returns the shape {0:?} for a batch: export it with a batch size of 1")]
    OutputShape(Vec<usize>),
    /// The warm-up has given an error row with this message.
    #[error("{0}")]
    WarmUpRow(String),
}
