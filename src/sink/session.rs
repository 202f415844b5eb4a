//! A writer's work under one lease: it reads the indexes, appends parts, and closes the table.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use dlc_protocol::failpoints::{self, Failpoint};
use dlc_protocol::parts::{
    DestinationFile, Identity, IdentityKind, Opened, PartFile, PartName, PartsSummary,
};
use dlc_protocol::results::Row;
use dlc_protocol::types::{BlobId, Time};

use crate::admission::check_settings;
use crate::closing::Closing;
use crate::contents::{Contents, IfForeign};
use crate::earlier::EarlierRows;
use crate::environment::{Environment, TableLayout};
use crate::error::WriteError;
use crate::lease::{LEASE_TIME, Lease};
use crate::manifest::{self, Manifest};
use crate::orders::{Goal, RunCounts, WriterOrders};
use crate::part::{DamagedPart, Lengths, PartIndex};
use crate::table::{Part, Table};

/// A part is written once it has this many rows, or bytes of rows.
const PART_ROWS: usize = 100_000;
const PART_BYTES: usize = 40 << 20;
/// It is also written once its first rows have waited this long. Together with the time before they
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
    Fencing,
    /// With the parts whose indexes are not read yet, newest first.
    Loading(Vec<PartFile>),
    Appending,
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

/// A destination under a lease.
pub(crate) struct Destination {
    pub(crate) lease: Lease,
    pub(crate) table: Table,
    has_complete_manifest: bool,
}

impl Destination {
    /// Must precede each change of a part.
    pub(crate) fn withdraw_manifest(&mut self, orders: &WriterOrders) {
        if std::mem::take(&mut self.has_complete_manifest) {
            self.lease.publish(DestinationFile::Manifest, manifest::incomplete(orders));
        }
    }

    /// Queues a new or rewritten part, and returns its record for the table.
    pub(crate) fn publish_part(
        &mut self,
        orders: &WriterOrders,
        environment: &dyn Environment,
        name: PartName,
        rows: &[Row],
        embedding_length: Option<u32>,
    ) -> Result<Part, WriteError> {
        let output = &orders.spec.output;
        let lengths = lengths_of(rows, orders, environment);
        let layout = TableLayout { model: &orders.spec.model, output, embedding_length };
        let mut index = PartIndex::new(rows, orders.columns.clone(), lengths);
        let content = index.encode_file(environment, layout, rows).map_err(WriteError::Encode)?;
        let file = PartFile { name, bytes: content.len() as u64 };
        self.withdraw_manifest(orders);
        self.lease.publish(DestinationFile::Part(name), content);
        Ok(Part { file, index })
    }
}

fn lengths_of(rows: &[Row], orders: &WriterOrders, environment: &dyn Environment) -> Lengths {
    let length = |row| environment.embedding_length(&orders.spec.output, row);
    rows.iter().filter_map(length).map(Lengths::Equal).fold(Lengths::None, Lengths::merge)
}

pub(crate) struct Session {
    pub(crate) destination: Destination,
    phase: Phase,
    pending: Pending,
    part_count: u32,
    /// How long the rows of the next part may wait.
    part_time: Duration,
    /// It becomes true when the queued changes are made.
    promised: Option<Progress>,
}

