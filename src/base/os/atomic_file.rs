//! Atomic file writes: a file appears either complete or not at all.
//!
//! The file is written under a temporary name in the same directory and then renamed. It inherits
//! the permissions, owner and extended attributes of the file that it replaces. A new file written
//! by root belongs to the owner of its directory. Directories, devices and pipes are rejected.
//! So are the [links of other users](crate::links).

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::{File, Metadata, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags, XattrFlags, fsetxattr, lgetxattr, llistxattr};

use crate::links::{self, IfMissing, LinkError};

/// Linux's limit on the list of extended attribute names, and on each value.
const XATTR_BYTES_MAX: usize = 64 << 10;

/// The temporary files that this process has not yet renamed or removed.
static UNFINISHED: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

/// Why a local file could not be written.
#[derive(Debug, thiserror::Error)]
pub enum WriteError {
    /// The path names a directory.
    #[error("{0:?} is a directory: specify a file in it")]
    IsDirectory(PathBuf),
    /// The path has no final component.
    #[error("{0:?} is not a file name")]
    NoFileName(PathBuf),
    /// The path is a symbolic link whose target does not exist.
    #[error("{0:?} is a dangling symbolic link: remove the link, or specify another file")]
    DanglingLink(PathBuf),
    /// The path cannot be resolved, or leads through a link of another user.
    #[error(transparent)]
    Link(#[from] LinkError),
    /// The path names a device, a pipe or a socket.
    #[error("{0:?} is not a regular file: specify another file")]
    NotRegular(PathBuf),
    /// The path names an open file descriptor, as `/dev/stdout` does.
    #[error("{0:?} is an open file descriptor, which cannot be replaced: specify a file")]
    Descriptor(PathBuf),
    /// The file system of this path is full.
    #[error("{0}: {1}: free some space, or specify a file on another disk")]
    DiskFull(String, io::Error),
    /// Any other I/O error on this path.
    #[error("{0}: {1}")]
    Io(String, io::Error),
}

/// Removes all temporary files. Call this before exiting, because that does not run the destructors
/// of other threads.
pub fn remove_unfinished() {
    for path in std::mem::take(&mut *UNFINISHED.lock()) {
        let _ = std::fs::remove_file(path);
    }
}

/// Atomically creates or replaces the file `target_path` with `bytes`.
///
/// # Errors
///
/// Fails if the path cannot refer to a regular file, or if the file cannot be written.
pub fn write(target_path: impl AsRef<Path>, bytes: &[u8]) -> Result<(), WriteError> {
    let target = AtomicFile::new(target_path)?;
    let mut file = target.create()?;
    file.write_all(bytes).map_err(|error| target.error(error))?;
    target.commit()
}

/// A pending atomic write. Dropping it without [`AtomicFile::commit`] removes the temporary file.
pub struct AtomicFile {
    /// The path as the user typed it, for messages.
    pub display_path: String,
    /// The destination, with its symbolic links resolved.
    path: PathBuf,
    temporary: PathBuf,
    /// The file that is being replaced, if there is one.
    replaced: Option<Metadata>,
}

impl AtomicFile {
    /// Prepares a write to `target_path`. Its directory is not checked until
    /// [`AtomicFile::create`].
    ///
    /// # Errors
    ///
    /// Fails if the path has no file name, or is a directory, a special file or a dangling link.
    /// Also fails if it leads through a link that another user may have planted.
    pub fn new(target_path: impl AsRef<Path>) -> Result<AtomicFile, WriteError> {
        let path = target_path.as_ref();
        if path.is_dir() || path.as_os_str().as_bytes().ends_with(b"/") {
            return Err(WriteError::IsDirectory(path.into()));
        }
        if path.file_name().is_none() {
            return Err(WriteError::NoFileName(path.into()));
        }
        let display_path = path.display().to_string();
        let resolved = links::resolve(path)?;
        // The kernel may refuse a link for reasons of its own. It also knows where a link such as
        // `/dev/stdout` leads, whose target has no path.
        match std::fs::metadata(path) {
            Ok(found) if !found.is_file() => return Err(WriteError::NotRegular(path.into())),
            // Replacing the file would lose what the descriptor has written, and will write.
            Ok(_) if is_descriptor(path) => return Err(WriteError::Descriptor(path.into())),
            Ok(_) => {}
            Err(error) if error.kind() != ErrorKind::NotFound => {
                return Err(WriteError::Io(display_path, error));
            }
            Err(_) if path.is_symlink() => return Err(WriteError::DanglingLink(path.into())),
            Err(_) => {}
        }
        if resolved.file_name().is_none() {
            return Err(WriteError::NoFileName(path.into()));
        }
        // The text of a link such as `/proc/1/root` does not say where it leads.
        let parent = identify_parent(path).filter(|_| !path.is_symlink());
        if parent.is_some() && parent != identify_parent(&resolved) {
            return Err(WriteError::NotRegular(path.into()));
        }
        let replaced = match links::examine(&resolved) {
            Ok(Some(found)) if !found.is_file() => return Err(WriteError::NotRegular(path.into())),
            Ok(replaced) => replaced,
            Err(error) => return Err(WriteError::Io(display_path, error)),
        };
        let temporary = resolved.with_file_name(temporary_name());
        Ok(AtomicFile { display_path, path: resolved, temporary, replaced })
    }

