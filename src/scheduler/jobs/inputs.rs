//! Where the inputs of a job come from, and how they are divided into pages.
//!
//! A *page* is a range of at most [`PAGE_INPUTS_MAX`] inputs. It is the unit in which a shared
//! directory is listed.

use std::collections::BTreeMap;
use std::num::NonZero;
use std::ops::Range;
use std::sync::Arc;

use dlc_protocol::datasets::Original;
use dlc_protocol::kept;
use dlc_protocol::listing::{Cursor, CursorId, Findings, PAGE_INPUTS_MAX, Source};
use dlc_protocol::omissions::Skipped;
use dlc_protocol::parts::{Identity, ReplacedRows};
use dlc_protocol::results::{FileLocation, SharedLocation};
use dlc_protocol::selection::Selection;
use dlc_protocol::stored::since_v3;
use dlc_protocol::types::{Blob, BlobId, Digest};
use rangemap::RangeSet;
use serde::{Deserialize, Serialize};

/// The inputs of a job.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Inputs {
    /// Files in SDFS. Jobs over the same files share one list, so snapshots store it separately.
    Stored(#[serde(skip)] Arc<StoredInputs>),
    /// The files below a shared directory.
    Listed(Listing),
}

/// An exact list of SDFS file versions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredInputs {
    /// The files, in the order of their rows.
    pub files: Vec<Blob>,
    /// The ground-truth label of each file. Empty if none has one.
    pub truths: Vec<Option<Arc<str>>>,
    /// See [`Inputs::labelled_files`].
    pub labelled_files: u64,
    /// The part of the files' names that their rows omit.
    pub prefix: String,
    /// In a repeated run, the files of which only the true label has changed.
    pub retained: RangeSet<u32>,
    /// See [`Inputs::claimed`].
    pub claimed: RangeSet<u64>,
    /// The local files for which some of `files` stand in.
    pub originals: BTreeMap<BlobId, Original>,
    /// The local paths that their upload has skipped.
    pub skipped: Skipped,
    /// See [`Opened::replaced`](dlc_protocol::parts::Opened::replaced).
    #[serde(deserialize_with = "since_v3")]
    pub replaced: Vec<ReplacedRows>,
}

impl StoredInputs {
    /// Keeps only the first `limit` files.
    pub fn limited_to(mut self, limit: Option<NonZero<u64>>) -> StoredInputs {
        if let Some(limit) = limit {
            self.files.truncate(limit.get() as usize);
            self.truths.truncate(self.files.len());
        }
        self
    }

    /// Returns the `file` of the row of an input.
    pub fn key(&self, index: usize) -> &str {
        if let Some(original) = self.original(index) {
            return &original.key;
        }
        let name = self.files[index].name.as_str();
        name.strip_prefix(&self.prefix).unwrap_or(name)
    }

    pub(crate) fn original(&self, index: usize) -> Option<&Original> {
        self.originals.get(&self.files[index].id)
    }

    pub(crate) fn truth(&self, index: usize) -> Option<&str> {
        self.truths.get(index)?.as_deref()
    }

    /// Returns the serial of the row that an earlier run has left for `input`, if there is such a
    /// row.
    pub(crate) fn earlier_serial(&self, input: u32) -> Option<u64> {
        let position = self.replaced.partition_point(|rows| rows.inputs.end <= input);
        let rows = self.replaced.get(position)?;
        Some(rows.first_serial + u64::from(input.checked_sub(rows.inputs.start)?))
    }

    /// Returns the identity of an input.
    pub fn identity(&self, index: usize) -> Identity {
        Identity::of_file(self.key(index).as_bytes(), &self.files[index].digest, self.truth(index))
    }
}

/// The progress of listing a shared directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listing {
    /// The root, what is selected below it, and its witnesses.
    pub source: Source,
    /// See [`Inputs::labelled_files`].
    pub(crate) labelled_files: u64,
    /// The pages, in order.
    pub pages: Vec<PageRecord>,
    /// Where the root and each shard continue. The listing is complete when none is left.
    pub(crate) cursors: BTreeMap<CursorId, Cursor>,
    /// The number of shards so far.
    shard_count: u32,
    /// The entries so far that are no inputs.
    pub skipped: Skipped,
    /// The number of pages so far, including those without inputs.
    pub page_count: u64,
    /// See [`Inputs::claimed`].
    pub claimed: RangeSet<u64>,
}

/// What it takes to load a page, or to list it again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PageRecord {
    /// Its first input.
    pub first: u32,
    pub(crate) blob: BlobId,
    pub(crate) digest: Digest,
    /// The root or the shard that it is from.
    pub(crate) id: CursorId,
    /// Where it begins.
    pub(crate) cursor: Cursor,
}

impl Listing {
    /// Returns the number of pages that begin before `input`.
    fn pages_before(&self, input: u32) -> usize {
        self.pages.partition_point(|page| page.first < input)
    }

    /// Returns the existing page that begins with input `first`.
    pub(crate) fn page(&self, first: u32) -> &PageRecord {
        &self.pages[self.pages_before(first)]
    }

