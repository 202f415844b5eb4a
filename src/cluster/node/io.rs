//! The interface between a node and its driver: events in, outputs out.
//!
//! The driver is `dlc-daemon` in production and `tests/sim` in simulation. Each output is a single
//! I/O operation. Drivers match outputs without a wildcard, so the compiler reports a missing case.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use dlc_messages::client::{Reply, Request};
use dlc_messages::membership::{JoinRefusal, JoinStatus};
use dlc_messages::model::ModelFiles;
use dlc_messages::peer::PeerMessage;
use dlc_messages::results::ResultSummary;
use dlc_messages::scheduler::ModelPlacement;
use dlc_messages::scheduler::held::{PartOrder, PartReport};
use dlc_messages::scheduler::listing::ListRequest;
use dlc_messages::scheduler::task::{Listed, Task, TaskResult};
use dlc_messages::sdfs::Placement;
use dlc_raft::{LogWrite, PersistentState};
use dlc_scheduler::leader::{JobFile, JobFileContent};
use dlc_tables::part::encode_part;
use dlc_tables::{Cause, Encoder, WriterOrders, WriterReport};
use dlc_types::downloads::{DownloadOrder, DownloadReport};
use dlc_types::encoding::stored::Stored as _;
use dlc_types::failure::LoadFailure;
use dlc_types::metrics::accuracy::Accuracy;
use dlc_types::model::ModelKey;
use dlc_types::part_format::PartFormat;
use dlc_types::parts::{Inspection, InspectionRequest, PlacedMarker};
use dlc_types::row::Row;
use dlc_types::source::listing::{Access, ListedFile, Source};
use dlc_types::{
    BlobId, ClusterId, DiskState, Health, InputSet, JobId, LocatedBlob, Member, NodeId, ServerId,
    Term, UploadedFile, View, WallTime,
};

/// Matches a client request to its [`Output::Reply`]. The driver chooses it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestToken(pub u64);

/// The recovered state and the settings that a node starts with.
#[derive(Clone, Debug)]
pub struct StartupState {
    /// This node's identity.
    pub me: ServerId,
    /// The wall-clock time at startup, for display only.
    pub wall_time: WallTime,
    /// The Raft state recovered from disk.
    pub recovered: PersistentState,
    /// The blobs that are complete on disk.
    pub local_blobs: Vec<BlobId>,
    /// Seeds all of the node's randomness.
    pub seed: u64,
    /// The log size, in bytes, that triggers a snapshot. A larger value slows down startup; a
    /// smaller one writes the state more often.
    pub snapshot_bytes: usize,
    /// The number of images that this machine processes concurrently.
    pub parallelism: u16,
    /// Whether the node runs models and decoders without their sandbox.
    pub is_unconfined: bool,
    /// The directories that jobs may read in place, normalized like [`Source::root`].
    pub shares: Vec<String>,
    /// The directories below which jobs may write their tables.
    pub writable: Vec<String>,
}

