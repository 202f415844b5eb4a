//! The `sources` thread: checks and lists the input directories and buckets of jobs, and passes
//! their URLs to the [`Downloader`].
//!
//! The same path may lead to different data on different machines, so each node first verifies a
//! job's root against its witnesses.
//!
//! The accesses themselves run on the [`IoThreads`](dlc_storage::IoThreads) of each share. If a
//! share stalls, this thread reports a failure in their place, so every command completes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender};
use dlc_datasets::{
    Decompressors, Listing, ReadAhead, ShardPage, Source, hash_files, list_shard, witnesses,
};
use dlc_messages::scheduler::listing::ListRequest;
use dlc_messages::scheduler::task::{EncodedImage, Listed};
use dlc_node::io::NodeEvent;
use dlc_storage::{Downloader, Operation, RootError, RootId, Shares, Store, revise_entries};
use dlc_types::downloads::DownloadOrder;
use dlc_types::source::listing;
use dlc_types::source::listing::{Access, Cursor, CursorId, ListedPage, Witness};
use dlc_types::source::selection::{Selection, UPLOADED_BYTES_MAX};
use dlc_types::{Digest, JobId};
use parking_lot::Mutex;

use crate::storage::reader::{ReadError, ReplicaReader};
use crate::storage::scrub::Scrubber;

/// Capacity of the channel to this thread.
pub(crate) const COMMANDS_MAX: usize = 64;
/// How often a waiting thread checks whether a share has stalled.
pub(crate) const STALL_POLL_PERIOD: Duration = Duration::from_millis(200);
/// Time without a command after which a job is assumed to have ended, and its state is dropped.
const FORGET_AFTER: Duration = Duration::from_secs(60);

#[derive(Clone)]
pub(crate) enum SourceCommand {
    Check { job: JobId, source: listing::Source },
    List(Box<ListRequest>),
    Download(DownloadOrder),
}

/// Why this node cannot read the inputs of a job, although another node may be able to. Each
/// message is worded to follow the name of the node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NodeFault {
    #[error(transparent)]
    Root(#[from] RootError),
    /// Listing failed at `cursor`. Later checks repeat that listing, because the input directory
    /// itself may look healthy while its attributes are cached.
    #[error("{cause}")]
    Listing { cursor: Box<Cursor>, cause: RootError },
    #[error("has not verified the directory yet")]
    Unverified,
    #[error("cannot read the uploaded list: {0}")]
    Uploaded(String),
}

impl NodeFault {
    pub(crate) fn access(&self) -> Access {
        match self {
            NodeFault::Root(cause) | NodeFault::Listing { cause, .. } => cause.access(),
            NodeFault::Unverified | NodeFault::Uploaded(_) => Access::Unavailable(self.to_string()),
        }
    }
}

/// This node's shares, and the state of each job's root. Clones share that state.
#[derive(Clone, Default)]
pub(crate) struct JobSources {
    pub(crate) shares: Shares,
    pub(crate) downloader: Downloader,
    jobs: Arc<Mutex<BTreeMap<JobId, Arc<JobSource>>>>,
}

/// A job's root, which this node has compared with its witnesses. Tasks may read from it as long as
/// `path` still leads to the directory that `id` identifies.
#[derive(Clone, PartialEq)]
pub(crate) struct VerifiedRoot {
    pub(crate) path: Arc<str>,
    pub(crate) selection: Arc<Selection>,
    /// The directory's identity on this machine, or `None` if the source is not a directory.
    pub(crate) id: Option<RootId>,
    pub(crate) decompressors: Decompressors,
}

impl JobSources {
    pub(crate) fn new(shares: Shares) -> JobSources {
        JobSources { downloader: shares.downloader(), shares, ..JobSources::default() }
    }

    /// Returns the directory of `job`, without touching the file system.
    pub(crate) fn verified_root(&self, job: JobId) -> Result<VerifiedRoot, NodeFault> {
        let jobs = self.jobs.lock();
        let source = jobs.get(&job).ok_or(NodeFault::Unverified)?;
        let state = source.state.lock();
        let verified = state.verified.as_ref().ok_or(NodeFault::Unverified)?;
        Ok(VerifiedRoot {
            path: source.root.clone(),
            selection: state.selection.clone(),
            id: verified.id,
            decompressors: state.decompressors.clone(),
        })
    }

