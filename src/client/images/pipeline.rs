//! Feeds images into a [`Session`]: a few from memory, or many from files that background threads
//! read and crop.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use crossbeam_channel::RecvTimeoutError;
use dlc_model::manifest::InputSpec;
use dlc_protocol::job::JobSpec;
use dlc_protocol::outcome::Outcome;
use dlc_protocol::types::Digest;

use super::files::{FileContent, Image};
use super::readers::{PreparedFile, ReadFile, Readers};
use super::references::{InPlaceProgress, References};
use super::session::Session;
use crate::error::JobError;
use crate::failover::Failover;
use crate::{Client, ClientError};

/// Interval between exchanges with the cluster.
const POLL_PERIOD: Duration = Duration::from_millis(40);
/// How long a poll waits for the readers if its caller has other work.
const BUSY_POLL_TIME: Duration = Duration::from_millis(2);
/// Interval between the exchanges of [`infer`], whose caller waits for few images.
const INFER_POLL_PERIOD: Duration = Duration::from_millis(10);
/// Deadline for [`infer`]. It includes the time to load the model.
const INFER_TIMEOUT: Duration = Duration::from_secs(120);

/// Runs inference on a few images, and blocks until all have an outcome, keyed by image digest.
/// Large images are cropped to `input` before they are sent. There is no failover.
///
/// # Errors
/// The job is refused or cancelled, the node is unreachable, or two minutes have passed.
pub fn infer(
    client: &mut Client,
    spec: &JobSpec,
    input: &InputSpec,
    images: Vec<Image>,
) -> Result<HashMap<Digest, Outcome>, ClientError> {
    let deadline = Instant::now() + INFER_TIMEOUT;
    let mut outcomes = HashMap::new();
    let mut session = Session::new(client, Failover::default(), spec.clone(), images.len());
    let mut images = images.into_iter().peekable();
    loop {
        let next_poll = Instant::now() + INFER_POLL_PERIOD;
        while session.has_room()
            && Instant::now() < next_poll
            && let Some(image) = images.next()
        {
            match image.for_model(input) {
                Ok(staged) => session.push(image.digest, staged),
                Err(error) => {
                    drop(outcomes.insert(image.digest, Outcome::Error(error.to_string())))
                }
            }
        }
        outcomes.extend(session.exchange()?.into_iter().map(|row| (row.key, row.outcome)));
        if session.is_idle() && images.peek().is_none() {
            return Ok(outcomes);
        }
        if Instant::now() >= deadline {
            return Err(JobError::TimedOut(INFER_TIMEOUT).into());
        }
        if !session.has_backlog() {
            sleep_until(next_poll);
        }
    }
}

/// The progress of an [`InferencePipeline`] since the previous poll.
#[derive(Default)]
pub(crate) struct Progress {
    /// Newly read files.
    pub(crate) read: Vec<ReadFile>,
    /// How many of them went to the cluster.
    pub(crate) submitted: u64,
    /// New outcomes, with the digests of their images.
    pub(crate) rows: Vec<(Digest, Outcome)>,
    /// The other fields do not include the files that nodes read in place.
    pub(crate) in_place: InPlaceProgress,
}

/// Sends the images from the reader threads as fast as the cluster takes them, and collects their
/// outcomes.
pub(crate) struct InferencePipeline<'a> {
    session: Session<'a>,
    readers: Readers,
    references: References,
    /// The number of files that are still to come from `readers`.
    unread: usize,
    last_exchange: Instant,
}

