//! Blobs on disk. Each has a file of its own, which describes itself in a trailer:
//!
//! ```text
//! content, trailer, crc32(trailer): u32, length(trailer): u32, MAGIC
//! ```
//!
//! The trailer has the blob id, the SDFS name, and the length and digest of the content. The
//! catalog can therefore be rebuilt from the files alone. A node has a blob if the file has its
//! final name and a valid trailer. Reading the whole content verifies the digest.
//!
//! Decides: when a blob is durable, how much of the disk uploads may use, and that damaged copies are
//! quarantined. Leaves to others: which blobs to keep, and how to replace a damaged one.

use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use dlc_protocol::types::{Blob, BlobId, Digest, FileName, Term};
use parking_lot::Mutex;

use super::{DiskError, io_error, sync_directory};

/// Uploads always leave this many bytes free, so that the log can still be written.
pub const FREE_BYTES_MIN: u64 = 64 << 20;
/// And room for this many files, which a disk counts as inodes.
const FREE_FILES_MIN: u64 = 32;
/// Each time this many bytes are written, the kernel is asked to write them to disk, so that the final sync is short.
const WRITE_BACK_BYTES: u64 = 1 << 20;
/// End of every blob file.
const MAGIC: [u8; 8] = *b"DLCBLOB1";
const FOOTER: u64 = 16;
/// Longest trailer, in bytes. The name in it has up to 1,024.
const TRAILER_MAX: u64 = 2048;
const FOLDERS: u64 = 256;
/// Maximum number of damaged files that are kept for inspection.
const QUARANTINE_MAX: usize = 100;

/// The blobs of a data directory. Threads may share it.
#[derive(Debug)]
pub struct Blobs {
    blobs: PathBuf,
    incoming: PathBuf,
    corrupt: PathBuf,
    unreadable: PathBuf,
    /// Number of the next temporary file.
    next: AtomicU64,
    /// Whether this process has made each of the folders durable.
    has_folder: Vec<AtomicBool>,
    /// Bytes that uploads leave free.
    log_reserve: AtomicU64,
    /// Bytes that are reserved for uploads and not written yet.
    reserved: Mutex<u64>,
    written: AtomicU64,
}

impl Blobs {
    /// Opens the blobs of the data directory `directory` and lists them. Unfinished uploads are
    /// deleted: they were never reported as stored. Damaged files are quarantined.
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

