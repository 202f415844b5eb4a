//! The indexes of all parts of a destination, and which of their rows are replaced.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use dlc_protocol::parts::{IdentityKind, PartFile, PartsSummary};

use crate::part::{IndexedRow, Lengths, PartIndex};

/// A part with its index.
pub(crate) struct Part {
    pub(crate) file: PartFile,
    pub(crate) index: PartIndex,
}

impl Part {
    pub(crate) fn rows(&self) -> usize {
        self.index.rows.len()
    }
}

/// The parts of a destination, oldest first.
#[derive(Default)]
pub(crate) struct Table {
    pub(crate) parts: Vec<Part>,
}

/// The index of a part, and that of a row in it. A newer row has a greater position.
type Position = (u32, u32);

impl Table {
    pub(crate) fn summary(&self) -> PartsSummary {
        let rows = || self.parts.iter().flat_map(|part| &part.index.rows);
        let files = Vec::from_iter(self.parts.iter().map(|part| part.file));
        PartsSummary {
            rows: rows().count() as u64,
            errors: rows().filter(|row| row.is_error).count() as u64,
            fingerprint: PartFile::fingerprint(&files),
        }
    }

    /// Returns the lengths of all embeddings.
    pub(crate) fn lengths(&self) -> Lengths {
        self.parts.iter().map(|part| part.index.lengths).fold(Lengths::None, Lengths::merge)
    }

    /// Returns the number of parts from before `epoch`.
    pub(crate) fn count_before(&self, epoch: u32) -> usize {
        self.parts.partition_point(|part| part.file.name.epoch < epoch)
    }
}

/// Returns for each row of each of `parts` whether no newer row among them replaces it.
///
/// A row that is replaced stays so, whatever is appended, and as long as replaced rows are removed
/// from the oldest part on.
pub(crate) fn find_current(parts: &[Part]) -> Vec<Vec<bool>> {
    let row = |(part, row): Position| &parts[part as usize].index.rows[row as usize];
    let mut keys = Vec::with_capacity(parts.iter().map(Part::rows).sum());
    for (at, part) in (0..).zip(parts) {
        let rows = (0..).zip(&part.index.rows);
        keys.extend(rows.map(|(index, row)| (row.identity.key, Reverse((at, index)))));
    }
    keys.sort_unstable();
    let mut current = Vec::from_iter(parts.iter().map(|part| vec![false; part.rows()]));
    for group in keys.chunk_by(|(first, _), (second, _)| first == second) {
        let mut mark = |(part, index): Position| current[part as usize][index as usize] = true;
        let (_, Reverse(newest)) = group[0];
        mark(newest);
        if group.len() > 1 {
            let positions = group.iter().map(|(_, Reverse(position))| *position);
            let candidates =
                positions.take_while(|position| may_coexist(row(*position), row(newest)));
            let mut seen = BTreeSet::new();
            candidates.filter(|position| seen.insert(slot(row(*position)))).for_each(mark);
        }
    }
    current
}

/// Of the rows with the same key and slot, only the newest one is current.
fn slot(IndexedRow { identity, .. }: &IndexedRow) -> (bool, u64) {
    (identity.kind == IdentityKind::Fault, identity.number)
}

/// Returns whether `row` may be current beside the `newest` one with its key.
fn may_coexist(row: &IndexedRow, newest: &IndexedRow) -> bool {
    row.identity.kind == IdentityKind::Entry || row.identity.revision == newest.identity.revision
}
