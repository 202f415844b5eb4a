//! The *writer* of a job: the state machine, on one node at a time, that changes the job's table.
//!
//! | if a step fails because | the writer |
//! |---|---|
//! | the storage is slow, down or full, or withdraws a permission during the job | repeats the step after a pause, with fewer accesses at once, and under the same [table lease](crate::table::table_lease) |
//! | a file has vanished or appeared | drops what it knows, and acquires the next table lease, as a successor would |
//! | this node or this job can never write there | ends |
//!
//! The coordinator decides how long a writer may keep trying.

pub(crate) mod admission;
pub(crate) mod adoption;
pub(crate) mod closing;
pub(crate) mod opening;
pub(crate) mod session;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use dlc_types::parts::{WRITER_REPORT_INTERVAL, WriterActivity, WriterStatus};
use dlc_types::{JobId, Time};

use self::admission::{Admission, Decision};
use self::session::{Progress, Session};
use crate::environment::{Environment, Storage};
use crate::error::WriteError;
use crate::orders::{Goal, PendingPart, WriterOrders};
use crate::storage::batches::Batches;
use crate::storage::pacing::Pacing;
use crate::table::earlier::EarlierRows;
use crate::table::table_lease::TABLE_LEASE_TIME;

/// The interval between polls of the table lease while another job holds it.
const WATCH_INTERVAL: Duration = Duration::from_millis(500);
/// The pause before a writer starts over.
const RETRY_DELAY: Duration = Duration::from_secs(3);

/// What a writer tells its node.
#[derive(Clone, Debug)]
pub struct WriterReport {
    /// The job whose table is written.
    pub job: JobId,
    /// What the coordinator needs to know.
    pub status: WriterStatus,
    /// The index of the rows of earlier runs. It is sent once, when the destination is opened.
    pub earlier: Option<Arc<EarlierRows>>,
}

enum State {
    /// The writer checks the destination, and tries to acquire its table lease.
    Admission(Box<Admission>),
    /// The writer holds the table lease, and may change the table.
    Session(Box<Session>),
    Ended,
}

/// The state machine that writes a job's table according to its [`WriterOrders`]. The crate
/// documentation describes how to drive it.
pub struct Writer {
    orders: WriterOrders,
    state: State,
    status: WriterStatus,
    /// Whether this writer has failed to read a staged part, so that workers must use SDFS instead.
    /// See [`Adopted::is_staging_broken`](crate::writer::adoption::Adopted::is_staging_broken).
    is_staging_broken: bool,
    /// The lookup index of the rows of earlier runs, until it is moved into a `WriterReport`.
    earlier: Option<Arc<EarlierRows>>,
    /// The end of the pause after a failure. No step is made before then, even with new orders.
    retry_at: Time,
    /// Whether the reported failure is that of a step which is being repeated.
    is_repeating: bool,
    /// The [mount](crate::Storage::identify_mount) on which this writer has acquired a table lease.
    mount: Option<u64>,
    pacing: Pacing,
    /// The last reported status, and the time of that report.
    reported: Option<(WriterStatus, Time)>,
}

impl Writer {
    /// Creates a writer that has not looked at its destination yet.
    pub fn new(orders: WriterOrders) -> Writer {
        Writer {
            status: WriterStatus { generation: orders.generation, ..WriterStatus::default() },
            orders,
            state: State::Admission(Box::default()),
            is_staging_broken: false,
            earlier: None,
            retry_at: Time(0),
            is_repeating: false,
            mount: None,
            pacing: Pacing::default(),
            reported: None,
        }
    }

    /// Updates the instructions from the Raft log. They must have the same `generation`, which
    /// means that the table has not been reassigned. Call [`Writer::step`] next.
    pub fn handle_orders(&mut self, orders: WriterOrders) {
        // A part leaves the orders once the log knows what has become of it. Until then it must be
        // reported, and not be adopted again.
        let pending = BTreeSet::from_iter(orders.pending.iter().map(|part| part.file.blob.id));
        self.status.written.retain(|id| pending.contains(id));
        self.status.lost.retain(|id| pending.contains(id));
        self.orders = orders;
    }

    /// Makes one step, which may block and changes at most one batch of independent files. Returns
    /// the time of the next step, which is `now` unless the writer is waiting.
    pub fn step(&mut self, now: Time, environment: &dyn Environment) -> Time {
        let batches = self.pacing.batches(environment);
        let next = match self.try_step(now, batches) {
            Ok(next) => next,
            Err(error) => {
                self.retry_at = now + self.handle_error(error, batches);
                self.retry_at
            }
        };
        // The node takes a silent writer for stuck, so even an idle writer must be called.
        next.min(now + WRITER_REPORT_INTERVAL)
    }

    /// Ends a writer that the log has replaced, and deletes the files that it has only staged. May
    /// block.
    pub fn stop(self, environment: &dyn Environment) {
        if let State::Session(session) = self.state {
            session.destination.lease.discard_staged(environment.storage());
        }
    }

    /// Returns a report if the status has changed, or as a heartbeat. Call it after each step.
    pub fn poll_report(&mut self, now: Time) -> Option<WriterReport> {
        self.status.staging_epoch = match &self.state {
            State::Session(session) if !self.is_staging_broken => session.staging_epoch(),
            _ => None,
        };
        let left = if let State::Session(session) = &self.state { session.parts_left() } else { 0 };
        self.status.parts_left = left.next_multiple_of(10_usize.pow(left.max(1).ilog10()));
        if let Some((status, reported_at)) = &self.reported
            && *status == self.status
            && now < *reported_at + WRITER_REPORT_INTERVAL
        {
            return None;
        }
        self.reported = Some((self.status.clone(), now));
        let status = self.status.clone();
        Some(WriterReport { job: self.orders.job, status, earlier: self.earlier.take() })
    }

