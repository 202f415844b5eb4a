//! The errors of a [`Store`](crate::Store). They concern either a single file, or this machine's
//! access to a whole share.

use std::path::PathBuf;
use std::time::Duration;

use dlc_image::ImageError;
use dlc_types::source::address::is_in_bucket;
use dlc_types::source::listing::{Access, RelativePath};
use dlc_types::source::scheme::SchemeError;
use rustix::io::Errno;

use crate::glob::GlobError;
use crate::names::has_image_extension;
use crate::s3::{ConfigError, S3Error};
use crate::web::WebError;
use dlc_http_client::HttpConfigError;

/// Why a value of `--share` or `--writable` is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ShareError {
    /// The directory contains the cluster key or the data directory.
    #[error(
        "cannot share {share}, which contains {private}: the cluster key and the data directory \
         must stay private. Share a subdirectory, or move them"
    )]
    Private {
        /// The directory that was to be shared.
        share: PathBuf,
        /// The key file or the data directory.
        private: PathBuf,
    },
    /// The path is not absolute, normalized UTF-8, so it cannot be sent to other nodes.
    #[error("cannot share {0:?}: use an absolute path in UTF-8, without `..`")]
    InvalidPath(PathBuf),
    /// The option's value is a malformed S3 address. The message omits the address, which may hold
    /// a password.
    #[error(
        "cannot share this S3 address: use s3://BUCKET or s3://BUCKET/PREFIX, and name your own \
         server in AWS_ENDPOINT_URL"
    )]
    InvalidAddress,
    /// The value of `--share` is not a plain URL prefix. The message omits the URL, which may hold
    /// a password.
    #[error(
        "cannot share this URL: use https://HOST or https://HOST/PREFIX, without a user, a query or a \
         wildcard, or 'https://*' for all public addresses"
    )]
    InvalidUrl,
    /// The option's value is an address with an unsupported scheme.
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
    /// The file or directory exists, but cannot be opened or read.
    #[error("the file or directory cannot be read: {0}")]
    Unreadable(Errno),
    /// The path names a pipe, a device or a directory.
    #[error("not a regular file")]
    NotRegular,
    /// The file's real path is outside all directories of `--share`.
    #[error("this symbolic link leaves the shared directories: name its target, or share that too")]
    LeavesShares,
    /// A link to a directory is inside another linked directory, so a walk does not follow it.
    #[error(
        "this link to a directory is inside another linked directory, and is not followed: link to \
         its target directly"
    )]
    NestedLink,
    /// The file has changed since it was listed, or while it was read.
    #[error("the file has changed since it was found: run the same command again")]
    Changed,
    /// An S3 key has a `.` or `..` component. A server may resolve the dots, and send another
    /// object, even from outside the prefix of `--share`.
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
    /// A list names a path or an address that no `--share` covers.
    #[error("the path or address is not shared: add its directory or prefix with --share")]
    NotShared,
    /// The path or address that the entry of a list names does not exist.
    #[error("no such file ({}): tried {tried:?}", explain_absence(tried))]
    EntryMissing {
        /// The absolute path or the address, with secrets redacted. The message puts it last and in
        /// quotes, so that such errors form one group in a summary.
        tried: String,
    },
    /// A URL in a list has a user name or query parameters, but no scheme.
    #[error("the entry is a URL without a scheme: begin it with https: or http:")]
    NoScheme,
    /// An address in a list has an unsupported scheme.
    #[error(transparent)]
    Scheme(#[from] SchemeError),
    /// The file that the entry of a list names has more than this many bytes.
    #[error("the file exceeds {} MiB", .0 >> 20)]
    TooLarge(u64),
    /// This node has too little memory for the file.
    #[error(transparent)]
    Memory(ImageError),
    /// The URL was not downloaded.
    #[error(transparent)]
    Web(#[from] WebError),
    /// The shard of the input cannot be decoded, for this reason.
    #[error("cannot read its shard: {0}")]
    Shard(String),
}

impl FileError {
    /// Returns whether the error is a property of the file, and not a transient fault of its
    /// storage. A file that is too large for this node's memory counts too.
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
    /// The path, or its real path, is outside all locations of `--share`.
    #[error("cannot read {0}, which is outside the shared directories: add it with --share")]
    NotShared(PathBuf),
    /// A location of `--share` cannot be used. A directory may have come to contain the cluster key
    /// or the data directory since the node started, for example through a new symbolic link. For a
    /// bucket, the AWS configuration may be unusable.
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
    /// A sample file, by which nodes check that they see the same dataset, has its listed size and
    /// modification time, but different content. Contains the dataset's directory and the file.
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
    /// An access to this share has made no progress for this long.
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
    /// The files can be listed, but are not a dataset that the job can use. Contains the message of
    /// a `DatasetError`, which the crate `dlc-datasets` defines.
    #[error("{0}")]
    Dataset(String),
}

impl RootError {
    /// Returns [`RootError::Unavailable`] if `cause` is a fault of this machine or its mount, and
    /// `None` if `cause` may concern a single file.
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
            // Like `openat2`, this crate reports a path that leaves the shares as `EXDEV`.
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
            RootError::Glob(..) | RootError::Dataset(_) => Access::Broken(self.to_string()),
            // A node checks only paths below its shares, so `NotShared` means that a link leaves
            // them.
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
    /// The error concerns only the file.
    #[error(transparent)]
    File(#[from] FileError),
    /// The error concerns the whole directory.
    #[error(transparent)]
    Root(#[from] RootError),
}
