//! The errors that every [`Store`](crate::Store) raises: the faults of a file, and those of this
//! machine's access to a share.

use std::path::PathBuf;
use std::time::Duration;

use dlc_image::ImageError;
use dlc_protocol::address::is_in_bucket;
use dlc_protocol::listing::{Access, RelativePath};
use dlc_protocol::scheme::SchemeError;
use dlc_protocol::selection::{UnsupportedFormat, glob_like};
use dlc_sandbox::SandboxError;
use rustix::io::Errno;

use crate::content::ContentError;
use crate::glob::GlobError;
use crate::http::HttpConfigError;
use crate::names::has_image_extension;
use crate::s3::{ConfigError, S3Error};
use crate::table_kind::TableKind;
use crate::web::WebError;

/// Why a directory cannot be shared.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ShareError {
    /// It contains the cluster key or the data directory.
    #[error(
        "cannot share {share}, which contains {private}: the cluster key and the data directory \
         must stay private. Share a subdirectory, or move them"
    )]
    Private {
        /// The share.
        share: PathBuf,
        /// The key file or the data directory.
        private: PathBuf,
    },
    /// Its path cannot be sent to other nodes.
    #[error("cannot share {0:?}: use an absolute path in UTF-8, without `..`")]
    InvalidPath(PathBuf),
    /// It begins like an S3 address, but is none. It is not repeated, as it may hold a password.
    #[error(
        "cannot share this S3 address: use s3://BUCKET or s3://BUCKET/PREFIX, and name your own \
         server in AWS_ENDPOINT_URL"
    )]
    InvalidAddress,
    /// It begins like a URL, but is not a plain one. It is not repeated, as it may hold a password.
    #[error(
        "cannot share this URL: use https://HOST or https://HOST/PREFIX, without a user, a query or a \
         wildcard, or 'https://*' for all public addresses"
    )]
    InvalidUrl,
    /// It is the address of another kind of storage.
    #[error(transparent)]
    Scheme(#[from] SchemeError),
    /// The AWS variables or files are unusable.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The settings of connections to web servers are unusable.
    #[error(transparent)]
    Http(#[from] HttpConfigError),
}

/// Why one file or subdirectory cannot be an input. The message is meant for its error row.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FileError {
    /// Nothing is at the path, or at the end of its symbolic links.
    #[error("the file was deleted, or is a broken symbolic link")]
    Missing,
    /// It exists, but cannot be opened or read.
    #[error("the file or directory cannot be read: {0}")]
    Unreadable(Errno),
    /// It is a pipe, a device or a directory.
    #[error("not a regular file")]
    NotRegular,
    /// Its real path is outside all shares.
    #[error("this symbolic link leaves the shared directories: name its target, or share that too")]
    LeavesShares,
    /// See [`Walk`](crate::directory::Walk).
    #[error(
        "this link to a directory is inside another linked directory, and is not followed: link to \
         its target directly"
    )]
    NestedLink,
    /// It is not as it was found, or has changed while it was read.
    #[error("the file has changed since it was found: run the same command again")]
    Changed,
    /// A server may resolve the dots, and send another object, even from outside the share.
    #[error(
        "the key contains `/./` or `/../`, which a URL cannot address safely: copy the object to a \
         key without them"
    )]
    DotsInKey,
    /// The bucket no longer has the object.
    #[error("the object is missing: it was deleted")]
    ObjectMissing,
    /// The request for the object has failed.
    #[error(transparent)]
    Download(Box<S3Error>),
    /// The entry of a list is below no share.
    #[error("the path or address is not shared: add its directory or prefix with --share")]
    NotShared,
    /// Nothing is at this path or address, which the entry of a list names. It is redacted.
    #[error("no such file ({}): tried {tried:?}", explain_absence(tried))]
    EntryMissing {
        /// The absolute path or the address. It comes last and in quotes, so that such errors form
        /// one group in a summary.
        tried: String,
    },
    /// The entry of a list has a user or parameters, but no scheme.
    #[error("the entry is a URL without a scheme: begin it with https: or http:")]
    NoScheme,
    /// The entry of a list has another scheme.
    #[error(transparent)]
    Scheme(#[from] SchemeError),
    /// The entry of a list has more than this many bytes.
    #[error("the file exceeds {} MiB", .0 >> 20)]
    TooLarge(u64),
    /// This node has too little memory for the file.
    #[error(transparent)]
    Memory(ImageError),
    /// The URL was not downloaded.
    #[error(transparent)]
    Web(#[from] WebError),
    /// The shard of the input cannot be decoded.
    #[error("cannot read its shard: {0}")]
    Content(Box<ContentError>),
    /// The decoder of its shard has failed.
    #[error("cannot read its shard: {0}")]
    Sandbox(SandboxError),
}

impl FileError {
    /// Returns whether it describes the file itself, and not a passing fault of its storage.
    pub(crate) fn is_lasting(&self) -> bool {
        use FileError::{Changed, LeavesShares, Missing, NotRegular, TooLarge, Unreadable};
        const CAUSES: [Errno; 4] = [Errno::ACCESS, Errno::PERM, Errno::NAMETOOLONG, Errno::INVAL];
        match self {
            FileError::Memory(_) => true,
            FileError::EntryMissing { tried } => !is_in_bucket(tried),
            Unreadable(cause) => CAUSES.contains(cause),
            _ => matches!(self, Missing | NotRegular | LeavesShares | Changed | TooLarge(_)),
        }
    }
}

/// Names the likely reason why nothing is at the `path` that the entry of a list names.
fn explain_absence(path: &str) -> &'static str {
    let mut first_fields = path.match_indices([' ', '\t', ',', ';']).map(|(end, _)| &path[..end]);
    if first_fields.any(|field| has_image_extension(field.as_ref())) {
        return "if a label or another field follows the path, use a CSV file with the header \
                `path,label`";
    }
    "a relative path starts at the list's directory"
}

