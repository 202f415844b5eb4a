//! Submits images in ephemeral jobs, and polls for their result rows.
//!
//! Batching is adaptive: while the cluster works on earlier jobs, images accumulate for the next
//! one. The first rows therefore arrive with low latency, and later jobs are large.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded, never, select};
use dlc_protocol::client::{LEASE_TTL, PUT_FILES_MAX, ReadRequest, Refusal, Reply};
use dlc_protocol::log::Change;
use dlc_protocol::scheduler::{JobCommand, JobGroup, ModelKey, Outcome, OutputKind};
use dlc_protocol::types::{Digest, FileName, JobId, WallTime};
use indicatif::ProgressBar;

use super::files::{FileContent, Image};
use crate::error::JobError;
use crate::failover::Failover;
use crate::{Client, ClientError, ask, transfer};

/// Minimum size of the next job, indexed by the number of jobs in flight. The last job may be
/// smaller.
///
/// Small first jobs give low latency, and large later ones give low overhead. Two jobs finish at
/// about the same time, because they share the nodes equally; a third is read and uploaded
/// meanwhile.
const JOB_IMAGES_MIN: [usize; 3] = [1, 8, 256];
/// A job is closed once its images reach this many bytes.
const JOB_BYTES_MAX: usize = 64 << 20;

/// Interval between polls for result rows.
const POLL_PERIOD: Duration = Duration::from_millis(40);
const EVENTS_MAX: usize = 1024;
/// Deadline for [`infer`]. It includes the time to load the model.
const INFER_TIMEOUT: Duration = Duration::from_secs(120);

enum Event {
    /// The file with this index was read.
    Read(usize, FileContent<Digest>),
    Submitted(Batch),
    Failed(ClientError),
}

/// The parameters that all jobs of one run share.
#[derive(Clone, PartialEq)]
pub struct JobSpec {
    /// Name and digest of the model.
    pub model: ModelKey,
    /// Shown in the `Dataset` column of `job_info`.
    pub title: String,
    /// The larger run that the jobs are part of, if any.
    pub group: Option<JobGroup>,
    /// The output to compute for each image.
    pub output_kind: OutputKind,
}

/// The images of one job.
struct Batch {
    job: JobId,
    /// All images, in the order of the rows.
    names: Vec<FileName>,
    /// The images that have no row yet.
    pending: BTreeMap<FileName, Image>,
}

impl Batch {
    /// Uploads the images and starts their job.
    fn submit(
        client: &mut Client,
        failover: &mut Failover,
        spec: &JobSpec,
        images: BTreeMap<FileName, Image>,
    ) -> Result<Batch, ClientError> {
        let describe = |(name, image): (&FileName, &Image)| {
            let content = transfer::Content::Bytes(image.bytes.clone(), image.digest);
            (name.clone(), content)
        };
        let files: Vec<_> = images.iter().map(describe).collect();
        let names = files.iter().map(|(name, _)| name.clone()).collect();
        let JobSpec { model, title, group, output_kind } = spec.clone();
        let inputs = Vec::new();
        let batch = 0;
        let at = WallTime(0);
        let bar = ProgressBar::hidden();
        let command = Change::Job(JobCommand::SubmitEphemeral {
            model,
            output_kind,
            title,
            group,
            inputs,
            batch,
            at,
        });
        let submit = |it: &mut Client| transfer::upload(it, files.clone(), command.clone(), &bar);
        let Reply::Submitted(job) = failover.run(client, submit)? else {
            return Err(client.unexpected());
        };
        Ok(Batch { job, names, pending: images })
    }

