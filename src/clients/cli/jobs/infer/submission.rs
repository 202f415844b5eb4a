//! Submits a job with `--out DIR/` together with its [`Landmark`](dlc_types::parts::Landmark),
//! and decides who removes the client's marker.
//!
//! The job needs the marker until its table is open. The nodes that see the marker then remove it,
//! and so does this command, because the nodes may lack the permission. If no node sees the marker,
//! only this command can remove it. So the command stays until the job has a writer or has failed.

use std::time::{Duration, Instant};

use dlc_client::jobs::{ClientView, PreparedJob};
use dlc_client::{Client, ClientError, jobs};
use dlc_messages::client::JobSummary;
use dlc_messages::scheduler::writer::PartsProgress;
use dlc_messages::timeouts::VISIBILITY_TIME;
use dlc_os::signals::Interruptible;
use dlc_os::terminal::notice;
use dlc_types::job::SinkSpec;
use dlc_types::source::address::is_in_bucket;
use dlc_types::{JobId, is_shorter};

use super::destination::DestinationError;
use crate::jobs::wait;
use crate::{CommandError, NodeKind};

/// How long `--detach` waits for the table to open. This is long enough to see another job renew
/// its lease.
const OPENING_TIME_MAX: Duration = Duration::from_secs(8);
/// How long `--detach` waits if the job has no writer yet. This is longer than the coordinator
/// waits for a node to see the marker.
const SEARCH_TIME_MAX: Duration = Duration::from_secs(15);
const _: () = assert!(is_shorter(VISIBILITY_TIME, SEARCH_TIME_MAX));
/// How long an interrupted command waits for its job to get a writer, before it cancels the job.
const INTERRUPTED_SEARCH_TIME: Duration = Duration::from_secs(3);
const POLL_PERIOD: Duration = Duration::from_millis(20);

/// A job that was just submitted. Dropping it removes the client's marker.
pub(super) struct Submission {
    job: JobId,
    calls_endpoint: bool,
    view: ClientView,
    /// Keeps Ctrl-C from ending the process while nothing else would remove the marker.
    interruptible: Option<Interruptible>,
}

impl Submission {
    /// Records what this machine sees at the job's destination, and submits the job.
    pub(super) fn new(
        client: &mut Client,
        prepared: PreparedJob,
        node: NodeKind,
    ) -> Result<Submission, ClientError> {
        let mut view = ClientView::default();
        let mut interruptible = None;
        let calls_endpoint = prepared.spec.output.calls_endpoint();
        // The marker is written after all uploads, so that it exists as briefly as possible.
        let job = prepared.submit_with(client, |client, mut spec| {
            interruptible = Some(Interruptible::begin());
            // A temporary node inherits this command's endpoint and credentials.
            if let SinkSpec::Parts(parts) = &mut spec.sink
                && !(node == NodeKind::Temporary && is_in_bucket(&parts.root))
            {
                view = ClientView::record(&parts.root, parts.run);
                parts.landmark = view.landmark();
            }
            jobs::submit(client, spec)
        })?;
        Ok(Submission { job, calls_endpoint, view, interruptible })
    }

    pub(super) fn job(&self) -> JobId {
        self.job
    }

    pub(super) fn calls_endpoint(&self) -> bool {
        self.calls_endpoint
    }

    /// Fails if the user has pressed Ctrl-C since the submission. The caller must handle any later
    /// Ctrl-C itself.
    pub(super) fn check_interrupt(&mut self) -> Result<(), ClientError> {
        Ok(self.interruptible.take().map_or(Ok(()), |interruptible| interruptible.check())?)
    }

    /// Waits until the table `out` is open, and leaves the job to the cluster. A timeout is not an
    /// error.
    pub(super) fn detach(mut self, client: &mut Client, out: &str) -> Result<JobId, CommandError> {
        let job = self.job;
        let latest = match self.await_opening(client) {
            Ok(latest) => latest,
            Err(error) => {
                self.interruptible = None;
                return Err(self.leave(client, error.into(), out));
            }
        };
        wait::check_completed(&latest)?;
        if needs_marker(&latest) {
            if let Some(problem) = &latest.info.problem {
                notice(&format!("job {job} waits: {problem}"));
            }
            self.view.leave_marker();
        }
        Ok(job)
    }

    fn await_opening(&self, client: &mut Client) -> Result<JobSummary, ClientError> {
        let started = Instant::now();
        loop {
            let latest = jobs::progress(client, self.job)?;
            let time_max = if needs_writer(&latest) { SEARCH_TIME_MAX } else { OPENING_TIME_MAX };
            if !needs_marker(&latest) || started.elapsed() >= time_max {
                return Ok(latest);
            }
            self.interruptible.iter().try_for_each(Interruptible::check)?;
            std::thread::sleep(POLL_PERIOD);
        }
    }

    /// Leaves the job to the cluster, because this command must end with `error`. Returns the error
    /// to report.
    pub(super) fn leave(self, client: &mut Client, error: CommandError, out: &str) -> CommandError {
        let Submission { job, view, .. } = self;
        if !matches!(error, CommandError::Client(ClientError::Interrupted)) {
            // The job may well go on without this command.
            view.leave_marker();
            return error;
        }
        match await_writer(client, job) {
            Ok(latest) if needs_writer(&latest) && view.has_marker() => {
                drop(view);
                wait::cancel(client, job);
                return DestinationError::JobWithdrawn { job, out: out.into() }.into();
            }
            Ok(latest) if !needs_marker(&latest) => drop(view),
            _ => view.leave_marker(),
        }
        DestinationError::JobLeftWriting { job, out: out.into() }.into()
    }
}

/// Waits for at most [`INTERRUPTED_SEARCH_TIME`] until `job` has a writer, and returns its state.
fn await_writer(client: &mut Client, job: JobId) -> Result<JobSummary, ClientError> {
    let started = Instant::now();
    loop {
        let latest = jobs::progress(client, job)?;
        if !needs_writer(&latest) || started.elapsed() >= INTERRUPTED_SEARCH_TIME {
            return Ok(latest);
        }
        std::thread::sleep(POLL_PERIOD);
    }
}

/// Returns the progress of the table of a job that has not ended.
fn unfinished_table(JobSummary { info, .. }: &JobSummary) -> Option<&PartsProgress> {
    info.parts.as_ref().map(|(_, progress)| progress).filter(|_| !info.status.has_ended())
}

fn needs_writer(latest: &JobSummary) -> bool {
    unfinished_table(latest).is_some_and(|table| table.writer.is_none())
}

fn needs_marker(latest: &JobSummary) -> bool {
    unfinished_table(latest).is_some_and(|table| !table.is_open)
}
