//! The one rule for network file systems: **a run sees every change that was finished before its
//! command began**, on whichever machine that change was made.
//!
//! An NFS client trusts a cached name, a failed lookup, or a file's size and time for up to a
//! minute.
//! `statx` with `AT_STATX_FORCE_SYNC` asks the server instead. If the answer shows that a directory
//! has changed, the client also drops what it has cached of that directory's names. So a path is
//! fresh once each directory along it has been examined in this way, from the top down.
//!
//! Local file systems ignore the flag. The content of a file needs nothing, because NFS checks it
//! whenever the file is opened (close-to-open consistency, see `nfs(5)`).

use std::ffi::OsString;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};

use dlc_types::source::address::is_in_bucket;
use dlc_types::source::listing::{ChangeTime, FileStamp};
use rustix::fs::{AtFlags, CWD, FileType, StatxFlags};
use rustix::io::Errno;

use crate::parallel::in_parallel;
use crate::progress::record_progress;

/// The maximum number of symbolic links that one path may pass, as in Linux.
const LINKS_MAX: u32 = 40;
/// How many requests for attributes one listing has in progress, which hides their latency.
const REQUESTS_MAX: usize = 16;
/// For fewer files than this, finding the type of the file system costs more than it can save.
const OVERLAPPED_FILES_MIN: usize = 4;

/// The attributes of a file.
#[derive(Clone, Copy)]
pub(super) struct Status {
    pub(super) file_type: FileType,
    pub(super) stamp: FileStamp,
    pub(super) change_time: ChangeTime,
}

/// Returns the attributes of `path` below `base` as its server has them now, without following a
/// final link. An empty path means `base` itself. The directories along the path must be fresh.
pub(super) fn status(base: impl AsFd, path: &Path) -> Result<Status, Errno> {
    let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::EMPTY_PATH | AtFlags::STATX_FORCE_SYNC;
    let wanted = StatxFlags::TYPE | StatxFlags::SIZE | StatxFlags::MTIME | StatxFlags::CTIME;
    let found = match rustix::fs::statx(&base, path, flags, wanted) {
        // The filters of some containers forbid `statx`.
        Err(Errno::NOSYS) => return cached_status(base, path),
        found => found?,
    };
    let time = found.stx_mtime;
    Ok(Status {
        file_type: FileType::from_raw_mode(found.stx_mode.into()),
        stamp: stamp_of(found.stx_size, time.tv_sec, time.tv_nsec.into()),
        change_time: change_time_of(found.stx_ctime.tv_sec, found.stx_ctime.tv_nsec.into()),
    })
}

/// Works like [`status`], but accepts what this machine has cached.
pub(super) fn cached_status(base: impl AsFd, path: &Path) -> Result<Status, Errno> {
    let found = rustix::fs::statat(base, path, AtFlags::SYMLINK_NOFOLLOW | AtFlags::EMPTY_PATH)?;
    Ok(Status {
        file_type: FileType::from_raw_mode(found.st_mode),
        stamp: stamp_of(found.st_size as u64, found.st_mtime, found.st_mtime_nsec),
        change_time: change_time_of(found.st_ctime, found.st_ctime_nsec),
    })
}

/// Returns the stamp of a file that was modified `seconds` and `nanoseconds` after 1970.
pub(super) fn stamp_of(bytes: u64, seconds: i64, nanoseconds: u64) -> FileStamp {
    let milliseconds = (nanoseconds / 1_000_000) as i64;
    FileStamp { bytes, revision: seconds.saturating_mul(1000).saturating_add(milliseconds) }
}

/// Returns the change time that is `seconds` and `nanoseconds` after 1970.
pub(super) fn change_time_of(seconds: i64, nanoseconds: u64) -> ChangeTime {
    ChangeTime(seconds.saturating_mul(1_000_000_000).saturating_add_unsigned(nanoseconds))
}

/// Returns whether [`overlapped_statuses`] saves time for `count` files in `directory`.
pub(super) fn is_worth_overlapping(directory: impl AsFd, count: usize) -> bool {
    count >= OVERLAPPED_FILES_MIN && is_on_nfs(directory)
}

/// Returns the [`status`] of each of `names` in `directory`, in order. The requests overlap.
pub(super) fn overlapped_statuses(
    directory: BorrowedFd,
    names: &[&Path],
) -> Vec<Result<Status, Errno>> {
    let groups = Vec::from_iter(names.chunks(names.len().div_ceil(REQUESTS_MAX).max(1)));
    let statuses = in_parallel(&groups, |names| {
        let statuses = names.iter().map(|name| status(directory, name));
        Vec::from_iter(statuses.inspect(|_| record_progress()))
    });
    statuses.concat()
}

/// Makes sure that this machine resolves `path` as its server does now, as far as the path exists.
/// Does nothing for an S3 address. May block.
pub fn refresh_path(path: &Path) {
    if !path.to_str().is_some_and(is_in_bucket) {
        refresh_below(CWD, path);
    }
}

/// Works like [`refresh_path`], for a path that is relative to `base`.
pub(super) fn refresh_below(base: impl AsFd, path: &Path) {
    let mut links_left = LINKS_MAX;
    // Whoever opens the path meets the same error, and reports it.
    let _ = refresh(base.as_fd(), PathBuf::new(), path, &mut links_left);
}

/// Refreshes `path`, which is relative to the directory `known` below `base`.
fn refresh(
    base: BorrowedFd,
    mut known: PathBuf,
    path: &Path,
    links_left: &mut u32,
) -> Result<(), Errno> {
    if known.as_os_str().is_empty() && path.is_relative() {
        status(base, &known)?;
    }
    for component in path.components() {
        let parent = known.clone();
        known.push(component);
        let file_type = status(base, &known)?.file_type;
        record_progress();
        if file_type == FileType::Symlink {
            *links_left = links_left.checked_sub(1).ok_or(Errno::LOOP)?;
            let target = rustix::fs::readlinkat(base, &known, Vec::new())?;
            refresh(base, parent, OsString::from_vec(target.into_bytes()).as_ref(), links_left)?;
        }
    }
    Ok(())
}

/// Returns whether `file` is on NFS. That costs a request there.
pub fn is_on_nfs(file: impl AsFd) -> bool {
    rustix::fs::fstatfs(file).is_ok_and(|found| found.f_type == rustix::fs::NFS_SUPER_MAGIC)
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};
    use std::os::unix::fs::symlink;

    use super::*;

    /// Only the platform tests have NFS. This test covers the order of the overlapped requests.
    #[test]
    fn overlapped_statuses_are_in_the_order_of_their_names() {
        let directory = tempfile::tempdir().unwrap();
        let names = Vec::from_iter((0..100).map(|bytes| PathBuf::from(bytes.to_string())));
        for (bytes, name) in names.iter().enumerate().skip(1) {
            fs::write(directory.path().join(name), vec![0; bytes]).unwrap();
        }
        let handle = File::open(directory.path()).unwrap();
        let names = Vec::from_iter(names.iter().map(PathBuf::as_path));
        let sizes = overlapped_statuses(handle.as_fd(), &names).into_iter();
        let sizes = sizes.map(|status| status.map(|status| status.stamp.bytes));
        assert!(sizes.eq([Err(Errno::NOENT)].into_iter().chain((1..100).map(Ok))));
    }

    #[test]
    fn a_loop_of_links_ends_the_refresh() {
        let directory = tempfile::tempdir().unwrap();
        let link = directory.path().join("link");
        symlink("link/link", &link).unwrap();
        assert_eq!(refresh(CWD, PathBuf::new(), &link, &mut { LINKS_MAX }), Err(Errno::LOOP));
    }
}
