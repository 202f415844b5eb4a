//! A disk cache of the model files that a `--worker` node has downloaded, which survives restarts.
//!
//! A file is named by its digest, which every read verifies. Writes therefore need to be neither
//! atomic nor durable. The least recently used files are evicted first.

use std::fs::{self, File};
use std::io;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use dlc_protocol::types::Digest;
use dlc_util::links::{self, Opening};

use crate::disk::PRIVATE_MODE;

/// Size limit of the cache, in bytes. The cache is also limited to half of the disk space that
/// would be free without it.
const BYTES_MAX: u64 = 16 << 30;

pub(crate) struct DownloadCache {
    directory: PathBuf,
}

struct CachedFile {
    path: PathBuf,
    bytes: u64,
    last_used: SystemTime,
}

impl DownloadCache {
    pub(crate) fn new(data_directory: &Path) -> DownloadCache {
        DownloadCache { directory: data_directory.join("model-cache") }
    }

    /// Returns the content with this digest, if it is cached and intact.
    pub(crate) fn get(&self, digest: Digest) -> Option<Vec<u8>> {
        let path = self.path(digest);
        let content = fs::read(&path).ok().filter(|content| Digest::of(content) == digest)?;
        // If this fails, the file is merely evicted too early.
        let _ = File::open(&path).and_then(|file| file.set_modified(SystemTime::now()));
        Some(content)
    }

    /// Caches `content` if it fits. `free_bytes` is the space left on the disk. A failure is
    /// only logged, because the file can be downloaded again.
    pub(crate) fn insert(&self, digest: Digest, content: &[u8], free_bytes: u64) {
        let path = self.path(digest);
        if let Err(error) = self.write(&path, content, free_bytes) {
            log::warn!("cannot cache a model file as {}: {error}", path.display());
            let _ = fs::remove_file(path);
        }
    }

    fn write(&self, path: &Path, content: &[u8], free_bytes: u64) -> io::Result<()> {
        links::create_directories(&self.directory, 0o777)?;
        let mut files = self.list()?;
        let mut used: u64 = files.iter().map(|file| file.bytes).sum();
        let limit = BYTES_MAX.min((used + free_bytes) / 2);
        let others_max = limit.checked_sub(content.len() as u64);
        let others_max = others_max.ok_or(io::ErrorKind::StorageFull)?;
        files.sort_by_key(|file| file.last_used);
        for file in files {
            if used <= others_max {
                break;
            }
            fs::remove_file(file.path)?;
            used -= file.bytes;
        }
        links::open_for_writing(path, Opening::Emptied(PRIVATE_MODE))?.write_all(content)
    }

    fn list(&self) -> io::Result<Vec<CachedFile>> {
        let mut files = Vec::new();
        for entry in fs::read_dir(&self.directory)? {
            let path = entry?.path();
            let metadata = fs::metadata(&path)?;
            files.push(CachedFile { path, bytes: metadata.len(), last_used: metadata.modified()? });
        }
        Ok(files)
    }

    fn path(&self, digest: Digest) -> PathBuf {
        self.directory.join(digest.to_string())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_corrupt_file_is_a_miss_until_it_is_replaced() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let cache = DownloadCache::new(dir.path());
        let digest = Digest::of(b"weights");
        cache.insert(digest, b"weights", 100);
        fs::write(cache.path(digest), b"weigh").expect("written");
        assert_eq!(cache.get(digest), None);
        cache.insert(digest, b"weights", 100);
        assert_eq!(DownloadCache::new(dir.path()).get(digest), Some(b"weights".into()));
    }

    #[test]
    fn the_least_recently_used_file_makes_room() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let cache = DownloadCache::new(dir.path());
        let is_cached = |content: &[u8]| cache.get(Digest::of(content)).is_some();
        for (seconds, content) in [(1, b"aaaa"), (2, b"bbbb")] {
            cache.insert(Digest::of(content), content, 100);
            let file = File::open(cache.path(Digest::of(content))).expect("cached");
            file.set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)).expect("set");
        }
        assert!(is_cached(b"aaaa"));
        // With 8 bytes cached and 8 free, the limit is half of 16 bytes.
        cache.insert(Digest::of(b"cccc"), b"cccc", 8);
        cache.insert(Digest::of(b"too large"), b"too large", 8);
        let cached = [&b"aaaa"[..], b"bbbb", b"cccc", b"too large"].map(is_cached);
        assert_eq!(cached, [true, false, true, false]);
    }
}
