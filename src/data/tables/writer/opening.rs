//! Opens a table under a new [table lease](crate::table::table_lease): checks each part and reads
//! its index, and removes the superseded files and the replaced rows that a killed run has left.
//!
//! A part is *damaged* if it is not as it was written. Each run checks its size, its index and its
//! footer, and all its bytes if its ctime is later than the manifest's. A damaged part stops the
//! run before any part changes, because only the user knows whether a backup exists.

use std::collections::VecDeque;

use dlc_types::failpoints;
use dlc_types::failpoints::Failpoint;
use dlc_types::parts::{PartFile, PartName, SourceColumns};

use crate::error::WriteError;
use crate::maintenance::removal::Removal;
use crate::maintenance::replacement::Replacement;
use crate::migrations::Upgrade;
use crate::part::DamagedPart;
use crate::part::footer::has_intact_footer;
use crate::part::index::PartIndex;
use crate::part::part_reader::PartReader;
use crate::storage::contents::{Contents, IfForeign, Lister};
use crate::table::Part;
use crate::table::destination::{DECODED_PARTS_MAX, Editor};
use crate::table::index_reader::IndexReader;
use crate::table::manifest::find_missing_parts;
use crate::writer::admission::check_tags;

/// The stages of opening a table, in the order in which they run.
pub(crate) enum Opening {
    Listing(Lister),
    /// Compares the listing with the manifest.
    Checking(Contents),
    /// Each step reads the indexes and the footers of several parts.
    Loading {
        parts: IndexReader<Part>,
        superseded: Vec<PartName>,
        unchecked: VecDeque<PartName>,
    },
    Upgrading(Upgrade),
    /// Deletes these parts of earlier runs, which could read no input.
    Discarding(VecDeque<PartName>),
    /// Finds the old rows that a killed run has replaced but not removed. They must go, so that the
    /// lookup of an input finds only one row.
    Comparing(Replacement),
    Removing(Removal),
}

impl Opening {
    pub(crate) fn new() -> Opening {
        Opening::Listing(Lister::new("", IfForeign::Continue))
    }

    /// Returns how many parts the current scan has yet to read or to rewrite.
    pub(crate) fn parts_left(&self) -> usize {
        match self {
            Opening::Listing(_) | Opening::Checking(_) | Opening::Comparing(_) => 0,
            Opening::Loading { parts, unchecked, .. } => parts.parts_left() + unchecked.len(),
            Opening::Upgrading(upgrade) => upgrade.parts_left(),
            Opening::Discarding(names) => names.len(),
            Opening::Removing(removal) => removal.parts_left(),
        }
    }

    pub(crate) fn is_done(&self) -> bool {
        matches!(self, Opening::Removing(removal) if removal.is_done())
    }

    pub(crate) fn step(&mut self, editor: &mut Editor) -> Result<(), WriteError> {
        match self {
            // Earlier writers are locked out by now, and cannot add a part.
            Opening::Listing(lister) => {
                if let Some(contents) = lister.step(editor.batches.environment().storage())? {
                    *self = Opening::Checking(contents);
                }
            }
            Opening::Checking(contents) => {
                check_contents(editor, contents)?;
                let unchecked = find_unchecked_parts(editor, contents);
                let Contents { parts, superseded, .. } = std::mem::take(contents);
                *self = Opening::Loading { parts: IndexReader::new(parts), superseded, unchecked };
            }
            Opening::Loading { parts, unchecked, .. }
                if parts.is_done() && !unchecked.is_empty() =>
            {
                let batches = editor.batches.limit(DECODED_PARTS_MAX);
                batches
                    .run(unchecked, &mut Vec::new(), |name| editor.read_part(*name).map(drop))?;
            }
            // A superseded file is deleted only now, because it may be the only intact version.
            Opening::Loading { parts, superseded, .. } if parts.is_done() => {
                if !failpoints::is_active(Failpoint::SupersededPartKept) {
                    editor.destination.delete_superseded(std::mem::take(superseded));
                }
                *self = Opening::Upgrading(Upgrade::new(editor));
            }
            Opening::Loading { parts, .. } => {
                let columns = &editor.orders.columns;
                let read = parts.step(editor.batches, |file, part| load(file, part, columns))?;
                for (_, part) in read {
                    editor.destination.table.insert(part);
                }
            }
            Opening::Upgrading(upgrade) if upgrade.parts_left() > 0 => upgrade.step(editor)?,
            Opening::Upgrading(_) => *self = Opening::Discarding(find_parts_without_inputs(editor)),
            Opening::Discarding(names) if names.is_empty() => {
                let replacement = Replacement::new(editor.destination.earlier_parts());
                *self = Opening::Comparing(replacement.with_duplicate_files(editor.destination));
            }
            Opening::Discarding(names) => editor.discard_some(names)?,
            Opening::Comparing(replacement) => {
                if let Some(replaced) = replacement.step(editor.batches)? {
                    *self = Opening::Removing(Removal::of_earlier_parts(editor, &replaced));
                }
            }
            Opening::Removing(removal) => removal.step(editor)?,
        }
        Ok(())
    }
}

/// Checks that all parts belong to this table, and records which parts of the manifest are missing.
fn check_contents(editor: &mut Editor, contents: &Contents) -> Result<(), WriteError> {
    let lease = &mut editor.destination.lease;
    check_tags(&contents.parts, &lease.record.settings)?;
    editor.destination.has_manifest = contents.has_manifest;
    if !contents.has_manifest {
        return Ok(());
    }
    // The first change of a part takes the list out of the manifest, so the table lease keeps the
    // names until a run completes and reports them.
    if let Some(missing) =
        find_missing_parts(editor.batches.environment().storage(), &contents.parts)?
        && missing != lease.record.missing_parts
    {
        lease.record.missing_parts = missing;
        lease.save_record();
    }
    Ok(())
}

/// Returns the parts whose bytes must all be verified.
fn find_unchecked_parts(editor: &Editor, contents: &Contents) -> VecDeque<PartName> {
    // The job's first writer has verified the earlier parts, and the other parts are the job's own.
    if editor.orders.first_epoch.is_some() {
        return VecDeque::new();
    }
    let names = contents.parts.iter().map(|file| file.name);
    names.filter(|name| contents.has_changed_after_manifest(*name)).collect()
}

/// Reads the index of a part, and verifies its size, its footer and the names of its kept columns.
fn load(file: PartFile, part: &PartReader, columns: &SourceColumns) -> Result<Part, WriteError> {
    let index = PartIndex::read(part)?.map_err(|cause| WriteError::Damaged(file.name, cause))?;
    // Only the names are compared, because the job takes the types from these parts.
    if !has_same_names(&index.columns, columns) || !has_intact_footer(part, &index)? {
        return Err(WriteError::Damaged(file.name, DamagedPart::Changed));
    }
    Ok(Part::new(file, index))
}

fn has_same_names(first: &SourceColumns, second: &SourceColumns) -> bool {
    first.kept.iter().map(|kept| &kept.name).eq(second.kept.iter().map(|kept| &kept.name))
}

/// Returns all parts of earlier runs if those runs could read no input. Such parts have only error
/// rows and a guessed schema, which this run must not inherit.
fn find_parts_without_inputs(editor: &Editor) -> VecDeque<PartName> {
    let earlier = editor.destination.earlier_parts();
    // Once the Raft log records that the job has opened the table, the job has its schema.
    if editor.orders.first_epoch.is_some() || earlier.clone().any(Part::has_inputs) {
        return VecDeque::new();
    }
    earlier.map(|part| part.file.name).collect()
}
