//! The local blob store. Each blob is stored as a self-describing file that ends in a trailer:
//!
//! ```text
//! content, trailer, crc32(trailer): u32, length(trailer): u32, MAGIC
//! ```
//!
//! The trailer holds the blob id, the SDFS name, and the length and BLAKE3 digest of the content,
//! so the cluster's catalog of files can be rebuilt from the files alone. A file gets its final
//! name only after it is synced, so the names alone tell a starting node which blobs it holds.
//! Opening a blob validates its trailer, and reading the whole content verifies the digest.
//!
//! A temporary node can also *borrow* a file that its command has in a cache. Such a replica has no
//! trailer, and lasts only as long as the node's process, like the node's cluster.
//!
//! The store also reserves disk space for uploads and quarantines corrupt replicas. SDFS decides
//! which blobs to keep, and repairs lost ones.

mod listing;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use dlc_messages::CHUNK_MAX;
use dlc_os::links;
use dlc_os::links::Opening;
use dlc_types::{Blob, BlobId, Digest, FileName, Term};
use parking_lot::Mutex;

use super::durable::{PRIVATE_MODE, sync_directory};
use super::error::{DiskError, io_error};

/// Uploads always leave this many bytes free, so that the Raft log stays writable.
pub(crate) const FREE_BYTES_MIN: u64 = 64 << 20;
/// Number of inodes that uploads always leave free.
const FREE_INODES_MIN: u64 = 32;
/// Writeback is started after every this many bytes, to keep the final fsync short.
const WRITE_BACK_BYTES: u64 = 1 << 20;
/// The last bytes of every blob file. They end with the version of the trailer.
const MAGIC: [u8; 8] = *b"DLCBLOB1";
/// Size of what follows the trailer: its CRC, its length and `MAGIC`.
const FOOTER_BYTES: u64 = 16;
/// Maximum trailer size, in bytes. The SDFS name in a trailer takes up to 1,024 bytes.
const TRAILER_BYTES_MAX: u64 = 2048;
/// Number of subdirectories of `blobs/`. The counter in a blob's id selects its subdirectory, or
/// *shard*.
const SHARDS: u64 = 256;
/// Maximum number of corrupt files kept for inspection.
const QUARANTINE_MAX: usize = 100;

/// The blobs of a data directory. Safe to share between threads.
#[derive(Debug)]
pub struct BlobStore {
    blobs_dir: PathBuf,
    incoming_dir: PathBuf,
    corrupt_dir: PathBuf,
    unreadable_dir: PathBuf,
    /// Name of the next temporary file.
    next_temporary_id: AtomicU64,
    /// For each shard (subdirectory of `blobs/`), whether this process has created and synced it.
    shard_created: Vec<AtomicBool>,
    /// Bytes that uploads must leave free for the Raft log.
    log_reserve: AtomicU64,
    /// Bytes reserved for uploads but not yet written.
    reserved: Mutex<u64>,
    bytes_written: AtomicU64,
    /// The borrowed replicas, each with its open file.
    borrowed: Mutex<BTreeMap<BlobId, (File, Blob)>>,
}

impl BlobStore {
    /// Opens the blob store in the data directory `directory`, and returns it with the sorted ids
    /// of its blobs. Deletes unfinished uploads, which were never acknowledged. No blob is opened.
    pub(crate) fn open(directory: &Path) -> Result<(BlobStore, Vec<BlobId>), DiskError> {
        let blobs = BlobStore {
            blobs_dir: directory.join("blobs"),
            incoming_dir: directory.join("incoming"),
            corrupt_dir: directory.join("corrupt"),
            unreadable_dir: directory.join("unreadable"),
            next_temporary_id: AtomicU64::new(0),
            shard_created: (0..SHARDS).map(|_| AtomicBool::new(false)).collect(),
            log_reserve: AtomicU64::new(FREE_BYTES_MIN),
            reserved: Mutex::new(0),
            bytes_written: AtomicU64::new(0),
            borrowed: Mutex::default(),
        };
        for folder in
            [&blobs.blobs_dir, &blobs.incoming_dir, &blobs.corrupt_dir, &blobs.unreadable_dir]
        {
            links::create_directories(folder, 0o777)
                .map_err(io_error("create the directory", folder))?;
        }
        sync_directory(directory)?;
        for entry in list_directory(&blobs.incoming_dir)? {
            fs::remove_file(&entry).map_err(io_error("remove", &entry))?;
        }
        blobs.restore_unreadable()?;
        let ids = blobs.list()?;
        Ok((blobs, ids))
    }

