//! Refuses a table that does not fit its files. Whoever deletes by the column `keep` might
//! otherwise delete the last copy of a picture.

use dlc_storage::{AddressStamps, stamp_addresses};
use dlc_types::parts::{Identity, IdentityKind};
use dlc_types::row::RowImage;
use dlc_types::source::address::{is_in_bucket, is_url};

use super::DuplicatesError;
use super::places::{Place, Places};
use super::vectors::Vectors;
use crate::embeddings::EmbeddingTable;
use crate::jobs::evaluate::DatasetImages;

/// Opens the dataset that `table` records, if it is readable.
pub(super) fn open_recorded(table: &EmbeddingTable) -> Option<DatasetImages> {
    let images = DatasetImages::open(table.job.lasting_dataset()?, None).ok()?;
    images.source().store().check().is_ok().then_some(images)
}

/// Refuses `table` if the file of one of the `rows` has changed or vanished in its `recorded`
/// dataset.
pub(super) fn check_versions(
    table: &EmbeddingTable,
    recorded: Option<&DatasetImages>,
    vectors: &Vectors,
    rows: impl Iterator<Item = usize>,
) -> Result<(), DuplicatesError> {
    // With `--append`, a table may outlive its images.
    let Some(images) = recorded.filter(|_| !table.job.is_appending) else { return Ok(()) };
    let mut addresses = Vec::new();
    let mut versions = Vec::new();
    for row in rows {
        let file = &vectors.files[row];
        if let Some(identity) = vectors.identities[row]
            && is_versioned_file(file, identity)
            && let Some(address) = images.address_of_file(file)
        {
            addresses.push(address.into());
            versions.push(RowImage::of_table(file, identity));
        }
    }
    let AddressStamps { stamps, outage } = stamp_addresses(images.shares(), &addresses);
    // The images may be elsewhere altogether, as with a missing mount.
    if outage.is_some() || stamps.iter().all(Option::is_none) {
        return Ok(());
    }
    for (found, image) in stamps.iter().zip(versions) {
        if !found.is_some_and(|(stamp, _)| image.has_version(&stamp)) {
            return Err(DuplicatesError::Outdated { table: table.name.clone(), file: image.file });
        }
    }
    Ok(())
}

fn is_versioned_file(file: &str, identity: Identity) -> bool {
    // A path that is not UTF-8 cannot be restored from its row.
    identity.key == Identity::new(IdentityKind::File, file.as_bytes()).key
        || identity.version_of_entry().is_some()
}

/// Refuses a `table` that may have links, unless its `kept` rows were examined. Also refuses the
/// `named` dataset if it has no file of some group, because it would then hide links.
pub(super) fn check_kept(
    table: &EmbeddingTable,
    named: Option<&DatasetImages>,
    vectors: &Vectors,
    places: &Places,
    kept: impl Iterator<Item = usize>,
) -> Result<(), DuplicatesError> {
    for row in kept {
        let file = &vectors.files[row];
        let may_be_link = table.job.has_links && !is_url(file) && !is_in_bucket(file);
        match (places.of(row), named) {
            (Place::Missing, Some(images)) => {
                let dataset = images.address().into();
                return Err(DuplicatesError::Missing { dataset, file: file.clone() });
            }
            (Place::Missing | Place::Unseen, _) if may_be_link => {
                return Err(DuplicatesError::Links(table.name.clone()));
            }
            _ => {}
        }
    }
    Ok(())
}
