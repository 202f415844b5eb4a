//! What a client (`dlc`, or the console of a node) asks of a node, and the answers.
//!
//! Commands are grouped by who answers them. Each handler matches its group without a wildcard, so the compiler
//! reports a missing case.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::peer::Change;
use crate::scheduler::{Accuracy, Model, ModelFiles, Outcome};
use crate::sdfs::Located;
use crate::types::{
    Blob, BlobId, Digest, DiskState, FileName, Incarnation, Index, JobId, Member, MemberState,
    ModelFile, ModelName, NodeId, RequestId, Server, Term, Version,
};

/// Answers the requests of a client in the node's own process, which needs no connection.
pub type Handle = Arc<dyn Fn(Request) -> Reply + Send + Sync>;

/// One command to a node. The node forwards the last three groups to the coordinator, and repeats them every
/// second until it gets an answer.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Request {
    /// Answered by the thread that serves the client's connection.
    Connection(ConnectionRequest),
    /// Answered by the node.
    Node(NodeRequest),
    /// A step of an upload before its commit. Answered by the coordinator at once.
    Upload(UploadRequest),
    /// Answered by the coordinator after it has confirmed its leadership.
    Read(ReadRequest),
    /// Answered by the coordinator once the change is durable. A repeated command has the same id, and is not
    /// carried out twice. The log keeps it as it is, with the coordinator's time.
    Change(RequestId, Change),
}

