//! Hashes the files that may have changed since their rows were computed.

use dlc_image::FILE_BYTES_MAX;
use dlc_image::convert::UNCONVERTED_BYTES_MAX;
use dlc_storage::{RootError, Shares, SourceError, in_parallel};
use dlc_types::parts::ShortDigest;
use dlc_types::source::address::is_in_bucket;
use dlc_types::source::listing::{FilePart, Locator};
use parking_lot::Mutex;

use crate::Source;

/// The number of files that are read at once, which hides the latency of a mount or a bucket.
const READS_MAX: usize = 16;

/// Returns the digest of each of `files`, or `None` for a file that cannot be read in its listed
/// version. An entry of a list comes with the version that was listed. May block.
///
/// # Errors
/// The root of `source` has failed.
pub fn hash_files(
    shares: &Shares,
    source: &Source,
    files: &[(Locator, Option<u64>)],
) -> Result<Vec<Option<ShortDigest>>, RootError> {
    let large_file = Mutex::new(());
    let hash = |(locator, version): &(Locator, Option<u64>)| {
        // Large files are read one at a time, to bound memory use.
        let bytes = match locator {
            Locator::Address(path) if !is_in_bucket(path) => {
                shares.stamp_address(path).ok().map(|stamp| stamp.bytes)
            }
            _ => locator.bytes(),
        };
        let _turn = (bytes > Some(FILE_BYTES_MAX)).then(|| large_file.lock());
        let content = match locator {
            Locator::Bytes(FilePart { path, stamp, .. }) => {
                match source.store().read_version(path, *stamp, UNCONVERTED_BYTES_MAX) {
                    Err(SourceError::Root(error)) => return Err(error),
                    content => content.ok(),
                }
            }
            // An entry may be in another store, whose outage must not hold up the list.
            Locator::Address(address) => shares.read_entry(address, *version).ok(),
            Locator::Row { .. } | Locator::Compressed { .. } => None,
        };
        Ok(content.map(|content| ShortDigest::of(&content)))
    };
    let groups = Vec::from_iter(files.chunks(files.len().div_ceil(READS_MAX).max(1)));
    let digests = in_parallel(&groups, |group| group.iter().map(hash).collect::<Vec<_>>());
    digests.into_iter().flatten().collect()
}
