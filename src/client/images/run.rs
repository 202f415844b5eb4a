//! Finds out what a network says about photographs. The cluster computes each photograph only once, and the answer is kept.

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

pub struct Look<'a> {
    pub files: Arc<[Found]>,
    pub answers: Answers,
    pub bar: ProgressBar,
    /// What the files are, as far as that is known.
    read: Vec<Option<Content<Digest>>>,
    /// The image of each file that has not changed since.
    known: Records,
    /// By the indexes of the files.
    identities: Vec<Option<Digest>>,
    /// Everything is known about the files before this index.
    done: usize,
    /// `None` if nothing is left to compute.
    computation: Option<Computation<'a>>,
    pub interruptible: Interruptible,
}

impl<'a> Look<'a> {
    /// Begins to compute what nobody has asked of `model` before. `title` is what the cluster shows for that.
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
        let bar = progress::files(files.len() as u64, "look");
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

    /// Waits a little for news.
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
        // The caller may go on asking while it prints the rest.
        self.computation.take_if(|_| self.done == self.files.len());
        Ok(())
    }

    /// Waits until all photographs have their answers.
    pub fn finish(&mut self) -> Result<(), ClientError> {
        while self.computation.is_some() {
            self.wait()?;
        }
        self.bar.finish_and_clear();
        Ok(())
    }

    /// Whether everything is known about the file with this index.
    pub fn has(&self, index: usize) -> bool {
        match self.read.get(index) {
            Some(Some(Content::Image(image))) => self.answers.has(image),
            read => matches!(read, Some(Some(_))),
        }
    }

    /// The image and its answer, an error for an image that has none, or why the file is no image. To be called when
    /// everything is known about it.
    pub fn seen(&self, index: usize) -> Result<(Option<Digest>, Outcome), &str> {
        match self.read[index].as_ref().expect("it was read") {
            Content::Other(why) => Err(why),
            Content::Bad(why) => Ok((None, Outcome::Error(why.clone()))),
            Content::Image(image) => {
                let answer = self.answers.get(image);
                let broken = || Outcome::Error("its kept answer is broken".into());
                Ok((Some(*image), answer.unwrap_or_else(broken)))
            }
        }
    }
}
