//! Runs a model over local files, and skips images whose content digest is in the result cache.
//!
//! A run is a stream of outcomes in the order of the files, and holds only a window of them in
//! memory. It first looks up the fingerprint of every file, to learn which ones must be read. The
//! results of the others are loaded shortly before their turn. One that is missing or damaged by
//! then is read and computed like the rest.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;
use std::time::SystemTime;

use crossbeam_channel::{Receiver, bounded};
use dlc_model::manifest::InputSpec;
use dlc_protocol::job::JobSpec;
use dlc_protocol::model::Model;
use dlc_protocol::outcome::Outcome;
use dlc_protocol::types::Digest;
use dlc_util::progress::{self, SkippingBar};
use dlc_util::signals::Interruptible;
use rayon::prelude::*;

use super::cache::{Cache, ResultCache};
use super::files::{FileContent, InputFile, has_image_extension};
pub use super::finished::{FileOutcome, FinishedFile};
use super::pipeline::{InferencePipeline, Progress};
use super::readers::{Claims, ReadFile, Reader};
use super::references::{CurrentShares, References};
use crate::error::JobError;
use crate::{Client, ClientError};

/// Maximum number of files in a batch.
const BATCH_MAX: usize = 4096;
/// Maximum number of files that are read before their turn. It exceeds the images that a job has
/// in flight, and bounds the outcomes that pile up behind a stalled file.
const READ_AHEAD_MAX: usize = 32_768;
/// Number of fingerprints that are looked up together.
const SCAN_CHUNK: usize = 1024;

/// A file that waits for its turn.
enum Slot {
    Cached { digest: Digest, outcome: Outcome },
    Read { content: FileContent<Digest>, fingerprint: Option<Digest> },
    InPlace(FileOutcome),
}

/// The cached results for a batch of files.
struct Lookups {
    /// One per file, `None` unless it is known.
    digests: Vec<Option<Digest>>,
    /// One per known file.
    outcomes: Vec<Option<Outcome>>,
}

/// One pass of a model over a list of local files, backed by the result cache.
pub struct CachedRun<'a> {
    /// The inputs.
    pub files: Arc<[InputFile]>,
    /// The results of this run and of earlier ones.
    results: ResultCache,
    /// Turns Ctrl-C into an error for as long as the run exists.
    pub interruptible: Interruptible,
    cache: Cache,
    progress: SkippingBar,
    pipeline: InferencePipeline<'a>,
    /// The digest of each file that is unchanged since an earlier run.
    known: Arc<[Option<Digest>]>,
    /// The results of the known files, in order.
    lookups: Receiver<Lookups>,
    /// By file index.
    slots: HashMap<usize, Slot>,
    claims: Arc<Claims>,
    /// The outcomes of claimed images.
    outcomes: HashMap<Digest, Outcome>,
    /// The files before this index were returned.
    returned: usize,
    /// The known files before this index were looked up.
    loaded: usize,
    /// The unknown files before this index were requested from the readers.
    requested: usize,
    /// The number of files that were requested, but not returned yet.
    read_ahead: usize,
}

