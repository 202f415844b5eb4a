//! Finds the revisions of the files and objects that a list names, so that a later run notices when
//! one has changed. A URL has none: once it has a row, it is not downloaded again.

use dlc_protocol::listing::{ListedFile, Locator, is_in_bucket};
use dlc_protocol::parts::Identity;

use crate::address::is_url;
use crate::shares::Shares;
use crate::threads::record_progress;

/// The number of objects that are examined at once, each on a thread.
const EXAMINED_AT_ONCE: usize = 64;

/// Adds the size and the time of its file to the identity of each entry among `files`. May block.
pub fn revise_entries(shares: &Shares, files: &mut [ListedFile]) {
    let mut entries = Vec::from_iter(files.iter_mut().filter_map(|file| match file {
        ListedFile { locator: Ok(Locator::Address(address)), identity: Some(identity), .. } => {
            (!is_url(address)).then_some((&**address, identity))
        }
        _ => None,
    }));
    for batch in entries.chunks_mut(EXAMINED_AT_ONCE) {
        std::thread::scope(|scope| {
            for (address, identity) in batch {
                if is_in_bucket(address) {
                    scope.spawn(|| revise(shares, address, identity));
                } else {
                    revise(shares, address, identity);
                }
            }
        });
        record_progress();
    }
}

/// An entry that this node cannot examine is computed, which shows what is wrong with it.
fn revise(shares: &Shares, address: &str, identity: &mut Identity) {
    *identity = match shares.stamp_address(address) {
        Ok(stamp) => identity.revised(&(identity.revision, stamp)),
        Err(_) => Identity { revision: Identity::UNKNOWN_REVISION, ..*identity },
    };
}
