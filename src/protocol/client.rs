//! The requests that a client (`dlc`, or a node's console) sends to a node, and the replies.
//!
//! Requests are grouped by the component that serves them. Each handler matches its group without a
//! wildcard, so the compiler reports a missing case.

mod refusal;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

pub use self::refusal::Refusal;
use crate::job::{IdempotencyKey, OutputSpec};
use crate::log::Change;
use crate::metrics::accuracy::Accuracy;
use crate::metrics::counter::Counter;
use crate::metrics::rate_chart::RateChart;
use crate::metrics::stages::JobStages;
use crate::metrics::task_times::TaskTimes;
use crate::model::precision::{ArithmeticChoices, Precision};
use crate::model::{HubCommit, Model, ModelFiles, ModelSlot};
use crate::parts::{PartFile, PartName, PartsProgress, PartsSpec, RunSummary};
use crate::results::{FileLocation, Row, RowImage, RowSpan, SharedLocation};
use crate::sdfs::{LocatedBlob, LocatedVersion, Placement};
use crate::source::datasets::{DatasetInfo, DatasetPage};
use crate::source::omissions::{Omissions, Tally};
use crate::types::{
    Blob, BlobId, Digest, DiskState, FileName, Incarnation, Index, JobId, MemberState, ModelFile,
    ModelName, NodeId, RequestId, ServerId, Term, Version,
};

/// The number of bytes of a part that one request reads.
pub const PART_CHUNK_MAX: u64 = 8 << 20;

/// Serves the requests of an in-process client, which needs no connection.
pub type RequestHandler = Arc<dyn Fn(Request) -> Reply + Send + Sync>;

/// A request to a node.
///
/// The node forwards all but `Connection` and `Node` to the coordinator, and retransmits them every
/// second until it gets a reply.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Request {
    /// Served by the thread of the client's connection.
    Connection(ConnectionRequest),
    /// Served by the node's state machine.
    Node(NodeRequest),
    /// A step of an upload before its commit. The coordinator replies immediately.
    Upload(UploadRequest),
    /// A linearizable read. The coordinator replies after it has confirmed its leadership.
    Read(ReadRequest),
    /// A write. The coordinator adds its timestamp, appends the change to the log, and replies once
    /// it is durable. A retry has the same id and is not executed twice.
    Change(RequestId, Change),
}

impl Request {
    /// Returns the uploads that are committed or aborted if this request succeeds.
    pub fn ended_uploads(&self) -> Vec<BlobId> {
        match self {
            Request::Change(_, change) => {
                change.uploads().iter().map(|file| file.blob.id).collect()
            }
            Request::Upload(UploadRequest::PutAbort(blobs)) => blobs.clone(),
            _ => Vec::new(),
        }
    }
}

/// A request that the connection's thread serves without the node's state machine.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum ConnectionRequest {
    /// Returns the node's counters.
    Stats,
    /// Returns what this node knows about why a member was suspected or removed. `None` means all
    /// members.
    Why {
        /// The node that the events concern, or `None` for all nodes.
        node: Option<String>,
        /// The kinds of events to list.
        filter: EventFilter,
    },
    /// Lists the models in this node's model directory.
    LocalModels,
    /// Reads up to [`crate::CHUNK_MAX`] bytes of a file in the model directory.
    ReadLocalModel {
        /// The manifest or weights file.
        file: ModelFile,
        /// The byte offset to read from.
        offset: u64,
    },
    /// Lists the blobs in one of the [`BLOB_SHARDS`] shard directories on this node's disk.
    ListShard(u8),
    /// Reads and verifies all replicas on this node's disk. The replies are `Verifying` about once
    /// a second, and then `Verified`.
    Verify,
    /// Returns the image of a row as a new JPEG. Refused with [`Refusal::NotShared`] if this node
    /// has no access to the image's location. The client may then try another node.
    Thumbnail {
        /// The location of the job's dataset.
        location: SharedLocation,
        /// The image.
        image: RowImage,
        /// The length of the thumbnail's longer side, in pixels.
        side: u32,
    },
    /// Returns the address of this node's web server.
    Dashboard,
    /// Lists the parts in this destination, which must be writable for the node.
    ListParts(String),
    /// Returns the commits of the Hugging Face models with which the table in this destination was
    /// computed.
    TableCommits(String),
    /// Reads up to [`PART_CHUNK_MAX`] bytes of a part.
    ReadPart {
        /// The destination.
        root: String,
        /// The part to read.
        name: PartName,
        /// The byte offset to read from, within the part.
        offset: u64,
    },
}