    /// Records why listing the inputs of `job` failed, so that the next check of this node's access
    /// to the dataset can retry that listing. Returns the event that reports the fault.
    fn record_fault(&self, job: JobId, fault: NodeFault) -> NodeEvent {
        let access = fault.access();
        if let Some(source) = self.jobs.lock().get(&job) {
            source.state.lock().fault = Some(fault);
        }
        NodeEvent::SourceChecked { job, access }
    }

    /// Returns the state of `job`, creating it if necessary, and restarts its [`FORGET_AFTER`]
    /// timer.
    fn renew(&self, job: JobId, listed: &listing::Source) -> Arc<JobSource> {
        let root = &listed.root;
        let create = || {
            let shares = self.shares.clone();
            Arc::new(JobSource { shares, root: root.clone(), state: Mutex::default() })
        };
        let mut jobs = self.jobs.lock();
        let source = jobs.entry(job).or_insert_with(create);
        // After the `rebuild` command, a new job may have the id of an earlier job.
        if source.root != *root {
            *source = create();
        }
        let mut state = source.state.lock();
        state.renewed = Some(Instant::now());
        state.selection = listed.selection.clone();
        drop(state);
        source.clone()
    }

    fn forget_ended(&self) {
        let has_ended = |_: &JobId, source: &mut Arc<JobSource>| {
            source.state.lock().renewed.is_none_or(|at| at.elapsed() >= FORGET_AFTER)
        };
        let ended: Vec<_> = self.jobs.lock().extract_if(.., has_ended).collect();
        for (job, _) in &ended {
            self.downloader.forget(*job);
        }
        // Dropping the state closes directories, which may block, so the lock is released first.
        drop(ended);
    }
}

/// The input directory of one job. Most methods block on storage, so they run on
/// [`IoThreads`](dlc_storage::IoThreads).
struct JobSource {
    shares: Shares,
    root: Arc<str>,
    /// What is known about the directory. The lock is never held during I/O, which may hang.
    state: Mutex<SourceState>,
}

#[derive(Default)]
struct SourceState {
    /// When the last check or listing of this job was requested.
    renewed: Option<Instant>,
    selection: Arc<Selection>,
    /// The list of inputs that the client has uploaded to SDFS, once this node was asked to list
    /// it.
    uploaded: Option<Arc<Vec<u8>>>,
    verified: Option<Verified>,
    /// Why the last listing failed, until a check succeeds.
    fault: Option<NodeFault>,
    /// The background listing of the input directory's next files, started before they are
    /// requested.
    ahead: Option<ReadAhead>,
    decompressors: Decompressors,
}

/// Records that a directory passed the comparison with `witnesses`. A confirmed directory is not
/// compared again, so later changes to those files do no harm.
#[derive(PartialEq)]
struct Verified {
    id: Option<RootId>,
    witnesses: Vec<Witness>,
    /// Whether the directory is known to match. If false, the comparison was inconclusive, because
    /// the witnesses are missing or have changed.
    is_confirmed: bool,
}

impl JobSource {
    fn open(&self, listed: &listing::Source) -> Result<Source, RootError> {
        let selection = listed.selection.clone();
        let uploaded = self.state.lock().uploaded.clone();
        match uploaded {
            Some(content) if selection.uploaded.is_some() => {
                Ok(Source::in_memory(&self.root, selection, content))
            }
            _ => Source::open(&self.shares, &self.root, selection),
        }
    }

    /// Checks that this node can read the directory, and repeats the last listing if that failed.
    fn check(&self, listed: listing::Source) -> Result<Access, NodeFault> {
        let access = self.examine(&listed)?;
        let fault = self.state.lock().fault.clone();
        if let Some(NodeFault::Listing { cursor, .. }) = &fault {
            Listing::new(self.open(&listed)?, Cursor::clone(cursor))?.next_page()?;
        }
        // Keep a different fault that a concurrent listing has recorded in the meantime.
        self.state.lock().fault.take_if(|latest| Some(&*latest) == fault.as_ref());
        Ok(access)
    }

