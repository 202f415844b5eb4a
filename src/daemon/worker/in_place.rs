//! Reads and decodes the inputs that are on a share, without ever blocking on it.
//!
//! ```text
//! preprocess ──► queue ──► the share's I/O threads ──► compute threads ──► preprocess
//! ```
//!
//! Each *chunk*, which is one file or a few small ones, passes the stages on its own, so reading
//! overlaps with decoding and inference. A task does not wait long for a read that is silent. The
//! read goes on, and a later task gets its result.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Select, Sender, unbounded};
use dlc_predictor::decoder::{self, DecodeSpec, Decoded};
use dlc_protocol::listing::{Locator, SharedFile};
use dlc_protocol::outcome::Outcome;
use dlc_protocol::task::EncodedImage;
use dlc_source::{Body, IoThreads, Operation, RootError, Shares, Source, SourceError};
use dlc_util::compute_threads;

use super::inputs::{InputKey, check_file_size, error_row, unavailable};
use super::sources::{JobSources, STALL_POLL_PERIOD, VerifiedRoot};

/// Memory for the files and pixels of the running chunks: at least this much, and this much per
/// compute thread. A chunk that runs alone may exceed it.
const RUNNING_BYTES_MIN: u64 = 48 << 20;
const RUNNING_BYTES_PER_THREAD: u64 = 16 << 20;
/// Enough to keep the I/O threads busy while others decode. A task waits behind that many.
const RUNNING_CHUNKS_PER_THREAD: usize = 2;
/// Maximum size of a chunk with several files.
const CHUNK_BYTES_MAX: u64 = 256 << 10;
/// Maximum number of inputs in a chunk of images that are in memory already.
const MEMORY_CHUNK_INPUTS_MAX: usize = 8;
/// The limits of a chunk whose inputs come from one shard, with one request.
const SHARD_CHUNK_INPUTS_MAX: usize = 64;
const SHARD_CHUNK_BYTES_MAX: u64 = 16 << 20;
/// The size that is assumed for the entry of a list.
const UNKNOWN_BYTES: u64 = 512 << 10;
/// A task postpones an input whose read is silent for this long, and so does not become late.
const SILENCE_MAX: Duration = Duration::from_secs(8);
/// After this long the read counts as failed, for as long as it stays silent.
const SILENCE_FAILURE: Duration = Duration::from_secs(50);

/// An input to read and decode.
pub(crate) struct ReadRequest {
    pub(crate) key: InputKey,
    pub(crate) input: SharedFile,
    /// See [`TaskInput::image`](dlc_protocol::task::TaskInput::image).
    pub(crate) image: Option<EncodedImage>,
    pub(crate) spec: Arc<DecodeSpec>,
}

/// The result of a [`ReadRequest`].
pub(crate) struct FinishedRead {
    pub(crate) key: InputKey,
    pub(crate) decoded: Decoded,
}

/// What a locator is relative to.
#[derive(Clone, PartialEq)]
enum Origin {
    /// The root of a job, in whatever format.
    Job(VerifiedRoot),
    /// The entry of a list, which needs no root.
    Address(Arc<str>),
}

impl Origin {
    fn path(&self) -> &str {
        let (Origin::Job(VerifiedRoot { path, .. }) | Origin::Address(path)) = self;
        path
    }

    /// Returns the encoded image of each input. This may block forever.
    fn read(&self, shares: &Shares, inputs: &[Locator]) -> Vec<Result<Vec<u8>, SourceError>> {
        let source = match self {
            _ if inputs.is_empty() => return Vec::new(),
            Origin::Address(address) => return vec![shares.read_address(address); inputs.len()],
            Origin::Job(VerifiedRoot { path, selection, id, decompressors }) => {
                Source::open(shares, path, selection.clone()).and_then(|source| {
                    let is_same = source.store().id() == *id;
                    if is_same {
                        Ok(source.resuming(decompressors))
                    } else {
                        Err(RootError::Replaced(path.as_ref().into()))
                    }
                })
            }
        };
        source.map_or_else(
            |error| vec![Err(error.into()); inputs.len()],
            |source| source.read(inputs),
        )
    }
}

/// Where an input is, and what it must look like.
#[derive(Clone)]
struct ExpectedFile {
    origin: Origin,
    locator: Locator,
    /// The image, if the node has read it together with its shard.
    image: Option<EncodedImage>,
    /// The image of a URL, which a task never requests itself.
    downloaded: Option<Arc<Body>>,
}

#[derive(Clone)]
struct QueuedRead {
    key: InputKey,
    file: ExpectedFile,
    spec: Arc<DecodeSpec>,
    /// Whether it needs a chunk of its own, because some file of its last one has hung.
    is_alone: bool,
}

struct RunningChunk {
    reads: Arc<[QueuedRead]>,
    bytes: u64,
    operation: Operation,
    /// Whether it has been silent for [`SILENCE_MAX`]. Other chunks no longer wait for its room.
    is_overdue: bool,
}

impl RunningChunk {
    fn keys(&self) -> impl Iterator<Item = &InputKey> {
        self.reads.iter().map(|read| &read.key)
    }
}

