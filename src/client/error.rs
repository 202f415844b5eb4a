//! The errors of operations that involve a node, and their categories.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use dlc_import::{HubError, ImportError};
use dlc_model::manifest::ManifestError;
use dlc_model::postprocess::RequestError;
use dlc_protocol::WireError;
use dlc_protocol::client::Refusal;
use dlc_protocol::datasets::DatasetRefusal;
use dlc_protocol::model::ModelOrigin;
use dlc_protocol::scheduler::LoadFailure;
use dlc_protocol::stored::FormatError;
use dlc_protocol::types::{FileName, JobId, ModelName, NameError, Version};
use dlc_transport::pull::PullError;
use dlc_util::atomic_file::WriteError;
use dlc_util::signals::Interrupted;

pub use self::dataset::{DatasetError, UnusableFile};
use crate::datasets::TemporaryDatasetError;

mod dataset;

/// An error from a client operation.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The connection could not be established.
    #[error(
        "no node answers at {addr} ({cause}): start one, or select another with --node HOST:PORT"
    )]
    NoNode {
        /// The node's address.
        addr: SocketAddr,
        /// The underlying transport error.
        cause: WireError,
    },
    /// The peer closed the connection during the handshake, usually because its key differs.
    #[error(
        "the connection to {addr} was closed: the node has just stopped, it has too many \
         connections, nothing listens behind a tunnel, or the node's cluster key differs from {}. \
         In that case, copy the key file from a working cluster machine, or give its path with \
         --cluster-key", .key.display()
    )]
    KeyRefused {
        /// The node's address.
        addr: SocketAddr,
        /// The path of this client's key file.
        key: PathBuf,
    },
    /// The connection failed during a request, which may or may not have taken effect.
    #[error(
        "the connection to the node at {addr} was lost ({cause}). If the command modifies the \
         cluster, check whether it took effect before you retry. Use --node HOST:PORT to try \
         another node"
    )]
    ConnectionLost {
        /// The node's address.
        addr: SocketAddr,
        /// The underlying transport error.
        cause: WireError,
    },
    /// The node refused the request.
    #[error("{0}")]
    Refused(#[from] Refusal),
    /// The reply has the wrong variant for the request, which suggests a version mismatch.
    #[error(
        "the node at {addr} sent an unexpected reply: run the same version on the client and the \
         node"
    )]
    UnexpectedReply {
        /// The node's address.
        addr: SocketAddr,
    },
    /// The user interrupted the command.
    #[error("interrupted: run the same command again to continue")]
    Interrupted,
    /// The name of a file or model is invalid.
    #[error(transparent)]
    Name(#[from] NameError),
    /// A local file could not be written.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// An upload or download failed.
    #[error(transparent)]
    Transfer(#[from] TransferError),
    /// The local side of a dataset is unusable, or the dataset was replaced while it was read.
    #[error(transparent)]
    Dataset(#[from] DatasetError),
    /// Local images cannot be uploaded for their job.
    #[error(transparent)]
    TemporaryDataset(#[from] TemporaryDatasetError),
    /// A model could not be resolved, published or removed.
    #[error(transparent)]
    Registry(#[from] RegistryError),
    /// A user's model could not be imported.
    #[error(transparent)]
    Import(ImportError),
    /// A job did not deliver its results.
    #[error(transparent)]
    Job(#[from] JobError),
}

/// Why an upload or download failed.
#[derive(Debug, thiserror::Error)]
pub enum TransferError {
    /// A local file cannot be read.
    #[error("cannot read {path}: {cause}")]
    Read {
        /// The file or directory.
        path: PathBuf,
        /// The underlying error.
        cause: io::Error,
    },
    /// The file to upload is a directory.
    #[error("{0} is a directory: `put` uploads a single file; use `upload_data` for many")]
    IsDirectory(PathBuf),
    /// The file to upload is a pipe, a device or a socket.
    #[error("{0} is not a regular file: copy its content to a file first")]
    NotRegular(PathBuf),
    /// The file became shorter during its upload.
    #[error("{0} was truncated during the upload: put it again")]
    Truncated(PathBuf),
    /// The file was overwritten during its upload.
    #[error("{0} was modified during the upload: put it again when nothing is writing to it")]
    Modified(PathBuf),
    /// Too few replicas were written, because their nodes failed.
    #[error("{refusal}. The last error was: {last_error}")]
    TargetsFailed {
        /// Says how many replicas were written.
        refusal: Refusal,
        /// The last failed node's name and diagnostic.
        last_error: String,
    },
    /// No reachable node has an intact replica of a located file.
    #[error("no live node has an intact replica of {0:?}: start the stopped nodes and try again")]
    NoIntactReplica(FileName),
    /// A version stayed unreadable although it was located several times.
    #[error(
        "every replica of {name:?} version {} is corrupt or unreachable. Corrupt replicas are \
         repaired as long as an intact one exists: try again later, start the stopped nodes, or \
         put the file again. The last error was: {last_error}",
        .version.0
    )]
    UnreadableVersion {
        /// The SDFS file.
        name: FileName,
        /// The unreadable version.
        version: Version,
        /// Why the last replica that was tried could not be read.
        last_error: PullError,
    },
}

/// Why a model could not be resolved, published or removed.
#[derive(Debug, thiserror::Error)]
pub enum RegistryError {
    /// A model cannot give the requested rows.
    #[error("model {model} {cause}")]
    Request {
        /// The model.
        model: ModelName,
        /// What it lacks.
        cause: RequestError,
    },
    /// A bare name stands for two models.
    #[error(
        "the name {directory} is ambiguous, because it is a local directory and also a model of \
         the cluster (source: {origin}): write ./{directory} for the directory, or run the command \
         elsewhere for the cluster's model"
    )]
    AmbiguousName {
        /// The name, as the user gave it.
        directory: PathBuf,
        /// Where the cluster's model comes from.
        origin: ModelOrigin,
    },
    /// The manifest of a published, saved or built-in model is invalid.
    #[error(transparent)]
    Manifest(#[from] ManifestError),
    /// A model in the node's model directory has an invalid manifest, or lacks its weights.
    #[error("cannot publish {name}: {problem}")]
    IncompleteModel {
        /// The model.
        name: ModelName,
        /// The node's diagnostic.
        problem: String,
    },
    /// The node's model directory has no manifest of this name.
    #[error(
        "this node's model directory has no {0}.toml: run `make models`, or use `train {0} \
         FOLDER` to train a model of your own"
    )]
    NotInModelDirectory(ModelName),
    /// The model to remove is neither published nor saved locally.
    #[error("there is no model {0} to remove: `models` lists them")]
    NothingToRemove(ModelName),
    /// The model with this name has no text encoder.
    #[error(
        "model {0} does not support zero-shot labels: use it without --labels, or use a CLIP or \
         SigLIP model such as google/siglip-base-patch16-224"
    )]
    NoZeroShot(ModelName),
    /// The default backbone of probes is not available.
    #[error(
        "cannot train {name}: this node does not have the model {backbone}: run `make models`, or \
         choose another backbone with --model"
    )]
    NoDefaultBackbone {
        /// The new probe.
        name: ModelName,
        /// The missing model.
        backbone: &'static str,
    },
    /// A new probe would replace a model that is not a probe.
    #[error(
        "cannot train {0}: the name belongs to a model that `train` did not create: choose \
         another name, or run `models remove` first"
    )]
    NameTaken(ModelName),
    /// The weights on which this saved probe was trained are no longer available.
    #[error(
        "cannot publish {0}, because the weights of its backbone have changed: train {0} again"
    )]
    BackboneChanged(ModelName),
    /// Neither `XDG_DATA_HOME` nor `HOME` is set.
    #[error(
        "cannot save trained models (there is no home directory): set XDG_DATA_HOME to a writable \
         directory"
    )]
    NoDataDirectory,
    /// The directory for the manifests of probes is not writable.
    #[error(
        "cannot save trained models ({path}: {cause}): set XDG_DATA_HOME to a writable directory"
    )]
    ProbesUnwritable {
        /// The file or directory.
        path: PathBuf,
        /// The underlying error.
        cause: io::Error,
    },
    /// The saved manifest of a probe could not be deleted.
    #[error("cannot delete {path}: {cause}")]
    DeleteProbe {
        /// The file or directory.
        path: PathBuf,
        /// The underlying error.
        cause: io::Error,
    },
}