impl Request {
    /// The uploads that are over when this request succeeds.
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

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum ConnectionRequest {
    /// The node's counters.
    Stats,
    /// Why a member was suspected or removed, as far as this node knows. `None` means all members.
    Why(Option<String>),
    /// The models in this node's model directory.
    LocalModels,
    /// The addresses of the node's page for photographs.
    Page(PageWish),
    /// Bytes of a file in the model directory from an offset, at most [`crate::CHUNK_MAX`].
    ReadLocalModel { file: ModelFile, offset: u64 },
    /// Turn texts into numbers like those of photographs. At most [`TEXTS_MAX`], of at most
    /// [`TEXT_MAX`](crate::scheduler::TEXT_MAX) bytes.
    Encode(Vec<String>),
    /// The blobs in one of the folders of this node's disk; below [`SURVEY_FOLDERS`].
    Survey(u8),
    /// Read and check all copies on this node's disk. Answered by `Verifying` about every second,
    /// and then by `Verified`.
    Verify,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum NodeRequest {
    /// Join the cluster. Answered when the node has joined or was refused.
    Join {
        /// Begin a new cluster, unless the node belongs to one.
        is_new: bool,
    },
    /// Leave the cluster, once other nodes have copies of this node's files.
    /// `Left` is the final answer. `Leaving` says what is left to do: the client must ask again.
    Leave,
    /// The members as this node sees them.
    Members,
    /// This node's process id.
    Identity,
    /// The versions on this node's disk.
    Holdings,
    /// As [`ReadRequest::Locate`], from this node's own state: possibly a stale read.
    LocateStale { name: FileName, newest: u64 },
    /// How much of the cluster's log this node has.
    LogState,
    /// Continue with this node's log, without the voters that are permanently lost.
    ForceNewCluster,
    /// Load a model that is not published yet, to see whether it works. `Done` if it does, `Pending` if the client must
    /// ask again.
    TryModel(Box<ModelFiles>),
    /// The copies in one of the folders of this node's disk, as its state machine knows them;
    /// below [`SURVEY_FOLDERS`].
    FolderCopies(u8),
    /// The process is about to stop. `Done` comes once the others can go on without its vote, and after 3 s at the latest.
    PrepareStop,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum UploadRequest {
    /// Blob ids and targets for files that the client is about to upload.
    PutBegin {
        names: Vec<FileName>,
        /// The targets that have failed in earlier attempts.
        failed: Vec<Server>,
    },
    /// The client abandons these uploads.
    PutAbort(Vec<BlobId>),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum ReadRequest {
    /// Where the `newest` versions of a file can be read; newest first.
    Locate { name: FileName, newest: u64 },
    /// Where the newest versions of the files of a data set can be read: the first
    /// [`LOCATED_MAX`] after the name `after`, in the order of their names' bytes. Result files count, and
    /// an empty name means all files.
    LocateData { dataset: String, after: Option<FileName> },
    /// The live nodes that hold the newest version of a file.
    Replicas(FileName),
    /// The versions that have fewer copies than they should.
    UnderReplicated,
    /// How many versions of each file are kept.
    Kept,
    /// The published models.
    Models,
    /// The names that `models remove` has removed, and that nobody has published since.
    RemovedModels,
    /// All jobs.
    Jobs,
    /// The nodes that do not get on with a job.
    LateNodes,
    /// Result rows of a job in the order of its inputs. Inputs without a row are left out.
    Rows {
        job: JobId,
        /// First input number.
        from: u32,
        /// Inputs to look at, at most [`ROWS_MAX`].
        count: u32,
    },
    /// The newest result rows of a job in the order of their commits, at most [`ROWS_MAX`].
    Tail { job: JobId, count: u32 },
    /// One job. Refused if the job cannot go on, because no node can run its network.
    Progress(JobId),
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

/// Maximum number of rows in one answer.
pub const ROWS_MAX: u32 = 10_000;
/// Maximum number of files in the answer to `UnderReplicated`.
pub const UNDER_MAX: usize = 10_000;
/// Maximum number of texts in one `Encode`.
pub const TEXTS_MAX: usize = 16;
/// Folders of blobs on each node's disk.
pub const SURVEY_FOLDERS: u16 = 256;
/// Maximum number of files in the answer to `LocateData`.
pub const LOCATED_MAX: usize = 1_000;
/// Maximum number of files in one `PutBegin`, `Put`, `Attend` or `Adopt`.
pub const PUT_FILES_MAX: usize = 1_000;

/// The client of an attended job is gone if it has not asked for rows for this long. It asks several times a second, but may have
/// to find another node first.
pub const SILENCE_MAX: Duration = Duration::from_secs(15);

/// A row of `list_mem`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberInfo {
    /// `NAME:HH:MM:SS`.
    pub id: String,
    pub name: NodeId,
    pub addr: SocketAddr,
    pub state: MemberState,
    pub incarnation: Incarnation,
    pub role: Role,
    pub disk: DiskState,
    /// Whether its link is slow.
    pub slow: bool,
    /// Whether the node that was asked can connect to it.
    pub reachable: bool,
    /// Whether it gets datagrams that it has not asked for. Only the node itself knows if it does not.
    pub gets_datagrams: bool,
}

/// The part that a member plays in the replicated log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// The leader.
    Coordinator,
    /// Another voter.
    Standby,
    /// Not a voter.
    Member,
}

/// Where one file of an upload goes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    pub blob: BlobId,
    /// The first ones get copies. Another one only gets a copy if one of these fails.
    pub targets: Vec<Member>,
    /// How many copies the file should have. `store::planner` decides how many are enough.
    pub copies: u8,
}

/// The versions that have fewer copies than they should.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnderReplicated {
    /// The oldest [`UNDER_MAX`] of them.
    pub files: Vec<UnderReplicatedFile>,
    /// How many there are.
    pub total: u64,
    /// Bytes of the missing copies.
    pub bytes: u64,
    /// Bytes that are copied in a second at present.
    pub rate: u64,
    /// All versions, with and without enough copies.
    pub versions: u64,
    /// Their bytes, each counted once.
    pub stored: u64,
    /// The members with disks that are not in order, and those with slow links.
    pub disks: Vec<(NodeId, DiskState)>,
    pub slow: Vec<NodeId>,
    /// The members to which the coordinator cannot connect.
    pub unreachable: Vec<(NodeId, SocketAddr)>,
}

impl UnderReplicated {
    /// Until the repair ends, at the present rate. `None` if no copy was finished lately.
    pub fn seconds_left(&self) -> Option<u64> {
        match (self.total, self.bytes, self.rate) {
            (0, ..) => Some(0),
            (_, 0, _) | (_, _, 0) => None,
            (_, bytes, rate) => Some(bytes.div_ceil(rate)),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnderReplicatedFile {
    pub file: FileName,
    pub version: Version,
    /// Copies on live members that are not leaving.
    pub copies: u64,
    pub wanted: u64,
}

/// The copies in one folder of a node's disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FolderCopies {
    /// Copies that the catalog lists, with their lengths.
    pub copies: Vec<(BlobId, u64)>,
    /// How many others there are.
    pub orphaned: u64,
    /// Copies in all folders that were found to be corrupt or gone since the node started.
    pub lost: u64,
}

/// The result of a check of all copies on a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verified {
    /// Copies that were read.
    pub copies: u64,
    pub bytes: u64,
    /// [`FolderCopies::lost`] after the check.
    pub lost: u64,
    /// Copies that the catalog does not list. They belong to unfinished or abandoned uploads, and
    /// are removed without a command.
    pub orphaned: u64,
}

/// How much of the cluster's log a node has.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogState {
    pub last_term: Term,
    pub last_index: Index,
    /// Files in the node's catalog.
    pub files: u64,
    /// The newest blob in the node's catalog.
    pub newest: Option<BlobId>,
    /// Whether the node can reach a majority of the voters.
    pub has_quorum: bool,
    /// Voters that are not live members.
    pub missing: Vec<NodeId>,
    /// Whether a `rebuild` has begun and not ended.
    pub is_rebuilding: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PageWish {
    /// Changes nothing.
    Here,
    /// Opens the page to other machines.
    Everywhere,
    /// Closes it to them, and ends all addresses so far.
    Off,
}

/// With the token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PageAddresses {
    pub here: String,
    /// For other machines, with the fingerprint of the certificate there.
    pub elsewhere: Option<String>,
    pub fingerprint: Option<String>,
}

/// A model in a node's model directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalModel {
    pub name: String,
    /// Why it cannot be published.
    pub problem: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublishedModel {
    pub model: Model,
    /// The first publication under a name is 0.
    pub version: u64,
    pub manifest: Located,
    pub weights: Located,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum JobStatus {
    /// No task has been assigned yet.
    Queued,
    InProgress,
    /// By the user.
    Paused,
    /// The result file is committed.
    Completed,
    /// By the user.
    Cancelled,
}

impl JobStatus {
    pub fn has_ended(self) -> bool {
        matches!(self, JobStatus::Completed | JobStatus::Cancelled)
    }
}

/// A row of `job_info`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobInfo {
    pub job: JobId,
    /// Name and digest of the model.
    pub model: String,
    pub digest: Digest,
    pub status: JobStatus,
    /// Inputs in one task.
    pub batch: u32,
    /// Share relative to other jobs.
    pub weight: u32,
    /// Data set pattern.
    pub dataset: String,
    /// Set when the job has ended, if its data set has labels.
    pub accuracy: Option<Accuracy>,
}

/// A row of `job_stats`. A query is the inference of one input. Its time, in seconds, runs from
/// the task's assignment until its result reaches the coordinator. Rates are in queries per second.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct JobStats {
    pub job: JobId,
    /// Finished queries, error rows included.
    pub count: u64,
    /// Inputs of the job.
    pub total: u64,
    /// Finished queries and those in tasks. After the job has ended, finished queries.
    pub served: u64,
    /// Error rows.
    pub errors: u64,
    pub mean: f64,
    /// Standard deviation of the population.
    pub std: f64,
    pub p25: f64,
    pub p75: f64,
    pub p99: f64,
    /// Rate of the last 10 s, or since the last job started or was resumed, if that is later.
    pub rate_10s: f64,
    /// Rate from the submission until now, or until the last row of a job that has ended.
    pub rate_total: f64,
    /// Live nodes that got one of its tasks in the last 10 s. Empty after the job has ended.
    pub assigned_nodes: Vec<NodeId>,
}

