//! The types in the log commands and job summaries of release 0.1 that have changed since.
//!
//! That release had *ephemeral* jobs, whose client supplied the images and took the rows. Later
//! entries depend on them: each took a job id, and kept its model usable. So while an old log is
//! applied, a *placeholder* stands for each: a job over a directory that is never listed.
//! [`Change::Upgrade`](crate::log::Change::Upgrade) ends those that remain.

use serde::Deserialize;

use crate::job::{self, IdempotencyKey, OutputSpec};
use crate::listing::SharedFile;
use crate::model::{self, FileRef, ModelKey, ModelOrigin, OutputKind};
use crate::omissions::{Group, Tally};
use crate::outcome::Outcome;
use crate::parts::{PartsSpec, WriterEvent};
use crate::scheduler::{self, ControlInput, JobControl, LoggedPage, LoggedSegment};
use crate::sdfs::UploadedFile;
use crate::selection::has_shards;
use crate::stages::StageTimes;
use crate::types::{Blob, BlobId, Digest, JobId, ModelName, NodeId, ServerId, WallTime};

/// The dataset of a placeholder.
pub const PLACEHOLDER_ROOT: &str = "/dev/null/ephemeral";

/// Returns whether `spec` stands for an ephemeral job.
pub fn is_placeholder(spec: &job::JobSpec) -> bool {
    spec.dataset == PLACEHOLDER_ROOT
}

/// The old layout of [`job::JobSpec`].
#[derive(Deserialize)]
pub struct JobSpec {
    dataset: String,
    source: SourceSpec,
    column: Option<String>,
    uploaded: Option<FileRef>,
    model: ModelKey,
    output: OutputSpec,
    sink: SinkSpec,
    batch_size: Option<u32>,
    weight: u32,
    idempotency_key: Option<IdempotencyKey>,
}

#[derive(Deserialize)]
enum SourceSpec {
    Sdfs,
    Share,
    Client { _expected: u32 },
}

#[derive(Deserialize)]
enum SinkSpec {
    Sdfs,
    Client,
    Parts(Box<PartsSpec>),
}

impl From<JobSpec> for job::JobSpec {
    fn from(old: JobSpec) -> Self {
        let JobSpec {
            column, uploaded, model, output, batch_size, weight, idempotency_key, ..
        } = old;
        let has_columns = column.is_some() || !output.kept.is_empty();
        let (dataset, source) = match old.source {
            SourceSpec::Sdfs => (old.dataset, job::SourceSpec::Sdfs),
            // Release 0.1 has refused columns of a directory. Such a job must not take an id now.
            SourceSpec::Share if has_columns && !has_shards(&old.dataset) => {
                (old.dataset, job::SourceSpec::Sdfs)
            }
            SourceSpec::Share => (old.dataset, job::SourceSpec::Share),
            SourceSpec::Client { .. } => (PLACEHOLDER_ROOT.into(), job::SourceSpec::Share),
        };
        let sink = match old.sink {
            SinkSpec::Sdfs | SinkSpec::Client => job::SinkSpec::Sdfs,
            SinkSpec::Parts(parts) => job::SinkSpec::Parts(parts),
        };
        Self {
            dataset,
            source,
            column,
            uploaded,
            model,
            output,
            sink,
            batch_size,
            weight,
            idempotency_key,
            limit: None,
        }
    }
}

/// The old layout of [`model::Model`].
#[derive(Deserialize)]
pub struct Model {
    name: ModelName,
    manifest: FileRef,
    weights: FileRef,
    digest: Digest,
    _embedding_digest: Digest,
    origin: ModelOrigin,
    task: OutputKind,
    labels: u32,
}

impl From<Model> for model::Model {
    fn from(Model { name, manifest, weights, digest, origin, task, labels, .. }: Model) -> Self {
        Self { name, manifest, weights, digest, origin, task, labels }
    }
}

/// The only kind of warning that release 0.1 had.
#[derive(Deserialize)]
pub struct TwelveBitImages {
    count: u64,
    example: Option<String>,
}

