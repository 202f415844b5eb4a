//! The uploaded datasets: a replicated state machine on top of the catalog.
//!
//! A dataset is an exact list of file versions. It pins them, so that no later put, delete or
//! retention limit changes it. An upload builds a *draft* beside the dataset, and its commit swaps
//! the two atomically. Of two concurrent uploads, the one that began later wins.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::{Arc, LazyLock};

use dlc_messages::client::Refusal;
use dlc_messages::datasets::{
    DATASET_FILES_MAX, DATASETS_MAX, DatasetEntry, DatasetInfo, DatasetRefusal, DatasetUpload,
    Original, UploadOrigin,
};
use dlc_types::encoding::stored::since;
use dlc_types::failpoints::Failpoint;
use dlc_types::outcome::TEXT_MAX;
use dlc_types::source::omissions::Skipped;
use dlc_types::{BlobId, FileName, FileRole, RequestId, failpoints};
use serde::{Deserialize, Serialize};

use crate::catalog::Catalog;

/// The files of one upload, in order.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Dataset {
    /// The id of the upload.
    pub upload: RequestId,
    /// What the SDFS names have before the relative paths: `NAME/`, or nothing.
    pub prefix: String,
    /// The blob of each file version in the dataset. The dataset pins each blob, which keeps it
    /// even if its file is deleted.
    pub blobs: Vec<BlobId>,
    /// The number of files with a label, including files that `labels.csv` lists but that the
    /// uploaded directory lacked.
    pub labelled_files: u64,
    /// For each file, the index of its ground-truth label in `classes`.
    truths: Vec<Option<u32>>,
    /// The distinct labels, in order of their first occurrence.
    classes: Vec<Arc<str>>,
    /// The total size of the files, in bytes.
    bytes: u64,
    /// The local files that were unreadable or whose names SDFS cannot hold, by the blob that was
    /// uploaded in their place.
    #[serde(deserialize_with = "since::<2, _, _>")]
    pub originals: BTreeMap<BlobId, Original>,
    /// The local paths that the upload has skipped, which jobs over this dataset report.
    #[serde(deserialize_with = "since::<2, _, _>")]
    pub skipped: Skipped,
    #[serde(deserialize_with = "since::<6, _, _>")]
    origin: Option<UploadOrigin>,
}

impl Dataset {
    /// Returns the ground-truth label of the file at `index`, if it has one.
    pub fn truth(&self, index: usize) -> Option<&Arc<str>> {
        self.classes.get((*self.truths.get(index)?)? as usize)
    }

    /// Returns the ground-truth label of each file, or an empty list if no file has one.
    pub fn truths(&self) -> Vec<Option<Arc<str>>> {
        let count = if self.classes.is_empty() { 0 } else { self.blobs.len() };
        (0..count).map(|index| self.truth(index).cloned()).collect()
    }
}

/// An upload that is running or was interrupted.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Draft {
    dataset: Dataset,
    /// The inverse of [`Dataset::classes`].
    class_indices: BTreeMap<Arc<str>, u32>,
    /// The file versions from earlier, unfinished uploads of this dataset. They are not pinned, but
    /// stay in SDFS until the commit, so that this upload can skip them.
    leftovers: BTreeSet<BlobId>,
}

impl Draft {
    fn intern(&mut self, label: &str) -> u32 {
        if let Some(index) = self.class_indices.get(label) {
            return *index;
        }
        let label: Arc<str> = label.into();
        let index = self.dataset.classes.len() as u32;
        self.dataset.classes.push(label.clone());
        self.class_indices.insert(label, index);
        index
    }

    /// Unpins this upload's file versions, and returns them together with the versions that
    /// earlier, unfinished uploads have left.
    fn discard(mut self, catalog: &mut Catalog) -> BTreeSet<BlobId> {
        catalog.unpin(&self.dataset.blobs);
        self.leftovers.extend(self.dataset.blobs);
        self.leftovers.retain(|blob| catalog.record(blob).is_some());
        self.leftovers
    }
}

