//! Reads and decodes inputs directly from a share, without ever blocking the `preprocess` thread on
//! that storage.
//!
//! ```text
//! preprocess ──► queue ──► the share's I/O threads ──► compute threads ──► preprocess
//! ```
//!
//! A *chunk* is one file or a few small files. Each chunk passes through the stages on its own, so
//! reading overlaps with decoding and inference. A task does not wait long for a stalled read. The
//! read continues, and a later task gets its result.
//!
//! This node must first verify that it sees the same root as the other nodes. If an input is
//! *postponed*, the coordinator assigns it again without counting a failure.

mod running;

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Select, Sender, unbounded};
use dlc_datasets::Source;
use dlc_messages::scheduler::listing::SharedFile;
use dlc_messages::scheduler::task::EncodedImage;
use dlc_messages::timeouts::TASK_DEADLINE_MIN;
use dlc_os::compute_threads;
use dlc_predictor::decoder;
use dlc_predictor::decoder::{DecodeSpec, Decoded};
use dlc_storage::{Body, IoThreads, RootError, Shares, SourceError};
use dlc_types::input_result::InputFailure;
use dlc_types::is_shorter;
use dlc_types::parts::ShortDigest;
use dlc_types::source::listing::Locator;

use self::running::{OverdueChunk, RunningChunks};
use super::inputs::{InputKey, check_file_size, error_row, unavailable};
use super::sources::{JobSources, STALL_POLL_PERIOD, VerifiedRoot};

/// Minimum memory budget for the files and pixels that are being read or decoded, in bytes. A group
/// of files that runs alone may exceed the budget.
const RUNNING_BYTES_MIN: u64 = 48 << 20;
/// Memory budget for the files that are being read or decoded, per compute thread, in bytes.
const RUNNING_BYTES_PER_THREAD: u64 = 16 << 20;
/// Maximum number of chunks (groups of files that are read together) in progress per I/O thread.
/// Two keep a thread reading while its previous chunk is decoded. More would delay a new task,
/// which waits behind the running chunks.
const RUNNING_CHUNKS_PER_THREAD: usize = 2;
/// Maximum total size of the files that are read together, in bytes. A larger file is read alone.
const CHUNK_BYTES_MAX: u64 = 1 << 20;
/// Maximum number of images that are decoded as one group if their files are in memory already.
const MEMORY_CHUNK_INPUTS_MAX: usize = 8;
/// Maximum number of inputs that are read together from one shard.
const SHARD_CHUNK_INPUTS_MAX: usize = 64;
const SHARD_CHUNK_BYTES_MAX: u64 = 16 << 20;
/// The size that is assumed for a file of unknown size, such as an entry of a list of paths.
const UNKNOWN_BYTES: u64 = 512 << 10;
/// How long a read may make no progress before its input is handed back to the coordinator, so that
/// the task still finishes on time.
const POSTPONE_AFTER: Duration = Duration::from_secs(8);
const _: () =
    assert!(is_shorter(POSTPONE_AFTER.saturating_add(STALL_POLL_PERIOD), TASK_DEADLINE_MIN));
/// How long a read may make no progress before its input is reported as unavailable.
const FAIL_AFTER: Duration = Duration::from_secs(50);
const _: () = assert!(is_shorter(POSTPONE_AFTER, FAIL_AFTER));

/// An input to read and decode.
pub(crate) struct ReadRequest {
    pub(crate) key: InputKey,
    pub(crate) file: SharedFile,
    /// The encoded image, if the node has already read it while listing its shard.
    pub(crate) image: Option<EncodedImage>,
    /// See [`TaskInput::version`](dlc_messages::scheduler::task::TaskInput::version).
    pub(crate) version: Option<u64>,
    /// Whether the decoded image must have the digest of its file.
    pub(crate) needs_digest: bool,
    pub(crate) spec: Arc<DecodeSpec>,
}

/// The result of a [`ReadRequest`].
pub(crate) struct FinishedRead {
    pub(crate) key: InputKey,
    pub(crate) decoded: Decoded,
}

/// The location against which an input's [`Locator`] is resolved.
#[derive(Clone, PartialEq)]
enum Origin {
    /// The directory, bucket prefix or file that the job has as its dataset.
    Job(VerifiedRoot),
    /// A complete path or URL from a list file, which needs no root.
    Address {
        address: Arc<str>,
        /// See [`ReadRequest::version`].
        version: Option<u64>,
    },
}

impl Origin {
    fn path(&self) -> &str {
        let (Origin::Job(VerifiedRoot { path, .. }) | Origin::Address { address: path, .. }) = self;
        path
    }

