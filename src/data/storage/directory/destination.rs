//! The [`Storage`] of a destination in a directory.
//!
//! Each access opens the directory again, below the directories of `--writable`, and then names one
//! file in it without following a link.

use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use dlc_os::links;
use dlc_os::links::{IfMissing, LinkError};
use dlc_tables::{Listing, Storage, StorageError, StoredFile};
use dlc_types::parts::{DestinationFile, hash};
use dlc_types::source::listing::{ByteRange, ChangeTime};
use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags};
use rustix::io::Errno;

use super::confinement::{Confinement, SharedDirectories};
use super::fresh::{self, Status};
use super::open;
use crate::error::RootError;

/// The mode of new files before the umask is applied, as in any other program.
const FILE_MODE: Mode = Mode::from_raw_mode(0o666);
const DIRECTORY_MODE: Mode = Mode::from_raw_mode(0o777);
/// How many accesses a writer may have in progress, which hides the latency of a network mount.
const CONCURRENCY: usize = 16;

#[derive(Clone)]
pub(crate) struct DirectoryDestination {
    writable: SharedDirectories,
    path: PathBuf,
}

fn of_io(error: io::Error) -> StorageError {
    of_errno(open::errno(&error))
}

impl DirectoryDestination {
    pub(crate) fn new(writable: SharedDirectories, path: &Path) -> DirectoryDestination {
        DirectoryDestination { writable, path: path.into() }
    }

    fn open(&self, path: &Path) -> Result<OwnedFd, StorageError> {
        let (handle, _) = Confinement::enter(&self.writable, path).map_err(of_root)?;
        // The confinement follows any link that stays within it, and any link on the way to it. The
        // directory must also be reachable without the links of other users.
        let identify = |handle: &OwnedFd| {
            rustix::fs::fstat(handle).map(|stat| (stat.st_dev, stat.st_ino)).map_err(of_errno)
        };
        if identify(&handle)? != identify(&open_by_trusted_links(path, IfMissing::Fail)?)? {
            return Err(of_errno(Errno::ACCESS));
        }
        open::beneath(&handle, Path::new("."), open::LIST).map_err(of_errno)
    }

    /// Opens the directory `path`, and creates it and its parents if they are missing.
    fn create_directory(&self, path: &Path) -> Result<OwnedFd, StorageError> {
        match self.open(path) {
            Err(StorageError::Missing) => {}
            result => return result,
        }
        if self.writable.paths.iter().any(|root| root == path) {
            if path.ancestors().any(|ancestor| ancestor.is_symlink() && !ancestor.exists()) {
                // The target of a broken link is not created, because a mount may be missing.
                return Err(of_errno(Errno::NOTDIR));
            }
            // The parent of a writable root may be outside the confinement.
            open_by_trusted_links(path, IfMissing::Create(0o777))?;
        } else {
            let (parent, name) =
                path.parent().zip(path.file_name()).ok_or(StorageError::Missing)?;
            make_directory(&self.create_directory(parent)?, name.as_ref())?;
        }
        self.open(path).map_err(|error| match error {
            // The path is a broken symbolic link.
            StorageError::Missing => of_errno(Errno::NOTDIR),
            error => error,
        })
    }

    fn open_file(
        directory: &OwnedFd,
        file: DestinationFile,
        flags: OFlags,
    ) -> Result<File, StorageError> {
        let flags = flags | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let opened = rustix::fs::openat(directory, file.to_string(), flags, FILE_MODE);
        Ok(opened.map_err(|cause| of_access(format!("opening {file}"), cause))?.into())
    }
}

fn open_by_trusted_links(path: &Path, if_missing: IfMissing) -> Result<OwnedFd, StorageError> {
    match links::resolve(path) {
        Ok(resolved) => links::open_directory(&resolved, if_missing).map_err(of_io),
        Err(LinkError::Untrusted(_)) => Err(of_errno(Errno::ACCESS)),
        Err(LinkError::Io(_, cause)) => Err(of_io(cause)),
    }
}

fn make_directory(parent: &OwnedFd, name: &Path) -> Result<(), StorageError> {
    match rustix::fs::mkdirat(parent, name, DIRECTORY_MODE) {
        Ok(()) | Err(Errno::EXIST) => sync(parent),
        Err(cause) => Err(of_access("creating a directory", cause)),
    }
}

/// Flushes the entries of `directory` to disk. Some network and FUSE file systems cannot sync a
/// directory, and need not.
fn sync(directory: &OwnedFd) -> Result<(), StorageError> {
    match rustix::fs::fsync(directory) {
        Ok(()) | Err(Errno::INVAL | Errno::NOTSUP | Errno::NOSYS) => Ok(()),
        Err(cause) => Err(of_access("flushing the directory", cause)),
    }
}

