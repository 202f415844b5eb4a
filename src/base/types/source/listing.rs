//! Inputs that nodes read in place, from a directory or a bucket that their owners have shared.
//!
//! ```text
//!               List { after }             page
//! coordinator ─────────────────► a node ─────────► coordinator ──► SDFS, and one log entry
//! ```
//!
//! A node with the share lists the directory in a fixed order, one page at a time. The log has the
//! cursor, from which any other node can resume. Tasks carry [`Locator`]s, so no image passes
//! the client or SDFS.
//!
//! If the selected files are shards, each gets a cursor of its own, and several nodes read them at
//! once: see `dlc_messages::scheduler::splits`.
//!
//! Nothing here depends on how the inputs are stored. An input has a *key*, which names its row,
//! and a [`Locator`]. Only the crate `dlc-datasets` interprets locators and [`Cursor`]s.

use std::ffi::OsStr;
use std::fmt;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::sync::Arc;

use crate::migrations::ListedIdentityV5;
use serde::{Deserialize, Serialize};

use crate::encoding::stored::{Stored, StoredFormat, converted, since};
use crate::failpoints::Failpoint;
use crate::outcome::{Outcome, RowBytes};
use crate::parts::{Identity, IdentityKind, NamedIdentity, ShortDigest, hash, without_signature};
use crate::source::address::{is_below, is_url};
use crate::source::kept::KeptColumn;
use crate::source::omissions::Skipped;
use crate::source::selection::Selection;
use crate::{Digest, failpoints};

/// Maximum number of inputs in one page.
pub const PAGE_INPUTS_MAX: usize = 10_000;
/// A page takes no further file once its keys, paths, labels, kept values and errors have this many
/// bytes.
pub const PAGE_BYTES_MAX: usize = 2 << 20;
/// Maximum number of shards that one page finds.
pub const PAGE_SHARDS_MAX: usize = 256;
/// Maximum number of a job's witnesses.
pub const WITNESSES_MAX: usize = 5;

/// A path below a root, with `/` between its components. It need not be UTF-8.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RelativePath(#[serde(with = "crate::encoding::bytes")] pub Arc<[u8]>);

impl RelativePath {
    /// Borrows the bytes as a [`Path`].
    pub fn as_path(&self) -> &Path {
        Path::new(OsStr::from_bytes(&self.0))
    }
}

impl fmt::Display for RelativePath {
    /// Invalid UTF-8 is escaped, as in `\xe9`, so that such names stay distinguishable.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for chunk in self.0.utf8_chunks() {
            f.write_str(chunk.valid())?;
            fmt::Display::fmt(&chunk.invalid().escape_ascii(), f)?;
        }
        Ok(())
    }
}

impl fmt::Debug for RelativePath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.to_string())
    }
}

/// The size and the revision of a file, by which a change is detected. All mounts of a file system
/// agree on both.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FileStamp {
    /// The size in bytes.
    pub bytes: u64,
    /// The modification time of a file in milliseconds since 1970, or a hash of an object's ETag.
    pub revision: i64,
}

/// A file's ctime in nanoseconds since 1970, or 0 in a store without one.
///
/// Unlike a [`FileStamp`], no program can preserve it, so it also reveals a rename or a
/// replacement. For the same reason, it differs between the copies of a file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ChangeTime(pub i64);

/// A range of bytes in a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ByteRange {
    /// The position of the range's first byte.
    pub offset: u64,
    /// The size of the range in bytes.
    pub length: u64,
}

/// A file as it was listed, or a range of its bytes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FilePart {
    /// The path of the file below the root.
    pub path: RelativePath,
    /// The file's size and version when it was listed. If they have changed, the input gets an
    /// error row.
    pub stamp: FileStamp,
    /// The bytes to read, or `None` for the whole file.
    pub range: Option<ByteRange>,
}

impl FilePart {
    /// Creates a `FilePart` that covers the whole file at `path`.
    pub fn whole(path: RelativePath, stamp: FileStamp) -> FilePart {
        FilePart { path, stamp, range: None }
    }

    /// Locates up to `length` bytes of the same file, `offset` bytes after the file's start.
    pub fn part(&self, offset: u64, length: u64) -> FilePart {
        FilePart { range: Some(ByteRange { offset, length }), ..self.clone() }
    }

    /// Returns the bytes to read: `range` clamped to the file's size, or the whole file if `range`
    /// is `None`.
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
        /// The index of the row in the file.
        row: u64,
        /// The index of the image in its row, if the row has a list of images.
        #[serde(deserialize_with = "since::<2, _, _>")]
        element: Option<u32>,
        /// The size of the image in bytes.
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

