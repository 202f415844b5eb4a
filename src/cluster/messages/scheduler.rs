//! Inference jobs: the log commands that change them, and the messages between the leader and the
//! workers. Every node is a worker.

pub mod held;
pub mod leases;
pub mod listing;
pub mod splits;
pub mod task;
pub mod writer;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use crate::migrations::InputRefV1;
use crate::results::RowSample;
use dlc_types::calls::{CallReport, Usage};
use dlc_types::encoding::stored::{converted, since};
use dlc_types::failure::LoadFailure;
use dlc_types::input_result::InputFailure;
use dlc_types::job::{Decoding, JobSpec, OutputSpec};
use dlc_types::metrics::stages::StageTimes;
use dlc_types::model::ModelKey;
use dlc_types::model::precision::ArithmeticChoice;
use dlc_types::outcome::{Outcome, RowBytes};
use dlc_types::parts::{InspectionRequest, WriterStatus};
use dlc_types::source::listing::{Access, ListedPage};
use dlc_types::source::omissions::Tally;
use dlc_types::{
    BlobId, InputSet, JobId, LocatedBlob, ModelName, NodeId, Term, UploadedFile, WallTime,
};
use serde::{Deserialize, Serialize};

use self::held::{HoldOrder, PartOrder, PartReport};
use self::leases::{Input, InputRef, LeaseReport, LeaseUpdate};
use self::splits::{LoggedSplit, ReadOrder, ReadReply};
use crate::model::Model;
use crate::results::LoggedPart;
use crate::scheduler::listing::ListRequest;
use crate::scheduler::writer::{InspectionReply, LookupReply, LookupRequest, WriterEvent};

/// A logged row. Only small rows go into the log, and workers [hold](crate::scheduler::held) all
/// other rows.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum LoggedRow {
    /// The row itself, or its error.
    Small(Outcome),
    /// A row that equals an earlier row of its job, except for its last four bytes, such as the
    /// confidence after the same label.
    Compressed {
        /// The index of the row's prefix (all but its last four bytes) among the job's distinct
        /// prefixes, in order of first use.
        prefix: u32,
        /// The last bytes of the row.
        suffix: [u8; 4],
    },
}

/// The log's record of a finished task.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct FinishedTask {
    /// The job that the task belongs to.
    pub job: JobId,
    /// The node that ran the task. The standbys thus know the nodes of each job.
    pub node: NodeId,
    /// Nanoseconds from dispatch to result, by the leader's clock.
    pub elapsed: u64,
    /// The task's time per stage, including the wait since the node's previous task of this job.
    pub stages: StageTimes,
    /// The [warnings](TaskReport::warnings) about the task's rows.
    pub warnings: Tally,
    /// The rows by input index. A second row for the same input is ignored.
    pub rows: Vec<(u32, LoggedRow)>,
    /// New canaries, from the inputs that the task has read. Usually empty.
    pub canaries: Vec<Canary>,
    /// The rows that stay on the node.
    pub held: HeldByTask,
    /// The arithmetic that the node has chosen for the job, if that choice has changed.
    pub choice: Option<ArithmeticChoice>,
    /// What the node's calls to an endpoint have used since its last task in the log.
    pub usage: Option<Usage>,
}

/// The rows of one task that its node [holds](crate::scheduler::held) in memory and has not written
/// yet.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct HeldByTask {
    /// The inputs of the rows. An input that already has a row is ignored.
    pub inputs: InputSet,
    /// The inputs whose rows are errors.
    pub errors: InputSet,
    /// The size of the rows, in bytes.
    pub bytes: u64,
}

/// An input that a job has read. A task that retries failed inputs reads it again, to show whether
/// the source works.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Canary {
    /// The index of the input in its job.
    pub index: u32,
    /// Where the image is. It is stored here because the log may have forgotten the input's split.
    #[serde(deserialize_with = "converted::<2, InputRefV1, _, _>")]
    pub content: InputRef,
}

