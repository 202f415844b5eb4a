//! The errors of commands, and their exit statuses.

use std::io;
use std::path::PathBuf;

use dlc_client::{ClientError, ErrorKind};
use dlc_evaluation::EvaluationError;
use dlc_evaluation::detection::AnnotationsError;
use dlc_evaluation::probe::ExamplesError;
use dlc_protocol::client::Refusal;
use dlc_protocol::types::{FileName, JobId, ModelName, NameError, NodeId};
use dlc_table::TableError;
use dlc_util::atomic_file::WriteError;
use dlc_util::terminal::counted;
use indicatif::HumanCount;

use crate::infer::LocalDatasetError;
use crate::labels::LabelsError;

/// Why a command failed.
#[derive(Debug, thiserror::Error)]
pub enum CommandError {
    /// The arguments do not fit together.
    #[error(transparent)]
    Usage(#[from] UsageError),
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
    /// The output would replace an unrelated file.
    #[error(
        "{0} exists, and is not an earlier output of this kind: name another file, or remove it"
    )]
    ForeignOutput(PathBuf),
    /// An earlier output file was edited since.
    #[error("{0} has changed since `dlc` wrote it: name another file, or remove it")]
    OutputEdited(PathBuf),
    /// The encoder of a table failed.
    #[error("cannot encode the table: {0}: report this as a bug")]
    EncodeTable(io::Error),
    /// The local path that `infer` got is not a usable dataset.
    #[error(transparent)]
    LocalDataset(#[from] LocalDatasetError),
    /// The argument of `--labels` is invalid.
    #[error(transparent)]
    Labels(#[from] LabelsError),
    /// The directory of `train` is not a usable dataset.
    #[error(transparent)]
    Examples(#[from] ExamplesError),
    /// A file of true boxes is unusable.
    #[error(transparent)]
    Annotations(#[from] AnnotationsError),
    /// A job cannot be evaluated.
    #[error(transparent)]
    Evaluation(#[from] EvaluationError),
    /// `upload_data` has no count, and this argument is not a directory.
    #[error("{0} is not a directory: name one, or give a COUNT of files that match this pattern")]
    NotADirectory(PathBuf),
    /// `rebuild` did not start.
    #[error(transparent)]
    Rebuild(#[from] RebuildError),
    /// The user declined to replace this model.
    #[error("the model {0} was not replaced: train under another name, or answer yes")]
    ModelKept(ModelName),
    /// The reader of standard output has exited, as `| head` does.
    #[error("standard output was closed")]
    OutputClosed,
    /// Standard output is not writable.
    #[error("cannot write to standard output: {0}")]
    Stdout(io::Error),
    /// The node has left, but holds the only replicas of this many file versions.
    #[error(
        "this node has left, but no other live node has replicas of {0} file versions: keep its \
         data directory, and rejoin the node if you need them. If it was the last member, it must \
         join before any new node, which would otherwise start a new cluster"
    )]
    SoleReplicas(u64),
    /// `fsck` found this many corrupt replicas, all of versions that have an intact one.
    #[error(
        "{} corrupt or missing. No file is lost: the cluster is repairing the damage from intact \
         replicas, and `under` shows its progress",
        if *.0 == 1 { "1 replica was".into() } else { format!("{} replicas were", .0) }
    )]
    ReplicasCorrupt(u64),
    /// `fsck` found no intact replica of this many file versions.
    #[error(
        "{} lost, because no live node has an intact replica: start any stopped node that has \
         one, or delete each lost file and put it again",
        if *.0 == 1 { "1 file version is".into() } else { format!("{} file versions are", .0) }
    )]
    VersionsLost(usize),
    /// The job of `wait` has failed.
    #[error("job {job} has failed: {reason}")]
    JobFailed {
        /// The job.
        job: JobId,
        /// What went wrong, and what to do.
        reason: String,
    },
    /// The job of `wait` has completed, but some of its rows are errors.
    #[error(
        "job {job} has completed, with errors in {} of its {} rows: `results {job} FILE` writes \
         them with their reasons",
        HumanCount(*.errors), HumanCount(*.rows)
    )]
    JobErrorRows {
        /// The job.
        job: JobId,
        /// The number of error rows.
        errors: u64,
        /// The number of all rows.
        rows: u64,
    },
    /// `infer --out` has written its table, but some of the rows are errors.
    #[error(
        "{} of the {} in {path} {}: see the `error` column",
        HumanCount(*.errors), counted(*.rows, "row"),
        if *.errors == 1 { "is an error" } else { "are errors" }
    )]
    TableErrorRows {
        /// The table's destination.
        path: String,
        /// The number of error rows.
        errors: u64,
        /// The number of all rows.
        rows: u64,
    },
    /// The user has interrupted `infer --out`, whose job remains in the cluster.
    #[error(
        "interrupted, but job {job} goes on: `wait {job}` shows its progress, `results {job} {}` \
         then writes its rows, and `cancel {job}` cancels it",
        shlex::try_quote(.out).unwrap_or(.out.into())
    )]
    JobLeftRunning {
        /// The job.
        job: JobId,
        /// The argument of `--out`.
        out: String,
    },
    /// The user has interrupted `infer --out`, whose job ends with its temporary node.
    #[error("interrupted: the job has ended with this command, and its rows are discarded")]
    JobDiscarded,
    /// The user has interrupted `infer --out DIR/`, whose job remains in the cluster.
    #[error(
        "interrupted: job {job} goes on writing to {out}. `wait {job}` shows its progress, and \
         `cancel {job}` cancels it"
    )]
    JobLeftWriting {
        /// The job.
        job: JobId,
        /// The argument of `--out`.
        out: String,
    },
    /// The user has interrupted `infer --out DIR/`, whose job ends with its temporary node.
    #[error("interrupted: {out} has the rows so far, and the same command continues")]
    JobSuspended {
        /// The argument of `--out`.
        out: String,
    },
    /// A job has written its parts, with error rows.
    #[error(
        "this run has written {} to {out}: see the column `error`. The same command tries those \
         inputs again", counted(*.errors, "error row")
    )]
    PartsErrorRows {
        /// The argument of `--out`.
        out: String,
        /// The number of error rows.
        errors: u64,
    },
    /// A job has written its parts, and has kept earlier results for inputs that it could not read.
    #[error(
        "{out} has {}, whose inputs could not be read. Each keeps its earlier result. To clear \
         them, make the inputs readable or remove them from the dataset, and run the same command \
         again", counted(*.stale, "stale row")
    )]
    StaleRows {
        /// The job's destination.
        out: String,
        /// The number of stale rows.
        stale: u64,
    },
    /// The job of a temporary node has stalled, and the disk is full.
    #[error("the rows cannot be stored, because the disk of TMPDIR is full: free some space")]
    RowsNotStored,
    /// The job of `wait` was cancelled.
    #[error(
        "job {job} was cancelled: {} has {} of {} rows",
        FileName::for_job_results(*.job), HumanCount(*.rows), HumanCount(*.inputs)
    )]
    JobCancelled {
        /// The job.
        job: JobId,
        /// The number of rows in its result file.
        rows: u64,
        /// The number of its inputs.
        inputs: u64,
    },
}

