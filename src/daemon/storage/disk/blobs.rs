//! The local blob store. Each blob is a self-describing file that ends in a trailer:
//!
//! ```text
//! content, trailer, crc32(trailer): u32, length(trailer): u32, MAGIC
//! ```
//!
//! The trailer holds the blob id, the SDFS name, and the length and BLAKE3 digest of the content,
//! so the catalog can be rebuilt from the files alone. A node holds a blob if its file has the
//! final name and a valid trailer. Reading the whole content verifies the digest.
//!
//! The store also reserves disk space for uploads and quarantines corrupt replicas. SDFS decides
//! which blobs to keep, and repairs lost ones.

use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use dlc_protocol::types::{Blob, BlobId, Digest, FileName, Term};
use parking_lot::Mutex;

use super::{DiskError, io_error, sync_directory};

/// Uploads always leave this many bytes free, so that the log stays writable.
pub const FREE_BYTES_MIN: u64 = 64 << 20;
/// Uploads also leave this many inodes free.
const FREE_FILES_MIN: u64 = 32;
/// Writeback is started after every this many bytes, to keep the final fsync short.
const WRITE_BACK_BYTES: u64 = 1 << 20;
/// The last bytes of every blob file.
const MAGIC: [u8; 8] = *b"DLCBLOB1";
const FOOTER: u64 = 16;
/// Maximum trailer size, in bytes. The name in it takes up to 1,024.
const TRAILER_MAX: u64 = 2048;
const FOLDERS: u64 = 256;
/// Maximum number of corrupt files kept for inspection.
const QUARANTINE_MAX: usize = 100;

/// The blobs of a data directory. Safe to share between threads.
#[derive(Debug)]
pub struct Blobs {
    blobs: PathBuf,
    incoming: PathBuf,
    corrupt: PathBuf,
    unreadable: PathBuf,
    /// Name of the next temporary file.
    next: AtomicU64,
    /// For each shard, whether this process has created and synced its directory.
    has_folder: Vec<AtomicBool>,
    /// Bytes that uploads must leave free for the log.
    log_reserve: AtomicU64,
    /// Bytes reserved for uploads but not yet written.
    reserved: Mutex<u64>,
    written: AtomicU64,
}

impl Blobs {
    /// Opens the blob store in the data directory `directory`, and returns it with the sorted ids
    /// of its blobs. Deletes unfinished uploads, which were never acknowledged, and quarantines
    /// corrupt files.
    pub fn open(directory: &Path) -> Result<(Blobs, Vec<BlobId>), DiskError> {
        let blobs = Blobs {
            blobs: directory.join("blobs"),
            incoming: directory.join("incoming"),
            corrupt: directory.join("corrupt"),
            unreadable: directory.join("unreadable"),
            next: AtomicU64::new(0),
            has_folder: (0..FOLDERS).map(|_| AtomicBool::new(false)).collect(),
            log_reserve: AtomicU64::new(FREE_BYTES_MIN),
            reserved: Mutex::new(0),
            written: AtomicU64::new(0),
        };
        for folder in [&blobs.blobs, &blobs.incoming, &blobs.corrupt, &blobs.unreadable] {
            fs::create_dir_all(folder).map_err(io_error("create the directory", folder))?;
        }
        sync_directory(directory)?;
        for entry in entries(&blobs.incoming)? {
            fs::remove_file(&entry).map_err(io_error("remove", &entry))?;
        }
        blobs.restore_unreadable()?;
        let held = blobs.scan()?;
        Ok((blobs, held))
    }

    /// Moves unreadable replicas back for another try. They are intact if the disk was only
    /// temporarily unavailable.
    fn restore_unreadable(&self) -> Result<(), DiskError> {
        for file in entries(&self.unreadable)? {
            let Some(blob) = blob_of(&file) else {
                continue;
            };
            self.create_folder(blob)?;
            let path = self.path(blob);
            let has_replacement = path.exists();
            let moved =
                if has_replacement { fs::remove_file(&file) } else { fs::rename(&file, &path) };
            moved.map_err(io_error("restore or remove", &file))?;
        }
        Ok(())
    }

