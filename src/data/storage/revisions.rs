//! Finds the revisions of the files and objects that a list names, so that a later run notices when
//! a file has changed. A URL has no revision: once it has a row, it is not downloaded again.
//!
//! The file's stamp becomes part of the entry's identity. Only jobs with `--out DIR/` have
//! identities.

use std::collections::BTreeMap;
use std::sync::Arc;

use dlc_types::source::address::{is_in_bucket, is_url};
use dlc_types::source::listing::{
    ChangeTime, FileStamp, ListedFile, ListedPage, Locator, RelativePath,
};

use crate::error::{RootError, SourceError};
use crate::progress::without_stalling;
use crate::shares::Shares;
use crate::store::Stamps;

/// Records the size and revision of each file that this `page` of a list of addresses names, so
/// that a later run reuses a row only if its file is unchanged. May block.
///
/// If this node cannot examine a file, its revision is unknown. The entry then usually stays an
/// input instead of becoming an error row, because another node may be able to read it.
pub fn revise_entries(shares: &Shares, page: &mut ListedPage) {
    let mut entries = Vec::new();
    let mut addresses = Vec::new();
    for entry in page.files.iter_mut().filter(|file| file.identity.is_some()) {
        if let Ok(Locator::Address(address)) = &entry.locator
            && !is_url(address)
        {
            addresses.push(address.clone());
            entries.push(entry);
        }
    }
    let AddressStamps { stamps, outage } = stamp_addresses(shares, &addresses);
    // An outage is recorded only for this page, so the next page tries the store again.
    if let Some(outage) = outage {
        page.outage = Some(outage.to_string());
    }
    for (entry, found) in entries.into_iter().zip(stamps) {
        match found {
            Some((stamp, change_time)) => set_stamp(entry, Some(stamp), change_time),
            None => revise_failed(shares, entry),
        }
    }
}

/// The result of [`stamp_addresses`].
pub struct AddressStamps {
    /// The stamp and the change time for each address, or `None` if it cannot be examined.
    pub stamps: Vec<Option<(FileStamp, ChangeTime)>>,
    /// The error of a store that has stopped answering.
    pub outage: Option<RootError>,
}

/// Examines the files and objects at these absolute paths and S3 addresses. May block.
pub fn stamp_addresses(shares: &Shares, addresses: &[Arc<str>]) -> AddressStamps {
    let mut by_root: BTreeMap<&str, (Vec<usize>, Vec<RelativePath>)> = BTreeMap::new();
    for (position, address) in addresses.iter().enumerate() {
        if let Ok((root, path)) = shares.split_address(address) {
            let (positions, paths) = by_root.entry(root).or_default();
            positions.push(position);
            paths.push(path);
        }
    }
    let mut all = AddressStamps { stamps: vec![None; addresses.len()], outage: None };
    for (root, (positions, paths)) in by_root {
        let Stamps { found, outage } = match shares.open_root_of_entries(root) {
            // A request has timeouts of its own, so waiting for it must not count as a hang of the
            // storage that holds the list.
            Ok(store) if store.is_remote() => without_stalling(|| store.stamp_all(&paths)),
            Ok(store) => store.stamp_all(&paths),
            Err(_) => Stamps::default(),
        };
        all.outage = outage.or(all.outage);
        for (position, path) in positions.into_iter().zip(&paths) {
            all.stamps[position] = found.get(path).copied();
        }
    }
    all
}

fn set_stamp(entry: &mut ListedFile, stamp: Option<FileStamp>, change_time: ChangeTime) {
    entry.identity = entry.identity.map(|identity| identity.stamped(stamp).changed_at(change_time));
}

/// Records that the file of `entry` could not be examined.
fn revise_failed(shares: &Shares, entry: &mut ListedFile) {
    set_stamp(entry, None, ChangeTime::default());
    // `trusts_lists` identifies the temporary node that `dlc infer` starts without a cluster. There
    // is no other node that could read the file, so its error is final. `stamp_all` does not return
    // that error.
    if shares.trusts_lists
        && let Ok(Locator::Address(address)) = &entry.locator
        && !is_in_bucket(address)
        && let Err(SourceError::File(error)) = shares.stamp_address(address)
    {
        entry.locator = Err(error.to_string());
    }
}