/// An event that the driver delivers to the node.
#[derive(Clone, Debug)]
pub enum NodeEvent {
    /// This node is about to join its first cluster. It responds with [`Output::SaveCluster`] once
    /// its log is ready.
    PrepareJoin {
        /// The cluster to join.
        cluster: ClusterId,
        /// Whether this node creates the cluster, and must therefore bootstrap its Raft log.
        bootstrap: bool,
    },
    /// This node has become a member.
    Joined {
        /// This node's member record.
        member: Member,
        /// The cluster that this node has joined.
        cluster: ClusterId,
    },
    /// Whether this node receives unsolicited datagrams. Initially true; sent on every change.
    ReceivesDatagrams(bool),
    /// The join is taking long, for this reason.
    JoinDelayed(JoinStatus),
    /// The join was refused, for this reason.
    JoinRefused(JoinRefusal),
    /// The latest membership view. The driver may skip intermediate ones.
    View(View),
    /// The members know that this node is leaving, so the process may exit.
    Left,
    /// A message from a member.
    Message {
        /// The sender, as authenticated by its connection.
        from: ServerId,
        /// The received message. Messages may be lost or repeated.
        message: PeerMessage,
    },
    /// The reachability of a live member.
    Reachability {
        /// The member that the driver has tried to connect to.
        to: ServerId,
        /// True if the driver has connected to the member; false if connecting has failed for some
        /// time.
        is_reachable: bool,
    },
    /// A client request.
    Request {
        /// Identifies the request in its [`Output::Reply`].
        token: RequestToken,
        /// What the client asks for.
        request: Request,
    },
    /// Uploaded blobs are synced to this node's disk. The node replies with [`Reply::Done`].
    Stored {
        /// Identifies the event in its [`Output::Reply`].
        token: RequestToken,
        /// The new local replicas.
        blobs: Vec<BlobId>,
    },
    /// The log write with this ticket and all earlier ones are synced to disk.
    Persisted(u64),
    /// An [`Output::Fetch`] has received this many more bytes. Sent about twice a second while data
    /// arrives.
    FetchProgress(u64),
    /// Completes an [`Output::Fetch`]: whether each blob is on disk with the correct digest.
    Fetched(Vec<(BlobId, bool)>),
    /// Completes an [`Output::Push`]: the file, and the targets that have stored it, which may be
    /// none.
    Pushed {
        /// The file, with the nodes that have stored it.
        file: UploadedFile,
        /// How the rows in the file, if any, compare with the ground truth.
        accuracy: Accuracy,
    },
    /// Completes an [`Output::WritePart`].
    PartWritten(Box<PartReport>),
    /// Completes an [`Output::ReadPage`].
    PageRead {
        /// The job whose inputs the page lists.
        job: JobId,
        /// The index of the page's first input.
        first: u32,
        /// The page's inputs, or `None` if no replica could be read.
        files: Option<Arc<[ListedFile]>>,
    },
    /// Completes an [`Output::Remove`].
    Removed(Vec<BlobId>),
    /// This node's replica of the blob is corrupt or missing.
    Corrupt(BlobId),
    /// Whether the disk has space for more replicas, or does not respond to that check. Initially
    /// `Ok`; sent on every change.
    Disk(DiskState),
    /// Whether transfers from all other machines are slow. Initially false; sent on every change.
    SlowLink(bool),
    /// Completes an [`Output::Run`].
    TaskDone(TaskResult),
    /// Completes an [`Output::CheckSource`]. It also precedes the result of a listing
    /// that has failed through this node's fault.
    SourceChecked {
        /// The job whose directory was checked.
        job: JobId,
        /// Whether this node can read the job's directory.
        access: Access,
    },
    /// Completes an [`Output::List`].
    Listed {
        /// The request of the [`Output::List`] that this event completes.
        request: ListRequest,
        /// What the node has found, or `None` if it cannot read the directory.
        listed: Option<Box<Listed>>,
    },
    /// Completes an [`Output::Download`].
    Downloads(DownloadReport),
    /// The state of a writer that an [`Output::Write`] has started.
    Writer(WriterReport),
    /// Completes an [`Output::Inspect`].
    Inspected {
        /// The job whose destination was inspected.
        job: JobId,
        /// What the node has found.
        inspection: Box<Inspection>,
    },
    /// Completes an [`Output::Load`].
    ModelLoaded {
        /// The version that was to be loaded.
        model: ModelKey,
        /// The device on which the model is now loaded, or why loading has failed.
        result: Result<ModelPlacement, LoadFailure>,
    },
    /// These models were evicted to make room for another one.
    ModelsEvicted(Vec<ModelKey>),
    /// The event loop was blocked for this long by the previous events. Delivered before the events
    /// that queued up in the meantime.
    Stalled(Duration),
    /// The time returned by [`crate::Node::poll_timeout`] has been reached.
    Timeout,
}

/// A file of a job, and where to store it.
#[derive(Clone, Debug, PartialEq)]
pub struct JobFileUpload {
    /// What the driver must encode and upload.
    pub file: Arc<JobFile>,
    /// The file's blob id, and the nodes to upload it to.
    pub placement: Placement,
    /// How the job's rows are encoded.
    pub format: PartFormat,
    /// The SDFS file that names the classes of the job's model. See [`PartOrder::labels`].
    pub labels: Option<LocatedBlob>,
}

impl JobFileUpload {
    /// Returns the bytes of the file. `labels` are the class names of the job's model, which are
    /// stored only if the file is the job's result summary.
    ///
    /// # Errors
    /// The rows do not fit the columns of their part.
    pub fn encode(&self, encoder: &dyn Encoder, labels: Vec<String>) -> Result<Vec<u8>, Cause> {
        Ok(match &self.file.content {
            JobFileContent::Page { files, .. } => files.to_stored(),
            JobFileContent::Part(rows) => encode_part(encoder, &self.format, rows)?,
            JobFileContent::Settled(rows) => rows.to_stored(),
            JobFileContent::Summary(summary) => {
                ResultSummary { labels, ..(**summary).clone() }.to_stored()
            }
        })
    }
}

