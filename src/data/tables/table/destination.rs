//! The changes that a writer makes to the files of its table. They are queued in batches of
//! independent files, and each batch is durable before the next batch begins.
//!
//! # A part never changes
//!
//! A reader must get the whole file that it has listed, or no file. So a part is rewritten in two
//! steps: the writer publishes the part's next [version](dlc_types::parts::PartVersion), and
//! then deletes the superseded file. Only the highest version of a part belongs to the table, and
//! the next writer deletes the lower versions that a crash has left.
//!
//! Publishing is fenced, but deleting is not: see [`crate::table::table_lease`]. A deposed writer
//! may thus delete a file at any later time. That loses no row, because it deletes only superseded
//! files, which no successor uses, and empty parts. A part that loses all its rows therefore first
//! gets an empty version, as a tombstone.
//!
//! If a user deletes the new version, the superseded file belongs to the table again. So the table
//! lease lists the pending deletions, and a successor that needs such a file first rewrites it.

use std::collections::VecDeque;

use dlc_types::failpoints;
use dlc_types::failpoints::Failpoint;
use dlc_types::job::OutputSpec;
use dlc_types::model::ModelRecord;
use dlc_types::parts::{DestinationFile, PartFile, PartName, SourceColumns, hash};
use dlc_types::row::Row;
use dlc_types::source::listing::ByteRange;

use crate::environment::TableLayout;
use crate::error::WriteError;
use crate::orders::WriterOrders;
use crate::part::index::{Lengths, PartIndex};
use crate::settings::recipe::describe_lengths;
use crate::storage::batches::Batches;
use crate::table::table_lease::TableLease;
use crate::table::{Part, Table, common_columns, manifest, widen};

/// The maximum number of parts that are decoded at once, each in a sandbox process of its own.
pub(crate) const DECODED_PARTS_MAX: usize = 8;

/// A table whose table lease this node holds. The fields describe the table as it will be once all
/// queued file operations are done.
pub(crate) struct Destination {
    pub(crate) lease: TableLease,
    pub(crate) table: Table,
    /// Whether the table has a `_manifest.json` that must be marked as incomplete before any part
    /// changes.
    pub(crate) has_manifest: bool,
}

impl Destination {
    pub(crate) fn new(lease: TableLease) -> Destination {
        Destination { lease, table: Table::default(), has_manifest: false }
    }

    /// Iterates over the parts of earlier runs, oldest first.
    pub(crate) fn earlier_parts(&self) -> impl DoubleEndedIterator<Item = &Part> + Clone {
        self.table.parts().filter(|part| part.file.name.epoch < self.lease.record.first_epoch)
    }

    /// Iterates over the parts of this run, oldest first.
    pub(crate) fn own_parts(&self) -> impl Iterator<Item = &Part> + Clone {
        self.table.parts().filter(|part| part.file.name.epoch >= self.lease.record.first_epoch)
    }

    /// Returns the name of the committed part with this `sequence`.
    pub(crate) fn committed_name(&self, sequence: u32) -> PartName {
        let record = &self.lease.record;
        PartName { epoch: record.first_epoch, sequence, tag: record.settings.tag(), version: None }
    }

