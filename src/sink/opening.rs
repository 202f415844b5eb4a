//! Opens a table under a new lease: reads the index of each part, and removes the replaced rows
//! that a killed run has left behind.
//!
//! A job's output table (`--out DIR/`) consists of Parquet files, called *parts*. Each job that
//! writes to the table is a *run*. The *writer* is the node that manages the table for the job. The
//! writer holds a *lease*, a lock file whose number (*epoch*) rises with each acquisition.
//! *Deferred rows* are the rows of unchanged or unreadable images. They wait in temporary files
//! until the end of the run, so that they do not replace the results of an earlier run.

use dlc_protocol::parts::{PartFile, SourceColumns};

use crate::admission::check_tags;
use crate::contents::{Contents, IfForeign};
use crate::destination::Editor;
use crate::error::WriteError;
use crate::index::PartIndex;
use crate::part::DamagedPart;
use crate::pruning::Pruning;
use crate::table::Part;

/// The current stage of opening a job's output table.
pub(crate) enum Opening {
    Listing,
    /// Each step reads the index of one Parquet file. Holds the unread files, newest first.
    Loading(Vec<PartFile>),
    /// Removes the old rows that a killed job has replaced but not deleted.
    Pruning(Pruning),
}

impl Opening {
    pub(crate) fn is_done(&self) -> bool {
        matches!(self, Opening::Pruning(pruning) if pruning.is_done())
    }

    pub(crate) fn step(&mut self, editor: &mut Editor) -> Result<(), WriteError> {
        match self {
            Opening::Listing => *self = Opening::Loading(list(editor)?),
            Opening::Loading(files) => {
                if let Some(file) = files.pop() {
                    return load(editor, file);
                }
                let first_epoch = editor.destination.lease.record.first_epoch;
                let (earlier, _) = editor.destination.table.split(first_epoch);
                // If earlier runs could read no input, their parts have only error rows and a
                // guessed schema, which this run must not inherit. Each step deletes one such part
                // by rewriting it without rows. This happens only until the Raft log records that
                // the job has opened the table, which sets `orders.first_epoch`.
                if editor.orders.first_epoch.is_none()
                    && !earlier.iter().any(Part::has_inputs)
                    && let Some(part) = earlier.first()
                {
                    return editor.rewrite(part.file.name, &[]);
                }
                // A killed run leaves both a row and its replacement. Remove the old row, so that
                // looking up its input finds only the replacement.
                *self = Opening::Pruning(Pruning::new(earlier));
            }
            Opening::Pruning(pruning) => pruning.step(editor, None)?,
        }
        Ok(())
    }
}

/// Lists the Parquet parts, newest first, and queues the deletion of the temporary row files
/// (`DestinationFile::Deferred`) that earlier jobs have left behind. Earlier holders of the table's
/// lease are locked out by now, and cannot add a part.
fn list(Editor { destination, environment, .. }: &mut Editor) -> Result<Vec<PartFile>, WriteError> {
    let mut contents = Contents::list(environment.storage(), "", IfForeign::Continue)?;
    check_tags(&contents.parts, &destination.lease.record.settings)?;
    destination.has_manifest = contents.has_manifest;
    for (epoch, file) in contents.deferred {
        // Deferred rows are valid only for their own run. The files of this run's previous writers
        // are still needed, because the log counts their rows as written.
        if epoch < destination.lease.record.first_epoch {
            destination.lease.delete(file);
        } else {
            destination.deferred.push(file);
        }
    }
    contents.parts.reverse();
    Ok(contents.parts)
}

/// Reads the index of a Parquet part, and adds the part to the in-memory table.
fn load(editor: &mut Editor, file: PartFile) -> Result<(), WriteError> {
    let index = PartIndex::read(editor.environment.storage(), file)?;
    let names =
        |columns: &SourceColumns| Vec::from_iter(columns.kept.iter().map(|kept| kept.name.clone()));
    // Only the names are compared, because the job takes the types from these parts.
    if names(&index.columns) != names(&editor.orders.columns) {
        return Err(WriteError::Damaged(file.name, DamagedPart::Changed));
    }
    editor.destination.table.insert(Part::new(file, index));
    Ok(())
}
