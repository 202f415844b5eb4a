//! Submits images in ephemeral jobs, and polls for their result rows.
//!
//! Batching is adaptive: while the cluster works on earlier jobs, images accumulate for the next
//! one. The first rows therefore arrive with low latency, and later jobs are large.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded, never, select};
use dlc_protocol::client::{PUT_FILES_MAX, ReadRequest, Refusal, Reply, SILENCE_MAX};
use dlc_protocol::peer::Change;
use dlc_protocol::scheduler::{JobCommand, Outcome, Wanted};
use dlc_protocol::types::{Digest, FileName, JobId, WallTime};
use indicatif::ProgressBar;

use super::files::{Content, Image};
use crate::nodes::Nodes;
use crate::{Client, ClientError, ask, transfer};

/// Minimum size of the next job, indexed by the number of jobs in flight. The last job may be
/// smaller.
///
/// Small first jobs give low latency, and large later ones give low overhead. Two jobs finish at
/// about the same time, because they share the nodes equally; a third is read and uploaded
/// meanwhile.
const IMAGES_MIN: [usize; 3] = [1, 8, 256];
/// A job is closed once its images reach this many bytes.
const BYTES_MAX: usize = 64 << 20;

/// Interval between polls for result rows.
const POLL_PERIOD: Duration = Duration::from_millis(40);
const EVENTS_MAX: usize = 1024;
/// Deadline for [`infer`]. It includes the time to load the model.
const ANSWER_TIME: Duration = Duration::from_secs(120);
/// Title prefix of the jobs that the sorter page submits.
///
/// Three comma-separated integers follow: the page's id, the number of its images in earlier jobs,
/// and its total number of images.
pub const PAGE: &str = "page ";

enum Event {
    /// The file with this index was read.
    Read(usize, Content<Digest>),
    Submitted(Batch),
    Failed(ClientError),
}

/// The parameters that all jobs of one run share.
#[derive(Clone, PartialEq)]
pub struct Order {
    /// Name and digest of the model.
    pub model: (String, Digest),
    /// Shown in the `Dataset` column of `job_info`.
    pub title: String,
    /// The output to compute for each image.
    pub wanted: Wanted,
}

/// The images of one job.
struct Batch {
    job: JobId,
    /// All images, in the order of the rows.
    names: Vec<FileName>,
    /// The images that have no row yet.
    images: BTreeMap<FileName, Image>,
}

impl Batch {
    /// Uploads the images and starts their job.
    fn submit(
        client: &mut Client,
        nodes: &mut Nodes,
        order: &Order,
        images: BTreeMap<FileName, Image>,
    ) -> Result<Batch, ClientError> {
        let describe = |(name, image): (&FileName, &Image)| {
            let content = transfer::Content::Bytes(image.bytes.clone(), image.digest);
            (name.clone(), content)
        };
        let files: Vec<_> = images.iter().map(describe).collect();
        let names = files.iter().map(|(name, _)| name.clone()).collect();
        let Order { model, title, wanted } = order.clone();
        let (inputs, batch, at, bar) = (Vec::new(), 0, WallTime(0), ProgressBar::hidden());
        let attend = Change::Job(JobCommand::Attend { model, wanted, title, inputs, batch, at });
        let submit = |it: &mut Client| transfer::upload(it, files.clone(), attend.clone(), &bar);
        let Reply::Submitted(job) = nodes.run(client, submit)? else {
            return Err(client.unexpected());
        };
        Ok(Batch { job, names, images })
    }

    /// Returns the new rows. `since_last_poll` tells a cancelled job from an expired lease.
    fn poll(
        &mut self,
        client: &mut Client,
        nodes: &mut Nodes,
        order: &Order,
        silence: Duration,
    ) -> Result<Vec<(Digest, Outcome)>, ClientError> {
        let is_open = |name: &FileName| self.images.contains_key(name);
        let first = self.names.iter().position(is_open).unwrap_or_default();
        let request = ReadRequest::Rows {
            job: self.job,
            from: first as u32,
            count: (self.names.len() - first) as u32,
        };
        let read = |client: &mut Client| ask!(client.request(request.clone()), Reply::Rows);
        let rows = match nodes.run(client, read) {
            Err(ClientError::Refused(Refusal::UnknownJob(job))) if silence < SILENCE_MAX / 2 => {
                return Err(ClientError::Other(format!(
                    "job {job} was cancelled: run the same command again to continue"
                )));
            }
            Err(ClientError::Refused(Refusal::UnknownJob(_))) => {
                // The job's lease has expired, so resubmit the remaining images.
                let images = std::mem::take(&mut self.images);
                *self = Batch::submit(client, nodes, order, images)?;
                return Ok(Vec::new());
            }
            rows => rows?,
        };
        let new = rows.into_iter().filter_map(|row| {
            let image = self.images.remove(&row.file)?;
            Some((image.digest, row.outcome))
        });
        Ok(new.collect())
    }