/// Why this machine cannot use a directory. Each message can follow the name of a node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RootError {
    /// The path, or its real path, is outside all shares.
    #[error("cannot read {0}, which is outside the shared directories: add it with --share")]
    NotShared(PathBuf),
    /// The share has come to contain the node's own files since the start.
    #[error(transparent)]
    Share(#[from] ShareError),
    /// The directory is missing or unreadable.
    #[error("cannot open {path}: {cause}")]
    Open {
        /// The directory.
        path: PathBuf,
        /// The underlying error.
        cause: Errno,
    },
    /// The directory has no entries, like a mount point without its file system.
    #[error("cannot list {0}, which is empty: is its disk mounted?")]
    Empty(PathBuf),
    /// The path leads to another directory than before.
    #[error("cannot read {0}, which was replaced by another directory: is its disk mounted?")]
    Replaced(PathBuf),
    /// This witness has its listed size and time, but another content.
    #[error(
        "cannot use {0}, which is not the listed directory ({1} has another content): check its mount"
    )]
    Different(PathBuf, RelativePath),
    /// The file system is disconnected, or this process is out of a resource.
    #[error("cannot read {path}: {cause}")]
    Unavailable {
        /// The directory.
        path: PathBuf,
        /// The underlying error.
        cause: Errno,
    },
    /// An access to the share has not returned.
    #[error(
        "cannot read {0}, which has not responded for {seconds} s: check its disk or network share",
        seconds = .1.as_secs()
    )]
    Stalled(PathBuf, Duration),
    /// A request to an S3 store has failed.
    #[error("cannot read {address}: {cause}")]
    Bucket {
        /// The prefix or the object, as `s3://BUCKET/KEY`.
        address: String,
        /// The underlying error.
        cause: Box<S3Error>,
    },
    /// This glob is unusable.
    #[error("cannot use the glob {0}: {1}")]
    Glob(String, GlobError),
    /// This file is in a format that cannot be read.
    #[error("cannot read {0}: {1}")]
    Format(PathBuf, UnsupportedFormat),
    /// This root has no images, and these two shards in different formats.
    #[error(
        "cannot read {0}, which has shards of several kinds, such as {1} and {2}: end the dataset \
         with a glob, such as '{first}' or '{second}'",
        first = glob_like(&.1.to_string()), second = glob_like(&.2.to_string())
    )]
    MixedShards(PathBuf, RelativePath, RelativePath),
    /// This root has too many images, such as this one, to skip them for its shards, such as this one.
    #[error(
        "cannot read {0}, which has both images, such as {1}, and shards, such as {2}: end the \
         dataset with a glob, such as '{images}' or '{shards}'",
        images = glob_like(&.1.to_string()), shards = glob_like(&.2.to_string())
    )]
    ImagesAndShards(PathBuf, RelativePath, RelativePath),
    /// The job names columns, but this root has images.
    #[error(
        "cannot select columns from {0}, which has image files: --column and --keep need shards or \
         a list, so give a path that ends with .tar, .parquet or .csv"
    )]
    NoColumns(PathBuf),
    /// A selected file belongs to the table in this directory.
    #[error(
        "cannot read the files of {0}: it is {1}, and only its log says which rows are current. \
         Pass it from Python: dlc.infer(model, {reader})",
        reader = .1.reader(.0)
    )]
    ManagedTable(PathBuf, TableKind),
    /// This shard does not fit the options of the job.
    #[error("cannot use {0}: {1}")]
    Selection(PathBuf, ContentError),
    /// The coordinator has sent a cursor that no listing has made.
    #[error("cannot understand the position in a shard: run the same version on all nodes")]
    InvalidCursor,
}

