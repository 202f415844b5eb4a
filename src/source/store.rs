//! Storage apart from any format: a store lists files, and reads ranges of their bytes.

use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use dlc_protocol::listing::{FileStamp, Locator, RelativePath};

use crate::error::{FileError, RootError, SourceError};

/// A [`FileReader`] reads this many bytes at once.
const PART_BYTES: u64 = 8 << 20;

/// The files below a root, which is a directory or a prefix in a bucket. All methods that return a
/// `Result` may block.
pub trait Store: Send + Sync {
    /// Returns the path or the address of the root.
    fn path(&self) -> &Path;

    /// Returns the identity of a root over which something else can be mounted.
    fn id(&self) -> Option<RootId>;

    /// Returns whether each access is a request, which takes long and may be charged for.
    fn is_remote(&self) -> bool;

    /// Checks that the root is still the one that was opened, and is readable and has entries.
    ///
    /// # Errors
    /// What is wrong with it.
    fn check(&self) -> Result<(), RootError>;

    /// Lists the entries from the beginning, or after the entry `after`, which need not exist any
    /// more. Their order is the same on all nodes.
    ///
    /// # Errors
    /// The root is unreadable or empty.
    fn list(self: Arc<Self>, after: Option<&RelativePath>) -> Result<Entries, RootError>;

    /// Returns the current stamp of a file.
    ///
    /// # Errors
    /// It is missing or is no regular file, or the root has failed.
    fn stamp(&self, file: &RelativePath) -> Result<FileStamp, SourceError>;

    /// Reads the bytes that [`Locator::span`] names.
    ///
    /// # Errors
    /// The file no longer has the locator's stamp, or cannot be read.
    fn read(&self, locator: &Locator) -> Result<Vec<u8>, SourceError>;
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
    /// See [`is_ignored_name`](crate::names::is_ignored_name).
    #[error("hidden or generated")]
    Hidden,
    /// It has no entries, or only hidden ones.
    #[error("empty directory. If it is a share, check that it is mounted")]
    EmptyDirectory,
    /// Following the link would list files twice.
    #[error("symbolic link to a directory that is included anyway, or to a parent")]
    RedundantLink,
    /// It is no directory, and cannot be read. A source that wants its name makes it a failure.
    #[error(transparent)]
    Unusable(FileError),
    /// Neither its name nor its first bytes are those of an image.
    #[error("not an image")]
    NotAnImage,
}

/// Streams a file that may be too large for memory. Its I/O errors wrap a [`SourceError`].
pub(crate) struct FileReader<'a> {
    store: &'a dyn Store,
    file: Locator,
    /// Where the next part begins.
    offset: u64,
    part: io::Cursor<Vec<u8>>,
}

impl<'a> FileReader<'a> {
    pub(crate) fn new(store: &'a dyn Store, file: Locator) -> FileReader<'a> {
        FileReader { store, file, offset: 0, part: io::Cursor::default() }
    }
}

impl Read for FileReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let is_used_up = self.part.position() == self.part.get_ref().len() as u64;
        if is_used_up && self.offset < self.file.stamp.bytes {
            let part = self.store.read(&self.file.part(self.offset, PART_BYTES));
            self.part = io::Cursor::new(part.map_err(io::Error::other)?);
            self.offset += PART_BYTES;
        }
        self.part.read(buffer)
    }
}