/// Why a job did not deliver its results.
#[derive(Debug, thiserror::Error)]
pub enum JobError {
    /// The job is still running.
    #[error(
        "job {0} has not ended: `wait {0}` waits for it, and `get {0}.csv LOCAL` has its rows so far"
    )]
    NotEnded(JobId),
    /// The job was cancelled or has failed.
    #[error(
        "job {job} was cancelled or has failed, so its table is incomplete: `wait {job}` says why. \
         `--partial` (over HTTP, `?partial=true`) writes the rows that exist ({rows})"
    )]
    Incomplete {
        /// The job.
        job: JobId,
        /// The number of rows that it has.
        rows: u64,
    },
    /// Some segments of an ended job have no live replica.
    #[error(
        "no live node has {lost} of the {rows} rows of job {job}: start the nodes that are down, or \
         run the job again. `--partial` (over HTTP, `?partial=true`) writes the other rows"
    )]
    RowsLost {
        /// The job.
        job: JobId,
        /// The number of rows in those segments.
        lost: u64,
        /// The number of all its rows.
        rows: u64,
    },
    /// The job never existed, or its results were deleted.
    #[error("there is no job {0}, or its results were deleted: `ls` lists the result files")]
    NoResults(JobId),
    /// The coordinator cannot store the job's last rows, or read their names.
    #[error(
        "the rows of job {0} are not available yet: `status` shows full disks and missing nodes"
    )]
    ResultsUnavailable(JobId),
    /// A file of a job cannot be decoded.
    #[error("cannot read {0}: {1}")]
    InvalidFile(FileName, FormatError),
    /// The destination of a job no longer has the parts that it left.
    #[error(
        "a later run has replaced the rows of job {job} in {root}, or someone has changed its parts: \
         ask for the rows of the latest job, or read the parts directly"
    )]
    PartsReplaced {
        /// The job.
        job: JobId,
        /// Its destination.
        root: String,
    },
    /// A part is not as it was written.
    #[error("{path} is damaged, because {cause}: delete it, and run the job again")]
    PartDamaged {
        /// Its path or address.
        path: String,
        /// What is wrong with it.
        cause: dlc_sink::part::DamagedPart,
    },
    /// A part is intact, but no table of its job.
    #[error("{path} cannot be decoded ({cause}): delete it, and run the job again")]
    PartUndecodable {
        /// Its path or address.
        path: String,
        /// What is wrong with it.
        cause: dlc_table::DecodeError,
    },
    /// The segments of a job do not add up.
    #[error(
        "SDFS has {found} of the {expected} rows of job {job}: the others were deleted or lost"
    )]
    RowsMissing {
        /// The job.
        job: JobId,
        /// The number of rows in its segments.
        found: u64,
        /// The number that it had when it ended.
        expected: u64,
    },
}

