//! The replicated state of listing a root: its cursors, and its unfinished
//! [splits](dlc_messages::scheduler::splits).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use super::migrations::PagesV2;
use dlc_messages::scheduler::splits::{LoggedSplit, SplitContent};
use dlc_types::encoding::stored::{converted, since};
use dlc_types::source::address::is_in_bucket;
use dlc_types::source::kept;
use dlc_types::source::listing::{Cursor, CursorId, Source};
use dlc_types::source::omissions::Skipped;
use dlc_types::source::selection::join_glob;
use dlc_types::{BlobId, Digest, InputSet, NodeId};
use rangemap::RangeSet;
use serde::{Deserialize, Serialize};

use super::estimate::InputEstimate;

/// The progress of listing a shared directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listing {
    /// The root, the selection of files below it, and its witnesses.
    pub source: Source,
    /// The number of files that the dataset's table of true labels names.
    pub(crate) labelled_files: u64,
    /// The listed splits whose rows are not all in the table yet, by their first inputs.
    #[serde(deserialize_with = "converted::<3, PagesV2, _, _>")]
    pub splits: BTreeMap<u32, Split>,
    /// Where the root and each shard continue. The listing is complete when no cursor is left.
    pub(crate) cursors: BTreeMap<CursorId, Cursor>,
    /// The number of shards so far.
    pub(crate) shard_count: u32,
    /// The listed entries that were skipped, because they are not inputs.
    pub skipped: Skipped,
    /// The number of pages so far, including the pages without inputs.
    pub page_count: u64,
    /// The serials of the earlier rows that the inputs of this listing have claimed.
    pub claimed: RangeSet<u64>,
    #[serde(deserialize_with = "since::<4, _, _>")]
    estimate: InputEstimate,
    /// The nodes that have listed pages of the root.
    #[serde(deserialize_with = "since::<5, _, _>")]
    pub(crate) listers: BTreeSet<NodeId>,
}

/// Consecutive inputs of a listed directory or of a shard, and how to find them again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Split {
    /// The indexes of the inputs. There is at least one.
    pub inputs: Range<u32>,
    /// The page that lists the inputs. A section has none.
    pub page: Option<BlobId>,
    /// The digest of the file that lists the inputs, or of the inputs in the shard.
    pub(crate) digest: Digest,
    /// Where the inputs were listed: in the dataset's root directory, or in one of its shards.
    pub(crate) id: CursorId,
    /// The position in the directory or shard at which these inputs begin.
    pub(crate) cursor: Cursor,
}

impl Listing {
    /// Returns a node other than `client_node` that has listed its own copy of the dataset. All
    /// nodes see the same bucket.
    pub fn other_lister(&self, client_node: Option<&NodeId>) -> Option<&NodeId> {
        let client_node = client_node.filter(|_| !is_in_bucket(&self.source.root))?;
        self.listers.iter().find(|lister| *lister != client_node)
    }

    pub(super) fn new(source: Source) -> Listing {
        Listing {
            source,
            labelled_files: 0,
            splits: BTreeMap::new(),
            cursors: [(CursorId::ROOT, Cursor::default())].into(),
            shard_count: 0,
            skipped: Skipped::default(),
            page_count: 0,
            claimed: RangeSet::new(),
            estimate: InputEstimate::default(),
            listers: BTreeSet::new(),
        }
    }

    /// Estimates how many inputs the job will have in the end, if it has `listed` inputs so far.
    /// Returns `None` if too little is known, or if the dataset has no shards.
    ///
    /// This visits the cursors, whose number is bounded however many shards the dataset has.
    pub(super) fn estimate_total(&self, listed: u64) -> Option<u64> {
        let limit = self.source.selection.limit.map(u64::from);
        let mut bytes = 0;
        if self.cursors.contains_key(&CursorId::ROOT) {
            let Some(unlisted) = self.estimate.unlisted_bytes() else {
                // A dataset whose shards take long to count is large enough to reach the limit.
                return limit.filter(|_| self.shard_count > 0);
            };
            bytes = unlisted;
        }
        for (_, cursor) in self.shards() {
            bytes = bytes.saturating_add(cursor.shard_bytes.saturating_sub(cursor.read_bytes));
        }
        let total = listed.saturating_add(self.estimate.inputs_in(bytes)?);
        Some(total.min(limit.unwrap_or(u64::MAX)))
    }

    /// Iterates over the listed ranges that have some of `inputs`, in order.
    pub(crate) fn splits_in(&self, inputs: Range<u32>) -> impl Iterator<Item = &Split> {
        let earlier = self.splits.range(..inputs.start).next_back();
        let begun = earlier.filter(|(_, split)| inputs.start < split.inputs.end);
        begun.into_iter().chain(self.splits.range(inputs)).map(|(_, split)| split)
    }

    /// Returns the listed ranges that have some of `inputs`, in order.
    pub(crate) fn splits_of(&self, inputs: &InputSet) -> Vec<&Split> {
        let splits = inputs.iter().flat_map(|range| self.splits_in(range.clone()));
        let mut splits = Vec::from_iter(splits);
        splits.dedup_by_key(|split| split.inputs.start);
        splits
    }