/// A request that the node's state machine serves without the coordinator.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum NodeRequest {
    /// Joins the cluster. The reply comes once the node has joined or was refused.
    Join {
        /// Bootstrap a new cluster, unless the node already belongs to one.
        is_new: bool,
    },
    /// Leaves the cluster once this node's files are replicated elsewhere. `Left` is the final
    /// reply. `Leaving` reports progress, and the client must send the request again.
    Leave,
    /// Lists the members that this node considers live.
    Members,
    /// Returns the id of this node's process, `NAME:HH:MM:SS`.
    Identity,
    /// Lists the file versions on this node's disk.
    StoredVersions,
    /// Like [`ReadRequest::Locate`], but served from this node's own state, which may be stale.
    LocateStale {
        /// An exact SDFS name, not a pattern.
        name: FileName,
        /// How many of the file's newest versions to locate.
        max_versions: u64,
    },
    /// Returns the jobs' rates and the failures of the last five minutes, as this node saw them.
    RateChart,
    /// Describes this node's replica of the log.
    LogState,
    /// Forces a new cluster from this node's log, without the voters that are permanently lost.
    ForceNewCluster,
    /// Loads a model without a job, to check that it works or to have it ready. The reply is `Done`
    /// once it is loaded, or `Pending` if the client must send the request again.
    TryModel(Box<ModelFiles>),
    /// Lists the replicas in one of the [`BLOB_SHARDS`] shard directories on this node's disk,
    /// according to the state machine.
    ShardReplicas(u8),
    /// Lists the replicas that this node has found corrupt or missing.
    LostReplicas {
        /// The number of earlier losses to leave out: a previous [`LostReplicas::total`].
        skip: u64,
    },
    /// Prepares a graceful shutdown. The reply is `Done` once the node's rows are stored and the
    /// cluster no longer needs its vote, or after at most 18 s.
    PrepareStop,
    /// Returns the last rows of a job that this node [holds](crate::scheduler::held) in memory and
    /// has not written yet, as many as fit into a reply.
    HeldRows {
        /// The job whose rows are wanted.
        job: JobId,
        /// The exclusive upper bound of the rows' input indexes.
        before: u32,
        /// The maximum number of rows to return.
        count: u32,
    },
}

/// A step of an upload that is not recorded in the log.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum UploadRequest {
    /// Allocates blob ids and target nodes for files that the client is about to upload.
    PutBegin {
        /// The names of the files.
        names: Vec<FileName>,
        /// The targets that have failed in earlier attempts.
        failed: Vec<ServerId>,
    },
    /// Abandons these uploads.
    PutAbort(Vec<BlobId>),
    /// Keeps this temporary dataset, which has the uploaded images of one job, for another
    /// [`TEMPORARY_TTL`](crate::source::datasets::TEMPORARY_TTL).
    Renew(FileName),
}

