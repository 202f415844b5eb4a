//! The client's side of an ephemeral job: stages images on its node, and takes their rows.
//!
//! A [`Session`] keeps each image until its row has arrived. Whenever the cluster has lost the job
//! or its images, the session starts a new job with those that are left. See
//! [`dlc_protocol::staging`] for the whole data path.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use dlc_protocol::client::{LEASE_TTL, Refusal, Reply};
use dlc_protocol::job::{JobSpec, SourceSpec};
use dlc_protocol::outcome::Outcome;
use dlc_protocol::scheduler::JobCommand;
use dlc_protocol::staging::{
    CommonShares, Delivery, EXCHANGE_BYTES_MAX, EXCHANGE_IMAGES_MAX, Exchange, RowCursor,
    StagedImage,
};
use dlc_protocol::types::{Digest, JobId};

use crate::error::JobError;
use crate::failover::Failover;
use crate::{Client, ClientError, ask};

/// Images in flight per core of the cluster: a running task, the next one, and those on the way.
const IMAGES_PER_CORE: usize = 12;
/// A fast model gets a larger window: as many images as this many exchanges have returned rows.
const RATE_EXCHANGES: f32 = 50.0;
/// Limits of the images in flight. They are in memory both here and on the node.
const WINDOW_IMAGES_MAX: usize = 20_000;
const WINDOW_BYTES_MAX: usize = 512 << 20;
/// An exchange should take about this long, so that the lease survives on a slow link.
const EXCHANGE_TIME_TARGET: Duration = Duration::from_millis(500);
/// The most bytes of images in the first exchange.
const FIRST_EXCHANGE_BYTES: usize = 256 << 10;
/// The session fails if this many jobs in a row are lost without a single row.
const RESTARTS_MAX: u32 = 5;

/// An image that has no row yet.
struct PendingImage {
    /// The caller's key for the row.
    key: Digest,
    image: StagedImage,
}

/// The result for a staged image.
pub(crate) struct SessionRow {
    /// As given to [`Session::push`].
    pub(crate) key: Digest,
    pub(crate) outcome: Outcome,
    /// The digest of the file that a node has read for a reference.
    pub(crate) digest: Option<Digest>,
}

/// The position in the current job.
struct OpenJob {
    id: JobId,
    /// The node has all inputs before this index.
    staged: u32,
    cursor: RowCursor,
    /// No later than the last renewal of the lease.
    renewed: Instant,
}

/// A stream of images to the cluster, and of their rows back. Dropping it ends its job.
pub(crate) struct Session<'a> {
    client: &'a mut Client,
    failover: Failover,
    spec: JobSpec,
    /// `None` until there is an image.
    job: Option<OpenJob>,
    /// By input index in the current job.
    pending: BTreeMap<u32, PendingImage>,
    pending_bytes: usize,
    next_index: u32,
    /// How many more rows the caller expects.
    expected_rows: usize,
    /// The most bytes of images in the next exchange. One image is allowed, unless this is 0.
    exchange_bytes: usize,
    /// See [`Delivery::parallelism`].
    parallelism: usize,
    /// From the last exchange.
    pub(crate) shares: CommonShares,
    /// The rows of the last [`RATE_EXCHANGES`] exchanges, as an exponential moving sum.
    recent_rows: f32,
    restarts: u32,
}