    /// Returns whether no page is committed yet.
    pub(crate) fn is_new(&self) -> bool {
        self.source.witnesses.is_none()
    }

    /// Returns whether the next page of `id` begins at `cursor`.
    pub(crate) fn is_at(&self, id: CursorId, cursor: &Cursor) -> bool {
        self.cursors.get(&id) == Some(cursor)
    }

    /// Returns whether `id` may be listed now. Under a limit, the shards that are found go one after
    /// another, and before the rest of the root. Otherwise the fastest node would choose the inputs.
    pub(crate) fn is_in_turn(&self, id: CursorId) -> bool {
        let first_shard = self.cursors.keys().find(|id| **id != CursorId::ROOT);
        self.source.selection.limit.is_none() || first_shard.is_none_or(|first| *first == id)
    }

    /// Moves the cursor `id` past a page.
    pub(super) fn advance(&mut self, id: CursorId, findings: &Findings) {
        self.cursors.remove(&id);
        self.cursors.extend(findings.next.clone().map(|next| (id, next)));
        for shard in &findings.shards {
            self.shard_count = self.shard_count.saturating_add(1);
            self.cursors.insert(CursorId(self.shard_count), shard.clone());
        }
        self.skipped.merge(&findings.skipped);
        self.page_count += 1;
        self.claimed.extend(findings.claimed.iter().cloned());
        if let Some(survey) = &findings.survey {
            self.source.witnesses = Some(survey.witnesses.clone());
            self.source.selection = survey.selection.clone().into();
            self.labelled_files = survey.labelled_files;
        }
        if !findings.kept.is_empty()
            && let Ok(kept) = kept::widen(&self.source.selection.kept, &findings.kept)
        {
            Arc::make_mut(&mut self.source.selection).kept = kept;
        }
    }
}

impl From<Vec<Blob>> for Inputs {
    fn from(files: Vec<Blob>) -> Inputs {
        Inputs::Stored(Arc::new(StoredInputs { files, ..StoredInputs::default() }))
    }
}

impl Inputs {
    /// Describes all images below the directory `root`, which is not listed yet.
    pub fn below(root: &str) -> Inputs {
        Inputs::selected(root, Selection::default())
    }

    /// Describes a `selection` of the files below the directory `root`, which is not listed yet.
    pub fn selected(root: &str, selection: Selection) -> Inputs {
        let source = Source { root: root.into(), selection: selection.into(), witnesses: None };
        Inputs::Listed(Listing {
            source,
            labelled_files: 0,
            pages: Vec::new(),
            cursors: [(CursorId::ROOT, Cursor::default())].into(),
            shard_count: 0,
            skipped: Skipped::default(),
            page_count: 0,
            claimed: RangeSet::new(),
        })
    }

    /// Returns the list, if the inputs are in SDFS.
    pub fn stored(&self) -> Option<&Arc<StoredInputs>> {
        if let Inputs::Stored(list) = self { Some(list) } else { None }
    }

    /// Returns the listing, if the inputs are read in place.
    pub fn listing(&self) -> Option<&Listing> {
        if let Inputs::Listed(listing) = self { Some(listing) } else { None }
    }

    /// See [`ResultSummary::labelled_files`](dlc_protocol::results::ResultSummary::labelled_files).
    pub fn labelled_files(&self) -> u64 {
        match self {
            Inputs::Stored(list) => list.labelled_files,
            Inputs::Listed(listing) => listing.labelled_files,
        }
    }

    /// Returns the serials of the rows of earlier runs whose inputs the dataset still has.
    pub fn claimed(&self) -> RangeSet<u64> {
        match self {
            Inputs::Stored(list) => list.claimed.clone(),
            Inputs::Listed(listing) => listing.claimed.clone(),
        }
    }

    /// Returns where the files are.
    pub fn location(&self) -> FileLocation {
        match self {
            Inputs::Stored(list) => FileLocation::Stored(list.prefix.clone()),
            Inputs::Listed(listing) => FileLocation::Shared(SharedLocation {
                root: listing.source.root.to_string(),
                selection: listing.source.selection.clone(),
            }),
        }
    }

    /// Returns the page of `input`, which must be one of the `total` inputs.
    pub(super) fn page_of(&self, input: u32, total: u32) -> Range<u32> {
        let Some(Listing { pages, .. }) = self.listing() else {
            let first = input - input % PAGE_INPUTS_MAX as u32;
            return first..total.min(first.saturating_add(PAGE_INPUTS_MAX as u32));
        };
        let next = pages.partition_point(|page| page.first <= input);
        pages[next - 1].first..pages.get(next).map_or(total, |page| page.first)
    }

    /// Frees what only a running job needs.
    pub(super) fn clear(&mut self) {
        match self {
            Inputs::Stored(list) => *list = Arc::default(),
            Inputs::Listed(listing) => {
                listing.pages = Vec::new();
                listing.cursors.clear();
                listing.claimed.clear();
            }
        }
    }
}
