//! Merges small parts, so that a table does not gain a file every night.
//!
//! The newest part of a group gets the rows of all, and then the others are deleted. If the writer
//! dies in between, their rows are replaced ones, which the next writer removes.

use std::collections::VecDeque;

use dlc_protocol::held::is_full;
use dlc_protocol::parts::PartName;
use dlc_protocol::results::Row;

use crate::destination::Editor;
use crate::error::WriteError;
use crate::table::Part;

/// A table may have this many parts that are less than half full, for each node of the cluster.
/// Merging them more often would rewrite the same rows every night. It would also pass the rows of
/// all nodes through the writer, because each node ends a run with a small part.
const SMALL_PARTS_PER_NODE: usize = 10;

#[derive(Default)]
pub(crate) struct Merging {
    /// Oldest first.
    unread: VecDeque<PartName>,
    /// The parts whose rows are in `rows`.
    group: Vec<PartName>,
    rows: Vec<Row>,
}

impl Merging {
    /// The table must have no replaced rows, because merging changes which row is newer.
    pub(crate) fn new(editor: &Editor) -> Merging {
        let table = &editor.destination.table;
        let is_small =
            |part: &&Part| !is_full(2 * part.index.rows(), 2 * u64::from(part.index.row_bytes));
        let small = table.parts.iter().filter(is_small);
        let mut unread = VecDeque::from_iter(small.map(|part| part.file.name));
        if unread.len() <= SMALL_PARTS_PER_NODE * editor.orders.node_count.max(1) {
            unread.clear();
        }
        Merging { unread, ..Merging::default() }
    }

    pub(crate) fn is_done(&self) -> bool {
        self.unread.is_empty()
    }

    /// Reads one part, and writes its group if that is complete.
    pub(crate) fn step(&mut self, editor: &mut Editor) -> Result<(), WriteError> {
        let Some(name) = self.unread.pop_front() else { return Ok(()) };
        self.rows.extend(editor.read_rows(name)?);
        let bytes = self.rows.iter().map(|row| row.bytes() as u64).sum();
        if !is_full(self.rows.len() as u64, bytes) && !self.is_done() {
            self.group.push(name);
            return Ok(());
        }
        editor.rewrite(name, &std::mem::take(&mut self.rows))?;
        self.group.drain(..).for_each(|merged| editor.delete(merged));
        Ok(())
    }
}
