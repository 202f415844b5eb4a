//! A directory of model files that are named by their digests.
//!
//! A client keeps its copies of users' ONNX files in one, and a node the models of which it has no
//! replica. Every use verifies the digest. The least recently used
//! files are evicted first. A process that has opened a file is not affected by its eviction.

use std::fs::{self, File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use dlc_os::atomic_file::AtomicFile;
use dlc_os::links;
use dlc_types::Digest;

use super::WeightsFile;

/// Size limit of the cache, in bytes. The cache is also limited to half of the disk space that
/// would be free without it.
const BYTES_MAX: u64 = 16 << 30;
/// The disk space that does not count as free, because a node's log needs it more.
const RESERVED_BYTES: u64 = 256 << 20;
/// The size of the write that tells a full disk from a failing source.
const PROBE_BYTES: usize = 1 << 20;
/// Models may be confidential.
const FILE_MODE: u32 = 0o600;

/// A bounded cache of [`WeightsFile`]s. If it has no room for a file, that file is kept in memory.
pub struct WeightsCache {
    directory: Option<PathBuf>,
}

struct CachedFile {
    path: PathBuf,
    bytes: u64,
    last_used: SystemTime,
}

impl WeightsCache {
    /// Opens the cache in `directory`, which is created when it is needed. With `None`, all files
    /// are kept in memory.
    pub fn new(directory: Option<PathBuf>) -> WeightsCache {
        WeightsCache { directory }
    }

    /// Returns the file that has this `digest` and this many `bytes`. Calls `write` to fill the
    /// file, unless the cache has an intact copy, and once more if the disk refuses the file.
    ///
    /// # Errors
    ///
    /// Fails if `write` fails, or writes something else.
    pub fn obtain<E: From<io::Error>>(
        &self,
        digest: Digest,
        bytes: u64,
        mut write: impl FnMut(&mut File) -> Result<(), E>,
    ) -> Result<WeightsFile, E> {
        if let Some(weights) = self.get(digest) {
            return Ok(weights);
        }
        let weights = match self.store(digest, bytes, &mut write)? {
            Ok(weights) => weights,
            // A full or read-only disk costs memory, but does not keep the model from running.
            Err(error) => {
                log::info!("a model file is kept in memory, because it cannot be cached: {error}");
                WeightsFile::in_memory(write)?
            }
        };
        if weights.digest()? != digest {
            return Err(io::Error::other("it has changed while it was copied").into());
        }
        Ok(weights)
    }

    fn get(&self, digest: Digest) -> Option<WeightsFile> {
        let weights = WeightsFile::open(&self.directory.as_ref()?.join(digest.to_string())).ok()?;
        if weights.digest().ok()? != digest {
            return None;
        }
        // If this fails, the file is merely evicted too early.
        let _ = weights.file.set_modified(SystemTime::now());
        Some(weights)
    }

    /// Writes a file into the directory. The outer error is a failure of the file's source, and the
    /// inner error a failure of the disk.
    fn store<E>(
        &self,
        digest: Digest,
        bytes: u64,
        write: &mut impl FnMut(&mut File) -> Result<(), E>,
    ) -> Result<io::Result<WeightsFile>, E> {
        let (target, mut file) = match self.create(digest, bytes) {
            Ok(created) => created,
            Err(error) => return Ok(Err(error)),
        };
        if let Err(error) = write(&mut file) {
            // The free space does not show a quota. If the disk is the cause, this write fails too.
            return match file.write_all(&vec![0; PROBE_BYTES]) {
                Ok(()) => Err(error),
                Err(refusal) => Ok(Err(refusal)),
            };
        }
        // NFS may report an exceeded quota only now.
        let committed = file.sync_data().and_then(|()| target.commit().map_err(io::Error::other));
        Ok(committed.and_then(|()| WeightsFile::open(target.path())))
    }

    fn create(&self, digest: Digest, bytes: u64) -> io::Result<(AtomicFile, File)> {
        let directory = self.directory.as_ref().ok_or(io::ErrorKind::NotFound)?;
        links::create_directories(directory, 0o777)?;
        let space = rustix::fs::statvfs(directory)?;
        let free_bytes = space.f_bavail.saturating_mul(space.f_frsize);
        make_room(list(directory)?, bytes, free_bytes.saturating_sub(RESERVED_BYTES))?;
        let target = AtomicFile::new(directory.join(digest.to_string()));
        let target = target.map_err(io::Error::other)?;
        let file = target.create().map_err(io::Error::other)?;
        file.set_permissions(Permissions::from_mode(FILE_MODE))?;
        Ok((target, file))
    }
}

fn list(directory: &Path) -> io::Result<Vec<CachedFile>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        // Another process may just have renamed or evicted the file.
        let Ok(metadata) = fs::metadata(&path) else { continue };
        files.push(CachedFile { path, bytes: metadata.len(), last_used: metadata.modified()? });
    }
    Ok(files)
}