/// A change to the jobs or the published models. Every member applies it in log order.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum JobCommand {
    /// Registers a model for use by jobs, replacing any earlier model with the same name.
    Publish {
        /// The model. Its files must be in the catalog.
        model: Model,
        /// Whether to refuse instead of replacing a different model with the same name.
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
    /// Records a part with rows of a job. Only the coordinator proposes it to the Raft log.
    CommitPart(LoggedPart),
    /// Removes the rows that depend on a lost file of a job: a part or a page. The inputs of those
    /// rows count as unfinished again. Only the coordinator proposes this command to the Raft log.
    DropRows {
        /// The job that has lost the file.
        job: JobId,
        /// The lost file: a part, or a page with inputs whose rows are not sealed yet.
        file: BlobId,
    },
    /// Ends a job like a cancellation, because it cannot go on. Only the coordinator proposes it to
    /// the Raft log.
    Fail {
        /// The job that cannot go on.
        job: JobId,
        /// What went wrong, and what to do.
        reason: String,
    },
    /// Records the rows of finished tasks. Only the coordinator proposes it to the Raft log.
    TasksFinished(Vec<FinishedTask>),
    /// Pauses, resumes, cancels or reweights a job.
    Control {
        /// The job to change.
        job: JobId,
        /// What the user has asked for.
        control: JobControl,
    },
    /// Ends a job whose rows are all sealed. Only the coordinator proposes it to the Raft log.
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
    /// Records an event of a job's writer. Only the coordinator proposes it to the Raft log.
    Writer {
        /// The writer's job.
        job: JobId,
        /// The generation of the writer that the event concerns. An event of an earlier generation
        /// is ignored.
        generation: u32,
        /// What has happened.
        event: WriterEvent,
    },
    /// Discards rows that a worker has computed but will never write, so that their inputs count as
    /// unfinished again. Only the coordinator proposes it to the Raft log.
    DropHeldRows {
        /// The job that has lost the rows.
        job: JobId,
        /// The worker that will never write the rows. A row is removed only if the job still
        /// records it as held in this worker's memory.
        node: NodeId,
        /// The inputs of the rows.
        inputs: Vec<Range<u32>>,
    },
    /// Adds inputs to jobs. Only the coordinator proposes it to the Raft log.
    AddSplits(Vec<LoggedSplit>),
    /// Deletes the result file and the parts of an ended job, whose rows a client has saved.
    FreeRows {
        /// The job whose rows are no longer needed.
        job: JobId,
        /// Where the rows went, as text for whoever asks for them: usually the path of a file.
        moved_to: String,
        /// What remains of the rows.
        #[serde(deserialize_with = "since::<6, _, _>")]
        sample: Option<Box<RowSample>>,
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
    /// Stops assigning the job's tasks. Running tasks still finish.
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

/// Tells a node to compute the next inputs of its [lease](crate::scheduler::leases). The node
/// accepts a task only while it is idle, and only with its current token.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Assignment {
    /// The id of this assignment.
    pub id: AssignmentId,
    /// The worker's fencing token, echoed from [`WorkerStatus::token`].
    pub token: u64,
    /// The job that the task belongs to.
    pub job: JobId,
    /// The model to run.
    pub model: ModelKey,
    /// How the model's outputs become rows.
    pub output: OutputSpec,
    /// The SDFS file with the linear head for zero-shot labels ([`OutputSpec::parameters`]), or
    /// `None` if the job has no such labels.
    pub parameters: Option<LocatedBlob>,
    /// A change of the node's lease in this job, which the node applies first.
    pub lease: Option<LeaseUpdate>,
    /// The inputs to compute. Apart from unfinished inputs, they are at most as many as the job's
    /// batch size.
    pub inputs: InputSet,
    /// An input to read again as a test of the source, with the nodes that have a replica of it.
    pub canary: Option<(Canary, Vec<NodeId>)>,
    /// How many readable inputs the node should report in [`TaskReport::canaries`], for later tests
    /// of the source.
    pub canaries_wanted: u8,
    /// Tells the node to hold the task's rows. `None` if the job's rows are logged.
    pub hold: Option<HoldOrder>,
    /// The jobs that the node will probably serve next, in that order.
    pub upcoming: Vec<UpcomingJob>,
    /// Whether the node must decode in subprocesses until its next task, because one of its inputs
    /// may have killed a node.
    pub isolates_decoder: bool,
    /// Whether the job is paused or the node drains. The node then gives up the calls that it
    /// has not sent.
    pub is_closing: bool,
}

/// A job whose next inputs a node should decode ahead of their tasks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpcomingJob {
    /// The job. The node decodes ahead from its lease.
    pub job: JobId,
    /// The model that the inputs are for.
    pub model: ModelKey,
    /// How the job decodes its images.
    pub decoding: Decoding,
    /// How many inputs to keep decoded.
    pub depth: u32,
}

/// The result of an [`Assignment`]. An input that the report does not name stays leased to
/// (reserved for) the worker.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TaskReport {
    /// The id of the task's assignment.
    pub id: AssignmentId,
    /// The inputs for which the model has made a row.
    pub computed: InputSet,
    /// The rows of the computed inputs in input order, if the job logs its rows.
    pub rows: Vec<RowBytes>,
    /// The size in bytes of the rows that the node [holds](crate::scheduler::held) instead of
    /// reporting them.
    pub held_bytes: u64,
    /// The inputs that have failed, with their errors. Each is described in full, so that another
    /// node can retry it without reading its split.
    pub failures: Vec<(Arc<Input>, InputFailure)>,
    /// The inputs with more tiles or boxes than fit into one task, or that await an answer.
    pub unfinished: InputSet,
    /// How many tiles or boxes the unfinished inputs have left.
    pub regions_left: u32,
    /// Whether the task could read any input from the job's source, and its last read error.
    pub reads: ReadOutcomes,
    /// Some of the computed inputs, as candidates for canaries.
    pub canaries: Vec<Canary>,
    /// How long the task has waited for files from other nodes.
    pub waited: Duration,
    /// The time from the task's arrival to its end.
    pub duration: Duration,
    /// The time that the task has spent in each stage.
    pub stages: StageTimes,
    /// The rows that have caused a warning, by the text that says why and what to do.
    pub warnings: BTreeMap<String, WarnedRows>,
    /// The arithmetic that the node has chosen for the job.
    pub choice: ArithmeticChoice,
    /// The state of the job's calls, if its model is an endpoint.
    pub calls: CallReport,
}

