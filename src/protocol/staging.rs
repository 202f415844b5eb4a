//! The data path of an ephemeral job, which bypasses the log and the disks.
//!
//! ```text
//!          images                     number of images
//! client ──────────► its node (holder) ──────────────► coordinator
//!        ◄──────────        │          ◄──────────────      ▲
//!           rows            │ images         rows           │ rows
//!                           └────────► workers ─────────────┘
//! ```
//!
//! The client *stages* images in the memory of its node, from where workers read them. The
//! coordinator buffers their rows until the client acknowledges them. The log records only how many
//! inputs exist, and which rows were delivered. If the holder fails, the client starts a new job
//! with the images that have no row yet. If the coordinator fails, its successor computes the
//! undelivered rows again.
//!
//! For a file that every node shares, the client stages only a [`FileReference`].

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::FRAME_MAX;
use crate::listing::{FileStamp, RelativePath};
use crate::outcome::Outcome;
use crate::types::{Digest, JobId, Term};

/// Maximum total size of the images in one [`Exchange`], in bytes.
pub const EXCHANGE_BYTES_MAX: usize = FRAME_MAX - (1 << 20);
/// Maximum number of images in one [`Exchange`].
pub const EXCHANGE_IMAGES_MAX: usize = 4_096;
/// The number of bytes that [`FileReference::header`] covers.
pub const REFERENCE_HEADER_BYTES: usize = 4_096;

/// Identifies an input of an ephemeral job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct StagedId {
    /// The job.
    pub job: JobId,
    /// The index of the input in the job.
    pub index: u32,
}

/// How the bytes of a [`StagedImage`] are to be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ImageEncoding {
    /// An image file, which the worker decodes, resizes and crops.
    File,
    /// The finished crop for the job's model: `[height, width, channels]` bytes, gray or RGB.
    Pixels {
        /// The width of the upright image before it was resized, in pixels.
        width: u32,
        /// Its height.
        height: u32,
    },
    /// An encoded [`FileReference`].
    Reference,
}

/// An image file that the worker reads from one of its shares. It reports the digest of the file
/// with the row, or else [`Outcome::Declined`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileReference {
    /// The absolute path of its directory.
    pub directory: Arc<str>,
    /// Its name.
    pub name: RelativePath,
    /// Its size and time on the client's machine.
    pub stamp: FileStamp,
    /// The digest of its first bytes there, which exposes a wrong mount.
    pub header: Digest,
}

/// The directories that every node shares.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommonShares {
    /// Their absolute paths.
    pub paths: Vec<String>,
    /// The number of nodes.
    pub nodes: u32,
}

/// An input of an ephemeral job.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StagedImage {
    /// How to read `bytes`.
    pub encoding: ImageEncoding,
    /// At most [`EXCHANGE_BYTES_MAX`] bytes.
    #[serde(with = "crate::bytes")]
    pub bytes: Arc<[u8]>,
    /// The digest of `bytes`, which the worker verifies (guarantee P6).
    pub digest: Digest,
}

impl StagedImage {
    /// Wraps `bytes`, and computes their digest.
    pub fn new(encoding: ImageEncoding, bytes: &[u8]) -> StagedImage {
        StagedImage { encoding, bytes: bytes.into(), digest: Digest::of(bytes) }
    }
}

impl fmt::Debug for StagedImage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}({} bytes, {:?})", self.encoding, self.bytes.len(), self.digest)
    }
}

/// A position in the coordinator's buffer of rows. The default is before all rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowCursor {
    /// The term of the coordinator. The position means nothing to any other.
    pub term: Term,
    /// The number of tasks whose rows come before the position.
    pub tasks: u64,
}

/// The one request that a client repeats during an ephemeral job: it stages further images,
/// acknowledges rows, asks for new ones, and renews the job's lease. It is idempotent.
///
/// The client's node keeps the images, and forwards the request as if they had been staged before.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exchange {
    /// The job.
    pub job: JobId,
    /// The number of images that were staged before, which is the index of the first of `images`.
    pub staged: u32,
    /// The next inputs of the job.
    pub images: Vec<StagedImage>,
    /// From the last [`Delivery`]. It acknowledges all rows before it.
    pub cursor: RowCursor,
}

/// The reply to an [`Exchange`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Delivery {
    /// New rows, by input index. After a takeover, an input may get a row again.
    pub rows: Vec<(u32, Outcome)>,
    /// The digests of the referenced files that were read for `rows`, by input index.
    pub digests: BTreeMap<u32, Digest>,
    /// The position after `rows`.
    pub cursor: RowCursor,
    /// The number of images that all workers together process in parallel.
    pub parallelism: u32,
    /// Where the workers can read files in place.
    pub shares: CommonShares,
}
