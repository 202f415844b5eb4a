//! Finds the rows that other rows replace, by reading only indexes.
//!
//! A newer row replaces an older row with the same serial. A row from a shard also replaces the
//! rows with its name in other [revisions](crate::maintenance::revisions) of the shard. There is
//! one exception: an [unread row](crate::part::index::Span::is_unread) never replaces a result, and
//! leaves the table instead.

use dlc_protocol::failpoints::{self, Failpoint};
use dlc_protocol::parts::PartName;
use rangemap::RangeSet;

use crate::error::WriteError;
use crate::maintenance::removal::Surplus;
use crate::maintenance::revisions::{ReplacedRecords, RevisionMatching};
use crate::storage::batches::Batches;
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