    /// Adds a part to the in-memory table. The caller must then queue the part's write or rename.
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
        self.mark_incomplete();
        self.table.insert(Part::new(file, index));
        Ok(())
    }

    /// Queues the withdrawal of `"complete": true`. Scripts trust it, so this must precede the
    /// first change of a part.
    pub(crate) fn mark_incomplete(&mut self) {
        if std::mem::take(&mut self.has_manifest) {
            self.lease.publish(DestinationFile::Manifest, manifest::incomplete(&self.lease.record));
        }
    }

    /// Records in the table lease that the superseded files `names` are about to be deleted.
    fn announce_deletions(&mut self, names: &[PartName]) {
        if names.is_empty() {
            return;
        }
        let pending = &mut self.lease.record.pending_deletions;
        pending.retain(|name| self.table.has_version(*name));
        pending.extend(names);
        self.lease.save_record();
    }

    /// Returns whether a deposed writer may still delete the part `name`.
    pub(crate) fn is_endangered(&self, name: PartName) -> bool {
        self.lease.record.pending_deletions.contains(&name)
    }

    /// Queues the deletion of files for which the table has a higher version.
    pub(crate) fn delete_superseded(&mut self, names: Vec<PartName>) {
        if names.is_empty() {
            return;
        }
        self.mark_incomplete();
        self.lease.delete_all(names.into_iter().map(DestinationFile::Part));
    }

    /// Queues the deletion of parts that have no rows, and whose lower versions are deleted.
    fn delete_empty(&mut self, names: Vec<PartName>) {
        for name in &names {
            self.table.remove(*name);
        }
        self.delete_superseded(names);
    }

    /// Returns the name under which the part `name` is rewritten.
    fn rewritten_name(&mut self, name: PartName) -> PartName {
        if failpoints::is_active(Failpoint::PartOverwritten) {
            return name;
        }
        if failpoints::is_active(Failpoint::RewrittenPartOutranks) {
            self.table.remove(name);
            let sequence = 1_000 + (hash(&name) % 1_000_000) as u32;
            return PartName { epoch: self.lease.epoch, sequence, version: None, ..name };
        }
        name.next_version(self.lease.epoch)
    }
}

/// The column types that all parts must declare, or Arrow cannot read them as one table.
#[derive(Clone)]
pub(crate) struct Schema {
    columns: SourceColumns,
    embedding_length: Option<u32>,
}

impl Schema {
    fn of_part(index: &PartIndex) -> Schema {
        Schema { columns: index.columns.clone(), embedding_length: index.declared_length }
    }

    /// Returns whether the part with this `index` declares these types.
    pub(crate) fn is_declared_by(&self, index: &PartIndex) -> bool {
        let mut kept = index.columns.kept.iter().zip(&self.columns.kept);
        index.declared_length == self.embedding_length
            && kept.all(|(own, common)| own.kind == common.kind)
    }
}

/// Some or all of the rows of the part `name`.
pub(crate) struct PartRows {
    pub(crate) name: PartName,
    pub(crate) rows: Vec<Row>,
}

/// Reads and changes the files of a table during one step of its writer.
pub(crate) struct Editor<'a> {
    pub(crate) destination: &'a mut Destination,
    pub(crate) orders: &'a WriterOrders,
    pub(crate) batches: Batches<'a>,
}