impl Session {
    pub(crate) fn new(lease: Lease) -> Session {
        let table = Table::default();
        Session {
            destination: Destination { lease, table, has_complete_manifest: false },
            phase: Phase::Fencing,
            pending: Pending::default(),
            part_count: 0,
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
        if !lease.is_idle() {
            return lease.step(environment.storage()).map(|()| Progress::Busy);
        }
        if let Some(progress) = self.promised.take() {
            return Ok(progress);
        }
        if lease.record.is_released {
            return Ok(Progress::Closed(lease.record.table));
        }
        if orders.first_epoch.is_some_and(|epoch| epoch != lease.record.first_epoch) {
            return Err(WriteError::TakenOver);
        }
        lease.record.is_confirmed |= orders.first_epoch.is_some();
        // The job may have ended while this node was cut off from the log. So the lease is left to
        // expire while the writer waits for its confirmation.
        let is_waiting = !lease.record.is_confirmed && matches!(self.phase, Phase::Appending);
        let renew_at = if is_waiting { now + LEASE_TIME } else { lease.renew(now) };
        match &mut self.phase {
            _ if !lease.is_idle() => {}
            Phase::Fencing => self.phase = Phase::Loading(self.survey(environment)?),
            Phase::Loading(files) => match files.pop() {
                Some(file) => {
                    let index = PartIndex::read(environment.storage(), file)?;
                    if !index.is_plausible(&orders.columns) {
                        return Err(WriteError::Damaged(file.name, DamagedPart::Changed));
                    }
                    self.destination.table.parts.push(Part { file, index });
                }
                None => return Ok(self.open()),
            },
            Phase::Appending => {
                let due = self.append(now, orders, written, environment)?;
                return Ok(due.map_or(Progress::Busy, |due| Progress::Idle(due.min(renew_at))));
            }
            Phase::Closing(closing) => closing.step(&mut self.destination, orders, environment)?,
        }
        Ok(Progress::Busy)
    }

    /// Lists the parts, newest first. No earlier writer can add one any more.
    fn survey(&mut self, environment: &dyn Environment) -> Result<Vec<PartFile>, WriteError> {
        let storage = environment.storage();
        let mut contents = Contents::list(storage, "", IfForeign::Continue)?;
        check_settings(&contents.parts, &self.destination.lease.record.settings, None)?;
        let manifest = contents.has_manifest.then(|| Manifest::read(storage)).transpose()?;
        self.destination.has_complete_manifest =
            manifest.flatten().is_some_and(|manifest| manifest.complete);
        contents.parts.reverse();
        Ok(contents.parts)
    }

    fn open(&mut self) -> Progress {
        self.phase = Phase::Appending;
        let Destination { lease, table, .. } = &self.destination;
        let first_epoch = lease.record.first_epoch;
        let earlier = &table.parts[..table.count_before(first_epoch)];
        let opened = Opened {
            first_epoch,
            tag: lease.record.settings.tag(),
            earlier_columns: earlier.last().map(|part| part.index.columns.clone()),
            unchanged_files: Arc::default(),
        };
        Progress::Opened(opened, EarlierRows::new(earlier).into())
    }

    /// Reads a segment, writes a part, or begins to close. Otherwise returns when to try again.
    fn append(
        &mut self,
        now: Time,
        orders: &WriterOrders,
        written: &BTreeSet<BlobId>,
        environment: &mut dyn Environment,
    ) -> Result<Option<Time>, WriteError> {
        let pending = &mut self.pending;
        let is_full = pending.rows.len() >= PART_ROWS || pending.bytes >= PART_BYTES;
        let is_new = |id: &BlobId| !written.contains(id) && !pending.segments.contains(id);
        let unread =
            Vec::from_iter(orders.segments.iter().filter(|segment| is_new(&segment.blob.id)));
        let mut readable = unread.iter().filter(|_| !is_full);
        if let Some((id, rows)) =
            readable.find_map(|segment| Some((segment.blob.id, environment.read_segment(segment)?)))
        {
            pending.add(now, id, rows, self.destination.lease.record.first_epoch);
            return Ok(None);
        }
        let due = pending.since.map(|since| since + self.part_time);
        if due.is_some_and(|due| due <= now || is_full || orders.goal != Goal::Collect) {
            return self.write_pending(orders, environment).map(|()| None);
        }
        if let Goal::Complete(_) | Goal::Abandon = orders.goal {
            self.phase = Phase::Closing(Closing::new(&self.destination, orders.goal));
            return Ok(None);
        }
        let retry_at = (!unread.is_empty()).then_some(now + READ_RETRY_DELAY);
        Ok(Some(due.into_iter().chain(retry_at).min().unwrap_or(now + PART_TIME)))
    }

    fn write_pending(
        &mut self,
        orders: &WriterOrders,
        environment: &dyn Environment,
    ) -> Result<(), WriteError> {
        let Pending { mut rows, segments, .. } = std::mem::take(&mut self.pending);
        rows.sort_by_key(|row| row.index);
        let lease = &self.destination.lease;
        let tag = lease.record.settings.tag();
        let name = PartName { epoch: lease.epoch, sequence: self.part_count, tag };
        self.part_count += 1;
        if orders.goal == Goal::Flush && failpoints::is_active(Failpoint::ManifestBeforeParts) {
            let early = manifest::complete(orders, &self.destination.table, RunCounts::default());
            self.destination.lease.publish(DestinationFile::Manifest, early);
        }
        let lengths =
            self.destination.table.lengths().merge(lengths_of(&rows, orders, environment));
        let part =
            self.destination.publish_part(orders, environment, name, &rows, lengths.common())?;
        self.destination.table.parts.push(part);
        self.promised = Some(Progress::Written(segments));
        Ok(())
    }
}

impl Pending {
    fn add(&mut self, now: Time, segment: BlobId, rows: Vec<Row>, first_epoch: u32) {
        self.since.get_or_insert(now);
        self.segments.insert(segment);
        for mut row in rows {
            if let Some(identity) = &mut row.identity
                && matches!(identity.kind, IdentityKind::Entry | IdentityKind::Fault)
                && identity.number == 0
            {
                identity.number = Identity::serial(first_epoch, row.index);
            }
            self.bytes += row.bytes();
            self.rows.push(row);
        }
    }
}
