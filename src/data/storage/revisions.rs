//! Finds the revisions of the files and objects that a list names, so that a later run notices when
//! a file has changed. A URL has no revision: once it has a row, it is not downloaded again.
//!
//! The file's stamp becomes part of the entry's identity. Only jobs with `--out DIR/` have
//! identities.

use std::collections::BTreeMap;

use dlc_types::source::address::{is_in_bucket, is_url};
use dlc_types::source::listing::{ChangeTime, FileStamp, ListedFile, ListedPage, Locator};

use crate::error::SourceError;
use crate::progress::without_stalling;
use crate::shares::Shares;
use crate::store::Stamps;

/// Records the size and revision of each file that this `page` of a list of addresses names, so
/// that a later run reuses a row only if its file is unchanged. May block.
///
/// If this node cannot examine a file, its revision is unknown. The entry then usually stays an
/// input instead of becoming an error row, because another node may be able to read it.
pub fn revise_entries(shares: &Shares, page: &mut ListedPage) {
    let mut by_root: BTreeMap<String, Vec<_>> = BTreeMap::new();
    for entry in page.files.iter_mut().filter(|file| file.identity.is_some()) {
        let Ok(Locator::Address(address)) = entry.locator.clone() else { continue };
        if is_url(&address) {
            continue;
        }
        match shares.split_address(&address) {
            Ok((root, path)) => by_root.entry(root.into()).or_default().push((path, entry)),
            Err(_) => revise_failed(shares, entry),
        }
    }
    for (root, entries) in by_root {
        let paths = Vec::from_iter(entries.iter().map(|(path, _)| path.clone()));
        let stamps = match shares.open_root_of_entries(&root) {
            // A request has timeouts of its own, so waiting for it must not count as a hang of the
            // storage that holds the list.
            Ok(store) if store.is_remote() => without_stalling(|| store.stamp_all(&paths)),
            Ok(store) => store.stamp_all(&paths),
            Err(_) => Stamps::default(),
        };
        // An outage is recorded only for this page, so the next page tries the store again.
        if let Some(outage) = stamps.outage {
            page.outage = Some(outage.to_string());
        }
        for (path, entry) in entries {
            match stamps.found.get(&path) {
                Some(&(stamp, change_time)) => set_stamp(entry, Some(stamp), change_time),
                None => revise_failed(shares, entry),
            }
        }
    }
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
