//! The weights of a model, as a file that processes pass to each other instead of its content.
//!
//! Weights can have gigabytes, so only a runner copies them into its memory. A client inspects them
//! through a short-lived [mapping](WeightsFile::map). A node only [reads](WeightsFile::reader) them
//! in chunks, because a disk error in a mapping would end its process.

mod cache;

use std::fs::File;
use std::io::{self, BufReader, Read, Write as _};
use std::ops::{Deref, Range};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use dlc_types::Digest;
use memmap2::{Mmap, MmapOptions, UncheckedAdvice};
use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, memfd_create};

pub use self::cache::WeightsCache;
use crate::backend::{BackendError, WeightsError};

/// The size of one read. It is large enough for BLAKE3's vector code, and stays in the CPU's cache.
const READ_BYTES: usize = 256 << 10;

/// A range of an open file that holds the weights of one model. Clones share the file.
///
/// The file must be one that nobody changes: an entry of a cache, a replica, a file of a node's
/// model directory, or a file in memory. A user's own file is first copied into a [`WeightsCache`].
#[derive(Clone, Debug)]
pub struct WeightsFile {
    file: Arc<File>,
    range: Range<u64>,
    digest: Arc<OnceLock<Digest>>,
}

impl WeightsFile {
    /// Refers to this `range` of the bytes of `file`. Runners get the descriptor, so it must not
    /// allow writing.
    pub fn new(file: File, range: Range<u64>) -> WeightsFile {
        WeightsFile { file: file.into(), range, digest: Arc::default() }
    }

    /// Refers to the whole file at `path`.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be opened.
    pub fn open(path: &Path) -> io::Result<WeightsFile> {
        let file = File::open(path)?;
        let bytes = file.metadata()?.len();
        Ok(WeightsFile::new(file, 0..bytes))
    }

    /// Creates a file in memory, which `write` fills. Nobody can change the file afterwards.
    ///
    /// # Errors
    ///
    /// Fails if `write` fails, or if the kernel cannot create the file.
    pub fn in_memory<E: From<io::Error>>(
        write: impl FnOnce(&mut File) -> Result<(), E>,
    ) -> Result<WeightsFile, E> {
        let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
        let mut file = File::from(memfd_create("weights", flags).map_err(io::Error::from)?);
        write(&mut file)?;
        let seals = SealFlags::WRITE | SealFlags::SHRINK | SealFlags::GROW | SealFlags::SEAL;
        fcntl_add_seals(&file, seals).map_err(io::Error::from)?;
        let bytes = file.metadata()?.len();
        Ok(WeightsFile::new(file, 0..bytes))
    }

    /// Copies `bytes` into a file in memory.
    ///
    /// # Errors
    ///
    /// Fails if the kernel cannot create the file.
    pub fn from_bytes(bytes: &[u8]) -> io::Result<WeightsFile> {
        WeightsFile::in_memory(|file| file.write_all(bytes))
    }

    /// Records a `digest` that the caller has verified, so that the file is not hashed again. A
    /// digest that is known already stays.
    pub fn with_digest(self, digest: Digest) -> WeightsFile {
        self.digest.get_or_init(|| digest);
        self
    }

    /// Returns where the weights are in the file.
    pub fn range(&self) -> Range<u64> {
        self.range.clone()
    }

    /// Returns the size of the weights.
    pub fn bytes(&self) -> u64 {
        self.range.end - self.range.start
    }

    /// Returns the digest of the weights. Unless it is known, this reads all of them.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read, or is too short.
    pub fn digest(&self) -> io::Result<Digest> {
        if let Some(digest) = self.digest.get() {
            return Ok(*digest);
        }
        let digest = self.hash()?;
        Ok(*self.digest.get_or_init(|| digest))
    }

    /// Computes the digest of what the file holds now, even if a digest is known.
    ///
    /// # Errors
    ///
    /// As for [`WeightsFile::digest`].
    pub fn hash(&self) -> io::Result<Digest> {
        let mut hasher = blake3::Hasher::new();
        io::copy(&mut self.reader(), &mut hasher)?;
        Ok(Digest(*hasher.finalize().as_bytes()))
    }

    /// Checks that the file still has the digest that it had when it was first read.
    ///
    /// # Errors
    ///
    /// Fails if the file has been damaged since, or cannot be read.
    pub fn verify_again(&self) -> Result<(), BackendError> {
        let expected = self.digest().map_err(BackendError::unreadable)?;
        let actual = self.hash().map_err(BackendError::unreadable)?;
        if actual != expected {
            return Err(WeightsError::DigestMismatch { expected, actual }.into());
        }
        Ok(())
    }

