//! Merges small parts, so that a table does not gain a file with every run.
//!
//! The newest part of a group gets the rows of the whole group, and then the other parts are
//! deleted. If the writer dies in between, the next writer removes the older copies of the rows.
//! A part records one model, so only the parts of the same model form a group.

use std::collections::VecDeque;

use dlc_types::part_format::is_full;
use dlc_types::parts::PartName;
use dlc_types::row::Row;

use crate::error::WriteError;
use crate::table::Part;
use crate::table::destination::{DECODED_PARTS_MAX, Editor, PartRows, Schema};

/// The number of parts less than half full that a table may have per node before they are merged.
/// Merging more often would rewrite the same rows in every run. It would also pass the rows of all
/// nodes through the writer, because each node ends a run with a small part.
const SMALL_PARTS_PER_NODE: usize = 10;

/// Joins the small parts of a table into full parts.
pub(crate) struct Merging {
    /// The unread parts of each remaining group, oldest first.
    groups: VecDeque<VecDeque<PartName>>,
    /// The parts of the first group that have been read.
    read: Vec<(PartName, Vec<Row>)>,
    /// The parts whose rows a newer part has got, and which are not deleted yet.
    merged: VecDeque<PartName>,
    schema: Schema,
}

impl Merging {
    /// Selects the small parts for merging, if there are too many. Replaced rows must have been
    /// removed already, because merging could make them look newer than their replacements.
    pub(crate) fn new(editor: &Editor) -> Merging {
        let mut small =
            Vec::from_iter(editor.destination.table.parts().filter(|part| {
                !is_full(2 * part.index.rows(), 2 * u64::from(part.index.row_bytes))
            }));
        if small.len() <= SMALL_PARTS_PER_NODE * editor.orders.node_count.max(1) {
            small.clear();
        }
        small.sort_by_key(|part| model_identity(part));
        let mut groups = VecDeque::new();
        for same_model in small.chunk_by(|one, other| model_identity(one) == model_identity(other))
        {
            groups.extend(form_groups(same_model).into_iter().filter(|group| group.len() > 1));
        }
        let schema = editor.common_schema();
        Merging { groups, read: Vec::new(), merged: VecDeque::new(), schema }
    }

    pub(crate) fn is_done(&self) -> bool {
        self.groups.is_empty() && self.merged.is_empty()
    }

    /// Reads several parts of a group, and writes their rows once the group is complete. Or else
    /// deletes several parts of the previous group.
    pub(crate) fn step(&mut self, editor: &mut Editor) -> Result<(), WriteError> {
        if !self.merged.is_empty() {
            return editor.discard_some(&mut self.merged);
        }
        let unread = self.groups.front_mut().expect("the merging is not done");
        let batches = editor.batches.limit(DECODED_PARTS_MAX);
        batches.run(unread, &mut self.read, |name| editor.read_rows(*name))?;
        if !unread.is_empty() {
            return Ok(());
        }
        self.groups.pop_front();
        self.read.sort_by_key(|(name, _)| *name);
        let mut rows = Vec::new();
        for (name, part_rows) in self.read.drain(..) {
            self.merged.push_back(name);
            rows.extend(part_rows);
        }
        let name = self.merged.pop_back().expect("a group has parts");
        editor.rewrite(vec![PartRows { name, rows }], Some(&self.schema))
    }
}

/// Divides `parts` into consecutive groups. Each group but the last has the rows of a full part.
fn form_groups(parts: &[&Part]) -> Vec<VecDeque<PartName>> {
    let mut groups = Vec::new();
    let mut group = VecDeque::new();
    let mut rows = 0;
    let mut bytes = 0;
    for part in parts {
        group.push_back(part.file.name);
        rows += part.index.rows();
        bytes += u64::from(part.index.row_bytes);
        if is_full(rows, bytes) {
            groups.push(std::mem::take(&mut group));
            rows = 0;
            bytes = 0;
        }
    }
    groups.push(group);
    groups
}

/// Returns the identity of the model that `part` records, if any.
fn model_identity(part: &Part) -> Option<&str> {
    Some(&part.index.model_record.as_ref()?.identity)
}