    /// Tries the copies again that could not be read. If a whole disk was out of reach for a while, they are good.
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
            moved.map_err(io_error("move back or remove", &file))?;
        }
        Ok(())
    }

    fn scan(&self) -> Result<Vec<BlobId>, DiskError> {
        let mut held = Vec::new();
        for folder in entries(&self.blobs)? {
            if !folder.is_dir() {
                log::warn!(
                    "{} is not a folder of blobs: it is ignored, and can be removed",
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

    /// The trailers of all blobs in folder number `folder`, except for those that cannot be read.
    pub fn survey(&self, folder: u8) -> Vec<Blob> {
        let folder = self.blobs.join(folder_name(folder.into()));
        let paths = entries(&folder).unwrap_or_default();
        let trailers = paths.iter().filter_map(|path| self.open_file(path).ok());
        let mut found: Vec<Blob> = trailers.map(|(_, trailer)| trailer).collect();
        found.sort_by_key(|trailer| trailer.id);
        found
    }

    /// Sets how many bytes uploads leave free for the log.
    pub fn set_reserve(&self, bytes: u64) {
        self.log_reserve.store(bytes, Ordering::Relaxed);
    }

    /// Bytes for new uploads: the free space without what is reserved for the log and for other
    /// uploads.
    pub fn free_bytes(&self) -> Result<u64, DiskError> {
        self.free_besides(*self.reserved.lock())
    }

    fn free_besides(&self, reserved: u64) -> Result<u64, DiskError> {
        let space = rustix::fs::statvfs(&self.blobs)
            .map_err(|errno| io_error("read the free space of", &self.blobs)(errno.into()))?;
        // Some file systems have no limit on files, and say 0.
        let has_files = space.f_files == 0 || space.f_favail >= FREE_FILES_MIN;
        let free = if has_files { space.f_bavail.saturating_mul(space.f_frsize) } else { 0 };
        Ok(free.saturating_sub(self.log_reserve.load(Ordering::Relaxed) + reserved))
    }

    /// Whether a blob has begun to arrive, and is not complete.
    pub fn awaits_bytes(&self) -> bool {
        *self.reserved.lock() > 0
    }

    /// Bytes of blobs that this process has written.
    pub fn written(&self) -> u64 {
        self.written.load(Ordering::Relaxed)
    }

    /// Reserves disk space for an upload.
    ///
    /// *Errors*: [`DiskError::TooFull`].
    pub fn reserve_space(&self, bytes: u64) -> Result<Reservation<'_>, DiskError> {
        let mut reserved = self.reserved.lock();
        let free = self.free_besides(*reserved)?;
        if free < bytes {
            return Err(DiskError::TooFull { path: self.blobs.clone(), wanted: bytes, free });
        }
        *reserved += bytes;
        Ok(Reservation { blobs: self, bytes })
    }

    /// Starts to write `blob`, whose content will have `bytes` bytes, and reserves disk space for it.
    pub fn create(
        &self,
        blob: BlobId,
        name: &FileName,
        bytes: u64,
    ) -> Result<BlobWriter<'_>, DiskError> {
        self.reserve_space(bytes)?.create(blob, name, bytes)
    }

    /// Opens a blob that is being written to the file `temporary`. The file moves when the blob is complete.
    pub fn open_incoming(&self, temporary: &Path, blob: BlobId) -> io::Result<File> {
        File::open(temporary).or_else(|_| File::open(self.path(blob)))
    }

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

    /// Opens `blob` for a receiver that verifies the digest.
    pub fn open_unchecked(&self, blob: BlobId) -> Result<BlobReader<'_>, DiskError> {
        let (file, trailer) = self.open_file(&self.path(blob))?;
        Ok(BlobReader { blobs: self, file, left: trailer.bytes, hasher: None, trailer })
    }

    /// The whole content of `blob`, verified.
    pub fn read(&self, blob: BlobId) -> Result<Vec<u8>, DiskError> {
        let mut reader = self.open_checked(blob)?;
        let mut content = vec![0; reader.left() as usize];
        reader.read(&mut content)?;
        Ok(content)
    }

    /// The content of `blob`, which must have this length and digest. Cheaper than [`Blobs::read`]
    /// for a small blob: it skips the trailer.
    ///
    /// *Errors*: those of [`Blobs::read`], and `NoBlob` if the content differs.
    pub fn read_known(
        &self,
        blob: BlobId,
        bytes: u64,
        digest: Digest,
    ) -> Result<Vec<u8>, DiskError> {
        if let Ok(file) = File::open(self.path(blob)) {
            let mut content = Vec::with_capacity(bytes as usize);
            // `read` below finds out what is wrong.
            let _ = file.take(bytes).read_to_end(&mut content);
            if content.len() as u64 == bytes && Digest::of(&content) == digest {
                return Ok(content);
            }
        }
        let content = self.read(blob)?;
        if Digest::of(&content) == digest { Ok(content) } else { Err(DiskError::NoBlob(blob)) }
    }

    /// Removes these blobs, if they exist. Nothing is synced: if a crash brings a blob back, the
    /// next sweep removes it again.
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

    /// Whether this disk has `blob` already, and its name is durable. Another thread may be about to make it so.
    pub fn keeps(&self, blob: BlobId, digest: Digest) -> bool {
        let path = self.path(blob);
        let folder = path.parent().expect("a blob is in a folder");
        self.holds_same(blob, digest).unwrap_or(false) && sync_directory(folder).is_ok()
    }

    /// Whether this disk has `blob` already.
    ///
    /// *Errors*: it has another content. The content of a blob id never changes.
    fn holds_same(&self, blob: BlobId, digest: Digest) -> Result<bool, DiskError> {
        let path = self.path(blob);
        match self.open_file(&path) {
            Ok((_, trailer)) if trailer.digest == digest => Ok(true),
            Ok(_) => Err(DiskError::Damaged {
                path,
                problem: "this blob already exists with another content: start the upload again"
                    .into(),
            }),
            Err(DiskError::NoBlob(_) | DiskError::Corrupt { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Moves a damaged file to `corrupt/`, where operators can inspect it. Deletes the oldest one
    /// if there are too many. Returns the error to report.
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

    /// Moves a file out of the way, so that another copy can take its place. Returns the error to report.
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

    /// Creates the folder of `blob` and makes it durable.
    fn create_folder(&self, blob: BlobId) -> Result<(), DiskError> {
        let has_folder = &self.has_folder[(blob.counter % FOLDERS) as usize];
        if has_folder.load(Ordering::Acquire) {
            return Ok(());
        }
        let path = self.path(blob);
        let folder = path.parent().expect("a blob is in a folder");
        fs::create_dir_all(folder).map_err(io_error("create the directory", folder))?;
        sync_directory(&self.blobs)?;
        has_folder.store(true, Ordering::Release);
        Ok(())
    }

    /// Opens the blob file at `path` and reads its trailer. A damaged file is quarantined.
    ///
    /// *Errors*: `NoBlob` if there is no such file.
    fn open_file(&self, path: &Path) -> Result<(File, Blob), DiskError> {
        let file = File::open(path).map_err(|cause| match blob_of(path) {
            Some(blob) if cause.kind() == io::ErrorKind::NotFound => DiskError::NoBlob(blob),
            _ => io_error("open", path)(cause),
        })?;
        let size = file.metadata().map_err(io_error("read", path))?.len();
        let trailer = self.check_trailer(path, &file, size)?;
        Ok((file, trailer))
    }

    /// Reads the trailer of the blob file `file` at `path`, which has `size` bytes.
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

    /// The error to report after a read of the file at `path` has failed. If the disk cannot read a part of
    /// the file, the file is set aside until the next start. None of these files is deleted: the disk may
    /// fail for a while and then return all of them.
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

/// The blob that the file name `TERM-COUNTER` stands for.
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

/// The trailer of a file of `size` bytes. `None` if it is invalid.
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

/// A temporary file. It is deleted on drop, unless it was renamed: then its old name is not used again.
#[derive(Debug)]
struct TemporaryFile(PathBuf);

impl Drop for TemporaryFile {
    fn drop(&mut self) {
        // If this fails, the next start deletes the file.
        let _ = fs::remove_file(&self.0);
    }
}

/// Disk space that is reserved for an upload. Dropping it releases what was not used.
#[derive(Debug)]
pub struct Reservation<'a> {
    blobs: &'a Blobs,
    bytes: u64,
}

impl<'a> Reservation<'a> {
    /// Starts to write `blob`, whose content will use `bytes` bytes of this reservation.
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

    /// Releases `bytes`, which are written or not needed.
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

/// A blob that is being written. Dropping it before [`BlobWriter::finish`] deletes it.
#[derive(Debug)]
pub struct BlobWriter<'a> {
    file: File,
    temporary: TemporaryFile,
    reservation: Reservation<'a>,
    blob: BlobId,
    name: FileName,
    hasher: blake3::Hasher,
    bytes: u64,
    /// Up to here the kernel was asked to write the content to disk.
    write_back_started: u64,
}

impl BlobWriter<'_> {
    /// The temporary file.
    pub fn path(&self) -> &Path {
        &self.temporary.0
    }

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

/// Asks the kernel to start writing a range to disk, without waiting. Only the later sync makes it
/// durable.
fn start_write_back(file: &File, offset: u64, bytes: u64) {
    use std::os::fd::AsRawFd;
    // SAFETY: the descriptor is valid during the call, and the call accesses no memory of this process.
    unsafe {
        libc::sync_file_range(
            file.as_raw_fd(),
            offset as i64,
            bytes as i64,
            libc::SYNC_FILE_RANGE_WRITE,
        );
    }
}

/// New blobs that become durable together. First their contents are synced, and then their names. A sync of the whole file system
/// is cheaper than one for each of many small files, but also waits for what other programs have written.
#[derive(Debug)]
pub struct BlobBatch<'a> {
    blobs: &'a Blobs,
    /// A sync only reports errors that came after its file was opened.
    folder: File,
    written: Vec<(TemporaryFile, Blob)>,
}

impl<'a> BlobBatch<'a> {
    /// Adds a blob whose content is complete, and returns its digest. It is not durable before
    /// `finish`.
    pub fn add(&mut self, mut writer: BlobWriter<'a>) -> Result<Digest, DiskError> {
        let digest = Digest(*writer.hasher.finalize().as_bytes());
        let trailer = Blob { id: writer.blob, name: writer.name, bytes: writer.bytes, digest };
        let written = writer.file.write_all(&encode_trailer(&trailer));
        written.map_err(io_error("write", &writer.temporary.0))?;
        self.written.push((writer.temporary, trailer));
        Ok(digest)
    }

    /// Makes all blobs durable. After an error none of them counts as stored.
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
    /// Bytes that are left to read.
    pub fn left(&self) -> u64 {
        self.left
    }

    /// Removes the file from the page cache, so that the next reads come from the disk. Best effort.
    pub fn forget_cached(&self) {
        let all = std::num::NonZeroU64::new(self.trailer.bytes);
        let _ = rustix::fs::fadvise(&self.file, 0, all, rustix::fs::Advice::DontNeed);
    }

    pub fn trailer(&self) -> &Blob {
        &self.trailer
    }

    /// Reads the next bytes and returns their number, 0 at the end.
    ///
    /// *Errors*: [`DiskError::Corrupt`] instead of the last bytes if the digest is verified and wrong.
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
