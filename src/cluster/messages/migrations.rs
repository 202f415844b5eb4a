//! The log entries and the results of earlier releases. [`dlc_types::migrations`] explains the
//! names.
//!
//! Up to release 0.2, the coordinator has buffered large rows, and has stored all rows in SDFS
//! files called *segments*. An entry that commits a segment has the layout and the effect of one
//! that commits a part.

use std::ops::Range;

use dlc_types::calls::Usage;
use dlc_types::encoding::stored::{FormatError, Stored, converted, since};
use dlc_types::job::JobSpec;
use dlc_types::metrics::stages::StageTimes;
use dlc_types::migrations::{JobSpecV1, OutcomeV4, WarningsV1};
use dlc_types::model::precision::ArithmeticChoice;
use dlc_types::model::{FileRef, ModelOrigin, OutputKind};
use dlc_types::outcome::Outcome;
use dlc_types::row::Row;
use dlc_types::source::listing::{Cursor, CursorId, Findings};
use dlc_types::source::omissions::Tally;
use dlc_types::{
    Blob, BlobId, Digest, FileName, JobId, ModelName, NodeId, ServerId, UploadedFile, WallTime,
};
use serde::{Deserialize, Serialize};

use crate::datasets::DatasetCommand;
use crate::log::Change;
use crate::model::Model;
use crate::model::publication::PublicationCommand;
use crate::results::{LoggedPart, RowSpan};
use crate::scheduler::leases::InputRef;
use crate::scheduler::listing::SharedFile;
use crate::scheduler::splits::{LoggedSplit, SplitContent};
use crate::scheduler::writer::WriterEvent;
use crate::scheduler::{Canary, FinishedTask, HeldByTask, JobCommand, JobControl, LoggedRow};
use crate::sdfs::CatalogCommand;

/// A change that only earlier releases have logged, and on which their later entries depend.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum MigratedChange {
    /// The client of a job of release 0.1 has taken its rows, or is gone.
    Release(JobId),
    /// Release 0.2 has dropped the ephemeral jobs, the built-in `siglip`, and the probes on it.
    DropSiglip,
}

