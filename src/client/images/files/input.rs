//! A file under the user's paths, and what may happen to it during a long run.

use std::fs::Metadata;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use dlc_protocol::types::Digest;
use dlc_source::{FileError, RootError};
use dlc_util::progress;
use parking_lot::Mutex;

use crate::images::cache::fingerprint;

/// Why a path does not yield input files, or no longer does.
#[derive(Debug, thiserror::Error)]
pub enum InputError {
    /// The only path does not exist.
    #[error("cannot read {0}: no such file or directory")]
    NotFound(PathBuf),
    /// One of several paths does not exist. The shell may have split an argument.
    #[error(
        "cannot read {0}: no such file or directory. Put quotes around an argument that has \
         spaces"
    )]
    NotFoundAmongSeveral(PathBuf),
    /// The path is an S3 address.
    #[error("cannot read {0}: only jobs read buckets, so use `node --share {0}` and `infer`")]
    InBucket(PathBuf),
    /// The path is not accessible.
    #[error("cannot read {path}: {cause}")]
    Unreadable {
        /// The file or directory.
        path: PathBuf,
        /// The underlying error.
        cause: io::Error,
    },
    /// A directory cannot be listed, or has failed while it was listed.
    #[error(transparent)]
    Root(#[from] RootError),
    /// The directory has no files, or only ignored ones.
    #[error("the directory {0} has no files: is its disk mounted?")]
    EmptyDirectory(PathBuf),
    /// A directory vanished, was emptied or was replaced after it was listed.
    #[error(
        "the directory {path} disappeared during the run ({cause}): check that its disk is \
         mounted, and run the same command again to continue"
    )]
    Lost {
        /// The directory.
        path: PathBuf,
        /// The error of the file that could not be read.
        cause: io::Error,
    },
    /// The file's label may belong to its earlier content.
    #[error("{0} has changed since it was classified: run the same command again")]
    Changed(PathBuf),
}

/// A directory as it was when its files were found.
pub(super) struct Directory {
    /// The path as the user knows it.
    path: PathBuf,
    canonical: PathBuf,
    device: u64,
    inode: u64,
}

impl Directory {
    pub(super) fn new(path: &Path) -> io::Result<Directory> {
        let canonical = path.canonicalize()?;
        let metadata = path.metadata()?;
        Ok(Directory {
            path: path.into(),
            canonical,
            device: metadata.dev(),
            inode: metadata.ino(),
        })
    }

    /// Returns whether the path still leads to this directory, and that can be listed and is not
    /// empty. An unmounted share leaves another directory behind.
    fn is_present(&self) -> bool {
        let is_same = |now: Metadata| now.dev() == self.device && now.ino() == self.inode;
        self.path.metadata().is_ok_and(is_same)
            && self.path.read_dir().is_ok_and(|mut entries| matches!(entries.next(), Some(Ok(_))))
    }
}

/// A file under the user's paths.
pub struct InputFile {
    /// The path as the user knows it, starting with one of the arguments.
    pub path: PathBuf,
    directory: Arc<Directory>,
    /// Set if the directory walk already failed on this entry.
    pub(super) problem: Option<Box<FileError>>,
    /// The modification time of the content that was classified.
    classified: Mutex<Option<SystemTime>>,
}

impl InputFile {
    pub(super) fn new(path: PathBuf, directory: Arc<Directory>) -> InputFile {
        InputFile { path, directory, problem: None, classified: Mutex::default() }
    }

    pub(super) fn with_problem(self, problem: FileError) -> InputFile {
        InputFile { problem: Some(problem.into()), ..self }
    }

    /// Returns the absolute path. If the file itself is a symbolic link, it keeps its own name.
    pub fn canonical_path(&self) -> PathBuf {
        self.directory.canonical.join(self.path.file_name().unwrap_or_default())
    }

    /// Records `metadata` as that of the content that is classified, and returns its fingerprint.
    /// `now` must not be later than the moment of `metadata`.
    pub(crate) fn identify(&self, metadata: &Metadata, now: SystemTime) -> Option<Digest> {
        *self.classified.lock() = metadata.modified().ok();
        fingerprint(&self.canonical_path(), metadata, now)
    }

    /// Checks that the file is still the one that was classified, before its label is applied.
    ///
    /// # Errors
    /// [`InputError::Lost`], which should end the run. The others concern only this file.
    pub fn check_unchanged(&self) -> Result<(), InputError> {
        let _watch = progress::watch(&self.path);
        let classified = *self.classified.lock();
        match self.path.metadata() {
            Ok(now) if classified.is_none() || now.modified().ok() == classified => Ok(()),
            Ok(_) => Err(InputError::Changed(self.path.clone())),
            Err(cause) => Err(self.error(cause)),
        }
    }

    /// Finds out whether `cause` is a fault of this file, or its whole directory is lost.
    pub(super) fn error(&self, cause: io::Error) -> InputError {
        use ErrorKind::{
            ConnectionAborted, ConnectionReset, HostUnreachable, NetworkDown, NetworkUnreachable,
            NotConnected, TimedOut,
        };
        let _watch = progress::watch(&self.directory.path);
        // The kernel may still have the directory of a disconnected share in its cache.
        let is_disconnected = matches!(
            cause.kind(),
            ConnectionAborted
                | ConnectionReset
                | HostUnreachable
                | NetworkDown
                | NetworkUnreachable
                | NotConnected
                | TimedOut
        );
        if is_disconnected || !self.directory.is_present() {
            InputError::Lost { path: self.directory.path.clone(), cause }
        } else {
            InputError::Unreadable { path: self.path.clone(), cause }
        }
    }
}
