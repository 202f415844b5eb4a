//! The client side of a put, as a state machine that runs in `dlc`, in a node's console and in the
//! simulator.
//!
//! 1. Request blob ids and targets from the coordinator.
//! 2. Push the files along a chain of targets (`dlc_transport::push`). Files with the same targets
//!    share a transfer.
//! 3. Request the commit, naming the targets that stored each file. The coordinator creates the
//!    missing replicas.
//!
//! The driver does all I/O, and reads the local files. After each `handle_*` call it must drain
//! [`Upload::poll_output`] and then wait until [`Upload::poll_timeout`]. Late and unknown events
//! are ignored.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use dlc_messages::client::{PUT_FILES_MAX, Refusal, Reply, Request, UploadRequest};
use dlc_messages::peer::TargetAck;
use dlc_messages::sdfs::{CatalogCommand, Placement};
use dlc_types::{Blob, BlobId, Digest, FileName, Member, RequestId, ServerId, Time, UploadedFile};

/// Maximum number of attempts per upload, each with its own request id. An upload restarts when the
/// coordinator changes, or when no target stored one of the files.
pub const ATTEMPTS_MAX: u64 = 5;
/// Delay that lets the nodes delete the replicas of a failed attempt.
const CLEANUP_DELAY: Duration = Duration::from_secs(2);

/// Delay before retrying a request that was refused as `Busy`.
const BUSY_RETRY_DELAY: Duration = Duration::from_millis(200);
/// Maximum number of times that a request is retried after being refused as `Busy`.
const BUSY_RETRIES_MAX: u32 = 50;

/// A batch of files to push along one chain of nodes, each of which stores and forwards them.
#[derive(Clone, Debug, PartialEq)]
pub struct Transfer {
    /// The nodes of the replication chain in order, followed by spares that replace failed nodes.
    pub targets: Vec<Member>,
    /// Number of targets that should store the files.
    pub replica_count: usize,
    /// Blob ids, and the index of each file in the upload.
    pub files: Vec<(BlobId, usize)>,
}

/// An I/O action that the caller of an [`Upload`] must perform.
#[derive(Clone, Debug, PartialEq)]
pub enum UploadOutput {
    /// Send this request to the node, then call `handle_reply`. At most one is outstanding.
    Request(Request),
    /// Send `PutAbort` to the node, best effort, without waiting for the reply.
    Abort(Vec<BlobId>),
    /// Push the files along the chain of targets, then call `handle_transfer`.
    Transfer(Transfer),
    /// The upload has ended, with the reply to its commit or with an error.
    Done(Result<Reply, Refusal>),
}

/// The requests that an upload makes to the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Begin,
    Commit,
}

/// One upload of a batch of files, which are committed together.
#[derive(Clone, Debug)]
pub struct Upload {
    /// The request id of the first attempt's commit. Later attempts use the following ids.
    request: RequestId,
    attempt: u64,
    /// The name of each file, and its size in bytes before it was read.
    files: Vec<(FileName, u64)>,
    /// The blob ids that the coordinator assigned in this attempt.
    blobs: Vec<BlobId>,
    /// Number of transfers in progress.
    open_transfers: usize,
    /// The files that at least one target has stored, by index.
    stored: BTreeMap<usize, UploadedFile>,
    /// The request that is awaiting its reply, or is due at `send_at`.
    current_step: Option<Step>,
    /// When to send or resend the request.
    send_at: Option<Time>,
    busy_replies: u32,
    /// Targets that failed to store a transfer.
    failed: BTreeSet<ServerId>,
    outputs: VecDeque<UploadOutput>,
    done: bool,
}