impl RootError {
    /// Returns the fault of this machine that `cause` shows, if it cannot be that of one file.
    pub(crate) fn of_machine(path: impl Into<PathBuf>, cause: Errno) -> Option<RootError> {
        const CAUSES: [Errno; 18] = [
            Errno::NOTCONN,
            Errno::STALE,
            Errno::TIMEDOUT,
            Errno::CONNABORTED,
            Errno::CONNREFUSED,
            Errno::CONNRESET,
            Errno::HOSTDOWN,
            Errno::HOSTUNREACH,
            Errno::NETDOWN,
            Errno::NETUNREACH,
            Errno::NOLINK,
            Errno::SHUTDOWN,
            Errno::NODEV,
            Errno::NOKEY,
            Errno::KEYEXPIRED,
            Errno::MFILE,
            Errno::NFILE,
            Errno::NOMEM,
        ];
        CAUSES.contains(&cause).then(|| RootError::Unavailable { path: path.into(), cause })
    }

    /// Classifies the failure to open or list the directory `path` itself.
    pub(crate) fn of_directory(path: impl Into<PathBuf>, cause: Errno) -> RootError {
        let path = path.into();
        match cause {
            Errno::XDEV => RootError::NotShared(path),
            Errno::IO => RootError::Unavailable { path, cause },
            _ => RootError::of_machine(&path, cause).unwrap_or(RootError::Open { path, cause }),
        }
    }

    /// Returns what a node with this error reports to the coordinator.
    pub fn access(&self) -> Access {
        match self {
            RootError::Bucket { cause, .. } if matches!(**cause, S3Error::Pagination(_)) => {
                Access::Broken(self.to_string())
            }
            RootError::Bucket { cause, .. } if cause.is_transient() => {
                Access::Unavailable(self.to_string())
            }
            RootError::Glob(..)
            | RootError::Format(..)
            | RootError::MixedShards(..)
            | RootError::ImagesAndShards(..)
            | RootError::NoColumns(_)
            | RootError::ManagedTable(..)
            | RootError::Selection(..)
            | RootError::InvalidCursor => Access::Broken(self.to_string()),
            // The path is below a share, or the node would not check it. It is a link that leaves.
            RootError::NotShared(_)
            | RootError::Share(_)
            | RootError::Bucket { .. }
            | RootError::Open { .. }
            | RootError::Empty(_)
            | RootError::Replaced(_)
            | RootError::Different(..) => Access::Unusable(self.to_string()),
            RootError::Unavailable { .. } | RootError::Stalled(..) => {
                Access::Unavailable(self.to_string())
            }
        }
    }
}

/// Why a file was not read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SourceError {
    /// It concerns the file.
    #[error(transparent)]
    File(#[from] FileError),
    /// It concerns the whole directory.
    #[error(transparent)]
    Root(#[from] RootError),
}
