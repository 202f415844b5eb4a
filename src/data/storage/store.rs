//! Access to a directory or a bucket, independent of the dataset's format: a store lists files, and
//! reads ranges of their bytes.
//!
//! Reads compare stamps to detect that a file has changed since it was listed.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use dlc_types::parts::IdentityKind;
use dlc_types::source::listing::{ChangeTime, FilePart, FileStamp, RelativePath};
use dlc_types::source::omissions::Skipped;

use crate::error::{FileError, RootError, SourceError};
use crate::glob::Glob;

/// A [`FileReader`] starts with reads of this size in bytes, and doubles them up to
/// `PART_BYTES_MAX`.
const PART_BYTES_MIN: u64 = 256 << 10;
const PART_BYTES_MAX: u64 = 8 << 20;
/// [`Store::peek`] asks for this many names.
pub(crate) const PEEKED_NAMES: usize = 100;

/// The files below a root. All methods that return a `Result` may block.
pub trait Store: Send + Sync {
    /// Returns the path or the address of the root.
    fn path(&self) -> &Path;

    /// Returns the identity of the root directory, by which a remount is detected. Returns `None`
    /// for a store that is not a directory.
    fn id(&self) -> Option<RootId> {
        None
    }

    /// Returns whether each access is a network request, which takes long and may be charged for.
    fn is_remote(&self) -> bool;

    /// Checks that the root is still the one that was opened, and is readable and has entries.
    /// A bucket is not checked: it charges for requests, and reports its faults with each one.
    ///
    /// # Errors
    /// The root was replaced, or is unreadable or empty.
    fn check(&self) -> Result<(), RootError> {
        Ok(())
    }

    /// Lists the entries from the beginning, or after the entry `after`, which need not exist any
    /// more. Their order is the same on all nodes. With a `glob`, only matching entries are listed,
    /// and the directories that could not be searched.
    ///
    /// # Errors
    /// The root is unreadable or empty.
    fn list(
        self: Arc<Self>,
        after: Option<&RelativePath>,
        glob: Option<Glob>,
    ) -> Result<Entries, RootError>;

    /// Lists the entries from the beginning, for a caller that only finds out what the dataset is
    /// like. The names are current, but the stamp of an image may come from the cache of NFS. So
    /// only the listing of the inputs pays a request for each image.
    ///
    /// # Errors
    /// As for [`Store::list`].
    fn preview(self: Arc<Self>, glob: Option<Glob>) -> Result<Entries, RootError> {
        self.list(None, glob)
    }

    /// Returns a file's current size and revision, by which a change is detected.
    ///
    /// # Errors
    /// The file is missing or is not a regular file, or the root has failed.
    fn stamp(&self, file: &RelativePath) -> Result<FileStamp, SourceError>;

    /// Returns the current sizes and revisions of many files. Files whose metadata cannot be read
    /// are left out.
    fn stamp_all(&self, files: &[RelativePath]) -> Stamps {
        let mut stamps = Stamps::default();
        for file in files {
            if let Ok(stamp) = self.stamp(file) {
                stamps.found.insert(file.clone(), (stamp, ChangeTime::default()));
            }
        }
        stamps
    }

    /// Reads the bytes that [`FilePart::span`] names.
    ///
    /// # Errors
    /// The file no longer has the size and revision in `part`, or cannot be read.
    fn read(&self, part: &FilePart) -> Result<Vec<u8>, SourceError>;

    /// Returns the names of some files in `directory`, or `None` if the directory does not seem to
    /// exist. Its path is absolute and may be outside the locations of `--share`, so the names must
    /// not leave this node.
    ///
    /// # Errors
    /// The store does not answer.
    fn peek(&self, _directory: &Path) -> Result<Option<Vec<String>>, RootError> {
        Ok(None)
    }

    /// Reads a file that was not listed, in its current version.
    ///
    /// # Errors
    /// The file cannot be read, or has more than `bytes_max`.
    fn read_whole(&self, file: &RelativePath, bytes_max: u64) -> Result<Vec<u8>, SourceError> {
        self.read_version(file, self.stamp(file)?, bytes_max)
    }

    /// Reads a whole file, if it still has this `stamp`.
    ///
    /// # Errors
    /// The file has changed, cannot be read, or has more than `bytes_max`.
    fn read_version(
        &self,
        file: &RelativePath,
        stamp: FileStamp,
        bytes_max: u64,
    ) -> Result<Vec<u8>, SourceError> {
        if stamp.bytes > bytes_max {
            return Err(FileError::TooLarge(bytes_max).into());
        }
        dlc_image::check_memory(stamp.bytes).map_err(FileError::Memory)?;
        self.read(&FilePart::whole(file.clone(), stamp))
    }
}

/// The result of [`Store::stamp_all`].
#[derive(Default)]
pub struct Stamps {
    /// The stamp and the change time of each file that could be examined.
    pub found: BTreeMap<RelativePath, (FileStamp, ChangeTime)>,
    /// The store's error, if the store has stopped answering.
    pub outage: Option<RootError>,
}