impl Upload {
    /// Starts uploading at most [`PUT_FILES_MAX`] files, given by name and size in bytes.
    ///
    /// The upload may use [`ATTEMPTS_MAX`] consecutive request ids, starting at `request`.
    pub fn new(files: Vec<(FileName, u64)>, request: RequestId) -> Upload {
        let mut upload = Upload {
            request,
            attempt: 0,
            files,
            blobs: Vec::new(),
            open_transfers: 0,
            stored: BTreeMap::new(),
            current_step: None,
            send_at: None,
            busy_replies: 0,
            failed: BTreeSet::new(),
            outputs: VecDeque::new(),
            done: false,
        };
        if upload.files.is_empty() {
            upload.finish(Ok(Reply::Located(Vec::new())));
        } else if upload.files.len() > PUT_FILES_MAX {
            let files = upload.files.len();
            upload.finish(Err(Refusal::TooManyFiles { files, limit: PUT_FILES_MAX }));
        } else {
            upload.request(Step::Begin);
        }
        upload
    }

    /// Handles the node's reply to the outstanding request.
    ///
    /// If the connection breaks, drop the upload or pass a `Refused` reply: the node aborts the
    /// uploads of a disconnected client.
    pub fn handle_reply(&mut self, now: Time, reply: Reply) {
        let Some(step) = self.current_step else {
            return;
        };
        if reply == Reply::Refused(Refusal::Busy) && self.busy_replies < BUSY_RETRIES_MAX {
            self.busy_replies += 1;
            self.send_at = Some(now + BUSY_RETRY_DELAY);
            return;
        }
        self.current_step = None;
        match (step, reply) {
            (Step::Begin, Reply::Placements(placements))
                if placements.len() == self.files.len() =>
            {
                self.start_transfers(placements);
            }
            // Replication is still in progress, so `advance` below repeats the commit.
            (Step::Commit, Reply::Pending) => {}
            (Step::Commit, reply @ Reply::Located(_)) => self.finish(Ok(reply)),
            (step, Reply::Refused(refusal)) => self.handle_refusal(now, step, refusal),
            _ => self.fail(Refusal::ProtocolViolation),
        }
        self.advance(now);
    }

    /// Handles the end of a transfer.
    ///
    /// `acks` holds the outcome at each target that replied or failed.
    /// `digests` holds the digest of each file as sent, if any target stored them.
    pub fn handle_transfer(
        &mut self,
        now: Time,
        transfer: &Transfer,
        acks: &[TargetAck],
        digests: &[Digest],
    ) {
        // The transfer may belong to an earlier attempt.
        let first = transfer.files.first();
        if self.done || !first.is_some_and(|first| self.blobs.contains(&first.0)) {
            return;
        }
        self.open_transfers -= 1;
        let server = |ack: &TargetAck| transfer.targets[ack.index].server_id();
        let (stored, failed): (Vec<TargetAck>, Vec<TargetAck>) =
            acks.iter().partition(|ack| ack.has_stored);
        self.failed.extend(failed.iter().map(server));
        let replicas: Vec<ServerId> = stored.iter().map(server).collect();
        for ((id, index), digest) in transfer.files.iter().zip(digests) {
            if !replicas.is_empty() {
                let (name, bytes) = self.files[*index].clone();
                let id = *id;
                let digest = *digest;
                let blob = Blob { id, name, bytes, digest };
                let replicas = replicas.clone();
                self.stored.insert(*index, UploadedFile { blob, replicas });
            }
        }
        self.advance(now);
    }

    /// Aborts the upload, for example because a local file is unreadable or the user interrupted
    /// it.
    pub fn abort(&mut self, reason: Refusal) {
        if !self.done {
            self.fail(reason);
        }
    }

    /// Sends the delayed request if it is due.
    pub fn handle_timeout(&mut self, now: Time) {
        if self.send_at.is_some_and(|at| at <= now) {
            self.send();
        }
    }

    /// Returns the next I/O action for the caller.
    pub fn poll_output(&mut self) -> Option<UploadOutput> {
        self.outputs.pop_front()
    }

    /// Returns when to call [`Upload::handle_timeout`] next.
    pub fn poll_timeout(&self) -> Option<Time> {
        self.send_at
    }

