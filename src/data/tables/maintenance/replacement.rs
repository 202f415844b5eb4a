//! Finds the rows that other rows replace, by reading only indexes.
//!
//! A newer row replaces an older row with the same serial. A row from a shard also replaces the
//! rows with its name in other [revisions](crate::maintenance::revisions) of the shard. There is
//! one exception: an [unread row](crate::part::index::Span::is_unread) never replaces a result, and
//! leaves the table instead.

use std::collections::BTreeSet;

use dlc_types::failpoints;
use dlc_types::failpoints::Failpoint;
use dlc_types::parts::{IdentityKind, PartName};
use rangemap::RangeSet;

use crate::error::WriteError;
use crate::maintenance::removal::Surplus;
use crate::maintenance::revisions::{ReplacedRecords, RevisionMatching};
use crate::part::index::Span;
use crate::storage::batches::Batches;
use crate::table::destination::Destination;
use crate::table::{Part, result_serials, within, without};

/// The search for the replaced rows of some parts.
pub(crate) struct Replacement {
    /// The names of the parts, oldest first.
    names: Vec<PartName>,
    matching: RevisionMatching,
    surplus: Surplus,
}

impl Replacement {
    /// Compares the serials of `parts`, which are sorted oldest first, and plans the comparison of
    /// the names in their shards.
    pub(crate) fn new<'a>(parts: impl Iterator<Item = &'a Part>) -> Replacement {
        let parts = Vec::from_iter(parts);
        let results = results_with_unread_rows(&parts);
        let mut surplus = Surplus::default();
        let mut newer_serials = RangeSet::new();
        for part in parts.iter().rev() {
            let yielding = within(&part.unread_serials, &results);
            for serials in part.serials.iter() {
                surplus.add(part.file.name, newer_serials.overlapping(serials).cloned());
            }
            newer_serials.extend(without(&part.serials, &yielding));
            surplus.add(part.file.name, yielding);
        }
        if failpoints::is_active(Failpoint::ReplacedRowKept) {
            surplus = Surplus::default();
        }
        let names = parts.iter().map(|part| part.file.name).collect();
        Replacement { names, matching: RevisionMatching::new(&parts), surplus }
    }

    /// Also replaces the rows of each file that has rows under several serials. That happens if a
    /// user restores a missing part after its inputs were computed again.
    pub(crate) fn with_duplicate_files(mut self, destination: &Destination) -> Replacement {
        let is_appending = destination.lease.record.settings.append;
        let mut rows = find_namesakes(destination);
        // The last row of each file stays: a result if there is any, and then the newest.
        rows.sort_by_key(|(_, row)| (file_of(row), !row.is_error, row.first.serial()));
        for same_file in rows.chunk_by(|(_, one), (_, other)| file_of(one) == file_of(other)) {
            let ((_, staying), others) = same_file.split_last().expect("a chunk has a row");
            for (name, row) in others {
                // `--append` keeps the result of another image that has had the same path.
                let is_collected =
                    is_appending && !row.is_error && row.first.content != staying.first.content;
                if row.serials() != staying.serials() && !is_collected {
                    self.surplus.add(*name, [row.serials()]);
                }
            }
        }
        self
    }

    /// Reads one batch of indexes. Returns the replaced rows once no index is left.
    pub(crate) fn step(&mut self, batches: Batches) -> Result<Option<Surplus>, WriteError> {
        if self.matching.is_done() {
            return Ok(Some(std::mem::take(&mut self.surplus)));
        }
        for ReplacedRecords { position, serials } in self.matching.step(batches)? {
            self.surplus.add(self.names[position], serials);
        }
        Ok(None)
    }
}

/// Returns the serials of the results in `parts`, or nothing if no unread row could meet them.
fn results_with_unread_rows(parts: &[&Part]) -> RangeSet<u64> {
    let has_unread_rows = parts.iter().any(|part| !part.unread_serials.is_empty());
    if !has_unread_rows || failpoints::is_active(Failpoint::UnreadReplacesResult) {
        return RangeSet::new();
    }
    result_serials(parts.iter().copied())
}

fn file_of(row: &Span) -> ([u64; 2], u64) {
    (row.first.key, row.first.root_index())
}

/// Returns the earlier rows of image files whose path has more than one row, each with its part.
fn find_namesakes(destination: &Destination) -> Vec<(PartName, Span)> {
    let rows = || {
        let parts = destination.earlier_parts();
        let rows = parts.flat_map(|part| part.index.spans.iter().map(|row| (part.file.name, *row)));
        rows.filter(|(_, row)| row.first.kind == IdentityKind::File)
    };
    // Most tables have no such rows, and sorting only half of each key finds that out quickly.
    let mut keys = Vec::from_iter(rows().map(|(_, row)| row.first.key[0]));
    keys.sort_unstable();
    let repeated = keys.windows(2).filter(|pair| pair[0] == pair[1]);
    let repeated = BTreeSet::from_iter(repeated.map(|pair| pair[0]));
    rows().filter(|(_, row)| repeated.contains(&row.first.key[0])).collect()
}
