//! A writer's work under one lease: it reads the indexes, appends parts, and closes the table.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use dlc_protocol::failpoints::{self, Failpoint};
use dlc_protocol::parts::{DestinationFile, Opened, PartsSummary};
use dlc_protocol::results::Row;
use dlc_protocol::sdfs::LocatedBlob;
use dlc_protocol::types::{BlobId, Time};

use crate::closing::Closing;
use crate::destination::{Destination, Editor};
use crate::earlier::EarlierRows;
use crate::environment::Environment;
use crate::error::WriteError;
use crate::lease::{LEASE_TIME, Lease};
use crate::manifest;
use crate::notes::Notes;
use crate::opening::Opening;
use crate::orders::{Goal, WriterOrders};
use crate::table::{common_columns, count_results, is_full};

/// A part is written at the latest when its first rows have waited this long. With the time before they
/// are sealed, the loss of the whole cluster costs less than a minute of work.
const PART_TIME: Duration = Duration::from_secs(35);
/// The pause after a segment could not be read.
const READ_RETRY_DELAY: Duration = Duration::from_secs(1);

/// What a step has achieved.
pub(crate) enum Progress {
    Busy,
    /// Nothing is to do before this time, or before new orders.
    Idle(Time),
    Opened(Opened, Arc<EarlierRows>),
    Written(BTreeSet<BlobId>),
    Closed(Option<PartsSummary>),
}

enum Phase {
    Opening(Opening),
    Appending(Arc<EarlierRows>),
    Closing(Closing),
}

/// The rows of the next part.
#[derive(Default)]
struct Pending {
    rows: Vec<Row>,
    bytes: usize,
    segments: BTreeSet<BlobId>,
    since: Option<Time>,
}

pub(crate) struct Session {
    pub(crate) destination: Destination,
    phase: Phase,
    pending: Pending,
    /// How long the rows of the next part may wait.
    part_time: Duration,
    /// It becomes true when the queued changes are made.
    promised: Option<Progress>,
}

impl Session {
    pub(crate) fn new(lease: Lease) -> Session {
        Session {
            destination: Destination::new(lease),
            phase: Phase::Opening(Opening::Listing),
            pending: Pending::default(),
            part_time: PART_TIME,
            promised: None,
        }
    }

    /// While `is_urgent`, a part waits for no more rows, to show soon whether it can be written.
    pub(crate) fn set_urgent(&mut self, is_urgent: bool) {
        self.part_time = if is_urgent { Duration::ZERO } else { PART_TIME };
    }

    /// `written` are the segments that this writer has put into parts.
    pub(crate) fn step(
        &mut self,
        now: Time,
        orders: &WriterOrders,
        written: &BTreeSet<BlobId>,
        environment: &mut dyn Environment,
    ) -> Result<Progress, WriteError> {
        let lease = &mut self.destination.lease;
        // Queued changes go first, because everything below assumes that they are durable.
        if !lease.is_idle() {
            lease.step(environment.storage())?;
            return Ok(Progress::Busy);
        }
        if let Some(progress) = self.promised.take() {
            return Ok(progress);
        }
        if lease.record.is_released {
            return Ok(Progress::Closed(lease.record.table.clone()));
        }
        // This node's log was behind when it took the lease. The job had opened the table under
        // another lease, to which its claims refer.
        if orders.first_epoch.is_some_and(|epoch| epoch != lease.record.first_epoch) {
            return Err(WriteError::TakenOver);
        }
        lease.record.is_confirmed |= orders.first_epoch.is_some();
        // The job may have ended while this node was cut off from the log. So the lease is left to
        // expire while the writer waits for its confirmation.
        let is_waiting = !lease.record.is_confirmed && matches!(self.phase, Phase::Appending(_));
        let renew_at = if is_waiting { now + LEASE_TIME } else { lease.renew(now) };
        if !lease.is_idle() {
            return Ok(Progress::Busy);
        }
        let mut editor = Editor { destination: &mut self.destination, orders, environment };
        match &mut self.phase {
            Phase::Opening(opening) if opening.is_done() => return Ok(self.open()),
            Phase::Opening(opening) => opening.step(&mut editor)?,
            Phase::Appending(earlier) => {
                let earlier = earlier.clone();
                let due = self.append(now, orders, written, &earlier, environment)?;
                return Ok(due.map_or(Progress::Busy, |due| Progress::Idle(due.min(renew_at))));
            }
            Phase::Closing(closing) => closing.step(&mut editor)?,
        }
        Ok(Progress::Busy)
    }

