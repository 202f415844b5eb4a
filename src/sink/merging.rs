//! Merges small parts, so that a table does not gain a file with every run.
//!
//! A job's output table (`--out DIR/`) consists of Parquet files, called *parts*. Each job that
//! writes to the table is a *run*. The *writer* is the node that manages the table for the job.
//!
//! The newest part of a group gets the rows of the whole group, and then the other parts are
//! deleted. If the writer dies in between, the next writer prunes the older copies of the rows.
//! A part records one model, so only the parts of the same model form a group.

use std::collections::VecDeque;

use dlc_protocol::held::is_full;
use dlc_protocol::parts::PartName;
use dlc_protocol::results::Row;

use crate::destination::Editor;
use crate::error::WriteError;
use crate::table::{Part, Table};

/// The number of Parquet parts less than half full that a table may have per node before they are
/// merged. Merging more often would rewrite the same rows in every run. It would also pass the rows
/// of all nodes through the writer, because each node ends a run with a small part.
const SMALL_PARTS_PER_NODE: usize = 10;

/// A pass that joins the small Parquet parts of a table into full parts.
#[derive(Default)]
pub(crate) struct Merging {
    /// The small Parquet files that are not read yet, sorted by model and then oldest first.
    unread: VecDeque<PartName>,
    /// The Parquet files whose rows are in `rows`.
    group: Vec<PartName>,
    rows: Vec<Row>,
}

impl Merging {
    /// Selects the small Parquet files for merging, if there are too many. Superseded rows must
    /// have been removed already, because merging could make them look newer than their
    /// replacements.
    pub(crate) fn new(editor: &Editor) -> Merging {
        let table = &editor.destination.table;
        let mut unread = VecDeque::new();
        for Part { file, index, .. } in &table.parts {
            let is_half_full = is_full(2 * index.rows(), 2 * u64::from(index.row_bytes));
            if !is_half_full {
                unread.push_back(file.name);
            }
        }
        if unread.len() <= SMALL_PARTS_PER_NODE * editor.orders.node_count.max(1) {
            unread.clear();
        }
        unread.make_contiguous().sort_by_key(|name| model_identity(table, *name));
        Merging { unread, ..Merging::default() }
    }

    pub(crate) fn is_done(&self) -> bool {
        self.unread.is_empty()
    }

    /// Reads one small Parquet part. Writes the collected rows once they fill a part, or no part of
    /// their model is left.
    pub(crate) fn step(&mut self, editor: &mut Editor) -> Result<(), WriteError> {
        let Some(name) = self.unread.pop_front() else { return Ok(()) };
        self.rows.extend(editor.read_rows(name)?);
        let bytes = self.rows.iter().map(|row| row.bytes() as u64).sum();
        let table = &editor.destination.table;
        let model = model_identity(table, name);
        let has_next =
            self.unread.front().is_some_and(|next| model_identity(table, *next) == model);
        if !is_full(self.rows.len() as u64, bytes) && has_next {
            self.group.push(name);
            return Ok(());
        }
        editor.rewrite(name, &std::mem::take(&mut self.rows))?;
        for merged in self.group.drain(..) {
            editor.delete(merged);
        }
        Ok(())
    }
}

/// Returns the identity of the model that the Parquet part `name` records, if any.
fn model_identity(table: &Table, name: PartName) -> Option<&str> {
    Some(&table.part(name).index.model_record.as_ref()?.identity)
}