/// Identifies a directory on this machine. Other machines have other ids for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RootId {
    pub(crate) device: u64,
    pub(crate) inode: u64,
    /// The directory's creation time, because a new directory or mount can reuse the device and
    /// inode numbers.
    pub(crate) created: Option<SystemTime>,
}

/// A listing of a [`Store`]. It cannot continue after an error.
pub type Entries = Box<dyn Iterator<Item = Result<Entry, RootError>> + Send>;

/// A file of a dataset, or a directory whose files are not listed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The entry's path below the dataset's directory.
    pub path: RelativePath,
    /// Whether the entry is a file, has failed, or is skipped.
    pub kind: EntryKind,
}

/// What an [`Entry`] is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EntryKind {
    /// A regular file.
    File(FileStamp, ChangeTime),
    /// The entry cannot be examined, but may be an input or contain inputs. It gets an error row.
    Failed(FileError),
    /// The entry is left out, and gets no row.
    Skipped(Skip),
}

/// Why an [`Entry`] is left out.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Skip {
    /// The name is hidden or generated, by [`is_ignored_name`](crate::names::is_ignored_name). A
    /// dataset of shards also skips the names that Spark hides.
    #[error("hidden or generated")]
    Hidden,
    /// A directory that is empty, apart from hidden entries.
    #[error("empty directory. If it is a share, check that it is mounted")]
    EmptyDirectory,
    /// A directory, a list or a shard that has content, but no input. Only `--prune` takes notice.
    #[error("no images")]
    NoImages,
    /// A directory that matches the glob, although its files do not.
    #[error("a directory. To include its files, end the glob with a slash")]
    MatchedDirectory,
    /// A symbolic link that would cause files to be listed twice.
    #[error("symbolic link to a directory that is included anyway, or to a parent")]
    RedundantLink,
    /// A broken link that does not match the glob, but may have led to a directory of matching
    /// files.
    #[error("broken symbolic link")]
    BrokenLink,
    /// An unreadable entry that is not a directory. If its name suggests an input, the source turns
    /// it into [`EntryKind::Failed`].
    #[error(transparent)]
    Unusable(FileError),
    /// A file whose name and first bytes do not suggest an image.
    #[error("not an image")]
    NotAnImage,
    /// A file with the name of a shard, in a dataset of images.
    #[error("not an image")]
    Shard(FileStamp),
    /// A file with the name of an image, in a dataset of shards.
    #[error("an image beside shards. To read the images instead, end the dataset with a glob")]
    StrayImage,
}

impl Skip {
    /// Returns how a repeated run reports this entry to the writer, if inputs may be hidden behind
    /// it. For example, an empty directory or a broken link may mean that a disk is not mounted.
    pub fn identity_kind(&self) -> Option<IdentityKind> {
        match self {
            Skip::EmptyDirectory | Skip::NoImages => Some(IdentityKind::EmptyDirectory),
            // No run has ever read an input there.
            Skip::Unusable(FileError::NotRegular | FileError::DotsInKey) => None,
            Skip::BrokenLink | Skip::Unusable(_) => Some(IdentityKind::Unusable),
            _ => None,
        }
    }

    /// Counts the entry at `path` in `skipped`.
    pub fn count(&self, path: &RelativePath, skipped: &mut Skipped) {
        let example = path.to_string();
        let extension = path.as_path().extension();
        match (self, extension.map(|extension| extension.to_string_lossy().to_lowercase())) {
            (Skip::NotAnImage | Skip::Shard(_), Some(extension)) => {
                skipped.files.add(&format!(".{extension}"), &example)
            }
            (Skip::NoImages, _) => {}
            (Skip::NotAnImage, None) => skipped.files.add("no extension", &example),
            _ => skipped.others.add(&self.to_string(), &example),
        }
    }
}

/// Streams a file that may be too large for memory. Its I/O errors wrap a [`SourceError`].
pub struct FileReader {
    store: Arc<dyn Store>,
    file: FilePart,
    /// The offset of the next read from the store.
    offset: u64,
    part: io::Cursor<Vec<u8>>,
}

impl FileReader {
    /// Creates a reader at the start of `file`.
    pub fn new(store: Arc<dyn Store>, file: FilePart) -> FileReader {
        FileReader::after(store, file, Vec::new())
    }

    /// Creates a reader that yields `start`, the already loaded first bytes of `file`, and then the
    /// rest.
    pub fn after(store: Arc<dyn Store>, file: FilePart, start: Vec<u8>) -> FileReader {
        FileReader { store, file, offset: start.len() as u64, part: io::Cursor::new(start) }
    }
}

impl Read for FileReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let is_used_up = self.part.position() == self.part.get_ref().len() as u64;
        if is_used_up && self.offset < self.file.stamp.bytes {
            let length = self.offset.clamp(PART_BYTES_MIN, PART_BYTES_MAX);
            let part = self.store.read(&self.file.part(self.offset, length));
            self.part = io::Cursor::new(part.map_err(io::Error::other)?);
            self.offset += length;
        }
        self.part.read(buffer)
    }
}