/// A node that does not get on with a job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LateNode {
    pub name: NodeId,
    /// How long it has had its task. 0 without a task.
    pub seconds: u64,
    /// The rest of a sentence that begins with the name: "waits for files …".
    pub why: String,
}

/// A result row.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Row {
    /// The input.
    pub file: FileName,
    pub outcome: Outcome,
}

impl Row {
    /// First line of a result file.
    pub const CSV_HEADER: &str = "file,label,confidence,error\n";

    /// The row as a line of the result file, with its line break (RFC 4180 quoting).
    pub fn to_csv(&self) -> String {
        let (label, confidence, error) = match self.outcome.label() {
            Ok((label, confidence)) => (csv_label(label), format!("{confidence:.6}"), ""),
            Err(error) => (String::new(), String::new(), error),
        };
        let line = csv_line([self.file.as_str(), &label, &confidence, error]);
        String::from_utf8(line).expect("all fields are text")
    }
}

/// A label in a table. A stranger's network may have one that a spreadsheet would run as a formula.
pub fn csv_label(label: &str) -> String {
    let text = label.trim_start();
    let is_formula =
        text.starts_with('=') || text.starts_with(['+', '-', '@']) && text.contains(['(', '|']);
    format!("{}{label}", if is_formula { "'" } else { "" })
}