struct DecodedChunk {
    number: u64,
    /// In the order of [`RunningChunk::reads`].
    inputs: Vec<Decoded>,
}

/// The reads of the `preprocess` thread.
pub(crate) struct InPlaceReader {
    pub(crate) sources: JobSources,
    queue: VecDeque<QueuedRead>,
    /// By number. The result of a chunk that was removed is ignored.
    running: BTreeMap<u64, RunningChunk>,
    next_number: u64,
    /// The number of running chunks bounds this channel, and compute threads must not block on it.
    sender: Sender<DecodedChunk>,
    decoded: Receiver<DecodedChunk>,
    /// The results for the next poll.
    finished: Vec<FinishedRead>,
    stalls_checked: Instant,
}

impl InPlaceReader {
    pub(crate) fn new(sources: JobSources) -> InPlaceReader {
        let (sender, decoded) = unbounded();
        InPlaceReader {
            sources,
            queue: VecDeque::new(),
            running: BTreeMap::new(),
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

    /// Returns the read that starts next.
    pub(crate) fn next_key(&self) -> Option<&InputKey> {
        self.queue.front().map(|read| &read.key)
    }

    /// Queues a read behind all others.
    pub(crate) fn prefetch(&mut self, request: ReadRequest) {
        let read = self.locate(request);
        self.queue.extend(read);
    }

    /// Queues the reads of a task before all others. Those that are running are not repeated.
    pub(crate) fn prioritize(&mut self, mut requests: Vec<ReadRequest>) {
        let keys: BTreeSet<&InputKey> = requests.iter().map(|request| &request.key).collect();
        let queued = self.queue.iter().filter(|read| read.is_alone).map(|read| read.key.clone());
        let alone: BTreeSet<InputKey> = queued.collect();
        self.queue.retain(|read| !keys.contains(&read.key));
        let running: BTreeSet<&InputKey> =
            self.running.values().flat_map(RunningChunk::keys).collect();
        requests.retain(|request| !running.contains(&request.key));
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
            let Some(chunk) = self.running.remove(&number) else { continue };
            let reads = chunk
                .keys()
                .cloned()
                .zip(inputs)
                .map(|(key, decoded)| FinishedRead { key, decoded });
            self.finished.extend(reads);
        }
        if self.stalls_checked.elapsed() >= STALL_POLL_PERIOD {
            self.stalls_checked = Instant::now();
            self.postpone_silent_reads();
        }
        while let Some(chunk) = self.next_chunk() {
            self.start(chunk);
        }
        std::mem::take(&mut self.finished)
    }

    /// Reports the reads that are silent, each time that it is called. A chunk of several files is
    /// split up, so that one that hangs does not hold the others.
    fn postpone_silent_reads(&mut self) {
        for chunk in self.running.values_mut() {
            let silence = chunk.operation.silence();
            chunk.is_overdue = silence >= SILENCE_MAX;
            let describe = |limit: Duration| {
                format!("the file has not responded for {} s: check its storage", limit.as_secs())
            };
            if silence >= SILENCE_FAILURE {
                self.finished.extend(fail(&chunk.reads, unavailable(describe(SILENCE_FAILURE))));
            } else if chunk.is_overdue {
                self.finished.extend(fail(&chunk.reads, Outcome::Postponed(describe(SILENCE_MAX))));
            }
        }
        let is_shared =
            |_: &u64, chunk: &mut RunningChunk| chunk.is_overdue && chunk.reads.len() > 1;
        for (_, chunk) in self.running.extract_if(.., is_shared) {
            let reads = chunk.reads.iter().cloned();
            self.queue.extend(reads.map(|read| QueuedRead { is_alone: true, ..read }));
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

    /// Returns `None` if the request fails without a read. The next poll reports that.
    fn locate(
        &mut self,
        ReadRequest { key, input, image, spec }: ReadRequest,
    ) -> Option<QueuedRead> {
        match expect(&self.sources, input, image) {
            Ok(file) => Some(QueuedRead { key, file, spec, is_alone: false }),
            Err(failure) => {
                self.finished.push(FinishedRead { key, decoded: Err(failure) });
                None
            }
        }
    }

    /// Takes the next chunk from the queue, if there is room for it.
    fn next_chunk(&mut self) -> Option<Arc<[QueuedRead]>> {
        let first = self.queue.front()?;
        let io_threads = self.sources.shares.threads(first.file.origin.path());
        let chunks_max = RUNNING_CHUNKS_PER_THREAD * io_threads.count_max();
        let running = || self.running.values().filter(|chunk| !chunk.is_overdue);
        if running().count() >= chunks_max {
            return None;
        }
        let count = self.chunk_length(io_threads);
        let needed: u64 = self.queue.iter().take(count).map(QueuedRead::bytes).sum();
        let used: u64 = running().map(|chunk| chunk.bytes).sum();
        let threads = compute_threads::count() as u64;
        let fits = used + needed <= RUNNING_BYTES_MIN.max(RUNNING_BYTES_PER_THREAD * threads);
        (fits || used == 0).then(|| self.queue.drain(..count).collect())
    }

    /// Returns how many of the first queued reads can share an operation on `threads`.
    fn chunk_length(&self, threads: &IoThreads) -> usize {
        let first = &self.queue[0].file;
        let (files_max, bytes_max) = match first.locator.shard() {
            Some(_) if first.image.is_some() => (MEMORY_CHUNK_INPUTS_MAX, CHUNK_BYTES_MAX),
            Some(_) => (SHARD_CHUNK_INPUTS_MAX, SHARD_CHUNK_BYTES_MAX),
            None => (threads.reads_per_operation(), CHUNK_BYTES_MAX),
        };
        let mut bytes = 0;
        let belongs = |QueuedRead { file, is_alone, .. }: &&QueuedRead| {
            bytes += file.bytes();
            let is_beside =
                file.origin == first.origin && file.locator.shard() == first.locator.shard();
            bytes <= bytes_max && is_beside && !is_alone
        };
        self.queue.iter().take(files_max).take_while(belongs).count().max(1)
    }

    fn start(&mut self, reads: Arc<[QueuedRead]>) {
        let bytes = reads.iter().map(QueuedRead::bytes).sum();
        let number = self.next_number;
        self.next_number += 1;
        let sources = self.sources.clone();
        let threads = self.sources.shares.threads(reads[0].file.origin.path());
        let sender = self.sender.clone();
        let own_reads = reads.clone();
        let run = move || {
            let reads = own_reads;
            let contents = read_files(&sources, &reads);
            let files = contents.into_iter().map(|content| || content);
            let inputs = reads.iter().map(|read| DecodeSpec::clone(&read.spec));
            decoder::spawn(files.zip(inputs), move |decoded| {
                let inputs = decoded.into_iter().map(Result::flatten);
                // Fails only during shutdown.
                let _ = sender.send(DecodedChunk { number, inputs: inputs.collect() });
            });
        };
        match threads.submit(run) {
            Ok(operation) => {
                let chunk = RunningChunk { reads, bytes, operation, is_overdue: false };
                self.running.insert(number, chunk);
            }
            Err(error) => self.finished.extend(fail(&reads, unavailable(error))),
        }
    }
}

impl ExpectedFile {
    fn bytes(&self) -> u64 {
        let downloaded = self.downloaded.as_ref().map(|body| body.bytes().len() as u64);
        downloaded.or(self.locator.bytes()).unwrap_or(UNKNOWN_BYTES)
    }
}

impl QueuedRead {
    /// Returns the size of the file and of its pixels.
    fn bytes(&self) -> u64 {
        self.file.bytes() + self.spec.view_bytes_max() as u64
    }
}

fn fail(reads: &[QueuedRead], outcome: Outcome) -> impl Iterator<Item = FinishedRead> {
    reads
        .iter()
        .map(move |read| FinishedRead { key: read.key.clone(), decoded: Err(outcome.clone()) })
}

fn expect(
    sources: &JobSources,
    input: SharedFile,
    image: Option<EncodedImage>,
) -> Result<ExpectedFile, Outcome> {
    let SharedFile { job, index, locator, .. } = input;
    let locator = locator.map_err(error_row)?;
    let root = sources.verified_root(job).map_err(|fault| Outcome::Postponed(fault.to_string()))?;
    let origin = match &locator {
        Locator::Address(address) => Origin::Address(address.clone()),
        _ => Origin::Job(root),
    };
    let downloaded = match locator.url().map(|url| sources.downloader.result(job, index, url)) {
        None => None,
        Some(Some(Ok(body))) => Some(body),
        Some(Some(Err(error))) => return Err(Outcome::Unreadable(error.to_string())),
        Some(None) => return Err(Outcome::Postponed("the URL is not downloaded yet".into())),
    };
    let file = ExpectedFile { origin, locator, image, downloaded };
    check_file_size(file.bytes())?;
    Ok(file)
}

/// Reads the files of a chunk, which have the same origin. This may block forever.
fn read_files(sources: &JobSources, reads: &[QueuedRead]) -> Vec<Result<Vec<u8>, Outcome>> {
    let take = |QueuedRead { file, .. }: &QueuedRead| match &file.downloaded {
        Some(body) => Some(body.bytes().to_vec()),
        None => file.image.as_ref().map(|image| image.0.to_vec()),
    };
    let held = Vec::from_iter(reads.iter().map(take));
    let others = reads.iter().zip(&held).filter(|(_, image)| image.is_none());
    let others = Vec::from_iter(others.map(|(read, _)| read.file.locator.clone()));
    let mut others = reads[0].file.origin.read(&sources.shares, &others).into_iter();
    let contents = held.into_iter().filter_map(|image| image.map(Ok).or_else(|| others.next()));
    let outcome = |error: SourceError| match sources.shares.is_final(&error) {
        true => Outcome::Unreadable(error.to_string()),
        false => unavailable(error),
    };
    contents.map(|content| content.map_err(outcome)).collect()
}