    /// Returns the destination, with its symbolic links resolved.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns whether the destination was a file with content when it was resolved.
    pub fn replaces_content(&self) -> bool {
        self.replaced.as_ref().is_some_and(|found| found.len() > 0)
    }

    /// Removes the temporary file, so that the write leaves no trace until the next
    /// [`AtomicFile::create`].
    pub fn discard(&self) {
        // Fails harmlessly after `commit`, which has renamed the file.
        let _ = std::fs::remove_file(&self.temporary);
    }

    /// Converts an I/O error into one that names the file, with advice if the disk is full.
    pub fn error(&self, error: io::Error) -> WriteError {
        match error.kind() {
            ErrorKind::StorageFull => WriteError::DiskFull(self.display_path.clone(), error),
            _ => WriteError::Io(self.display_path.clone(), error),
        }
    }

    /// Creates the temporary file, discarding any earlier one.
    ///
    /// # Errors
    ///
    /// Fails if it cannot be created, or cannot be given the owner of the file that it replaces.
    pub fn create(&self) -> Result<File, WriteError> {
        self.create_temporary().map_err(|error| self.error(error))
    }

    fn create_temporary(&self) -> io::Result<File> {
        UNFINISHED.lock().insert(self.temporary.clone());
        // The file exists after an earlier call, as when a download switches replicas.
        self.discard();
        let mode = self.replaced.as_ref().map_or(0o666, Metadata::mode);
        let directory = self.open_directory()?;
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let name = file_name(&self.temporary);
        let file =
            File::from(rustix::fs::openat(&directory, name, flags, Mode::from_raw_mode(mode))?);
        if let Some(replaced) = &self.replaced {
            let chown_result = copy_owner(&file, replaced);
            // Failing to preserve the owner is an error, but a changed group is tolerated.
            if file.metadata()?.uid() != replaced.uid() {
                chown_result?;
            }
            file.set_permissions(Permissions::from_mode(mode))?;
            copy_xattrs(&self.path, &file);
        } else if rustix::process::geteuid().is_root() {
            // Some file systems do not allow even root to change the owner.
            let _ = copy_owner(&file, &directory.metadata()?);
        }
        Ok(file)
    }

    /// Renames the temporary file to its final name. If the file is the only copy of its data, the
    /// caller must sync it first.
    ///
    /// # Errors
    ///
    /// Fails if the rename fails.
    pub fn commit(&self) -> Result<(), WriteError> {
        let directory = self.open_directory().map_err(|error| self.error(error))?;
        rustix::fs::renameat(
            &directory,
            file_name(&self.temporary),
            &directory,
            file_name(&self.path),
        )
        .map_err(|error| self.error(error.into()))
    }