/// A line of CSV with its line break. The fields are bytes, because paths need not be UTF-8.
pub fn csv_line<T: AsRef<[u8]>>(fields: impl IntoIterator<Item = T>) -> Vec<u8> {
    let mut builder = csv::WriterBuilder::new();
    // The usual buffer is far longer than a row.
    let mut writer = builder.buffer_capacity(256).from_writer(Vec::new());
    let written = writer.write_record(fields);
    written.expect("memory takes everything");
    writer.into_inner().expect("memory takes everything")
}

/// A node's answer.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Reply {
    /// To `Join` and `Identity`: the process id.
    Identity(String),
    Done,
    /// To `Leave`: the node has left.
    Left {
        /// Versions that have too few copies now.
        short: u64,
        /// Versions of which no other live node has a copy.
        only_here: u64,
    },
    /// To `Leave`: not yet, ask again.
    Leaving {
        /// Bytes of the versions that must be copied first.
        left: u64,
        /// Bytes that the members have copied since the leave began, in unfinished copies too.
        moved: u64,
    },
    Members(Vec<MemberInfo>),
    Holdings(Vec<(Version, Blob)>),
    Stats(BTreeMap<String, u64>),
    /// To `Why`: one line for each event, oldest first.
    Events(Vec<String>),
    LocalModels(Vec<LocalModel>),
    Page(PageAddresses),
    LogState(LogState),
    /// To `Survey`: the node and its blobs.
    Survey(Server, Vec<Blob>),
    FolderCopies(FolderCopies),
    /// To `Verify`: how many of the folders are done.
    Verifying(u64),
    Verified(Verified),
    UnderReplicated(UnderReplicated),
    Kept(Option<u64>),
    /// To `ReadLocalModel`: bytes from the offset; empty at the end.
    Bytes(#[serde(with = "serde_bytes")] Vec<u8>),
    /// To `Encode`: the numbers of each text.
    Encoded(Vec<Vec<f32>>),
    /// To `Locate` and `LocateStale`: newest first. To `LocateData`: empty after the last file. To `Replicas`: the newest
    /// version. To `Put`: in the order of the files.
    Located(Vec<(Version, Located)>),
    /// To `Locate` of the result file of a job that has not ended: `Rows` reads its rows.
    LocatedJob {
        job: JobId,
        inputs: u32,
    },
    /// To `PutBegin`, in the order of the names.
    Placements(Vec<Placement>),
    /// Not yet, ask again. To `Put` and `Attend`: copies are still being made. To `TryModel`: the model is still loading.
    Pending,
    /// To `Delete`: how many versions there were.
    Deleted(u64),
    Models(Vec<PublishedModel>),
    RemovedModels(Vec<String>),
    /// To `Publish`: the version.
    Published(u64),
    Submitted(JobId),
    /// To `Control`: the job's new status.
    Status(JobStatus),
    /// To `Jobs` and `Progress`.
    Jobs(Vec<(JobInfo, JobStats)>),
    LateNodes(Vec<LateNode>),
    /// To `Rows` and `Tail`.
    Rows(Vec<Row>),
    /// To `Rows` and `Tail` of a job that has ended: its result file has the rows.
    RowsFiled,
    Refused(Refusal),
}