/// Returns the file `name`, with its size if it is a regular file of a table. Returns `None` for a
/// file that was deleted meanwhile.
fn describe(directory: &OwnedFd, name: String) -> Option<Result<StoredFile, StorageError>> {
    if DestinationFile::parse(&name).is_none() {
        return Some(Ok(StoredFile { name, bytes: None, change_time: ChangeTime::default() }));
    }
    match fresh::status(directory, name.as_ref()) {
        Ok(Status { file_type, stamp, change_time }) => {
            let bytes = (file_type == FileType::RegularFile).then_some(stamp.bytes);
            Some(Ok(StoredFile { name, bytes, change_time }))
        }
        Err(Errno::NOENT) => None,
        Err(cause) => Some(Err(of_errno(cause))),
    }
}

/// The entries of a destination whose names begin with `prefix`.
struct Entries {
    destination: DirectoryDestination,
    prefix: String,
    /// The open directory. It is `None` after an error, so that the listing begins again instead of
    /// ending early.
    open: Option<(OwnedFd, Dir)>,
}

impl Entries {
    fn open(&mut self) -> Result<&mut (OwnedFd, Dir), StorageError> {
        if self.open.is_none() {
            let directory = self.destination.open(&self.destination.path)?;
            let entries = Dir::read_from(&directory).map_err(of_errno)?;
            self.open = Some((directory, entries));
        }
        Ok(self.open.as_mut().expect("the directory is open"))
    }

    fn try_next(&mut self) -> Result<Option<StoredFile>, StorageError> {
        let prefix = self.prefix.clone();
        let (directory, entries) = self.open()?;
        for entry in entries {
            let name = entry.map_err(of_errno)?.file_name().to_string_lossy().into_owned();
            let is_wanted = name.starts_with(&prefix) && !matches!(name.as_str(), "." | "..");
            if is_wanted && let Some(file) = describe(directory, name) {
                return file.map(Some);
            }
        }
        Ok(None)
    }
}

impl Iterator for Entries {
    type Item = Result<StoredFile, StorageError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.try_next().inspect_err(|_| self.open = None).transpose()
    }
}

impl Storage for DirectoryDestination {
    fn prepare(&self) -> Result<(), StorageError> {
        match self.create_directory(&self.path) {
            // The parent takes no new entries, as in `/proc`, or the writable directory is gone.
            Err(StorageError::Missing) => {
                let access = "creating the directory".into();
                let fault = WriteFault::Access { access, cause: Errno::NOENT, remedy: CHECK_PATH };
                Err(StorageError::Unusable(fault.into()))
            }
            result => result.map(drop),
        }
    }

    fn list(&self, prefix: &str) -> Result<Listing, StorageError> {
        let mut entries = Entries { destination: self.clone(), prefix: prefix.into(), open: None };
        entries.open()?;
        Ok(Box::new(entries))
    }

    fn read(&self, file: DestinationFile, range: ByteRange) -> Result<Vec<u8>, StorageError> {
        let mut opened = Self::open_file(&self.open(&self.path)?, file, open::READ)?;
        let mut content = Vec::new();
        let start = opened.seek(SeekFrom::Start(range.offset));
        // A bad sector affects only this file, so the user must learn its name.
        let read = start.and_then(|_| opened.take(range.length).read_to_end(&mut content));
        read.map_err(|error| of_access(format!("reading {file}"), open::errno(&error)))?;
        Ok(content)
    }

    fn create(&self, name: DestinationFile, content: &[u8]) -> Result<(), StorageError> {
        let directory = self.open(&self.path)?;
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL;
        let mut file = Self::open_file(&directory, name, flags)?;
        let written = file.write_all(content).and_then(|()| file.sync_all());
        let written = written.map_err(|error| of_access("writing a file", open::errno(&error)));
        written.and_then(|()| sync(&directory)).inspect_err(|_| {
            // The files of failed attempts must not pile up, least of all on a full disk.
            let _ = rustix::fs::unlinkat(&directory, name.to_string(), AtFlags::empty());
        })
    }

    fn rename(&self, from: DestinationFile, to: DestinationFile) -> Result<(), StorageError> {
        let directory = self.open(&self.path)?;
        rustix::fs::renameat(&directory, from.to_string(), &directory, to.to_string())
            .map_err(of_rename)?;
        sync(&directory)
    }

