//! Reads and decodes the inputs that are on a share, without ever blocking on it.
//!
//! ```text
//! preprocess ──► queue ──► the share's I/O threads ──► compute threads ──► preprocess
//! ```
//!
//! Each *chunk*, which is one file or a few small ones, passes the stages on its own, so reading
//! overlaps with decoding and inference.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use crossbeam_channel::{Receiver, Select, Sender, unbounded};
use dlc_model::convert::{ConvertError, UNCONVERTED_BYTES_MAX};
use dlc_model::manifest::Manifest;
use dlc_protocol::listing::{Locator, SharedFile};
use dlc_protocol::staging::{FileReference, REFERENCE_HEADER_BYTES};
use dlc_protocol::types::Digest;
use dlc_source::{FileError, ImageFiles, IoThreads, RootError, Shares, Source, SourceError};

use super::inputs::{Decoded, Failure, InPlaceInput, InputKey, Prepared, decode_file};
use super::load::LoadedModel;
use super::sources::{JobSources, NodeFault, STALL_POLL_PERIOD, VerifiedRoot};

/// Memory for the files and tensors of the running chunks: at least this much, and this much per
/// compute thread. A chunk that runs alone may exceed it.
const RUNNING_BYTES_MIN: u64 = 64 << 20;
const RUNNING_BYTES_PER_THREAD: u64 = 16 << 20;
/// Enough to keep the I/O threads busy while others decode. A task waits behind that many.
const RUNNING_CHUNKS_PER_THREAD: usize = 2;
/// Maximum size of a chunk with several files.
const CHUNK_BYTES_MAX: u64 = 256 << 10;

/// An input to read and decode.
pub(crate) struct ReadRequest {
    pub(crate) key: InputKey,
    pub(crate) input: InPlaceInput,
    pub(crate) model: Arc<LoadedModel>,
}

/// The result of a [`ReadRequest`].
pub(crate) struct FinishedRead {
    pub(crate) key: InputKey,
    pub(crate) decoded: Decoded,
}

/// What a locator is relative to.
#[derive(PartialEq)]
enum Origin {
    /// The root of a job, in whatever format.
    Job(VerifiedRoot),
    /// The directory of a reference, which is always a whole image file.
    Directory(Arc<str>),
}

impl Origin {
    fn path(&self) -> &str {
        let (Origin::Job(VerifiedRoot { path, .. }) | Origin::Directory(path)) = self;
        path
    }

    /// This may block forever.
    fn open(&self, shares: &Shares) -> Result<Box<dyn Source>, RootError> {
        match self {
            Origin::Job(VerifiedRoot { path, id }) => {
                let source = dlc_source::open(shares, path)?;
                let is_same = source.store().id() == *id;
                if is_same { Ok(source) } else { Err(RootError::Replaced(path.as_ref().into())) }
            }
            Origin::Directory(path) => Ok(Box::new(ImageFiles(shares.store(path)?))),
        }
    }
}

/// Where an input is, and what it must look like.
struct ExpectedFile {
    origin: Origin,
    locator: Locator,
    /// Known for a reference, whose row needs the digest of the whole file in return.
    header: Option<Digest>,
}

struct QueuedRead {
    key: InputKey,
    file: ExpectedFile,
    model: Arc<LoadedModel>,
}

struct RunningChunk {
    keys: Vec<InputKey>,
    bytes: u64,
    threads: IoThreads,
}

struct DecodedChunk {
    number: u64,
    /// In the order of [`RunningChunk::keys`].
    inputs: Vec<Decoded>,
}

/// The reads of the `preprocess` thread.
pub(crate) struct InPlaceReader {
    pub(crate) sources: JobSources,
    queue: VecDeque<QueuedRead>,
    /// By number. A chunk on a stalled share is removed, and its result is ignored.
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

    /// Queues a read behind all others.
    pub(crate) fn prefetch(&mut self, request: ReadRequest) {
        let read = self.locate(request);
        self.queue.extend(read);
    }