    /// Verifies the root against its witnesses. If there are none yet, hashes its first entries,
    /// which shows which nodes see the same directory.
    fn examine(&self, listed: &listing::Source) -> Result<Access, RootError> {
        if listed.selection.uploaded.is_some() {
            // An uploaded list comes from SDFS, so it is the same on all nodes.
            let verified = Verified { id: None, witnesses: Vec::new(), is_confirmed: true };
            self.state.lock().verified = Some(verified);
            if listed.witnesses.is_some() {
                return Ok(Access::Ready);
            }
            // No page is listed yet. Any fingerprint will do, as long as all nodes agree on it.
            return Ok(Access::Listable(Digest::of(b"")));
        }
        let source = self.open(listed)?;
        source.store().check()?;
        match &listed.witnesses {
            Some(witnesses) => self.verify(source.store(), witnesses.clone()),
            None => Ok(Access::Listable(witnesses::fingerprint(&source)?)),
        }
    }

    fn verify(&self, root: &dyn Store, witnesses: Vec<Witness>) -> Result<Access, RootError> {
        let confirmed = Verified { id: root.id(), witnesses, is_confirmed: true };
        if self.state.lock().verified.as_ref() == Some(&confirmed) {
            return Ok(Access::Ready);
        }
        let access = witnesses::verify(root, &confirmed.witnesses);
        self.state.lock().verified = match &access {
            Ok(Access::Ready) => Some(confirmed),
            Ok(_) => Some(Verified { is_confirmed: false, ..confirmed }),
            Err(_) => None,
        };
        access
    }

    fn list_root(&self, request: &ListRequest) -> Result<ListedPage, NodeFault> {
        let ListRequest { source, cursor, .. } = request;
        if let Some(inputs) = &request.lost_inputs {
            // The stored copy of this page is lost, so list it again. The coordinator checks that
            // the result matches the lost page.
            return Ok(Listing::new(self.open(source)?, cursor.clone())?.repeat_page(inputs.len())?);
        }
        let failed = |cause| NodeFault::Listing { cursor: cursor.clone().into(), cause };
        let ahead = self.state.lock().ahead.take();
        let (listing, page) = match ahead.and_then(|ahead| ahead.finish(cursor)) {
            Some(listed) => listed,
            None => {
                let mut listing =
                    Listing::new(self.open(source)?, cursor.clone()).map_err(failed)?;
                let page = listing.next_page().map_err(failed)?;
                (listing, page)
            }
        };
        let id = listing.store().id();
        if source.witnesses.is_some() {
            self.check_verified(id)?;
        }
        // Only the first page has a survey. Its witnesses come from this very directory.
        if let Some(survey) = &page.findings.survey {
            let witnesses = survey.witnesses.clone();
            self.state.lock().verified = Some(Verified { id, witnesses, is_confirmed: true });
        }
        if page.findings.next.is_some() {
            let ahead = ReadAhead::start(listing, self.shares.threads(&self.root));
            self.state.lock().ahead = ahead;
        }
        Ok(page)
    }

    fn list_shard(&self, request: &ListRequest) -> Result<ShardPage, NodeFault> {
        let source = self.open(&request.source)?;
        self.check_verified(source.store().id())?;
        let witnesses = request.source.witnesses.as_deref().unwrap_or_default();
        let source = source.resuming(&self.state.lock().decompressors);
        let mut listed = list_shard(&source, &request.cursor, witnesses)?;
        // With `failure` set, the coordinator accepts the shard's error row only with evidence that
        // the shard itself is at fault. Skip that check if no retry can help.
        if listed.error.as_ref().is_some_and(|error| self.shares.is_final(error)) {
            listed.page.failure = None;
        }
        // Record the size and revision of the files that a list names, so that a rerun sees
        // changes.
        revise_entries(&self.shares, &mut listed.page);
        Ok(listed)
    }

    fn hash(&self, request: &ListRequest) -> Result<ListedPage, NodeFault> {
        let source = self.open(&request.source)?;
        let digests = hash_files(&self.shares, &source, &request.to_hash)?;
        Ok(ListedPage { digests, ..ListedPage::default() })
    }

    fn check_verified(&self, id: Option<RootId>) -> Result<(), NodeFault> {
        let is_verified = self.state.lock().verified.as_ref().is_some_and(|root| root.id == id);
        if is_verified { Ok(()) } else { Err(NodeFault::Unverified) }
    }
}

/// A command that has not been answered yet. The I/O thread and the stall check race to take the
/// command out, and only the winner sends a result.
type Unanswered = Arc<Mutex<Option<SourceCommand>>>;

struct RunningCommand {
    command: Unanswered,
    operation: Operation,
}

