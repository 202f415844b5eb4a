//! Finds the revisions of the files and objects that a list names, so that a later run notices when
//! one has changed. A URL has none: once it has a row, it is not downloaded again.

use dlc_protocol::listing::{ListedFile, Locator, is_in_bucket, is_url};

use crate::error::SourceError;
use crate::shares::Shares;
use crate::threads::record_progress;

/// The number of objects that are examined at once, each on a thread.
const EXAMINED_AT_ONCE: usize = 64;

/// Adds the size and the time of its file to the identity of each entry among `files`. May block.
pub fn revise_entries(shares: &Shares, files: &mut [ListedFile]) {
    for batch in files.chunks_mut(EXAMINED_AT_ONCE) {
        std::thread::scope(|scope| {
            for file in batch.iter_mut().filter(|file| file.identity.is_some()) {
                let Ok(Locator::Address(address)) = file.locator.clone() else { continue };
                if is_in_bucket(&address) {
                    scope.spawn(move || revise(shares, &address, file));
                } else if !is_url(&address) {
                    revise(shares, &address, file);
                }
            }
        });
        record_progress();
    }
}

/// An entry that this node cannot examine becomes a task, because another node may read it.
fn revise(shares: &Shares, address: &str, entry: &mut ListedFile) {
    let stamp = shares.stamp_address(address);
    // A private node has no other node to ask about a local file.
    if let Err(SourceError::File(error)) = &stamp
        && shares.trusts_lists
        && !is_in_bucket(address)
    {
        entry.locator = Err(error.to_string());
    }
    entry.identity = entry.identity.map(|identity| identity.stamped(stamp.ok()));
}