    /// Queues the reads of a task before all others. Those that are running are not repeated.
    pub(crate) fn prioritize(&mut self, mut requests: Vec<ReadRequest>) {
        let keys: BTreeSet<&InputKey> = requests.iter().map(|request| &request.key).collect();
        self.queue.retain(|read| !keys.contains(&read.key));
        let running: BTreeSet<&InputKey> = self.running.values().flat_map(|it| &it.keys).collect();
        requests.retain(|request| !running.contains(&request.key));
        for request in requests.into_iter().rev() {
            if let Some(read) = self.locate(request) {
                self.queue.push_front(read);
            }
        }
    }

    /// Starts queued reads, and returns those that have finished. Does not block.
    pub(crate) fn poll(&mut self) -> Vec<FinishedRead> {
        for DecodedChunk { number, inputs } in self.decoded.try_iter() {
            let keys = self.running.remove(&number).into_iter().flat_map(|chunk| chunk.keys);
            let reads = keys.zip(inputs).map(|(key, decoded)| FinishedRead { key, decoded });
            self.finished.extend(reads);
        }
        if self.stalls_checked.elapsed() >= STALL_POLL_PERIOD {
            self.stalls_checked = Instant::now();
            self.running.retain(|_, chunk| {
                let check = chunk.threads.check();
                check.inspect_err(|stall| self.finished.extend(fail(&chunk.keys, stall))).is_ok()
            });
        }
        while let Some(chunk) = self.next_chunk() {
            self.start(chunk);
        }
        std::mem::take(&mut self.finished)
    }

    /// Blocks until [`InPlaceReader::poll`] may have results, or `other` is ready.
    pub(crate) fn wait<T>(&self, other: &Receiver<T>) {
        let mut select = Select::new();
        select.recv(other);
        if self.running.is_empty() {
            select.ready();
        } else {
            select.recv(&self.decoded);
            let _ = select.ready_timeout(STALL_POLL_PERIOD);
        }
    }

    /// Returns `None` if the request fails without a read. The next poll reports that.
    fn locate(&mut self, ReadRequest { key, input, model }: ReadRequest) -> Option<QueuedRead> {
        match expect(&self.sources, input) {
            Ok(file) => Some(QueuedRead { key, file, model }),
            Err(failure) => {
                self.finished.push(FinishedRead { key, decoded: Err(failure) });
                None
            }
        }
    }

    /// Takes the next chunk from the queue, if there is room for it.
    fn next_chunk(&mut self) -> Option<Vec<QueuedRead>> {
        let first = self.queue.front()?;
        let io_threads = self.sources.shares.threads(first.file.origin.path()).ok();
        let chunks_max = RUNNING_CHUNKS_PER_THREAD * io_threads.map_or(1, IoThreads::count_max);
        if self.running.len() >= chunks_max {
            return None;
        }
        let files_max = io_threads.map_or(1, IoThreads::reads_per_operation);
        let mut file_bytes = 0;
        let belongs = |read: &&QueuedRead| {
            file_bytes += read.file.locator.span().length;
            file_bytes <= CHUNK_BYTES_MAX && read.file.origin == first.file.origin
        };
        let count = self.queue.iter().take(files_max).take_while(belongs).count().max(1);
        let needed: u64 = self.queue.iter().take(count).map(QueuedRead::bytes).sum();
        let used: u64 = self.running.values().map(|chunk| chunk.bytes).sum();
        let threads = rayon::current_num_threads() as u64;
        let fits = used + needed <= RUNNING_BYTES_MIN.max(RUNNING_BYTES_PER_THREAD * threads);
        (fits || self.running.is_empty()).then(|| self.queue.drain(..count).collect())
    }