    /// Moves the replicas that were set aside in `unreadable/` back to `blobs/`, or deletes them if
    /// they have been replaced. They are intact if the disk was only temporarily unavailable.
    fn restore_unreadable(&self) -> Result<(), DiskError> {
        for file in list_directory(&self.unreadable_dir)? {
            let Some(blob) = parse_blob_id(&file) else {
                continue;
            };
            self.create_shard(blob)?;
            let path = self.path(blob);
            let has_replacement = path.exists();
            let moved =
                if has_replacement { fs::remove_file(&file) } else { fs::rename(&file, &path) };
            moved.map_err(io_error("restore or remove", &file))?;
        }
        Ok(())
    }

    /// Returns the id, name, size and digest of all readable blobs in the subdirectory `shard`,
    /// sorted by id.
    pub(crate) fn survey(&self, shard: u8) -> Vec<Blob> {
        let shard = self.blobs_dir.join(shard_name(shard.into()));
        let paths = list_directory(&shard).unwrap_or_default();
        let trailers = paths.iter().filter_map(|path| self.open_file(path).ok());
        let mut blobs: Vec<Blob> = trailers.map(|(_, trailer)| trailer).collect();
        blobs.sort_by_key(|trailer| trailer.id);
        blobs
    }

    /// Sets how many bytes uploads must leave free for the Raft log.
    pub(crate) fn set_log_reserve(&self, bytes: u64) {
        self.log_reserve.store(bytes, Ordering::Relaxed);
    }

    /// Bytes available to new uploads: the free space minus the reservations for the log and for
    /// uploads in progress.
    pub(crate) fn free_bytes(&self) -> Result<u64, DiskError> {
        self.free_bytes_excluding(*self.reserved.lock())
    }

    fn free_bytes_excluding(&self, reserved: u64) -> Result<u64, DiskError> {
        let space = rustix::fs::statvfs(&self.blobs_dir)
            .map_err(|errno| io_error("read the free space of", &self.blobs_dir)(errno.into()))?;
        // File systems without an inode limit report a total of 0.
        let has_inodes = space.f_files == 0 || space.f_favail >= FREE_INODES_MIN;
        let free = if has_inodes { space.f_bavail.saturating_mul(space.f_frsize) } else { 0 };
        Ok(free.saturating_sub(self.log_reserve.load(Ordering::Relaxed) + reserved))
    }

    /// Whether any blob is still being received.
    pub(crate) fn has_pending_writes(&self) -> bool {
        *self.reserved.lock() > 0
    }

    /// Total blob bytes written by this process.
    pub(crate) fn bytes_written(&self) -> u64 {
        self.bytes_written.load(Ordering::Relaxed)
    }

