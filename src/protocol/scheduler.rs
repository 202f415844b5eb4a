//! Inference jobs: the log commands that change them, and the messages between the leader and the
//! workers. Every node is a worker.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::downloads::{DownloadOrder, DownloadReport};
use crate::held::{HoldOrder, PartOrder, PartReport};
use crate::job::{Decoding, JobSpec, OutputSpec};
use crate::listing::{Access, Cursor, CursorId, Findings, ListRequest, ListedPage, SharedFile};
use crate::model::{Model, ModelKey};
use crate::omissions::Tally;
use crate::outcome::{Outcome, RESULT_BYTES_MAX};
use crate::parts::{LookupReply, LookupRequest, WriterEvent, WriterStatus};
use crate::results::LoggedPart;
use crate::sdfs::{LocatedBlob, UploadedFile};
use crate::stages::StageTimes;
use crate::stored::since_v3;
use crate::types::{Blob, BlobId, JobId, Member, ModelName, NodeId, Term, WallTime};

/// What the log records of a row.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum LoggedRow {
    /// The row itself, or its error, if the job [logs its rows](JobSpec::logs_rows). Any other job
    /// logs only the failures that may leave an earlier result in its table.
    Small(Outcome),
    /// Such a row that begins like an earlier one of its job.
    Compressed {
        /// Counts the distinct beginnings of the job's rows, in the order of their first rows.
        prefix: u32,
        /// Its last bytes.
        suffix: [u8; 4],
    },
    /// Only [release 0.2](crate::v2) has logged this. The row counts only for the job's latency and
    /// rate.
    Buffered,
    /// The node of the task [holds](crate::held) the row.
    Held,
    /// The node of the task holds an error row.
    HeldError,
}

impl LoggedRow {
    /// Returns whether this records an error row.
    pub fn is_error(&self) -> bool {
        match self {
            LoggedRow::Small(outcome) => outcome.is_error(),
            LoggedRow::HeldError => true,
            LoggedRow::Compressed { .. } | LoggedRow::Buffered | LoggedRow::Held => false,
        }
    }
}

/// The log's record of a finished task.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct FinishedTask {
    /// The job that the task belongs to.
    pub job: JobId,
    /// The node that ran it. The standbys thus know the nodes of each job.
    pub node: NodeId,
    /// Nanoseconds from dispatch to result, by the leader's clock.
    pub elapsed: u64,
    /// Where that time has gone, and the time since the node's previous task of this job.
    pub stages: StageTimes,
    /// The [warnings](TaskResult::warnings) about its rows.
    pub warnings: Tally,
    /// The rows by input index. A row for an input that already has one is ignored.
    pub rows: Vec<(u32, LoggedRow)>,
    /// Some inputs that it has read, to become the job's newest controls. Usually there are none.
    pub controls: Vec<ControlInput>,
    /// The size of the rows that the node holds from this task, in bytes.
    #[serde(deserialize_with = "since_v3")]
    pub held_bytes: u64,
}

/// An input that a job has read. A task that retries failed inputs reads it again, to show whether
/// the source works.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ControlInput {
    /// Its index in the job.
    pub index: u32,
    /// Its content. The page that has it may be closed.
    pub content: InputRef,
}

/// The log's record of a page. It is ignored unless it is the next one of its job, and begins at a
/// current cursor.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoggedPage {
    /// The job that gains the inputs.
    pub job: JobId,
    /// The number of the job's earlier pages, including those without inputs.
    pub number: u64,
    /// The root or the shard that it is from.
    pub id: CursorId,
    /// Where it begins.
    pub cursor: Cursor,
    /// The indexes of its inputs.
    pub inputs: Range<u32>,
    /// The encoded [`ListedPage::files`], unless there are none.
    pub file: Option<UploadedFile>,
    /// See [`ListedPage::findings`].
    pub findings: Findings,
}

