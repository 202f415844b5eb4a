//! The system calls that open and list files.
//!
//! `record_progress` shows that the thread is not stuck in I/O, so that its caller keeps waiting.

use std::ffi::OsString;
use std::io;
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use rustix::fs::{AtFlags, CWD, FileType, Mode, OFlags, ResolveFlags, statat};
use rustix::io::Errno;

use crate::progress::record_progress;

/// Flags for a handle that only names a file, so that opening a pipe or a device has no effect.
pub(super) const HANDLE: OFlags = OFlags::PATH;
pub(super) const DIRECTORY_HANDLE: OFlags = HANDLE.union(OFlags::DIRECTORY);
pub(super) const LIST: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY);
/// Flags for reading a file. Without `NONBLOCK`, opening a pipe waits for a writer. Reads of
/// regular files ignore the flag.
pub(super) const READ: OFlags = OFlags::RDONLY.union(OFlags::NONBLOCK).union(OFlags::NOCTTY);

const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// Opens `path` relative to `base`, even if it leads outside of `base`.
pub(super) fn anywhere(base: impl AsFd, path: &Path, flags: OFlags) -> Result<OwnedFd, Errno> {
    retry(|| rustix::fs::openat(&base, path, flags | OFlags::CLOEXEC, Mode::empty()))
}

/// Opens `path`, or fails with `EXDEV` if it leaves `base`. A symbolic link may cause `EXDEV` even
/// if it stays below `base`.
pub(super) fn beneath(base: impl AsFd, path: &Path, flags: OFlags) -> Result<OwnedFd, Errno> {
    let path = if path.as_os_str().is_empty() { Path::new(".") } else { path };
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS;
    let open = || rustix::fs::openat2(&base, path, flags | OFlags::CLOEXEC, Mode::empty(), resolve);
    match retry(open) {
        // Linux before 5.6 and gVisor lack the call, and the filters of some containers forbid it.
        Err(Errno::NOSYS | Errno::PERM) => without_links(base.as_fd(), path, flags),
        result => result,
    }
}

/// Opens `path` one component at a time, as a fallback for `openat2`. Fails with `EXDEV` at any
/// symbolic link, `..` or leading slash.
fn without_links(base: BorrowedFd, path: &Path, flags: OFlags) -> Result<OwnedFd, Errno> {
    let mut components = path.components();
    let name = match components.next() {
        Some(name @ (Component::Normal(_) | Component::CurDir)) => Path::new(name.as_os_str()),
        _ => return Err(Errno::XDEV),
    };
    let rest = components.as_path();
    let is_last = rest.as_os_str().is_empty();
    let own_flags = if is_last { flags } else { DIRECTORY_HANDLE };
    let opened = anywhere(base, name, own_flags | OFlags::NOFOLLOW);
    // Depending on the flags, a link is an error, or is opened itself.
    let status = match &opened {
        Ok(file) if own_flags == HANDLE => Some(rustix::fs::fstat(file)?),
        Err(Errno::LOOP | Errno::NOTDIR) => statat(base, name, AtFlags::SYMLINK_NOFOLLOW).ok(),
        _ => None,
    };
    if status.is_some_and(|status| FileType::from_raw_mode(status.st_mode).is_symlink()) {
        return Err(Errno::XDEV);
    }
    if is_last { opened } else { without_links(opened?.as_fd(), rest, flags) }
}

/// Calls `open` again after `EAGAIN` and `EINTR`. `EAGAIN` occurs if a rename races with `openat2`,
/// or if a process such as a file server holds a kernel lease on the file, which the kernel soon
/// revokes.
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

/// Returns the `errno` of a failed read. An error of `std` lacks a number only if memory ran out.
pub(super) fn errno(error: &io::Error) -> Errno {
    Errno::from_io_error(error).unwrap_or(Errno::NOMEM)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    /// The reference is the kernel's own `openat2`, with links forbidden.
    #[test]
    fn without_openat2_the_same_files_are_opened() {
        let root = tempfile::tempdir().unwrap();
        let share = root.path().join("share");
        std::fs::create_dir_all(share.join("directory/directory")).unwrap();
        for directory in [root.path(), &share, &share.join("directory")] {
            std::fs::write(directory.join("file"), "").unwrap();
            symlink("file", directory.join("link")).unwrap();
            symlink(root.path(), directory.join("outside")).unwrap();
        }
        let base = anywhere(CWD, &share, DIRECTORY_HANDLE).unwrap();
        let names = ["directory", "file", "link", "outside", "missing"];
        let longer = |path: &String| names.map(|name| format!("{path}/{name}"));
        let mut paths = Vec::from(names.map(String::from));
        paths.extend([".", "..", root.path().to_str().unwrap()].map(String::from));
        for _ in 0..2 {
            paths.extend(Vec::from_iter(paths.iter().flat_map(longer)));
        }
        for path in paths.iter().map(Path::new) {
            for flags in [HANDLE, DIRECTORY_HANDLE, LIST, READ] {
                let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
                let expected = match rustix::fs::openat2(&base, path, flags, Mode::empty(), resolve)
                {
                    // This kernel has no `openat2` to compare with. The fallback is then covered by
                    // all other tests of this crate.
                    Err(Errno::NOSYS) => return,
                    Err(Errno::LOOP) => Err(Errno::XDEV),
                    opened => opened.and_then(|file| real_path(&file)),
                };
                let actual = without_links(base.as_fd(), path, flags);
                assert_eq!(
                    actual.and_then(|file| real_path(&file)),
                    expected,
                    "{path:?} {flags:?}"
                );
            }
        }
    }
}
