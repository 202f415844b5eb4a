//! The system calls that open and list files.

use std::ffi::OsString;
use std::io;
use std::os::fd::{AsFd, AsRawFd as _, OwnedFd};
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{CWD, Mode, OFlags, ResolveFlags};
use rustix::io::Errno;

use crate::progress::record_progress;

/// Names a file without opening it, so it has no effect on a pipe or a device.
pub(super) const HANDLE: OFlags = OFlags::PATH;
pub(super) const DIRECTORY_HANDLE: OFlags = HANDLE.union(OFlags::DIRECTORY);
pub(super) const LIST: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY);
/// Without `NONBLOCK`, opening a pipe waits for a writer. Reads of regular files ignore the flag.
pub(super) const READ: OFlags = OFlags::RDONLY.union(OFlags::NONBLOCK).union(OFlags::NOCTTY);

const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// Opens `path`, wherever it leads.
pub(super) fn anywhere(base: impl AsFd, path: &Path, flags: OFlags) -> Result<OwnedFd, Errno> {
    retry(|| rustix::fs::openat(&base, path, flags | OFlags::CLOEXEC, Mode::empty()))
}

/// Opens `path`, or fails with `EXDEV` if it leaves `base` or passes an absolute symbolic link.
pub(super) fn beneath(base: impl AsFd, path: &Path, flags: OFlags) -> Result<OwnedFd, Errno> {
    let path = if path.as_os_str().is_empty() { Path::new(".") } else { path };
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS;
    retry(|| rustix::fs::openat2(&base, path, flags | OFlags::CLOEXEC, Mode::empty(), resolve))
}

/// `EAGAIN` means that another process, such as a file server, holds a lease on the file. The
/// kernel revokes that in time. It also occurs if a rename races with `openat2`.
fn retry(open: impl Fn() -> Result<OwnedFd, Errno>) -> Result<OwnedFd, Errno> {
    loop {
        match open() {
            Err(Errno::AGAIN | Errno::INTR) => std::thread::sleep(RETRY_INTERVAL),
            result => {
                record_progress();
                return result;
            }
        }
    }
}

/// Returns the path of an open file, without symbolic links. This takes one system call, where
/// `realpath` takes one per component.
pub(super) fn real_path(file: &OwnedFd) -> Result<PathBuf, Errno> {
    let link = format!("/proc/self/fd/{}", file.as_raw_fd());
    let path = rustix::fs::readlinkat(CWD, link, Vec::new())?;
    Ok(OsString::from_vec(path.into_bytes()).into())
}

/// Converts the error of a read through `std`, which has no number only if memory ran out.
pub(super) fn errno(error: &io::Error) -> Errno {
    Errno::from_io_error(error).unwrap_or(Errno::NOMEM)
}
