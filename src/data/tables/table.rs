//! What a writer keeps in memory about the parts of its table.

pub(crate) mod destination;
pub(crate) mod earlier;
pub(crate) mod index_reader;
pub(crate) mod manifest;
pub(crate) mod table_lease;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use dlc_types::parts::{PartFile, PartName, PartsSummary, RunSummary, SourceColumns};
use dlc_types::source::kept;
use rangemap::RangeSet;

use crate::part::index::{Lengths, PartIndex, Span};

/// A part of the table and its index. To save memory, the index lacks the name hashes and the true
/// labels, which have an element per row.
pub(crate) struct Part {
    pub(crate) file: PartFile,
    pub(crate) index: PartIndex,
    pub(crate) serials: RangeSet<u64>,
    /// The serials of the [unread rows](Span::is_unread).
    pub(crate) unread_serials: RangeSet<u64>,
}

impl Part {
    pub(crate) fn new(file: PartFile, index: PartIndex) -> Part {
        let serials = range_set(index.spans.iter().map(Span::serials));
        let unread = index.spans.iter().filter(|span| span.is_unread);
        let unread_serials = range_set(unread.map(Span::serials));
        let index = PartIndex { names: Vec::new(), truths: Vec::new(), ..index };
        Part { file, index, serials, unread_serials }
    }

    /// Returns the serials of the [updates](dlc_types::row::Row::is_update).
    pub(crate) fn update_serials(&self) -> RangeSet<u64> {
        range_set(self.index.spans.iter().filter(|span| span.is_update).map(Span::serials))
    }

    /// Returns whether some row belongs to an input, rather than to an invalid record or to an
    /// unread or missing path.
    pub(crate) fn has_inputs(&self) -> bool {
        self.index.spans.iter().any(|span| !span.first.kind.is_fault())
    }
}

/// Returns columns whose types are wide enough for all `parts`, or `None` if there are no parts. If
/// a shard needs a wider type for a kept column, the older parts keep the narrower type until the
/// end of that run.
pub(crate) fn common_columns<'a>(
    parts: impl DoubleEndedIterator<Item = &'a Part> + Clone,
) -> Option<SourceColumns> {
    let newest = parts.clone().next_back()?.index.columns.clone();
    Some(parts.fold(newest, |common, part| widen(common, &part.index.columns)))
}

/// Widens the types of `columns` so that they also hold the values of `other`. A conflict leaves
/// them unchanged: the listing refuses conflicts, and encoding would report them.
pub(crate) fn widen(columns: SourceColumns, other: &SourceColumns) -> SourceColumns {
    if columns.kept == other.kept {
        return columns;
    }
    let kept = kept::widen(&columns.kept, &other.kept).unwrap_or(columns.kept);
    SourceColumns { kept, ..columns }
}

/// Collects `ranges` into a set. Most ranges are adjacent, and joining them first is much faster.
pub(crate) fn range_set(ranges: impl Iterator<Item = Range<u64>>) -> RangeSet<u64> {
    let mut joined: Vec<Range<u64>> = Vec::new();
    for range in ranges {
        match joined.last_mut() {
            Some(last) if last.end == range.start => last.end = range.end,
            _ => joined.push(range),
        }
    }
    joined.into_iter().collect()
}

/// Returns the serials of all rows in `parts`.
pub(crate) fn serials_of<'a>(parts: impl Iterator<Item = &'a Part>) -> RangeSet<u64> {
    parts.flat_map(|part| part.serials.iter().cloned()).collect()
}

/// Returns the serials of the results in `parts`.
pub(crate) fn result_serials<'a>(parts: impl Iterator<Item = &'a Part>) -> RangeSet<u64> {
    let spans = parts.flat_map(|part| &part.index.spans);
    range_set(spans.filter(|span| !span.is_error).map(Span::serials))
}

/// Returns the serials of `set` that are not in `others`. The time hardly depends on the size of
/// `others`.
pub(crate) fn without(set: &RangeSet<u64>, others: &RangeSet<u64>) -> RangeSet<u64> {
    set.iter().flat_map(|range| others.gaps(range)).collect()
}

/// Returns the serials of `set` that are also in `others`. The time hardly depends on the size of
/// `others`.
pub(crate) fn within(set: &RangeSet<u64>, others: &RangeSet<u64>) -> RangeSet<u64> {
    without(set, &without(set, others))
}

pub(crate) fn count(set: &RangeSet<u64>) -> u64 {
    set.iter().map(|range| range.end - range.start).sum()
}

/// Returns whether `set` has all of `range`.
pub(crate) fn covers(set: &RangeSet<u64>, range: &Range<u64>) -> bool {
    set.get(&range.start).is_some_and(|found| range.end <= found.end)
}

/// The highest version of each part of a table.
#[derive(Default)]
pub(crate) struct Table {
    /// The parts by their [original](PartName::original) names, and thus oldest first.
    parts: BTreeMap<PartName, Part>,
    /// How many parts have each of these lengths of embeddings.
    lengths: BTreeMap<Lengths, usize>,
}

impl Table {
    pub(crate) fn summary(&self, run: Option<RunSummary>) -> PartsSummary {
        let files = Vec::from_iter(self.parts().map(|part| part.file));
        let with_results =
            self.parts().filter(|part| part.index.errors.total() < part.index.rows());
        let records = with_results.filter_map(|part| part.index.model_record.as_ref());
        let models = BTreeSet::from_iter(records.map(|record| &record.identity));
        PartsSummary {
            rows: self.parts().map(|part| part.index.rows()).sum(),
            errors: self.parts().map(|part| part.index.errors.total()).sum(),
            fingerprint: PartFile::fingerprint(&files),
            run: run.map(Box::new),
            models: models.into_iter().take(2).cloned().collect(),
            bytes: files.iter().map(|file| file.bytes).sum(),
        }
    }

    /// Returns whether the table has no embeddings, embeddings of one length, or of several
    /// lengths.
    pub(crate) fn lengths(&self) -> Lengths {
        self.lengths.keys().copied().fold(Lengths::None, Lengths::merge)
    }

    /// Iterates over all parts, oldest first.
    pub(crate) fn parts(&self) -> impl DoubleEndedIterator<Item = &Part> + Clone {
        self.parts.values()
    }

    /// Returns whether the table has any version of the part `name`.
    pub(crate) fn contains(&self, name: PartName) -> bool {
        self.parts.contains_key(&name.original())
    }

    /// Returns whether `name` is the highest version of one of the table's parts.
    pub(crate) fn has_version(&self, name: PartName) -> bool {
        self.contains(name) && self.part(name).file.name == name
    }

    /// Returns the highest version of the part `name`.
    ///
    /// # Panics
    /// If there is no such part.
    pub(crate) fn part(&self, name: PartName) -> &Part {
        &self.parts[&name.original()]
    }

    /// Adds `part`, in place of its earlier version if there is any.
    pub(crate) fn insert(&mut self, part: Part) {
        self.remove(part.file.name);
        *self.lengths.entry(part.index.lengths).or_default() += 1;
        self.parts.insert(part.file.name.original(), part);
    }

    pub(crate) fn remove(&mut self, name: PartName) {
        let Some(part) = self.parts.remove(&name.original()) else { return };
        let count = self.lengths.get_mut(&part.index.lengths).expect("each part is counted");
        *count -= 1;
        if *count == 0 {
            self.lengths.remove(&part.index.lengths);
        }
    }
}
