//! Why a writer cannot go on.

use dlc_types::outcome::TEXT_MAX;
use dlc_types::parts::{PartName, WriterActivity};

use crate::environment::{Cause, StorageError};
use crate::orders::WriterOrders;
use crate::part::DamagedPart;

/// Why a writer's step has failed. Each message can follow "cannot write to DESTINATION: ".
#[derive(Debug, thiserror::Error)]
pub(crate) enum WriteError {
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error(
        "it contains {0}, which `dlc` has not written: move that away, or choose a new or empty \
         directory for --out"
    )]
    Foreign(String),
    #[error(
        "it contains _manifest.json, which is damaged or which `dlc` has not written. If this is \
         a table of dlc's, move that file away, and the table continues without it. Otherwise \
         choose a new or empty directory for --out"
    )]
    ForeignManifest,
    #[error(
        "its manifest has version {found}, but this program writes version {supported}: use \
         release 0.{found} of dlc or a newer one, or choose another directory for --out"
    )]
    UnknownVersion { found: u32, supported: u32 },
    #[error(
        "it is inside the table {0}, whose readers would get its rows too: choose a directory \
         beside that for --out"
    )]
    Nested(String),
    #[error(
        "its rows were computed with {0}: use the same model and options, or another directory for \
         --out. With `--allow-change model`, the old rows stay and new ones are added"
    )]
    OtherModel(String),
    #[error(
        "its rows were computed with {0}, and the columns of a table cannot change: use the same \
         model and options, or another directory for --out"
    )]
    OtherColumns(String),
    #[error(
        "it has the rows of the dataset {0}, and this one is {1}: use `--append` to keep the rows \
         of both, `--allow-change dataset` if it replaces the old dataset, or another directory for \
         --out"
    )]
    /// Holds the table's dataset, and then this job's dataset.
    OtherDataset(String, String),
    #[error(
        "it has the rows of several directories, and `--allow-change dataset` does not say which of \
         them has moved: give it its old path again, or omit the option to add it as a new one"
    )]
    SeveralRoots,
    #[error(
        "{0} was computed with another model, dataset or options, which no manifest describes: \
         delete it, or choose another directory for --out"
    )]
    UnknownPart(PartName),
    #[error(
        "another job is writing there (job {0} of its cluster): wait until it has ended, or choose \
         another directory for --out"
    )]
    Busy(u64),
    #[error(
        "another job has taken it over, because this one did not renew its lease: run the same \
         command again to see whether any input is left"
    )]
    TakenOver,
    #[error(
        "it lacks the lease of this job: check that it is the same directory on all nodes, and was \
         not deleted"
    )]
    LeaseMissing,
    #[error(
        "the table or its lease was deleted or moved while the job ran: run the same command again, \
         which computes the rows that are missing there"
    )]
    Deleted,
    #[error("another writer has taken its lease")]
    Deposed,
    #[error(
        "{0} is damaged, because {1}: restore it from a backup, or delete it, and run the command \
         again to compute its rows"
    )]
    Damaged(PartName, DamagedPart),
    /// The [`Session`](crate::writer::session::Session) turns this into [`WriteError::Storage`]
    /// until it has ruled out an outage.
    #[error(
        "{0} cannot be read ({1}): make it readable, restore it from a backup, or delete it, and \
         run the command again to compute its rows"
    )]
    ReadFailed(PartName, StorageError),
    #[error(
        "it has --append, which never removes a result: omit --prune, or choose another directory \
         for --out"
    )]
    PruneAppending,
    #[error(
        "some of its parts were deleted or changed while the job ran: run the command again to \
         compute their rows"
    )]
    PartsChanged,
    #[error("the rows cannot be encoded: {0}")]
    Encode(Cause),
    #[error(
        "{0} cannot be decoded ({1}): delete it, and run the command again to compute its rows"
    )]
    Decode(PartName, Cause),
}

impl WriteError {
    /// Attributes a failure to read to the part `name`, if the fault may lie with that one file.
    pub(crate) fn in_part(self, name: PartName) -> WriteError {
        match self {
            WriteError::Storage(cause @ (StorageError::Denied(_) | StorageError::Faulty(_))) => {
                WriteError::ReadFailed(name, cause)
            }
            other => other,
        }
    }

    /// Returns whether the step that has failed may succeed later, although nobody has repaired
    /// anything.
    pub(crate) fn is_transient(&self) -> bool {
        matches!(self, WriteError::Storage(cause) if cause.is_transient())
    }

    /// Returns whether the step that has failed can simply be repeated, because the error says
    /// nothing about the table's files.
    pub(crate) fn is_repeatable(&self) -> bool {
        self.is_transient()
            || matches!(self, WriteError::Storage(StorageError::Full(_) | StorageError::Denied(_)))
    }

    /// Returns the status that reports this error. The variant decides whether the write is retried
    /// or the job fails.
    pub(crate) fn to_activity(&self, orders: &WriterOrders) -> WriterActivity {
        let root = &orders.parts.root;
        // The message is truncated, because some of it comes from untrusted files.
        let reason = format!("cannot write to {root}: {:.TEXT_MAX$}", self.to_string());
        match self {
            WriteError::Storage(cause) if cause.is_transient() => WriterActivity::Stalled {
                reason: format!(
                    "waits for the storage of {root}, and keeps trying: {:.TEXT_MAX$}",
                    cause.to_string()
                ),
                is_throttled: matches!(cause, StorageError::Throttled(_)),
            },
            // Mounts and permissions differ between nodes, so another node may succeed.
            WriteError::Storage(StorageError::Unusable(_)) => WriterActivity::Denied(reason),
            // A job that has started has had the permission, so it waits for its return instead.
            WriteError::Storage(StorageError::Denied(_)) if orders.first_epoch.is_none() => {
                WriterActivity::Denied(reason)
            }
            // A deposed writer may have lost only a race with a stale predecessor. Its next attempt
            // shows whether it can take the table lease back.
            WriteError::Storage(_) | WriteError::Deposed | WriteError::LeaseMissing => {
                WriterActivity::Failing(reason)
            }
            // No retry and no other node would get further, so the job fails.
            WriteError::Foreign(_)
            | WriteError::ForeignManifest
            | WriteError::UnknownVersion { .. }
            | WriteError::Nested(_)
            | WriteError::OtherModel(_)
            | WriteError::OtherColumns(_)
            | WriteError::OtherDataset(..)
            | WriteError::SeveralRoots
            | WriteError::UnknownPart(_)
            | WriteError::Busy(_)
            | WriteError::TakenOver
            | WriteError::Deleted
            | WriteError::Damaged(..)
            | WriteError::ReadFailed(..)
            | WriteError::PruneAppending
            | WriteError::PartsChanged
            | WriteError::Encode(_)
            | WriteError::Decode(..) => WriterActivity::Refused(reason),
        }
    }
}