    /// Releases the job, so that the cluster discards it and its inputs.
    fn end(self, client: &mut Client, nodes: &mut Nodes) -> Result<(), ClientError> {
        let finish = |client: &mut Client| client.change(JobCommand::Finish(self.job));
        match nodes.run(client, finish) {
            Ok(_) | Err(ClientError::Refused(Refusal::UnknownJob(_))) => Ok(()),
            Err(error) => Err(error),
        }
    }
}

/// Runs inference on a few images, and blocks until all have an outcome, keyed by image digest.
///
/// More than [`PUT_FILES_MAX`] images are split into consecutive jobs. There is no failover.
///
/// # Errors
/// A job is refused or cancelled, the node is unreachable, or two minutes have passed.
pub fn compute(
    client: &mut Client,
    order: &Order,
    images: Vec<Image>,
) -> Result<HashMap<Digest, Outcome>, ClientError> {
    let (mut nodes, mut answers, began) = (Nodes::default(), HashMap::new(), Instant::now());
    for images in images.chunks(PUT_FILES_MAX) {
        let images = images.iter().map(|image| (image.name.clone(), image.clone()));
        let mut batch = Batch::submit(client, &mut nodes, order, images.collect())?;
        while !batch.images.is_empty() && began.elapsed() < ANSWER_TIME {
            let asked = Instant::now();
            std::thread::sleep(POLL_PERIOD / 2);
            answers.extend(batch.poll(client, &mut nodes, order, asked.elapsed())?);
        }
        let is_late = !batch.images.is_empty();
        batch.end(client, &mut nodes)?;
        if is_late {
            return Err(Refusal::Failed("timed out waiting for inference results".into()).into());
        }
    }
    Ok(answers)
}

/// The progress of an [`InferencePipeline`] since the previous poll.
#[derive(Default)]
pub struct News {
    /// Newly read files, with their indexes.
    pub read: Vec<(usize, Content<Digest>)>,
    /// New outcomes, with the digests of their images.
    pub rows: Vec<(Digest, Outcome)>,
}

/// Uploads a stream of images on a background thread, and collects their outcomes.
pub struct Computation<'a> {
    client: &'a mut Client,
    order: Order,
    nodes: Nodes,
    events: Receiver<Event>,
    /// Notifies the uploader of each finished job.
    ended: Sender<()>,
    batches: Vec<Batch>,
    /// When the cluster was last polled for rows.
    asked: Instant,
}

