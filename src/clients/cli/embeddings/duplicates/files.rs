//! Refuses a table that does not fit its files. Whoever deletes by the column `keep` might
//! otherwise delete the last copy of a picture.

use std::ops::Range;

use dlc_evaluation::duplicates::Duplicates;
use dlc_types::parts::{Identity, IdentityKind, ShortDigest};
use dlc_types::row::RowImage;
use dlc_types::source::address::{is_in_bucket, is_url};

use super::DuplicatesError;
use super::groups::Groups;
use super::located::{LocatedRows, locate};
use super::places::{Place, Places};
use super::vectors::Vectors;
use crate::embeddings::EmbeddingTable;
use crate::jobs::evaluate::DatasetImages;

/// About so many files of a table are looked for, to tell whether its images are within reach.
const PROBED_ROWS: usize = 20;
/// The lowest cosine of two rows of one file, which may have been computed in two precisions.
const SAME_FILE_COSINE_MIN: f32 = 0.999;

/// The rows of one table, among the `vectors` of both.
pub(super) struct TableRows<'a> {
    table: &'a EmbeddingTable,
    vectors: &'a Vectors,
    all: Range<usize>,
    pub(super) grouped: Vec<usize>,
}

/// A dataset, and what it has of a table's grouped rows.
pub(super) struct Dataset {
    images: DatasetImages,
    /// Whether it comes from `--dataset`, and not from the table.
    is_named: bool,
    pub(super) located: LocatedRows,
}

impl<'a> TableRows<'a> {
    pub(super) fn new(
        table: &'a EmbeddingTable,
        vectors: &'a Vectors,
        all: Range<usize>,
        found: &Duplicates,
    ) -> TableRows<'a> {
        let grouped = all.clone().filter(|row| found.groups[*row].is_some()).collect();
        TableRows { table, vectors, all, grouped }
    }

    /// Returns the dataset in which to examine the files: the `named` one, or else the one that
    /// the table records. One without any of the files comes last, or is ignored if it is only
    /// recorded, because it may lack its mount.
    pub(super) fn find_dataset(&self, named: Option<DatasetImages>) -> Option<Dataset> {
        let search = |images, is_named| {
            let located = locate(&images, &self.vectors.files, &self.grouped);
            Dataset { images, is_named, located }
        };
        let named = named.map(|images| search(images, true));
        if named.as_ref().is_some_and(|dataset| self.has_any_file(dataset)) {
            return named;
        }
        let recorded = self.table.job.lasting_dataset();
        let recorded = recorded.and_then(|name| DatasetImages::open(name, None).ok());
        let is_useful = |dataset: &Dataset| {
            self.has_any_file(dataset) || self.find_ambiguous(dataset).is_some()
        };
        recorded.map(|images| search(images, false)).filter(is_useful).or(named)
    }

    fn has_any_file(&self, dataset: &Dataset) -> bool {
        let has_any = |located: &LocatedRows| located.values().any(|row| row.stamp.is_some());
        let probed = Vec::from_iter(self.all.clone().step_by(self.all.len() / PROBED_ROWS + 1));
        has_any(&dataset.located) || has_any(&locate(&dataset.images, &self.vectors.files, &probed))
    }

    fn find_ambiguous(&self, dataset: &Dataset) -> Option<&String> {
        let mut files = self.grouped.iter().map(|row| &self.vectors.files[*row]);
        files.find(|file| dataset.images.is_ambiguous(file))
    }

    /// Refuses the table if a grouped file, or its shard, has changed or vanished in the `dataset`.
    pub(super) fn check_versions(&self, dataset: &Dataset) -> Result<(), DuplicatesError> {
        // With `--append`, a table may outlive its images.
        let may_vanish = self.table.job.is_appending;
        for (&row, found) in &dataset.located {
            let file = &self.vectors.files[row];
            let identity = self.vectors.identities[row];
            let Some(identity) = identity.filter(|own| has_version_of(file, *own)) else {
                continue;
            };
            let image = RowImage::of_table(file, identity);
            // A copy of the dataset has other times.
            let has_same_content = || {
                let content = || dataset.images.shares().read_address(&found.address).ok();
                identity.digest.is_some_and(|digest| {
                    content().is_some_and(|content| ShortDigest::of(&content) == digest)
                })
            };
            let is_current = |stamp| image.has_version(&stamp) || has_same_content();
            if !found.stamp.map_or(may_vanish, is_current) {
                let table = self.table.name.clone();
                return Err(DuplicatesError::Outdated { table, file: image.file });
            }
        }
        Ok(())
    }

    /// Refuses a `dataset` that does not tell which file a grouped row names. Also refuses a named
    /// one that lacks all files of a group, because it may be the wrong one.
    pub(super) fn check_names(
        &self,
        dataset: &Dataset,
        groups: &Groups,
        places: &Places,
    ) -> Result<(), DuplicatesError> {
        let address = dataset.images.address().into();
        if let Some(file) = self.find_ambiguous(dataset) {
            return Err(DuplicatesError::Ambiguous { dataset: address, file: file.clone() });
        }
        let mut kept = groups.members.iter().map(|rows| rows[0]);
        if dataset.is_named
            && !self.table.job.is_appending
            && let Some(row) = kept.find(|row| places.of(*row) == Place::Missing)
        {
            let file = groups.files[row].clone();
            return Err(DuplicatesError::Missing { dataset: address, file });
        }
        Ok(())
    }

    /// Refuses a table that may have links, unless the files of its groups were examined.
    pub(super) fn check_links(
        &self,
        has_dataset: bool,
        groups: &Groups,
        places: &Places,
    ) -> Result<(), DuplicatesError> {
        let may_be_link = |row: &usize| {
            let file = &groups.files[*row];
            let is_examined = match places.of(*row) {
                Place::File | Place::Link(_) => true,
                Place::Unseen => false,
                // An absolute path may be missing because it is on another machine.
                Place::Missing => has_dataset,
            };
            // The stamps that a directory records show its links.
            let has_stamp = self.vectors.identities[*row].is_some();
            !is_examined && !has_stamp && !is_url(file) && !is_in_bucket(file)
        };
        let has_twin = |row: &usize| {
            groups.nearest[*row].is_some_and(|nearest| nearest.cosine >= SAME_FILE_COSINE_MIN)
        };
        if !self.table.job.is_without_links
            && self.grouped.iter().any(|row| has_twin(row) && may_be_link(row))
        {
            return Err(DuplicatesError::Links(self.table.name.clone()));
        }
        Ok(())
    }
}

/// Returns whether `identity` has the version of `file`, which is then the member of a shard, a
/// list's entry with a known version, or a file's exact path.
fn has_version_of(file: &str, identity: Identity) -> bool {
    identity.kind.is_member()
        || identity.version_of_entry().is_some()
        || identity.key == Identity::new(IdentityKind::File, file.as_bytes()).key
}
