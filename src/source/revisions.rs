//! Finds the revisions of the files and objects that a list names, so that a later run notices when
//! a file has changed. A URL has no revision: once it has a row, it is not downloaded again.
//!
//! The file's stamp becomes part of the entry's identity. Only jobs with `--out DIR/` have
//! identities.

use std::collections::BTreeMap;

use dlc_protocol::source::address::{is_in_bucket, is_url};
use dlc_protocol::source::listing::{FileStamp, ListedFile, ListedPage, Locator};

use crate::error::SourceError;
use crate::progress::{record_progress, without_stalling};
use crate::shares::Shares;

/// Records the size and revision of each file that this `page` of a list of addresses names, so
/// that a later run reuses a row only if its file is unchanged. May block.
///
/// If this node cannot examine a file, its revision is unknown. The entry then usually stays an
/// input instead of becoming an error row, because another node may be able to read it.
pub fn revise_entries(shares: &Shares, page: &mut ListedPage) {
    let mut buckets = BTreeMap::new();
    for entry in page.files.iter_mut().filter(|file| file.identity.is_some()) {
        let Ok(Locator::Address(address)) = entry.locator.clone() else { continue };
        if is_url(&address) {
            continue;
        }
        if !is_in_bucket(&address) {
            revise_file(shares, &address, entry);
            continue;
        }
        let Ok((store, path)) = shares.locate(&address) else {
            set_stamp(entry, None);
            continue;
        };
        let (_, objects) = buckets.entry(store.path().to_owned()).or_insert((store, Vec::new()));
        objects.push((path, entry));
    }
    for (store, objects) in buckets.into_values() {
        let paths = Vec::from_iter(objects.iter().map(|(path, _)| path.clone()));
        // A request has timeouts of its own, so waiting for it must not count as a hang of the
        // storage that holds the list.
        let stamps = without_stalling(|| store.stamp_all(&paths));
        // An outage is recorded only for this page, so the next page tries the store again.
        if let Some(outage) = stamps.outage {
            page.outage = Some(outage.to_string());
        }
        for (path, entry) in objects {
            set_stamp(entry, stamps.found.get(&path).copied());
        }
    }
}

fn set_stamp(entry: &mut ListedFile, stamp: Option<FileStamp>) {
    entry.identity = entry.identity.map(|identity| identity.stamped(stamp));
}

fn revise_file(shares: &Shares, path: &str, entry: &mut ListedFile) {
    let stamp = shares.stamp_address(path);
    record_progress();
    // `trusts_lists` identifies the temporary node that `dlc infer` starts without a cluster. There
    // is no other node that could read the file, so the error is final.
    if let Err(SourceError::File(error)) = &stamp
        && shares.trusts_lists
    {
        entry.locator = Err(error.to_string());
    }
    set_stamp(entry, stamp.ok());
}