/// A wrong usage that the argument parser cannot detect.
#[derive(Debug, thiserror::Error)]
pub enum UsageError {
    /// The report would replace the table.
    #[error("{0} is given for both --out and --report: name two files")]
    SameOutput(String),
    /// `infer --out` names a directory or an S3 address.
    #[error(
        "--out cannot write to {0}: name a directory or s3://BUCKET/PREFIX/ with a final slash, or a \
         local file that ends in .parquet, .jsonl or .csv"
    )]
    InvalidDestination(String),
    /// This option was given for a table that the command itself must write.
    #[error("{0} needs --out DIR/ or s3://BUCKET/PREFIX/, because only the cluster writes those")]
    NeedsParts(&'static str),
}

/// Why `rebuild` did not start.
#[derive(Debug, thiserror::Error)]
pub enum RebuildError {
    /// The operator did not confirm the plan.
    #[error("nothing was changed")]
    NotConfirmed,
    /// A live member did not report its log.
    #[error("every live node must take part, but {node} does not answer: {cause}")]
    Unreachable {
        /// The member.
        node: NodeId,
        /// The underlying error.
        cause: Box<ClientError>,
    },
    /// The node knows no members except workers.
    #[error("no live member can become the coordinator: start a node without --worker")]
    NoMembers,
}

impl CommandError {
    /// Returns whether no node of the cluster may read the dataset, or write to the destination.
    pub fn is_outside_shares(&self) -> bool {
        matches!(
            self,
            Self::LocalDataset(LocalDatasetError::NotShared { .. })
                | Self::Client(ClientError::Refused(
                    Refusal::NotShared(_) | Refusal::NotWritable(_)
                ))
        )
    }

    /// Returns the exit status of `dlc`: 2 for a wrong usage or if no node answers, 3 for error
    /// rows and stale rows, 130 after an interruption, and 1 otherwise.
    pub fn exit_status(&self) -> u8 {
        match self {
            Self::Usage(_) => 2,
            Self::Client(ClientError::NoNode { .. } | ClientError::KeyRefused { .. }) => 2,
            Self::JobErrorRows { .. }
            | Self::PartsErrorRows { .. }
            | Self::StaleRows { .. }
            | Self::TableErrorRows { .. } => 3,
            Self::Client(ClientError::Interrupted)
            | Self::JobLeftRunning { .. }
            | Self::JobLeftWriting { .. }
            | Self::JobSuspended { .. }
            | Self::JobDiscarded => 130,
            _ => 1,
        }
    }

    /// Returns the error's category.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Client(error) => error.kind(),
            Self::Usage(_)
            | Self::Name(_)
            | Self::Table(_)
            | Self::ForeignOutput(_)
            | Self::OutputEdited(_)
            | Self::LocalDataset(_)
            | Self::Labels(_)
            | Self::Examples(_)
            | Self::Annotations(_)
            | Self::Evaluation(_)
            | Self::NotADirectory(_) => ErrorKind::InvalidInput,
            Self::Rebuild(_)
            | Self::ModelKept(_)
            | Self::SoleReplicas(_)
            | Self::JobFailed { .. }
            | Self::JobErrorRows { .. }
            | Self::PartsErrorRows { .. }
            | Self::StaleRows { .. }
            | Self::TableErrorRows { .. }
            | Self::JobLeftRunning { .. }
            | Self::JobLeftWriting { .. }
            | Self::JobSuspended { .. }
            | Self::JobDiscarded
            | Self::JobCancelled { .. } => ErrorKind::Conflict,
            Self::Write(_)
            | Self::EncodeTable(_)
            | Self::ReplicasCorrupt(_)
            | Self::VersionsLost(_)
            | Self::RowsNotStored
            | Self::OutputClosed
            | Self::Stdout(_) => ErrorKind::Internal,
        }
    }
}