    fn open_directory(&self) -> io::Result<File> {
        links::open_directory(&self.path.with_file_name(""), IfMissing::Fail).map(File::from)
    }
}

/// Returns whether `path` is a link in `/proc`, or leads to such a link.
fn is_descriptor(path: &Path) -> bool {
    let Ok(target) = std::fs::read_link(path) else { return false };
    let directory = Path::new(".").join(path).with_file_name("");
    directory.canonicalize().is_ok_and(|real| real.starts_with("/proc"))
        || is_descriptor(&directory.join(target))
}

/// Returns the device and the inode of the directory that has `path`, if that directory exists.
fn identify_parent(path: &Path) -> Option<(u64, u64)> {
    let found = Path::new(".").join(path).with_file_name("").metadata().ok()?;
    Some((found.dev(), found.ino()))
}

fn file_name(path: &Path) -> &OsStr {
    path.file_name().expect("`AtomicFile::new` has checked that")
}

/// Returns a file name with 128 random bits, which no other process will choose. A process id could
/// repeat across the machines and containers that share a directory. The target's name is left out,
/// because it may already have the maximum length.
fn temporary_name() -> String {
    let mut random = [0; 16];
    getrandom::fill(&mut random).expect("kernel randomness");
    format!(".dlc.{:032x}.part", u128::from_le_bytes(random))
}

/// Changes the owner and group of `file` to those of `template`.
fn copy_owner(file: &File, template: &Metadata) -> io::Result<()> {
    let current = file.metadata()?;
    if (current.uid(), current.gid()) == (template.uid(), template.gid()) {
        return Ok(());
    }
    fchown(file, Some(template.uid()), Some(template.gid()))
}

/// Copies the extended attributes, in which file managers store tags and ratings. Errors are
/// ignored, because the destination file system may not support them.
fn copy_xattrs(from: &Path, to: &File) {
    let mut names = vec![0; XATTR_BYTES_MAX];
    let mut value = vec![0; XATTR_BYTES_MAX];
    let length = llistxattr(from, &mut names[..]).unwrap_or_default();
    for name in names[..length].split(|byte| *byte == 0) {
        if let Ok(length) = lgetxattr(from, name, &mut value[..]) {
            let _ = fsetxattr(to, name, &value[..length], XattrFlags::empty());
        }
    }
}

impl Drop for AtomicFile {
    fn drop(&mut self) {
        self.discard();
        UNFINISHED.lock().remove(&self.temporary);
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd as _;
    use std::process::Command;

    use super::*;

    #[test]
    fn a_file_is_not_replaced_through_its_descriptor() {
        let log = tempfile::NamedTempFile::new().unwrap();
        let result = write(format!("/dev/fd/{}", log.as_raw_fd()), b"new");
        assert!(matches!(result, Err(WriteError::Descriptor(_))), "{result:?}");
    }

    #[test]
    fn a_link_that_appears_after_the_check_is_not_followed() {
        let root = tempfile::tempdir().unwrap();
        let at = |name: &str| root.path().join(name);
        std::fs::create_dir(at("private")).unwrap();
        std::fs::write(at("private/file"), "secret").unwrap();
        let targets = ["file", "directory/file"].map(|name| AtomicFile::new(at(name)).unwrap());
        std::os::unix::fs::symlink("private/file", at("file")).unwrap();
        std::os::unix::fs::symlink("private", at("directory")).unwrap();
        let written = targets.map(|target| target.create().and_then(|_| target.commit()).is_ok());
        assert_eq!(written, [true, false]);
        assert_eq!(std::fs::read_to_string(at("private/file")).unwrap(), "secret");
    }

    /// The test runs itself twice as process 1 of a PID namespace. Each run leaves a file that
    /// is still being written.
    #[test]
    fn processes_with_the_same_id_do_not_share_a_temporary_file() {
        const TARGET: &str = "DLC_TEST_UNFINISHED_FILE";
        if let Some(path) = std::env::var_os(TARGET) {
            let target = AtomicFile::new(path).unwrap();
            target.create().unwrap();
            return std::mem::forget(target);
        }
        let container = || {
            let mut command = Command::new("unshare");
            command.args(["--map-root-user", "--pid", "--fork"]);
            command
        };
        if !container().arg("true").output().is_ok_and(|output| output.status.success()) {
            return test_support::skipped("`unshare` cannot create a PID namespace");
        }
        let directory = tempfile::tempdir().unwrap();
        for name in ["a.csv", "b.csv"] {
            let mut command = container();
            command.arg(std::env::current_exe().unwrap());
            command.arg("processes_with_the_same_id_do_not_share_a_temporary_file");
            let output = command.env(TARGET, directory.path().join(name)).output().unwrap();
            assert!(output.status.success(), "{output:?}");
        }
        assert_eq!(std::fs::read_dir(&directory).unwrap().count(), 2);
    }
}