/// A linearizable read, served by the coordinator.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum ReadRequest {
    /// Locates the newest versions of a file, newest first.
    Locate {
        /// An exact SDFS name, not a pattern.
        name: FileName,
        /// How many versions to locate.
        max_versions: u64,
    },
    /// Locates the newest version of each file that matches a pattern, in pages of [`LOCATED_MAX`]
    /// files in bytewise name order. Result files are included.
    LocateMatching {
        /// The pattern. An empty pattern matches all files.
        pattern: String,
        /// The last name of the previous page.
        after: Option<FileName>,
    },
    /// Locates up to [`LOCATED_MAX`] files of an uploaded dataset, in its order.
    LocateDataset {
        /// The dataset's name, with or without a trailing slash.
        dataset: String,
        /// The number of files to skip.
        offset: usize,
    },
    /// Finds the job with this key. The reply is [`Reply::Submitted`], or else [`Reply::Done`].
    SubmittedJob(IdempotencyKey),
    /// Lists the uploaded datasets.
    Datasets,
    /// Lists the live nodes that hold the newest version of a file.
    Replicas(FileName),
    /// Lists the versions that have too few replicas.
    UnderReplicated,
    /// Returns how many versions of each file are retained.
    Retention,
    /// Lists the published models.
    Models,
    /// Lists the names that `models remove` has removed and that have not been published since.
    RemovedModels,
    /// Lists all jobs.
    Jobs,
    /// Lists the nodes that make no progress on a job.
    Stragglers,
    /// Lists the loaded models of all nodes.
    Devices,
    /// Lists the nodes whose sandbox is off.
    UnconfinedNodes,
    /// Returns the logged rows of a job that are not sealed yet, a limited number at a time.
    UnsealedRows {
        /// The job whose rows are wanted.
        job: JobId,
        /// The index of the first input to consider.
        from: u32,
    },
    /// Lists the parts of a job in order, [`LOCATED_MAX`] at a time.
    StoredParts {
        /// The job whose parts are wanted.
        job: JobId,
        /// The last name of the previous reply.
        after: Option<FileName>,
    },
    /// Lists the members that hold rows of a job.
    RowHolders(JobId),
    /// Lists those parts of a job that have no live replica.
    LostParts(JobId),
    /// Describes one job. Refused if the job is stuck because no node can load its model.
    Progress(JobId),
    /// Checks a dataset without submitting a job. Refused if it has no inputs, or is in no node's
    /// shares.
    CheckDataset(String),
    /// Lists the members that may write to this destination. Refused if there is none.
    Writers(String),
}

macro_rules! impl_from_groups {
    ($($group:ident($request:ident)),*) => {$(
        impl From<$request> for Request {
            fn from(request: $request) -> Request {
                Request::$group(request)
            }
        }
    )*};
}

impl_from_groups!(
    Connection(ConnectionRequest),
    Node(NodeRequest),
    Upload(UploadRequest),
    Read(ReadRequest)
);

/// Maximum number of files in the reply to `UnderReplicated`.
pub const UNDER_REPLICATED_MAX: usize = 10_000;
/// Maximum number of versions in the reply to `LostReplicas`.
pub const LOST_REPLICAS_MAX: usize = 1_000;

/// The number of shard directories that the blobs on a node's disk are spread over.
pub const BLOB_SHARDS: u16 = 256;
/// Maximum number of files in the reply to `LocateMatching`, `LocateDataset` or `StoredParts`.
pub const LOCATED_MAX: usize = 1_000;
/// Maximum number of files in one `PutBegin`, `Put` or `Adopt`.
pub const PUT_FILES_MAX: usize = 1_000;

/// A row of `list_mem`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberInfo {
    /// The process id, `NAME:HH:MM:SS`.
    pub id: String,
    /// The node's name.
    pub name: NodeId,
    /// The member's address, for both TCP and UDP.
    pub addr: SocketAddr,
    /// Whether the member is alive or suspect.
    pub state: MemberState,
    /// The member's current SWIM incarnation.
    pub incarnation: Incarnation,
    /// The member's role in the Raft group.
    pub role: Role,
    /// The state of the member's disk.
    pub disk: DiskState,
    /// Whether the member's network link is slow.
    pub slow: bool,
    /// Whether the queried node can connect to the member.
    pub reachable: bool,
    /// Whether the member receives unsolicited UDP datagrams, which a firewall may block. The
    /// queried node reports this only for itself, and gives `true` for all other members.
    pub gets_datagrams: bool,
}

/// A member's role in the Raft group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// The Raft leader.
    Coordinator,
    /// A voter other than the leader.
    Standby,
    /// A learner: it receives the log but does not vote.
    Member,
    /// A node that only computes: it never votes, and holds no replicas.
    Worker,
}