    /// Reserves disk space for an upload.
    ///
    /// # Errors
    ///
    /// [`DiskError::InsufficientSpace`] if fewer than `bytes` bytes are available.
    pub(crate) fn reserve_space(&self, bytes: u64) -> Result<Reservation<'_>, DiskError> {
        let mut reserved = self.reserved.lock();
        let free = self.free_bytes_excluding(*reserved)?;
        if free < bytes {
            return Err(DiskError::InsufficientSpace {
                path: self.blobs_dir.clone(),
                required: bytes,
                free,
            });
        }
        *reserved += bytes;
        Ok(Reservation { blobs: self, bytes })
    }

    /// Reserves `bytes` bytes of disk space and starts writing `blob`.
    pub(crate) fn create(
        &self,
        blob: BlobId,
        name: &FileName,
        bytes: u64,
    ) -> Result<BlobWriter<'_>, DiskError> {
        self.reserve_space(bytes)?.create(blob, name, bytes)
    }

    /// Opens a blob that is being written to `temporary`, or its final path if it has been renamed.
    pub(crate) fn open_incoming(&self, temporary: &Path, blob: BlobId) -> io::Result<File> {
        File::open(temporary).or_else(|_| File::open(self.path(blob)))
    }

    /// Starts a batch of blobs that are committed together.
    pub(crate) fn batch(&self) -> Result<BlobBatch<'_>, DiskError> {
        let opened = File::open(&self.blobs_dir);
        Ok(BlobBatch {
            blobs: self,
            blobs_dir: opened.map_err(io_error("open", &self.blobs_dir))?,
            written: Vec::new(),
        })
    }

    /// Opens `blob`. Reading it to the end verifies the digest.
    pub(crate) fn open_checked(&self, blob: BlobId) -> Result<BlobReader<'_>, DiskError> {
        let mut reader = self.open_unchecked(blob)?;
        reader.hasher = Some(blake3::Hasher::new());
        Ok(reader)
    }

    /// Opens `blob` without digest verification, for a receiver that verifies the digest itself.
    pub(crate) fn open_unchecked(&self, blob: BlobId) -> Result<BlobReader<'_>, DiskError> {
        let path = self.path(blob);
        let borrowed = self.borrowed.lock().get(&blob).map(|(file, trailer)| {
            Ok((file.try_clone().map_err(io_error("open", &path))?, trailer.clone()))
        });
        let (file, trailer) = borrowed.unwrap_or_else(|| self.open_file(&path))?;
        Ok(BlobReader { blobs: self, file, remaining: trailer.bytes, hasher: None, trailer })
    }

    /// Verifies `blob` in constant memory, and returns its read-only file. The content begins at
    /// the start of that file.
    ///
    /// # Errors
    ///
    /// As for [`BlobStore::read_expecting`].
    pub(crate) fn open_expecting(&self, blob: BlobId, digest: Digest) -> Result<File, DiskError> {
        let mut reader = self.open_checked(blob)?;
        if reader.trailer.digest != digest {
            return Err(DiskError::BlobNotFound(blob));
        }
        let mut buffer = vec![0; CHUNK_MAX.min(reader.remaining as usize)];
        while reader.read(&mut buffer)? > 0 {}
        Ok(reader.file)
    }

    /// Uses the file at `path` as the replica of `blob`. Like any replica, it is verified when it
    /// is read.
    pub(crate) fn borrow(&self, blob: Blob, path: &Path) -> Result<(), DiskError> {
        let file = File::open(path).map_err(io_error("open", path))?;
        self.borrowed.lock().insert(blob.id, (file, blob));
        Ok(())
    }

    /// Reads and verifies the whole content of `blob`.
    pub(crate) fn read(&self, blob: BlobId) -> Result<Vec<u8>, DiskError> {
        let mut reader = self.open_checked(blob)?;
        let mut content = vec![0; reader.remaining() as usize];
        reader.read(&mut content)?;
        Ok(content)
    }

    /// Reads `blob`, which must have the given length and digest. Cheaper than [`BlobStore::read`]
    /// for small blobs, because it skips the metadata at the end of the file.
    ///
    /// # Errors
    ///
    /// Fails like [`BlobStore::read`], and with [`DiskError::BlobNotFound`] if the content differs.
    pub(crate) fn read_expecting(
        &self,
        blob: BlobId,
        bytes: u64,
        digest: Digest,
    ) -> Result<Vec<u8>, DiskError> {
        if let Ok(file) = File::open(self.path(blob)) {
            let mut content = Vec::with_capacity(bytes as usize);
            // On failure, the slow path below diagnoses the problem.
            let _ = file.take(bytes).read_to_end(&mut content);
            if content.len() as u64 == bytes && Digest::of(&content) == digest {
                return Ok(content);
            }
        }
        let content = self.read(blob)?;
        if Digest::of(&content) == digest {
            Ok(content)
        } else {
            Err(DiskError::BlobNotFound(blob))
        }
    }

    /// Removes these blobs, ignoring missing ones. The removals are not synced: if a crash brings a
    /// blob back, the node finds that SDFS does not list it, and removes it again.
    ///
    /// # Errors
    ///
    /// Returns the last failure, after it has tried all blobs.
    pub(crate) fn remove(&self, blobs: &[BlobId]) -> Result<(), DiskError> {
        let mut result = Ok(());
        for blob in blobs {
            self.borrowed.lock().remove(blob);
            let path = self.path(*blob);
            match fs::remove_file(&path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    result = Err(io_error("remove", &path)(error));
                }
                _ => {}
            }
        }
        result
    }

    /// Whether `blob` is durably stored with this digest. Syncs its directory, because the thread
    /// that renamed the file may not have done so yet.
    pub(crate) fn contains_durable(&self, blob: BlobId, digest: Digest) -> bool {
        let path = self.path(blob);
        let directory = path.parent().expect("a blob path has a parent");
        self.contains(blob, digest).unwrap_or(false) && sync_directory(directory).is_ok()
    }

    /// Whether `blob` is already stored with this digest.
    ///
    /// # Errors
    ///
    /// Fails if it is stored with a different digest. Blobs are immutable.
    fn contains(&self, blob: BlobId, digest: Digest) -> Result<bool, DiskError> {
        let path = self.path(blob);
        match self.open_file(&path) {
            Ok((_, trailer)) if trailer.digest == digest => Ok(true),
            Ok(_) => Err(DiskError::BlobConflict(path)),
            Err(DiskError::BlobNotFound(_) | DiskError::Corrupt { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Moves a corrupt file to `corrupt/` for inspection, deleting the oldest files there if the
    /// limit is reached. Returns the error to report.
    fn quarantine(&self, file: &Path) -> DiskError {
        // A rename updates ctime, but not mtime.
        let quarantined_at = |path: &PathBuf| {
            fs::metadata(path).map(|metadata| (metadata.ctime(), metadata.ctime_nsec())).ok()
        };
        let mut quarantined = list_directory(&self.corrupt_dir).unwrap_or_default();
        quarantined.sort_by_cached_key(quarantined_at);
        let excess = quarantined.len().saturating_sub(QUARANTINE_MAX - 1);
        for old in &quarantined[..excess] {
            let _ = fs::remove_file(old);
        }
        self.move_aside(file, &self.corrupt_dir)
    }

    /// Moves a file into `directory`, so that a new replica can replace it. Returns the error to
    /// report.
    fn move_aside(&self, file: &Path, directory: &Path) -> DiskError {
        // A borrowed file belongs to its lender, whose cache notices the damage at the next use.
        if let Some(blob) = parse_blob_id(file)
            && self.borrowed.lock().remove(&blob).is_some()
        {
            return DiskError::BlobNotFound(blob);
        }
        let path = directory.join(file.file_name().unwrap_or_default());
        if let Err(error) = fs::rename(file, &path) {
            return io_error("move a damaged file to", &path)(error);
        }
        match parse_blob_id(file) {
            Some(blob) => DiskError::Corrupt { blob, path },
            None => DiskError::NotABlob(path),
        }
    }

    pub(crate) fn path(&self, blob: BlobId) -> PathBuf {
        let directory = shard_name(blob.counter % SHARDS);
        self.blobs_dir.join(directory).join(blob.to_string())
    }

    /// Creates the subdirectory of `blobs/` in which `blob` belongs, and makes it durable.
    fn create_shard(&self, blob: BlobId) -> Result<(), DiskError> {
        let shard_created = &self.shard_created[(blob.counter % SHARDS) as usize];
        if shard_created.load(Ordering::Acquire) {
            return Ok(());
        }
        let path = self.path(blob);
        let directory = path.parent().expect("a blob path has a parent");
        links::create_directories(directory, 0o777)
            .map_err(io_error("create the directory", directory))?;
        sync_directory(&self.blobs_dir)?;
        shard_created.store(true, Ordering::Release);
        Ok(())
    }

    /// Opens the blob file at `path` and reads its trailer. A corrupt file is quarantined.
    ///
    /// # Errors
    ///
    /// [`DiskError::BlobNotFound`] if the file does not exist.
    fn open_file(&self, path: &Path) -> Result<(File, Blob), DiskError> {
        let file = File::open(path).map_err(|cause| match parse_blob_id(path) {
            Some(blob) if cause.kind() == io::ErrorKind::NotFound => DiskError::BlobNotFound(blob),
            _ => io_error("open", path)(cause),
        })?;
        let size = file.metadata().map_err(io_error("read", path))?.len();
        let trailer = self.check_trailer(path, &file, size)?;
        Ok((file, trailer))
    }

    /// Reads and validates the metadata at the end of `file`, which is at `path` and has `size`
    /// bytes.
    pub(crate) fn check_trailer(
        &self,
        path: &Path,
        file: &File,
        size: u64,
    ) -> Result<Blob, DiskError> {
        match read_trailer(file, size) {
            Ok(Some(trailer)) if self.path(trailer.id) == path => Ok(trailer),
            Ok(_) => Err(self.quarantine(path)),
            Err(cause) => Err(self.handle_read_error(path, cause)),
        }
    }

    /// Handles a failed read of `path`, and returns the error to report.
    ///
    /// After a media error the file is moved to `unreadable/` until the next start. Unlike
    /// `corrupt/`, that directory has no size limit, because the disk failure may be transient.
    fn handle_read_error(&self, path: &Path, cause: io::Error) -> DiskError {
        let error = io_error("read", path)(cause);
        if !error.is_data_loss() {
            return error;
        }
        log::error!("{error}");
        self.move_aside(path, &self.unreadable_dir)
    }
}

fn shard_name(shard: u64) -> String {
    format!("{shard:02x}")
}

/// Parses a file name of the form `TERM-COUNTER`.
fn parse_blob_id(file: &Path) -> Option<BlobId> {
    let (term, counter) = file.file_name()?.to_str()?.split_once('-')?;
    Some(BlobId { term: Term(term.parse().ok()?), counter: counter.parse().ok()? })
}

fn list_directory(directory: &Path) -> Result<Vec<PathBuf>, DiskError> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(directory).map_err(io_error("list", directory))? {
        paths.push(entry.map_err(io_error("list", directory))?.path());
    }
    Ok(paths)
}

/// Reads the trailer of a file of `size` bytes. Returns `None` if it is invalid.
fn read_trailer(file: &File, size: u64) -> io::Result<Option<Blob>> {
    let mut footer = [0; FOOTER_BYTES as usize];
    if size < FOOTER_BYTES {
        return Ok(None);
    }
    file.read_exact_at(&mut footer, size - FOOTER_BYTES)?;
    let [crc, length] = [0, 1].map(|word| u32::from_le_bytes(footer.as_chunks().0[word]));
    let length = u64::from(length);
    if footer[8..] != MAGIC || length > TRAILER_BYTES_MAX || length + FOOTER_BYTES > size {
        return Ok(None);
    }
    let mut payload = vec![0; length as usize];
    file.read_exact_at(&mut payload, size - FOOTER_BYTES - length)?;
    if crc32fast::hash(&payload) != crc {
        return Ok(None);
    }
    let trailer: Option<Blob> = dlc_types::decode(&payload).ok();
    Ok(trailer.filter(|trailer| trailer.bytes == size - FOOTER_BYTES - length))
}

fn encode_trailer(trailer: &Blob) -> Vec<u8> {
    let mut bytes = dlc_types::encode(trailer);
    let crc = crc32fast::hash(&bytes);
    let length = bytes.len() as u32;
    bytes.extend_from_slice(&crc.to_le_bytes());
    bytes.extend_from_slice(&length.to_le_bytes());
    bytes.extend_from_slice(&MAGIC);
    bytes
}

/// Deletes a temporary file on drop. After a rename that is a no-op, since names are never reused.
#[derive(Debug)]
struct TemporaryFile(PathBuf);

impl Drop for TemporaryFile {
    fn drop(&mut self) {
        // If this fails, the file is deleted at the next start.
        let _ = fs::remove_file(&self.0);
    }
}

/// Disk space reserved for an upload. Dropping it releases the unused part.
#[derive(Debug)]
pub(crate) struct Reservation<'a> {
    blobs: &'a BlobStore,
    bytes: u64,
}

impl<'a> Reservation<'a> {
    /// Starts writing `blob`, which takes `bytes` bytes of this reservation.
    pub(crate) fn create(
        &mut self,
        blob: BlobId,
        name: &FileName,
        bytes: u64,
    ) -> Result<BlobWriter<'a>, DiskError> {
        let blobs = self.blobs;
        let id = blobs.next_temporary_id.fetch_add(1, Ordering::Relaxed);
        let path = blobs.incoming_dir.join(id.to_string());
        let file = links::open_for_writing(&path, Opening::New(PRIVATE_MODE))
            .map_err(io_error("create", &path))?;
        let bytes = bytes.min(self.bytes);
        self.bytes -= bytes;
        Ok(BlobWriter {
            file,
            temporary: TemporaryFile(path),
            reservation: Reservation { blobs, bytes },
            blob,
            name: name.clone(),
            hasher: blake3::Hasher::new(),
            bytes: 0,
            write_back_started: 0,
        })
    }

    /// Releases `bytes` bytes that have been written or are no longer needed.
    fn release(&mut self, bytes: u64) {
        let bytes = bytes.min(self.bytes);
        self.bytes -= bytes;
        *self.blobs.reserved.lock() -= bytes;
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.release(self.bytes);
    }
}

