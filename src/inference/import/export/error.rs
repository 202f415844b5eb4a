//! Why an export has failed. [`crate::ImportError`] adds the model's name to these messages.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use dlc_model::backend::BackendError;
use dlc_model::onnx::OnnxError;
use dlc_os::cache::CacheError;
use dlc_os::signals::Interrupted;
use dlc_os::units::format_bytes;
use dlc_runners::DeviceError;
use dlc_tokenizer::TokenizerError;
use dlc_types::failure::Failure;

use super::compare::Mismatch;
use crate::conflict::Conflict;
use crate::directory::ModelFileError;
use crate::hub::{DownloadError, HubError};
use crate::prepare::PrepareError;

/// Why a model cannot be exported to ONNX, or cannot embed texts.
#[derive(Debug, thiserror::Error)]
pub enum ExportError {
    /// The checkpoint cannot be downloaded.
    #[error(transparent)]
    Download(#[from] DownloadError),
    /// The user has pressed Ctrl-C.
    #[error(transparent)]
    Interrupted(#[from] Interrupted),
    /// The directory has no weights in a known format.
    #[error(
        "the directory has no model.onnx, and no config.json with model.safetensors: name the \
         directory that `save_pretrained` or `dlc.Model.save` has written"
    )]
    NoModel,
    /// The base model of an adapter, which has this name, is missing.
    #[error(
        "it is only an adapter, and its base model {0:?} is neither a directory nor a repository \
         with a checkpoint: correct `base_model_name_or_path` in adapter_config.json, or merge the \
         adapter with `merge_and_unload`"
    )]
    NoBase(String),
    /// The configuration file with this name refers to Python code in the repository.
    #[error(
        "it needs remote code (`auto_map` in {0}), which dlc never runs: if you trust it, load \
         it in Python, and use `dlc.Model.from_torch`"
    )]
    RemoteCode(&'static str),
    /// The model's transformers class, which has this name, is for an unsupported task.
    #[error(
        "{0} is not supported: choose a model for image classification, embeddings, object \
         detection, semantic segmentation or depth"
    )]
    UnsupportedTask(String),
    /// The model belongs to a family that needs more than an image, or that generates text.
    #[error(
        "its type `{model_type}` {reason}, but dlc runs only models that turn an image alone into \
         labels, embeddings, boxes or masks: choose {alternative}"
    )]
    UnsupportedFamily {
        /// The value of `model_type` in `config.json`.
        model_type: String,
        /// What the family needs or does, as a predicate of a sentence.
        reason: &'static str,
        /// The most similar kind of model that dlc runs.
        alternative: &'static str,
    },
    /// The checkpoint has the tags of a WD tagger.
    #[error(
        "its selected_tags.csv marks a WD tagger, which takes BGR on a white square and needs a \
         sigmoid, but config.json says nothing of that: run the tagger's model.onnx with only \
         selected_tags.csv beside it, or load it in Python, and use `dlc.Model.from_torch`. If \
         config.json is right, remove selected_tags.csv"
    )]
    Tagger,
    /// A file beside the checkpoint contradicts its configuration.
    #[error(
        "{0}. Correct or remove the file that is wrong, in a local copy if the model is on the \
         hub, or load the model in Python, and use `dlc.Model.from_torch`"
    )]
    Conflict(#[from] Conflict),
    /// The checkpoint has no configuration of an image processor.
    #[error(
        "it has no preprocessor_config.json: choose a model for images, or save its image \
         processor beside it with `save_pretrained`"
    )]
    NoProcessor,
    /// The model only takes images.
    #[error(
        "it has no text tower: choose a CLIP or SigLIP model, such as google/siglip2-base-patch16-224"
    )]
    NoTextTower,
    /// The model has a text tower, but no vocabulary.
    #[error("the model has no tokenizer: save its whole processor with `save_pretrained`")]
    NoTokenizer,
    /// A text is far longer than any text tower's input.
    #[error("a text has more than {} MiB: shorten it", dlc_tokenizer::TEXT_BYTES_MAX >> 20)]
    LongText,
    /// The model's tokenizer is damaged or hostile.
    #[error(transparent)]
    Tokenizer(#[from] TokenizerError),
    /// A file of the checkpoint, or of the exporter, is unusable.
    #[error("{name} is invalid ({reason}): save the model again")]
    InvalidFile {
        /// The file's name.
        name: String,
        /// What is wrong with the file.
        reason: String,
    },
    /// A file of a checkpoint from the hub is unusable, so the download was discarded.
    #[error(
        "{name} is invalid ({reason}): run the command again to download it anew. If that fails too, \
         check the repository, and any copy of it in the Hugging Face cache"
    )]
    InvalidDownload {
        /// The file's name.
        name: String,
        /// What is wrong with the file.
        reason: String,
    },
    /// The files for the verification are too large to hold in memory.
    #[error(
        "the inputs and outputs for its test images exceed {} MiB: give the model a smaller input, \
         or fewer outputs",
        .bytes_max >> 20
    )]
    LargeSamples {
        /// The size limit in bytes.
        bytes_max: u64,
    },
    /// A file of the model must not or cannot be read.
    #[error("it needs {name:?}, but {cause}")]
    File {
        /// The path within the model's directory.
        name: String,
        /// The underlying error.
        cause: ModelFileError,
    },
    /// The checkpoint names another model as its text encoder, image encoder or backbone, and that
    /// model's cached configuration is unusable.
    #[error("it needs the configuration of another model: {0}")]
    Tower(HubError),
    /// The checkpoint was written while the exporter read it.
    #[error("its files changed during the export: run the command again when they are complete")]
    ChangedMeanwhile,
    /// The directory of a model that the cluster stores no longer has the files that were exported.
    #[error(
        "the directory is missing, or has changed since the model was published: run `models \
         remove NAME`, and name the model by its path again"
    )]
    Changed,
    /// The user's cache is missing, or another user could have changed it.
    #[error(transparent)]
    Cache(#[from] CacheError),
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
    /// Neither a suitable Python nor a conda client is available to create the Python environment.
    #[error(
        "that needs Python 3.11 or later, micromamba or conda on the PATH: install one of them, or \
         set DLC_PYTHON"
    )]
    NoInstaller,
    /// The Python environment cannot be created. Holds the path of the installer's log.
    #[error(
        "the Python environment cannot be created (see {0}): check the network and the free disk \
         space, or set DLC_PYTHON to a Python with torch, transformers, timm and onnxscript"
    )]
    Install(PathBuf),
    /// The exporter cannot be confined, for this reason.
    #[error("cannot start the exporter in its sandbox: {0}")]
    Sandbox(String),
    /// The exporter has refused the model, with this message.
    #[error("{0}")]
    Refused(String),
    /// The exporter has exceeded this many bytes of memory.
    #[error(
        "the exporter needs more than {} of memory, which is too much for a checkpoint of this \
         size: if you trust the model, load it in Python, and use `dlc.Model.from_torch`",
        format_bytes(*.0)
    )]
    MemoryLimit(u64),
    /// The exporter has exceeded this CPU time.
    #[error(
        "the exporter needs more than {} s of CPU time, which is too much for these texts: restore \
         the tokenizer files of the original model",
        .0.as_secs()
    )]
    TimeLimit(Duration),
    /// The exporter raised an exception, or was killed.
    #[error("the exporter failed ({reason}): see {log}")]
    Failed {
        /// The first line of the exception, or the exit status.
        reason: String,
        /// The path of the exporter's log.
        log: PathBuf,
    },
    /// The exported files are not understood.
    #[error(transparent)]
    Prepare(#[from] PrepareError),
    /// A setting for this machine's hardware is invalid.
    #[error(transparent)]
    Device(#[from] DeviceError),
    /// The exported graph does not run.
    #[error("the exported model does not run in ONNX Runtime: {0}")]
    Runtime(#[from] BackendError),
    /// The exported graph has loaded, but its runner keeps failing.
    #[error("the exported model does not run in ONNX Runtime: {0}")]
    RunnerFailing(#[from] Failure),
    /// dlc's result for a test image differs too much from the original Python model's.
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

/// An error without a path comes from dlc's own copy of the model.
impl From<io::Error> for ExportError {
    fn from(cause: io::Error) -> ExportError {
        PrepareError::Read(cause.into()).into()
    }
}

impl From<OnnxError> for ExportError {
    fn from(error: OnnxError) -> ExportError {
        PrepareError::from(error).into()
    }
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

pub(super) fn invalid(name: &str, reason: impl ToString) -> ExportError {
    ExportError::InvalidFile { name: name.into(), reason: reason.to_string() }
}