    fn scan(&self) -> Result<Vec<BlobId>, DiskError> {
        let mut held = Vec::new();
        for folder in entries(&self.blobs)? {
            if !folder.is_dir() {
                log::warn!(
                    "ignoring {}: it is not a blob directory, and can be removed",
                    folder.display()
                );
                continue;
            }
            for path in entries(&folder)? {
                match self.open_file(&path) {
                    Ok((_, trailer)) => held.push(trailer.id),
                    Err(error @ DiskError::Io { .. }) if !error.is_loss() => return Err(error),
                    Err(error) => log::error!("{error}"),
                }
            }
        }
        held.sort();
        Ok(held)
    }

    /// The trailers of all readable blobs in `shard`, sorted by id.
    pub fn survey(&self, folder: u8) -> Vec<Blob> {
        let folder = self.blobs.join(folder_name(folder.into()));
        let paths = entries(&folder).unwrap_or_default();
        let trailers = paths.iter().filter_map(|path| self.open_file(path).ok());
        let mut found: Vec<Blob> = trailers.map(|(_, trailer)| trailer).collect();
        found.sort_by_key(|trailer| trailer.id);
        found
    }

    /// Sets how many bytes uploads must leave free for the log.
    pub fn set_reserve(&self, bytes: u64) {
        self.log_reserve.store(bytes, Ordering::Relaxed);
    }

    /// Bytes available to new uploads: the free space minus the reservations for the log and for
    /// uploads in progress.
    pub fn free_bytes(&self) -> Result<u64, DiskError> {
        self.free_besides(*self.reserved.lock())
    }

    fn free_besides(&self, reserved: u64) -> Result<u64, DiskError> {
        let space = rustix::fs::statvfs(&self.blobs)
            .map_err(|errno| io_error("read the free space of", &self.blobs)(errno.into()))?;
        // File systems without an inode limit report a total of 0.
        let has_files = space.f_files == 0 || space.f_favail >= FREE_FILES_MIN;
        let free = if has_files { space.f_bavail.saturating_mul(space.f_frsize) } else { 0 };
        Ok(free.saturating_sub(self.log_reserve.load(Ordering::Relaxed) + reserved))
    }

    /// Whether any blob is still being received.
    pub fn awaits_bytes(&self) -> bool {
        *self.reserved.lock() > 0
    }

    /// Total blob bytes written by this process.
    pub fn written(&self) -> u64 {
        self.written.load(Ordering::Relaxed)
    }

