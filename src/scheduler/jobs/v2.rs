//! Gives the log entries of [release 0.2](dlc_protocol::v2) the effect that they had there.
//!
//! Release 0.2 stored rows in files called *segments*. A log entry that commits a segment needs no
//! conversion here, because it acts like an entry that commits a Parquet file of rows that the job
//! has not counted yet. Release 0.2 also stored all input names in files called *pages*. Each page
//! becomes a *split*, the log's record of a range of inputs.

use std::collections::BTreeMap;

use dlc_protocol::listing::{Cursor, CursorId};
use dlc_protocol::scheduler::{FinishedTask, LoggedRow};
use dlc_protocol::types::{BlobId, Digest};

use super::Job;
use crate::jobs::{Inputs, Split};

/// Counts the rows of `task` that a coordinator of release 0.2 kept in its memory instead of the
/// log. They count only for the statistics.
pub(super) fn buffered_rows(task: &FinishedTask) -> u64 {
    task.rows.iter().filter(|(_, row)| *row == LoggedRow::Buffered).count() as u64
}

/// The pages of a listing as release 0.2 stored them, in order.
#[derive(serde::Deserialize)]
pub(super) struct Pages(Vec<Page>);

#[derive(serde::Deserialize)]
struct Page {
    first: u32,
    blob: BlobId,
    digest: Digest,
    id: CursorId,
    cursor: Cursor,
}

impl From<Pages> for BTreeMap<u32, Split> {
    /// Converts pages to splits. Each page ends where the next page begins, and
    /// [`Job::end_last_page`] sets the end of the last page.
    fn from(pages: Pages) -> BTreeMap<u32, Split> {
        let mut splits = BTreeMap::new();
        let mut end = u32::MAX;
        for Page { first, blob, digest, id, cursor } in pages.0.into_iter().rev() {
            splits
                .insert(first, Split { inputs: first..end, page: Some(blob), digest, id, cursor });
            end = first;
        }
        splits
    }
}

impl Job {
    /// For a job of release 0.2, ends the input range of the last page of the dataset's listing at
    /// the job's total number of inputs.
    pub(super) fn end_last_page(&mut self) {
        if self.spec.is_from_v2
            && let Inputs::Listed(listing) = &mut self.inputs
            && let Some(last) = listing.splits.values_mut().next_back()
        {
            last.inputs.end = self.total as u32;
        }
    }

    /// Returns whether this is an unfinished job of release 0.2, which the leader must still fail.
    pub(crate) fn is_outdated(&self) -> bool {
        self.spec.is_from_v2 && !self.cancelled && !self.may_end()
    }

    /// For a job of release 0.2 that has finished writing its output table, forgets all remaining
    /// row files (segments). Unlike `drop_rows`, this leaves their rows in the job's counts.
    pub(super) fn forget_segments(&mut self) {
        if !self.spec.is_from_v2 {
            return;
        }
        for segment in std::mem::take(&mut self.parts).into_values() {
            self.error_causes.merge(&segment.errors);
        }
    }
}