impl Editor<'_> {
    /// Reads the part `name`, and verifies all its bytes. Returns its index and the whole file.
    pub(crate) fn read_part(&self, name: PartName) -> Result<(PartIndex, Vec<u8>), WriteError> {
        let range = ByteRange { offset: 0, length: self.destination.table.part(name).file.bytes };
        let file = self.batches.environment().storage().read(DestinationFile::Part(name), range);
        let file = file.map_err(|error| WriteError::from(error).in_part(name))?;
        let index = PartIndex::of_file(&file).map_err(|cause| WriteError::Damaged(name, cause))?;
        Ok((index, file))
    }

    /// Reads, verifies and decodes the part `name`.
    pub(crate) fn read_rows(&self, name: PartName) -> Result<Vec<Row>, WriteError> {
        let (index, file) = self.read_part(name)?;
        let rows = self.batches.environment().decode(&self.output(&index.columns), &file);
        let rows = rows.map_err(|cause| WriteError::Decode(name, cause))?;
        index.complete(rows).map_err(|cause| WriteError::Damaged(name, cause))
    }

    /// Returns the schema that all parts should have. This visits all parts, so a scan of the table
    /// calls it only once.
    pub(crate) fn common_schema(&self) -> Schema {
        let table = &self.destination.table;
        let columns = match common_columns(table.parts()) {
            Some(columns) => widen(columns, &self.orders.columns),
            None => self.orders.columns.clone(),
        };
        Schema { columns, embedding_length: table.lengths().common() }
    }

    /// Returns the record that the rows of the part `name` keep when they are written again. If the
    /// job has the same model, its record is used, because the model may have moved.
    fn model_of(&self, name: PartName) -> Option<ModelRecord> {
        let recorded = self.destination.table.part(name).index.model_record.clone()?;
        let own = self.orders.spec.model_record.as_deref();
        Some(own.filter(|own| own.is_same_model(&recorded)).cloned().unwrap_or(recorded))
    }

    /// Queues the writing of the job's `rows` as the new part `name`.
    pub(crate) fn publish(&mut self, name: PartName, rows: &[Row]) -> Result<(), WriteError> {
        let model = self.orders.spec.model_record.as_deref();
        let columns = self.orders.columns.clone();
        let own = Lengths::of(self.batches.environment().encoder(), &self.output(&columns), rows);
        let embedding_length = self.destination.table.lengths().merge(own).common();
        let (index, content) = self.encode(&Schema { columns, embedding_length }, model, rows)?;
        self.destination.insert(PartFile { name, bytes: content.len() as u64 }, index)?;
        self.destination.lease.publish(DestinationFile::Part(name), content);
        Ok(())
    }

    /// Queues the changes that leave each of `parts` with only the given rows, which have the
    /// part's model. A part without rows is deleted. `schema` is `None` if each part keeps its own
    /// schema.
    pub(crate) fn rewrite(
        &mut self,
        mut parts: Vec<PartRows>,
        schema: Option<&Schema>,
    ) -> Result<(), WriteError> {
        // A part that is empty already needs no tombstone.
        let mut empty = Vec::from_iter(
            parts.extract_if(.., |part| self.is_deletable(part)).map(|part| part.name),
        );
        let encoded = self.encode_all(&parts, schema)?;
        let mut files = Vec::new();
        let mut superseded = Vec::new();
        for (part, (index, content)) in parts.iter().zip(encoded) {
            let name = self.destination.rewritten_name(part.name);
            self.destination.insert(PartFile { name, bytes: content.len() as u64 }, index)?;
            files.push((DestinationFile::Part(name), content));
            superseded.extend(Some(part.name).filter(|old| *old != name));
            empty.extend(Some(name).filter(|_| part.rows.is_empty()));
        }
        self.destination.lease.publish_all(files);
        self.destination.announce_deletions(&superseded);
        self.destination.delete_superseded(superseded);
        self.destination.delete_empty(empty);
        Ok(())
    }

    fn is_deletable(&self, part: &PartRows) -> bool {
        let is_empty = self.destination.table.part(part.name).serials.is_empty();
        part.rows.is_empty() && (is_empty || failpoints::is_active(Failpoint::PartDeletedUnfenced))
    }

    /// Takes one batch of parts from `names`, and queues their deletion with all their rows.
    pub(crate) fn discard_some(
        &mut self,
        names: &mut VecDeque<PartName>,
    ) -> Result<(), WriteError> {
        let batch = names.drain(..names.len().min(self.batches.size_max()));
        self.rewrite(batch.map(|name| PartRows { name, rows: Vec::new() }).collect(), None)
    }

    /// Encodes all `parts` at once, with their own models, and with `schema` or their own schemas.
    fn encode_all(
        &self,
        parts: &[PartRows],
        schema: Option<&Schema>,
    ) -> Result<Vec<(PartIndex, Vec<u8>)>, WriteError> {
        let encoded = self.batches.map(parts, |PartRows { name, rows }| {
            let own = Schema::of_part(&self.destination.table.part(*name).index);
            self.encode(schema.unwrap_or(&own), self.model_of(*name).as_ref(), rows)
        });
        encoded.into_iter().collect()
    }

    fn encode(
        &self,
        schema: &Schema,
        model_record: Option<&ModelRecord>,
        rows: &[Row],
    ) -> Result<(PartIndex, Vec<u8>), WriteError> {
        let Schema { columns, embedding_length } = schema.clone();
        let encoder = self.batches.environment().encoder();
        let output = &self.output(&columns);
        let model = &self.orders.spec.model;
        let layout = TableLayout { model, model_record, output, embedding_length };
        let mut index = PartIndex::new(rows, columns, Lengths::of(encoder, output, rows));
        let content = index.encode_file(encoder, layout, rows).map_err(WriteError::Encode)?;
        Ok((index, content))
    }

    /// Returns the job's output specification, with its kept columns replaced by `columns.kept`.
    /// `self.orders` has the types of those columns only once the table is open.
    fn output(&self, columns: &SourceColumns) -> OutputSpec {
        OutputSpec { kept: columns.kept.clone(), ..self.orders.spec.output.clone() }
    }
}
