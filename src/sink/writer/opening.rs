//! Opens a table under a new [table lease](crate::table::table_lease): reads the index of each
//! part, and removes the superseded files and the replaced rows that a killed run has left behind.

use std::collections::{BTreeSet, VecDeque};

use dlc_protocol::failpoints::{self, Failpoint};
use dlc_protocol::parts::{DestinationFile, PartFile, PartName, SourceColumns};

use crate::error::WriteError;
use crate::maintenance::damage::{Condition, DAMAGED_PARTS_MAX, examine, refuse_run};
use crate::maintenance::pruning::Pruning;
use crate::part::DamagedPart;
use crate::storage::contents::{Contents, IfForeign, Lister, read_whole};
use crate::table::Part;
use crate::table::destination::{Destination, Editor};
use crate::table::index_reader::IndexReader;
use crate::writer::admission::check_tags;

/// The current stage of opening a table.
pub(crate) enum Opening {
    Listing(Lister),
    /// Each step reads the indexes and the footers of several parts.
    Loading {
        parts: IndexReader<Condition>,
        superseded: Vec<PartName>,
    },
    /// Deletes these parts of earlier runs, which could read no input.
    Discarding(VecDeque<PartName>),
    /// Removes the old rows that a killed job has replaced but not deleted.
    Pruning(Box<Pruning>),
}

impl Opening {
    pub(crate) fn new() -> Opening {
        Opening::Listing(Lister::new("", IfForeign::Continue))
    }

    /// Returns how many parts the current scan has yet to read or to rewrite.
    pub(crate) fn parts_left(&self) -> usize {
        match self {
            Opening::Listing(_) => 0,
            Opening::Loading { parts, .. } => parts.parts_left(),
            Opening::Discarding(names) => names.len(),
            Opening::Pruning(pruning) => pruning.parts_left(),
        }
    }

    pub(crate) fn is_done(&self) -> bool {
        matches!(self, Opening::Pruning(pruning) if pruning.is_done())
    }

    pub(crate) fn step(&mut self, editor: &mut Editor) -> Result<(), WriteError> {
        let environment = editor.batches.environment();
        match self {
            Opening::Listing(lister) => {
                if let Some(contents) = lister.step(environment.storage())? {
                    *self = begin_loading(editor.destination, contents)?;
                }
            }
            Opening::Loading { parts, superseded } if parts.is_done() => {
                record_damage(editor, superseded)?;
                if !failpoints::is_active(Failpoint::SupersededPartKept) {
                    editor.destination.delete_superseded(std::mem::take(superseded));
                }
                *self = Opening::Discarding(find_parts_without_inputs(editor));
            }
            Opening::Loading { parts, .. } => {
                let read =
                    parts.step(editor.batches, |file, part| examine(environment, file, part));
                for (file, condition) in read? {
                    load(editor, file, condition)?;
                }
            }
            // A killed run leaves both a row and its replacement. The old row is removed, so that
            // looking up its input finds only the replacement.
            Opening::Discarding(names) if names.is_empty() => {
                *self = Opening::Pruning(Pruning::of_earlier_parts(editor).into());
            }
            Opening::Discarding(names) => editor.discard_some(names)?,
            Opening::Pruning(pruning) => pruning.step(editor, None)?,
        }
        Ok(())
    }
}

/// Records what the listing has found, and queues the deletion of the deferred rows of earlier
/// runs. Earlier writers are locked out by now, and cannot add a part.
fn begin_loading(destination: &mut Destination, contents: Contents) -> Result<Opening, WriteError> {
    check_tags(&contents.parts, &destination.lease.record.settings)?;
    destination.has_manifest = contents.has_manifest;
    let mut outdated = Vec::new();
    for (epoch, file) in contents.deferred {
        // Deferred rows are valid only for their own run. The files of this run's previous writers
        // are still needed, because the log counts their rows as written.
        if epoch < destination.lease.record.first_epoch {
            outdated.push(file);
        } else {
            destination.deferred.insert(file);
        }
    }
    destination.lease.delete_all(outdated);
    let parts = IndexReader::new(contents.parts);
    Ok(Opening::Loading { parts, superseded: contents.superseded })
}

/// Adds a part to the in-memory table, or to the damaged parts.
fn load(editor: &mut Editor, file: PartFile, condition: Condition) -> Result<(), WriteError> {
    let Destination { lease, table, damaged, .. } = editor.destination;
    // Only the names are compared, because the job takes the types from these parts.
    if let Some(part) = &condition.part
        && !has_same_names(&part.index.columns, &editor.orders.columns)
    {
        return Err(WriteError::Damaged(file.name, DamagedPart::Changed));
    }
    // Someone may have restored the part after the job had begun to compute its rows again.
    let was_damaged =
        editor.orders.first_epoch.is_some() && lease.record.damaged.contains(&file.name);
    match condition.part {
        Some(part) if !condition.is_damaged && !was_damaged => table.insert(part),
        part => drop(damaged.insert(file.name, part)),
    }
    if damaged.len() > DAMAGED_PARTS_MAX {
        return Err(refuse_run(editor.destination, file.name));
    }
    Ok(())
}

fn has_same_names(first: &SourceColumns, second: &SourceColumns) -> bool {
    first.kept.iter().map(|kept| &kept.name).eq(second.kept.iter().map(|kept| &kept.name))
}

/// Records in the table lease which parts are damaged. Fails if the run is certain not to replace
/// one.
fn record_damage(editor: &mut Editor, superseded: &[PartName]) -> Result<(), WriteError> {
    let destination = &mut *editor.destination;
    let record = &destination.lease.record;
    let names = BTreeSet::from_iter(destination.damaged.keys().copied());
    // A running job relies on the rows that it has found or written.
    if editor.orders.first_epoch.is_some() {
        return match names.difference(&record.damaged).next() {
            Some(name) => Err(WriteError::Damaged(*name, DamagedPart::Changed)),
            None => Ok(()),
        };
    }
    for (&name, part) in &destination.damaged {
        // Nothing says which inputs the part had, and with `--append` they may be gone.
        let is_unknown = record.settings.append && part.is_none();
        // A lower version may be the only good copy of the rows, so it must not be deleted.
        if is_unknown || superseded.iter().any(|lower| lower.original() == name.original()) {
            return Err(refuse_run(destination, name));
        }
    }
    if names.is_empty() {
        destination.lease.record.previous_settings = None;
    } else if destination.has_manifest {
        let storage = editor.batches.environment().storage();
        destination.original_manifest = Some(read_whole(storage, DestinationFile::Manifest)?);
    }
    if names != destination.lease.record.damaged {
        destination.lease.record.damaged = names;
        destination.lease.save_record();
    }
    Ok(())
}

/// Returns all parts of earlier runs if those runs could read no input. Such parts have only error
/// rows and a guessed schema, which this run must not inherit.
fn find_parts_without_inputs(editor: &Editor) -> VecDeque<PartName> {
    let Destination { lease, table, damaged, .. } = &*editor.destination;
    let earlier = table.earlier(lease.record.first_epoch);
    // Once the Raft log records that the job has opened the table, the job has its schema.
    if editor.orders.first_epoch.is_some()
        || !damaged.is_empty()
        || earlier.clone().any(Part::has_inputs)
    {
        return VecDeque::new();
    }
    earlier.map(|part| part.file.name).collect()
}
