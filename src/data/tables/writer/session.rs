//! A writer's work under one [table lease](crate::table::table_lease): it reads which rows the
//! table already has, adds the workers' parts, and closes the table.

use std::sync::Arc;
use std::time::Duration;

use dlc_types::failpoints::Failpoint;
use dlc_types::parts::{DestinationFile, Opened, PartName, PartsSummary};
use dlc_types::{Time, failpoints};

use crate::environment::StorageError;
use crate::error::WriteError;
use crate::orders::{Goal, PendingPart, WriterOrders};
use crate::storage::batches::Batches;
use crate::table::destination::{Destination, Editor};
use crate::table::earlier::EarlierRows;
use crate::table::table_lease::{TABLE_LEASE_TIME, TableLease};
use crate::table::{common_columns, manifest};
use crate::writer::adoption::{Adopted, adopt};
use crate::writer::closing::Closing;
use crate::writer::opening::Opening;

/// The pause after a part could not be read from SDFS.
const READ_RETRY_DELAY: Duration = Duration::from_secs(1);
/// A part counts as unreadable once it has failed before and after this many renewals of the table
/// lease, which take about 30 s. An outage would stop the renewals too.
const RENEWALS_BEFORE_UNREADABLE: u64 = 8;

/// The result of one [`Session::step`].
pub(crate) enum Progress {
    Busy,
    /// The step has only worked on the renewal of the table lease.
    Renewing,
    /// There is nothing to do until this time, or until the Raft log brings new instructions.
    Idle(Time),
    Opened(Opened, Arc<EarlierRows>),
    /// These parts of the job have been added to the table, or were found to be lost.
    Adopted(Adopted),
    Closed(Option<PartsSummary>),
}

enum Phase {
    Opening(Opening),
    Adopting,
    Closing(Closing),
}

/// The state of a writer while it holds one table lease. A step that fails is repeated if
/// the error is [repeatable](WriteError::is_repeatable). Any other failure ends the session.
pub(crate) struct Session {
    pub(crate) destination: Destination,
    phase: Phase,
    /// The progress to report once the queued changes are durable.
    pending_progress: Option<Progress>,
    /// The part that has last had an I/O error, and the number of renewals at its first error.
    faulty_part: Option<(PartName, u64)>,
}

impl Session {
    pub(crate) fn new(lease: TableLease) -> Session {
        Session {
            destination: Destination::new(lease),
            phase: Phase::Opening(Opening::new()),
            pending_progress: None,
            faulty_part: None,
        }
    }

    /// Returns the epoch of this session's table lease. Returns `None` while the table is being
    /// opened or closed, and so takes no parts from workers.
    pub(crate) fn staging_epoch(&self) -> Option<u32> {
        match self.phase {
            Phase::Adopting => Some(self.destination.lease.epoch),
            Phase::Opening(_) | Phase::Closing(_) => None,
        }
    }

    /// Returns how many parts the current scan of the table has yet to read or to rewrite.
    pub(crate) fn parts_left(&self) -> usize {
        match &self.phase {
            Phase::Opening(opening) => opening.parts_left(),
            Phase::Adopting => 0,
            Phase::Closing(closing) => closing.parts_left(),
        }
    }

    /// Performs one queued file operation, or queues the next operations. `pending` are the parts
    /// of `orders` that this writer has neither added to the table nor found lost.
    pub(crate) fn step(
        &mut self,
        now: Time,
        orders: &WriterOrders,
        pending: &[&PendingPart],
        batches: Batches,
    ) -> Result<Progress, WriteError> {
        match self.advance(now, orders, pending, batches) {
            Err(WriteError::ReadFailed(name, cause)) if !self.is_to_blame(name, &cause, orders) => {
                Err(WriteError::Storage(cause))
            }
            result => result,
        }
    }

    /// Records that the part `name` cannot be read, and returns whether that is the fault of the
    /// file, rather than of the storage or of this node.
    fn is_to_blame(&mut self, name: PartName, cause: &StorageError, orders: &WriterOrders) -> bool {
        if !cause.is_transient() {
            // If another writer has opened the table, only this node may lack the permission.
            return orders.first_epoch.is_none();
        }
        let renewals = self.destination.lease.record.renewals;
        self.faulty_part.take_if(|(faulty, _)| *faulty != name);
        let (_, first_renewals) = *self.faulty_part.get_or_insert((name, renewals));
        renewals.wrapping_sub(first_renewals) >= RENEWALS_BEFORE_UNREADABLE
    }