impl<'a> InferencePipeline<'a> {
    /// Prepares a job of about `count` images from `readers`.
    ///
    /// # Errors
    /// The node is unreachable, or has not joined a cluster.
    pub(crate) fn new(
        client: &'a mut Client,
        spec: JobSpec,
        readers: Readers,
        references: References,
        count: usize,
    ) -> Result<InferencePipeline<'a>, ClientError> {
        let failover = Failover::discover(client)?;
        let session = Session::new(client, failover, spec, count);
        Ok(InferencePipeline {
            session,
            readers,
            references,
            unread: 0,
            last_exchange: Instant::now(),
        })
    }

    /// See [`Session::begin`]. It also learns the nodes' shares before the first file is read.
    pub(crate) fn begin_job(&mut self) -> Result<(), ClientError> {
        self.session.begin()?;
        self.exchange(&mut Progress::default())
    }

    /// Ends the job if every requested file has been read and has its row.
    pub(crate) fn end_job_if_idle(&mut self) {
        if self.unread == 0 && self.session.is_idle() {
            self.session.end();
        }
    }

    /// Has the file with this index read, and computed if necessary.
    pub(crate) fn request(&mut self, index: usize) {
        self.unread += 1;
        // If the readers are gone, the next poll reports that.
        let _ = self.readers.requests.send(index);
    }

    /// Keeps the job going while the caller has other work: polls briefly if a poll interval has
    /// passed.
    ///
    /// # Errors
    /// As for [`InferencePipeline::poll_progress`].
    pub(crate) fn poll_if_due(&mut self) -> Result<Progress, ClientError> {
        let mut progress = Progress::default();
        if self.last_exchange.elapsed() >= POLL_PERIOD {
            self.receive_until(Instant::now() + BUSY_POLL_TIME, &mut progress)?;
            self.exchange(&mut progress)?;
        }
        Ok(progress)
    }

    /// Blocks for about one poll interval, and returns the files read and the rows received since
    /// the last call.
    ///
    /// # Errors
    /// An input directory was lost, the job was refused or cancelled, or no node is reachable.
    pub(crate) fn poll_progress(&mut self) -> Result<Progress, ClientError> {
        let mut progress = Progress::default();
        let next_poll = Instant::now() + POLL_PERIOD;
        if !self.session.has_backlog() {
            let was_reading = self.unread > 0;
            self.receive_until(next_poll, &mut progress)?;
            let is_complete = was_reading && self.unread == 0;
            if !is_complete {
                sleep_until(next_poll);
            }
        }
        self.exchange(&mut progress)?;
        Ok(progress)
    }

    fn exchange(&mut self, progress: &mut Progress) -> Result<(), ClientError> {
        for row in self.session.exchange()? {
            if !self.references.expects(&row.key) {
                progress.rows.push((row.key, row.outcome));
                continue;
            }
            for index in self.references.record(row, &mut progress.in_place) {
                self.unread += 1;
                let _ = self.readers.declined.send(index);
            }
        }
        self.references.set_shares(&self.session.shares);
        self.last_exchange = Instant::now();
        Ok(())
    }

    /// Takes files from the readers until `deadline`, or until the cluster has enough images.
    fn receive_until(
        &mut self,
        deadline: Instant,
        progress: &mut Progress,
    ) -> Result<(), ClientError> {
        while self.unread > 0 && self.session.has_room() && Instant::now() < deadline {
            let file = match self.readers.read.recv_deadline(deadline) {
                Ok(file) => file?,
                Err(RecvTimeoutError::Timeout) => break,
                Err(RecvTimeoutError::Disconnected) => return Err(JobError::ThreadFailed.into()),
            };
            self.unread -= 1;
            self.submit(file, progress);
        }
        Ok(())
    }

    fn submit(&mut self, file: PreparedFile, progress: &mut Progress) {
        match file {
            PreparedFile::Read(mut file) => {
                if let FileContent::Image(digest) = &file.content
                    && let Some(image) = file.input.take()
                {
                    self.session.push(*digest, image);
                    progress.submitted += 1;
                }
                progress.read.push(file);
            }
            PreparedFile::Referenced { index, image } => {
                if let Some(new) = self.references.add(index, image, &mut progress.in_place) {
                    self.session.push(new.key, new.image);
                }
            }
        }
    }
}

fn sleep_until(time: Instant) {
    std::thread::sleep(time.saturating_duration_since(Instant::now()));
}
