//! Feeds images into a [`Session`]: a few from memory, or many from files that background threads
//! read and crop.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError};
use dlc_model::preprocess::ImageError;
use dlc_protocol::scheduler::Outcome;
use dlc_protocol::staging::StagedImage;
use dlc_protocol::types::Digest;

use super::files::{FileContent, Image};
use super::session::{JobSpec, Session};
use crate::error::JobError;
use crate::failover::Failover;
use crate::{Client, ClientError};

/// Interval between exchanges with the cluster.
const POLL_PERIOD: Duration = Duration::from_millis(40);
/// The same for [`infer`], whose caller waits for few images.
const INFER_POLL_PERIOD: Duration = Duration::from_millis(10);
/// Deadline for [`infer`]. It includes the time to load the model.
const INFER_TIMEOUT: Duration = Duration::from_secs(120);

/// Runs inference on a few images, and blocks until all have an outcome, keyed by image digest.
/// There is no failover.
///
/// # Errors
/// The job is refused or cancelled, the node is unreachable, or two minutes have passed.
pub fn infer(
    client: &mut Client,
    spec: &JobSpec,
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
            match image.for_model(&spec.input) {
                Ok(staged) => session.push(image.digest, staged),
                Err(error) => {
                    drop(outcomes.insert(image.digest, Outcome::Error(error.to_string())))
                }
            }
        }
        outcomes.extend(session.exchange()?);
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

/// An image that a reader thread has prepared.
pub(crate) struct PreparedImage {
    pub(crate) digest: Digest,
    /// What to send. `None` if the image is cached, or a duplicate of one that is sent.
    pub(crate) input: Option<Result<StagedImage, ImageError>>,
}

/// The progress of an [`InferencePipeline`] since the previous poll.
#[derive(Default)]
pub(crate) struct Progress {
    /// Newly read files, with their indexes.
    pub(crate) read: Vec<(usize, FileContent<Digest>)>,
    /// New outcomes, with the digests of their images.
    pub(crate) rows: Vec<(Digest, Outcome)>,
}

/// Sends the images from the reader threads as fast as the cluster takes them, and collects their
/// outcomes.
pub(crate) struct InferencePipeline<'a> {
    session: Session<'a>,
    contents: Receiver<(usize, FileContent<PreparedImage>)>,
    /// The number of files that are still to come from `contents`.
    unread: usize,
}

impl<'a> InferencePipeline<'a> {
    /// Starts consuming `count` files from `contents`.
    ///
    /// # Errors
    /// The node is unreachable, or has not joined a cluster.
    pub(crate) fn start(
        client: &'a mut Client,
        spec: JobSpec,
        contents: Receiver<(usize, FileContent<PreparedImage>)>,
        count: usize,
    ) -> Result<InferencePipeline<'a>, ClientError> {
        let failover = Failover::discover(client)?;
        let session = Session::new(client, failover, spec, count);
        Ok(InferencePipeline { session, contents, unread: count })
    }

    /// Blocks for about one poll interval, and returns the files read and the rows received since
    /// the last call.
    ///
    /// # Errors
    /// The job was refused or cancelled, or no node is reachable.
    pub(crate) fn poll_progress(&mut self) -> Result<Progress, ClientError> {
        let mut progress = Progress::default();
        let next_poll = Instant::now() + POLL_PERIOD;
        if !self.session.has_backlog() {
            self.receive_until(next_poll, &mut progress)?;
            let is_complete = self.unread == 0 && !progress.read.is_empty();
            if !is_complete {
                sleep_until(next_poll);
            }
        }
        progress.rows.extend(self.session.exchange()?);
        Ok(progress)
    }

    /// Takes files from the readers until `deadline`, or until the cluster has enough images.
    fn receive_until(
        &mut self,
        deadline: Instant,
        progress: &mut Progress,
    ) -> Result<(), JobError> {
        while self.unread > 0 && self.session.has_room() && Instant::now() < deadline {
            let (index, content) = match self.contents.recv_deadline(deadline) {
                Ok(read) => read,
                Err(RecvTimeoutError::Timeout) => break,
                Err(RecvTimeoutError::Disconnected) => return Err(JobError::ThreadFailed),
            };
            self.unread -= 1;
            let content = content.map(|PreparedImage { digest, input }| {
                match input {
                    Some(Ok(image)) => self.session.push(digest, image),
                    Some(Err(error)) => {
                        progress.rows.push((digest, Outcome::Error(error.to_string())))
                    }
                    None => {}
                }
                digest
            });
            progress.read.push((index, content));
        }
        Ok(())
    }
}

fn sleep_until(time: Instant) {
    std::thread::sleep(time.saturating_duration_since(Instant::now()));
}
