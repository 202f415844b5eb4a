//! The client's side of a put. It asks for targets, and has them store the files (`wire::push`). Then it asks the coordinator to
//! commit the files, and names the targets that have them. The coordinator has the missing copies made.
//!
//! The same state machine runs in `dlc`, on a node's console and in the simulation. Decides: which files travel together, when a busy
//! node is asked again, and when to start over. Leaves to others: reading the local files (the driver), who has stored them
//! (`wire::push`), and when there are enough copies (`planner`).
//!
//! Contract: after each `handle_*` call the driver drains [`Upload::poll_output`], then waits
//! for [`Upload::poll_timeout`]. Late and unknown events are ignored.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use dlc_protocol::client::{PUT_FILES_MAX, Placement, Refusal, Reply, Request, UploadRequest};
use dlc_protocol::peer::Change;
use dlc_protocol::sdfs::UploadedFile;
use dlc_protocol::types::{Blob, BlobId, Digest, FileName, Member, RequestId, Server, Time};

/// Maximum number of attempts of one upload. Each uses one request id. An upload starts over whenever
/// the coordinator changes, or no target has stored one of the files.
pub const ATTEMPTS_MAX: u64 = 5;
/// Wait for the nodes to delete the copies of an earlier attempt.
const CLEANUP_TIME: Duration = Duration::from_secs(2);

/// Wait before a busy node is asked again.
const BUSY_WAIT: Duration = Duration::from_millis(200);
/// How often a busy node is asked again.
const BUSY_RETRIES_MAX: u32 = 50;

/// Some files on their way to a chain of targets.
#[derive(Clone, Debug, PartialEq)]
pub struct Transfer {
    pub targets: Vec<Member>,
    /// How many of them are to store the files.
    pub copies: usize,
    /// Blob ids, and the index of each file in the upload.
    pub files: Vec<(BlobId, usize)>,
}

#[derive(Clone, Debug, PartialEq)]
pub enum UploadOutput {
    /// Send this to the node, then call `handle_reply`. At most one request is open.
    Request(Request),
    /// Send `PutAbort` to the node. Best effort: nobody waits for the reply.
    Abort(Vec<BlobId>),
    /// Have the targets store the files: each passes them on to the next. Then call `handle_transfer`.
    Transfer(Transfer),
    /// The upload has ended: with the reply to its commit, or the reason why there is none.
    Done(Result<Reply, Refusal>),
}

/// The requests that an upload makes to the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Begin,
    Commit,
}

#[derive(Clone, Debug)]
pub struct Upload {
    request: RequestId,
    /// What the files are for. They are added to it once they are stored.
    commit: Change,
    attempt: u64,
    /// Their names, and their lengths before they were read.
    files: Vec<(FileName, u64)>,
    /// The ids that the coordinator gave to them in this attempt.
    blobs: Vec<BlobId>,
    /// How many transfers have not ended.
    open: usize,
    /// The files that targets have, by their index.
    stored: BTreeMap<usize, UploadedFile>,
    /// The request that waits for its reply, or for [`Upload::send_at`].
    current_step: Option<Step>,
    /// When the request is sent, or sent again to a busy node.
    send_at: Option<Time>,
    busy_replies: u32,
    /// The targets that have failed.
    failed: BTreeSet<Server>,
    outputs: VecDeque<UploadOutput>,
    done: bool,
}

impl Upload {
    /// Starts to upload `files`, at most [`PUT_FILES_MAX`], given with their lengths. The upload may use `request` and the
    /// [`ATTEMPTS_MAX`] - 1 numbers after it.
    pub fn new(files: Vec<(FileName, u64)>, commit: Change, request: RequestId) -> Upload {
        let mut upload = Upload {
            request,
            commit,
            attempt: 0,
            files,
            blobs: Vec::new(),
            open: 0,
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
            upload.finish(Err(too_many_files()));
        } else {
            upload.request(Step::Begin);
        }
        upload
    }

    /// The node's reply. After a broken connection, drop the upload or report a `Refused`: the node aborts the
    /// uploads of a client that is gone.
    pub fn handle_reply(&mut self, now: Time, reply: Reply) {
        let Some(step) = self.current_step else {
            return;
        };
        if reply == Reply::Refused(Refusal::Busy) && self.busy_replies < BUSY_RETRIES_MAX {
            self.busy_replies += 1;
            self.send_at = Some(now + BUSY_WAIT);
            return;
        }
        self.current_step = None;
        match (step, reply) {
            (Step::Begin, Reply::Placements(placements))
                if placements.len() == self.files.len() =>
            {
                self.start_transfers(placements);
            }
            (Step::Commit, Reply::Pending) => {}
            (Step::Commit, reply @ (Reply::Located(_) | Reply::Submitted(_))) => {
                self.finish(Ok(reply))
            }
            (step, Reply::Refused(refusal)) => self.handle_refusal(now, step, refusal),
            _ => {
                let why = "the node's reply does not fit the request: run the same version on client and node";
                self.give_up(Refusal::Failed(why.into()));
            }
        }
        self.advance(now);
    }

