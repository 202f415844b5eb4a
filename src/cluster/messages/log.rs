//! The commands in the replicated log.

use std::time::Duration;

use crate::migrations::ChangeV5;
use crate::migrations::MigratedChange;
use dlc_types::encoding::stored::{Stored, StoredFormat, converted};
use dlc_types::{RequestId, UploadedFile};
use serde::{Deserialize, Serialize};

use crate::datasets::DatasetCommand;
use crate::model::publication::PublicationCommand;
use crate::scheduler::JobCommand;
use crate::sdfs::CatalogCommand;

/// A command in the replicated log.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LogCommand {
    /// Makes client retries idempotent: a command whose id was applied before is not applied
    /// again.
    pub request: Option<RequestId>,
    /// The cluster's uptime when the command was proposed: a clock that survives leader changes.
    pub uptime: Duration,
    /// The change to apply.
    #[serde(deserialize_with = "converted::<6, ChangeV5, _, _>")]
    pub change: Change,
}

/// A change to one of the replicated state machines, as clients request it and the log stores it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Change {
    /// A change to the SDFS catalog.
    Catalog(CatalogCommand),
    /// A change to the jobs or the published models.
    Job(JobCommand),
    /// A change to the uploaded datasets.
    Dataset(DatasetCommand),
    /// The start or the end of a client's attempt to add a model to the cluster.
    Publication(PublicationCommand),
    /// A change that is never proposed, and results only from a migration.
    Migrated(MigratedChange),
}

impl From<CatalogCommand> for Change {
    fn from(command: CatalogCommand) -> Change {
        Change::Catalog(command)
    }
}

impl From<JobCommand> for Change {
    fn from(command: JobCommand) -> Change {
        Change::Job(command)
    }
}

impl From<DatasetCommand> for Change {
    fn from(command: DatasetCommand) -> Change {
        Change::Dataset(command)
    }
}

impl From<PublicationCommand> for Change {
    fn from(command: PublicationCommand) -> Change {
        Change::Publication(command)
    }
}

impl Change {
    /// Returns the uploaded files that this change commits.
    pub fn uploads(&self) -> &[UploadedFile] {
        match self {
            Change::Catalog(CatalogCommand::Put(files)) => files,
            _ => &[],
        }
    }
}

impl Stored for LogCommand {
    const FORMAT: StoredFormat = StoredFormat { name: "log command", tag: *b"cmd" };
}
