//! Runs a model over local files, and skips images whose content digest is in the result cache.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::SystemTime;

use dlc_protocol::client::PublishedModel;
use dlc_protocol::scheduler::{Outcome, Wanted};
use dlc_protocol::types::Digest;
use dlc_util::progress;
use dlc_util::signals::Interruptible;
use indicatif::ProgressBar;
use rayon::prelude::*;

use super::batches::Computation;
use super::cache::{Answers, Records, identity};
use super::files::{Content, Found};
use super::{batches, files};
use crate::{Client, ClientError};

/// One pass of a model over a list of local files, backed by the result cache.
pub struct Look<'a> {
    /// The inputs. Methods refer to them by index.
    pub files: Arc<[Found]>,
    /// The outcomes of this run and of earlier ones.
    pub answers: Answers,
    /// Counts the finished files.
    pub bar: ProgressBar,
    /// The content of each file, or `None` until it has been read.
    read: Vec<Option<Content<Digest>>>,
    /// Maps file fingerprints to image digests, so that unchanged files are not read again.
    known: Records,
    /// The fingerprint of each file.
    identities: Vec<Option<Digest>>,
    /// All files before this index are finished.
    done: usize,
    /// `None` if nothing is left to compute.
    computation: Option<Computation<'a>>,
    /// Turns Ctrl-C into an error for as long as the run exists.
    pub interruptible: Interruptible,
}

impl<'a> Look<'a> {
    /// Starts inference on the files without a cached result. `title` labels the jobs.
    pub fn start(
        client: &'a mut Client,
        model: &PublishedModel,
        wanted: Wanted,
        files: Vec<Found>,
        title: String,
    ) -> Result<Look<'a>, ClientError> {
        let files: Arc<[Found]> = files.into();
        let now = SystemTime::now();
        let identify = |file: &Found| identity(&file.whole, now);
        let (answers, (known, identities)) = rayon::join(
            || Answers::open(model, wanted),
            || (Records::open("files"), Vec::from_par_iter(files.par_iter().map(identify))),
        );
        let image = |identity: &Option<Digest>| {
            let image = Digest(known.get(identity.as_ref()?)?.try_into().ok()?);
            answers.has(&image).then_some(Content::Image(image))
        };
        let read: Vec<Option<Content<Digest>>> = identities.par_iter().map(image).collect();
        let bar = progress::files(files.len() as u64, "inference");
        let left = (0..files.len()).filter(|index| read[*index].is_none());
        let left: Vec<usize> = left.collect();
        progress::begin_at(&bar, (files.len() - left.len()) as u64);
        let interruptible = Interruptible::begin();
        let computation = if left.is_empty() {
            None
        } else {
            let order = batches::Order { model: model.model.key(), title, wanted };
            let contents = files::read_all(&files, left);
            let images: HashSet<Digest> = answers.images().collect();
            Some(Computation::start(client, order, contents, images)?)
        };
        Ok(Look {
            files,
            answers,
            bar,
            read,
            known,
            identities,
            done: 0,
            computation,
            interruptible,
        })
    }

    /// Blocks for up to one poll interval, and records the new results.
    ///
    /// # Errors
    /// The user interrupted the run, an upload failed, a job was cancelled, or no node is
    /// reachable.
    pub fn wait(&mut self) -> Result<(), ClientError> {
        self.interruptible.check()?;
        let Some(computation) = &mut self.computation else {
            return Ok(());
        };
        let news = computation.news()?;
        self.bar.inc(news.rows.len() as u64);
        self.answers.add(news.rows);
        let mut known = Vec::new();
        for (index, read) in news.read {
            let is_waiting = matches!(&read, Content::Image(image) if !self.answers.has(image));
            self.bar.inc(u64::from(!is_waiting));
            if let (Some(identity), Content::Image(image)) = (self.identities[index], &read) {
                known.push((identity, image.0.to_vec()));
            }
            self.read[index] = Some(read);
        }
        self.known.add(known);
        while self.has(self.done) {
            self.done += 1;
        }
        // Drop the finished pipeline, since the caller may keep polling while it prints the rest.
        self.computation.take_if(|_| self.done == self.files.len());
        Ok(())
    }

    /// Blocks until every file is finished.
    pub fn finish(&mut self) -> Result<(), ClientError> {
        while self.computation.is_some() {
            self.wait()?;
        }
        self.bar.finish_and_clear();
        Ok(())
    }

    /// Returns whether the file with this index has an outcome, or is known not to be an image.
    pub fn has(&self, index: usize) -> bool {
        match self.read.get(index) {
            Some(Some(Content::Image(image))) => self.answers.has(image),
            read => matches!(read, Some(Some(_))),
        }
    }

    /// Returns the image digest and the outcome of a finished file. An invalid image has an error
    /// outcome and no digest.
    ///
    /// # Errors
    /// The reason why the file is not an image.
    ///
    /// # Panics
    /// If the file has not been read yet: check [`CachedRun::is_finished`] first.
    pub fn seen(&self, index: usize) -> Result<(Option<Digest>, Outcome), &str> {
        match self.read[index].as_ref().expect("the file is finished") {
            Content::Other(why) => Err(why),
            Content::Bad(why) => Ok((None, Outcome::Error(why.clone()))),
            Content::Image(image) => {
                let answer = self.answers.get(image);
                let broken = || Outcome::Error("the cached result is corrupt".into());
                Ok((Some(*image), answer.unwrap_or_else(broken)))
            }
        }
    }
}
