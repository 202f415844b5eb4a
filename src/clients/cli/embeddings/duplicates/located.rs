//! Looks for the files, the objects and the shards that have the images of some rows.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dlc_storage::{AddressStamps, stamp_addresses};
use dlc_types::source::address::is_in_bucket;
use dlc_types::source::listing::FileStamp;

use crate::jobs::evaluate::DatasetImages;

/// Where the image of a row should be.
pub(super) struct Located {
    /// An absolute path, or an S3 address.
    pub(super) address: Arc<str>,
    /// Whether `address` is the address of the image's shard.
    pub(super) is_in_shard: bool,
    /// Today's stamp, or `None` if nothing is found at `address`.
    pub(super) stamp: Option<FileStamp>,
}

/// The rows whose addresses were examined.
pub(super) type LocatedRows = BTreeMap<usize, Located>;

/// Looks for these `rows` of `files` among the `images`. It leaves out a row about which nothing
/// can be learned, such as a URL, or an object of a store that does not answer.
pub(super) fn locate(images: &DatasetImages, files: &[String], rows: &[usize]) -> LocatedRows {
    let find_address = |&row: &usize| {
        let shard = images.address_of_shard(&files[row]);
        let is_in_shard = shard.is_some();
        let address = shard.or_else(|| images.address_of_file(&files[row]))?;
        let is_usable = address.starts_with('/') || is_in_bucket(&address);
        is_usable.then(|| (row, Located { address: address.into(), is_in_shard, stamp: None }))
    };
    let mut located = LocatedRows::from_iter(rows.iter().filter_map(find_address));

    let addresses = BTreeSet::from_iter(located.values().map(|row| row.address.clone()));
    let addresses = Vec::from_iter(addresses);
    let AddressStamps { stamps, outage } = stamp_addresses(images.shares(), &addresses);
    let stamps = BTreeMap::from_iter(addresses.iter().zip(stamps));
    for row in located.values_mut() {
        row.stamp = stamps[&row.address].map(|(stamp, _)| stamp);
    }
    located.retain(|_, row| row.stamp.is_some() || outage.is_none() && !is_escaped(&row.address));
    located
}

/// A path that is not UTF-8 is escaped in its row, and cannot be restored.
pub(super) fn is_escaped(path: &str) -> bool {
    path.contains("\\x")
}
