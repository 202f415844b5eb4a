//! What a writer keeps in memory about the parts of its table.
//!
//! A job's output table (`--out DIR/`) consists of Parquet files, called *parts*. Each job that
//! writes to the table is a *run*. The *writer* is the node that manages the table for the job. A
//! *serial* is the number that identifies a row in the table. *Kept* columns and values are copied
//! from the dataset into the rows (`--keep`).

use std::ops::Range;

use dlc_protocol::kept;
use dlc_protocol::parts::{PartFile, PartName, PartsSummary, RunSummary, SourceColumns};
use rangemap::RangeSet;

use crate::index::{Lengths, PartIndex, Span};

/// A Parquet file of the table and its index. To save memory, the index lacks the name hashes and
/// the true labels, which have an element per row.
pub(crate) struct Part {
    pub(crate) file: PartFile,
    pub(crate) index: PartIndex,
    pub(crate) serials: RangeSet<u64>,
}

impl Part {
    pub(crate) fn new(file: PartFile, index: PartIndex) -> Part {
        let serials = range_set(index.spans.iter().map(Span::serials));
        Part { file, serials, index: PartIndex { names: Vec::new(), truths: Vec::new(), ..index } }
    }

    /// Returns whether some row belongs to an input, rather than to an invalid record or to an
    /// unread or missing path.
    pub(crate) fn has_inputs(&self) -> bool {
        self.index.spans.iter().any(|span| !span.first.kind.is_fault())
    }
}

/// Returns columns whose types are wide enough for all `parts`, or `None` if there are no parts. If
/// a shard needs a wider type for a column that is copied from the dataset, the older parts keep
/// the narrower type until the end of that run.
pub(crate) fn common_columns(parts: &[Part]) -> Option<SourceColumns> {
    let newest = parts.last()?.index.columns.clone();
    Some(parts.iter().fold(newest, |common, part| widen(common, &part.index.columns)))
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

/// Returns the serial numbers of all rows in `parts`.
pub(crate) fn serials_of(parts: &[Part]) -> RangeSet<u64> {
    parts.iter().flat_map(|part| part.serials.iter().cloned()).collect()
}

/// Returns the serial numbers of the rows in `parts` that are not errors.
pub(crate) fn result_serials(parts: &[Part]) -> RangeSet<u64> {
    let spans = parts.iter().flat_map(|part| &part.index.spans);
    range_set(spans.filter(|span| !span.is_error).map(Span::serials))
}

/// Counts the rows in `parts` that are not errors.
pub(crate) fn count_results(parts: &[Part]) -> u64 {
    parts.iter().map(|part| part.index.rows().saturating_sub(part.index.errors.total())).sum()
}

pub(crate) fn count(set: &RangeSet<u64>) -> u64 {
    set.iter().map(|range| range.end - range.start).sum()
}

/// Returns whether `set` has all of `range`.
pub(crate) fn covers(set: &RangeSet<u64>, range: &Range<u64>) -> bool {
    set.get(&range.start).is_some_and(|found| range.end <= found.end)
}

/// The Parquet files of an output directory, oldest first.
#[derive(Default)]
pub(crate) struct Table {
    pub(crate) parts: Vec<Part>,
}

impl Table {
    pub(crate) fn summary(&self, run: Option<RunSummary>) -> PartsSummary {
        let files = Vec::from_iter(self.parts.iter().map(|part| part.file));
        PartsSummary {
            rows: self.parts.iter().map(|part| part.index.rows()).sum(),
            errors: self.parts.iter().map(|part| part.index.errors.total()).sum(),
            fingerprint: PartFile::fingerprint(&files),
            run: run.map(Box::new),
            bytes: files.iter().map(|file| file.bytes).sum(),
        }
    }

    /// Returns whether the table has no embeddings, embeddings of one length, or of several
    /// lengths.
    pub(crate) fn lengths(&self) -> Lengths {
        self.parts.iter().map(|part| part.index.lengths).fold(Lengths::None, Lengths::merge)
    }

    /// Returns the Parquet files of earlier runs, and those of the run whose first lease of the
    /// table has the number `first_epoch`.
    pub(crate) fn split(&self, first_epoch: u32) -> (&[Part], &[Part]) {
        self.parts.split_at(self.parts.partition_point(|part| part.file.name.epoch < first_epoch))
    }

    /// Returns the Parquet parts that are newer than the part `name`.
    pub(crate) fn after(&self, name: PartName) -> &[Part] {
        &self.parts[self.parts.partition_point(|part| part.file.name <= name)..]
    }

    pub(crate) fn contains(&self, name: PartName) -> bool {
        self.position(name).is_ok()
    }

    /// Returns the Parquet file with this `name`.
    ///
    /// # Panics
    /// If there is no such Parquet file.
    pub(crate) fn part(&self, name: PartName) -> &Part {
        &self.parts[self.position(name).expect("the part exists")]
    }

    /// Adds `part`, or replaces the Parquet part with the same name.
    pub(crate) fn insert(&mut self, part: Part) {
        match self.position(part.file.name) {
            Ok(at) => self.parts[at] = part,
            Err(at) => self.parts.insert(at, part),
        }
    }

    fn position(&self, name: PartName) -> Result<usize, usize> {
        self.parts.binary_search_by_key(&name, |part| part.file.name)
    }
}