    fn delete(&self, file: DestinationFile) -> Result<(), StorageError> {
        let directory = self.open(&self.path)?;
        match rustix::fs::unlinkat(&directory, file.to_string(), AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => sync(&directory),
            Err(cause) => Err(of_access("deleting a file", cause)),
        }
    }

    fn identify_mount(&self) -> Option<u64> {
        // A mount at or above the parent determines the parent's inode. A mount at the destination
        // itself shows in its device.
        let parent = self.path.parent()?.metadata().ok()?;
        let device = match self.path.symlink_metadata() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => parent.dev(),
            _ => self.path.metadata().ok()?.dev(),
        };
        Some(hash(&(parent.dev(), parent.ino(), device)))
    }

    fn concurrency(&self) -> usize {
        CONCURRENCY
    }
}

/// Why a destination cannot be used. Each message can follow "cannot write to DESTINATION: ".
#[derive(Debug, thiserror::Error)]
pub(crate) enum WriteFault {
    #[error(
        "it is outside the writable directories, or a symbolic link leads there: see --writable"
    )]
    NotWritable,
    #[error("its disk is full, or a quota is reached: free some space")]
    Full,
    #[error("{access} fails with \"{cause}\": {remedy}")]
    Access { access: String, cause: Errno, remedy: &'static str },
    #[error(transparent)]
    Root(RootError),
}

impl From<WriteFault> for StorageError {
    fn from(fault: WriteFault) -> StorageError {
        StorageError::Denied(fault.into())
    }
}

const CHECK_DISK: &str = "check its disk or mount";
const CHECK_RIGHTS: &str =
    "check that this node's user may read, create, rename and delete all files in and below it";
const CHECK_PATH: &str =
    "choose a path for --out that can be a directory, with no file or broken link on the way";
const CHOOSE_SHORTER_PATH: &str = "choose a shorter path for --out";
const MOUNT_WRITABLE: &str = "mount it for writing, or choose another directory for --out";
const CHOOSE_FILE_SYSTEM: &str = "its file system cannot hold a table, so choose another \
    directory for --out. If it is a mounted bucket, use its address s3://BUCKET/PREFIX/";

/// Classifies the `cause` for which an `access`, such as "deleting a file", has failed.
fn of_access(access: impl Into<String>, cause: Errno) -> StorageError {
    let fault = |remedy| WriteFault::Access { access: access.into(), cause, remedy }.into();
    match cause {
        Errno::EXIST => StorageError::Exists,
        Errno::NOENT => StorageError::Missing,
        Errno::NOSPC | Errno::DQUOT => StorageError::Full(WriteFault::Full.into()),
        Errno::ACCESS | Errno::PERM => StorageError::Denied(fault(CHECK_RIGHTS)),
        Errno::ROFS => StorageError::Unusable(fault(MOUNT_WRITABLE)),
        Errno::NOTDIR | Errno::ISDIR | Errno::LOOP => StorageError::Unusable(fault(CHECK_PATH)),
        Errno::NAMETOOLONG => StorageError::Unusable(fault(CHOOSE_SHORTER_PATH)),
        Errno::NOSYS
        | Errno::NOTSUP
        | Errno::INVAL
        | Errno::XDEV
        | Errno::ILSEQ
        | Errno::FBIG
        | Errno::MLINK => StorageError::Unusable(fault(CHOOSE_FILE_SYSTEM)),
        // XFS and ext4 report a wrong checksum and a corrupt structure with the last two.
        Errno::IO | Errno::BADMSG | Errno::UCLEAN => StorageError::Faulty(fault(CHECK_DISK)),
        _ => StorageError::Unavailable(fault(CHECK_DISK)),
    }
}

/// Classifies an error on the way to the destination, or in its listing.
fn of_errno(cause: Errno) -> StorageError {
    // `openat2` gives this error for a path that escapes its base directory.
    if cause == Errno::XDEV {
        return WriteFault::NotWritable.into();
    }
    of_access("reading the directory", cause)
}

fn of_rename(cause: Errno) -> StorageError {
    let access = "renaming a file";
    // Some mounts of buckets cannot rename onto an existing file, as each renewal of a lease does.
    if cause == Errno::EXIST {
        let fault = WriteFault::Access { access: access.into(), cause, remedy: CHOOSE_FILE_SYSTEM };
        return StorageError::Unusable(fault.into());
    }
    of_access(access, cause)
}

fn of_root(error: RootError) -> StorageError {
    match error {
        RootError::NotShared(_) => WriteFault::NotWritable.into(),
        RootError::Open { cause, .. } | RootError::Unavailable { cause, .. } => of_errno(cause),
        error => WriteFault::Root(error).into(),
    }
}