impl<'a> CachedRun<'a> {
    /// Starts the job `spec` of `model` on the files without a cached result. Large images are
    /// cropped to `input` before they are sent.
    ///
    /// # Errors
    /// The node is unreachable or has not joined a cluster, or the job is refused.
    pub fn start(
        client: &'a mut Client,
        model: &Model,
        spec: JobSpec,
        input: InputSpec,
        files: Vec<InputFile>,
    ) -> Result<CachedRun<'a>, ClientError> {
        let files: Arc<[InputFile]> = files.into();
        let cache = Cache::of_user();
        let results = cache.results(model, &spec.output);
        let progress = SkippingBar::new(files.len() as u64, "inference");
        let scan = |files| {
            let known = find_known(files, &results);
            progress.skip(known.iter().flatten().count() as u64);
            known
        };
        let known: Arc<[_]> = files.par_chunks(SCAN_CHUNK).flat_map_iter(scan).collect();
        let lookups = spawn_lookups(known.clone(), results.clone());
        progress.bar.reset_eta();
        let claims = Arc::new(Claims::default());
        let shares = CurrentShares::default();
        let references = References::new(results.clone(), shares.clone());
        let reader = Reader {
            files: files.clone(),
            input,
            results: results.clone(),
            claims: claims.clone(),
            shares,
        };
        let interruptible = Interruptible::begin();
        let mut unknown = files.iter().zip(&known[..]).filter(|(_, digest)| digest.is_none());
        let count = unknown.clone().count();
        let mut pipeline = InferencePipeline::new(client, spec, reader.spawn(), references, count)?;
        // The job keeps its model available, however long the first file takes.
        if unknown.any(|(file, _)| has_image_extension(&file.path)) {
            pipeline.begin_job()?;
        }
        Ok(CachedRun {
            files,
            results,
            interruptible,
            cache,
            progress,
            pipeline,
            known,
            lookups,
            slots: HashMap::new(),
            claims,
            outcomes: HashMap::new(),
            returned: 0,
            loaded: 0,
            requested: 0,
            read_ahead: 0,
        })
    }

    /// Blocks until the next files are finished, and returns them in order. Returns `None` after
    /// the last file.
    ///
    /// # Errors
    /// The user interrupted the run, an input directory was lost, the job was refused or cancelled,
    /// or no node is reachable.
    pub fn next_batch(&mut self) -> Result<Option<Vec<FinishedFile>>, ClientError> {
        while self.returned < self.files.len() {
            self.interruptible.check()?;
            self.cache.commit_if_due();
            self.load_known()?;
            self.request_unknown();
            let progress = self.pipeline.poll_if_due()?;
            self.record(progress);
            let batch: Vec<_> = std::iter::from_fn(|| self.take_next()).take(BATCH_MAX).collect();
            if !batch.is_empty() {
                return Ok(Some(batch));
            }
            let progress = self.pipeline.poll_progress()?;
            self.record(progress);
        }
        self.pipeline.end_job_if_idle();
        self.cache.commit();
        self.progress.bar.finish_and_clear();
        Ok(None)
    }

    /// Loads the results of the next batch of known files, once the previous one is used up.
    fn load_known(&mut self) -> Result<(), JobError> {
        while self.loaded <= self.returned {
            let Lookups { digests, outcomes } =
                self.lookups.recv().map_err(|_| JobError::ThreadFailed)?;
            let mut outcomes = outcomes.into_iter();
            for (index, digest) in (self.loaded..).zip(digests) {
                let Some(digest) = digest else { continue };
                if let Some(outcome) = outcomes.next().flatten() {
                    self.slots.insert(index, Slot::Cached { digest, outcome });
                } else {
                    self.progress.unskip();
                    self.request(index);
                }
            }
            self.loaded += BATCH_MAX;
        }
        Ok(())
    }

    fn request_unknown(&mut self) {
        while self.requested < self.files.len() {
            if self.known[self.requested].is_none() {
                // The next file to return is always requested.
                if self.read_ahead >= READ_AHEAD_MAX && self.requested > self.returned {
                    return;
                }
                self.request(self.requested);
            }
            self.requested += 1;
        }
        self.pipeline.end_job_if_idle();
    }

    fn request(&mut self, index: usize) {
        self.read_ahead += 1;
        self.pipeline.request(index);
    }

    fn record(&mut self, Progress { read, submitted, rows, in_place }: Progress) {
        let files = (read.len() + in_place.finished.len()) as u64;
        self.progress.skip(files - submitted - in_place.computed);
        self.progress.bar.inc(rows.len() as u64 + in_place.computed);
        let finished = in_place.finished.into_iter();
        self.slots.extend(finished.map(|file| (file.index, Slot::InPlace(file.outcome))));
        for (digest, outcome) in rows {
            self.results.insert(&digest, &outcome);
            self.outcomes.insert(digest, outcome);
        }
        for ReadFile { index, content, fingerprint, outcome, .. } in read {
            if let (FileContent::Image(digest), Some(outcome)) = (&content, outcome) {
                self.outcomes.insert(*digest, outcome);
            }
            self.slots.insert(index, Slot::Read { content, fingerprint });
        }
    }

    /// Removes the next file from the window, if it is finished.
    fn take_next(&mut self) -> Option<FinishedFile> {
        let index = self.returned;
        let Entry::Occupied(slot) = self.slots.entry(index) else {
            return None;
        };
        if let Slot::Read { content: FileContent::Image(digest), .. } = slot.get()
            && !self.outcomes.contains_key(digest)
        {
            return None;
        }
        let outcome = match slot.remove() {
            Slot::Cached { digest, outcome } => FileOutcome::Image { digest, outcome },
            Slot::Read { content, fingerprint } => self.finish_read(content, fingerprint),
            Slot::InPlace(outcome) => {
                self.read_ahead -= 1;
                outcome
            }
        };
        self.returned += 1;
        Some(FinishedFile { index, outcome })
    }

    fn finish_read(
        &mut self,
        content: FileContent<Digest>,
        fingerprint: Option<Digest>,
    ) -> FileOutcome {
        self.read_ahead -= 1;
        let digest = match content {
            FileContent::Image(digest) => digest,
            FileContent::Invalid(reason) => return FileOutcome::Invalid(reason),
            FileContent::NotImage(reason) => return FileOutcome::NotImage(reason),
        };
        let outcome = self.outcomes[&digest].clone();
        if self.claims.remove(digest) {
            self.outcomes.remove(&digest);
        }
        if let Some(fingerprint) = fingerprint.filter(|_| !outcome.is_error()) {
            self.results.insert_file(&fingerprint, &digest);
        }
        FileOutcome::Image { digest, outcome }
    }
}

impl Drop for CachedRun<'_> {
    /// A run that fails or is interrupted keeps its results too.
    fn drop(&mut self) {
        self.cache.commit();
    }
}

/// Starts a thread that looks up each batch while the caller works on the previous one.
fn spawn_lookups(known: Arc<[Option<Digest>]>, results: ResultCache) -> Receiver<Lookups> {
    let (sender, receiver) = bounded(0);
    std::thread::spawn(move || {
        known.chunks(BATCH_MAX).all(|digests| {
            let present: Vec<Digest> = digests.iter().flatten().copied().collect();
            let lookups = Lookups { digests: digests.into(), outcomes: results.get(&present) };
            sender.send(lookups).is_ok()
        })
    });
    receiver
}

/// Returns the digest of each file that is unchanged since an earlier run gave it a result.
fn find_known(files: &[InputFile], results: &ResultCache) -> Vec<Option<Digest>> {
    let now = SystemTime::now();
    let identify = |file: &InputFile| {
        let _watch = progress::watch(&file.path);
        file.identify(&file.path.metadata().ok()?, now)
    };
    let fingerprints: Vec<Option<Digest>> = files.iter().map(identify).collect();
    let present: Vec<Digest> = fingerprints.iter().flatten().copied().collect();
    let mut digests = results.get_files(&present).into_iter();
    fingerprints.iter().map(|fingerprint| fingerprint.and_then(|_| digests.next()?)).collect()
}
