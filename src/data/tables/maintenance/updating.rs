//! Gives earlier results the stamps, names, true labels and kept values of their
//! [updates](Row::is_update).
//!
//! An update is an unread row, so it replaces nothing, and leaves the table with the other surplus
//! rows afterwards. A writer that takes over applies the remaining updates again. If the run does
//! not complete, they are dropped, and the next run finds the same changes again.

use std::collections::{BTreeMap, VecDeque};

use dlc_types::part_format::PART_BYTES;
use dlc_types::parts::{Identity, PartName};
use dlc_types::row::Row;

use crate::error::WriteError;
use crate::part::index::identity_of;
use crate::table::Part;
use crate::table::destination::{DECODED_PARTS_MAX, Editor, PartRows, Schema};

/// The size of the updates that are applied together, in bytes. A part is rewritten once for each
/// such round that concerns it.
const ROUND_BYTES: u64 = 2 * PART_BYTES;
/// The number of parts that are rewritten at once. Each needs about five times its size in memory.
const REWRITTEN_PARTS_MAX: usize = 3;

/// The progress of applying a run's updates.
pub(crate) struct Updating {
    /// The run's parts with updates that are not read yet.
    sources: VecDeque<PartName>,
    /// The updates of this round, by their serials.
    updates: BTreeMap<u64, Row>,
    update_bytes: u64,
    /// The earlier parts that this round has yet to rewrite. Empty while it reads updates.
    targets: VecDeque<PartName>,
    /// The kept values of an update may need wider types than its part has.
    schema: Schema,
}

impl Updating {
    pub(crate) fn new(editor: &Editor) -> Updating {
        let has_updates = |part: &&Part| part.index.spans.iter().any(|span| span.is_update);
        let parts = editor.destination.own_parts().filter(has_updates);
        Updating {
            sources: parts.map(|part| part.file.name).collect(),
            updates: BTreeMap::new(),
            update_bytes: 0,
            targets: VecDeque::new(),
            schema: editor.common_schema(),
        }
    }

    pub(crate) fn parts_left(&self) -> usize {
        self.sources.len() + self.targets.len()
    }

    /// Reads one batch of parts with updates, or queues the rewriting of one batch of earlier
    /// parts.
    pub(crate) fn step(&mut self, editor: &mut Editor) -> Result<(), WriteError> {
        if self.targets.is_empty() {
            self.read_updates(editor)?;
            if self.update_bytes < ROUND_BYTES && !self.sources.is_empty() {
                return Ok(());
            }
            let earlier = editor.destination.earlier_parts();
            self.targets =
                earlier.filter(|part| self.concerns(part)).map(|part| part.file.name).collect();
        } else {
            self.rewrite_targets(editor)?;
        }
        if self.targets.is_empty() {
            self.updates.clear();
            self.update_bytes = 0;
        }
        Ok(())
    }

    fn read_updates(&mut self, editor: &Editor) -> Result<(), WriteError> {
        let mut read = Vec::new();
        let batches = editor.batches.limit(DECODED_PARTS_MAX);
        let result = batches.run(&mut self.sources, &mut read, |name| editor.read_rows(*name));
        // These parts have left the queue, even if another part of the batch has failed.
        for update in read.into_iter().flat_map(|(_, rows)| rows).filter(Row::is_update) {
            self.update_bytes += update.bytes() as u64;
            self.updates.insert(identity_of(&update).serial(), update);
        }
        result
    }

    /// Returns whether this round has an update for a row of `part`.
    fn concerns(&self, part: &Part) -> bool {
        part.serials.iter().any(|serials| self.updates.range(serials.clone()).next().is_some())
    }

    fn rewrite_targets(&mut self, editor: &mut Editor) -> Result<(), WriteError> {
        let count = self.targets.len().min(REWRITTEN_PARTS_MAX).min(editor.batches.size_max());
        let names = Vec::from_iter(self.targets.range(..count).copied());
        let mut parts = Vec::new();
        for (name, rows) in
            names.iter().zip(editor.batches.map(&names, |name| editor.read_rows(*name)))
        {
            let rows = rows?.into_iter().map(|row| self.apply(row)).collect();
            parts.push(PartRows { name: *name, rows });
        }
        editor.rewrite(parts, Some(&self.schema))?;
        self.targets.drain(..count);
        Ok(())
    }

    /// Returns the earlier `row` with its update, if it has an update.
    fn apply(&self, row: Row) -> Row {
        let earlier = identity_of(&row);
        let Some(update) = self.updates.get(&earlier.serial()) else { return row };
        // An update has no digest if its file was not read.
        let identity = Identity { digest: earlier.digest, ..identity_of(update) };
        Row { outcome: row.outcome, identity: Some(identity), ..update.clone() }
    }
}