/// Evicts `files` until a new file of this many `bytes` fits into the limit of the cache.
fn make_room(mut files: Vec<CachedFile>, bytes: u64, free_bytes: u64) -> io::Result<()> {
    let mut used: u64 = files.iter().map(|file| file.bytes).sum();
    let limit = BYTES_MAX.min((used + free_bytes) / 2);
    let others_max = limit.checked_sub(bytes).ok_or(io::ErrorKind::StorageFull)?;
    files.sort_by_key(|file| file.last_used);
    for file in files {
        if used <= others_max {
            break;
        }
        fs::remove_file(file.path)?;
        used -= file.bytes;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Obtains `content`, and returns whether it had to be written.
    fn is_written(cache: &WeightsCache, content: &[u8]) -> bool {
        let mut is_written = false;
        let weights = cache.obtain(Digest::of(content), content.len() as u64, |file| {
            is_written = true;
            file.write_all(content)
        });
        assert_eq!(&weights.unwrap().map().unwrap()[..], content);
        is_written
    }

    #[test]
    fn a_file_is_written_again_only_if_it_is_corrupt() {
        let directory = tempfile::tempdir().unwrap();
        let cache = WeightsCache::new(Some(directory.path().into()));
        assert!(is_written(&cache, b"weights"));
        assert!(!is_written(&cache, b"weights"));
        fs::write(directory.path().join(Digest::of(b"weights").to_string()), b"WEIGHTS").unwrap();
        assert!(is_written(&cache, b"weights"));
        assert!(!is_written(&cache, b"weights"));
    }

    #[test]
    fn a_source_that_changes_during_the_copy_is_refused() {
        let cache = WeightsCache::new(None);
        assert!(cache.obtain(Digest::of(b"old"), 3, |file| file.write_all(b"new")).is_err());
    }

    #[test]
    fn an_unusable_directory_costs_only_memory() {
        let cache = WeightsCache::new(Some("/dev/null/cache".into()));
        assert!(is_written(&cache, b"weights") && is_written(&cache, b"weights"));
    }

    #[test]
    fn the_least_recently_used_file_makes_room() {
        let directory = tempfile::tempdir().unwrap();
        let cache = WeightsCache::new(Some(directory.path().into()));
        for (seconds, content) in [(1, b"aaaa"), (2, b"bbbb")] {
            assert!(is_written(&cache, content));
            let file = File::open(directory.path().join(Digest::of(content).to_string())).unwrap();
            file.set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)).unwrap();
        }
        assert!(!is_written(&cache, b"aaaa"));
        // With 8 bytes cached and 8 free, the limit is half of 16 bytes.
        assert!(make_room(list(directory.path()).unwrap(), 9, 8).is_err());
        make_room(list(directory.path()).unwrap(), 4, 8).unwrap();
        assert!(!is_written(&cache, b"aaaa"));
        assert!(is_written(&cache, b"bbbb"));
    }
}