    /// Returns the new rows. `since_last_poll` tells a cancelled job from an expired lease.
    fn poll(
        &mut self,
        client: &mut Client,
        failover: &mut Failover,
        spec: &JobSpec,
        since_last_poll: Duration,
    ) -> Result<Vec<(Digest, Outcome)>, ClientError> {
        let is_pending = |name: &FileName| self.pending.contains_key(name);
        let first = self.names.iter().position(is_pending).unwrap_or_default();
        let request = ReadRequest::Rows {
            job: self.job,
            from: first as u32,
            count: (self.names.len() - first) as u32,
        };
        let read = |client: &mut Client| ask!(client.request(request.clone()), Reply::Rows);
        let rows = match failover.run(client, read) {
            Err(ClientError::Refused(Refusal::UnknownJob(job)))
                if since_last_poll < LEASE_TTL / 2 =>
            {
                return Err(JobError::Cancelled(job).into());
            }
            Err(ClientError::Refused(Refusal::UnknownJob(_))) => {
                // The job's lease has expired, so resubmit the remaining images.
                let images = std::mem::take(&mut self.pending);
                *self = Batch::submit(client, failover, spec, images)?;
                return Ok(Vec::new());
            }
            rows => rows?,
        };
        let new = rows.into_iter().filter_map(|row| {
            let image = self.pending.remove(&row.file)?;
            Some((image.digest, row.outcome))
        });
        Ok(new.collect())
    }

    /// Releases the job, so that the cluster discards it and its inputs.
    fn release(self, client: &mut Client, failover: &mut Failover) -> Result<(), ClientError> {
        let release = |client: &mut Client| client.change(JobCommand::Release(self.job));
        match failover.run(client, release) {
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
pub fn infer(
    client: &mut Client,
    spec: &JobSpec,
    images: Vec<Image>,
) -> Result<HashMap<Digest, Outcome>, ClientError> {
    let mut failover = Failover::default();
    let mut outcomes = HashMap::new();
    let started = Instant::now();
    for images in images.chunks(PUT_FILES_MAX) {
        let images = images.iter().map(|image| (image.name.clone(), image.clone()));
        let mut batch = Batch::submit(client, &mut failover, spec, images.collect())?;
        while !batch.pending.is_empty() && started.elapsed() < INFER_TIMEOUT {
            let last_poll = Instant::now();
            std::thread::sleep(POLL_PERIOD / 2);
            outcomes.extend(batch.poll(client, &mut failover, spec, last_poll.elapsed())?);
        }
        let timed_out = !batch.pending.is_empty();
        batch.release(client, &mut failover)?;
        if timed_out {
            return Err(JobError::TimedOut(INFER_TIMEOUT).into());
        }
    }
    Ok(outcomes)
}

/// The progress of an [`InferencePipeline`] since the previous poll.
#[derive(Default)]
pub(crate) struct Progress {
    /// Newly read files, with their indexes.
    pub(crate) read: Vec<(usize, FileContent<Digest>)>,
    /// New outcomes, with the digests of their images.
    pub(crate) rows: Vec<(Digest, Outcome)>,
}

/// Uploads a stream of images on a background thread, and collects their outcomes.
pub(crate) struct InferencePipeline<'a> {
    client: &'a mut Client,
    spec: JobSpec,
    failover: Failover,
    events: Receiver<Event>,
    /// Notifies the uploader of each finished job.
    job_finished: Sender<()>,
    batches: Vec<Batch>,
    /// When the cluster was last polled for rows.
    last_poll: Instant,
}

impl<'a> InferencePipeline<'a> {
    /// Starts consuming `contents`. Images whose digest is in `cached` are not submitted.
    ///
    /// # Errors
    /// The node is unreachable, or has not joined a cluster.
    pub(crate) fn start(
        client: &'a mut Client,
        spec: JobSpec,
        contents: Receiver<(usize, FileContent)>,
        cached: HashSet<Digest>,
    ) -> Result<InferencePipeline<'a>, ClientError> {
        let failover = Failover::discover(client)?;
        let (events, received) = bounded(EVENTS_MAX);
        let (job_finished, completions) = bounded(JOB_IMAGES_MIN.len());
        let uploader = Uploader {
            client: client.clone(),
            failover: failover.clone(),
            spec: spec.clone(),
            seen: cached,
            images: BTreeMap::new(),
            bytes: 0,
            events,
        };
        std::thread::spawn(move || uploader.run(contents, completions));
        Ok(InferencePipeline {
            client,
            spec,
            failover,
            events: received,
            job_finished,
            batches: Vec::new(),
            last_poll: Instant::now(),
        })
    }

    /// Blocks for up to one poll interval, and returns the files read and the rows received since
    /// the last call.
    ///
    /// # Errors
    /// An upload failed, a job was cancelled, or no node is reachable.
    pub(crate) fn poll_progress(&mut self) -> Result<Progress, ClientError> {
        let mut progress = Progress::default();
        let deadline = self.last_poll + POLL_PERIOD;
        loop {
            match self.events.recv_deadline(deadline) {
                Ok(Event::Read(index, read)) => progress.read.push((index, read)),
                Ok(Event::Submitted(batch)) => self.batches.push(batch),
                Ok(Event::Failed(error)) => return Err(error),
                Err(RecvTimeoutError::Timeout) => break,
                Err(RecvTimeoutError::Disconnected)
                    if self.batches.is_empty() && progress.read.is_empty() =>
                {
                    return Err(JobError::ThreadFailed.into());
                }
                // Everything is uploaded.
                Err(RecvTimeoutError::Disconnected) => {
                    std::thread::sleep(deadline.saturating_duration_since(Instant::now()));
                    break;
                }
            }
        }
        let client = &mut *self.client;
        let failover = &mut self.failover;
        let since_last_poll = self.last_poll.elapsed();
        for batch in &mut self.batches {
            let rows = batch.poll(client, failover, &self.spec, since_last_poll)?;
            progress.rows.extend(rows);
        }
        for batch in self.batches.extract_if(.., |batch| batch.pending.is_empty()) {
            batch.release(client, failover)?;
            // The uploader may already have exited.
            let _ = self.job_finished.send(());
        }
        self.last_poll = Instant::now();
        Ok(progress)
    }
}

impl Drop for InferencePipeline<'_> {
    /// Releases the outstanding jobs of an aborted run. If that fails, their leases soon expire.
    fn drop(&mut self) {
        let queued = self.events.try_iter().filter_map(|event| match event {
            Event::Submitted(batch) => Some(batch),
            _ => None,
        });
        for batch in self.batches.drain(..).chain(queued) {
            let release = JobCommand::Release(batch.job);
            if self.client.change(release).is_err() {
                return;
            }
        }
    }
}

