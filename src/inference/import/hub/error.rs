//! Why a download from Hugging Face has failed.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use dlc_http_client::HttpConfigError;
use dlc_os::signals::Interrupted;
use ureq::http::StatusCode;

use crate::directory::ModelFileError;

/// A file of a repository cannot be downloaded.
#[derive(Debug, thiserror::Error)]
#[error("cannot download {repository}: {cause}")]
pub struct DownloadError {
    /// `OWNER/NAME`, with any revision.
    pub repository: String,
    /// The underlying error.
    pub cause: HubError,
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
        cause: String,
    },
    /// The server's certificate is not trusted.
    #[error(
        "{endpoint} is unreachable ({cause}): if your company has its own certificate authority, \
         set SSL_CERT_FILE to a PEM file with its certificate"
    )]
    Certificate {
        /// The hub's URL.
        endpoint: String,
        /// The underlying error.
        cause: String,
    },
    /// No request can be made from the user's settings.
    #[error("HF_ENDPOINT is not a URL, or the token is not one line of text: correct it")]
    InvalidSettings,
    /// A proxy variable is invalid.
    #[error(transparent)]
    Proxy(#[from] HttpConfigError),
    /// The response is not what a hub sends, for this reason.
    #[error("the response is invalid, because {0}: check HF_ENDPOINT and your proxy")]
    Malformed(&'static str),
    /// A file of the model names this file, whose URL could be outside the repository.
    #[error(
        "the model names the file {0:?}, which dlc does not request: download the model yourself"
    )]
    UnsafeName(String),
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
        "the repository is gated{}: accept its terms at {endpoint}, and then set HF_TOKEN or run \
         `hf auth login`",
        quote(.message)
    )]
    Gated {
        /// The hub's URL.
        endpoint: String,
        /// The hub's reason.
        message: Option<Box<str>>,
    },
    /// The token has expired, is invalid, or lacks a permission.
    #[error(
        "{endpoint} refuses your token{}: run `hf auth login`, or correct HF_TOKEN",
        quote(.message)
    )]
    TokenRefused {
        /// The hub's URL.
        endpoint: String,
        /// The hub's reason.
        message: Option<Box<str>>,
    },
    /// The repository has neither an ONNX export nor a checkpoint.
    #[error(
        "the repository has no config.json with model.safetensors, and no file onnx/model.onnx, \
         onnx/vision_model.onnx or model.onnx: check the name and the revision, or name an ONNX file \
         as in OWNER/NAME:PATH.onnx"
    )]
    NoModel,
    /// The repository lacks the ONNX file that the user has named.
    #[error("the repository has no such file: check the path after the colon")]
    NoFile,
    /// The model is in no cache, and must not be downloaded.
    #[error(
        "HF_HUB_OFFLINE or TRANSFORMERS_OFFLINE is set: unset it to get what is not in the cache"
    )]
    Offline,
    /// The hub is unreachable, and the cache of the Hugging Face libraries lacks a file.
    #[error(
        "the hub is unreachable, and the copy in the Hugging Face cache is incomplete: check the \
         network connection"
    )]
    IncompleteCache,
    /// The hub responded with an unexpected status.
    #[error(
        "{endpoint} returned {status}{}: {}",
        quote(.message),
        if is_transient(*.status) { "try again later" } else { "check your account there" }
    )]
    Status {
        /// The hub's URL.
        endpoint: Box<str>,
        /// The HTTP status.
        status: StatusCode,
        /// The hub's reason.
        message: Option<Box<str>>,
        /// The pause that the response asks for.
        retry_after: Option<Duration>,
    },
    /// A file exceeds its size limit.
    #[error(
        "{url} is too large: the limit is {}. Choose a smaller model",
        match .bytes_max / 1_000_000_000 {
            0 => format!("{} MiB", .bytes_max >> 20),
            gigabytes => format!("{gigabytes} GB"),
        }
    )]
    TooLarge {
        /// The file's URL.
        url: String,
        /// The size limit in bytes.
        bytes_max: u64,
    },
    /// The file at this URL does not have the digest that the hub has announced.
    #[error(
        "{0} does not have the digest that the hub announces, so it was damaged or replaced on the \
         way: run the command again, or check HF_ENDPOINT and your proxy"
    )]
    WrongDigest(String),
    /// This file in the cache of the Hugging Face libraries has changed since its download.
    #[error("the cached file {0} no longer has the hub's digest: delete it, and try again")]
    DamagedCache(PathBuf),
    /// A file in the cache of the Hugging Face libraries must not or cannot be read.
    #[error("the Hugging Face cache has {path}, but {cause}")]
    RefusedCache {
        /// The path of the file in the cache.
        path: PathBuf,
        /// The underlying error.
        cause: ModelFileError,
    },
    /// The hub has served this commit instead of the requested commit.
    #[error("the hub serves commit {0} instead: set HF_ENDPOINT to a hub that has earlier commits")]
    OtherCommit(String),
    /// The connection has broken or stalled, for this reason.
    #[error("the download was interrupted ({0}): run the same command again")]
    Broken(String),
    /// The temporary directory is not writable.
    #[error("the model cannot be stored on this machine: {0}")]
    Write(io::Error),
    /// The user has pressed Ctrl-C.
    #[error(transparent)]
    Interrupted(#[from] Interrupted),
}

fn quote(message: &Option<Box<str>>) -> String {
    message.as_ref().map(|message| format!(" ({message})")).unwrap_or_default()
}

fn is_transient(status: StatusCode) -> bool {
    status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS
}

impl HubError {
    /// Returns whether the hub was reached, and a retry may succeed.
    pub(super) fn is_transient(&self) -> bool {
        match self {
            HubError::Status { status, .. } => is_transient(*status),
            HubError::Broken(_) => true,
            _ => false,
        }
    }

    /// Returns whether the hub does not answer, or cannot serve anything at the moment.
    pub(crate) fn is_outage(&self) -> bool {
        self.is_transient() || matches!(self, HubError::Unreachable { .. })
    }

    /// Returns whether the same command may succeed later.
    pub(super) fn is_resumable(&self) -> bool {
        self.is_outage() || matches!(self, HubError::Interrupted(_))
    }
}