    fn try_step(&mut self, now: Time, batches: Batches) -> Result<Time, WriteError> {
        if now < self.retry_at {
            return Ok(self.retry_at);
        }
        let orders = &self.orders;
        match &mut self.state {
            // Without a `first_epoch`, the job has ended before it opened the table or computed a
            // row, so it need not wait for a table lease.
            State::Admission(_) if orders.goal == Goal::Abandon && orders.first_epoch.is_none() => {
                self.end(WriterActivity::Closed(None));
            }
            State::Admission(admission) => {
                let decision = admission.step(now, orders, batches.environment())?;
                return Ok(self.handle_decision(now, decision, batches.environment().storage()));
            }
            State::Session(session) => {
                let pending = unhandled_parts(orders, &self.status);
                let progress = session.step(now, orders, &pending, batches)?;
                return Ok(self.handle_progress(now, progress));
            }
            State::Ended => return Ok(now + WRITER_REPORT_INTERVAL),
        }
        Ok(now)
    }

    /// Acts on the `decision` of an admission step, and returns the time of the next step.
    fn handle_decision(&mut self, now: Time, decision: Decision, storage: &dyn Storage) -> Time {
        self.record_success();
        match decision {
            Decision::Undecided => {}
            Decision::Acquired(lease) => {
                self.mount = storage.identify_mount();
                self.state = State::Session(Session::new(*lease).into());
            }
            Decision::Wait(job) => {
                self.status.activity = WriterActivity::Waiting(format!(
                    "job {job} of an earlier or another cluster holds the lease of {}, which is \
                     taken over if it is not renewed for {} s",
                    self.orders.parts.root,
                    TABLE_LEASE_TIME.as_secs()
                ));
                return now + WATCH_INTERVAL;
            }
        }
        now
    }

    /// Records that a step has succeeded, which ends the failure of a repeated step.
    fn record_success(&mut self) {
        self.pacing.record_success();
        if self.is_repeating {
            self.is_repeating = false;
            self.status.activity = WriterActivity::Working;
        }
    }

    /// Updates the status with the `progress` of the last step, and returns the time of the next
    /// step.
    ///
    /// A failure that has made the writer start over stays in the status until rows are written. A
    /// new table lease does not clear it, because the writer may fail in the same way again.
    fn handle_progress(&mut self, now: Time, progress: Progress) -> Time {
        // A renewal may succeed while the storage still refuses the step that has failed.
        if !matches!(progress, Progress::Renewing) {
            self.record_success();
        }
        match progress {
            Progress::Busy | Progress::Renewing => {}
            Progress::Idle(until) => {
                // With nothing left to write, no part could ever show that a failure is over.
                if unhandled_parts(&self.orders, &self.status).is_empty() {
                    self.status.activity = WriterActivity::Working;
                }
                return until;
            }
            Progress::Opened(opened, earlier) => {
                // A new session after a failure opens the table again. The node has the earlier
                // rows already, and opening does not show that the failure is over.
                if self.status.opened.is_none() {
                    self.status.activity = WriterActivity::Working;
                    self.earlier = Some(earlier);
                }
                self.status.opened = Some(opened);
            }
            Progress::Adopted(adopted) => {
                if !adopted.written.is_empty() {
                    self.status.activity = WriterActivity::Working;
                }
                self.status.written.extend(adopted.written);
                self.status.lost.extend(adopted.lost);
                self.is_staging_broken |= adopted.is_staging_broken;
            }
            Progress::Closed(table) => self.end(WriterActivity::Closed(table)),
        }
        now
    }

    fn end(&mut self, activity: WriterActivity) {
        self.status.activity = activity;
        self.state = State::Ended;
    }

    /// Reports `error`, and prepares to repeat the step, starts over, or ends. Returns the pause
    /// before the next step.
    fn handle_error(&mut self, mut error: WriteError, batches: Batches) -> Duration {
        let storage = batches.environment().storage();
        // A mount may return, but a deleted table does not.
        if matches!(error, WriteError::LeaseMissing)
            && self.mount.is_some_and(|mount| storage.identify_mount() == Some(mount))
        {
            error = WriteError::Deleted;
        }
        self.status.activity = error.to_activity(&self.orders);
        let is_refused = matches!(self.status.activity, WriterActivity::Refused(_));
        let is_final = is_refused || matches!(self.status.activity, WriterActivity::Denied(_));
        self.is_repeating = error.is_repeatable() && !is_final;
        if self.is_repeating {
            return self.pacing.record_failure();
        }
        let next = if is_final { State::Ended } else { State::Admission(Box::default()) };
        if let State::Session(mut session) = std::mem::replace(&mut self.state, next) {
            let lease = &mut session.destination.lease;
            if is_refused && !lease.record.is_confirmed {
                lease.record.restore_settings();
            }
            if is_refused {
                // If this fails, the next run waits for the table lease to expire.
                lease.release(None);
                while !lease.is_idle() {
                    if lease.step(batches).is_err() {
                        break;
                    }
                }
            }
            lease.discard_staged(storage);
        }
        RETRY_DELAY
    }
}

/// Returns the parts in `orders` that `status` reports neither as written nor as lost.
fn unhandled_parts<'a>(orders: &'a WriterOrders, status: &WriterStatus) -> Vec<&'a PendingPart> {
    let handled = BTreeSet::from_iter(status.written.iter().chain(&status.lost));
    orders.pending.iter().filter(|part| !handled.contains(&part.file.blob.id)).collect()
}
