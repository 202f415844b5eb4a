//! Keeps dlc's own copies of ONNX files, so that nobody changes a model while it is in use.
//!
//! A copy is named by its digest. Making it again only reads the original, and writes nothing.

use std::borrow::Cow;
use std::io::{self, Write};
use std::path::Path;

use dlc_model::weights::{WeightsCache, WeightsFile};
use dlc_os::cache;
use dlc_types::Digest;

/// The directory in dlc's cache that has the downloads and the exports.
pub(crate) const EXPORTS: &str = "export";
/// The directory in dlc's cache that has the copies.
const COPIES: &str = "weights";

/// Returns this user's cache of weights. Without a cache directory, copies are kept in memory.
pub fn weights_cache() -> WeightsCache {
    WeightsCache::new(cache::private_directory(COPIES).ok())
}

/// Returns whether dlc itself has written the file at `path`, which then needs no copy.
pub(crate) fn is_own(path: &Path) -> bool {
    let Ok(exports) = cache::private_directory(EXPORTS) else { return false };
    match (path.canonicalize(), exports.canonicalize()) {
        (Ok(path), Ok(exports)) => path.starts_with(exports),
        _ => false,
    }
}

/// Returns the copy of what `write` writes. It is called once to find the digest, and once more if
/// `cache` lacks that copy.
pub(crate) fn obtain<E: From<io::Error>>(
    cache: &WeightsCache,
    write: impl Fn(&mut dyn Write) -> Result<(), E>,
) -> Result<WeightsFile, E> {
    let mut hasher = blake3::Hasher::new();
    write(&mut hasher)?;
    let digest = Digest(*hasher.finalize().as_bytes());
    cache.obtain(digest, hasher.count(), |file| {
        let mut file = io::BufWriter::new(file);
        write(&mut file)?;
        Ok(file.flush()?)
    })
}

/// Returns the result of [`adapt`](dlc_model::onnx::adapt) as a file, which is `original` if that
/// needs no change.
pub(crate) fn of_adapted(
    cache: &WeightsCache,
    original: &WeightsFile,
    adapted: Option<Vec<Cow<[u8]>>>,
) -> io::Result<WeightsFile> {
    let Some(chunks) = adapted else { return Ok(original.clone()) };
    obtain(cache, |out| chunks.iter().try_for_each(|chunk| out.write_all(chunk)))
}