impl<'a> Session<'a> {
    /// Prepares a job of about `expected_rows` images. It starts with the first one.
    pub(crate) fn new(
        client: &'a mut Client,
        failover: Failover,
        spec: JobSpec,
        expected_rows: usize,
    ) -> Session<'a> {
        Session {
            client,
            failover,
            spec,
            job: None,
            pending: BTreeMap::new(),
            pending_bytes: 0,
            next_index: 0,
            expected_rows,
            exchange_bytes: FIRST_EXCHANGE_BYTES,
            parallelism: 1,
            shares: CommonShares::default(),
            recent_rows: 0.0,
            restarts: 0,
        }
    }

    /// Returns whether the cluster needs more images to stay busy.
    pub(crate) fn has_room(&self) -> bool {
        let window = (IMAGES_PER_CORE * self.parallelism).max(self.recent_rows as usize);
        self.pending.len() < window.min(WINDOW_IMAGES_MAX) && self.pending_bytes < WINDOW_BYTES_MAX
    }

    /// Returns whether every image has its row.
    pub(crate) fn is_idle(&self) -> bool {
        self.pending.is_empty()
    }

    /// Returns whether the last exchange left images behind that the node would take.
    pub(crate) fn has_backlog(&self) -> bool {
        let is_behind = |job: &OpenJob| job.staged < self.next_index;
        self.exchange_bytes > 0 && self.job.as_ref().is_some_and(is_behind)
    }

    /// Queues an image for the next exchange. Its row will come with `key`.
    pub(crate) fn push(&mut self, key: Digest, image: StagedImage) {
        self.pending_bytes += image.bytes.len();
        self.pending.insert(self.next_index, PendingImage { key, image });
        self.next_index += 1;
    }

    /// Submits the job before its first image. From then on, its model stays available.
    ///
    /// # Errors
    /// The job is refused, or no node is reachable.
    pub(crate) fn begin(&mut self) -> Result<(), ClientError> {
        self.job = Some(self.submit()?);
        Ok(())
    }

    /// Ends the job, and drops its images. A later image starts a new one.
    pub(crate) fn end(&mut self) {
        self.pending.clear();
        self.pending_bytes = 0;
        self.next_index = 0;
        if let Some(job) = self.job.take() {
            self.release(job.id);
        }
    }

    /// Sends queued images, and returns the new rows. Call it several times a second.
    ///
    /// # Errors
    /// The job is refused or cancelled, no node can load its model, or no node is reachable.
    pub(crate) fn exchange(&mut self) -> Result<Vec<SessionRow>, ClientError> {
        let mut job = match self.job.take() {
            Some(job) => job,
            None if self.is_idle() => return Ok(Vec::new()),
            None => self.submit()?,
        };
        let result = self.exchange_with(&mut job);
        let lease_age = job.renewed.elapsed();
        self.job = Some(job);
        match result {
            Err(ClientError::Refused(Refusal::UnknownJob(job))) if lease_age < LEASE_TTL / 2 => {
                Err(JobError::Cancelled(job).into())
            }
            Err(ClientError::Refused(Refusal::UnknownJob(job) | Refusal::InputsLost(job))) => {
                self.restart(job).map(|()| Vec::new())
            }
            // The node is full. Taking rows frees its memory, so the next exchange does only that.
            Err(ClientError::Refused(Refusal::Busy)) => {
                self.exchange_bytes = 0;
                Ok(Vec::new())
            }
            rows => rows,
        }
    }

    fn exchange_with(&mut self, job: &mut OpenJob) -> Result<Vec<SessionRow>, ClientError> {
        let images = self.next_images(job.staged);
        let count = images.len() as u32;
        let bytes: usize = images.iter().map(|image| image.bytes.len()).sum();
        let request = Exchange { job: job.id, staged: job.staged, images, cursor: job.cursor };
        let started = Instant::now();
        let send = |client: &mut Client| ask!(client.request(request.clone()), Reply::Delivery);
        let Delivery { rows, digests, cursor, parallelism, shares } =
            self.failover.run(self.client, send)?;
        job.staged += count;
        job.cursor = cursor;
        job.renewed = started;
        self.exchange_bytes = next_exchange_bytes(self.exchange_bytes, bytes, started.elapsed());
        self.parallelism = parallelism.max(1) as usize;
        self.shares = shares;
        let mut new = Vec::with_capacity(rows.len());
        for (index, outcome) in rows {
            // After a takeover, a row may come twice.
            if let Some(PendingImage { key, image }) = self.pending.remove(&index) {
                // An exchange that was refused on its way may still have staged its images.
                job.staged = job.staged.max(index + 1);
                self.pending_bytes -= image.bytes.len();
                self.restarts = 0;
                new.push(SessionRow { key, outcome, digest: digests.get(&index).copied() });
            }
        }
        self.recent_rows += new.len() as f32 - self.recent_rows / RATE_EXCHANGES;
        self.expected_rows = self.expected_rows.saturating_sub(new.len());
        Ok(new)
    }

    /// Returns the images from index `first` on that fit into one exchange.
    fn next_images(&self, first: u32) -> Vec<StagedImage> {
        let mut images = Vec::new();
        let mut bytes = 0;
        for (_, PendingImage { image, .. }) in self.pending.range(first..) {
            let is_full = bytes >= self.exchange_bytes || images.len() == EXCHANGE_IMAGES_MAX;
            bytes += image.bytes.len();
            if is_full || bytes > EXCHANGE_BYTES_MAX {
                break;
            }
            images.push(image.clone());
        }
        images
    }

    fn submit(&mut self) -> Result<OpenJob, ClientError> {
        let expected = u32::try_from(self.expected_rows).unwrap_or(u32::MAX);
        let spec = JobSpec { source: SourceSpec::Client { expected }, ..self.spec.clone() };
        let command = JobCommand::from(spec);
        let renewed = Instant::now();
        let submit = |client: &mut Client| ask!(client.change(command.clone()), Reply::Submitted);
        let id = self.failover.run(self.client, submit)?;
        Ok(OpenJob { id, staged: 0, cursor: RowCursor::default(), renewed })
    }

    /// Replaces the job `lost` with a new one for the images that have no row.
    fn restart(&mut self, lost: JobId) -> Result<(), ClientError> {
        // A job without images cannot have a row.
        self.restarts += u32::from(!self.is_idle());
        if self.restarts > RESTARTS_MAX {
            return Err(Refusal::InputsLost(lost).into());
        }
        self.pending = (0..).zip(std::mem::take(&mut self.pending).into_values()).collect();
        self.next_index = self.pending.len() as u32;
        // Submit first: the old job keeps its model available, even if that was replaced.
        self.job = Some(self.submit()?);
        self.release(lost);
        Ok(())
    }

    /// Ends a job. If that fails, its lease soon expires.
    fn release(&mut self, job: JobId) {
        let _ = self.client.change(JobCommand::Release(job));
    }
}

impl Drop for Session<'_> {
    fn drop(&mut self) {
        self.end();
    }
}

/// Adapts the size limit of exchanges to the link, after one of `sent` bytes took `elapsed`.
fn next_exchange_bytes(limit: usize, sent: usize, elapsed: Duration) -> usize {
    let next = if elapsed > EXCHANGE_TIME_TARGET { sent / 2 } else { limit.max(2 * sent) };
    next.clamp(FIRST_EXCHANGE_BYTES, EXCHANGE_BYTES_MAX)
}
