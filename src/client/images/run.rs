//! Runs a model over local files, and skips images whose content digest is in the result cache.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::SystemTime;

use dlc_protocol::client::PublishedModel;
use dlc_protocol::scheduler::{Outcome, OutputKind};
use dlc_protocol::types::Digest;
use dlc_util::progress;
use dlc_util::signals::Interruptible;
use indicatif::ProgressBar;
use parking_lot::Mutex;
use rayon::prelude::*;

use super::cache::{AppendLog, ResultCache, fingerprint};
use super::files::{self, FileContent, Image, InputFile};
use super::pipeline::{InferencePipeline, PreparedImage};
use super::session::JobSpec;
use crate::{Client, ClientError, registry};

/// What became of a finished file.
pub enum FileOutcome<'a> {
    /// The image was submitted, or its result was cached.
    Image {
        /// The digest of the image after any conversion to JPEG.
        digest: Digest,
        /// The model's output, or the node's error.
        outcome: Outcome,
    },
    /// An image that cannot be submitted, with the reason. It gets an error row.
    Invalid(&'a str),
    /// Not an image, with the reason. It gets no row.
    NotImage(&'a str),
}

impl FileOutcome<'_> {
    /// Returns the image's digest and its quantized embedding.
    ///
    /// # Errors
    /// Why the file has no embedding, as it would appear in an error row.
    pub fn embedding(&self) -> Result<(Digest, &[u8]), &str> {
        match self {
            FileOutcome::Image { digest, outcome: Outcome::Embedding(embedding) } => {
                Ok((*digest, embedding))
            }
            FileOutcome::Image { outcome, .. } => {
                Err(outcome.label().err().unwrap_or("the model returned no embedding"))
            }
            FileOutcome::Invalid(reason) | FileOutcome::NotImage(reason) => Err(reason),
        }
    }
}

/// One pass of a model over a list of local files, backed by the result cache.
pub struct CachedRun<'a> {
    /// The inputs. Methods refer to them by index.
    pub files: Arc<[InputFile]>,
    /// The outcomes of this run and of earlier ones.
    pub cache: ResultCache,
    /// Counts the finished files.
    pub bar: ProgressBar,
    /// The content of each file, or `None` until it has been read.
    contents: Vec<Option<FileContent<Digest>>>,
    /// Maps file fingerprints to image digests, so that unchanged files are not read again.
    digests: AppendLog,
    /// The fingerprint of each file.
    fingerprints: Vec<Option<Digest>>,
    /// All files before this index are finished.
    done: usize,
    /// `None` if nothing is left to compute.
    pipeline: Option<InferencePipeline<'a>>,
    /// Turns Ctrl-C into an error for as long as the run exists.
    pub interruptible: Interruptible,
}

impl<'a> CachedRun<'a> {
    /// Starts inference on the files without a cached result. `title` labels the jobs.
    ///
    /// # Errors
    /// The node is unreachable, or has not joined a cluster.
    pub fn start(
        client: &'a mut Client,
        model: &PublishedModel,
        output_kind: OutputKind,
        files: Vec<InputFile>,
        title: String,
    ) -> Result<CachedRun<'a>, ClientError> {
        let files: Arc<[InputFile]> = files.into();
        let now = SystemTime::now();
        let fingerprint_of = |file: &InputFile| fingerprint(&file.absolute, now);
        let (cache, (digests, fingerprints)) = rayon::join(
            || ResultCache::open(model, output_kind),
            || (AppendLog::open("files"), Vec::from_par_iter(files.par_iter().map(fingerprint_of))),
        );
        let image = |identity: &Option<Digest>| {
            let image = Digest(digests.get(identity.as_ref()?)?.try_into().ok()?);
            cache.contains(&image).then_some(FileContent::Image(image))
        };
        let file_contents: Vec<Option<FileContent<Digest>>> =
            fingerprints.par_iter().map(image).collect();
        let bar = progress::files(files.len() as u64, "inference");
        let uncached = (0..files.len()).filter(|index| file_contents[*index].is_none());
        let uncached: Vec<usize> = uncached.collect();
        progress::resume_at(&bar, (files.len() - uncached.len()) as u64);
        let interruptible = Interruptible::begin();
        let pipeline = if uncached.is_empty() {
            None
        } else {
            let input = registry::read_manifest(client, model)?.input;
            let spec = JobSpec { model: model.model.key(), input, title, group: None, output_kind };
            let seen: Mutex<HashSet<Digest>> = Mutex::new(cache.digests().collect());
            let prepare = move |image: Image| {
                let is_new = seen.lock().insert(image.digest);
                PreparedImage {
                    digest: image.digest,
                    input: is_new.then(|| image.for_model(&input)),
                }
            };
            let count = uncached.len();
            let contents = files::read_all(&files, uncached, prepare);
            Some(InferencePipeline::start(client, spec, contents, count)?)
        };
        Ok(CachedRun {
            files,
            cache,
            bar,
            contents: file_contents,
            digests,
            fingerprints,
            done: 0,
            pipeline,
            interruptible,
        })
    }

    /// Blocks for up to one poll interval, and records the new results.
    ///
    /// # Errors
    /// The user interrupted the run, the job was refused or cancelled, or no node is
    /// reachable.
    pub fn poll(&mut self) -> Result<(), ClientError> {
        self.interruptible.check()?;
        let Some(pipeline) = &mut self.pipeline else {
            return Ok(());
        };
        let update = pipeline.poll_progress()?;
        self.bar.inc(update.rows.len() as u64);
        self.cache.insert(update.rows);
        let mut digests = Vec::new();
        for (index, content) in update.read {
            let is_waiting =
                matches!(&content, FileContent::Image(image) if !self.cache.contains(image));
            self.bar.inc(u64::from(!is_waiting));
            if let (Some(fingerprint), FileContent::Image(image)) =
                (self.fingerprints[index], &content)
            {
                digests.push((fingerprint, image.0.to_vec()));
            }
            self.contents[index] = Some(content);
        }
        self.digests.append(digests);
        while self.is_finished(self.done) {
            self.done += 1;
        }
        // Drop the finished pipeline, since the caller may keep polling while it prints the rest.
        self.pipeline.take_if(|_| self.done == self.files.len());
        Ok(())
    }

    /// Blocks until every file is finished.
    ///
    /// # Errors
    /// As for [`CachedRun::poll`].
    pub fn finish(&mut self) -> Result<(), ClientError> {
        while self.pipeline.is_some() {
            self.poll()?;
        }
        self.bar.finish_and_clear();
        Ok(())
    }

    /// Returns whether the file with this index has an outcome, or is known not to be an image.
    pub fn is_finished(&self, index: usize) -> bool {
        match self.contents.get(index) {
            Some(Some(FileContent::Image(image))) => self.cache.contains(image),
            content => matches!(content, Some(Some(_))),
        }
    }

    /// Returns what became of the finished file with this index.
    ///
    /// # Panics
    /// If the file has not been read yet: check [`CachedRun::is_finished`] first.
    pub fn outcome(&self, index: usize) -> FileOutcome<'_> {
        match self.contents[index].as_ref().expect("the file is finished") {
            FileContent::NotImage(reason) => FileOutcome::NotImage(reason),
            FileContent::Invalid(reason) => FileOutcome::Invalid(reason),
            FileContent::Image(image) => {
                let outcome = self.cache.get(image);
                let corrupt = || Outcome::Error("the cached result is corrupt".into());
                FileOutcome::Image { digest: *image, outcome: outcome.unwrap_or_else(corrupt) }
            }
        }
    }
}