/// A change to the jobs or the published models. Every member applies it in log order.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum JobCommand {
    /// Publishes a model, replacing any earlier one with the same name.
    Publish {
        /// The model. Its files must be in the catalog.
        model: Model,
        /// Refuse instead of replacing a different model with the same name.
        is_new: bool,
    },
    /// Removes the model with this name.
    RemoveModel(ModelName),
    /// Starts a job.
    Submit {
        /// The source, model, postprocessor and sink.
        spec: Box<JobSpec>,
        /// The submission time. The leader overwrites the client's value with its own clock.
        at: WallTime,
    },
    /// Stores the next page of a job's inputs. Only the coordinator proposes it.
    AddPage(Box<LoggedPage>),
    /// Stores a part of a job's rows. Only the coordinator proposes it.
    CommitPart(LoggedPart),
    /// Removes the rows that are lost with a file of a job, so that their inputs have none. Only the
    /// coordinator proposes it.
    DropRows {
        /// The job that has lost the file.
        job: JobId,
        /// A part, or a page whose rows are not sealed.
        file: BlobId,
    },
    /// Ends a job like a cancellation, because it cannot go on. Only the coordinator proposes it.
    Fail {
        /// The job that cannot go on.
        job: JobId,
        /// What went wrong, and what to do.
        reason: String,
    },
    /// Records the rows of finished tasks. Only the coordinator proposes it.
    TasksFinished(Vec<FinishedTask>),
    /// Pauses, resumes, cancels or reweights a job.
    Control {
        /// The job to change.
        job: JobId,
        /// What the user has asked for.
        control: JobControl,
    },
    /// Ends a job whose rows are all sealed. Only the coordinator proposes it.
    Completed {
        /// The job that moves to the history.
        job: JobId,
        /// The end time, by the leader's clock.
        at: WallTime,
        /// The job's file `JOB.csv`. A coordinator always supplies it.
        summary: Option<UploadedFile>,
    },
    /// Cancels all unfinished jobs.
    CancelAll,
    /// Records a step in writing the parts of a job. Only the coordinator proposes it.
    Writer {
        /// The job whose parts are written.
        job: JobId,
        /// The event is ignored unless this is the generation of the job's writer.
        generation: u32,
        /// What has happened.
        event: WriterEvent,
    },
    /// Removes rows that a worker will never write, so that their inputs have none. Only the
    /// coordinator proposes it.
    DropHeldRows {
        /// The job that has lost the rows.
        job: JobId,
        /// The worker. Rows that it no longer holds are not affected.
        node: NodeId,
        /// The inputs of the rows.
        inputs: Vec<Range<u32>>,
    },
}

impl From<JobSpec> for JobCommand {
    fn from(spec: JobSpec) -> JobCommand {
        JobCommand::Submit { spec: spec.into(), at: WallTime(0) }
    }
}

/// A user's action on a job that has not ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobControl {
    /// Stops assigning its tasks. Running tasks still finish.
    Pause,
    /// Undoes `Pause`.
    Resume,
    /// Ends the job. Its result file gets the rows that exist so far.
    Cancel,
    /// Sets the job's fair-share weight.
    Weight(u32),
}

/// Identifies one assignment of a task to a node. Unique within a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct AssignmentId {
    /// The term of the assigning leader. A worker refuses the task if it knows a later term.
    pub term: Term,
    /// Distinguishes the assignments within that term.
    pub counter: u64,
}

/// The content of an input.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum InputRef {
    /// A version of an SDFS file.
    Stored(Blob),
    /// A file below a share.
    Shared(SharedFile),
}

/// One input of a task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AssignedInput {
    /// The index of the input in its job.
    pub index: u32,
    /// The input's content.
    pub content: InputRef,
    /// The live members that hold it, as indices into [`Assignment::holders`]. The worker prefers
    /// its own copy.
    pub holder_indexes: Vec<u16>,
}

/// Inputs that the worker will probably get as its next task, so that it can prefetch them. Another
/// node may get them instead.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrefetchHint {
    /// The model that the inputs are for.
    pub model: ModelKey,
    /// How their job decodes them.
    pub decoding: Decoding,
    /// The inputs to prefetch.
    pub inputs: Vec<AssignedInput>,
}

/// A worker's result for one assignment.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TaskResult {
    /// Echoed from the assignment.
    pub id: AssignmentId,
    /// The outcomes, each with the index of its input in the job. An input without one is returned
    /// for another attempt, because its runner has died, or the task took too long or too many bytes.
    pub rows: Vec<(u32, Outcome)>,
    /// If the worker [holds](crate::held) the rows, their size in bytes. `rows` then has no values.
    pub held_bytes: u64,
    /// The inputs with more tiles or boxes than fit into one task. The worker continues where it has
    /// stopped if they are in its next task of this job.
    pub suspended: Vec<u32>,
    /// How many of their tiles or boxes are left.
    pub regions_left: u32,
    /// How long the task waited for files from other nodes.
    pub waited: Duration,
    /// The time from its arrival to its end.
    pub duration: Duration,
    /// Where that has gone.
    pub stages: StageTimes,
    /// Why the row of an input may mislead, and what to do about it, by input index.
    pub warnings: BTreeMap<u32, String>,
}

impl TaskResult {
    /// Creates the result of a task without warnings or times.
    pub fn new(id: AssignmentId, rows: Vec<(u32, Outcome)>, waited: Duration) -> TaskResult {
        TaskResult {
            id,
            rows,
            held_bytes: 0,
            suspended: Vec::new(),
            regions_left: 0,
            waited,
            duration: Duration::ZERO,
            stages: StageTimes::default(),
            warnings: BTreeMap::new(),
        }
    }

    /// Drops the outcomes beyond [`RESULT_BYTES_MAX`], so that the report fits into a frame. Their
    /// inputs return to the coordinator, which makes the job's next tasks smaller.
    pub fn limit(&mut self) {
        let mut bytes = 0;
        self.rows.retain_mut(|(_, outcome)| {
            outcome.limit();
            bytes += outcome.bytes();
            bytes <= RESULT_BYTES_MAX
        });
    }
}

