//! The errors that commands share, and the exit statuses.

use std::error::Error;
use std::io;

use dlc_client::{ClientError, ErrorKind};
use dlc_evaluation::EvaluationError;
use dlc_evaluation::detection::AnnotationsError;
use dlc_evaluation::linear_probe::ExamplesError;
use dlc_os::atomic_file::WriteError;
use dlc_rows::TableError;
use dlc_types::NameError;

pub(crate) const EXIT_FAILURE: u8 = 1;
pub(crate) const EXIT_USAGE: u8 = 2;
/// The exit status if the table has error rows or stale rows, or if `--prune` was refused. A stale
/// row is an earlier result whose input could not be read again, or has changed under `--append`.
pub(crate) const EXIT_BAD_ROWS: u8 = 3;
pub(crate) const EXIT_INTERRUPTED: u8 = 130;

/// Why a command failed.
#[derive(Debug, thiserror::Error)]
pub enum CommandError {
    /// An operation on the cluster failed.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The name of a file or model is invalid.
    #[error(transparent)]
    Name(#[from] NameError),
    /// A local file could not be written.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// A table cannot be written in the requested format.
    #[error(transparent)]
    Table(#[from] TableError),
    /// The dataset of `train` lacks classes or examples.
    #[error(transparent)]
    Examples(#[from] ExamplesError),
    /// A file of ground-truth boxes, against which a detector is evaluated, is unusable.
    #[error(transparent)]
    Annotations(#[from] AnnotationsError),
    /// The reader of standard output has exited, as `| head` does.
    #[error("standard output was closed")]
    OutputClosed,
    /// Standard output is not writable.
    #[error("cannot write to standard output: {0}")]
    Stdout(io::Error),
    /// An error that only one command raises.
    #[error("{0}")]
    Failure(Box<dyn Failure>),
}

/// An error that is defined beside its command, so that this module depends on no command.
pub trait Failure: Error + Send + Sync + 'static {
    /// Returns the error's category.
    fn kind(&self) -> ErrorKind;

    /// Returns the exit status of `dlc` for this error: see [`CommandError::exit_status`].
    fn exit_status(&self) -> u8 {
        EXIT_FAILURE
    }
}

impl Failure for EvaluationError {
    fn kind(&self) -> ErrorKind {
        ErrorKind::InvalidInput
    }
}

impl<E: Failure> From<E> for CommandError {
    fn from(error: E) -> CommandError {
        CommandError::Failure(Box::new(error))
    }
}

impl CommandError {
    /// Converts the error of a write to standard output.
    pub(crate) fn from_stdout(error: io::Error) -> CommandError {
        match error.kind() {
            io::ErrorKind::BrokenPipe => Self::OutputClosed,
            _ => Self::Stdout(error),
        }
    }

    /// Returns the error inside the `Failure` variant, if it has the type `E`.
    pub(crate) fn downcast_ref<E: Failure>(&self) -> Option<&E> {
        match self {
            Self::Failure(error) => (error.as_ref() as &dyn Error).downcast_ref(),
            _ => None,
        }
    }

    /// Returns the exit status of `dlc`: 2 for a wrong usage or if no node answers, 3 if the table
    /// has error rows or outdated results of an earlier run, 130 after an interruption, and 1
    /// otherwise.
    pub fn exit_status(&self) -> u8 {
        match self {
            Self::Failure(error) => error.exit_status(),
            Self::Client(ClientError::NoNode { .. } | ClientError::KeyRefused { .. }) => EXIT_USAGE,
            Self::Client(ClientError::Interrupted) => EXIT_INTERRUPTED,
            _ => EXIT_FAILURE,
        }
    }

    /// Returns the error's category.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Failure(error) => error.kind(),
            Self::Client(error) => error.kind(),
            Self::Name(_) | Self::Table(_) | Self::Examples(_) | Self::Annotations(_) => {
                ErrorKind::InvalidInput
            }
            Self::Write(_) | Self::OutputClosed | Self::Stdout(_) => ErrorKind::Internal,
        }
    }
}
