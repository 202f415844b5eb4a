//! The directory of a dataset, and reading the files below it.
//!
//! That directory is the dataset's root. A node may read only within its [shares](crate::shares).

use std::ffi::OsStr;
use std::fs::File;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use dlc_os::progress;
use dlc_os::progress::WatchGuard;
use dlc_types::source::listing::{ByteRange, ChangeTime, FilePart, FileStamp, RelativePath};
use rustix::fs::{CWD, Dir, FileType, OFlags, Stat};
use rustix::io::Errno;

use super::confinement::{Confinement, SharedDirectories};
use super::fresh::{self, Status};
use super::open;
use crate::error::{FileError, RootError, SourceError};
use crate::progress::record_progress;
use crate::store::RootId;

/// A read is split into parts of this size, each of which counts as progress, so that a long read
/// is not mistaken for a hung mount.
const READ_BYTES_MAX: usize = 1 << 20;

/// An open directory. It keeps its file system from being unmounted, so do not hold it for long.
pub struct Root {
    pub(super) path: PathBuf,
    pub(super) handle: OwnedFd,
    pub(super) id: RootId,
    /// Keeps accesses within the directories of `--share`. `None` for a local directory of the
    /// user's own.
    confinement: Option<Confinement>,
}

impl Root {
    /// Opens a directory of the user's own. Links in it may lead anywhere.
    ///
    /// # Errors
    /// The path does not exist, or is not a directory.
    pub fn local(path: &Path) -> Result<Root, RootError> {
        fresh::refresh_path(path);
        let handle = open::anywhere(CWD, path, open::DIRECTORY_HANDLE);
        Root::new(path, handle.map_err(|cause| RootError::of_directory(path, cause))?, None)
    }

    /// Opens a directory below one of the `shares`. Nothing outside them can be read through it.
    pub(crate) fn shared(shares: &SharedDirectories, path: &Path) -> Result<Root, RootError> {
        let (handle, confinement) = Confinement::enter(shares, path)?;
        Root::new(path, handle, Some(confinement))
    }

    fn new(path: &Path, handle: OwnedFd, within: Option<Confinement>) -> Result<Root, RootError> {
        let handle = File::from(handle);
        let metadata = handle
            .metadata()
            .map_err(|error| RootError::of_directory(path, open::errno(&error)))?;
        let created = metadata.created().ok();
        let id = RootId { device: metadata.dev(), inode: metadata.ino(), created };
        Ok(Root { path: path.into(), handle: handle.into(), id, confinement: within })
    }

    /// Returns a guard to hold while accessing `path`, which reports the path on stderr if the
    /// access hangs. Returns `None` below a node's `--share`, where [`IoThreads`](crate::IoThreads)
    /// detect hangs instead.
    pub(super) fn watch(&self, path: &[u8]) -> Option<WatchGuard> {
        self.confinement.is_none().then(|| progress::watch(&self.path.join(as_path(path))))
    }

    /// Checks that the root's path still leads to this directory, and that it is readable and has
    /// entries. An empty directory may be a mount point whose file system is not mounted.
    pub(super) fn check_present(&self) -> Result<(), RootError> {
        let now = match &self.confinement {
            Some(confinement) => Root::shared(&confinement.shares, &self.path)?,
            None => Root::local(&self.path)?,
        };
        if now.id != self.id {
            return Err(RootError::Replaced(self.path.clone()));
        }
        let failed = |cause| RootError::of_directory(&self.path, cause);
        let directory = self.open_at(&self.handle, Path::new("."), open::LIST);
        for entry in directory.and_then(Dir::new).map_err(failed)? {
            if !matches!(entry.map_err(failed)?.file_name().to_bytes(), b"." | b"..") {
                return Ok(());
            }
        }
        Err(RootError::Empty(self.path.clone()))
    }

