//! The changes that a writer makes to the files of its table. They are made in the order in which
//! they are queued, and each one is durable before the next begins.
//!
//! A *destination* is the directory or bucket prefix of a job's output table (`--out DIR/`). A
//! *part* is one Parquet file of the table. The *writer* is the node that manages the table for the
//! job. The writer holds a *lease*, a lock file whose number (*epoch*) rises with each acquisition.
//! A change is *fenced* if a writer that has lost the lease cannot make it. *Deferred rows* are set
//! aside until the end of the run, because their inputs may keep an earlier result.

use dlc_protocol::failpoints::{self, Failpoint};
use dlc_protocol::job::OutputSpec;
use dlc_protocol::listing::ByteRange;
use dlc_protocol::model::ModelRecord;
use dlc_protocol::parts::{DestinationFile, PartFile, PartName, SourceColumns};
use dlc_protocol::results::Row;
use dlc_protocol::stored::Stored as _;

use crate::deferred::DeferredRows;
use crate::environment::{Environment, TableLayout};
use crate::error::WriteError;
use crate::index::{Lengths, PartIndex};
use crate::lease::Lease;
use crate::manifest;
use crate::orders::WriterOrders;
use crate::part::PART_BYTES_MAX;
use crate::recipe::describe_lengths;
use crate::table::{Part, Table, common_columns, widen};

/// An output table whose lease this node holds. The fields describe the table as it will be once
/// all queued file operations are done.
pub(crate) struct Destination {
    pub(crate) lease: Lease,
    pub(crate) table: Table,
    /// The temporary files with the rows of unchanged or unreadable images, oldest first. These
    /// rows stay out of the table until this job ends, so that they replace no earlier result.
    pub(crate) deferred: Vec<DestinationFile>,
    /// Whether the table has a `_manifest.json` that must be marked as incomplete before any
    /// Parquet file changes.
    pub(crate) has_manifest: bool,
    /// The next unused sequence number for the name of a Parquet part or of a file of set-aside
    /// rows.
    file_count: u32,
}

impl Destination {
    pub(crate) fn new(lease: Lease) -> Destination {
        let table = Table::default();
        Destination { lease, table, deferred: Vec::new(), has_manifest: false, file_count: 0 }
    }

    /// Returns the name of the Parquet file that the Raft log has committed with this `sequence`,
    /// and reserves all sequence numbers up to it.
    pub(crate) fn committed_name(&mut self, sequence: u32) -> PartName {
        // The parts that the writer makes while it closes the table must be newer.
        self.file_count = self.file_count.max(sequence + 1);
        let record = &self.lease.record;
        PartName { epoch: record.first_epoch, sequence, tag: record.settings.tag() }
    }

    /// Adds a Parquet part to the in-memory table. The caller must then queue the part's write or
    /// rename.
    pub(crate) fn insert(&mut self, file: PartFile, index: PartIndex) -> Result<(), WriteError> {
        // If a new model declares no embedding length, only its first rows reveal a mismatch. The
        // run then fails, and the settings revert to the earlier model.
        let settings = &mut self.lease.record.settings;
        if !settings.earlier_models.is_empty()
            && let (Lengths::Equal(old), Lengths::Equal(new)) =
                (self.table.lengths(), index.lengths)
            && old != new
        {
            settings.recipe = settings.earlier_models.pop().expect("there is an earlier model");
            return Err(WriteError::OtherColumns(describe_lengths(old, new)));
        }
        // Scripts trust `"complete": true`, so that is withdrawn before the first part changes.
        if std::mem::take(&mut self.has_manifest) {
            self.lease.publish(DestinationFile::Manifest, manifest::incomplete(&self.lease.record));
        }
        self.table.insert(Part::new(file, index));
        Ok(())
    }

    fn next_sequence(&mut self) -> u32 {
        self.file_count += 1;
        self.file_count - 1
    }
}

/// Reads and changes the files of an output table during one step of its writer.
pub(crate) struct Editor<'a> {
    pub(crate) destination: &'a mut Destination,
    pub(crate) orders: &'a WriterOrders,
    pub(crate) environment: &'a mut dyn Environment,
}