impl<'a> Computation<'a> {
    /// Starts consuming `contents`. Images whose digest is in `cached` are not submitted.
    pub fn start(
        client: &'a mut Client,
        order: Order,
        contents: Receiver<(usize, Content)>,
        known: HashSet<Digest>,
    ) -> Result<Computation<'a>, ClientError> {
        let nodes = Nodes::find(client)?;
        let (events, received) = bounded(EVENTS_MAX);
        let (ended, ends) = bounded(IMAGES_MIN.len());
        let uploader = Uploader {
            client: client.clone(),
            nodes: nodes.clone(),
            order: order.clone(),
            known,
            images: BTreeMap::new(),
            bytes: 0,
            events,
        };
        std::thread::spawn(move || uploader.run(contents, ends));
        Ok(Computation {
            client,
            order,
            nodes,
            events: received,
            ended,
            batches: Vec::new(),
            asked: Instant::now(),
        })
    }

    /// Blocks for up to one poll interval, and returns the files read and the rows received since
    /// the last call.
    ///
    /// # Errors
    /// An upload failed, a job was cancelled, or no node is reachable.
    pub fn news(&mut self) -> Result<News, ClientError> {
        let mut news = News::default();
        let until = self.asked + POLL_PERIOD;
        loop {
            match self.events.recv_deadline(until) {
                Ok(Event::Read(index, read)) => news.read.push((index, read)),
                Ok(Event::Submitted(batch)) => self.batches.push(batch),
                Ok(Event::Failed(error)) => return Err(error),
                Err(RecvTimeoutError::Timeout) => break,
                Err(RecvTimeoutError::Disconnected)
                    if self.batches.is_empty() && news.read.is_empty() =>
                {
                    let why = "an image reader or uploader thread failed: report this as a bug";
                    return Err(ClientError::Other(why.into()));
                }
                // Everything is uploaded.
                Err(RecvTimeoutError::Disconnected) => {
                    std::thread::sleep(until.saturating_duration_since(Instant::now()));
                    break;
                }
            }
        }
        let (client, nodes) = (&mut *self.client, &mut self.nodes);
        let silence = self.asked.elapsed();
        for batch in &mut self.batches {
            let rows = batch.poll(client, nodes, &self.order, silence)?;
            news.rows.extend(rows);
        }
        for batch in self.batches.extract_if(.., |batch| batch.images.is_empty()) {
            batch.end(client, nodes)?;
            // The uploader may already have exited.
            let _ = self.ended.send(());
        }
        self.asked = Instant::now();
        Ok(news)
    }
}

impl Drop for Computation<'_> {
    /// Releases the outstanding jobs of an aborted run. If that fails, their leases soon expire.
    fn drop(&mut self) {
        let unread = self.events.try_iter().filter_map(|event| match event {
            Event::Submitted(batch) => Some(batch),
            _ => None,
        });
        for batch in self.batches.drain(..).chain(unread) {
            let end = JobCommand::Finish(batch.job);
            if self.client.change(end).is_err() {
                return;
            }
        }
    }
}

/// Accumulates uncached images, and submits them as jobs.
struct Uploader {
    client: Client,
    nodes: Nodes,
    order: Order,
    /// Images that are cached, queued or in flight.
    known: HashSet<Digest>,
    /// The images of the next job. `bytes` is their total size.
    images: BTreeMap<FileName, Image>,
    bytes: usize,
    events: Sender<Event>,
}

impl Uploader {
    /// Submits jobs until `contents` is exhausted. `completions` gets one message per finished job.
    /// Returns `None` if the pipeline was dropped first.
    fn run(mut self, contents: Receiver<(usize, Content)>, ends: Receiver<()>) -> Option<()> {
        let (mut running, mut is_last) = (0, false);
        while !(is_last && self.images.is_empty()) {
            let is_full = self.images.len() >= PUT_FILES_MAX || self.bytes >= BYTES_MAX;
            let is_closed = is_full || is_last;
            let is_enough = |wanted: &usize| is_closed || self.images.len() >= *wanted;
            if IMAGES_MIN.get(running).is_some_and(is_enough) {
                (self.bytes, running) = (0, running + 1);
                let images = std::mem::take(&mut self.images);
                let batch = Batch::submit(&mut self.client, &mut self.nodes, &self.order, images);
                let event = batch.map_or_else(Event::Failed, Event::Submitted);
                self.events.send(event).ok()?;
                continue;
            }
            let more = if is_closed { never() } else { contents.clone() };
            select! {
                recv(more) -> read => match read {
                    Ok((index, content)) => {
                        let event = Event::Read(index, self.gather(content));
                        self.events.send(event).ok()?;
                    }
                    Err(_) => is_last = true,
                },
                recv(ends) -> end => {
                    end.ok()?;
                    running -= 1;
                }
            }
        }
        Some(())
    }

    /// Queues an image for the next job, unless it is cached or a duplicate.
    fn gather(&mut self, content: Content) -> Content<Digest> {
        match content {
            Content::Image(image) => {
                let digest = image.digest;
                if self.known.insert(digest) {
                    self.bytes += image.bytes.len();
                    self.images.insert(image.name.clone(), image);
                }
                Content::Image(digest)
            }
            Content::Bad(why) => Content::Bad(why),
            Content::Other(why) => Content::Other(why),
        }
    }
}