/// Why a command was not carried out. Nothing was changed, unless the variant says so.
///
/// Snapshots on disk contain refusals, as the outcomes of requests, and know each variant by its position. So a new variant comes
/// last, and none can be removed without a new format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    #[error("this node has not joined a cluster: type `join`, or ask another node with --node")]
    NotJoined,
    /// What the node waits for.
    #[error("this node has not joined a cluster yet: {0}")]
    Joining(String),
    #[error("cannot join: {0}")]
    JoinRefused(String),
    /// The command may have been carried out. The client may repeat it with the same request id.
    #[error(
        "no coordinator with a majority of the voters answered{}: start the missing nodes, check their \
         disks and the network, or wait. If they or their disks are lost for good, `rebuild` continues without \
         them. A change may still be carried out", in_brackets("missing", .0)
    )]
    NoQuorum(Vec<NodeId>),
    #[error(
        "there is nothing to rebuild, because enough voters are up: if there is no coordinator yet, \
         wait some seconds"
    )]
    HasQuorum,
    #[error(
        "not every live node agreed within 5 s to continue with this node's log: try again, and \
         stop the nodes that do not answer"
    )]
    NotAgreed,
    #[error("no file {0:?} in SDFS: `ls` lists all files")]
    NotFound(FileName),
    /// All holders of the version are down or have lost it.
    #[error(
        "no live node holds a copy of {name:?} version {}: start one of {}. If none of them has the \
         copy any more, put the file again", .version.0, list(.holders)
    )]
    NoCopies { name: FileName, version: Version, holders: Vec<NodeId> },
    #[error(
        "{0:?} is reserved for jobs: use a name that is not digits and `.csv`, and does not begin with `job-input/`"
    )]
    Reserved(FileName),
    /// The coordinator has changed, or has given the upload up.
    #[error(
        "the upload was interrupted, because the coordinator or the nodes with the file failed: put the file again"
    )]
    UnknownUpload,
    #[error(
        "only {stored} of {wanted} copies of {name:?} could be made: `list_mem` shows full disks and nodes that cannot be \
         reached. Free some space, or add a node"
    )]
    TooFewCopies {
        name: FileName,
        /// Copies on the disks of live members.
        stored: u64,
        /// Copies that P3 promises.
        wanted: u64,
    },
    #[error(
        "there is no model {model:?}{}: {}",
        in_brackets("available", .known),
        unknown_model_advice(.model)
    )]
    UnknownModel { model: String, known: Vec<String> },
    #[error("somebody has replaced the network {0} meanwhile: run the same command again")]
    ModelReplaced(String),
    #[error("no node can load the network {0:?}: {1}")]
    ModelNotLoaded(String, String),
    #[error("data set {0:?} matches no file in SDFS: upload it with `upload_data`")]
    EmptyDataset(String),
    #[error(
        "data set {0:?} matches {1} files, and a job takes {2} at most: use a narrower pattern"
    )]
    DatasetTooLarge(String, u64, u64),
    #[error("{0}")]
    BadArgument(String),
    #[error("no job {0}: `job_info` lists the jobs")]
    UnknownJob(JobId),
    #[error("job {0} has not ended, and its result file is not complete: `cancel {0}` ends it")]
    JobRuns(JobId),
    /// The job has all its rows, or was cancelled.
    #[error("job {0} has ended: its rows are final")]
    JobEnded(JobId),
    /// Too many commands wait.
    #[error("the node is busy: try again")]
    Busy,
    #[error("the node is stopping: use another node")]
    Stopping,
    #[error("{0}")]
    Failed(String),
}

fn list<T: ToString>(items: &[T]) -> String {
    let items: Vec<String> = items.iter().map(T::to_string).collect();
    items.join(", ")
}

/// The items in brackets after `title`, or nothing if there are none.
fn unknown_model_advice(model: &str) -> &'static str {
    if ModelName::resolve(model).is_ok_and(|name| name.is_builtin()) {
        "`make models` fetches it into the node's model directory"
    } else {
        "use another one, a file NAME.onnx, or OWNER/NAME on Hugging Face"
    }
}

fn in_brackets<T: ToString>(title: &str, items: &[T]) -> String {
    if items.is_empty() { String::new() } else { format!(" ({title}: {})", list(items)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_refusal_keeps_the_position_that_it_has_on_disk() {
        let bytes = crate::encode(&Refusal::Failed(String::new()));
        assert_eq!(bytes[..4], 22u32.to_le_bytes());
    }
}