/// A blob being written. Dropping it before [`BlobBatch::add`] deletes the partial file.
#[derive(Debug)]
pub struct BlobWriter<'a> {
    file: File,
    temporary: TemporaryFile,
    reservation: Reservation<'a>,
    blob: BlobId,
    name: FileName,
    hasher: blake3::Hasher,
    bytes: u64,
    /// The offset up to which writeback has been started.
    write_back_started: u64,
}

impl BlobWriter<'_> {
    /// The path of the temporary file.
    pub(crate) fn path(&self) -> &Path {
        &self.temporary.0
    }

    /// Appends `chunk` to the blob's content.
    pub(crate) fn write(&mut self, chunk: &[u8]) -> Result<(), DiskError> {
        self.file.write_all(chunk).map_err(io_error("write", &self.temporary.0))?;
        self.reservation.release(chunk.len() as u64);
        self.reservation.blobs.bytes_written.fetch_add(chunk.len() as u64, Ordering::Relaxed);
        self.hasher.update(chunk);
        self.bytes += chunk.len() as u64;
        let unflushed = self.bytes - self.write_back_started;
        if unflushed >= WRITE_BACK_BYTES {
            start_write_back(&self.file, self.write_back_started, unflushed);
            self.write_back_started = self.bytes;
        }
        Ok(())
    }

    /// Makes the blob durable and returns its digest.
    pub(crate) fn finish(self) -> Result<Digest, DiskError> {
        let mut batch = self.reservation.blobs.batch()?;
        let digest = batch.add(self)?;
        batch.commit()?;
        Ok(digest)
    }
}