/// An action for the driver to perform.
#[derive(Clone, Debug, PartialEq)]
pub enum Output {
    /// Send a message to a member. Drop it if the connection is down or its queue is full.
    Send {
        /// Another member, never this node itself.
        to: ServerId,
        /// What to send. It need not arrive.
        message: PeerMessage,
    },
    /// Reply to a [`NodeEvent::Request`] or a [`NodeEvent::Stored`].
    Reply {
        /// The token of the event that this output replies to.
        token: RequestToken,
        /// The result of the request, or its refusal.
        reply: Reply,
    },
    /// Write to the log and fsync, in order. Completes with [`NodeEvent::Persisted`].
    Persist(LogWrite),
    /// Persist the cluster id, then tell membership that the node is ready to join.
    SaveCluster(ClusterId),
    /// Pull blobs to this node's disk unless they are already there, then verify and fsync them.
    /// Completes with [`NodeEvent::Fetched`].
    Fetch {
        /// The blobs and their holders. A blob without holders is a lost file of a model, which the
        /// driver looks for in its model directory.
        blobs: Vec<LocatedBlob>,
        /// Whether a client or a job waits for the blobs, because they belong to an uncommitted
        /// upload or to a lost model.
        are_urgent: bool,
    },
    /// Upload a job's file, as a client would. Completes with [`NodeEvent::Pushed`].
    Push(JobFileUpload),
    /// Encode rows as a part, and store it where its order says. Completes with
    /// [`NodeEvent::PartWritten`], unless the destination hangs.
    WritePart {
        /// The coordinator's request: which rows to write, and where.
        order: Box<PartOrder>,
        /// The rows that the order names, in input order.
        rows: Vec<Row>,
    },
    /// Limit the time for encoding the parts of this job, which was aborted. There is no reply.
    LimitParts(JobId),
    /// Give up some calls to an endpoint, and their answers. This must take effect before the next
    /// [`Output::Run`].
    DropCalls {
        /// The model of the calls' job.
        model: ModelKey,
        /// The inputs of the calls.
        inputs: InputSet,
    },
    /// Read and decode a stored page of a job's input listing. Completes with
    /// [`NodeEvent::PageRead`].
    ReadPage {
        /// The job whose inputs the page lists.
        job: JobId,
        /// The index of the page's first input.
        first: u32,
        /// The SDFS file that lists the inputs.
        file: LocatedBlob,
    },
    /// Delete these blobs from this node's disk. Completes with [`NodeEvent::Removed`].
    Remove(Vec<BlobId>),
    /// Read and decode the inputs of this task, and run its model on them. Completes with
    /// [`NodeEvent::TaskDone`]. Only one task runs at a time.
    Run(Task),
    /// End the running task as soon as possible, because its job takes no more rows. The task still
    /// completes with [`NodeEvent::TaskDone`], which may lack any of its rows.
    StopTask,
    /// Records in the history of events that this node has learned of a new coordinator.
    NewCoordinator(NodeId, Term),
    /// Check whether this node can read a job's directory, which is below one of its `--share`
    /// paths. Completes with [`NodeEvent::SourceChecked`], even if the mount hangs.
    CheckSource {
        /// The job that needs the directory.
        job: JobId,
        /// The root, with its witnesses.
        source: Source,
    },
    /// List a page of a job's directory. Completes with [`NodeEvent::Listed`], even if the mount
    /// hangs.
    List(ListRequest),
    /// Download the URLs of a job that this order names, and drop the downloads that it no longer
    /// needs. Completes at once with [`NodeEvent::Downloads`], which has their current states.
    Download(DownloadOrder),
    /// Give these orders to the job's writer, which starts if there is none. It sends
    /// [`NodeEvent::Writer`] until it is stopped.
    Write(Box<WriterOrders>),
    /// Stop this job's writer, once its current storage operation returns. There is no reply.
    StopWriter(JobId),
    /// Inspect a job's destination. Completes with [`NodeEvent::Inspected`], unless the destination
    /// hangs.
    Inspect(Box<InspectionRequest>),
    /// Delete these markers, if they exist. There is no reply.
    RemoveMarkers(Vec<PlacedMarker>),
    /// Fetch, load and warm up a model. Completes with [`NodeEvent::ModelLoaded`].
    Load {
        /// The model and the locations of its files.
        files: ModelFiles,
        /// The models that must stay loaded. The driver evicts others if memory is low.
        needed: BTreeSet<ModelKey>,
    },
    /// Unload an idle model, after the earlier loads and before later ones. There is no reply.
    Unload(ModelKey),
    /// Tell membership to join. Completes with [`NodeEvent::Joined`] or [`NodeEvent::JoinRefused`].
    Join {
        /// Bootstrap a new cluster, unless the node already belongs to one.
        is_new: bool,
    },
    /// Have membership gossip this node's health. Later views reflect it.
    Health(Health),
    /// Tell membership to leave. Completes with [`NodeEvent::Left`].
    Leave,
    /// This node has left: exit the process with status 0.
    Exit,
}