impl From<TwelveBitImages> for Tally {
    fn from(TwelveBitImages { count, example }: TwelveBitImages) -> Tally {
        let cause = "a 16-bit image uses at most 12 bits, so the model sees it as nearly black: \
                     scale its values to the full range";
        let mut tally = Tally::default();
        if count > 0 {
            tally.add_group(Group {
                cause: cause.into(),
                count,
                example: example.unwrap_or_default(),
            });
        }
        tally
    }
}

#[derive(Deserialize)]
pub(crate) enum InputRef {
    Stored(Blob),
    Staged(NeverStored),
    Shared(SharedFile),
}

/// The content of a variant that only messages had.
#[derive(Deserialize)]
pub(crate) enum NeverStored {}

impl From<InputRef> for scheduler::InputRef {
    fn from(old: InputRef) -> Self {
        match old {
            InputRef::Stored(blob) => Self::Stored(blob),
            InputRef::Staged(never) => match never {},
            InputRef::Shared(file) => Self::Shared(file),
        }
    }
}

#[derive(Deserialize)]
enum LoggedRow {
    Small(Outcome),
    Compressed { prefix: u32, suffix: [u8; 4] },
    Delivered { _is_error: bool },
    Buffered,
}

impl From<LoggedRow> for scheduler::LoggedRow {
    fn from(old: LoggedRow) -> Self {
        match old {
            LoggedRow::Small(outcome) => Self::Small(outcome),
            LoggedRow::Compressed { prefix, suffix } => Self::Compressed { prefix, suffix },
            LoggedRow::Delivered { .. } | LoggedRow::Buffered => Self::Buffered,
        }
    }
}

#[derive(Deserialize)]
pub(crate) struct FinishedTask {
    job: JobId,
    node: NodeId,
    elapsed: u64,
    stages: StageTimes,
    twelve_bit_images: TwelveBitImages,
    rows: Vec<(u32, LoggedRow)>,
    controls: Vec<ControlInput>,
}

impl From<FinishedTask> for scheduler::FinishedTask {
    fn from(old: FinishedTask) -> Self {
        let FinishedTask { job, node, elapsed, stages, twelve_bit_images, rows, controls } = old;
        let rows = rows.into_iter().map(|(input, row)| (input, row.into())).collect();
        Self { job, node, elapsed, stages, warnings: twelve_bit_images.into(), rows, controls }
    }
}

#[derive(Deserialize)]
pub(crate) enum JobCommand {
    Publish { model: Model, is_new: bool },
    RemoveModel(ModelName),
    Submit { spec: Box<JobSpec>, at: WallTime },
    AddPage(Box<LoggedPage>),
    Seal(LoggedSegment),
    DropRows { job: JobId, file: BlobId },
    Fail { job: JobId, reason: String },
    TasksFinished(Vec<FinishedTask>),
    Control { job: JobId, control: JobControl },
    Completed { job: JobId, at: WallTime, summary: Option<UploadedFile> },
    AddInputs { _job: JobId, _holder: ServerId, _total: u32 },
    Release(JobId),
    CancelAll,
    Writer { job: JobId, generation: u32, event: WriterEvent },
}

impl From<JobCommand> for scheduler::JobCommand {
    fn from(old: JobCommand) -> Self {
        use JobCommand::*;
        match old {
            Publish { model, is_new } => Self::Publish { model: model.into(), is_new },
            RemoveModel(name) => Self::RemoveModel(name),
            Submit { spec, at } => Self::Submit { spec: Box::new((*spec).into()), at },
            AddPage(page) => Self::AddPage(page),
            Seal(segment) => Self::Seal(segment),
            DropRows { job, file } => Self::DropRows { job, file },
            Fail { job, reason } => Self::Fail { job, reason },
            TasksFinished(tasks) => {
                Self::TasksFinished(tasks.into_iter().map(Into::into).collect())
            }
            Control { job, control } => Self::Control { job, control },
            Completed { job, at, summary } => Self::Completed { job, at, summary },
            // A placeholder has no inputs, so this becomes a command without an effect.
            AddInputs { .. } => Self::TasksFinished(Vec::new()),
            Release(job) => Self::Control { job, control: JobControl::Cancel },
            CancelAll => Self::CancelAll,
            Writer { job, generation, event } => Self::Writer { job, generation, event },
        }
    }
}