/// Starts asynchronous writeback of a byte range. Durability still requires the later fsync.
fn start_write_back(file: &File, offset: u64, bytes: u64) {
    use std::os::fd::AsRawFd;
    // SAFETY: the descriptor is valid for the duration of the call, which takes no pointers.
    unsafe {
        libc::sync_file_range(
            file.as_raw_fd(),
            offset as i64,
            bytes as i64,
            libc::SYNC_FILE_RANGE_WRITE,
        );
    }
}

/// Group commit of new blobs: syncs their contents, renames them, then syncs the directories.
///
/// Several small files share one `syncfs`. That is cheaper than one fsync each, but also waits for
/// the writes of other programs.
#[derive(Debug)]
pub struct BlobBatch<'a> {
    blobs: &'a BlobStore,
    /// The blob directory. It is opened when the batch starts, because `syncfs` reports only errors
    /// that occur after the open.
    blobs_dir: File,
    written: Vec<(TemporaryFile, Blob)>,
}

impl<'a> BlobBatch<'a> {
    /// Adds a fully written blob and returns its digest. It is not durable until
    /// [`BlobBatch::commit`].
    pub(crate) fn add(&mut self, mut writer: BlobWriter<'a>) -> Result<Digest, DiskError> {
        let digest = Digest(*writer.hasher.finalize().as_bytes());
        let trailer = Blob { id: writer.blob, name: writer.name, bytes: writer.bytes, digest };
        let written = writer.file.write_all(&encode_trailer(&trailer));
        written.map_err(io_error("write", &writer.temporary.0))?;
        self.written.push((writer.temporary, trailer));
        Ok(digest)
    }

