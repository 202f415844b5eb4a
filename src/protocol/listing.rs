//! Inputs that nodes read in place, from a directory or a bucket that their owners have shared.
//!
//! ```text
//!               List { after }             page
//! coordinator ─────────────────► a node ─────────► coordinator ──► SDFS, and one log entry
//! ```
//!
//! A node with the share lists the directory in a fixed order, one page at a time. The log has the
//! cursor, from which any other node can resume. Tasks carry [`SharedFile`]s, so no image passes the
//! client or SDFS.
//!
//! If the selected files are shards, each gets a cursor of its own, and several nodes read them at
//! once: see [`splits`](crate::splits).
//!
//! Nothing here depends on how the inputs are stored. An input has a *key*, which names its row,
//! and a [`Locator`]. Only the crate `dlc-source` interprets locators and [`Cursor`]s.

use std::ffi::OsStr;
use std::fmt;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::address::{is_below, is_url};
use crate::failpoints;
use crate::failpoints::Failpoint;
use crate::kept::KeptColumn;
use crate::omissions::Skipped;
use crate::outcome::{Outcome, RowBytes};
use crate::parts::{Identity, IdentityKind, NamedIdentity, hash, without_signature};
use crate::sdfs::LocatedBlob;
use crate::selection::Selection;
use crate::stored::{Stored, StoredFormat, since_v3};
use crate::types::{Digest, JobId, Term};

/// Maximum number of inputs in one page.
pub const PAGE_INPUTS_MAX: usize = 10_000;
/// A page takes no further file once its keys, paths, labels, kept values and errors have this many bytes.
pub const PAGE_BYTES_MAX: usize = 2 << 20;
/// Maximum number of shards that one page finds.
pub const PAGE_SHARDS_MAX: usize = 256;
/// Maximum number of [`Witness`]es of a job.
pub const WITNESSES_MAX: usize = 5;

/// A path below a job's root, with `/` between its components. It need not be UTF-8.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RelativePath(#[serde(with = "crate::bytes")] pub Arc<[u8]>);

impl RelativePath {
    /// Returns it as a path of the standard library.
    pub fn as_path(&self) -> &Path {
        Path::new(OsStr::from_bytes(&self.0))
    }
}

impl fmt::Display for RelativePath {
    /// Invalid UTF-8 is escaped, as in `\xe9`, so that such names stay distinguishable.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut chunks = self.0.utf8_chunks();
        chunks
            .try_for_each(|chunk| write!(f, "{}{}", chunk.valid(), chunk.invalid().escape_ascii()))
    }
}

impl fmt::Debug for RelativePath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.to_string())
    }
}

/// What a change of a file alters, and all mounts of its file system agree on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FileStamp {
    /// The size in bytes.
    pub bytes: u64,
    /// The modification time of a file in milliseconds since 1970, or a hash of an object's ETag.
    pub revision: i64,
}

/// A part of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ByteRange {
    /// The number of bytes before it.
    pub offset: u64,
    /// Its size in bytes.
    pub length: u64,
}

/// A file as it was listed, or a range of its bytes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FilePart {
    /// The path of the file below the job's root.
    pub path: RelativePath,
    /// The file as it was listed. If it has another stamp by now, the input gets an error row.
    pub stamp: FileStamp,
    /// `None` for the whole file.
    pub range: Option<ByteRange>,
}

impl FilePart {
    /// Locates a whole file.
    pub fn whole(path: RelativePath, stamp: FileStamp) -> FilePart {
        FilePart { path, stamp, range: None }
    }

    /// Locates up to `length` bytes of the same file, `offset` bytes after the file's start.
    pub fn part(&self, offset: u64, length: u64) -> FilePart {
        FilePart { range: Some(ByteRange { offset, length }), ..self.clone() }
    }

    /// Returns the bytes to read: the range as far as the file has it, or else the whole file.
    pub fn span(&self) -> ByteRange {
        let size = self.stamp.bytes;
        let ByteRange { offset, length } =
            self.range.unwrap_or(ByteRange { offset: 0, length: size });
        let offset = offset.min(size);
        ByteRange { offset, length: length.min(size - offset) }
    }
}

/// Where the bytes of an input are. Several inputs may be in the same file, or be the same bytes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Locator {
    /// A file below the root, or a member of an archive.
    Bytes(FilePart),
    /// A row of a Parquet file below the root.
    Row {
        /// The whole file.
        file: FilePart,
        /// The index of the row in it.
        row: u64,
        /// The index of the image in its row, if that has a list.
        element: Option<u32>,
        /// The size of the image.
        bytes: u64,
    },
    /// An entry of a list: an absolute path, an S3 address or a URL. It may be outside the root.
    Address(Arc<str>),
    /// A member of a compressed archive below the root.
    Compressed {
        /// The whole file.
        file: FilePart,
        /// The member's place in the decompressed archive.
        range: ByteRange,
    },
}

