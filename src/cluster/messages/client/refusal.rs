//! The reasons for which a node refuses a request, and their messages for users.

use dlc_types::failure::LoadFailure;
use dlc_types::source::address::is_in_bucket;
use dlc_types::source::patterns::PatternError;
use dlc_types::text::list;
use dlc_types::{FileName, JobId, ModelName, NodeId, Version};
use serde::{Deserialize, Serialize};

use crate::datasets::DatasetRefusal;
use crate::membership::{JoinRefusal, JoinStatus};

/// Why a request was not executed. Nothing has changed, unless the variant says otherwise.
///
/// Snapshots of the replicated state contain refusals, so that a retried request gets the same
/// reply. They store the variant's name, so variants may be added, removed and reordered.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// The node is not a member.
    #[error("this node has not joined a cluster: type `join`, or ask another node with --node")]
    NotJoined,
    /// The node is still joining. Carries what it is waiting for.
    #[error("this node has not joined a cluster yet: {0}")]
    Joining(Box<JoinStatus>),
    /// The join was refused, for this reason.
    #[error("cannot join: {0}")]
    JoinRefused(Box<JoinRefusal>),
    /// The join has not completed in time. Carries what the node is still waiting for.
    #[error("cannot join: {0}. This node keeps trying")]
    JoinTimedOut(Box<JoinStatus>),
    /// No coordinator replied in time. Carries the voters that are missing.
    ///
    /// The request may have been executed. The client may retry it with the same request id.
    #[error(
        "no coordinator with a quorum of the voters replied{}: start the missing nodes, check \
         their disks and the network, or wait. Meanwhile, `get --stale` still downloads files, but \
         not the rows of jobs. If the nodes or their disks are permanently lost, `rebuild` \
         continues without them. A requested change may still take effect",
        in_brackets("missing", .0)
    )]
    NoQuorum(Vec<NodeId>),
    /// `rebuild` was requested although the cluster has a quorum.
    #[error(
        "there is nothing to rebuild, because a quorum of the voters is up: if there is no \
         coordinator yet, wait a few seconds"
    )]
    HasQuorum,
    /// `rebuild` did not get the agreement of all live nodes.
    #[error(
        "not every live node agreed within 5 s to continue with this node's log: stop the nodes \
         that do not respond, and try again"
    )]
    NotAgreed,
    /// Clients cannot write while a `rebuild` is in progress.
    #[error(
        "`rebuild` has not added all files to the catalog yet: wait until it ends, or run it \
         again if it was interrupted"
    )]
    Rebuilding,
    /// A step of a `rebuild` arrived although none is in progress.
    #[error("the catalog is complete: another `rebuild` has finished in the meantime")]
    NotRebuilding,
    /// The file does not exist.
    #[error("no file {0:?} in SDFS: `ls` lists all files")]
    NotFound(FileName),
    /// All holders of the version are down or have lost it.
    #[error(
        "no live node holds a replica of {name:?} version {}: start one of {}. If none of them \
         still has it, put the file again",
        .version.0,
        list(.holders)
    )]
    NoReplicas {
        /// The file that was asked for.
        name: FileName,
        /// The unavailable version.
        version: Version,
        /// The nodes that the catalog lists as its holders.
        holders: Vec<NodeId>,
    },
    /// Only jobs, or a client that is adding a model, may write a file with this name.
    #[error(
        "{0:?} is reserved for jobs and models: use a name that does not begin with NUMBER.csv \
         or dlc-temporary-, and is not models/DIGEST.EXTENSION"
    )]
    Reserved(FileName),
    /// The coordinator has changed, or has abandoned the upload.
    #[error(
        "the upload was interrupted, because the coordinator or the nodes that held the file \
         failed: put the file again"
    )]
    UnknownUpload,
    /// An upload could not be replicated widely enough to be committed.
    #[error(
        "only {stored} of {wanted} replicas of {name:?} could be stored: `list_mem` shows full \
         disks and unreachable nodes. Free some space, or add a node"
    )]
    TooFewReplicas {
        /// The file that was being stored.
        name: FileName,
        /// The number of replicas on live members.
        stored: u64,
        /// The number of replicas that must be on disk before a `put` is acknowledged.
        wanted: u64,
    },
    /// Fewer than half of the members accept replicas. Carries the members that do not.
    #[error(
        "fewer than half of the nodes can store files (disk full or stalled, or unreachable: {}). Run \
         `list_mem` for details, then fix these nodes or add one",
        list(.0)
    )]
    NoWriteQuorum(Vec<NodeId>),
    /// A retention of zero versions was requested.
    #[error("cannot keep 0 versions: keep at least 1, or `all`")]
    ZeroRetention,
    /// No model is published under this name.
    #[error(
        "there is no model {model:?}{}: {}",
        in_brackets("available", .known),
        unknown_model_advice(.model)
    )]
    UnknownModel {
        /// What the user asked for, which need not be a valid name.
        model: String,
        /// The names of the published models.
        known: Vec<ModelName>,
    },
    /// Another model was published under this name concurrently.
    #[error("model {0} was replaced in the meantime: run the same command again")]
    ModelReplaced(ModelName),
    /// Every live node has rejected the model.
    #[error("no node can load model {model:?}: {node}: {}", .failure.reason())]
    ModelNotLoaded {
        /// The model that the job needs.
        model: ModelName,
        /// One of the nodes that have rejected the model.
        node: NodeId,
        /// Why `node` has rejected the model.
        failure: LoadFailure,
    },
    /// The node could not load the model of a
    /// [`NodeRequest::TryModel`](super::NodeRequest::TryModel).
    #[error("{}", .0.reason())]
    TrialFailed(LoadFailure),
    /// No further model name can be published.
    #[error(
        "the limit of {limit} published models is reached: remove one with `models remove NAME`"
    )]
    TooManyModels {
        /// The maximum number of published names.
        limit: usize,
    },
    /// The dataset to list, download or delete has no files.
    #[error(transparent)]
    EmptyDataset(#[from] PatternError),
    /// The dataset of a job has no files.
    #[error(
        "{0}. For local images, use `upload_data`, or give the path of a directory that \
         the nodes share"
    )]
    NoInputs(PatternError),
    /// The dataset is an absolute path or an S3 address, but neither in a share nor in SDFS.
    #[error(
        "no live node shares {0}: start the nodes that can read it with `--share {share}`. A job \
         without --out DIR/ can also read a copy that you store with `upload_data`",
        share = if is_in_bucket(.0) { "s3://BUCKET/PREFIX" } else { "DIR" }
    )]
    NotShared(String),
    /// Admission control has refused the job. It may be accepted once others have ended.
    #[error(
        "the job queue is full (at most {jobs_max} jobs and {inputs_max} inputs): wait for a job \
         to end, or use `cancel JOB` or `cancel all`"
    )]
    JobQueueFull {
        /// The maximum number of unfinished jobs.
        jobs_max: usize,
        /// The maximum total number of inputs of unfinished jobs.
        inputs_max: u64,
    },
    /// The batch size of a job is out of range.
    #[error("{value} is not a valid batch size: use a whole number from 1 to {max}")]
    InvalidBatchSize {
        /// The requested batch size.
        value: u32,
        /// The largest valid batch size.
        max: u32,
    },
    /// The weight of a job is out of range.
    #[error("{value} is not a valid weight: use a whole number from 1 to {max}")]
    InvalidWeight {
        /// The requested weight.
        value: u32,
        /// The largest valid weight.
        max: u32,
    },
    /// The job does not exist.
    #[error("no job {0}: `job_info` lists the jobs")]
    UnknownJob(JobId),
    /// The result file of an unfinished job cannot be deleted.
    #[error("job {0} has not ended, so its result file is incomplete: `cancel {0}` ends it")]
    JobRunning(JobId),
    /// The job's rows were [freed](crate::scheduler::JobCommand::FreeRows).
    #[error(
        "the rows of job {job} went to {moved_to}, so the cluster has freed them: use that copy, \
         or run the job again"
    )]
    RowsFreed {
        /// The job whose rows were asked for.
        job: JobId,
        /// Where the rows went.
        moved_to: String,
    },
    /// The job has all its rows, or was cancelled.
    #[error("job {0} has ended: its rows are final")]
    JobEnded(JobId),
    /// The request names too many files. Retrying it cannot succeed.
    #[error("the request names {files} files, but the limit is {limit}: split it into several")]
    TooManyFiles {
        /// The number of files in the request.
        files: usize,
        /// The maximum for this kind of request.
        limit: usize,
    },
    /// The change does not fit into a log entry. Retrying it cannot succeed.
    #[error(
        "the request cannot be written to the log: it has {bytes} bytes, and the limit is {limit}"
    )]
    ChangeTooLarge {
        /// The size of the encoded change.
        bytes: usize,
        /// The maximum size.
        limit: usize,
    },
    /// The change violates a limit of the wire format. Carries the decoder's diagnostic.
    #[error("the request cannot be written to the log: {0}")]
    Undecodable(String),
    /// A client has sent a change that only the coordinator proposes.
    #[error("only the coordinator may propose this change")]
    CoordinatorOnly,
    /// The request has reached a component that does not serve it, or the reply does not belong to
    /// the request.
    #[error("unexpected request or reply: run the same version on the client and the node")]
    ProtocolViolation,
    /// Too many requests are pending. The same request may succeed later.
    #[error("the node is busy: try again")]
    Busy,
    /// The node is shutting down.
    #[error("the node is stopping: use another node")]
    Stopping,
    /// I/O or inference has failed on the node. Carries the error message.
    #[error("{0}")]
    Failed(String),
    /// The request concerns an uploaded dataset.
    #[error(transparent)]
    Dataset(#[from] DatasetRefusal),
    /// The submission reuses the idempotency key of this earlier job, but with other parameters.
    #[error(
        "job {0} was submitted with this Idempotency-Key and another request: use a new key for \
         each new job"
    )]
    KeyReused(JobId),
    /// `rebuild` would make a node with `--worker`, which never votes, the coordinator.
    #[error("a worker cannot become the coordinator: start a node without --worker, and try again")]
    WorkerCannotLead,
    /// A job names columns, but its dataset has none.
    #[error(
        "--column and --keep need shards or a list, but {0} names image files: give a path that \
         ends with .tar, .parquet or .csv"
    )]
    NoColumns(String),
    /// No live member may write to this destination.
    #[error(
        "no live node may write to {0}: restart the nodes that can with `--writable {path}`, or give \
         --out a local file that ends in .parquet",
        path = if is_in_bucket(.0) { "s3://BUCKET/PREFIX" } else { "DIR" }
    )]
    NotWritable(String),
    /// A job with `--out DIR/` names this dataset, which is in SDFS.
    #[error(
        "--out DIR/ needs images that the nodes read in place, but {0} is uploaded: put the images \
         in a directory or a bucket that the nodes have as `--share`, or write a single file with \
         --out NAME.parquet"
    )]
    TableOfUpload(String),
    /// An unfinished job writes to the same destination, or to a directory above or below it.
    #[error(
        "job {job} is writing to {root}: `wait {job}` waits for it, and `cancel {job}` ends it. Or \
         choose another directory for --out"
    )]
    DestinationBusy {
        /// The unfinished job that writes to the destination.
        job: JobId,
        /// The unfinished job's destination, which may be above or below the requested directory.
        root: String,
    },
}

fn unknown_model_advice(model: &str) -> &'static str {
    if ModelName::resolve(model).is_ok_and(|name| name.is_builtin()) {
        "`make models` fetches it into the node's model directory"
    } else {
        "use another one; commands also take a file NAME.onnx, or OWNER/NAME on Hugging Face"
    }
}

/// Formats ` (TITLE: ITEMS)`, or an empty string if there are no items.
fn in_brackets<T: ToString>(title: &str, items: &[T]) -> String {
    if items.is_empty() { String::new() } else { format!(" ({title}: {})", list(items)) }
}