/// All uploaded datasets. The methods that take the [`Catalog`] apply the
/// [`DatasetCommand`](dlc_messages::datasets::DatasetCommand) of the same name.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Datasets {
    complete: BTreeMap<FileName, Dataset>,
    drafts: BTreeMap<FileName, Draft>,
}

impl Datasets {
    /// Looks up a dataset by name, with or without a trailing slash. Returns `None` if there is no
    /// such dataset.
    ///
    /// Fails if the dataset's first upload is incomplete. Treating the name as a pattern instead
    /// might match only some of its files.
    pub fn find(&self, dataset: &str) -> Result<Option<&Dataset>, Refusal> {
        let Some(name) = parse_name(dataset) else {
            return Ok(None);
        };
        let complete = self.complete.get(&name);
        if let Some(draft) = self.drafts.get(&name) {
            if failpoints::is_active(Failpoint::DraftVisible) {
                return Ok(Some(&draft.dataset));
            }
            if complete.is_none() {
                return Err(DatasetRefusal::Incomplete(name).into());
            }
        }
        Ok(complete)
    }

    /// Iterates over the names of the datasets that were uploaded only for a job, complete or not.
    pub fn temporary(&self) -> impl Iterator<Item = &FileName> {
        // The coordinator asks after every event, so this must not visit all datasets.
        static NAMES: LazyLock<RangeInclusive<FileName>> = LazyLock::new(|| {
            FileName::for_temporary_dataset(0)..=FileName::for_temporary_dataset(u64::MAX)
        });
        let complete = self.complete.range(NAMES.clone()).map(|(name, _)| name);
        let drafts = self.drafts.range(NAMES.clone()).map(|(name, _)| name);
        complete.chain(drafts).filter(|name| name.role() == FileRole::Temporary)
    }

    /// Returns whether `file` is in the directory of an existing temporary dataset, which is one
    /// that was uploaded only for a job.
    pub fn has_temporary(&self, file: &FileName) -> bool {
        let directory = file.as_str().split('/').next();
        self.temporary().any(|name| Some(name.as_str()) == directory)
    }

    /// Describes all datasets, sorted by name.
    pub fn describe(&self) -> Vec<DatasetInfo> {
        let mut infos = Vec::new();
        for name in self.names() {
            let dataset = self.complete.get(name);
            infos.push(DatasetInfo {
                dataset: name.clone(),
                files: dataset.map_or(0, |dataset| dataset.blobs.len()),
                bytes: dataset.map_or(0, |dataset| dataset.bytes),
                labelled: dataset.map_or(0, |dataset| dataset.truths.iter().flatten().count()),
                classes: dataset.map_or(0, |dataset| dataset.classes.len()),
                unfinished: self.drafts.get(name).map(|draft| draft.dataset.blobs.len()),
                origin: dataset.and_then(|dataset| dataset.origin.clone()),
            });
        }
        infos
    }

    /// Starts an empty list of files for `upload`, which replaces the dataset once it is committed.
    ///
    /// # Errors
    /// There are too many datasets, or the name ends with a slash.
    pub fn begin(
        &mut self,
        catalog: &mut Catalog,
        upload: DatasetUpload,
        prefix: String,
        origin: Option<UploadOrigin>,
    ) -> Result<(), Refusal> {
        // A retried request succeeds without any effect.
        if self.is_committed(&upload) || self.draft(&upload).is_ok() {
            return Ok(());
        }
        let DatasetUpload { name, id } = upload;
        if parse_name(name.as_str()).as_ref() != Some(&name) {
            return Err(Refusal::ProtocolViolation);
        }
        let names = self.names();
        if names.len() >= DATASETS_MAX && !names.contains(&name) {
            return Err(DatasetRefusal::TooManyDatasets.into());
        }
        let leftovers = self.drafts.remove(&name).map(|draft| draft.discard(catalog));
        let dataset = Dataset {
            upload: id,
            prefix,
            blobs: Vec::new(),
            labelled_files: 0,
            truths: Vec::new(),
            classes: Vec::new(),
            bytes: 0,
            originals: BTreeMap::new(),
            skipped: Skipped::default(),
            origin,
        };
        let leftovers = leftovers.unwrap_or_default();
        self.drafts.insert(name, Draft { dataset, class_indices: BTreeMap::new(), leftovers });
        Ok(())
    }