    /// Once all transfers have ended, commits the files, or restarts if one was not stored
    /// anywhere.
    fn advance(&mut self, now: Time) {
        if self.done || self.current_step.is_some() || self.open_transfers > 0 {
            return;
        }
        let unstored = (0..self.files.len()).find(|index| !self.stored.contains_key(index));
        let Some(unstored) = unstored else {
            return self.request(Step::Commit);
        };
        let refusal =
            Refusal::TooFewReplicas { name: self.files[unstored].0.clone(), stored: 0, wanted: 1 };
        self.restart(now, refusal);
    }

    fn request(&mut self, step: Step) {
        self.current_step = Some(step);
        self.busy_replies = 0;
        self.send();
    }

    /// Sends the current request.
    fn send(&mut self) {
        self.send_at = None;
        let request = match self.current_step {
            None => return,
            Some(Step::Begin) => {
                let names = self.files.iter().map(|(name, _)| name.clone()).collect();
                let failed = self.failed.iter().cloned().collect();
                UploadRequest::PutBegin { names, failed }.into()
            }
            Some(Step::Commit) => {
                let id = RequestId {
                    client: self.request.client,
                    sequence: self.request.sequence + self.attempt,
                };
                let files = self.stored.values().cloned().collect();
                Request::Change(id, CatalogCommand::Put(files).into())
            }
        };
        self.outputs.push_back(UploadOutput::Request(request));
    }

    /// Starts one transfer for each distinct chain of targets.
    fn start_transfers(&mut self, placements: Vec<Placement>) {
        self.blobs = placements.iter().map(|placement| placement.blob).collect();
        let mut chains: BTreeMap<Vec<ServerId>, Transfer> = BTreeMap::new();
        for (index, placement) in placements.into_iter().enumerate() {
            let servers = placement.targets.iter().map(Member::server_id).collect();
            let chain = chains.entry(servers).or_insert_with(|| Transfer {
                targets: placement.targets,
                replica_count: placement.replicas.into(),
                files: Vec::new(),
            });
            chain.files.push((placement.blob, index));
        }
        self.open_transfers = chains.len();
        let transfers = chains.into_values().map(UploadOutput::Transfer);
        self.outputs.extend(transfers);
    }

    fn handle_refusal(&mut self, now: Time, step: Step, refusal: Refusal) {
        let is_uncommitted =
            matches!(refusal, Refusal::UnknownUpload | Refusal::TooFewReplicas { .. });
        // `UnknownUpload` usually means that the coordinator has changed. Too few replicas are
        // worth a retry only after an earlier attempt, whose replicas may still fill the disks.
        if refusal == Refusal::UnknownUpload || (is_uncommitted && self.attempt > 0) {
            self.restart(now, refusal);
        } else if step == Step::Commit && !is_uncommitted {
            // The commit may have succeeded, so do not abort the blobs.
            self.finish(Err(refusal));
        } else {
            self.fail(refusal);
        }
    }

    /// Starts the next attempt, or fails with `reason` if this was the last one.
    fn restart(&mut self, now: Time, reason: Refusal) {
        if self.attempt + 1 == ATTEMPTS_MAX {
            return self.fail(reason);
        }
        self.attempt += 1;
        self.cancel_all();
        // The replicas of the failed attempt use disk space until the nodes have deleted them.
        let wait = match reason {
            Refusal::UnknownUpload => Duration::ZERO,
            _ => CLEANUP_DELAY,
        };
        self.current_step = Some(Step::Begin);
        self.busy_replies = 0;
        self.send_at = Some(now + wait);
    }

    /// Ignores the current transfers from now on, and tells the coordinator to drop their blobs.
    fn cancel_all(&mut self) {
        self.stored.clear();
        let blobs = std::mem::take(&mut self.blobs);
        if !blobs.is_empty() {
            self.outputs.push_back(UploadOutput::Abort(blobs));
        }
    }

    fn fail(&mut self, reason: Refusal) {
        self.cancel_all();
        self.finish(Err(reason));
    }

    fn finish(&mut self, result: Result<Reply, Refusal>) {
        self.done = true;
        self.current_step = None;
        self.send_at = None;
        self.outputs.push_back(UploadOutput::Done(result));
    }
}