impl Editor<'_> {
    /// Reads, verifies and decodes the Parquet file `name`.
    pub(crate) fn read_rows(&mut self, name: PartName) -> Result<Vec<Row>, WriteError> {
        let range = ByteRange { offset: 0, length: self.destination.table.part(name).file.bytes };
        let file = self.environment.storage().read(DestinationFile::Part(name), range)?;
        let damaged = |cause| WriteError::Damaged(name, cause);
        let index = PartIndex::of_file(&file).map_err(damaged)?;
        let rows = self.environment.decode(&self.output(&index.columns), &file);
        index.complete(rows.map_err(|cause| WriteError::Decode(name, cause))?).map_err(damaged)
    }

    /// Reads a file of rows that were set aside until the end of the job, and checks that each row
    /// has a valid serial number.
    pub(crate) fn read_deferred(&self, file: DestinationFile) -> Result<DeferredRows, WriteError> {
        let range = ByteRange { offset: 0, length: PART_BYTES_MAX };
        let has_serial = |row: &Row| row.identity.is_some_and(|input| input.serial() < u64::MAX);
        match DeferredRows::from_stored(&self.environment.storage().read(file, range)?) {
            Ok(deferred) if deferred.rows().all(has_serial) => Ok(deferred),
            _ => Err(WriteError::PartsChanged),
        }
    }

    /// Queues the writing of rows that are set aside until the job ends, unless their file exists
    /// already. `name` is the name under which the Raft log has committed them.
    pub(crate) fn publish_deferred(&mut self, name: PartName, deferred: &DeferredRows) {
        let file = DestinationFile::Deferred { epoch: name.epoch, sequence: name.sequence };
        if !self.destination.deferred.contains(&file) {
            self.destination.lease.publish(file, deferred.to_stored());
            self.destination.deferred.push(file);
        }
    }

    /// Returns the columns that all Parquet files should have.
    pub(crate) fn columns(&self) -> SourceColumns {
        match common_columns(&self.destination.table.parts) {
            Some(columns) => widen(columns, &self.orders.columns),
            None => self.orders.columns.clone(),
        }
    }

    /// Returns the record of the job's own model.
    pub(crate) fn own_model(&self) -> Option<ModelRecord> {
        self.orders.spec.model_record.as_deref().cloned()
    }

    /// Returns the record that the rows of the Parquet file `name` keep when they are written
    /// again. If the job has the same model, its record is used, because the model may have moved.
    pub(crate) fn model_of(&self, name: PartName) -> Option<ModelRecord> {
        let recorded = self.destination.table.part(name).index.model_record.clone()?;
        Some(self.own_model().filter(|own| own.is_same_model(&recorded)).unwrap_or(recorded))
    }

    /// Queues the writing of `rows`, which `model` has computed, as a Parquet part that is newer
    /// than all other parts.
    pub(crate) fn append(
        &mut self,
        model: Option<&ModelRecord>,
        rows: &[Row],
    ) -> Result<(), WriteError> {
        let sequence = self.destination.next_sequence();
        let lease = &self.destination.lease;
        let name = PartName { epoch: lease.epoch, sequence, tag: lease.record.settings.tag() };
        self.publish(name, self.orders.columns.clone(), model, rows)
    }

    /// Replaces the rows of a Parquet file with `rows` of the same model, and deletes the file if
    /// there are none.
    pub(crate) fn rewrite(&mut self, name: PartName, rows: &[Row]) -> Result<(), WriteError> {
        // A deletion would succeed even if this writer had lost its lease, and its successor may
        // need the old rows. So the part is first overwritten, which fails without the lease.
        self.publish(name, self.columns(), self.model_of(name).as_ref(), rows)?;
        if rows.is_empty() {
            self.delete(name);
        }
        Ok(())
    }

    /// Queues the deletion of a Parquet file. A deletion can take effect after another node has
    /// taken over the table, so these rows must never be needed again.
    pub(crate) fn delete(&mut self, name: PartName) {
        self.destination.lease.delete(DestinationFile::Part(name));
        self.destination.table.parts.retain(|part| part.file.name != name);
    }

    /// Copies the `results` that are about to leave the Parquet file `name` to `_removed/`, and
    /// counts them.
    pub(crate) fn save_removed(
        &mut self,
        name: PartName,
        results: &[Row],
    ) -> Result<(), WriteError> {
        // A previous writer may have died between the copy and the rewrite of the part.
        let part_rows = self.destination.table.part(name).index.rows();
        let removed = &self.destination.lease.record.removed;
        let is_saved = removed.last_part == Some(name) && removed.last_part_rows == part_rows;
        if results.is_empty() || is_saved || failpoints::is_active(Failpoint::RemovedWithoutCopy) {
            return Ok(());
        }
        let columns = self.destination.table.part(name).index.columns.clone();
        let (_, content) = self.encode(columns, self.model_of(name).as_ref(), results)?;
        let lease = &mut self.destination.lease;
        let epoch = lease.record.first_epoch;
        let removed = &mut lease.record.removed;
        let file =
            DestinationFile::Removed { epoch, sequence: removed.files, run: self.orders.parts.run };
        removed.files += 1;
        removed.results += results.len() as u64;
        removed.last_part = Some(name);
        removed.last_part_rows = part_rows;
        // If the writer dies between these two changes, its successor overwrites the same file.
        lease.publish(file, content);
        lease.save_record();
        Ok(())
    }

    /// Encodes the `rows` of `model`, and queues their writing as the Parquet file `name`.
    pub(crate) fn publish(
        &mut self,
        name: PartName,
        columns: SourceColumns,
        model: Option<&ModelRecord>,
        rows: &[Row],
    ) -> Result<(), WriteError> {
        let (index, content) = self.encode(columns, model, rows)?;
        self.destination.insert(PartFile { name, bytes: content.len() as u64 }, index)?;
        self.destination.lease.publish(DestinationFile::Part(name), content);
        Ok(())
    }

    fn encode(
        &mut self,
        columns: SourceColumns,
        model_record: Option<&ModelRecord>,
        rows: &[Row],
    ) -> Result<(PartIndex, Vec<u8>), WriteError> {
        let output = &self.output(&columns);
        let lengths = Lengths::of(self.environment.encoder(), output, rows);
        let embedding_length = self.destination.table.lengths().merge(lengths).common();
        let model = &self.orders.spec.model;
        let layout = TableLayout { model, model_record, output, embedding_length };
        let mut index = PartIndex::new(rows, columns, lengths);
        let content = index
            .encode_file(self.environment.encoder(), layout, rows)
            .map_err(WriteError::Encode)?;
        Ok((index, content))
    }

    /// Returns the job's output specification, with its `--keep` columns replaced by
    /// `columns.kept`. `self.orders` has the types of those columns only once the table is open.
    fn output(&self, columns: &SourceColumns) -> OutputSpec {
        OutputSpec { kept: columns.kept.clone(), ..self.orders.spec.output.clone() }
    }
}