    fn start(&mut self, reads: Vec<QueuedRead>) {
        let keys: Vec<InputKey> = reads.iter().map(|read| read.key.clone()).collect();
        let bytes = reads.iter().map(QueuedRead::bytes).sum();
        let number = self.next_number;
        self.next_number += 1;
        let shares = self.sources.shares.clone();
        let threads = shares.threads(reads[0].file.origin.path()).cloned();
        let sender = self.sender.clone();
        let run = move || {
            let contents = read_files(&shares, &reads);
            rayon::spawn(move || {
                let inputs = reads.iter().zip(contents);
                let inputs = inputs
                    .map(|(read, content)| decode(&read.file, &content?, &read.model.manifest));
                // Fails only during shutdown.
                let _ = sender.send(DecodedChunk { number, inputs: inputs.collect() });
            });
        };
        match threads.and_then(|threads| threads.submit(run).map(|()| threads)) {
            Ok(threads) => drop(self.running.insert(number, RunningChunk { keys, bytes, threads })),
            Err(error) => self.finished.extend(fail(&keys, &error)),
        }
    }
}

impl QueuedRead {
    /// Returns the size of the file and of its tensor.
    fn bytes(&self) -> u64 {
        self.file.locator.span().length
            + (size_of::<f32>() * self.model.manifest.input.len()) as u64
    }
}

fn fail(keys: &[InputKey], error: &RootError) -> impl Iterator<Item = FinishedRead> {
    let failure = || Failure::Node(error.clone().into());
    keys.iter().map(move |key| FinishedRead { key: key.clone(), decoded: Err(failure()) })
}

fn expect(sources: &JobSources, input: InPlaceInput) -> Result<ExpectedFile, Failure> {
    let file = match input {
        InPlaceInput::Listed(SharedFile { job, locator, .. }) => {
            let locator = locator.map_err(Failure::error_row)?;
            let root = sources.verified_root(job).map_err(Failure::Node)?;
            ExpectedFile { origin: Origin::Job(root), locator, header: None }
        }
        InPlaceInput::Referenced(FileReference { directory, name, stamp, header }) => {
            let locator = Locator::whole(name, stamp);
            ExpectedFile { origin: Origin::Directory(directory), locator, header: Some(header) }
        }
    };
    match file.locator.span().length {
        0..=UNCONVERTED_BYTES_MAX => Ok(file),
        bytes => Err(Failure::error_row(ConvertError::TooLarge(bytes))),
    }
}

/// Reads the files of a chunk, which have the same origin. This may block forever.
fn read_files(shares: &Shares, reads: &[QueuedRead]) -> Vec<Result<Vec<u8>, Failure>> {
    let source = match reads[0].file.origin.open(shares) {
        Ok(source) => source,
        Err(error) => {
            return reads.iter().map(|_| Err(Failure::Node(error.clone().into()))).collect();
        }
    };
    let locators: Vec<Locator> = reads.iter().map(|read| read.file.locator.clone()).collect();
    let contents = reads.iter().zip(source.read(&locators));
    contents.map(|(read, content)| check_content(&read.file, content)).collect()
}

fn check_content(
    expected: &ExpectedFile,
    content: Result<Vec<u8>, SourceError>,
) -> Result<Vec<u8>, Failure> {
    let content = content.map_err(|error| match error {
        SourceError::File(error) => Failure::error_row(error),
        SourceError::Root(cause) => {
            Failure::Node(NodeFault::Reading { input: expected.locator.clone(), cause })
        }
    })?;
    let header = &content[..content.len().min(REFERENCE_HEADER_BYTES)];
    if expected.header.is_some_and(|digest| digest != Digest::of(header)) {
        return Err(Failure::error_row(FileError::Changed));
    }
    Ok(content)
}

fn decode(file: &ExpectedFile, content: &[u8], manifest: &Manifest) -> Decoded {
    match decode_file(content, manifest) {
        Ok(image) => Ok(Prepared { digest: file.header.map(|_| Digest::of(content)), ..image }),
        Err(error) if error.is_missing_decoder() => Err(Failure::Node(NodeFault::Decoder(error))),
        Err(error) => Err(Failure::error_row(error)),
    }
}