#[derive(Clone)]
pub(crate) struct SourcesThread {
    pub(crate) sources: JobSources,
    pub(crate) results: Sender<NodeEvent>,
    pub(crate) scrubber: Scrubber,
}

impl SourcesThread {
    /// Runs until `commands` is closed. The state machine has at most one directory check and a few
    /// listing requests in progress per job.
    pub(crate) fn run(self, commands: Receiver<SourceCommand>) {
        let mut running: Vec<RunningCommand> = Vec::new();
        let mut polled = Instant::now();
        loop {
            let timeout = if running.is_empty() { FORGET_AFTER } else { STALL_POLL_PERIOD };
            match commands.recv_timeout(timeout) {
                Ok(command) => running.extend(self.start(command)),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
            if polled.elapsed() < STALL_POLL_PERIOD {
                continue;
            }
            polled = Instant::now();
            for RunningCommand { command, operation } in &running {
                if let Err(stall) = operation.check() {
                    self.fail(command, stall.into());
                }
            }
            running.retain(|entry| entry.command.lock().is_some());
            self.sources.forget_ended();
        }
    }

    fn start(&self, command: SourceCommand) -> Option<RunningCommand> {
        let source = match &command {
            SourceCommand::Check { job, source } => self.sources.renew(*job, source),
            SourceCommand::List(request) => self.sources.renew(request.job, &request.source),
            SourceCommand::Download(order) => {
                self.send(NodeEvent::Downloads(self.sources.downloader.follow(order)));
                return None;
            }
        };
        let threads = self.sources.shares.threads(&source.root);
        let command = Arc::new(Mutex::new(Some(command)));
        let thread = self.clone();
        let unanswered = command.clone();
        let execute = move || thread.execute(&source, &unanswered);
        match threads.submit(execute) {
            Ok(operation) => Some(RunningCommand { command, operation }),
            Err(error) => {
                self.fail(&command, error.into());
                None
            }
        }
    }

    fn execute(&self, directory: &JobSource, unanswered: &Unanswered) {
        let command = unanswered.lock().clone();
        let event = match command {
            Some(SourceCommand::Check { job, source }) => {
                directory.check(source).map(|access| NodeEvent::SourceChecked { job, access })
            }
            Some(SourceCommand::List(request)) => self
                .list(directory, &request)
                .map(|listed| NodeEvent::Listed { request: *request, listed: Some(listed.into()) }),
            Some(SourceCommand::Download(_)) | None => return,
        };
        match event {
            Ok(event) => {
                let is_first = unanswered.lock().take().is_some();
                if is_first {
                    self.send(event);
                }
            }
            Err(fault) => self.fail(unanswered, fault),
        }
    }

    fn list(&self, directory: &JobSource, request: &ListRequest) -> Result<Listed, NodeFault> {
        if request.source.selection.uploaded.is_some() && directory.state.lock().uploaded.is_none()
        {
            let content = match &request.uploaded {
                Some(file) => ReplicaReader::new(&self.scrubber).read(file, UPLOADED_BYTES_MAX),
                None => Err(ReadError::NoReplica),
            };
            let content = content.map_err(|error| NodeFault::Uploaded(error.to_string()))?;
            directory.state.lock().uploaded = Some(content.into());
        }
        if !request.to_hash.is_empty() {
            return Ok(Listed { page: directory.hash(request)?, images: Vec::new() });
        }
        // This cursor walks the directory. Any other cursor lists the contents of a shard.
        if request.id == CursorId::ROOT {
            return Ok(Listed { page: directory.list_root(request)?, images: Vec::new() });
        }
        let ShardPage { page, images, .. } = directory.list_shard(request)?;
        let images =
            images.into_iter().map(|(locator, image)| (locator, EncodedImage(image.into())));
        Ok(Listed { page, images: images.collect() })
    }

    fn fail(&self, unanswered: &Unanswered, fault: NodeFault) {
        let command = unanswered.lock().take();
        match command {
            Some(SourceCommand::Check { job, .. }) => {
                self.send(NodeEvent::SourceChecked { job, access: fault.access() });
            }
            Some(SourceCommand::List(request)) => {
                self.send(self.sources.record_fault(request.job, fault));
                self.send(NodeEvent::Listed { request: *request, listed: None });
            }
            Some(SourceCommand::Download(_)) | None => {}
        }
    }

    fn send(&self, event: NodeEvent) {
        // Fails only during shutdown.
        let _ = self.results.send(event);
    }
}