#[derive(Deserialize)]
pub(crate) enum ChangeV5 {
    Catalog(CatalogCommand),
    Job(#[serde(deserialize_with = "converted::<2, JobCommandV1, _, _>")] JobCommandV5),
    Dataset(DatasetCommand),
    Publication(PublicationCommand),
    Upgrade,
}

impl From<ChangeV5> for Change {
    fn from(old: ChangeV5) -> Change {
        match old {
            ChangeV5::Catalog(command) => Change::Catalog(command),
            ChangeV5::Job(command) => command.into(),
            ChangeV5::Dataset(command) => Change::Dataset(command),
            ChangeV5::Publication(command) => Change::Publication(command),
            ChangeV5::Upgrade => Change::Migrated(MigratedChange::DropSiglip),
        }
    }
}

#[derive(Deserialize)]
pub(crate) enum JobCommandV5 {
    Publish {
        model: Model,
        is_new: bool,
    },
    RemoveModel(ModelName),
    Submit {
        spec: Box<JobSpec>,
        at: WallTime,
    },
    AddPage(Box<LoggedPageV2>),
    CommitPart(LoggedPart),
    DropRows {
        job: JobId,
        file: BlobId,
    },
    Fail {
        job: JobId,
        reason: String,
    },
    TasksFinished(Vec<FinishedTaskV5>),
    Control {
        job: JobId,
        control: JobControl,
    },
    Completed {
        job: JobId,
        at: WallTime,
        summary: Option<UploadedFile>,
    },
    CancelAll,
    Writer {
        job: JobId,
        generation: u32,
        event: WriterEvent,
    },
    DropHeldRows {
        job: JobId,
        node: NodeId,
        inputs: Vec<Range<u32>>,
    },
    AddSplits(Vec<LoggedSplit>),
    FreeRows {
        job: JobId,
        moved_to: String,
    },
    #[serde(skip)]
    Release(JobId),
}

impl From<JobCommandV5> for Change {
    fn from(old: JobCommandV5) -> Change {
        use JobCommandV5::*;
        Change::Job(match old {
            Publish { model, is_new } => JobCommand::Publish { model, is_new },
            RemoveModel(name) => JobCommand::RemoveModel(name),
            Submit { spec, at } => JobCommand::Submit { spec, at },
            AddPage(page) => JobCommand::AddSplits(vec![(*page).into()]),
            CommitPart(part) => JobCommand::CommitPart(part),
            DropRows { job, file } => JobCommand::DropRows { job, file },
            Fail { job, reason } => JobCommand::Fail { job, reason },
            TasksFinished(tasks) => {
                JobCommand::TasksFinished(tasks.into_iter().map(Into::into).collect())
            }
            Control { job, control } => JobCommand::Control { job, control },
            Completed { job, at, summary } => JobCommand::Completed { job, at, summary },
            CancelAll => JobCommand::CancelAll,
            Writer { job, generation, event } => JobCommand::Writer { job, generation, event },
            DropHeldRows { job, node, inputs } => JobCommand::DropHeldRows { job, node, inputs },
            AddSplits(splits) => JobCommand::AddSplits(splits),
            FreeRows { job, moved_to } => JobCommand::FreeRows { job, moved_to, sample: None },
            Release(job) => return Change::Migrated(MigratedChange::Release(job)),
        })
    }
}

#[derive(Deserialize)]
enum JobCommandV1 {
    Publish { model: ModelV1, is_new: bool },
    RemoveModel(ModelName),
    Submit { spec: Box<JobSpecV1>, at: WallTime },
    AddPage(Box<LoggedPageV2>),
    Seal(LoggedPart),
    DropRows { job: JobId, file: BlobId },
    Fail { job: JobId, reason: String },
    TasksFinished(Vec<FinishedTaskV5>),
    Control { job: JobId, control: JobControl },
    Completed { job: JobId, at: WallTime, summary: Option<UploadedFile> },
    AddInputs { _job: JobId, _holder: ServerId, _total: u32 },
    Release(JobId),
    CancelAll,
    Writer { job: JobId, generation: u32, event: WriterEvent },
}

impl From<JobCommandV1> for JobCommandV5 {
    fn from(old: JobCommandV1) -> JobCommandV5 {
        use JobCommandV1::*;
        match old {
            Publish { model, is_new } => Self::Publish { model: model.into(), is_new },
            RemoveModel(name) => Self::RemoveModel(name),
            Submit { spec, at } => Self::Submit { spec: Box::new((*spec).into()), at },
            AddPage(page) => Self::AddPage(page),
            Seal(segment) => Self::CommitPart(segment),
            DropRows { job, file } => Self::DropRows { job, file },
            Fail { job, reason } => Self::Fail { job, reason },
            TasksFinished(tasks) => Self::TasksFinished(tasks),
            Control { job, control } => Self::Control { job, control },
            Completed { job, at, summary } => Self::Completed { job, at, summary },
            // An ephemeral job now has no inputs, so this becomes a command without an effect.
            AddInputs { .. } => Self::AddSplits(Vec::new()),
            Release(job) => Self::Release(job),
            CancelAll => Self::CancelAll,
            Writer { job, generation, event } => Self::Writer { job, generation, event },
        }
    }
}

/// A [`Model`] with a second digest.
#[derive(Deserialize)]
pub struct ModelV1 {
    name: ModelName,
    manifest: FileRef,
    weights: FileRef,
    digest: Digest,
    _embedding_digest: Digest,
    origin: ModelOrigin,
    task: OutputKind,
    labels: u32,
}

impl From<ModelV1> for Model {
    fn from(
        ModelV1 { name, manifest, weights, digest, origin, task, labels, .. }: ModelV1,
    ) -> Model {
        Model { name, manifest, weights, digest, origin, task, labels, further_weights: Vec::new() }
    }
}

#[derive(Deserialize)]
pub(crate) struct LoggedPageV2 {
    job: JobId,
    number: u64,
    id: CursorId,
    cursor: Cursor,
    inputs: Range<u32>,
    file: Option<UploadedFile>,
    findings: Findings,
}

impl From<LoggedPageV2> for LoggedSplit {
    fn from(old: LoggedPageV2) -> LoggedSplit {
        let LoggedPageV2 { job, number, id, cursor, inputs, file, findings } = old;
        let content = SplitContent::Page { number, file };
        LoggedSplit { job, id, cursor, count: inputs.len() as u32, content, findings, lister: None }
    }
}

#[derive(Deserialize)]
pub(crate) struct FinishedTaskV5 {
    job: JobId,
    node: NodeId,
    elapsed: u64,
    stages: StageTimes,
    #[serde(deserialize_with = "converted::<2, WarningsV1, _, _>")]
    warnings: Tally,
    rows: Vec<NumberedRowV5>,
    canaries: Vec<Canary>,
    #[serde(deserialize_with = "since::<3, _, _>")]
    held: HeldByTask,
    #[serde(deserialize_with = "since::<4, _, _>")]
    choice: Option<ArithmeticChoice>,
    #[serde(deserialize_with = "since::<5, _, _>")]
    usage: Option<Usage>,
}

impl From<FinishedTaskV5> for FinishedTask {
    fn from(old: FinishedTaskV5) -> FinishedTask {
        let FinishedTaskV5 {
            job,
            node,
            elapsed,
            stages,
            warnings,
            rows,
            canaries,
            held,
            choice,
            usage,
        } = old;
        let rows = rows.into_iter().filter_map(|NumberedRowV5(input, row)| match row {
            LoggedRowV5::Small(outcome) => Some((input, LoggedRow::Small(outcome))),
            LoggedRowV5::Compressed { prefix, suffix } => {
                Some((input, LoggedRow::Compressed { prefix, suffix }))
            }
            // Such a row has counted only once a segment had it.
            LoggedRowV5::Buffered => None,
        });
        let rows = rows.collect();
        FinishedTask { job, node, elapsed, stages, warnings, rows, canaries, held, choice, usage }
    }
}

#[derive(Deserialize)]
struct NumberedRowV5(
    u32,
    #[serde(deserialize_with = "converted::<2, LoggedRowV1, _, _>")] LoggedRowV5,
);

#[derive(Deserialize)]
enum LoggedRowV5 {
    Small(#[serde(deserialize_with = "converted::<5, OutcomeV4, _, _>")] Outcome),
    Compressed { prefix: u32, suffix: [u8; 4] },
    Buffered,
}

#[derive(Deserialize)]
enum LoggedRowV1 {
    Small(OutcomeV4),
    Compressed { prefix: u32, suffix: [u8; 4] },
    Delivered { _is_error: bool },
    Buffered,
}

impl From<LoggedRowV1> for LoggedRowV5 {
    fn from(old: LoggedRowV1) -> LoggedRowV5 {
        match old {
            LoggedRowV1::Small(outcome) => Self::Small(outcome.into()),
            LoggedRowV1::Compressed { prefix, suffix } => Self::Compressed { prefix, suffix },
            LoggedRowV1::Delivered { .. } | LoggedRowV1::Buffered => Self::Buffered,
        }
    }
}

#[derive(Deserialize)]
pub(crate) enum InputRefV1 {
    Stored(Blob),
    Staged(NeverStored),
    Shared(SharedFile),
}

/// The content of a variant that only messages had.
#[derive(Deserialize)]
pub(crate) enum NeverStored {}

impl From<InputRefV1> for InputRef {
    fn from(old: InputRefV1) -> InputRef {
        match old {
            InputRefV1::Stored(blob) => InputRef::Stored(blob),
            InputRefV1::Staged(never) => match never {},
            InputRefV1::Shared(file) => InputRef::Shared(file),
        }
    }
}

/// Parses the `name` of a segment. Its rows lie within a page of 10,000 inputs.
pub(crate) fn span_of_segment(name: &FileName) -> Option<RowSpan> {
    let fields = name.as_str().split('-').skip(1);
    let numbers: Vec<u32> = fields.map(|field| field.parse().ok()).collect::<Option<_>>()?;
    let [page, first, rows]: [u32; 3] = numbers.try_into().ok()?;
    Some(RowSpan { first, last: page.saturating_add(9_999), rows })
}

/// Returns the rows in `file`, or `None` if it is no segment.
pub fn decode_segment(file: &[u8]) -> Option<Result<Vec<Row>, FormatError>> {
    file.starts_with(&Vec::<Row>::FORMAT.tag).then(|| Vec::from_stored(file))
}