/// The replication status of SDFS, as `under` and `status` show it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnderReplicated {
    /// The oldest under-replicated versions, at most [`UNDER_REPLICATED_MAX`].
    pub files: Vec<UnderReplicatedFile>,
    /// The number of under-replicated versions.
    pub total: u64,
    /// The total size of the missing replicas, in bytes.
    pub missing_bytes: u64,
    /// The current repair throughput, in bytes per second.
    pub rate: u64,
    /// The number of all versions, under-replicated or not.
    pub versions: u64,
    /// The size of all versions in bytes, counting each version once.
    pub stored_bytes: u64,
    /// The number of replicas that each version should have on the present members.
    pub target: u64,
    /// The members whose disks are unhealthy.
    pub disks: Vec<(NodeId, DiskState)>,
    /// The members whose links are slow.
    pub slow: Vec<NodeId>,
    /// The members that the coordinator cannot connect to.
    pub unreachable: Vec<(NodeId, SocketAddr)>,
}

impl UnderReplicated {
    /// Estimates the remaining repair time at the current rate. Returns `None` if repair is making
    /// no progress.
    pub fn seconds_left(&self) -> Option<u64> {
        if self.total == 0 {
            return Some(0);
        }
        if self.missing_bytes == 0 || self.rate == 0 {
            return None;
        }
        Some(self.missing_bytes.div_ceil(self.rate))
    }
}

/// A file version that has too few replicas. The JSON field names are part of `under --json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnderReplicatedFile {
    /// The file's name.
    pub file: FileName,
    /// The affected version.
    pub version: Version,
    /// The number of replicas on live members that are not leaving.
    #[serde(rename = "copies")]
    pub replicas: u64,
    /// The number of replicas that the version should have.
    #[serde(rename = "wanted")]
    pub target: u64,
}

/// One version of a file, without its holders: a row of `store` or `ls`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredVersion {
    /// The version number.
    pub version: Version,
    /// The name, the size and the digest of the version's content.
    pub blob: Blob,
}

/// The replicas in one subdirectory (shard) of a node's blob store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardReplicas {
    /// The replicas that the catalog lists, with their sizes in bytes.
    pub replicas: Vec<(BlobId, u64)>,
    /// The number of orphans.
    pub orphaned: u64,
}

/// The replicas that a node has found corrupt or missing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostReplicas {
    /// The number of lost replicas since the node started, including any that the request skips.
    pub total: u64,
    /// The file versions of the latest [`LOST_REPLICAS_MAX`] losses, without deleted versions.
    pub versions: Vec<StoredVersion>,
}

/// The result of verifying all replicas on a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verified {
    /// The number of replicas that were read.
    pub replicas: u64,
    /// The total size of the replicas that were read, in bytes.
    pub bytes: u64,
    /// The number of orphans. They belong to unfinished or abandoned uploads, and are
    /// garbage-collected automatically.
    pub orphaned: u64,
}

/// The state of a node's replica of the log, as the command `rebuild` needs it to recover from a
/// lost quorum.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogState {
    /// The term of the last entry.
    pub last_term: Term,
    /// The index of the last entry.
    pub last_index: Index,
    /// The number of files in the node's catalog.
    pub files: u64,
    /// The newest blob in the node's catalog.
    pub newest_blob: Option<BlobId>,
    /// Whether the node can reach a majority of the voters.
    pub has_quorum: bool,
    /// The voters that are not live members.
    pub missing_voters: Vec<NodeId>,
    /// Whether a recovery from a lost quorum (`rebuild`) has begun and not ended.
    pub is_rebuilding: bool,
}

/// A model in a node's model directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalModel {
    /// The model's name.
    pub name: ModelName,
    /// Why the model cannot be published; `None` if it can.
    pub problem: Option<String>,
}

/// A published model and the locations of its files.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublishedModel {
    /// The model's metadata.
    pub model: Model,
    /// Counts the models that were registered under this name, from 0.
    pub version: u64,
    /// The manifest file.
    pub manifest: LocatedBlob,
    /// The weights file.
    pub weights: LocatedBlob,
}

/// The lifecycle state of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum JobStatus {
    /// No task has been assigned yet.
    Queued,
    /// At least one task has been assigned.
    InProgress,
    /// Paused by the user.
    Paused,
    /// The result file is committed.
    Completed,
    /// Cancelled by the user.
    Cancelled,
    /// The job cannot continue, for example because its inputs could not be listed. See
    /// [`JobInfo::problem`].
    Failed,
}