/// Accumulates uncached images, and submits them as jobs.
struct Uploader {
    client: Client,
    failover: Failover,
    spec: JobSpec,
    /// Images that are cached, queued or in flight.
    seen: HashSet<Digest>,
    /// The images of the next job. `bytes` is their total size.
    images: BTreeMap<FileName, Image>,
    bytes: usize,
    events: Sender<Event>,
}

impl Uploader {
    /// Submits jobs until `contents` is exhausted. `completions` gets one message per finished job.
    /// Returns `None` if the pipeline was dropped first.
    fn run(
        mut self,
        contents: Receiver<(usize, FileContent)>,
        completions: Receiver<()>,
    ) -> Option<()> {
        let mut running = 0;
        let mut input_exhausted = false;
        while !(input_exhausted && self.images.is_empty()) {
            let is_full = self.images.len() >= PUT_FILES_MAX || self.bytes >= JOB_BYTES_MAX;
            let is_closed = is_full || input_exhausted;
            let is_enough = |minimum: &usize| is_closed || self.images.len() >= *minimum;
            if JOB_IMAGES_MIN.get(running).is_some_and(is_enough) {
                self.bytes = 0;
                running += 1;
                let images = std::mem::take(&mut self.images);
                let batch = Batch::submit(&mut self.client, &mut self.failover, &self.spec, images);
                let event = batch.map_or_else(Event::Failed, Event::Submitted);
                self.events.send(event).ok()?;
                continue;
            }
            let input = if is_closed { never() } else { contents.clone() };
            select! {
                recv(input) -> read => match read {
                    Ok((index, content)) => {
                        let event = Event::Read(index, self.enqueue(content));
                        self.events.send(event).ok()?;
                    }
                    Err(_) => input_exhausted = true,
                },
                recv(completions) -> completion => {
                    completion.ok()?;
                    running -= 1;
                }
            }
        }
        Some(())
    }

    /// Queues an image for the next job, unless it is cached or a duplicate.
    fn enqueue(&mut self, content: FileContent) -> FileContent<Digest> {
        match content {
            FileContent::Image(image) => {
                let digest = image.digest;
                if self.seen.insert(digest) {
                    self.bytes += image.bytes.len();
                    self.images.insert(image.name.clone(), image);
                }
                FileContent::Image(digest)
            }
            FileContent::Invalid(reason) => FileContent::Invalid(reason),
            FileContent::NotImage(reason) => FileContent::NotImage(reason),
        }
    }
}