    /// Returns the split that has `input`.
    ///
    /// # Panics
    /// If the split is forgotten, because all its rows are final.
    pub fn split_of(&self, input: u32) -> &Split {
        self.splits_in(input..input + 1).next().expect("an unfinished input has its split")
    }

    /// Returns whether the Raft log has not yet recorded the first page of this dataset listing.
    pub(crate) fn is_new(&self) -> bool {
        // The first page sets the witnesses.
        self.source.witnesses.is_none()
    }

    /// Returns whether the listing of the directory or shard `id` continues at `cursor`.
    pub(crate) fn is_at(&self, id: CursorId, cursor: &Cursor) -> bool {
        self.cursors.get(&id) == Some(cursor)
    }

    /// Iterates over the cursors of the shards that are found and not read to their ends, in order.
    pub(crate) fn shards(&self) -> impl Iterator<Item = (CursorId, &Cursor)> {
        self.cursors.range(CursorId(1)..).map(|(id, cursor)| (*id, cursor))
    }

    /// Returns whether the root or the shard `id` may be listed now. If the job has an input limit,
    /// the known shards are read one after another, and before the rest of the root. Otherwise the
    /// speed of the nodes would decide which inputs fall within the limit.
    pub(crate) fn is_in_turn(&self, id: CursorId) -> bool {
        self.source.selection.limit.is_none()
            || self.shards().next().is_none_or(|(first, _)| first == id)
    }

    /// Returns whether `split` begins at the listing's current cursor and, if it has a page number,
    /// whether that number is the next in sequence. This rejects splits after the job has reached
    /// its `--limit`, which removes all cursors.
    pub(super) fn is_continued_by(&self, split: &LoggedSplit) -> bool {
        let is_in_order = match split.content {
            SplitContent::Page { number, .. } => number == self.page_count,
            SplitContent::Shard(_) => true,
        };
        is_in_order && self.is_at(split.id, &split.cursor)
    }

    /// Records `split`, whose inputs have got the indexes `inputs`.
    pub(super) fn add(&mut self, split: &LoggedSplit, inputs: Range<u32>) {
        assert!(self.is_continued_by(split), "the split is out of date");
        self.advance(split);
        self.estimate.add(split);
        self.listers.extend(split.lister.clone());
        let (page, digest) = match &split.content {
            SplitContent::Shard(digest) => (None, *digest),
            SplitContent::Page { file, .. } => {
                self.page_count += 1;
                let Some(file) = file else { return };
                (Some(file.blob.id), file.blob.digest)
            }
        };
        if !inputs.is_empty() {
            let mut cursor = split.cursor.clone();
            // A section is logged only after the shard has passed, so a node that takes over need
            // not verify the shard again. A page may be the error row of a failed check.
            cursor.needs_verification &= page.is_some();
            self.splits.insert(inputs.start, Split { inputs, page, digest, id: split.id, cursor });
        }
    }

    /// Advances the cursor of a root or shard past a new split. Also records what else the split
    /// has found, such as shards and skipped files.
    fn advance(&mut self, LoggedSplit { id, cursor, findings, .. }: &LoggedSplit) {
        self.cursors.remove(id);
        if let Some(next) = &findings.next {
            // What is known about the shard holds for its next range too.
            let Cursor { shard_bytes, needs_lookup, .. } = *cursor;
            self.cursors.insert(*id, Cursor { shard_bytes, needs_lookup, ..next.clone() });
        }
        for shard in &findings.shards {
            self.shard_count = self.shard_count.saturating_add(1);
            self.cursors.insert(CursorId(self.shard_count), shard.clone());
        }
        self.skipped.merge(&findings.skipped);
        self.claimed.extend(findings.claimed.iter().cloned());
        if let Some(survey) = &findings.survey {
            self.source.witnesses = Some(survey.witnesses.clone());
            self.source.selection = survey.selection.clone().into();
            self.labelled_files = survey.labelled_files;
        }
        // Widen the types of the kept columns, so that they also fit the values of this split.
        if !findings.kept.is_empty()
            && let Ok(kept) = kept::widen(&self.source.selection.kept, &findings.kept)
        {
            Arc::make_mut(&mut self.source.selection).kept = kept;
        }
    }

    /// Returns the error message for a listing that has found no inputs.
    pub(super) fn describe_absence(&self) -> String {
        let Source { root, selection, .. } = &self.source;
        let place = match selection.glob.as_deref() {
            Some(glob) => format!("in {}", join_glob(root, Some(glob))),
            None => format!("below {root}"),
        };
        let mut text =
            format!("there are no images {place}: check the path, and any mount below it");
        if let Some(files) = self.skipped.files.groups().first() {
            text += &format!(". Other files were skipped, such as {}", files.example);
        }
        if let Some(others) = self.skipped.others.groups().first() {
            text += &format!(". The path {} was skipped ({})", others.example, others.cause);
        }
        text
    }
}