impl JobStatus {
    /// Returns whether this is a terminal state.
    pub fn has_ended(self) -> bool {
        matches!(self, JobStatus::Completed | JobStatus::Cancelled | JobStatus::Failed)
    }
}

/// A row of `job_info`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct JobInfo {
    /// The job's id.
    pub job: JobId,
    /// The model's name.
    pub model: ModelName,
    /// The model's digest.
    pub digest: Digest,
    /// The precision that the job allows.
    pub precision: Precision,
    /// The job's lifecycle state.
    pub status: JobStatus,
    /// The batch size: the maximum number of inputs per task.
    pub batch: u32,
    /// The job's fair-share weight relative to other jobs.
    pub weight: u32,
    /// The dataset, as the user typed it.
    pub dataset: String,
    /// The column of the dataset's tables or lists that has the inputs, once it is known.
    pub column: Option<String>,
    /// The columns of the job's rows.
    pub output: OutputSpec,
    /// Whether a node is still listing the job's inputs, so that their number may grow.
    pub is_listing: bool,
    /// The number of directory entries listed so far that are not inputs.
    pub skipped: u64,
    /// Why the job has failed, or why it waits. Always set for a job that makes no progress.
    pub problem: Option<String>,
    /// The accuracy of the sealed rows, if the dataset has labels.
    pub accuracy: Option<Accuracy>,
    /// The inputs so far whose rows have caused a warning. An input that is computed twice counts
    /// twice.
    pub warnings: Tally,
    /// The destination and the progress of the table, for a job with `--out DIR/`.
    pub parts: Option<(PartsSpec, PartsProgress)>,
}

impl JobInfo {
    /// Returns what a job with `--out DIR/` has changed in its table, once it has completed.
    pub fn run(&self) -> Option<&RunSummary> {
        self.parts.as_ref()?.1.run()
    }
}

/// A row of `job_stats`.
///
/// A query is the inference of one input. Its latency, in seconds, runs from the assignment of its
/// task until the result reaches the coordinator. Rates are in queries per second.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct JobStats {
    /// The job's id.
    pub job: JobId,
    /// The number of finished queries, including error rows.
    pub count: u64,
    /// The number of inputs that have been listed so far.
    pub total: u64,
    /// What `total` will be once all shards are read, extrapolated from the bytes read so far.
    /// `None` if `total` is final, or if too little is known.
    pub estimated_total: Option<u64>,
    /// The number of finished and in-flight queries. Equal to `count` once the job has ended.
    pub served: u64,
    /// The number of error rows.
    pub errors: u64,
    /// The mean latency.
    pub mean: f64,
    /// The population standard deviation of the latency.
    pub std: f64,
    /// The 25th percentile of the latency.
    pub p25: f64,
    /// The 75th percentile of the latency.
    pub p75: f64,
    /// The 99th percentile of the latency.
    pub p99: f64,
    /// The rate over the last 10 s, or since a job last started or resumed if that is later.
    pub rate_10s: f64,
    /// The rate from submission until now, or until the last row if the job has ended.
    pub rate_total: f64,
    /// The time over which `rate_total` is measured, in seconds.
    pub seconds: f64,
    /// The live nodes that got a task of the job in the last 10 s. Empty after the job ends.
    pub assigned_nodes: Vec<NodeId>,
}

/// Everything that clients are told about one job.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct JobSummary {
    /// The job's parameters and status.
    pub info: JobInfo,
    /// The job's progress, latency and throughput.
    pub stats: JobStats,
    /// Which load of a model holds the job up on some or all nodes, as text for the user.
    pub loading: Option<String>,
    /// The durations of the job's finished tasks.
    pub task_times: TaskTimes,
    /// The time that the job's tasks have spent in each stage.
    pub stages: JobStages,
    /// The arithmetic of each node.
    pub choices: ArithmeticChoices,
    /// Whether the failure of a single node could lose some of the job's rows: they are being
    /// computed, are held, or wait to be moved into the table.
    pub has_unstored_rows: bool,
    /// The job's error rows and skipped files, by cause. Only the reply to
    /// [`ReadRequest::Progress`] has them.
    pub omissions: Omissions,
    /// Where the job's input files are. Only the reply to [`ReadRequest::Progress`] has it.
    pub location: Option<FileLocation>,
}

