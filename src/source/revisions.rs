//! Finds the revisions of the files and objects that a list names, so that a later run notices when
//! one has changed. A URL has none: once it has a row, it is not downloaded again.

use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use dlc_protocol::address::{is_in_bucket, is_url};
use dlc_protocol::listing::{FileStamp, ListedFile, ListedPage, Locator};

use crate::error::{RootError, SourceError};
use crate::progress::record_progress;
use crate::shares::Shares;

/// The number of objects that are examined at once, each on a thread.
const EXAMINED_AT_ONCE: usize = 64;
/// A request has timeouts of its own, so waiting for it is no stall of the list's share.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Adds the size and the time of its file to the identity of each entry of `page`. May block.
///
/// An entry that this node cannot examine usually becomes a task, because another node may read it.
pub fn revise_entries(shares: &Shares, page: &mut ListedPage) {
    let mut objects = Vec::new();
    for entry in page.files.iter_mut().filter(|file| file.identity.is_some()) {
        let Ok(Locator::Address(address)) = entry.locator.clone() else { continue };
        if is_in_bucket(&address) {
            objects.push((address, entry));
        } else if !is_url(&address) {
            revise_file(shares, &address, entry);
        }
    }
    for batch in objects.chunks_mut(EXAMINED_AT_ONCE) {
        let mut stamps = vec![None; batch.len()];
        let mut failures = Vec::new();
        if page.outage.is_none() {
            let addresses = batch.iter().map(|(address, _)| &**address);
            for (index, stamp) in stamp_objects(shares, addresses) {
                match stamp {
                    Err(SourceError::Root(RootError::Bucket { address, cause }))
                        if cause.is_transient() =>
                    {
                        failures.push(RootError::Bucket { address, cause })
                    }
                    stamp => stamps[index] = stamp.ok(),
                }
            }
        }
        // The client has retried each request. The next page tries the store again.
        if failures.len() == batch.len() {
            page.outage = Some(failures[0].to_string());
        }
        for ((_, entry), stamp) in batch.iter_mut().zip(stamps) {
            entry.identity = entry.identity.map(|identity| identity.stamped(stamp));
        }
    }
}

fn revise_file(shares: &Shares, path: &str, entry: &mut ListedFile) {
    let stamp = shares.stamp_address(path);
    record_progress();
    // A private node has no other node to ask.
    if let Err(SourceError::File(error)) = &stamp
        && shares.trusts_lists
    {
        entry.locator = Err(error.to_string());
    }
    entry.identity = entry.identity.map(|identity| identity.stamped(stamp.ok()));
}

/// Returns the stamp of each object with its index, in any order.
fn stamp_objects<'a>(
    shares: &Shares,
    addresses: impl Iterator<Item = &'a str>,
) -> Vec<(usize, Result<FileStamp, SourceError>)> {
    std::thread::scope(|scope| {
        let (sender, receiver) = channel();
        for (index, address) in addresses.enumerate() {
            let sender = sender.clone();
            scope.spawn(move || drop(sender.send((index, shares.stamp_address(address)))));
        }
        drop(sender);
        let mut stamps = Vec::new();
        loop {
            record_progress();
            match receiver.recv_timeout(PROGRESS_INTERVAL) {
                Err(RecvTimeoutError::Disconnected) => return stamps,
                stamp => stamps.extend(stamp),
            }
        }
    })
}