    /// Opens a regular file below the root.
    pub(super) fn open_regular(
        &self,
        path: &RelativePath,
        flags: OFlags,
    ) -> Result<OpenFile<'_>, SourceError> {
        let file = self.open_at(&self.handle, path.as_path(), flags);
        let file = file.map_err(|cause| self.blame(cause))?;
        let stat = rustix::fs::fstat(&file).map_err(|cause| self.blame(cause))?;
        if FileType::from_raw_mode(stat.st_mode) != FileType::RegularFile {
            return Err(FileError::NotRegular.into());
        }
        let change_time = fresh::change_time_of(stat.st_ctime, stat.st_ctime_nsec);
        Ok(OpenFile { root: self, file: file.into(), stamp: stamp_of(&stat), change_time })
    }

    /// Returns the stamp and the change time that a regular file has on its server now.
    pub(super) fn examine(
        &self,
        path: &RelativePath,
    ) -> Result<(FileStamp, ChangeTime), SourceError> {
        let _watch = self.watch(&path.0);
        fresh::refresh_below(&self.handle, path.as_path());
        let file = self.open_regular(path, open::HANDLE)?;
        Ok((file.stamp, file.change_time))
    }

    /// Opens the file of `part` for reading, if it still has the listed stamp.
    pub(super) fn open_listed(&self, part: &FilePart) -> Result<OpenFile<'_>, SourceError> {
        let file = self.open_regular(&part.path, open::READ)?;
        if part.stamp.matches(file.stamp) { Ok(file) } else { Err(FileError::Changed.into()) }
    }

    /// Returns the stamps of those `files` that can be examined. All of them are in `directory`,
    /// which is thus refreshed and opened only once.
    pub(super) fn stamp_siblings(
        &self,
        directory: &Path,
        files: &[&RelativePath],
    ) -> Vec<(RelativePath, (FileStamp, ChangeTime))> {
        let _watch = self.watch(directory.as_os_str().as_bytes());
        fresh::refresh_below(&self.handle, directory);
        let path = Path::new(".").join(directory);
        let Ok(handle) = self.open_at(&self.handle, &path, open::DIRECTORY_HANDLE) else {
            return Vec::new();
        };
        let names = files.iter().map(|file| file.as_path().file_name().unwrap_or_default());
        let names = Vec::from_iter(names.map(Path::new));
        let statuses = if fresh::is_worth_overlapping(&handle, names.len()) {
            fresh::overlapped_statuses(handle.as_fd(), &names)
        } else {
            let statuses = names.iter().map(|name| fresh::status(&handle, name));
            statuses.inspect(|_| record_progress()).collect()
        };
        let mut stamps = Vec::new();
        for (file, status) in files.iter().zip(statuses) {
            let stamp = match status {
                Ok(Status { file_type: FileType::RegularFile, stamp, change_time }) => {
                    Some((stamp, change_time))
                }
                // The target of a link must be refreshed, and must be within the shares.
                Ok(Status { file_type: FileType::Symlink, .. }) => self.examine(file).ok(),
                _ => None,
            };
            stamps.extend(stamp.map(|stamp| ((*file).clone(), stamp)));
        }
        stamps
    }

    pub(super) fn open_at(
        &self,
        base: &OwnedFd,
        path: &Path,
        flags: OFlags,
    ) -> Result<OwnedFd, Errno> {
        match &self.confinement {
            Some(confinement) => confinement.open(base, path, flags),
            None => open::anywhere(base, path, flags),
        }
    }

    /// Returns whether a symbolic link is allowed to lead to the canonical path `real`.
    pub(super) fn allows(&self, real: &Path) -> bool {
        self.confinement.as_ref().is_none_or(|confinement| confinement.allows(real))
    }

    /// Attributes a failed file access either to the dataset's directory or to the file. The
    /// directory is checked first, because all files fail if it is gone.
    pub(super) fn blame(&self, cause: Errno) -> SourceError {
        match RootError::of_machine(&self.path, cause).or_else(|| self.check_present().err()) {
            Some(error) => error.into(),
            None => SourceError::File(match cause {
                Errno::NOENT | Errno::NOTDIR | Errno::LOOP => FileError::Missing,
                // `Confinement::open` returns `EXDEV` for a path that leads outside the shares.
                Errno::XDEV => FileError::LeavesShares,
                _ => FileError::Unreadable(cause),
            }),
        }
    }
}

/// A regular file below a [`Root`].
pub(super) struct OpenFile<'a> {
    root: &'a Root,
    file: File,
    /// The file's size and modification time when it was opened.
    stamp: FileStamp,
    change_time: ChangeTime,
}

impl OpenFile<'_> {
    /// Reads `range`. Fails if the file has changed since it was opened.
    pub(super) fn read(self, range: ByteRange) -> Result<Vec<u8>, SourceError> {
        let failed = |error| self.root.blame(open::errno(&error));
        let ByteRange { offset, length } = range;
        let mut bytes = Vec::new();
        bytes.try_reserve_exact(length as usize).map_err(|_| self.root.blame(Errno::NOMEM))?;
        while bytes.len() < length as usize {
            // `read_to_end` would begin with small reads, and take five system calls for a
            // photograph.
            let start = bytes.len();
            bytes.resize((length as usize).min(start + READ_BYTES_MAX), 0);
            match self.file.read_exact_at(&mut bytes[start..], offset + start as u64) {
                Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => {
                    return Err(FileError::Changed.into());
                }
                result => result.map_err(failed)?,
            }
            record_progress();
        }
        let stat = rustix::fs::fstat(&self.file).map_err(|cause| self.root.blame(cause))?;
        if stamp_of(&stat) != self.stamp {
            return Err(FileError::Changed.into());
        }
        Ok(bytes)
    }
}

fn stamp_of(stat: &Stat) -> FileStamp {
    fresh::stamp_of(stat.st_size as u64, stat.st_mtime, stat.st_mtime_nsec)
}

pub(super) fn as_path(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_between_opening_and_reading_is_noticed() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("a");
        std::fs::write(&path, "x").unwrap();
        let root = Root::local(directory.path()).unwrap();
        let file = root.open_regular(&RelativePath(b"a"[..].into()), open::READ).unwrap();
        File::open(&path).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
        assert_eq!(file.read(ByteRange { offset: 0, length: 1 }), Err(FileError::Changed.into()));
    }
}
