//! Makes copies and links that appear complete or not at all, and replace nothing by accident.

use std::fs::{File, FileTimes, read};
use std::io;
use std::os::unix::fs::{MetadataExt as _, chown, fchown, symlink};
use std::path::Path;

use dlc_util::atomic_file::copy_tags;
use rustix::fs::{CWD, RenameFlags, ioctl_ficlone, renameat_with};
use rustix::io::Errno;
use tempfile::{Builder, NamedTempFile, TempPath};

use crate::jpeg_metadata::pixels;

/// Makes a copy of `original` under a temporary name in `folder`. It shares the blocks of `original` where the file system can do
/// that, and has its date, permissions and owner.
pub fn copy(original: &Path, folder: &Path) -> io::Result<TempPath> {
    let (mut old, mut new) = (File::open(original)?, NamedTempFile::new_in(folder)?);
    if ioctl_ficlone(&new, &old).is_err() {
        io::copy(&mut old, new.as_file_mut())?;
    }
    let metadata = old.metadata()?;
    let times = FileTimes::new().set_modified(metadata.modified()?);
    // Only root can give files away, and some file systems know neither owners nor permissions.
    let _ = fchown(&new, Some(metadata.uid()), Some(metadata.gid()));
    copy_tags(original, new.as_file());
    let _ = new.as_file().set_permissions(metadata.permissions());
    let _ = new.as_file().set_times(times);
    Ok(new.into_temp_path())
}

/// Makes a link to `original` under a temporary name in `folder`: a symbolic one if they are on two disks.
pub fn link(original: &Path, folder: &Path) -> io::Result<TempPath> {
    // Otherwise it would lead to a symbolic link.
    let original = original.canonicalize()?;
    let link = |new: &Path| std::fs::hard_link(&original, new).or_else(|_| symlink(&original, new));
    Ok(Builder::new().make_in(folder, link)?.into_temp_path())
}

/// Whether a copy of `original` in `folder` takes no room.
pub fn shares_blocks(original: &Path, folder: &Path) -> bool {
    let share = || {
        let probe = tempfile::tempfile_in(folder)?;
        io::Result::Ok(ioctl_ficlone(probe, File::open(original)?)?)
    };
    share().is_ok()
}

/// Gives a file another name that nobody has.
pub fn rename(old: &Path, new: &Path) -> io::Result<()> {
    match renameat_with(CWD, old, CWD, new, RenameFlags::NOREPLACE) {
        // Network file systems cannot do it in one step.
        Err(Errno::INVAL | Errno::NOSYS) if new.symlink_metadata().is_err() => {
            std::fs::rename(old, new)
        }
        result => Ok(result?),
    }
}

/// Makes a folder if there is none. With `sudo`, it belongs to the owner of the folder around it.
pub fn make_folder(folder: &Path) -> io::Result<()> {
    if !folder.exists() {
        std::fs::create_dir_all(folder)?;
        let around = folder.canonicalize()?;
        let around = around.parent().unwrap_or(&around).metadata()?;
        let _ = chown(folder, Some(around.uid()), Some(around.gid()));
    }
    Ok(())
}

/// Changes whenever a file is written.
pub fn stamp(path: &Path) -> io::Result<String> {
    let metadata = path.metadata()?;
    let (seconds, rest) = (metadata.mtime(), metadata.mtime_nsec());
    Ok(format!("{} {seconds}.{rest:09}", metadata.len()))
}

/// Whether both paths lead to one file.
pub fn is_linked(a: &Path, b: &Path) -> io::Result<bool> {
    let (a, b) = (a.metadata()?, b.metadata()?);
    Ok((a.dev(), a.ino()) == (b.dev(), b.ino()))
}

/// Whether both files have the same picture. Other programs may have changed the notes in one of them.
pub fn is_same_picture(a: &Path, b: &Path) -> io::Result<bool> {
    let (a, b) = (read(a)?, read(b)?);
    Ok(pixels(&a) == pixels(&b))
}

/// Whether both files have the same content.
pub fn is_same(a: &Path, b: &Path) -> io::Result<bool> {
    let is_possible = a.metadata()?.len() == b.metadata()?.len();
    Ok(is_possible && (is_linked(a, b)? || read(a)? == read(b)?))
}