    /// Makes all blobs durable.
    ///
    /// # Errors
    ///
    /// Fails if a sync or a rename does. None of the blobs may then be reported as stored.
    pub(crate) fn commit(self) -> Result<(), DiskError> {
        let is_small = |blob: &Blob| blob.bytes < WRITE_BACK_BYTES;
        let use_syncfs = self.written.iter().filter(|(_, blob)| is_small(blob)).count() > 1;
        for (TemporaryFile(path), blob) in &self.written {
            if !(use_syncfs && is_small(blob)) {
                let synced = File::open(path).and_then(|file| file.sync_all());
                synced.map_err(io_error("sync", path))?;
            }
        }
        let sync_all = || {
            rustix::fs::syncfs(&self.blobs_dir).map_err(|errno| {
                io_error("sync the file system of", &self.blobs.blobs_dir)(errno.into())
            })
        };
        if use_syncfs {
            sync_all()?;
        }
        let mut shards = BTreeSet::new();
        for (temporary, blob) in self.written {
            if !self.blobs.contains(blob.id, blob.digest)? {
                self.blobs.create_shard(blob.id)?;
                let path = self.blobs.path(blob.id);
                fs::rename(&temporary.0, &path).map_err(io_error("rename to", &path))?;
            }
            shards.insert(blob.id.counter % SHARDS);
        }
        if use_syncfs {
            return sync_all();
        }
        let mut shards = shards.into_iter().map(shard_name);
        shards.try_for_each(|name| sync_directory(&self.blobs.blobs_dir.join(name)))
    }
}

