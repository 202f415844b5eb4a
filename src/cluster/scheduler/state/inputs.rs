//! Where the inputs of a job come from: a list of SDFS files, or the listing of a root that nodes
//! read in place.

use std::collections::BTreeMap;
use std::num::NonZero;
use std::sync::Arc;

use super::listing::Listing;
use super::migrations::OriginalsV5;
use super::migrations::SkippedV5;
use dlc_messages::datasets::Original;
use dlc_messages::results::{FileLocation, SharedLocation};
use dlc_types::encoding::stored::converted;
use dlc_types::source::listing::Source;
use dlc_types::source::omissions::Skipped;
use dlc_types::source::selection::Selection;
use dlc_types::{Blob, BlobId};
use serde::{Deserialize, Serialize};

/// The inputs of a job.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[expect(clippy::large_enum_variant, reason = "there is only one value per job")]
pub enum Inputs {
    /// Files in SDFS. Jobs over the same files share one list, so snapshots store it separately.
    Stored(#[serde(skip)] Arc<StoredInputs>),
    /// The files below a root, which the nodes read in place.
    Listed(Listing),
}

/// An exact list of SDFS file versions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredInputs {
    /// The files, in the order of their rows.
    pub files: Vec<Blob>,
    /// The ground-truth label of each file. Empty if no file is labelled.
    pub truths: Vec<Option<Arc<str>>>,
    /// The number of files with a ground-truth label, including files that the dataset's table of
    /// labels lists but that do not exist.
    pub labelled_files: u64,
    /// The part of the files' names that their rows omit.
    pub prefix: String,
    /// The client's local files that are unreadable or whose names SDFS cannot hold, by the blob id
    /// of the substitute that was uploaded for each.
    #[serde(deserialize_with = "converted::<6, OriginalsV5, _, _>")]
    pub originals: BTreeMap<BlobId, Original>,
    /// The local paths that the upload of the dataset has skipped.
    #[serde(deserialize_with = "converted::<6, SkippedV5, _, _>")]
    pub skipped: Skipped,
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

    /// Returns the value of the column `file` in the row of an input.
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
        Inputs::Listed(Listing::new(source))
    }

    /// Returns the list, if the inputs are in SDFS.
    pub fn stored(&self) -> Option<&Arc<StoredInputs>> {
        if let Inputs::Stored(list) = self { Some(list) } else { None }
    }

    /// Returns the listing, if the inputs are read in place.
    pub fn listing(&self) -> Option<&Listing> {
        if let Inputs::Listed(listing) = self { Some(listing) } else { None }
    }

    /// Returns the number of files with a ground-truth label, including files that the dataset's
    /// table of labels lists but that do not exist. It may be 0 if there is no such table.
    pub fn labelled_files(&self) -> u64 {
        match self {
            Inputs::Stored(list) => list.labelled_files,
            Inputs::Listed(listing) => listing.labelled_files,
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

    /// Frees what only a running job needs.
    pub(super) fn clear(&mut self) {
        match self {
            Inputs::Stored(list) => *list = Arc::default(),
            Inputs::Listed(listing) => {
                listing.splits.clear();
                listing.cursors.clear();
                listing.claimed.clear();
            }
        }
    }
}
