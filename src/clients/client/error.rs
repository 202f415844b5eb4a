//! The errors of talking to a node, and the categories of all errors.

use std::error::Error;
use std::net::SocketAddr;
use std::path::PathBuf;

use dlc_import::{HubError, ImportError};
use dlc_messages::WireError;
use dlc_messages::client::Refusal;
use dlc_messages::datasets::DatasetRefusal;
use dlc_os::atomic_file::WriteError;
use dlc_os::signals::Interrupted;
use dlc_types::NameError;
use dlc_types::failure::LoadFailure;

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
    /// A user's model could not be imported.
    #[error(transparent)]
    Import(ImportError),
    /// An error that only one operation raises. See [`ClientError::downcast_ref`].
    #[error("{0}")]
    Operation(Box<dyn OperationError>),
}

/// An error type of a single client operation, defined in that operation's module. A
/// [`ClientError`] holds it as a boxed trait object, so that this module depends on no operation.
pub trait OperationError: Error + Send + Sync + 'static {
    /// Returns the error's category.
    fn kind(&self) -> ErrorKind;
}

impl<E: OperationError> From<E> for ClientError {
    fn from(error: E) -> ClientError {
        ClientError::Operation(Box::new(error))
    }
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
    /// Returns the name of this category in JSON.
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
            | Refusal::TableOfUpload(_)
            | Refusal::CoordinatorOnly => ErrorKind::InvalidInput,
            Refusal::NotFound(_)
            | Refusal::UnknownModel { .. }
            | Refusal::EmptyDataset { .. }
            | Refusal::NoInputs(_)
            | Refusal::NotShared(_)
            | Refusal::RowsFreed { .. }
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
            ClientError::Import(ImportError::Download(error)) => match error.cause {
                HubError::NoRepository { .. } | HubError::NoModel | HubError::NoFile => {
                    ErrorKind::NotFound
                }
                HubError::TooLarge { .. } => ErrorKind::InvalidInput,
                HubError::Write(_) => ErrorKind::Internal,
                _ => ErrorKind::Unavailable,
            },
            ClientError::Import(_) => ErrorKind::InvalidInput,
            ClientError::Operation(error) => error.kind(),
        }
    }

    /// Returns the operation's own error, if it has the type `E`.
    pub fn downcast_ref<E: OperationError>(&self) -> Option<&E> {
        match self {
            ClientError::Operation(error) => (error.as_ref() as &dyn Error).downcast_ref(),
            _ => None,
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
