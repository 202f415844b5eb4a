//! Refuses a table that does not fit its files. Whoever deletes by the column `keep` might
//! otherwise delete the last copy of a picture.

use std::ops::Range;
use std::sync::Arc;

use dlc_evaluation::duplicates::Duplicates;
use dlc_storage::{AddressStamps, stamp_addresses};
use dlc_types::parts::{Identity, IdentityKind, ShortDigest};
use dlc_types::row::RowImage;
use dlc_types::source::address::{is_in_bucket, is_url};
use dlc_types::source::listing::FileStamp;

use super::DuplicatesError;
use super::groups::Groups;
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

/// The file of a row, with its recorded identity and today's stamp.
struct StampedFile {
    row: usize,
    identity: Identity,
    address: Arc<str>,
    /// `None` if the file is not found.
    stamp: Option<FileStamp>,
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

    /// Opens the dataset that the table records, unless none of its files is found there, as with
    /// a missing mount.
    pub(super) fn open_recorded(&self) -> Option<DatasetImages> {
        let images = DatasetImages::open(self.table.job.lasting_dataset()?, None).ok()?;
        let has_any =
            |rows: &[usize]| self.stamp(&images, rows).iter().any(|file| file.stamp.is_some());
        let probed = Vec::from_iter(self.all.clone().step_by(self.all.len() / PROBED_ROWS + 1));
        (has_any(&probed) || has_any(&self.grouped)).then_some(images)
    }

    /// Refuses the table if a grouped file has changed or vanished among the `images`.
    pub(super) fn check_versions(&self, images: &DatasetImages) -> Result<(), DuplicatesError> {
        // With `--append`, a table may outlive its images.
        let may_vanish = self.table.job.is_appending;
        for StampedFile { row, identity, address, stamp } in self.stamp(images, &self.grouped) {
            let image = RowImage::of_table(&self.vectors.files[row], identity);
            // A copy of the dataset has other times.
            let has_same_content = || {
                let content = || images.shares().read_address(&address).ok();
                identity.digest.is_some_and(|digest| {
                    content().is_some_and(|content| ShortDigest::of(&content) == digest)
                })
            };
            if !stamp.map_or(may_vanish, |stamp| image.has_version(&stamp) || has_same_content()) {
                let table = self.table.name.clone();
                return Err(DuplicatesError::Outdated { table, file: image.file });
            }
        }
        Ok(())
    }

    /// Examines the `rows` that name a file or an object, and have recorded its version.
    /// Returns nothing if their store does not answer.
    fn stamp(&self, images: &DatasetImages, rows: &[usize]) -> Vec<StampedFile> {
        let locate = |&row: &usize| {
            let file = &self.vectors.files[row];
            let identity = self.vectors.identities[row].filter(|own| names_its_file(file, *own))?;
            let address = images.address_of_file(file)?.into();
            Some(StampedFile { row, identity, address, stamp: None })
        };
        let mut files = Vec::from_iter(rows.iter().filter_map(locate));
        let addresses = Vec::from_iter(files.iter().map(|file| file.address.clone()));
        let AddressStamps { stamps, outage: None } = stamp_addresses(images.shares(), &addresses)
        else {
            return Vec::new();
        };
        for (file, found) in files.iter_mut().zip(stamps) {
            file.stamp = found.map(|(stamp, _)| stamp);
        }
        files
    }

    /// Refuses a table that may have links, unless the files of its groups were examined. Also
    /// refuses a `named` dataset that lacks all files of a group, because it may be the wrong one.
    pub(super) fn check_places(
        &self,
        named: Option<&DatasetImages>,
        groups: &Groups,
        places: &Places,
    ) -> Result<(), DuplicatesError> {
        let job = &self.table.job;
        let mut kept = groups.members.iter().map(|rows| rows[0]);
        if let Some(images) = named.filter(|_| !job.is_appending)
            && let Some(row) = kept.find(|row| places.of(*row) == Place::Missing)
        {
            let dataset = images.address().into();
            let file = groups.files[row].clone();
            return Err(DuplicatesError::Missing { dataset, file });
        }
        let is_unexamined = |row: &usize| {
            let file = &groups.files[*row];
            let is_examined = match places.of(*row) {
                Place::File | Place::Link(_) => true,
                Place::Unseen => false,
                // An absolute path may be missing because it is on another machine.
                Place::Missing => named.is_some(),
            };
            !is_examined && !is_url(file) && !is_in_bucket(file)
        };
        let has_twin = |row: &usize| {
            groups.nearest[*row].is_some_and(|nearest| nearest.cosine >= SAME_FILE_COSINE_MIN)
        };
        // A table that another program has rewritten has lost its record of links, with its model.
        let may_have_links = job.has_links || job.model.is_none() && named.is_none();
        if may_have_links && self.grouped.iter().any(|row| has_twin(row) && is_unexamined(row)) {
            return Err(DuplicatesError::Links(self.table.name.clone()));
        }
        Ok(())
    }
}

/// Returns whether `file` is a list's entry with a known version, or a file's exact path. A path
/// that is not UTF-8 is escaped in its row.
fn names_its_file(file: &str, identity: Identity) -> bool {
    identity.version_of_entry().is_some()
        || identity.key == Identity::new(IdentityKind::File, file.as_bytes()).key
}