impl JobSummary {
    /// Returns the exact or the estimated number of the job's inputs, or `None` if only a lower
    /// bound is known.
    pub fn expected_total(&self) -> Option<u64> {
        if self.info.is_listing { self.stats.estimated_total } else { Some(self.stats.total) }
    }

    /// Estimates the remaining time of a running job from its throughput over the last 10 s.
    pub fn seconds_left(&self) -> Option<u64> {
        if self.info.status != JobStatus::InProgress || self.stats.rate_10s <= 0.0 {
            return None;
        }
        let inputs_left = self.expected_total()?.saturating_sub(self.stats.count);
        Some((inputs_left as f64 / self.stats.rate_10s).ceil() as u64)
    }
}

/// Where the web server of a node listens.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DashboardAddress {
    /// The address to put in URLs.
    pub addr: SocketAddr,
    /// The SHA-256 fingerprint of the server's TLS certificate. `None` on loopback, without TLS.
    pub fingerprint: Option<String>,
}

impl DashboardAddress {
    /// Returns the URL of the root, with a final slash.
    pub fn url(&self) -> String {
        let scheme = if self.fingerprint.is_some() { "https" } else { "http" };
        format!("{scheme}://{}/", self.addr)
    }
}

/// A node that makes no progress on a job. The JSON field names are part of `status --json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Straggler {
    /// The node's name.
    pub name: NodeId,
    /// The seconds since the node's task was assigned; 0 if it has no task.
    pub seconds: u64,
    /// The cause, as the rest of a sentence that starts with the node's name: "waits for files …".
    #[serde(rename = "why")]
    pub reason: String,
}

/// The device on which one node runs a model. The JSON field names are part of `status --json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModelDevice {
    /// The node's name.
    pub node: NodeId,
    /// The model's name.
    pub model: ModelName,
    /// The CPU or the GPUs that run the model.
    pub device: crate::scheduler::DeviceName,
}

/// Selects events from a node's history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EventFilter {
    /// Membership events, and audited requests, which name files, datasets and models.
    All,
    /// Only membership events, which name nothing but nodes and their addresses.
    Membership,
}

/// An event in a node's history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordedEvent {
    /// The name of the node that the event concerns.
    pub node: String,
    /// What kind of event it is.
    pub topic: EventTopic,
    /// The time in UTC, and then a description for people.
    pub line: String,
}

/// The kind of a [`RecordedEvent`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum EventTopic {
    /// A client has made an audited request.
    Audit,
    /// A member did not answer, was suspected, or has returned after its removal.
    Suspicion,
    /// A member was removed as failed.
    Failed,
    /// A member was stopped, and may return.
    Stopped,
    /// A member has left the cluster.
    Left,
    /// Any other change of the members or of the coordinator.
    Membership,
}