/// The category of an error, from which a server chooses a status code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorKind {
    /// The request or its data is invalid. Retrying does not help.
    InvalidInput,
    /// A file, job or model that the request names does not exist.
    NotFound,
    /// The request is valid, but conflicts with the current state of a job, model or cluster.
    Conflict,
    /// The cluster cannot serve the request now. A retry may succeed.
    Unavailable,
    /// A fault of the node or its machine.
    Internal,
}

impl ErrorKind {
    /// Returns its name in JSON.
    pub fn code(self) -> &'static str {
        match self {
            ErrorKind::InvalidInput => "invalid_input",
            ErrorKind::NotFound => "not_found",
            ErrorKind::Conflict => "conflict",
            ErrorKind::Unavailable => "unavailable",
            ErrorKind::Internal => "internal",
        }
    }

    /// Returns the HTTP status code for errors of this kind.
    pub fn http_status(self) -> u16 {
        match self {
            ErrorKind::InvalidInput => 400,
            ErrorKind::NotFound => 404,
            ErrorKind::Conflict => 409,
            ErrorKind::Unavailable => 503,
            ErrorKind::Internal => 500,
        }
    }
}

impl From<&Refusal> for ErrorKind {
    fn from(refusal: &Refusal) -> ErrorKind {
        match refusal {
            Refusal::Reserved(_)
            | Refusal::Dataset(DatasetRefusal::TooManyFiles(_))
            | Refusal::InvalidBatchSize { .. }
            | Refusal::InvalidWeight { .. }
            | Refusal::ZeroRetention
            | Refusal::TooManyFiles { .. }
            | Refusal::ChangeTooLarge { .. }
            | Refusal::Undecodable(_)
            | Refusal::NoColumns(_)
            | Refusal::NotWritable(_)
            | Refusal::CoordinatorOnly => ErrorKind::InvalidInput,
            Refusal::NotFound(_)
            | Refusal::UnknownModel { .. }
            | Refusal::EmptyDataset { .. }
            | Refusal::NoInputs(_)
            | Refusal::NotShared(_)
            | Refusal::UnknownJob(_) => ErrorKind::NotFound,
            Refusal::HasQuorum
            | Refusal::NotRebuilding
            | Refusal::Dataset(_)
            | Refusal::JoinRefused { .. }
            | Refusal::TooManyModels { .. }
            | Refusal::JobRunning(_)
            | Refusal::KeyReused(_)
            | Refusal::DestinationBusy { .. }
            | Refusal::JobEnded(_) => ErrorKind::Conflict,
            Refusal::ModelNotLoaded { .. }
            | Refusal::TrialFailed(LoadFailure::Refused(_))
            | Refusal::ProtocolViolation
            | Refusal::Failed { .. } => ErrorKind::Internal,
            // The others describe the cluster's health: no quorum, too few replicas, a busy node.
            _ => ErrorKind::Unavailable,
        }
    }
}

