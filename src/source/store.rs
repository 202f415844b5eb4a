//! Storage apart from any format: a store lists files, and reads ranges of their bytes.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use dlc_protocol::listing::{FilePart, FileStamp, RelativePath};
use dlc_protocol::omissions::Skipped;

use crate::error::{FileError, RootError, SourceError};
use crate::glob::Glob;

/// A [`FileReader`] reads as many bytes at once as it has read before, within these limits.
const PART_BYTES_MIN: u64 = 256 << 10;
const PART_BYTES_MAX: u64 = 8 << 20;
/// [`Store::peek`] asks for this many names.
pub(crate) const PEEKED_NAMES: usize = 100;

/// The files below a root, which is a directory or a prefix in a bucket. All methods that return a
/// `Result` may block.
pub trait Store: Send + Sync {
    /// Returns the path or the address of the root.
    fn path(&self) -> &Path;

    /// Returns the identity of a root over which something else can be mounted.
    fn id(&self) -> Option<RootId> {
        None
    }

    /// Returns whether each access is a request, which takes long and may be charged for.
    fn is_remote(&self) -> bool;

    /// Checks that the root is still the one that was opened, and is readable and has entries.
    /// A bucket is not checked: it charges for requests, and reports its faults with each one.
    ///
    /// # Errors
    /// What is wrong with it.
    fn check(&self) -> Result<(), RootError> {
        Ok(())
    }

    /// Lists the entries from the beginning, or after the entry `after`, which need not exist any
    /// more. Their order is the same on all nodes. With a `glob`, only those that match are listed,
    /// and the directories that could not be searched.
    ///
    /// # Errors
    /// The root is unreadable or empty.
    fn list(
        self: Arc<Self>,
        after: Option<&RelativePath>,
        glob: Option<Glob>,
    ) -> Result<Entries, RootError>;

    /// Returns the current stamp of a file.
    ///
    /// # Errors
    /// It is missing or is no regular file, or the root has failed.
    fn stamp(&self, file: &RelativePath) -> Result<FileStamp, SourceError>;

    /// Returns the current stamps of many files, as far as they can be examined.
    fn stamp_all(&self, files: &[RelativePath]) -> Stamps {
        let found = files.iter().filter_map(|file| Some((file.clone(), self.stamp(file).ok()?)));
        Stamps { found: found.collect(), outage: None }
    }

    /// Reads the bytes that [`FilePart::span`] names.
    ///
    /// # Errors
    /// The file no longer has this stamp, or cannot be read.
    fn read(&self, part: &FilePart) -> Result<Vec<u8>, SourceError>;

    /// Returns the names of some files in `directory`, or `None` if there is no sign of it. Its path
    /// is absolute and may be outside the shares, so the names must not leave this node.
    ///
    /// # Errors
    /// The store does not answer.
    fn peek(&self, _directory: &Path) -> Result<Option<Vec<String>>, RootError> {
        Ok(None)
    }

    /// Reads a file that was not listed, whatever its stamp.
    ///
    /// # Errors
    /// It cannot be read, or has more than `bytes_max`.
    fn read_whole(&self, file: &RelativePath, bytes_max: u64) -> Result<Vec<u8>, SourceError> {
        match self.stamp(file)? {
            stamp if stamp.bytes > bytes_max => Err(FileError::TooLarge(bytes_max).into()),
            stamp => {
                dlc_image::check_memory(stamp.bytes).map_err(FileError::Memory)?;
                self.read(&FilePart::whole(file.clone(), stamp))
            }
        }
    }
}

/// The result of [`Store::stamp_all`].
#[derive(Default)]
pub struct Stamps {
    /// The stamp of each file that could be examined.
    pub found: BTreeMap<RelativePath, FileStamp>,
    /// Set if the store has stopped answering.
    pub outage: Option<RootError>,
}

/// Identifies a directory on this machine. Other machines have other ids for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RootId {
    pub(crate) device: u64,
    pub(crate) inode: u64,
    /// Both numbers are reused, by a new directory or a new mount.
    pub(crate) created: Option<SystemTime>,
}

/// A listing of a [`Store`]. It cannot continue after an error.
pub type Entries = Box<dyn Iterator<Item = Result<Entry, RootError>> + Send>;

/// A file below a root, or a directory whose files are not listed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// Its path below the root.
    pub path: RelativePath,
    /// What is there.
    pub kind: EntryKind,
}

/// What an [`Entry`] is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EntryKind {
    /// A regular file.
    File(FileStamp),
    /// It cannot be examined, and inputs may be lost with it. It gets an error row.
    Failed(FileError),
    /// It is left out, and gets no row.
    Skipped(Skip),
}

/// Why an [`Entry`] is left out.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Skip {
    /// See [`is_ignored_name`](crate::names::is_ignored_name). Among shards, also what Spark hides.
    #[error("hidden or generated")]
    Hidden,
    /// It has no entries, or only hidden ones.
    #[error("empty directory. If it is a share, check that it is mounted")]
    EmptyDirectory,
    /// The glob matches it, but not its files.
    #[error("a directory. To include its files, end the glob with a slash")]
    MatchedDirectory,
    /// Following the link would list files twice.
    #[error("symbolic link to a directory that is included anyway, or to a parent")]
    RedundantLink,
    /// The glob does not match it, but could match files in a directory that it has led to.
    #[error("broken symbolic link")]
    BrokenLink,
    /// It is no directory, and cannot be read. A source that wants its name makes it a failure.
    #[error(transparent)]
    Unusable(FileError),
    /// Neither its name nor its first bytes are those of an image.
    #[error("not an image")]
    NotAnImage,
    /// It has the name of a shard, in a dataset of images.
    #[error("not an image")]
    Shard(FileStamp),
    /// It has the name of an image, in a dataset of shards.
    #[error("an image beside shards. To read the images instead, end the dataset with a glob")]
    StrayImage,
}

impl Skip {
    /// Returns whether a missing mount would look like this.
    pub(crate) fn may_hide_inputs(&self) -> bool {
        matches!(self, Skip::EmptyDirectory | Skip::BrokenLink | Skip::Unusable(_))
    }

    /// Counts the entry at `path` in `skipped`.
    pub fn count(&self, path: &RelativePath, skipped: &mut Skipped) {
        let example = path.to_string();
        let extension = path.as_path().extension();
        match (self, extension.map(|extension| extension.to_string_lossy().to_lowercase())) {
            (Skip::NotAnImage | Skip::Shard(_), Some(extension)) => {
                skipped.files.add(&format!(".{extension}"), &example)
            }
            (Skip::NotAnImage, None) => skipped.files.add("no extension", &example),
            _ => skipped.others.add(&self.to_string(), &example),
        }
    }
}

/// Streams a file that may be too large for memory. Its I/O errors wrap a [`SourceError`].
pub(crate) struct FileReader {
    store: Arc<dyn Store>,
    file: FilePart,
    /// Where the next part begins.
    offset: u64,
    part: io::Cursor<Vec<u8>>,
}

impl FileReader {
    pub(crate) fn new(store: Arc<dyn Store>, file: FilePart) -> FileReader {
        FileReader::after(store, file, Vec::new())
    }

    /// Takes over the `start` of the file, which was read already.
    pub(crate) fn after(store: Arc<dyn Store>, file: FilePart, start: Vec<u8>) -> FileReader {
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
