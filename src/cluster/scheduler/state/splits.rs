//! The life of a [split](dlc_messages::scheduler::splits) in the replicated state. The log adds a
//! split when a node has listed it, and forgets the split when its rows are in the job's table.
//!
//! A job without a table keeps its splits until it ends, because its parts in SDFS can be lost.

use std::ops::Range;

use dlc_messages::scheduler::splits::LoggedSplit;
use dlc_types::source::listing::PAGE_INPUTS_MAX;
use dlc_types::{BlobId, InputSet};

use super::inputs::Inputs;
use super::job::Job;
use super::status::Abort;

impl Job {
    /// Returns the indexes of the split that contains `input`. Its row must not be in the table
    /// yet, because finished splits are forgotten.
    pub(crate) fn split_of(&self, input: u32) -> Range<u32> {
        if let Some(listing) = self.inputs.listing() {
            return listing.split_of(input).inputs.clone();
        }
        let first = input - input % PAGE_INPUTS_MAX as u32;
        first..first.saturating_add(PAGE_INPUTS_MAX as u32).min(self.total as u32)
    }

    /// Iterates over the pages and the batches of SDFS files that the leader still needs, in order.
    /// The inputs `in_shards` have no pages, and are skipped all at once.
    pub(crate) fn open_pages(&self, in_shards: &InputSet) -> impl Iterator<Item = Range<u32>> {
        let next_page = move |mut from| loop {
            let split = self.next_open_split(from)?;
            match in_shards.get(&split.start) {
                Some(shards) => from = shards.end,
                None => return Some(split),
            }
        };
        std::iter::successors(next_page(0), move |page| next_page(page.end))
    }

    /// Returns the first split from input `from` on that has an input without a row. A split with
    /// an unsealed logged row counts too, because that row gets its file name from the split.
    fn next_open_split(&self, from: u32) -> Option<Range<u32>> {
        let logged = self.first_logged_row(from).unwrap_or(u32::MAX);
        let needed = self.next_without_row(from).min(logged);
        if u64::from(needed) >= self.total {
            return None;
        }
        Some(self.split_of(needed))
    }

    /// Gives the inputs of `split` the next indexes. Returns `false` if the job refuses the split.
    pub(super) fn add_split(&mut self, split: &LoggedSplit) -> bool {
        let Inputs::Listed(listing) = &mut self.inputs else { return false };
        if self.status.abort().is_some() || !listing.is_continued_by(split) {
            return false;
        }
        let room = listing.source.selection.room_after(self.total);
        let total = self.total + room.min(split.count as usize) as u64;
        let Ok(end) = u32::try_from(total) else {
            let root = &listing.source.root;
            let limit = u32::MAX;
            let reason = format!("{root} has more than {limit} images: split it into several jobs");
            self.fail(reason);
            return false;
        };
        listing.add(split, self.total as u32..end);
        self.total = total;
        // Each split may widen the types of the kept columns.
        self.spec.output.kept.clone_from(&listing.source.selection.kept);
        // The job has reached its `--limit`, so the listing ends here.
        if listing.source.selection.room_after(total) == 0 {
            listing.cursors.clear();
        }
        if let Some(writing) = &mut self.writing {
            writing.unchanged += split.findings.unchanged;
        }
        // A repeated run with nothing to compute is a success, unlike a dataset without images.
        let unchanged = self.writing.as_ref().map_or(0, |writing| writing.unchanged);
        if listing.cursors.is_empty() && total + unchanged == 0 {
            self.status.stop(Abort::Failed(listing.describe_absence()));
        }
        true
    }

    /// Forgets the splits that are finished, now that the rows of the `written` inputs are in the
    /// job's table. Returns the pages of those splits.
    pub(super) fn forget_splits(&mut self, written: &InputSet) -> Vec<BlobId> {
        let Inputs::Listed(listing) = &mut self.inputs else { return Vec::new() };
        // A part can be lost until it is in the table.
        let unwritten = self.parts.values().flat_map(|part| part.inputs.iter().cloned());
        let unwritten = InputSet::from_iter(unwritten);
        let mut finished = Vec::new();
        for split in listing.splits_of(written) {
            let is_sealed = self.sealed.gaps(&split.inputs).next().is_none();
            if is_sealed && !unwritten.overlaps(&split.inputs) {
                finished.push(split.inputs.start);
            }
        }
        finished.iter().filter_map(|first| listing.splits.remove(first)?.page).collect()
    }
}