/// A node's reply to a [`Request`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Reply {
    /// Reply to `Join` and `Identity`: the id of the node's process, `NAME:HH:MM:SS`.
    Identity(String),
    /// The request succeeded and has no result.
    Done,
    /// Reply to `Leave`: the node has left.
    Left {
        /// The number of versions that are now under-replicated.
        under_replicated: u64,
        /// The number of versions that have no replica on another live node.
        sole_replicas: u64,
    },
    /// Reply to `Leave`: the handoff is still in progress; send the request again.
    Leaving {
        /// The size in bytes of the versions that must still be replicated.
        remaining_bytes: u64,
        /// The bytes that members have pulled since the leave began, including partial replicas.
        copied_bytes: u64,
    },
    /// Reply to `Members`.
    Members(Vec<MemberInfo>),
    /// Reply to `StoredVersions`: sorted by name and version.
    StoredVersions(Vec<StoredVersion>),
    /// Reply to `Stats`: the value of every counter.
    Stats(BTreeMap<Counter, u64>),
    /// Reply to `Why`: the events, oldest first.
    Events(Vec<RecordedEvent>),
    /// Reply to `LocalModels`.
    LocalModels(Vec<LocalModel>),
    /// Reply to `RateChart`.
    RateChart(RateChart),
    /// Reply to `LogState`.
    LogState(LogState),
    /// Reply to `ListShard`: the node, and its blobs in that shard.
    ShardBlobs(ServerId, Vec<Blob>),
    /// Reply to `ShardReplicas`.
    ShardReplicas(ShardReplicas),
    /// Reply to `LostReplicas`.
    LostReplicas(LostReplicas),
    /// Reply to `Verify`: how many of the node's blob subdirectories (shards) are verified so far.
    Verifying(u64),
    /// Reply to `Verify`: the final result.
    Verified(Verified),
    /// Reply to `UnderReplicated`.
    UnderReplicated(UnderReplicated),
    /// Reply to `Retention`: the number of retained versions; `None` means all.
    Retention(Option<u64>),
    /// Reply to `ListParts`: oldest first.
    Parts(Vec<PartFile>),
    /// Reply to `TableCommits`.
    TableCommits(Vec<(ModelSlot, HubCommit)>),
    /// Reply to `Writers`.
    Writers(Vec<SocketAddr>),
    /// Reply to `ReadLocalModel` and `ReadPart`: the bytes from the offset on; empty at the end of
    /// the file. Reply to `Thumbnail`: the JPEG.
    Bytes(#[serde(with = "serde_bytes")] Vec<u8>),
    /// Reply to `ReadLocalModel`: the node is still downloading the model, so send the request
    /// again. Carries the latest line of progress, which may be empty.
    Fetching(String),
    /// Reply to `Dashboard`.
    Dashboard(DashboardAddress),
    /// Reply to `Locate` and `LocateStale`: newest first. To `LocateMatching`: empty after the last
    /// file. Reply to `Replicas`: the newest version. To `Put`: in the order of the files.
    Located(Vec<LocatedVersion>),
    /// Reply to `Locate` for the result file of this job, which has not written it yet.
    LocatedJob(JobId),
    /// Reply to `LocateDataset`: `None` if no dataset has that name.
    DatasetPage(Option<DatasetPage>),
    /// Reply to `Datasets`: sorted by name.
    Datasets(Vec<DatasetInfo>),
    /// Reply to `PutBegin`, in the order of the names.
    Placements(Vec<Placement>),
    /// Send the request again. To `Put`: replication is still in progress. To `TryModel`: the model
    /// is still loading. To `UnsealedRows`: the names of the rows' inputs are still loading. To
    /// `CheckDataset` and `Writers`: a member has yet to tell a new coordinator which directories
    /// it may read and write.
    Pending,
    /// Reply to `Delete`: the number of deleted versions. To the `Delete` of a dataset: the number
    /// of its files. To its `Commit`: the number of deleted files.
    Deleted(u64),
    /// Reply to `Models`.
    Models(Vec<PublishedModel>),
    /// Reply to `RemovedModels`.
    RemovedModels(Vec<ModelName>),
    /// Reply to `Publish`: the model's version.
    Published(u64),
    /// Reply to `Submit`: the new job.
    Submitted(JobId),
    /// Reply to `Control`: the job's new status.
    Status(JobStatus),
    /// Reply to `Jobs` and `Progress`.
    Jobs(Vec<JobSummary>),
    /// Reply to `Stragglers`.
    Stragglers(Vec<Straggler>),
    /// Reply to `Devices`.
    Devices(Vec<ModelDevice>),
    /// Reply to `UnconfinedNodes`.
    UnconfinedNodes(Vec<NodeId>),
    /// Reply to `UnsealedRows` and `HeldRows`: the rows in input order; empty after the last row.
    Rows(Vec<Row>),
    /// Reply to `StoredParts` and `LostParts`: the names of the parts; empty after the last file.
    StoredParts(Vec<FileName>),
    /// Reply to `RowHolders`: each member's address, with the index range and the number of its
    /// held rows.
    RowHolders(Vec<(SocketAddr, RowSpan)>),
    /// The request failed.
    Refused(Refusal),
}
