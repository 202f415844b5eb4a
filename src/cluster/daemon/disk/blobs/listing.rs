//! Lists the [blobs](dlc_types::Blob) at startup, from their directory entries alone.
//!
//! The blobs are spread over subdirectories, the blob store's shards.
//!
//! Opening each file would cost one random read per blob, which is minutes for a million of them.

use std::fs::{self, DirEntry};
use std::path::Path;
use std::thread::Builder;

use dlc_types::BlobId;

use super::{BlobStore, DiskError, io_error, list_directory, parse_blob_id};

/// Number of threads that list directories in parallel. With a cold cache, listing is bound by disk
/// latency.
const THREADS: usize = 16;

impl BlobStore {
    /// Returns the sorted ids of all blob files. Misnamed files are moved to `corrupt/`.
    pub(super) fn list(&self) -> Result<Vec<BlobId>, DiskError> {
        let shards = list_directory(&self.blobs_dir)?;
        let mut ids = Vec::new();
        std::thread::scope(|scope| -> Result<(), DiskError> {
            let mut threads = Vec::new();
            for part in shards.chunks(shards.len().div_ceil(THREADS).max(1)) {
                let list = move || Vec::from_iter(part.iter().map(|shard| self.list_shard(shard)));
                let thread = Builder::new().spawn_scoped(scope, list);
                threads.push(thread.map_err(io_error("start a thread to list", &self.blobs_dir))?);
            }
            for thread in threads {
                let listed = thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
                for shard in listed {
                    ids.extend(shard?);
                }
            }
            Ok(())
        })?;
        ids.sort_unstable();
        Ok(ids)
    }

    fn list_shard(&self, shard: &Path) -> Result<Vec<BlobId>, DiskError> {
        let mut ids = Vec::new();
        if !shard.is_dir() {
            let path = shard.display();
            log::warn!("ignoring {path}: it is not a blob directory, and can be removed");
            return Ok(ids);
        }
        for entry in fs::read_dir(shard).map_err(io_error("list", shard))? {
            ids.extend(self.identify(&entry.map_err(io_error("list", shard))?));
        }
        Ok(ids)
    }

    /// Returns the id of the blob that a directory entry names. Returns `None` for a subdirectory,
    /// and for a misnamed or misplaced file, which is quarantined.
    fn identify(&self, entry: &DirEntry) -> Option<BlobId> {
        let path = entry.path();
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            log::warn!("ignoring {}: it is not a blob, and can be removed", path.display());
            return None;
        }
        let blob = parse_blob_id(&path).filter(|blob| self.path(*blob) == path);
        if blob.is_none() {
            let error = self.quarantine(&path);
            log::error!("{error}");
        }
        blob
    }
}