    /// Returns the input's address, if it is a URL.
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

/// Identifies a listing cursor within a job, which has a cursor for its root and for each shard.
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
    /// The encoded position, which is opaque to the scheduler.
    #[serde(with = "crate::encoding::bytes")]
    pub position: Arc<[u8]>,
    /// The size of the whole shard in bytes, or 0 for a cursor in the root. The scheduler uses it
    /// to group small shards into a shard batch.
    #[serde(deserialize_with = "since::<3, _, _>")]
    pub shard_bytes: u64,
    /// Whether the job's table has rows for some members of the shard, so that each member must be
    /// looked up.
    #[serde(deserialize_with = "since::<3, _, _>")]
    pub needs_lookup: bool,
    /// Roughly how many of the `shard_bytes` lie before the position.
    #[serde(deserialize_with = "since::<4, _, _>")]
    pub read_bytes: u64,
    /// Whether the shard's rows will replace the rows of another revision, so that its checksum
    /// must be verified before its first input is listed.
    #[serde(deserialize_with = "since::<4, _, _>")]
    pub needs_verification: bool,
}

impl Cursor {
    /// Returns the cursor at this `position` in the root. A cursor in a shard also needs
    /// `shard_bytes` to be set.
    pub fn at(position: Arc<[u8]>) -> Cursor {
        Cursor { position, ..Cursor::default() }
    }
}

/// One input that a listing has found.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedFile {
    /// The input's name in the column `file`. It need not be unique.
    pub key: String,
    /// The input's ground-truth label, if the dataset has a label for it.
    pub truth: Option<String>,
    /// Where the image is, or the message of its error row if it could not be examined.
    pub locator: Result<Locator, String>,
    /// The input's encoded values of the columns [`Selection::kept`], if there are any.
    pub kept: Option<RowBytes>,
    /// The identity by which later runs recognize the input, if the job has `--out DIR/`.
    #[serde(deserialize_with = "converted::<6, ListedIdentityV5, _, _>")]
    pub identity: Option<Identity>,
}

impl ListedFile {
    /// Describes an input without a true label, kept values or an identity.
    pub fn new(key: String, locator: Result<Locator, String>) -> ListedFile {
        ListedFile { key, truth: None, locator, kept: None, identity: None }
    }

    /// Returns the identity of this input as a list entry that resolves to `address`. The image at
    /// a URL is assumed never to change. For a file or an S3 object, the caller must add its size
    /// and revision with [`Identity::stamped`].
    pub fn entry_identity(&self, address: &str) -> Identity {
        let entry = Identity {
            revision: hash(&(&self.key, &self.truth, &self.kept)),
            content: Identity::content_of_url(),
            variant: hash(&self.kept),
            ..Identity::new(IdentityKind::Entry, without_signature(address).as_bytes())
        };
        if is_url(address) { entry.with_url_revision(self.truth.as_deref()) } else { entry }
    }

    /// Returns whether this is an entry of a list whose row records the version of a local file.
    pub fn is_versioned_entry(&self) -> bool {
        let Ok(Locator::Address(address)) = &self.locator else { return false };
        self.identity.is_some() && address.starts_with('/')
    }

    /// Returns the identity and name by which the input's earlier row is looked up, if the job has
    /// `--out DIR/`.
    pub fn named_identity(&self) -> Option<NamedIdentity> {
        let name = match &self.locator {
            // The hash in the identity suffices to look up a URL, whose text may be long.
            Ok(Locator::Address(address)) if is_url(address) => "",
            Ok(Locator::Address(address)) => address,
            _ => &self.key,
        };
        Some(NamedIdentity { identity: self.identity?, name: name.into() })
    }

    /// Returns the input's outcome if the listing already decides it, so that no task is needed.
    /// Always returns `None` in a job without `--out DIR/`.
    pub fn settled_outcome(&self) -> Option<Outcome> {
        let kind = self.identity?.kind;
        match &self.locator {
            Ok(_) => None,
            Err(reason) if kind == IdentityKind::Invalid => Some(Outcome::Error(reason.clone())),
            Err(reason) => Some(Outcome::Unread(reason.clone())),
        }
    }
}

impl Stored for Vec<ListedFile> {
    const FORMAT: StoredFormat = StoredFormat { name: "page of inputs", tag: *b"inp" };
}

/// A sample file from the start of a job's listing, by which other nodes verify that they have the
/// same directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Witness {
    /// The path of the file below the root.
    pub path: RelativePath,
    /// The size and the revision of the file when it was sampled.
    pub stamp: FileStamp,
    /// The digest of the file's content, or of the start of a large file. `None` in a repeated run,
    /// which reads no unchanged file.
    pub digest: Option<Digest>,
}

/// The root of a job, and what the job reads there.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Source {
    /// An absolute path or `s3://BUCKET/PREFIX`, without `.`, `..` or a trailing slash.
    pub root: Arc<str>,
    /// What is read below the root.
    pub selection: Arc<Selection>,
    /// The root's witnesses. `None` until the first page is committed, and empty if no file of that
    /// page could be read.
    pub witnesses: Option<Vec<Witness>>,
}

