//! The requests that a client (`dlc`, or a node's console) sends to a node, and the replies.
//!
//! Requests are grouped by the component that serves them. Each handler matches its group without a
//! wildcard, so the compiler reports a missing case.

mod jobs;
mod members;
mod models;
mod refusal;
mod replicas;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use dlc_types::job::IdempotencyKey;
use dlc_types::model::{HubCommit, ModelSlot};
use dlc_types::parts::{PartFile, PartName};
use dlc_types::row::{Row, RowImage};
use dlc_types::{Blob, BlobId, FileName, JobId, ModelFile, ModelName, NodeId, RequestId, ServerId};
use serde::{Deserialize, Serialize};

pub use self::jobs::{JobInfo, JobStats, JobStatus, JobSummary, Straggler};
pub use self::members::{
    DashboardAddress, EventFilter, EventTopic, LogState, MemberInfo, RecordedEvent, Role,
};
pub use self::models::{LocalModel, LocalWeights, ModelDevice, PublishedModel};
pub use self::refusal::Refusal;
pub use self::replicas::{
    EndedRepair, LOST_REPLICAS_MAX, LostReplicas, ShardReplicas, StoredVersion,
    UNDER_REPLICATED_MAX, UnderReplicated, UnderReplicatedFile, Verified,
};
use crate::datasets::{DatasetInfo, DatasetPage};
use crate::frame::FRAME_MAX;
use crate::log::Change;
use crate::metrics::counter::Counter;
use crate::metrics::rate_chart::RateChart;
use crate::model::ModelFiles;
use crate::results::{RowSpan, SharedLocation};
use crate::sdfs::{LocatedVersion, Placement};

/// The number of bytes of a part that one request reads.
pub const PART_CHUNK_MAX: u64 = 8 << 20;
// The chunk is a field of a reply, which must fit into a frame.
const _: () = assert!(PART_CHUNK_MAX < FRAME_MAX as u64);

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
    /// Describes a weights file in this node's model directory. The replies are `Fetching` while
    /// the node downloads the file, and then `LocalWeights`.
    DescribeLocalWeights(ModelFile),
    /// Has a temporary node use a file on its machine as its replica of an upload, without a copy.
    /// Any other node refuses that, because its clients must not read its files.
    BorrowFile {
        /// The upload, with the size and the digest of the file.
        blob: Blob,
        /// The node that the coordinator has chosen for the replica.
        holder: ServerId,
        /// The path of the file.
        path: String,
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
    /// [`TEMPORARY_TTL`](crate::datasets::TEMPORARY_TTL).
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
    /// files in bytewise name order. Result files are included, and the size of each includes its
    /// job's parts, which are not listed.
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

/// The number of shard directories that the blobs on a node's disk are spread over.
pub const BLOB_SHARDS: u16 = 256;
/// Maximum number of files in the reply to `LocateMatching`, `LocateDataset` or `StoredParts`.
pub const LOCATED_MAX: usize = 1_000;
/// Maximum number of files in one `PutBegin`, `Put` or `Adopt`.
pub const PUT_FILES_MAX: usize = 1_000;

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
    /// Reply to `DescribeLocalWeights`.
    LocalWeights(LocalWeights),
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
    /// Reply to `DescribeLocalWeights` and `ReadLocalModel`: the node is still downloading the
    /// model, so send the request again. Carries the latest line of progress, which may be empty.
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