    /// Returns the encoded image of each input. This may block forever.
    fn read(&self, shares: &Shares, inputs: &[Locator]) -> Vec<Result<Vec<u8>, SourceError>> {
        if inputs.is_empty() {
            return Vec::new();
        }
        let root = match self {
            Origin::Address { address, version } => {
                return vec![shares.read_entry(address, *version); inputs.len()];
            }
            Origin::Job(root) => root,
        };
        match open_verified(shares, root) {
            Ok(source) => source.read(inputs),
            Err(error) => vec![Err(error.into()); inputs.len()],
        }
    }
}

/// The location of an input, and its encoded image if that is already in memory.
#[derive(Clone)]
struct LocatedFile {
    origin: Origin,
    locator: Locator,
    /// The image, if the node has read it while listing its shard.
    image: Option<EncodedImage>,
    /// The downloaded image, if the input is a URL. URLs are downloaded before their task starts.
    downloaded: Option<Arc<Body>>,
}

#[derive(Clone)]
struct QueuedRead {
    key: InputKey,
    file: LocatedFile,
    spec: Arc<DecodeSpec>,
    needs_digest: bool,
    /// Whether this read is retried alone, because it stalled when it was grouped with other files.
    is_alone: bool,
}

struct DecodedChunk {
    number: u64,
    /// The decoded images or failures, in the order of the chunk's reads.
    inputs: Vec<Decoded>,
}

/// Schedules the `preprocess` thread's reads from shared directories and buckets, within limits on
/// memory and concurrency.
pub(crate) struct InPlaceReader {
    pub(crate) sources: JobSources,
    queue: VecDeque<QueuedRead>,
    /// The result of a chunk that was removed from here is ignored.
    running: RunningChunks,
    next_number: u64,
    /// The channel on which compute threads return decoded chunks. It is unbounded, because they
    /// must not block. The number of running chunks limits its length.
    sender: Sender<DecodedChunk>,
    decoded: Receiver<DecodedChunk>,
    /// The results that the next [`InPlaceReader::poll`] returns.
    finished: Vec<FinishedRead>,
    stalls_checked: Instant,
}

impl InPlaceReader {
    pub(crate) fn new(sources: JobSources) -> InPlaceReader {
        let (sender, decoded) = unbounded();
        InPlaceReader {
            sources,
            queue: VecDeque::new(),
            running: RunningChunks::default(),
            next_number: 0,
            sender,
            decoded,
            finished: Vec::new(),
            stalls_checked: Instant::now(),
        }
    }

    /// Returns whether reads wait for memory or for a thread.
    pub(crate) fn has_backlog(&self) -> bool {
        !self.queue.is_empty()
    }

    /// Returns the key of the first queued read.
    pub(crate) fn next_key(&self) -> Option<&InputKey> {
        self.queue.front().map(|read| &read.key)
    }

    /// Adds a read to the back of the queue.
    pub(crate) fn prefetch(&mut self, request: ReadRequest) {
        let read = self.locate(request);
        self.queue.extend(read);
    }

    /// Puts the reads of a task at the front of the queue, except reads that are already running.
    pub(crate) fn prioritize(&mut self, mut requests: Vec<ReadRequest>) {
        let keys: BTreeSet<&InputKey> = requests.iter().map(|request| &request.key).collect();
        let queued = self.queue.iter().filter(|read| read.is_alone).map(|read| read.key.clone());
        let alone: BTreeSet<InputKey> = queued.collect();
        self.queue.retain(|read| !keys.contains(&read.key));
        requests.retain(|request| !self.running.contains(&request.key));
        for request in requests.into_iter().rev() {
            if let Some(read) = self.locate(request) {
                let is_alone = alone.contains(&read.key);
                self.queue.push_front(QueuedRead { is_alone, ..read });
            }
        }
    }

    /// Starts queued reads, and returns those that have finished. Does not block.
    pub(crate) fn poll(&mut self) -> Vec<FinishedRead> {
        for DecodedChunk { number, inputs } in self.decoded.try_iter() {
            let Some(reads) = self.running.remove(number) else { continue };
            for (read, decoded) in reads.iter().zip(inputs) {
                self.finished.push(FinishedRead { key: read.key.clone(), decoded });
            }
        }
        if self.stalls_checked.elapsed() >= STALL_POLL_PERIOD {
            self.stalls_checked = Instant::now();
            self.postpone_stalled_reads();
        }
        while let Some(chunk) = self.next_chunk() {
            self.start(chunk);
        }
        std::mem::take(&mut self.finished)
    }