/// A task for one worker, which accepts it only while idle and only with its current token.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Assignment {
    /// The id of this assignment.
    pub id: AssignmentId,
    /// Echoed from [`WorkerStatus::token`].
    pub token: u64,
    /// The job that the task belongs to.
    pub job: JobId,
    /// The model to run.
    pub model: ModelKey,
    /// How its outputs become rows.
    pub output: OutputSpec,
    /// Where to read [`OutputSpec::parameters`].
    pub parameters: Option<LocatedBlob>,
    /// The inputs; at most as many as the job's batch size, and a [`ControlInput`].
    pub inputs: Vec<AssignedInput>,
    /// Set unless the job [logs its rows](JobSpec::logs_rows).
    pub hold: Option<Box<HoldOrder>>,
    /// The prefetch hints that the worker has not received yet.
    pub hints: Vec<PrefetchHint>,
    /// The members that hold the inputs of the task and of the hints.
    pub holders: Vec<Member>,
    /// Whether the worker must decode in subprocesses until its next task, because some input may
    /// have killed a node.
    pub isolates_decoder: bool,
    /// The other jobs whose [suspended](TaskResult::suspended) inputs the worker must keep.
    pub suspended_jobs: Vec<JobId>,
}

/// The task that a worker runs. A new leader adopts it instead of assigning its inputs again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunningTask {
    /// Echoed from the assignment, which may be from an earlier term.
    pub id: AssignmentId,
    /// The job that the task belongs to.
    pub job: JobId,
    /// The indices of its inputs in the job.
    pub inputs: Vec<u32>,
}

/// The state of a worker, sent to the leader on every change and every 500 ms.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerStatus {
    /// The highest leader term that the worker has seen.
    pub term: Term,
    /// The fencing token that the next assignment must carry. It increases with each result, so a
    /// delayed or duplicated assignment is refused.
    pub token: u64,
    /// The task that the worker runs, if any.
    pub running: Option<RunningTask>,
    /// The loaded models, and what they run on.
    pub models: BTreeMap<ModelKey, DeviceName>,
    /// The models that failed to load.
    pub failed_models: BTreeMap<ModelKey, LoadFailure>,
    /// The number of images that the node processes concurrently. A smaller task underutilizes it.
    pub parallelism: u16,
    /// Whether it runs models and decoders without their sandbox.
    pub is_unconfined: bool,
    /// The directories that the node shares.
    pub shares: Vec<String>,
    /// The node's access to the directory of each job that reads in place, once it is known.
    pub sources: BTreeMap<JobId, Access>,
    /// The directories and S3 addresses below which the node may write parts.
    pub writable: Vec<String>,
    /// The state of its writers.
    pub writers: BTreeMap<JobId, WriterStatus>,
    /// The jobs of which this process holds rows, or has held some.
    pub held_jobs: BTreeSet<JobId>,
    /// Whether the node is about to stop or to leave. It wants no further task, and waits for
    /// [`SchedulerMessage::Drained`].
    pub is_draining: bool,
}

/// Describes what a model runs on, after the words "runs on".
pub type DeviceName = Arc<str>;

/// Why a node failed to load a model.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LoadFailure {
    /// Its files could not be read, or its runner was killed. A retry may succeed.
    Unavailable(String),
    /// The model was rejected, and a retry will probably fail too.
    Refused(String),
}

impl LoadFailure {
    /// Returns the error message.
    pub fn reason(&self) -> &str {
        match self {
            LoadFailure::Unavailable(reason) | LoadFailure::Refused(reason) => reason,
        }
    }
}

/// A worker's report to the leader.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct WorkerReport {
    /// The worker's current state.
    pub status: WorkerStatus,
    /// The result of the task that has finished since the last report, if any.
    pub result: Option<TaskResult>,
}

/// A message between the leader and a worker.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum SchedulerMessage {
    /// To a worker. Retransmitted until the worker's status shows the task.
    Assign(Assignment),
    /// To the leader.
    WorkerReport(WorkerReport),
    /// To a worker. Retransmitted until the page arrives.
    List(ListRequest),
    /// To the leader: the reply to this request.
    Listed(ListRequest, Box<ListedPage>),
    /// To the writer of a job. Retransmitted until the reply arrives.
    Lookup(LookupRequest),
    /// To the leader.
    LookupReply(LookupReply),
    /// To a worker. Retransmitted until the report arrives.
    Download(DownloadOrder),
    /// To the leader.
    Downloads(DownloadReport),
    /// To a worker. Retransmitted until a report has the result.
    WritePart(Box<PartOrder>),
    /// To the leader.
    PartReport(Box<PartReport>),
    /// To a draining worker: its rows are stored, so it may go.
    Drained,
}