    /// Reserves disk space for an upload.
    ///
    /// # Errors
    ///
    /// [`DiskError::InsufficientSpace`] if fewer than `bytes` bytes are available.
    pub fn reserve_space(&self, bytes: u64) -> Result<Reservation<'_>, DiskError> {
        let mut reserved = self.reserved.lock();
        let free = self.free_besides(*reserved)?;
        if free < bytes {
            return Err(DiskError::TooFull { path: self.blobs.clone(), required: bytes, free });
        }
        *reserved += bytes;
        Ok(Reservation { blobs: self, bytes })
    }

    /// Reserves `bytes` bytes of disk space and starts writing `blob`.
    pub fn create(
        &self,
        blob: BlobId,
        name: &FileName,
        bytes: u64,
    ) -> Result<BlobWriter<'_>, DiskError> {
        self.reserve_space(bytes)?.create(blob, name, bytes)
    }

    /// Opens a blob that is being written to `temporary`, or its final path if it has been renamed.
    pub fn open_incoming(&self, temporary: &Path, blob: BlobId) -> io::Result<File> {
        File::open(temporary).or_else(|_| File::open(self.path(blob)))
    }

    /// Starts a batch of blobs that are committed together.
    pub fn batch(&self) -> Result<BlobBatch<'_>, DiskError> {
        let opened = File::open(&self.blobs);
        Ok(BlobBatch {
            blobs: self,
            folder: opened.map_err(io_error("open", &self.blobs))?,
            written: Vec::new(),
        })
    }

    /// Opens `blob`. Reading it to the end verifies the digest.
    pub fn open_checked(&self, blob: BlobId) -> Result<BlobReader<'_>, DiskError> {
        let mut reader = self.open_unchecked(blob)?;
        reader.hasher = Some(blake3::Hasher::new());
        Ok(reader)
    }

    /// Opens `blob` without digest verification, for a receiver that does its own.
    pub fn open_unchecked(&self, blob: BlobId) -> Result<BlobReader<'_>, DiskError> {
        let (file, trailer) = self.open_file(&self.path(blob))?;
        Ok(BlobReader { blobs: self, file, left: trailer.bytes, hasher: None, trailer })
    }

    /// Reads and verifies the whole content of `blob`.
    pub fn read(&self, blob: BlobId) -> Result<Vec<u8>, DiskError> {
        let mut reader = self.open_checked(blob)?;
        let mut content = vec![0; reader.left() as usize];
        reader.read(&mut content)?;
        Ok(content)
    }

    /// Reads `blob`, which must have the given length and digest. Cheaper than [`BlobStore::read`]
    /// for small blobs, because it skips the trailer.
    ///
    /// # Errors
    ///
    /// Those of [`BlobStore::read`], and [`DiskError::BlobNotFound`] if the content differs.
    pub fn read_known(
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
        if Digest::of(&content) == digest { Ok(content) } else { Err(DiskError::NoBlob(blob)) }
    }

    /// Removes these blobs, ignoring missing ones. The removals are not synced: if a crash brings a
    /// blob back, the next sweep removes it again.
    pub fn remove(&self, blobs: &[BlobId]) -> Result<(), DiskError> {
        for blob in blobs {
            let path = self.path(*blob);
            match fs::remove_file(&path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    return Err(io_error("remove", &path)(error));
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Whether `blob` is durably stored with this digest. Syncs its directory, because the thread
    /// that renamed the file may not have done so yet.
    pub fn keeps(&self, blob: BlobId, digest: Digest) -> bool {
        let path = self.path(blob);
        let folder = path.parent().expect("a blob path has a parent");
        self.holds_same(blob, digest).unwrap_or(false) && sync_directory(folder).is_ok()
    }

    /// Whether `blob` is already stored with this digest.
    ///
    /// # Errors
    ///
    /// Fails if it is stored with a different digest. Blobs are immutable.
    fn holds_same(&self, blob: BlobId, digest: Digest) -> Result<bool, DiskError> {
        let path = self.path(blob);
        match self.open_file(&path) {
            Ok((_, trailer)) if trailer.digest == digest => Ok(true),
            Ok(_) => Err(DiskError::Damaged {
                path,
                problem: "this blob already exists with different content: restart the upload"
                    .into(),
            }),
            Err(DiskError::NoBlob(_) | DiskError::Corrupt { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Moves a corrupt file to `corrupt/` for inspection, deleting the oldest files there if the
    /// limit is reached. Returns the error to report.
    fn quarantine(&self, file: &Path) -> DiskError {
        let modified = |path: &PathBuf| fs::metadata(path).and_then(|it| it.modified()).ok();
        let mut quarantined = entries(&self.corrupt).unwrap_or_default();
        quarantined.sort_by_key(modified);
        let surplus = quarantined.len().saturating_sub(QUARANTINE_MAX - 1);
        for old in &quarantined[..surplus] {
            let _ = fs::remove_file(old);
        }
        self.set_aside(file, &self.corrupt)
    }

    /// Moves a file into `directory`, so that a new replica can replace it. Returns the error to
    /// report.
    fn set_aside(&self, file: &Path, folder: &Path) -> DiskError {
        let path = folder.join(file.file_name().unwrap_or_default());
        if let Err(error) = fs::rename(file, &path) {
            return io_error("move a damaged file to", &path)(error);
        }
        match blob_of(file) {
            Some(blob) => DiskError::Corrupt { blob, path },
            None => DiskError::Damaged {
                path,
                problem: "not a blob: it was moved here from `blobs`, and can be removed".into(),
            },
        }
    }

    pub(crate) fn path(&self, blob: BlobId) -> PathBuf {
        let folder = folder_name(blob.counter % FOLDERS);
        self.blobs.join(folder).join(blob.to_string())
    }

    /// Creates the shard directory of `blob` and makes it durable.
    fn create_folder(&self, blob: BlobId) -> Result<(), DiskError> {
        let has_folder = &self.has_folder[(blob.counter % FOLDERS) as usize];
        if has_folder.load(Ordering::Acquire) {
            return Ok(());
        }
        let path = self.path(blob);
        let folder = path.parent().expect("a blob path has a parent");
        fs::create_dir_all(folder).map_err(io_error("create the directory", folder))?;
        sync_directory(&self.blobs)?;
        has_folder.store(true, Ordering::Release);
        Ok(())
    }

    /// Opens the blob file at `path` and reads its trailer. A corrupt file is quarantined.
    ///
    /// # Errors
    ///
    /// [`DiskError::BlobNotFound`] if the file does not exist.
    fn open_file(&self, path: &Path) -> Result<(File, Blob), DiskError> {
        let file = File::open(path).map_err(|cause| match blob_of(path) {
            Some(blob) if cause.kind() == io::ErrorKind::NotFound => DiskError::NoBlob(blob),
            _ => io_error("open", path)(cause),
        })?;
        let size = file.metadata().map_err(io_error("read", path))?.len();
        let trailer = self.check_trailer(path, &file, size)?;
        Ok((file, trailer))
    }

    /// Reads and validates the trailer of `file`, which is at `path` and has `size` bytes.
    pub(crate) fn check_trailer(
        &self,
        path: &Path,
        file: &File,
        size: u64,
    ) -> Result<Blob, DiskError> {
        match read_trailer(file, size) {
            Ok(Some(trailer)) if self.path(trailer.id) == path => Ok(trailer),
            Ok(_) => Err(self.quarantine(path)),
            Err(cause) => Err(self.read_error(path, cause)),
        }
    }

    /// Handles a failed read of `path`, and returns the error to report.
    ///
    /// After a media error the file is moved to `unreadable/` until the next start. Those files are
    /// never deleted, because the disk failure may be transient.
    fn read_error(&self, path: &Path, cause: io::Error) -> DiskError {
        let error = io_error("read", path)(cause);
        if !error.is_loss() {
            return error;
        }
        log::error!("{error}");
        self.set_aside(path, &self.unreadable)
    }
}

fn folder_name(number: u64) -> String {
    format!("{number:02x}")
}

/// Parses a file name of the form `TERM-COUNTER`.
fn blob_of(file: &Path) -> Option<BlobId> {
    let (term, counter) = file.file_name()?.to_str()?.split_once('-')?;
    Some(BlobId { term: Term(term.parse().ok()?), counter: counter.parse().ok()? })
}

fn entries(folder: &Path) -> Result<Vec<PathBuf>, DiskError> {
    let list = || -> io::Result<Vec<PathBuf>> {
        fs::read_dir(folder)?.map(|entry| Ok(entry?.path())).collect()
    };
    list().map_err(io_error("list", folder))
}

/// Reads the trailer of a file of `size` bytes. Returns `None` if it is invalid.
fn read_trailer(file: &File, size: u64) -> io::Result<Option<Blob>> {
    let mut footer = [0; FOOTER as usize];
    if size < FOOTER {
        return Ok(None);
    }
    file.read_exact_at(&mut footer, size - FOOTER)?;
    let [crc, length] = [0, 1].map(|word| u32::from_le_bytes(footer.as_chunks().0[word]));
    let length = u64::from(length);
    if footer[8..] != MAGIC || length > TRAILER_MAX || length + FOOTER > size {
        return Ok(None);
    }
    let mut payload = vec![0; length as usize];
    file.read_exact_at(&mut payload, size - FOOTER - length)?;
    if crc32fast::hash(&payload) != crc {
        return Ok(None);
    }
    let trailer: Option<Blob> = dlc_protocol::decode(&payload).ok();
    Ok(trailer.filter(|trailer| trailer.bytes == size - FOOTER - length))
}

fn encode_trailer(trailer: &Blob) -> Vec<u8> {
    let mut bytes = dlc_protocol::encode(trailer);
    let (crc, length) = (crc32fast::hash(&bytes), bytes.len() as u32);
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
pub struct Reservation<'a> {
    blobs: &'a Blobs,
    bytes: u64,
}

impl<'a> Reservation<'a> {
    /// Starts writing `blob`, which takes `bytes` bytes of this reservation.
    pub fn create(
        &mut self,
        blob: BlobId,
        name: &FileName,
        bytes: u64,
    ) -> Result<BlobWriter<'a>, DiskError> {
        let blobs = self.blobs;
        let number = blobs.next.fetch_add(1, Ordering::Relaxed);
        let path = blobs.incoming.join(number.to_string());
        let file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .open(&path)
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

/// A blob being written. Dropping it before [`BlobWriter::finish`] deletes the partial file.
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
    pub fn path(&self) -> &Path {
        &self.temporary.0
    }

    /// Appends `chunk` to the blob's content.
    pub fn write(&mut self, chunk: &[u8]) -> Result<(), DiskError> {
        self.file.write_all(chunk).map_err(io_error("write", &self.temporary.0))?;
        self.reservation.release(chunk.len() as u64);
        self.reservation.blobs.written.fetch_add(chunk.len() as u64, Ordering::Relaxed);
        self.hasher.update(chunk);
        self.bytes += chunk.len() as u64;
        let waiting = self.bytes - self.write_back_started;
        if waiting >= WRITE_BACK_BYTES {
            start_write_back(&self.file, self.write_back_started, waiting);
            self.write_back_started = self.bytes;
        }
        Ok(())
    }

    /// Makes the blob durable and returns its digest.
    #[cfg(test)]
    pub fn finish(self) -> Result<Digest, DiskError> {
        let mut batch = self.reservation.blobs.batch()?;
        let digest = batch.add(self)?;
        batch.finish()?;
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
    blobs: &'a Blobs,
    /// Opened up front, because `syncfs` reports only errors that occur after the open.
    folder: File,
    written: Vec<(TemporaryFile, Blob)>,
}

impl<'a> BlobBatch<'a> {
    /// Adds a fully written blob and returns its digest. It is not durable until
    /// [`BlobBatch::commit`].
    pub fn add(&mut self, mut writer: BlobWriter<'a>) -> Result<Digest, DiskError> {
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
    pub fn finish(self) -> Result<(), DiskError> {
        let is_small = |new: &Blob| new.bytes < WRITE_BACK_BYTES;
        let are_many = self.written.iter().filter(|(_, new)| is_small(new)).count() > 1;
        for (TemporaryFile(path), new) in &self.written {
            if !(are_many && is_small(new)) {
                let synced = File::open(path).and_then(|file| file.sync_all());
                synced.map_err(io_error("sync", path))?;
            }
        }
        let sync_all = || {
            rustix::fs::syncfs(&self.folder).map_err(|errno| {
                io_error("sync the file system of", &self.blobs.blobs)(errno.into())
            })
        };
        if are_many {
            sync_all()?;
        }
        let mut folders = BTreeSet::new();
        for (temporary, new) in self.written {
            if !self.blobs.holds_same(new.id, new.digest)? {
                self.blobs.create_folder(new.id)?;
                let path = self.blobs.path(new.id);
                fs::rename(&temporary.0, &path).map_err(io_error("rename to", &path))?;
            }
            folders.insert(new.id.counter % FOLDERS);
        }
        if are_many {
            return sync_all();
        }
        let mut folders = folders.into_iter().map(folder_name);
        folders.try_for_each(|name| sync_directory(&self.blobs.blobs.join(name)))
    }
}

/// Reads the content of a blob.
#[derive(Debug)]
pub struct BlobReader<'a> {
    blobs: &'a Blobs,
    pub(crate) file: File,
    left: u64,
    /// Set if the digest is verified.
    hasher: Option<blake3::Hasher>,
    trailer: Blob,
}

impl BlobReader<'_> {
    /// The number of bytes left to read.
    pub fn left(&self) -> u64 {
        self.left
    }

    /// Evicts the file from the page cache, so that later reads hit the disk. Best effort.
    pub fn forget_cached(&self) {
        let all = std::num::NonZeroU64::new(self.trailer.bytes);
        let _ = rustix::fs::fadvise(&self.file, 0, all, rustix::fs::Advice::DontNeed);
    }

    /// The blob's metadata.
    pub fn trailer(&self) -> &Blob {
        &self.trailer
    }

    /// Reads into `buffer` and returns the number of bytes read, or 0 at the end.
    ///
    /// # Errors
    ///
    /// If the digest is verified and does not match, the final read returns
    /// [`DiskError::Corrupt`].
    pub fn read(&mut self, buffer: &mut [u8]) -> Result<usize, DiskError> {
        if self.left == 0 && self.trailer.bytes > 0 {
            return Ok(0);
        }
        let count = self.left.min(buffer.len() as u64) as usize;
        let path = self.blobs.path(self.trailer.id);
        let read = self.file.read_exact(&mut buffer[..count]);
        read.map_err(|cause| match cause.kind() {
            io::ErrorKind::UnexpectedEof => self.blobs.quarantine(&path),
            _ => self.blobs.read_error(&path, cause),
        })?;
        self.left -= count as u64;
        if let Some(hasher) = &mut self.hasher {
            hasher.update(&buffer[..count]);
            if self.left == 0 && *hasher.finalize().as_bytes() != self.trailer.digest.0 {
                return Err(self.blobs.quarantine(&path));
            }
        }
        Ok(count)
    }
}