    /// Reports the inputs of stalled chunks as postponed or unavailable, again on every call. A
    /// stalled chunk of several files is requeued file by file, so that a hung file does not hold
    /// up the other files.
    fn postpone_stalled_reads(&mut self) {
        let describe = |limit: Duration| {
            format!("the file has not responded for {} s: check its storage", limit.as_secs())
        };
        for OverdueChunk { number, reads, silence } in self.running.find_overdue(POSTPONE_AFTER) {
            let failure = if silence >= FAIL_AFTER {
                unavailable(describe(FAIL_AFTER))
            } else {
                InputFailure::Postponed(describe(POSTPONE_AFTER))
            };
            self.finished.extend(fail(&reads, failure));
            if reads.len() > 1 {
                self.running.remove(number);
                let alone = |read: &QueuedRead| QueuedRead { is_alone: true, ..read.clone() };
                self.queue.extend(reads.iter().map(alone));
            }
        }
    }

    /// Blocks until [`InPlaceReader::poll`] may have results, or an operation of `select` is ready.
    pub(crate) fn wait<'a>(&'a self, mut select: Select<'a>) {
        if self.running.is_empty() {
            select.ready();
        } else {
            select.recv(&self.decoded);
            let _ = select.ready_timeout(STALL_POLL_PERIOD);
        }
    }

    /// Resolves the location of a request's input. If the input cannot be read, records the failure
    /// for the next poll and returns `None`.
    fn locate(&mut self, request: ReadRequest) -> Option<QueuedRead> {
        let located = locate_file(&self.sources, &request);
        let ReadRequest { key, spec, needs_digest, .. } = request;
        match located {
            Ok(file) => Some(QueuedRead { key, file, spec, needs_digest, is_alone: false }),
            Err(failure) => {
                self.finished.push(FinishedRead { key, decoded: Err(failure) });
                None
            }
        }
    }

    /// Takes the next group of files to read together from the queue, if the limits on concurrency
    /// and memory allow it.
    fn next_chunk(&mut self) -> Option<Arc<[QueuedRead]>> {
        let first = self.queue.front()?;
        let io_threads = self.sources.shares.threads(first.file.origin.path());
        let chunks_max = RUNNING_CHUNKS_PER_THREAD * io_threads.count_max();
        let load = self.running.load();
        if load.chunks >= chunks_max {
            return None;
        }
        let count = self.chunk_length(io_threads);
        let needed: u64 = self.queue.iter().take(count).map(QueuedRead::bytes).sum();
        let threads = compute_threads::count() as u64;
        let fits = load.bytes + needed <= RUNNING_BYTES_MIN.max(RUNNING_BYTES_PER_THREAD * threads);
        // A chunk that exceeds the whole budget must still run, but only on its own.
        if !fits && load.bytes > 0 {
            return None;
        }
        Some(self.queue.drain(..count).collect())
    }

    /// Returns how many reads from the front of the queue form the next chunk, which one of
    /// `threads` reads in a single operation.
    fn chunk_length(&self, threads: &IoThreads) -> usize {
        let first = &self.queue[0].file;
        let (files_max, bytes_max) = match first.locator.shard() {
            Some(_) if first.image.is_some() => (MEMORY_CHUNK_INPUTS_MAX, CHUNK_BYTES_MAX),
            Some(_) => (SHARD_CHUNK_INPUTS_MAX, SHARD_CHUNK_BYTES_MAX),
            None => (threads.reads_per_operation(), CHUNK_BYTES_MAX),
        };
        let mut bytes = 0;
        let mut count: usize = 0;
        for QueuedRead { file, is_alone, .. } in self.queue.iter().take(files_max) {
            bytes += file.bytes();
            let has_same_source =
                file.origin == first.origin && file.locator.shard() == first.locator.shard();
            if bytes > bytes_max || !has_same_source || *is_alone {
                break;
            }
            count += 1;
        }
        // A first read that is too large, or is retried alone, forms a chunk by itself.
        count.max(1)
    }

    fn start(&mut self, reads: Arc<[QueuedRead]>) {
        let number = self.next_number;
        self.next_number += 1;
        let sources = self.sources.clone();
        let threads = self.sources.shares.threads(reads[0].file.origin.path());
        let sender = self.sender.clone();
        let own_reads = reads.clone();
        let run = move || {
            let reads = own_reads;
            let contents = read_files(&sources, &reads);
            let mut digests = Vec::new();
            for (read, content) in reads.iter().zip(&contents) {
                let content = content.as_deref().ok().filter(|_| read.needs_digest);
                digests.push(content.map(ShortDigest::of));
            }
            // The decoder takes a closure that reads each file. These files are already read.
            let files = contents.into_iter().map(|content| || content);
            let inputs = reads.iter().map(|read| DecodeSpec::clone(&read.spec));
            decoder::spawn(files.zip(inputs), move |decoded| {
                let mut inputs = Vec::from_iter(decoded.into_iter().map(Result::flatten));
                for (input, digest) in inputs.iter_mut().zip(digests) {
                    if let Ok(image) = input {
                        image.digest = digest;
                    }
                }
                // Fails only during shutdown.
                let _ = sender.send(DecodedChunk { number, inputs });
            });
        };
        match threads.submit(run) {
            Ok(operation) => self.running.insert(number, reads, operation),
            Err(error) => self.finished.extend(fail(&reads, unavailable(error))),
        }
    }
}