impl Locator {
    /// Returns the size of the input, if the listing knows it.
    pub fn bytes(&self) -> Option<u64> {
        match self {
            Locator::Bytes(part) => Some(part.span().length),
            Locator::Row { bytes, .. } => Some(*bytes),
            Locator::Compressed { range, .. } => Some(range.length),
            Locator::Address(_) => None,
        }
    }

    /// Returns its address, if that is a URL.
    pub fn url(&self) -> Option<&Arc<str>> {
        match self {
            Locator::Address(address) if is_url(address) => Some(address),
            _ => None,
        }
    }

    /// Returns the shard that contains the input.
    pub fn shard(&self) -> Option<&RelativePath> {
        match self {
            Locator::Bytes(part) => part.range.map(|_| &part.path),
            Locator::Row { file, .. } | Locator::Compressed { file, .. } => Some(&file.path),
            Locator::Address(_) => None,
        }
    }
}

/// Tells the cursors of one job apart: that of its root, and one for each shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CursorId(pub u32);

impl CursorId {
    /// The cursor that walks the root.
    pub const ROOT: CursorId = CursorId(0);
}

/// A place in a root or a shard, from which any node can continue listing it. The default is the
/// start of the root.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cursor {
    /// The place itself, which is opaque to the scheduler.
    #[serde(with = "crate::bytes")]
    pub position: Arc<[u8]>,
    /// The size of the whole shard, in bytes. Small shards are read in runs.
    #[serde(deserialize_with = "since_v3")]
    pub shard_bytes: u64,
    /// Whether the job's table has rows for some members of the shard, so that each member must be
    /// looked up.
    #[serde(deserialize_with = "since_v3")]
    pub needs_lookup: bool,
}

impl Cursor {
    /// Returns the cursor at this `position` of a root.
    pub fn at(position: Arc<[u8]>) -> Cursor {
        Cursor { position, ..Cursor::default() }
    }
}

/// One input of a page.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedFile {
    /// The `file` of its row. It need not be unique.
    pub key: String,
    /// Its ground-truth label, if the dataset has one for it.
    pub truth: Option<String>,
    /// Where it is, or the message of its error row if it could not be examined.
    pub locator: Result<Locator, String>,
    /// Its values of [`Selection::kept`], if there are any.
    pub kept: Option<RowBytes>,
    /// Set if the job writes a table.
    pub identity: Option<Identity>,
    /// See [`Outcome::Retained`].
    pub is_retained: bool,
}

impl ListedFile {
    /// Describes an input without a true label, kept values or an identity.
    pub fn new(key: String, locator: Result<Locator, String>) -> ListedFile {
        ListedFile { key, truth: None, locator, kept: None, identity: None, is_retained: false }
    }

    /// Identifies it as an entry of a list, which resolves to `address`. That is enough for a URL,
    /// whose image counts as constant. Files and objects also need [`Identity::stamped`].
    pub fn entry_identity(&self, address: &str) -> Identity {
        Identity {
            revision: hash(&(&self.key, &self.truth, &self.kept)),
            content: hash(&()),
            variant: hash(&self.kept),
            ..Identity::new(IdentityKind::Entry, without_signature(address).as_bytes())
        }
    }

    /// Returns what the lookup of its earlier row needs, if the job writes a table.
    pub fn named_identity(&self) -> Option<NamedIdentity> {
        let name = match &self.locator {
            // A URL has no other name, and may be long.
            Ok(Locator::Address(address)) if is_url(address) => "",
            Ok(Locator::Address(address)) => address,
            _ => &self.key,
        };
        Some(NamedIdentity { identity: self.identity?, name: name.into() })
    }

    /// Returns its outcome in a job that writes a table, if that needs no task.
    pub fn settled_outcome(&self) -> Option<Outcome> {
        match (&self.locator, self.identity?.kind) {
            _ if self.is_retained => Some(Outcome::Retained),
            (Ok(_), _) => None,
            (Err(reason), IdentityKind::Invalid) => Some(Outcome::Error(reason.clone())),
            (Err(reason), _) => Some(Outcome::Unavailable(reason.clone())),
        }
    }
}

impl Stored for Vec<ListedFile> {
    const FORMAT: StoredFormat = StoredFormat { name: "page of inputs", tag: *b"inp" };
}

/// A file of the first page, by which other nodes recognize that they have the same directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Witness {
    /// The path of the file below the job's root.
    pub path: RelativePath,
    /// Its size and time when it was hashed.
    pub stamp: FileStamp,
    /// The digest of its content, or of the start of a large file. A repeated run has none, because
    /// it reads no unchanged file.
    pub digest: Option<Digest>,
}