    fn advance(
        &mut self,
        now: Time,
        orders: &WriterOrders,
        pending: &[&PendingPart],
        batches: Batches,
    ) -> Result<Progress, WriteError> {
        let lease = &mut self.destination.lease;
        // Queued changes go first, because everything below assumes that they are durable.
        if !lease.is_idle() {
            lease.step(batches)?;
            return Ok(if lease.is_renewing() { Progress::Renewing } else { Progress::Busy });
        }
        if let Some(progress) = self.pending_progress.take() {
            return Ok(progress);
        }
        if lease.record.is_released {
            return Ok(Progress::Closed(lease.record.table.clone()));
        }
        // This node's log was behind when it took the table lease. The job had opened the table
        // under another lease, and has matched its inputs with the rows that it found then.
        if orders.first_epoch.is_some_and(|epoch| epoch != lease.record.first_epoch) {
            return Err(WriteError::TakenOver);
        }
        // `first_epoch` is set once the Raft log has recorded that the job has opened the table.
        lease.record.is_confirmed |= orders.first_epoch.is_some();
        // The job may have ended while this node was cut off from the log. So the table lease is
        // left to expire while the writer waits for its confirmation.
        let is_waiting = !lease.record.is_confirmed && matches!(self.phase, Phase::Adopting);
        let renew_at = if is_waiting { now + TABLE_LEASE_TIME } else { lease.renew(now) };
        if !lease.is_idle() {
            return Ok(Progress::Renewing);
        }
        let mut editor = Editor { destination: &mut self.destination, orders, batches };
        match &mut self.phase {
            Phase::Opening(opening) if opening.is_done() => return Ok(self.open(orders)),
            Phase::Opening(opening) => opening.step(&mut editor)?,
            Phase::Adopting => {
                plant_early_manifest(&mut editor, pending);
                if let Some(adopted) = adopt(&mut editor, pending)? {
                    // Reported rows are final, so the report waits until the queued changes are
                    // made.
                    self.pending_progress = Some(Progress::Adopted(adopted));
                } else if orders.goal != Goal::Collect {
                    // An abandoned job does not wait for unreadable parts: the next run computes
                    // their rows.
                    self.phase = Phase::Closing(Closing::new(&editor));
                } else if pending.is_empty() {
                    return Ok(Progress::Idle(renew_at));
                } else {
                    return Ok(Progress::Idle(renew_at.min(now + READ_RETRY_DELAY)));
                }
            }
            Phase::Closing(closing) => closing.step(&mut editor)?,
        }
        Ok(Progress::Busy)
    }

    /// Ends the opening phase: indexes the rows of earlier runs, and begins to accept parts.
    fn open(&mut self, orders: &WriterOrders) -> Progress {
        let lease = &self.destination.lease;
        let first_epoch = lease.record.first_epoch;
        // The run's own parts do not count, so that all of its writers report the same.
        let parts = self.destination.earlier_parts();
        let opened = Opened {
            first_epoch,
            tag: lease.record.settings.tag(),
            earlier_columns: common_columns(parts),
            earlier_format: lease.record.settings.dataset_format,
            root_index: lease.record.settings.roots().current,
            default_scale: lease.record.settings.recipe.default_scale,
            has_sent_size: lease.record.settings.recipe.has_sent_size,
            ..Opened::default()
        };
        let earlier = Arc::new(EarlierRows::new(&self.destination, orders.parts.is_pruning));
        self.phase = Phase::Adopting;
        Progress::Opened(opened, earlier)
    }
}

/// Injects the bug [`Failpoint::ManifestBeforeParts`], if the simulator has activated it.
fn plant_early_manifest(editor: &mut Editor, pending: &[&PendingPart]) {
    if !pending.is_empty() && failpoints::is_active(Failpoint::ManifestBeforeParts) {
        let Destination { lease, table, .. } = editor.destination;
        lease.publish(DestinationFile::Manifest, manifest::complete(&lease.record, table, 0));
    }
}