/// Reads the content of a blob.
#[derive(Debug)]
pub(crate) struct BlobReader<'a> {
    blobs: &'a BlobStore,
    pub(crate) file: File,
    remaining: u64,
    /// The running hash of the bytes read so far, or `None` if the digest is not verified.
    hasher: Option<blake3::Hasher>,
    trailer: Blob,
}

impl BlobReader<'_> {
    /// The number of bytes left to read.
    pub(crate) fn remaining(&self) -> u64 {
        self.remaining
    }

    /// Evicts the file from the page cache, so that later reads hit the disk. Best effort.
    pub(crate) fn evict_from_page_cache(&self) {
        let length = std::num::NonZeroU64::new(self.trailer.bytes);
        let _ = rustix::fs::fadvise(&self.file, 0, length, rustix::fs::Advice::DontNeed);
    }

    /// The blob's metadata.
    pub(crate) fn trailer(&self) -> &Blob {
        &self.trailer
    }

    /// Reads into `buffer` and returns the number of bytes read, or 0 at the end.
    ///
    /// # Errors
    ///
    /// If the digest is verified and does not match, the final read returns
    /// [`DiskError::Corrupt`].
    pub(crate) fn read(&mut self, buffer: &mut [u8]) -> Result<usize, DiskError> {
        // An empty blob continues below, so that its digest is verified too.
        if self.remaining == 0 && self.trailer.bytes > 0 {
            return Ok(0);
        }
        let count = self.remaining.min(buffer.len() as u64) as usize;
        let path = self.blobs.path(self.trailer.id);
        // The readers of a borrowed file share its position.
        let read =
            self.file.read_exact_at(&mut buffer[..count], self.trailer.bytes - self.remaining);
        read.map_err(|cause| match cause.kind() {
            io::ErrorKind::UnexpectedEof => self.blobs.quarantine(&path),
            _ => self.blobs.handle_read_error(&path, cause),
        })?;
        self.remaining -= count as u64;
        if let Some(hasher) = &mut self.hasher {
            hasher.update(&buffer[..count]);
            if self.remaining == 0 && *hasher.finalize().as_bytes() != self.trailer.digest.0 {
                return Err(self.blobs.quarantine(&path));
            }
        }
        Ok(count)
    }
}