/// The directory of a job, or its prefix in a bucket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Source {
    /// An absolute path or `s3://BUCKET/PREFIX`, without `.`, `..` or a trailing slash.
    pub root: Arc<str>,
    /// What is read below the root.
    pub selection: Arc<Selection>,
    /// `None` until the first page is committed. Empty if none of its files could be read.
    pub witnesses: Option<Vec<Witness>>,
}

impl Source {
    /// Returns whether a node with these `shares` can work on it. An uploaded list may name any.
    pub fn is_within(&self, shares: &[String]) -> bool {
        shares.iter().any(|share| self.selection.uploaded.is_some() || is_below(&self.root, share))
    }
}

/// Whether a node can read a [`Source`]. Each reason is a phrase that follows the node's name, as
/// in "cannot open /data: permission denied".
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Access {
    /// The node has the directory that the witnesses describe.
    Ready,
    /// The witnesses are missing or have changed. The node may have another directory, so it may
    /// list only once it has read an input.
    Unconfirmed(String),
    /// The root is a readable directory with entries, and there are no witnesses yet. Nodes that
    /// have the same directory report the same fingerprint.
    Listable(Digest),
    /// The root is not below one of the node's shares.
    NotShared,
    /// The root is missing, unreadable or empty, or is another directory than the listed one.
    Unusable(String),
    /// The mount or the store does not respond.
    Unavailable(String),
    /// The store answers, but its listing cannot be completed. The job fails unless another node
    /// can go on.
    Broken(String),
}

/// Identifies one read of a range of a shard within its job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ReadId {
    /// The term of the leader that has ordered the read.
    pub term: Term,
    /// Counts the reads that this leader has ordered.
    pub counter: u64,
}

/// Asks a node for the next page of a job's inputs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListRequest {
    /// The job whose inputs are listed.
    pub job: JobId,
    /// Its root, as the coordinator knows it.
    pub source: Source,
    /// The root or the shard to list.
    pub id: CursorId,
    /// Where to begin.
    pub cursor: Cursor,
    /// The replicas of [`Selection::uploaded`].
    pub uploaded: Option<LocatedBlob>,
    /// The inputs of a page that is lost, to list exactly as many again.
    pub lost_inputs: Option<Range<u32>>,
    /// Set if the request carries out a [`ShardRead`](crate::splits::ShardRead).
    pub read: Option<ReadId>,
}

/// The reply to a [`ListRequest`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedPage {
    /// The inputs after the cursor, in order.
    pub files: Vec<ListedFile>,
    /// What else the node has found.
    pub findings: Findings,
    /// The identities of [`Findings::shards`], if the job writes a table.
    pub shard_identities: Vec<NamedIdentity>,
    /// Whether the node has read the images of `files` too.
    pub has_images: bool,
    /// Set if a shard could not be read. The page has its error row, which needs more evidence.
    pub failure: Option<ShardFailure>,
    /// Why the store that some entries name is down. No task tries those that have a result.
    pub outage: Option<String>,
}

/// What a page adds to the listing of its job, apart from inputs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Findings {
    /// Where the next page begins. `None` at the end of the root or the shard.
    pub next: Option<Cursor>,
    /// The start of each shard that the page has found in the root.
    pub shards: Vec<Cursor>,
    /// The entries since the previous page that are no inputs.
    pub skipped: Skipped,
    /// The number of inputs that the coordinator has left out, because they have a row already.
    pub unchanged: u64,
    /// The serials of the earlier rows that belong to the inputs and shards of the page.
    pub claimed: Vec<Range<u64>>,
    /// Only the first page of a job has it.
    pub survey: Option<Survey>,
    /// The kept columns as the page has them. Empty if they do not widen those of the job.
    pub kept: Vec<KeptColumn>,
}

/// What the first page has learned about the whole dataset.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Survey {
    /// Some of its files.
    pub witnesses: Vec<Witness>,
    /// The number of files that its table of labels names.
    pub labelled_files: u64,
    /// The job's selection, with the column and the types that the first shard has.
    pub selection: Selection,
}

/// A failed read of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardFailure {
    /// Whether the store has answered for one of the job's witnesses right afterwards.
    pub has_reached_store: bool,
}

/// An input that the worker reads in place.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SharedFile {
    /// The job in whose [`Source`] it is.
    pub job: JobId,
    /// Its index in that job.
    pub index: u32,
    /// See [`ListedFile::locator`].
    pub locator: Result<Locator, String>,
    /// Whether it must come from the store, even if the node holds it: it shows that the store works.
    pub is_control: bool,
}

impl FileStamp {
    /// Returns whether a file that was listed with this stamp is unchanged if it now has `actual`.
    pub fn matches(self, actual: FileStamp) -> bool {
        self == actual || failpoints::is_active(Failpoint::ChangedFileIgnored)
    }
}
