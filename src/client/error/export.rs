//! The errors of exporting a transformers or timm model. [`super::RegistryError`] adds the model's
//! name to their messages.

use std::io;
use std::path::PathBuf;

use dlc_model::backend::BackendError;

use super::{ImportError, ModelFileError, PreprocessingError};

/// Why a model cannot be exported to ONNX, or cannot embed labels.
#[derive(Debug, thiserror::Error)]
pub enum ExportError {
    /// The directory has no weights in a known format.
    #[error(
        "the directory has no model.onnx, and no config.json with model.safetensors: name the \
         directory that `save_pretrained` has written"
    )]
    NoModel,
    /// The weights exist only as a pickle.
    #[error(
        "its weights are only in a pickle (pytorch_model.bin), which can run code: use a copy or a \
         revision with safetensors, such as OWNER/NAME@refs/pr/NUMBER"
    )]
    Pickle,
    /// The configuration refers to Python files of the repository.
    #[error(
        "it needs remote code (`auto_map` in {0}), which dlc never runs: if you trust it, export \
         it yourself with `torch.onnx.export`"
    )]
    RemoteCode(&'static str),
    /// The model's class has another task.
    #[error(
        "{0} is not supported: choose an image classifier, an object detector or an image \
         embedding model"
    )]
    UnsupportedTask(String),
    /// Nothing says how images are preprocessed.
    #[error(
        "it has no preprocessor_config.json: choose a model for images, or save its image \
         processor beside it with `save_pretrained`"
    )]
    NoProcessor,
    /// A file of the checkpoint, or of the exporter, is unusable.
    #[error("{name} is invalid ({reason}): save the model again")]
    InvalidFile {
        /// The file's name.
        name: String,
        /// What is wrong with it.
        reason: String,
    },
    /// A file of the model must not or cannot be read.
    #[error("it needs {name:?}, but {cause}")]
    File {
        /// The path within the model's directory.
        name: String,
        /// The underlying error.
        cause: ModelFileError,
    },
    /// The checkpoint was written while the exporter read it.
    #[error("its files changed during the export: run the command again when they are complete")]
    ChangedMeanwhile,
    /// The directory of a published model no longer has the files that were exported.
    #[error(
        "the directory is missing, or has changed since the model was published: run `models \
         remove NAME`, and name the model by its path again"
    )]
    Changed,
    /// There is no cache directory.
    #[error("there is no cache directory for the export: set HOME or XDG_CACHE_HOME")]
    NoCache,
    /// A file in the checkpoint or the cache cannot be read or written.
    #[error("cannot access {path}: {cause}")]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The underlying error.
        cause: io::Error,
    },
    /// Python or a package manager cannot be started.
    #[error("cannot run {program} ({cause}): set DLC_PYTHON to a Python that has torch")]
    Spawn {
        /// The program.
        program: PathBuf,
        /// The underlying error.
        cause: io::Error,
    },
    /// There is nothing to create the environment with.
    #[error(
        "that needs Python 3.11 or later, micromamba or conda on the PATH: install one of them, or \
         set DLC_PYTHON"
    )]
    NoInstaller,
    /// The environment cannot be created.
    #[error(
        "the Python environment cannot be created (see {0}): check the network and the free disk \
         space, or set DLC_PYTHON to a Python with torch, transformers, timm and onnxscript"
    )]
    Install(PathBuf),
    /// The exporter's own sentence.
    #[error("{0}")]
    Refused(String),
    /// The exporter raised an exception, or was killed.
    #[error("the exporter failed ({reason}): see {log}")]
    Failed {
        /// The first line of the exception, or the exit status.
        reason: String,
        /// The exporter's output.
        log: PathBuf,
    },
    /// The exported files are not understood.
    #[error(transparent)]
    Import(ImportError),
    /// The model's processor does something that a manifest cannot express.
    #[error("{0}. Choose another model, or export it to ONNX yourself and write its manifest")]
    Preprocessing(PreprocessingError),
    /// The exported graph does not run.
    #[error("the exported model does not run in ONNX Runtime: {0}")]
    Runtime(#[from] BackendError),
    /// The verification has failed.
    #[error(
        "dlc would not give the results of the original model, because {mismatch} for the test \
         image {image}: choose another model, or export it to ONNX yourself"
    )]
    Mismatch {
        /// The test image.
        image: String,
        /// What differs.
        mismatch: Mismatch,
    },
}

impl From<ImportError> for ExportError {
    fn from(error: ImportError) -> ExportError {
        match error {
            // Its own advice is about files that the user does not have.
            ImportError::Preprocessing(cause) => ExportError::Preprocessing(cause),
            error => ExportError::Import(error),
        }
    }
}

/// How dlc differs from the original pipeline on one image.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum Mismatch {
    /// The input tensors have different shapes, `[channels, height, width]`.
    #[error("its preprocessing makes a tensor of {actual:?} instead of {expected:?}")]
    InputShape {
        /// In dlc.
        actual: [usize; 3],
        /// In Python.
        expected: [usize; 3],
    },
    /// The mean difference of the input tensors, in 8-bit levels.
    #[error("its preprocessing (resize, crop or normalization) differs by {0:.1} of 255 levels")]
    Pixels(f64),
    /// An output differs although the input is the same.
    #[error("the output {name} differs by {:.1} %", 100.0 * .error)]
    Output {
        /// The output's name.
        name: String,
        /// The relative error.
        error: f64,
    },
    /// The largest difference of a confidence.
    #[error("a confidence differs by {0:.3}")]
    Confidence(f64),
    /// The cosine similarity of the embeddings.
    #[error("the embedding has a cosine similarity of only {0:.4}")]
    Embedding(f64),
    /// Some boxes have no counterpart.
    #[error("{unmatched} of {total} boxes differ")]
    Boxes {
        /// The boxes of either side that the other side lacks.
        unmatched: usize,
        /// The boxes of both sides.
        total: usize,
    },
    /// dlc has an error instead of a result.
    #[error("it fails ({0})")]
    NoResult(String),
}

impl ExportError {
    pub(crate) fn file(name: &str) -> impl FnOnce(ModelFileError) -> ExportError {
        move |cause| ExportError::File { name: name.into(), cause }
    }

    /// Returns a function for `map_err` that names `path`.
    pub(crate) fn io(path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> ExportError {
        |cause| ExportError::Io { path: path.into(), cause }
    }
}
