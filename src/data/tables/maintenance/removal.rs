//! Removes rows from a table, by rewriting several parts at once.
//!
//! The scan begins with the oldest parts. A replaced row thus leaves before its replacement
//! changes, and a writer that takes over in the middle comes to the same table.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use dlc_types::part_format::PART_BYTES;
use dlc_types::parts::PartName;
use dlc_types::row::Row;
use rangemap::RangeSet;

use crate::error::WriteError;
use crate::part::index::identity_of;
use crate::table::destination::{DECODED_PARTS_MAX, Editor, PartRows, Schema};
use crate::table::{Part, covers};

/// A batch takes no further part once its rows have this size, which is three full parts. The
/// writer needs about five times as much memory to rewrite them.
const BATCH_ROW_BYTES: u64 = 3 * PART_BYTES;

/// The rows that must leave a table.
#[derive(Default)]
pub(crate) struct Surplus {
    serials_by_part: BTreeMap<PartName, RangeSet<u64>>,
}

impl Surplus {
    /// Adds rows of the part `name`. Each range must have a row of the part, but may extend
    /// further.
    pub(crate) fn add(&mut self, name: PartName, serials: impl IntoIterator<Item = Range<u64>>) {
        for range in serials {
            self.serials_by_part.entry(name).or_default().insert(range);
        }
    }

    /// Returns the serials of the rows that must leave the part `name`.
    pub(crate) fn of(&self, name: PartName) -> RangeSet<u64> {
        self.serials_by_part.get(&name).cloned().unwrap_or_default()
    }
}

/// A scan that removes a [`Surplus`], and deletes the parts without rows.
pub(crate) struct Removal {
    /// The rewrites that the scan has not reached, oldest part first.
    waiting: VecDeque<Rewrite>,
    /// The parts of the current batch whose rows are not read yet.
    selected: VecDeque<Rewrite>,
    /// The other parts of the current batch, with their rows.
    read: Vec<(Rewrite, Vec<Row>)>,
    /// The schema that all parts get, or `None` if each part keeps its schema.
    schema: Option<Schema>,
}

/// What must be done to a part.
struct Rewrite {
    name: PartName,
    leaving: RangeSet<u64>,
    /// Whether some row stays, so that the part must be decoded.
    needs_rows: bool,
}

impl Removal {
    /// Plans a scan of all parts, which also gives them one schema.
    pub(crate) fn of_all_parts(editor: &Editor, surplus: &Surplus) -> Removal {
        let parts = editor.destination.table.parts();
        Removal::new(editor, parts, surplus, Some(editor.common_schema()))
    }

    /// Plans a scan of the parts of earlier runs.
    pub(crate) fn of_earlier_parts(editor: &Editor, surplus: &Surplus) -> Removal {
        Removal::new(editor, editor.destination.earlier_parts(), surplus, None)
    }

    fn new<'a>(
        editor: &Editor,
        parts: impl Iterator<Item = &'a Part>,
        surplus: &Surplus,
        schema: Option<Schema>,
    ) -> Removal {
        let mut waiting = VecDeque::new();
        for part in parts {
            let name = part.file.name;
            let leaving = surplus.of(name);
            let needs_rows = !part.serials.iter().all(|serials| covers(&leaving, serials));
            let has_schema = schema.iter().all(|schema| schema.is_declared_by(&part.index));
            let is_unchanged = needs_rows && leaving.is_empty() && has_schema;
            if !is_unchanged || editor.destination.is_endangered(name) {
                waiting.push_back(Rewrite { name, leaving, needs_rows });
            }
        }
        Removal { waiting, selected: VecDeque::new(), read: Vec::new(), schema }
    }

    pub(crate) fn parts_left(&self) -> usize {
        self.waiting.len() + self.selected.len()
    }

    pub(crate) fn is_done(&self) -> bool {
        self.parts_left() == 0
    }

    /// Reads one batch of parts, and queues their rewriting.
    pub(crate) fn step(&mut self, editor: &mut Editor) -> Result<(), WriteError> {
        if self.selected.is_empty() {
            self.select_batch(editor);
        }
        editor.batches.run(&mut self.selected, &mut self.read, |rewrite| {
            if rewrite.needs_rows { editor.read_rows(rewrite.name) } else { Ok(Vec::new()) }
        })?;
        if !self.selected.is_empty() {
            return Ok(());
        }
        let mut parts = Vec::new();
        for (Rewrite { name, leaving, .. }, mut rows) in self.read.drain(..) {
            rows.retain(|row| !leaving.contains(&identity_of(row).serial()));
            parts.push(PartRows { name, rows });
        }
        parts.sort_by_key(|part| part.name);
        editor.rewrite(parts, self.schema.as_ref())
    }

    /// Moves the oldest parts that must change to `selected`.
    fn select_batch(&mut self, editor: &Editor) {
        let mut decoded = 0;
        let mut row_bytes = 0;
        while self.selected.len() < editor.batches.size_max()
            && decoded < DECODED_PARTS_MAX
            && row_bytes < BATCH_ROW_BYTES
            && let Some(rewrite) = self.waiting.pop_front()
        {
            if rewrite.needs_rows {
                decoded += 1;
                row_bytes += u64::from(editor.destination.table.part(rewrite.name).index.row_bytes);
            }
            self.selected.push_back(rewrite);
        }
    }
}