impl Source {
    /// Returns whether a node that may read the directories `shares` can work on the dataset. For
    /// an uploaded list any share suffices, because its entries may be anywhere.
    pub fn is_within(&self, shares: &[String]) -> bool {
        shares.iter().any(|share| self.selection.uploaded.is_some() || is_below(&self.root, share))
    }
}

/// Whether a node can read a [`Source`]. Each reason is a phrase that follows the node's name, as
/// in "cannot open /data: permission denied".
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Access {
    /// The node has the directory that was listed, as its witnesses show.
    Ready,
    /// The witnesses are missing or have changed. The path might lead to a different directory on
    /// this node, so the node is not asked to list it until it has read one of the job's inputs
    /// successfully.
    Unconfirmed(String),
    /// The root is a readable directory with entries, and no witnesses have been chosen yet. Nodes
    /// that have the same directory report the same fingerprint.
    Listable(Digest),
    /// The dataset is in none of the node's shares.
    NotShared,
    /// The root is missing, unreadable or empty, or is not the directory that was listed.
    Unusable(String),
    /// The mount or the store does not respond.
    Unavailable(String),
    /// The store answers, but its listing cannot be completed. The job fails unless another node
    /// can go on.
    Broken(String),
}

/// The reply to the coordinator's request for the next page.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedPage {
    /// The inputs after the cursor, in order.
    pub files: Vec<ListedFile>,
    /// The next cursor, and what the node has found apart from inputs.
    pub findings: Findings,
    /// The identities by which the rows of earlier runs are looked up for [`Findings::shards`], if
    /// the job has `--out DIR/`.
    pub shard_identities: Vec<NamedIdentity>,
    /// Whether the node has read the images of `files` too.
    pub has_images: bool,
    /// The failure, if a shard could not be read. The page then has the shard's error row, which
    /// the coordinator accepts only with evidence that the shard is at fault.
    pub failure: Option<ShardFailure>,
    /// The error, if a store that some list entries refer to is down. Affected entries that have an
    /// earlier result then fail at once, so that no task waits for the store's timeouts.
    pub outage: Option<String>,
    /// If the request was for digests, one for each of its files. `None` for an unreadable file.
    pub digests: Vec<Option<ShortDigest>>,
}

/// What one page has found, apart from inputs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Findings {
    /// Where the next page begins. `None` at the end of the root or the shard.
    pub next: Option<Cursor>,
    /// A cursor at the start of each shard in this page.
    pub shards: Vec<Cursor>,
    /// The directory entries since the previous page that are not inputs.
    pub skipped: Skipped,
    /// The number of inputs that the coordinator has left out, because they have a row already.
    pub unchanged: u64,
    /// The serials of the earlier rows that the inputs and shards of the page claim. A row that no
    /// page claims belongs to a vanished input.
    pub claimed: Vec<Range<u64>>,
    /// The facts about the whole dataset. Only the first page of a job has them.
    pub survey: Option<Survey>,
    /// The types of the kept columns in this page. Empty if they do not widen the job's types.
    #[serde(deserialize_with = "since::<2, _, _>")]
    pub kept: Vec<KeptColumn>,
    /// For a page of the root, the estimated size of the shards after the page that the job must
    /// read. `None` while the node has not counted them all.
    #[serde(deserialize_with = "since::<4, _, _>")]
    pub unlisted_bytes: Option<u64>,
    /// Whether the page has only the error row of a shard of which nothing could be read.
    #[serde(deserialize_with = "since::<4, _, _>")]
    pub is_unreadable: bool,
}

impl Findings {
    /// Returns the total size of [`Findings::shards`] in bytes.
    pub fn shard_bytes(&self) -> u64 {
        self.shards.iter().map(|shard| shard.shard_bytes).fold(0, u64::saturating_add)
    }
}

/// Returns `value * numerator / denominator` without overflow, or `None` if `denominator` is 0.
pub fn scale(value: u64, numerator: u64, denominator: u64) -> Option<u64> {
    let scaled = (u128::from(value) * u128::from(numerator)).checked_div(denominator.into())?;
    Some(scaled.try_into().unwrap_or(u64::MAX))
}

/// What the first page of a listing has learned about the whole dataset.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Survey {
    /// The root's witnesses.
    pub witnesses: Vec<Witness>,
    /// The number of files that the dataset's table of labels names.
    pub labelled_files: u64,
    /// The files and columns that the job reads, with the input column and the column types
    /// resolved from the first shard.
    pub selection: Selection,
}

/// A failed read of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardFailure {
    /// Whether the store answered a request for a [`Witness`] right afterwards, so that it is not
    /// down.
    pub has_reached_store: bool,
}

impl FileStamp {
    /// Returns whether a file that was listed with this size and version is unchanged if it now has
    /// `actual`.
    pub fn matches(self, actual: FileStamp) -> bool {
        self == actual || failpoints::is_active(Failpoint::ChangedFileIgnored)
    }
}