    /// Adds `files` to the unfinished `upload`, which has `offset` files so far, and pins them.
    ///
    /// # Errors
    /// A later upload has superseded `upload`, the dataset would be too large, a file version is
    /// gone, or the offset, a name or a label is invalid. No file is added then.
    pub fn append(
        &mut self,
        catalog: &mut Catalog,
        upload: &DatasetUpload,
        offset: usize,
        files: &[DatasetEntry],
    ) -> Result<(), Refusal> {
        if self.is_committed(upload) {
            return Ok(());
        }
        let draft = self.draft(upload)?;
        let length = draft.dataset.blobs.len();
        if offset.saturating_add(files.len()) <= length {
            // The request is a retry, and the draft has these files already.
            return Ok(());
        } else if offset != length {
            return Err(Refusal::ProtocolViolation);
        } else if length + files.len() > DATASET_FILES_MAX {
            return Err(DatasetRefusal::TooManyFiles(upload.name.clone()).into());
        }
        let mut bytes = draft.dataset.bytes;
        for file in files {
            let Some(record) = catalog.record(&file.blob) else {
                return Err(DatasetRefusal::FileDeleted(upload.name.clone()).into());
            };
            let blob = &record.blob;
            if !matches!(blob.name.role(), FileRole::User | FileRole::Temporary)
                || !blob.name.as_str().starts_with(&draft.dataset.prefix)
                || file.truth.as_ref().is_some_and(|truth| truth.len() > TEXT_MAX)
            {
                return Err(Refusal::ProtocolViolation);
            }
            bytes = bytes.saturating_add(blob.bytes);
        }
        for file in files {
            let truth = file.truth.as_deref().map(|label| draft.intern(label));
            draft.dataset.truths.push(truth);
            draft.dataset.blobs.push(file.blob);
            if let Some(original) = &file.original {
                draft.dataset.originals.insert(file.blob, original.clone());
            }
        }
        draft.dataset.bytes = bytes;
        catalog.pin(&draft.dataset.blobs[length..]);
        Ok(())
    }

    /// Replaces the dataset with the files of `upload`. Returns the number of SDFS files that are
    /// deleted because only earlier uploads had them.
    ///
    /// # Errors
    /// The upload is superseded by a later upload, is empty, or does not have `total` files.
    pub fn commit(
        &mut self,
        catalog: &mut Catalog,
        upload: &DatasetUpload,
        total: usize,
        labelled_files: u64,
        skipped: Skipped,
    ) -> Result<usize, Refusal> {
        if self.is_committed(upload) {
            return Ok(0);
        }
        if self.draft(upload)?.dataset.blobs.len() != total || total == 0 {
            return Err(Refusal::ProtocolViolation);
        }
        let mut draft = self.drafts.remove(&upload.name).expect("found above");
        draft.dataset.labelled_files = labelled_files;
        draft.dataset.skipped = skipped;
        let mut obsolete = draft.leftovers;
        if let Some(previous) = self.complete.insert(upload.name.clone(), draft.dataset) {
            catalog.unpin(&previous.blobs);
            obsolete.append(&mut previous.blobs.into_iter().collect());
        }
        Ok(self.delete_files(catalog, obsolete))
    }

    /// Deletes a dataset, its unfinished upload and their files. Returns the number of files in the
    /// dataset, or in the unfinished upload if only that exists. Returns `None` if neither exists.
    pub fn delete(&mut self, catalog: &mut Catalog, dataset: &str) -> Option<usize> {
        let name = parse_name(dataset)?;
        let draft = self.drafts.remove(&name);
        let complete = self.complete.remove(&name);
        let count = complete.as_ref().or(draft.as_ref().map(|draft| &draft.dataset))?.blobs.len();
        let mut obsolete = draft.map(|draft| draft.discard(catalog)).unwrap_or_default();
        if let Some(dataset) = complete {
            catalog.unpin(&dataset.blobs);
            obsolete.append(&mut dataset.blobs.into_iter().collect());
        }
        if name.role() == FileRole::Temporary {
            // Its client may have died between storing some files and appending them.
            for file in Vec::from_iter(catalog.names_with_prefix(&name, None).cloned()) {
                if file.role() == FileRole::Temporary {
                    catalog.delete(&file);
                }
            }
        } else {
            self.delete_files(catalog, obsolete);
        }
        Some(count)
    }

