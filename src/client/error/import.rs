//! The errors of downloading and importing a user's ONNX model. [`super::RegistryError`] adds the
//! model's name to their messages.

use std::io;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use dlc_model::manifest::ManifestError;
use dlc_model::onnx::OnnxError;

use super::PreprocessingError;

/// Why an ONNX model cannot be imported.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// The ONNX file itself cannot be read.
    #[error(transparent)]
    File(#[from] ModelFileError),
    /// The graph is malformed or unsupported.
    #[error(transparent)]
    Onnx(#[from] OnnxError),
    /// The labels or the preprocessing settings are invalid.
    #[error(transparent)]
    Manifest(#[from] ManifestError),
    /// The configuration files describe a preprocessing that we cannot reproduce.
    #[error(
        "{0}. Correct that, or describe the preprocessing of NAME.onnx in a manifest NAME.toml \
         beside it. Without that file, `models show NAME.onnx` prints a manifest to start from"
    )]
    Preprocessing(#[from] PreprocessingError),
    /// The model and its external data exceed the size limit.
    #[error(
        "the model is {:.1} GB or more, but the limit for a model is 2 GB: export it with 16-bit \
         or 8-bit weights",
        *.bytes as f64 / 1e9
    )]
    TooLarge {
        /// The size that was counted until the limit was reached.
        bytes: u64,
    },
    /// The path of the external data leaves the model's directory.
    #[error(
        "the model has its weights in {0:?}, outside its directory: export it again with both \
         files in one directory"
    )]
    WeightsOutside(String),
    /// The external data may be one of the user's other files.
    #[error(
        "the model takes its external weights from {0:?}, which may be one of your other files: if \
         you trust it, save it again as one file, or with its weights in NAME.onnx.data"
    )]
    ForeignWeights(String),
    /// The external data cannot be read.
    #[error("the model needs {name:?} beside it, but {cause}")]
    ExternalData {
        /// The path that the model gives.
        name: String,
        /// The underlying error.
        cause: ModelFileError,
    },
    /// A configuration or label file cannot be read.
    #[error("the model has a {name} beside it, but {cause}. Correct or remove that file")]
    Companion {
        /// The file's name.
        name: String,
        /// The underlying error.
        cause: ModelFileError,
    },
    /// A configuration file is not JSON.
    #[error("the model has an invalid {name} beside it ({cause}): correct or remove that file")]
    InvalidJson {
        /// The file's name.
        name: String,
        /// The underlying error.
        cause: serde_json::Error,
    },
    /// The files do not show what the outputs mean.
    #[error("its outputs per image are {outputs}. {cause}")]
    Task {
        /// What is unclear.
        cause: TaskError,
        /// The names and shapes of the outputs.
        outputs: String,
    },
    /// The preprocessing does not suit an 8-bit input.
    #[error(
        "its 8-bit input holds {} to {}, but its settings give pixel values from {} to {}: correct \
         or remove their mean and standard deviation",
        holds.start(), holds.end(), gets.start(), gets.end()
    )]
    PixelRange {
        /// The range of the input's type.
        holds: RangeInclusive<i32>,
        /// The values of black and white.
        gets: RangeInclusive<i32>,
    },
    /// `id2label` skips an output.
    #[error(
        "the model has a gap in `id2label` of config.json: label every output, starting at \"0\""
    )]
    LabelGap,
    /// The input has this many dimensions instead of four.
    #[error(
        "the model takes an input with {0} dimensions instead of [batch, channels, height, \
         width]: export an image model"
    )]
    InputRank(usize),
    /// The input is neither grayscale nor RGB.
    #[error(
        "the model does not take 1 or 3 channels: export it with an input of shape [batch, 3, \
         height, width]"
    )]
    InputChannels,
}

/// Why the task of a model is unclear. The message follows a list of its outputs.
#[derive(Debug, thiserror::Error)]
pub enum TaskError {
    /// Several outputs could be the result.
    #[error("Choose one with --output NAME, or get all of them unchanged with --task raw")]
    Several,
    /// `--output` names no output.
    #[error("It has no output {0:?}: correct --output")]
    UnknownOutput(String),
    /// The output of this name comes from `TopK`.
    #[error(
        "{0:?} is sorted by TopK, so its positions are not classes: use --task raw, or export the \
         model without that operator"
    )]
    Sorted(String),
    /// The only value is a regression or the logit of a binary classifier.
    #[error(
        "Use --task raw if that value is a regression, or --task classification if it is the logit \
         of a binary classifier"
    )]
    SingleValue,
    /// The only vector has no labels, and the size of a hidden layer.
    #[error(
        "Use --embeddings if that is an embedding. If it is class scores, use --task \
         classification, or put a labels.txt with one label per class beside the file"
    )]
    MayBeEmbedding,
    /// No output is a vector of floats, or tokens with a class token.
    #[error(
        "None is one float per label, or an embedding that we recognize: use --task detection for \
         a detector, --task embedding for tokens that begin with a class token, or --task raw"
    )]
    NoVector,
    /// A detector has another layout than we know, or its shape fits several.
    #[error(
        "They are not clearly those of DETR, RT-DETR, YOLOv5, YOLOv8 or an end-to-end export: check \
         that its labels match, or use --task raw. After that, `models show` prints a manifest in \
         which you can name the layout"
    )]
    UnknownLayout,
    /// An Ultralytics model has this task.
    #[error("Its task {0:?} is not supported: --task raw returns its outputs unchanged")]
    Unsupported(String),
}

