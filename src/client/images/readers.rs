//! The background threads that read, hash and crop the files of a run.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::num::NonZero;
use std::sync::Arc;
use std::time::SystemTime;

use crossbeam_channel::{Receiver, Sender, bounded, select_biased, unbounded};
use dlc_model::manifest::InputSpec;
use dlc_protocol::outcome::Outcome;
use dlc_protocol::staging::StagedImage;
use dlc_protocol::types::Digest;
use parking_lot::Mutex;

use super::cache::ResultCache;
use super::files::{self, FileContent, InputError, InputFile, ReferencedImage};
use super::references::CurrentShares;

/// Capacity of the queue behind the reader threads. It bridges one exchange with the cluster.
const READ_QUEUE_MAX: usize = 64;

/// What a reader thread has made of a file.
pub(crate) enum PreparedFile {
    Read(ReadFile),
    Referenced { index: usize, image: ReferencedImage },
}

/// A file that a reader thread has read. An image with neither `outcome` nor `input` is a
/// duplicate of one that is still claimed.
pub(crate) struct ReadFile {
    pub(crate) index: usize,
    pub(crate) content: FileContent<Digest>,
    /// From the same open file as `content`.
    pub(crate) fingerprint: Option<Digest>,
    /// Set if the image is cached, or cannot be decoded.
    pub(crate) outcome: Option<Outcome>,
    /// Set if the cluster has to compute the image.
    pub(crate) input: Option<StagedImage>,
}

/// For each image, the number of files that were read and still need its outcome. Only the first
/// of them is looked up or computed.
#[derive(Default)]
pub(crate) struct Claims(Mutex<HashMap<Digest, usize>>);

impl Claims {
    /// Adds a claim, and returns whether it is the only one.
    fn add(&self, image: Digest) -> bool {
        let mut claims = self.0.lock();
        let count = claims.entry(image).or_default();
        *count += 1;
        *count == 1
    }

    /// Removes a claim, and returns whether it was the last one.
    pub(crate) fn remove(&self, image: Digest) -> bool {
        match self.0.lock().entry(image) {
            Entry::Occupied(mut count) if *count.get() > 1 => {
                *count.get_mut() -= 1;
                false
            }
            Entry::Occupied(count) => count.remove() == 1,
            Entry::Vacant(_) => true,
        }
    }
}

/// What the reader threads share.
pub(crate) struct Reader {
    pub(crate) files: Arc<[InputFile]>,
    pub(crate) input: InputSpec,
    pub(crate) results: ResultCache,
    pub(crate) claims: Arc<Claims>,
    pub(crate) shares: CurrentShares,
}

/// The channels of the reader threads, which end when this is dropped.
pub(crate) struct Readers {
    /// The indexes of the files to read, or to refer to. The run bounds their number.
    pub(crate) requests: Sender<usize>,
    /// Those whose references were declined. They are read first.
    pub(crate) declined: Sender<usize>,
    /// The files, in any order.
    pub(crate) read: Receiver<Result<PreparedFile, InputError>>,
}

impl Reader {
    /// Starts one thread per core.
    pub(crate) fn spawn(self) -> Readers {
        let (requests, indexes) = unbounded();
        let (declined, declined_indexes) = unbounded();
        let (sender, read) = bounded(READ_QUEUE_MAX);
        let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
        let reader = Arc::new(self);
        for _ in 0..cores.min(reader.files.len()) {
            let reader = reader.clone();
            let indexes = indexes.clone();
            let declined = declined_indexes.clone();
            let sender = sender.clone();
            let next = move || {
                select_biased! {
                    recv(declined) -> index => Some(reader.read(index.ok()?).map(PreparedFile::Read)),
                    recv(indexes) -> index => Some(reader.prepare(index.ok()?)),
                }
            };
            std::thread::spawn(move || {
                std::iter::from_fn(next).all(|file| sender.send(file).is_ok())
            });
        }
        Readers { requests, declined, read }
    }

    fn prepare(&self, index: usize) -> Result<PreparedFile, InputError> {
        let shares = self.shares.lock().clone();
        match files::refer(&self.files[index], &shares) {
            Some(image) => Ok(PreparedFile::Referenced { index, image }),
            None => self.read(index).map(PreparedFile::Read),
        }
    }

    fn read(&self, index: usize) -> Result<ReadFile, InputError> {
        let file = &self.files[index];
        let now = SystemTime::now();
        let mut fingerprint = None;
        let content = files::read(file, |metadata| fingerprint = file.identify(metadata, now))?;
        let mut outcome = None;
        let mut input = None;
        if let FileContent::Image(image) = &content
            && self.claims.add(image.digest)
        {
            outcome = self.results.get_one(image.digest);
            if outcome.is_none() {
                match image.for_model(&self.input) {
                    Ok(staged) => input = Some(staged),
                    Err(error) => outcome = Some(Outcome::Error(error.to_string())),
                }
            }
        }
        Ok(ReadFile {
            index,
            content: content.map(|content| content.digest),
            fingerprint,
            outcome,
            input,
        })
    }
}