    fn open(&mut self) -> Progress {
        let Destination { lease, table, .. } = &mut self.destination;
        let first_epoch = lease.record.first_epoch;
        // The run's own parts do not count, so that all of its writers report the same.
        let (parts, _) = table.split(first_epoch);
        // If no completed run has recorded its size, the results that are there now count. They
        // are recorded, because a successor may find fewer.
        let earlier_results = count_results(parts);
        if lease.record.settings.baseline_results.is_none() && earlier_results > 0 {
            lease.record.settings.baseline_results = Some(earlier_results);
            lease.save_record();
        }
        let opened = Opened {
            first_epoch,
            tag: lease.record.settings.tag(),
            earlier_columns: common_columns(parts),
            unchanged_files: Arc::default(),
            retained_files: Vec::new(),
            claimed: Vec::new(),
            earlier_format: lease.record.settings.dataset_format,
        };
        let earlier = Arc::new(EarlierRows::new(table, first_epoch, &lease.record.settings));
        self.phase = Phase::Appending(earlier.clone());
        Progress::Opened(opened, earlier)
    }

    /// Reads a segment, writes a part, or begins to close. Otherwise returns when to try again.
    fn append(
        &mut self,
        now: Time,
        orders: &WriterOrders,
        written: &BTreeSet<BlobId>,
        earlier: &EarlierRows,
        environment: &mut dyn Environment,
    ) -> Result<Option<Time>, WriteError> {
        let pending = &mut self.pending;
        let is_full = is_full(pending.rows.len() as u64, pending.bytes as u64);
        let is_new = |id: &BlobId| !written.contains(id) && !pending.segments.contains(id);
        let unread =
            Vec::from_iter(orders.segments.iter().filter(|segment| is_new(&segment.blob.id)));
        // The order of segments does not matter, so one without a live replica holds up no other.
        let read =
            |segment: &&LocatedBlob| Some((segment.blob.id, environment.read_segment(segment)?));
        if !is_full && let Some((id, rows)) = unread.iter().find_map(read) {
            pending.since.get_or_insert(now);
            pending.segments.insert(id);
            pending.bytes += rows.iter().map(Row::bytes).sum::<usize>();
            pending.rows.extend(rows);
            return Ok(None);
        }
        let due = pending.since.map(|since| since + self.part_time);
        if due.is_some_and(|due| due <= now || is_full || orders.goal != Goal::Collect) {
            let Pending { rows, segments, .. } = std::mem::take(pending);
            let mut editor = Editor { destination: &mut self.destination, orders, environment };
            write(&mut editor, earlier, rows)?;
            // The cluster deletes the segments once they are reported, and the part is only queued.
            self.promised = Some(Progress::Written(segments));
            return Ok(None);
        }
        // An abandoned job does not wait for unreadable segments: the next run computes their rows.
        if let Goal::Complete(_) | Goal::Abandon = orders.goal {
            self.phase = Phase::Closing(Closing::new(&self.destination, &orders.goal));
            return Ok(None);
        }
        let retry_at = (!unread.is_empty()).then_some(now + READ_RETRY_DELAY);
        Ok(Some(due.into_iter().chain(retry_at).min().unwrap_or(now + PART_TIME)))
    }
}

/// Queues a part with `rows`, and a file with the notes among them.
fn write(editor: &mut Editor, earlier: &EarlierRows, mut rows: Vec<Row>) -> Result<(), WriteError> {
    let Destination { lease, table, .. } = editor.destination;
    if editor.orders.goal == Goal::Flush && failpoints::is_active(Failpoint::ManifestBeforeParts) {
        lease.publish(DestinationFile::Manifest, manifest::complete(&lease.record, table, 0));
    }
    // In input order, consecutive members of a shard take one span of the index.
    rows.sort_by_key(|row| row.index);
    let mut notes = Notes::default();
    let sift = |row| notes.sift(row, earlier, lease.record.first_epoch);
    let rows = Vec::from_iter(rows.into_iter().filter_map(sift));
    if !rows.is_empty() {
        editor.append(&rows)?;
    }
    if notes.rows().next().is_some() {
        editor.append_notes(&notes);
    }
    Ok(())
}