/// Why a file in a model's directory cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ModelFileError {
    /// An I/O error.
    #[error("the file cannot be read ({0})")]
    Io(#[from] io::Error),
    /// It is a directory, a pipe or a device.
    #[error("the file is not a regular file")]
    NotRegular,
    /// It is a symbolic link to one of the user's other files.
    #[error(
        "the file is a link that points outside the model's own files: if you trust it, replace \
         it with a copy"
    )]
    LinkOutside,
    /// It has a second name, under which it may be one of the user's other files.
    #[error("the file is a hard link to another file: if you trust it, replace it with a copy")]
    HardLink,
    /// It is shorter than the model says.
    #[error("the file has truncated weights: copy it again")]
    Truncated,
    /// A text file has another encoding.
    #[error("the file is not valid UTF-8")]
    NotUtf8,
    /// A text file exceeds the size limit.
    #[error("the file is too large (the limit is {} MiB)", .bytes_max >> 20)]
    TooLarge {
        /// The limit.
        bytes_max: u64,
    },
}

/// Why a download from Hugging Face failed.
#[derive(Debug, thiserror::Error)]
pub enum HubError {
    /// The request got no response.
    #[error(
        "{endpoint} is unreachable ({cause}): check the network connection, or set HF_ENDPOINT to \
         a mirror"
    )]
    Unreachable {
        /// The hub's URL.
        endpoint: String,
        /// The underlying error.
        cause: Box<ureq::Error>,
    },
    /// The repository or revision is missing, or needs a token.
    #[error(
        "the repository does not exist at {endpoint}, or is private: check the name and the \
         revision, or set HF_TOKEN"
    )]
    NoRepository {
        /// The hub's URL.
        endpoint: String,
    },
    /// The user has not been granted access.
    #[error(
        "the repository is gated: accept its terms at {endpoint}, and then set HF_TOKEN or run `hf \
         auth login`"
    )]
    Gated {
        /// The hub's URL.
        endpoint: String,
    },
    /// The repository has neither an ONNX export nor a checkpoint.
    #[error(
        "the repository has no file onnx/model.onnx, and no config.json with model.safetensors: \
         check the name and the revision, which must be those of a transformers, timm or ONNX model"
    )]
    NoModel,
    /// The model is in no cache, and must not be downloaded.
    #[error("HF_HUB_OFFLINE is set: unset it to get what is not in the cache")]
    Offline,
    /// The hub responded with an unexpected status.
    #[error("{endpoint} returned {status}: try again later")]
    Status {
        /// The hub's URL.
        endpoint: String,
        /// The HTTP status.
        status: ureq::http::StatusCode,
    },
    /// A file exceeds its size limit.
    #[error(
        "{url} is too large: the limit is {}. Choose a smaller model",
        match .bytes_max >> 20 {
            megabytes @ ..1000 => format!("{megabytes} MB"),
            megabytes => format!("{} GB", megabytes / 1000),
        }
    )]
    TooLarge {
        /// The file's URL.
        url: String,
        /// The limit.
        bytes_max: u64,
    },
    /// The file at this URL is not the one that the hub has announced.
    #[error(
        "{0} does not have the digest that the hub announces, so it was damaged or replaced on the \
         way: run the command again, or check HF_ENDPOINT and your proxy"
    )]
    WrongDigest(String),
    /// This file in the cache of the Hugging Face libraries has changed since its download.
    #[error("the cached file {0} no longer has the hub's digest: delete it, and try again")]
    DamagedCache(PathBuf),
    /// The response belongs to this commit, and not to the requested one.
    #[error("the hub serves commit {0} instead: set HF_ENDPOINT to a hub that has earlier commits")]
    OtherCommit(String),
    /// No data arrived for this long.
    #[error("the download stalled for {} s: run the same command again", .0.as_secs())]
    Stalled(Duration),
    /// The connection failed in the middle of a file.
    #[error("the download was interrupted: {0}. Run the same command again")]
    Read(io::Error),
    /// The temporary directory is not writable.
    #[error("the model cannot be stored on this machine: {0}")]
    Write(io::Error),
}