    /// Returns the files that `delete --dataset` deletes if `pattern` names no dataset. Job results
    /// never match.
    ///
    /// Fails if `pattern` is invalid, matches nothing, or matches a file of an uploaded dataset.
    /// Otherwise, deleting the dataset `val.png` a second time would treat its name as the pattern
    /// `val*.png`, and delete the files of the dataset `val_hard.png`.
    pub fn files_to_delete(
        &self,
        catalog: &Catalog,
        pattern: &FileName,
    ) -> Result<Vec<FileName>, Refusal> {
        let blobs = BTreeSet::from_iter(catalog.matching(pattern.as_str())?);
        let overlaps = |dataset: &Dataset| dataset.blobs.iter().any(|blob| blobs.contains(blob));
        if let Some((name, _)) = self.all().find(|(_, dataset)| overlaps(dataset)) {
            let pattern = pattern.clone();
            return Err(DatasetRefusal::PatternOverlaps { pattern, dataset: name.clone() }.into());
        }
        let records = blobs.iter().filter_map(|blob| catalog.record(blob));
        Ok(records.map(|record| record.blob.name.clone()).collect())
    }

    /// Checks the datasets against the catalog, for tests and the simulator.
    ///
    /// # Panics
    ///
    /// Panics if a version of a dataset is not pinned.
    pub fn check_invariants(&self, catalog: &Catalog) {
        for (name, dataset) in self.all() {
            assert_eq!(dataset.blobs.len(), dataset.truths.len());
            for blob in &dataset.blobs {
                let is_pinned = catalog.record(blob).is_some_and(|record| record.pins > 0);
                assert!(is_pinned, "dataset {name} has lost {blob}");
            }
        }
    }

    /// Deletes the `obsolete` versions that belong to no dataset or unfinished upload. A version
    /// stays if an older version of its file stays, because version numbers must be consecutive.
    /// Returns the number of files that have no version left.
    fn delete_files(&self, catalog: &mut Catalog, mut obsolete: BTreeSet<BlobId>) -> usize {
        for blob in self.all().flat_map(|(_, dataset)| &dataset.blobs) {
            if obsolete.is_empty() {
                break;
            }
            obsolete.remove(blob);
        }
        let records = obsolete.iter().filter_map(|blob| catalog.record(blob));
        let names: Vec<FileName> = records.map(|record| record.blob.name.clone()).collect();
        let mut deleted_files = 0;
        for name in &names {
            let is_deleted = catalog.drop_obsolete(name, &obsolete);
            deleted_files += usize::from(is_deleted);
        }
        deleted_files
    }

    /// Iterates over the complete datasets, and then the unfinished uploads.
    fn all(&self) -> impl Iterator<Item = (&FileName, &Dataset)> {
        let drafts = self.drafts.iter().map(|(name, draft)| (name, &draft.dataset));
        self.complete.iter().chain(drafts)
    }

    fn names(&self) -> BTreeSet<&FileName> {
        self.all().map(|(name, _)| name).collect()
    }

    fn is_committed(&self, upload: &DatasetUpload) -> bool {
        self.complete.get(&upload.name).is_some_and(|dataset| dataset.upload == upload.id)
    }

    fn draft(&mut self, upload: &DatasetUpload) -> Result<&mut Draft, DatasetRefusal> {
        let draft =
            self.drafts.get_mut(&upload.name).filter(|draft| draft.dataset.upload == upload.id);
        draft.ok_or_else(|| DatasetRefusal::Superseded(upload.name.clone()))
    }
}

fn parse_name(dataset: &str) -> Option<FileName> {
    FileName::new(dataset.trim_end_matches('/')).ok()
}