    /// A transfer has ended. `answers` has the places of the targets that answered, and whether they have the files on disk.
    /// `digests` are those of the bytes that were sent, if any target has them.
    pub fn handle_transfer(
        &mut self,
        now: Time,
        transfer: &Transfer,
        answers: &[(usize, bool)],
        digests: &[Digest],
    ) {
        // It may belong to an earlier attempt.
        let first = transfer.files.first();
        if self.done || !first.is_some_and(|it| self.blobs.contains(&it.0)) {
            return;
        }
        self.open -= 1;
        let server = |it: &(usize, bool)| transfer.targets[it.0].server();
        let (stored, failed): (Vec<_>, Vec<_>) = answers.iter().partition(|it| it.1);
        self.failed.extend(failed.iter().map(server));
        let replicas: Vec<Server> = stored.iter().map(server).collect();
        for ((id, index), digest) in transfer.files.iter().zip(digests) {
            if !replicas.is_empty() {
                let (name, bytes) = self.files[*index].clone();
                let (id, digest) = (*id, *digest);
                let blob = Blob { id, name, bytes, digest };
                let replicas = replicas.clone();
                self.stored.insert(*index, UploadedFile { blob, replicas });
            }
        }
        self.advance(now);
    }

    /// The driver cannot go on: a local file is unreadable, or the user stopped it.
    pub fn abort(&mut self, why: Refusal) {
        if !self.done {
            self.give_up(why);
        }
    }

    pub fn handle_timeout(&mut self, now: Time) {
        if self.send_at.is_some_and(|at| at <= now) {
            self.send();
        }
    }

    pub fn poll_output(&mut self) -> Option<UploadOutput> {
        self.outputs.pop_front()
    }

    pub fn poll_timeout(&self) -> Option<Time> {
        self.send_at
    }

    /// Once every transfer has ended, commits the files, or starts over if one of them is nowhere.
    fn advance(&mut self, now: Time) {
        if self.done || self.current_step.is_some() || self.open > 0 {
            return;
        }
        let lost = (0..self.files.len()).find(|index| !self.stored.contains_key(index));
        let Some(lost) = lost else {
            return self.request(Step::Commit);
        };
        let refusal =
            Refusal::TooFewCopies { name: self.files[lost].0.clone(), stored: 0, wanted: 1 };
        self.start_over(now, refusal);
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
                Request::Change(id, self.commit.clone().with_uploads(files))
            }
        };
        self.outputs.push_back(UploadOutput::Request(request));
    }

    /// Starts a transfer for each chain of targets. Files that have the same targets travel together.
    fn start_transfers(&mut self, placements: Vec<Placement>) {
        self.blobs = placements.iter().map(|placement| placement.blob).collect();
        let mut chains: BTreeMap<Vec<Server>, Transfer> = BTreeMap::new();
        for (index, placement) in placements.into_iter().enumerate() {
            let servers = placement.targets.iter().map(Member::server).collect();
            let chain = chains.entry(servers).or_insert_with(|| Transfer {
                targets: placement.targets,
                copies: placement.copies.into(),
                files: Vec::new(),
            });
            chain.files.push((placement.blob, index));
        }
        self.open = chains.len();
        let transfers = chains.into_values().map(UploadOutput::Transfer);
        self.outputs.extend(transfers);
    }

    fn handle_refusal(&mut self, now: Time, step: Step, refusal: Refusal) {
        let is_certain = matches!(refusal, Refusal::UnknownUpload | Refusal::TooFewCopies { .. });
        if refusal == Refusal::UnknownUpload || (is_certain && self.attempt > 0) {
            self.start_over(now, refusal);
        } else if step == Step::Commit && !is_certain {
            // The commit may have happened, so nothing is taken back.
            self.finish(Err(refusal));
        } else {
            self.give_up(refusal);
        }
    }

    /// Sends everything again, unless this was the last attempt. Then `why` is the result.
    fn start_over(&mut self, now: Time, why: Refusal) {
        if self.attempt + 1 == ATTEMPTS_MAX {
            return self.give_up(why);
        }
        self.attempt += 1;
        self.cancel_all();
        // The copies of an earlier attempt take up room until the nodes have deleted them.
        let wait = match why {
            Refusal::UnknownUpload => Duration::ZERO,
            _ => CLEANUP_TIME,
        };
        self.current_step = Some(Step::Begin);
        self.busy_replies = 0;
        self.send_at = Some(now + wait);
    }

    /// Ignores the transfers from now on, and has the coordinator drop what was stored.
    fn cancel_all(&mut self) {
        self.stored.clear();
        let blobs = std::mem::take(&mut self.blobs);
        if !blobs.is_empty() {
            self.outputs.push_back(UploadOutput::Abort(blobs));
        }
    }

    fn give_up(&mut self, why: Refusal) {
        self.cancel_all();
        self.finish(Err(why));
    }

    fn finish(&mut self, end: Result<Reply, Refusal>) {
        self.done = true;
        (self.current_step, self.send_at) = (None, None);
        self.outputs.push_back(UploadOutput::Done(end));
    }
}

pub(super) fn too_many_files() -> Refusal {
    let why = format!("one put takes at most {PUT_FILES_MAX} files: split it into several");
    Refusal::BadArgument(why)
}