/// What the reads of one task show about the health of the job's source. URLs do not count, because
/// each may be on a different server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadOutcomes {
    /// Whether the task has read any input, including its [`Canary`].
    pub has_read: bool,
    /// Whether the task has read its [`Canary`], which shows that the source works.
    pub has_read_canary: bool,
    /// Why the last failed read has failed.
    pub failure: Option<String>,
}

/// The rows of one task that have the same warning.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WarnedRows {
    /// The inputs of the rows.
    pub inputs: InputSet,
    /// The `file` of the first row.
    pub example: String,
}

/// The task that a worker runs. A new leader adopts it instead of assigning its inputs again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunningTask {
    /// The id of the task's assignment, which may be from an earlier term.
    pub id: AssignmentId,
    /// The job that the task belongs to.
    pub job: JobId,
    /// The inputs of the task.
    pub inputs: InputSet,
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
    pub models: BTreeMap<ModelKey, ModelPlacement>,
    /// The models that failed to load, or whose runners keep failing.
    pub failed_models: BTreeMap<ModelKey, LoadFailure>,
    /// The models of unfinished jobs that have failed to load, or have been loading for too long.
    /// The node takes tasks of other jobs meanwhile.
    pub overdue_models: BTreeSet<ModelKey>,
    /// The number of images that the node's CPU processes at once. A smaller task underutilizes it.
    pub parallelism: u16,
    /// Whether the node runs models and decoders without their sandbox.
    pub is_unconfined: bool,
    /// The node's shares.
    pub shares: Vec<String>,
    /// The node's access to the root of each job that reads its inputs in place. A job has no entry
    /// until that access is known.
    pub sources: BTreeMap<JobId, Access>,
    /// The directories and S3 addresses below which the node may write parts.
    pub writable: Vec<String>,
    /// Whether the node has `--worker`, as on a spot machine. It is the last choice for a writer.
    pub is_spot: bool,
    /// The status of each writer on the node.
    pub writers: BTreeMap<JobId, WriterStatus>,
    /// The jobs for which this process holds rows, or has held some. The leader takes a missing job
    /// as a sign that the process has restarted and lost its rows.
    pub held_jobs: BTreeSet<JobId>,
    /// Whether the node is about to stop or to leave. It wants no further task, and waits for
    /// [`SchedulerMessage::Drained`].
    pub is_draining: bool,
}

/// The device that runs a model, as a phrase such as "the CPU" that completes "MODEL runs on".
pub type DeviceName = Arc<str>;

/// Where a node runs a loaded model.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModelPlacement {
    /// The device that runs the model.
    pub device: DeviceName,
    /// For a model on GPUs, the number of images in one batch for each GPU. It takes the place of
    /// [`WorkerStatus::parallelism`].
    pub parallelism: Option<u16>,
}

impl ModelPlacement {
    /// Returns the placement of a model on a `device` that is no GPU.
    pub fn on(device: &str) -> ModelPlacement {
        ModelPlacement { device: device.into(), parallelism: None }
    }
}

/// A worker's report to the leader.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct WorkerReport {
    /// The worker's current state.
    pub status: WorkerStatus,
    /// The result of the task that has finished since the last report, if any.
    pub result: Option<TaskReport>,
    /// The leases that have changed. Twice a second, a report has all leases.
    pub leases: Vec<LeaseReport>,
}

/// A message between the leader and a worker.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum SchedulerMessage {
    /// To a worker: run this task. Retransmitted until the worker's status shows the task.
    Assign(Box<Assignment>),
    /// To the leader: a worker's status, its leases, and the result of its last task.
    WorkerReport(Box<WorkerReport>),
    /// To a worker: list the next page of inputs. Retransmitted until the page arrives.
    List(ListRequest),
    /// To the leader: a `List` request, and the page that it has produced.
    Listed(ListRequest, Box<ListedPage>),
    /// To a job's writer: look up inputs among the rows of earlier runs. Retransmitted until the
    /// reply arrives.
    Lookup(LookupRequest),
    /// To the leader: the reply to `Lookup`.
    LookupReply(LookupReply),
    /// To a worker: the inputs that it owns. Retransmitted, without the descriptions of the inputs,
    /// until a report has the update's version.
    Lease(LeaseUpdate),
    /// To a worker: read ranges of shards. Retransmitted until all replies have arrived.
    ReadShards(ReadOrder),
    /// To the leader: replies to `ReadShards`.
    ShardsRead(JobId, Vec<ReadReply>),
    /// To a worker: write held rows as a part. Retransmitted until a report has the result.
    WritePart(Box<PartOrder>),
    /// To the leader: the reply to `WritePart`.
    PartReport(Box<PartReport>),
    /// To a worker that is about to stop or to leave: its rows are stored, so it may go.
    Drained,
    /// To a worker: say what you see at a job's destination. Repeated until the job has a writer.
    Inspect(Box<InspectionRequest>),
    /// To the leader: the reply to `Inspect`.
    Inspected(InspectionReply),
}
