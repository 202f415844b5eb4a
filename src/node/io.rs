//! What a node tells its driver to do, and what the driver tells the node.
//!
//! The driver is `threads` on real machines and `tests/sim` in the simulation. Each output is one
//! device call or one send. The driver matches outputs without a wildcard.

use std::collections::BTreeSet;
use std::time::Duration;

use dlc_protocol::client::{Placement, Reply, Request};
use dlc_protocol::peer::PeerMessage;
use dlc_protocol::scheduler::{
    Accuracy, Assignment, LoadFailure, ModelFiles, ModelKey, TaskResult,
};
use dlc_protocol::sdfs::{Located, UploadedFile};
use dlc_protocol::types::{
    BlobId, ClusterId, Condition, DiskState, JobId, Member, Server, View, WallTime,
};
use dlc_raft::{LogWrite, Recovered};
use dlc_scheduler::jobs::Job;

/// Names a client's request until its [`Output::Reply`]. The driver chooses it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestToken(pub u64);

/// What a node starts from.
#[derive(Clone, Debug)]
pub struct Start {
    pub me: Server,
    /// Wall clock at the start, for people only.
    pub wall: WallTime,
    /// The log on disk.
    pub recovered: Recovered,
    /// Blobs that are complete on disk.
    pub held: Vec<BlobId>,
    pub seed: u64,
    /// Length of the log, in bytes, at which a snapshot replaces it. A larger value makes the start
    /// slower, a smaller one writes the state more often.
    pub snapshot_bytes: usize,
    /// Images that this machine computes at once.
    pub images: u16,
}

/// An event outside the node.
#[derive(Clone, Debug)]
pub enum NodeEvent {
    /// This node is about to join its first cluster. The answer is [`Output::SaveCluster`], once the
    /// log is ready for that.
    Enter {
        cluster: ClusterId,
        /// The node starts this cluster, and therefore its log.
        begins: bool,
    },
    /// This node is a member.
    Joined { member: Member, cluster: ClusterId },
    /// Whether this member gets datagrams that it has not asked for. True at the start, sent at each change.
    Datagrams(bool),
    /// What a join that takes long waits for.
    JoinWaits(String),
    /// With the reason.
    JoinRefused(String),
    /// The newest view of the members. The driver may skip older ones.
    View(View),
    /// The members know that this node leaves: the process may end.
    Left,
    /// A message from a member.
    Message {
        /// The sender, as its connection has proved.
        from: Server,
        message: PeerMessage,
    },
    /// The driver has connected to a member, or has failed to for some time although the member is live.
    Connection { to: Server, is_reachable: bool },
    /// A client's command.
    Request { token: RequestToken, request: Request },
    /// Uploaded blobs are fsynced on this node's disk. The answer is `Reply::Done`.
    Stored { token: RequestToken, blobs: Vec<BlobId> },
    /// The log write with this ticket, and all before it, are fsynced.
    Persisted(u64),
    /// So many more bytes of an [`Output::Fetch`] have arrived. Sent about twice a second while they do.
    Fetching(u64),
    /// End of an [`Output::Fetch`]: whether each blob is on disk with the right digest.
    Fetched(Vec<(BlobId, bool)>),
    /// End of an [`Output::PushResult`]: the file, and those of the targets that have it.
    Pushed(UploadedFile),
    /// End of an [`Output::Remove`].
    Removed(Vec<BlobId>),
    /// This node's copy of the blob failed its check, or is gone.
    Corrupt(BlobId),
    /// Whether the disk has room for further copies, or fails to tell. `Ok` at the start, sent at each change.
    Disk(DiskState),
    /// Whether this node gets bytes slowly from all other machines. False at the start, sent at each change.
    SlowLink(bool),
    /// End of an [`Output::Run`].
    TaskDone(TaskResult),
    /// End of an [`Output::ComputeAccuracy`].
    AccuracyComputed {
        job: JobId,
        /// `None` if the labels could not be read.
        accuracy: Option<Accuracy>,
    },
    /// End of an [`Output::Load`].
    ModelLoaded { network: ModelKey, result: Result<(), LoadFailure> },
    /// These networks had to make room for another one.
    Unloaded(Vec<ModelKey>),
    /// The driver took in nothing for this long, because the work for the last inputs took that
    /// long. This input comes before those that waited meanwhile.
    Stalled(Duration),
    /// The clock has reached `poll_timeout`.
    Timeout,
}

/// An order for the driver.
#[derive(Clone, Debug, PartialEq)]
pub enum Output {
    /// Send a message to a member. Drop it if the connection is down or its queue is full.
    Send { to: Server, message: PeerMessage },
    /// Answer a [`NodeEvent::Request`] or a [`NodeEvent::Stored`].
    Reply { token: RequestToken, reply: Reply },
    /// Write to the log and fsync, in order. Ends with `Persisted`.
    Persist(LogWrite),
    /// Write the cluster's id to disk, then tell membership that the node is ready to join it.
    SaveCluster(ClusterId),
    /// Copy these blobs from one of their sources to this node's disk, unless they are there. Check and fsync them. Ends
    /// with `Fetched`.
    Fetch {
        blobs: Vec<Located>,
        /// The catalog does not list them yet, because a client waits until they are copied.
        are_new: bool,
    },
    /// Have these targets store the result file of this job ([`Job::csv`]), as a client does. Ends with `Pushed`.
    PushResult(Box<Job>, Placement),
    /// Remove these blobs from this node's disk.
    Remove(Vec<BlobId>),
    /// Read, decode and classify the inputs of this task. Ends with `TaskDone`. There is one task
    /// at a time.
    Run(Assignment),
    /// Compare the rows of a job with the labels of its data set. Ends with `AccuracyComputed`.
    ComputeAccuracy { job: Box<Job>, labels: Located },
    /// Fetch this model, load it and warm it up. Ends with `ModelLoaded`.
    Load {
        files: ModelFiles,
        /// Networks that stay loaded. If memory is short, the driver unloads others.
        needed: BTreeSet<ModelKey>,
    },
    /// Tell membership to join. Ends with `Joined` or `JoinRefused`.
    Join { is_new: bool },
    /// Tell membership the condition of this node. The next views show it.
    Condition(Condition),
    /// Tell membership to leave. Ends with `Left`.
    Leave,
    /// This node has left: end the process with exit status 0.
    Exit,
}