    /// Returns a reader of the weights, which fails if the file is too short.
    pub fn reader(&self) -> BufReader<impl Read> {
        let capacity = self.bytes().clamp(1, READ_BYTES as u64) as usize;
        BufReader::with_capacity(capacity, RangeReader { file: &self.file, unread: self.range() })
    }

    /// Maps the weights into memory. Only the pages that are read count as this process's memory.
    ///
    /// # Errors
    ///
    /// Fails if the file is too short, or if the process has no address space left.
    pub fn map(&self) -> io::Result<MappedWeights> {
        if self.file.metadata()?.len() < self.range.end {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let mut options = MmapOptions::new();
        options.offset(self.range.start).len(self.bytes() as usize);
        // SAFETY: nobody changes the file, as the documentation of this type requires.
        Ok(MappedWeights(unsafe { options.map_copy_read_only(&*self.file)? }))
    }

    /// Returns the weights at `range`, which counts from the start of these weights.
    fn section(&self, range: Range<u64>) -> WeightsFile {
        assert!(range.end <= self.bytes(), "the section is inside the weights");
        let range = self.range.start + range.start..self.range.start + range.end;
        WeightsFile { file: self.file.clone(), range, digest: Arc::default() }
    }
}

impl AsFd for WeightsFile {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

/// Divides the weights of a composite model at `offset`, which counts as if all `files` were one.
///
/// A composite model usually has a file for each of its models, but one file may also hold several.
pub fn split_at(files: &[WeightsFile], mut offset: u64) -> (Vec<WeightsFile>, Vec<WeightsFile>) {
    let mut before = Vec::new();
    let mut after = Vec::new();
    for file in files {
        if offset == 0 {
            after.push(file.clone());
        } else if offset >= file.bytes() {
            before.push(file.clone());
        } else {
            before.push(file.section(0..offset));
            after.push(file.section(offset..file.bytes()));
        }
        offset = offset.saturating_sub(file.bytes());
    }
    (before, after)
}

/// The content of a [`WeightsFile`], for as long as it is mapped.
pub struct MappedWeights(Mmap);

impl MappedWeights {
    /// Takes the pages that were read out of this process's memory. They stay readable.
    pub fn release_pages(&self) {
        // SAFETY: the mapping is never written, so a page has the same content when it is read
        // again. A failure only leaves the pages in memory.
        let _ = unsafe { self.0.unchecked_advise(UncheckedAdvice::DontNeed) };
    }
}

impl Deref for MappedWeights {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0
    }
}

/// Reads a range of a file without moving the file's position, which other readers share.
struct RangeReader<'a> {
    file: &'a File,
    unread: Range<u64>,
}

impl Read for RangeReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = (self.unread.end - self.unread.start).min(buffer.len() as u64);
        self.file.read_exact_at(&mut buffer[..count as usize], self.unread.start)?;
        self.unread.start += count;
        Ok(count as usize)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn contents(files: &[WeightsFile]) -> Vec<String> {
        let mut contents = Vec::new();
        for file in files {
            let content = io::read_to_string(file.reader()).unwrap();
            assert_eq!(&file.map().unwrap()[..], content.as_bytes());
            assert_eq!(file.digest().unwrap(), Digest::of(content.as_bytes()));
            contents.push(content);
        }
        contents
    }

    #[test]
    fn weights_are_divided_between_files_and_inside_a_file() {
        let files = ["abc", "de"].map(|text| WeightsFile::from_bytes(text.as_bytes()).unwrap());
        let (before, after) = split_at(&files, 3);
        assert_eq!([contents(&before), contents(&after)], [["abc"], ["de"]]);
        let (before, after) = split_at(&files, 1);
        assert_eq!([contents(&before), contents(&after)], [vec!["a"], vec!["bc", "de"]]);
        let (before, after) = split_at(&after, 1);
        assert_eq!([contents(&before), contents(&after)], [vec!["b"], vec!["c", "de"]]);
    }

    #[test]
    fn a_truncated_file_is_an_error_instead_of_a_signal() {
        let weights = WeightsFile::new(tempfile::tempfile().unwrap(), 0..10);
        assert!(weights.map().is_err() && weights.digest().is_err());
    }

    #[test]
    fn a_runner_cannot_change_a_file_in_memory() {
        let weights = WeightsFile::from_bytes(b"weights").unwrap();
        assert!(weights.file.write_at(b"W", 0).is_err() && weights.file.set_len(0).is_err());
    }
}