impl ClientError {
    /// Returns the error's category.
    pub fn kind(&self) -> ErrorKind {
        match self {
            ClientError::NoNode { .. }
            | ClientError::KeyRefused { .. }
            | ClientError::ConnectionLost { .. }
            | ClientError::Interrupted => ErrorKind::Unavailable,
            ClientError::Refused(refusal) => refusal.into(),
            ClientError::UnexpectedReply { .. } | ClientError::Write(_) => ErrorKind::Internal,
            ClientError::Name(_) => ErrorKind::InvalidInput,
            ClientError::Dataset(DatasetError::Replaced(_))
            | ClientError::TemporaryDataset(TemporaryDatasetError::Expired) => ErrorKind::Conflict,
            ClientError::Dataset(_) | ClientError::TemporaryDataset(_) => ErrorKind::InvalidInput,
            ClientError::Transfer(error) => error.kind(),
            ClientError::Registry(error) => error.kind(),
            ClientError::Import(ImportError::Download(error)) => match error.cause {
                HubError::NoRepository { .. } | HubError::NoModel => ErrorKind::NotFound,
                HubError::TooLarge { .. } => ErrorKind::InvalidInput,
                HubError::Write(_) => ErrorKind::Internal,
                _ => ErrorKind::Unavailable,
            },
            ClientError::Import(_) => ErrorKind::InvalidInput,
            ClientError::Job(error) => error.kind(),
        }
    }

    /// Returns whether the node is unreachable.
    ///
    /// This includes `KeyRefused`, because a node that dies during the handshake is
    /// indistinguishable from one that rejects the key.
    pub fn is_node_gone(&self) -> bool {
        use ClientError::{ConnectionLost, KeyRefused, NoNode};
        matches!(self, NoNode { .. } | KeyRefused { .. } | ConnectionLost { .. })
    }
}

impl From<Interrupted> for ClientError {
    fn from(_: Interrupted) -> ClientError {
        ClientError::Interrupted
    }
}

impl From<ImportError> for ClientError {
    fn from(error: ImportError) -> ClientError {
        match error {
            ImportError::Interrupted => ClientError::Interrupted,
            error => ClientError::Import(error),
        }
    }
}

impl TransferError {
    fn kind(&self) -> ErrorKind {
        use TransferError::*;
        match self {
            Read { .. } | IsDirectory(_) | NotRegular(_) => ErrorKind::InvalidInput,
            Truncated(_) | Modified(_) => ErrorKind::Conflict,
            TargetsFailed { .. } | NoIntactReplica(_) | UnreadableVersion { .. } => {
                ErrorKind::Unavailable
            }
        }
    }
}

impl RegistryError {
    fn kind(&self) -> ErrorKind {
        use RegistryError::*;
        match self {
            AmbiguousName { .. } | Request { .. } | NoZeroShot(_) => ErrorKind::InvalidInput,
            NotInModelDirectory(_) | NothingToRemove(_) | NoDefaultBackbone { .. } => {
                ErrorKind::NotFound
            }
            NameTaken(_) | BackboneChanged(_) => ErrorKind::Conflict,
            Manifest(_)
            | IncompleteModel { .. }
            | NoDataDirectory
            | ProbesUnwritable { .. }
            | DeleteProbe { .. } => ErrorKind::Internal,
        }
    }
}

impl JobError {
    fn kind(&self) -> ErrorKind {
        match self {
            JobError::NotEnded(_)
            | JobError::Incomplete { .. }
            | JobError::PartsReplaced { .. }
            | JobError::PartDamaged { .. }
            | JobError::PartUndecodable { .. }
            | JobError::RowsLost { .. } => ErrorKind::Conflict,
            JobError::NoResults(_) => ErrorKind::NotFound,
            JobError::ResultsUnavailable(_) => ErrorKind::Unavailable,
            JobError::InvalidFile(..) | JobError::RowsMissing { .. } => ErrorKind::Internal,
        }
    }
}