impl LocatedFile {
    fn bytes(&self) -> u64 {
        let downloaded = self.downloaded.as_ref().map(|body| body.bytes().len() as u64);
        downloaded.or(self.locator.bytes()).unwrap_or(UNKNOWN_BYTES)
    }
}

impl QueuedRead {
    /// Estimates the memory for the encoded file and its decoded pixels, in bytes.
    fn bytes(&self) -> u64 {
        self.file.bytes() + self.spec.view_bytes_max() as u64
    }
}

fn fail(reads: &[QueuedRead], failure: InputFailure) -> impl Iterator<Item = FinishedRead> {
    reads
        .iter()
        .map(move |read| FinishedRead { key: read.key.clone(), decoded: Err(failure.clone()) })
}

/// Opens a job's input directory, unless it has been replaced since it was verified. May block.
fn open_verified(shares: &Shares, root: &VerifiedRoot) -> Result<Source, RootError> {
    let VerifiedRoot { path, selection, id, decompressors } = root;
    let source = Source::open(shares, path, selection.clone())?;
    if source.store().id() != *id {
        return Err(RootError::Replaced(path.as_ref().into()));
    }
    Ok(source.resuming(decompressors))
}

/// Determines where to read the input of `request`, or why it cannot be read now.
fn locate_file(sources: &JobSources, request: &ReadRequest) -> Result<LocatedFile, InputFailure> {
    let SharedFile { job, index, locator, .. } = request.file.clone();
    let locator = locator.map_err(error_row)?;
    let root =
        sources.verified_root(job).map_err(|fault| InputFailure::Postponed(fault.to_string()))?;
    let origin = match &locator {
        Locator::Address(address) => {
            Origin::Address { address: address.clone(), version: request.version }
        }
        _ => Origin::Job(root),
    };
    let downloaded = match locator.url() {
        None => None,
        Some(url) => match sources.downloader.result(job, index, url) {
            Some(Ok(body)) => Some(body),
            Some(Err(error)) => return Err(InputFailure::Unreadable(error.to_string())),
            None => return Err(InputFailure::Postponed("the URL is not downloaded yet".into())),
        },
    };
    let file = LocatedFile { origin, locator, image: request.image.clone(), downloaded };
    check_file_size(file.bytes())?;
    Ok(file)
}

/// Reads a group of files, which all have the same `Origin`. This may block forever.
fn read_files(sources: &JobSources, reads: &[QueuedRead]) -> Vec<Result<Vec<u8>, InputFailure>> {
    let mut in_memory = Vec::with_capacity(reads.len());
    let mut to_read = Vec::new();
    for QueuedRead { file, .. } in reads {
        let image = match &file.downloaded {
            Some(body) => Some(body.bytes().to_vec()),
            None => file.image.as_ref().map(|image| image.0.to_vec()),
        };
        if image.is_none() {
            to_read.push(file.locator.clone());
        }
        in_memory.push(image);
    }
    let mut from_storage = reads[0].file.origin.read(&sources.shares, &to_read).into_iter();
    let mut contents = Vec::with_capacity(reads.len());
    for image in in_memory {
        if let Some(image) = image {
            contents.push(Ok(image));
        } else if let Some(result) = from_storage.next() {
            contents.push(match result {
                Ok(image) => Ok(image),
                // Neither a retry nor another node could read this file.
                Err(error) if sources.shares.is_final(&error) => {
                    Err(InputFailure::Unreadable(error.to_string()))
                }
                Err(error) => Err(unavailable(error)),
            });
        }
    }
    contents
}
