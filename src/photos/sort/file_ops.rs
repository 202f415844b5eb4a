//! File operations for sorting. Copies and links are created under a temporary name, so that they
//! appear atomically and never overwrite a file by accident.

use std::fs::{File, FileTimes, read};
use std::io;
use std::os::unix::fs::{MetadataExt as _, chown, fchown, symlink};
use std::path::Path;

use dlc_util::atomic_file::copy_xattrs;
use rustix::fs::{CWD, RenameFlags, ioctl_ficlone, renameat_with};
use rustix::io::Errno;
use tempfile::{Builder, NamedTempFile, TempPath};

use crate::jpeg_metadata::image_data;

/// Copies `original` to a temporary file in `folder`, as a reflink if the file system supports it.
/// Preserves the modification time, permissions and owner where possible.
pub(crate) fn copy(original: &Path, folder: &Path) -> io::Result<TempPath> {
    let mut old = File::open(original)?;
    let mut new = NamedTempFile::new_in(folder)?;
    if ioctl_ficlone(&new, &old).is_err() {
        io::copy(&mut old, new.as_file_mut())?;
    }
    let metadata = old.metadata()?;
    let times = FileTimes::new().set_modified(metadata.modified()?);
    // Best effort: only root can change owners, and some file systems lack owners and permissions.
    let _ = fchown(&new, Some(metadata.uid()), Some(metadata.gid()));
    copy_xattrs(original, new.as_file());
    let _ = new.as_file().set_permissions(metadata.permissions());
    let _ = new.as_file().set_times(times);
    Ok(new.into_temp_path())
}

/// Hard-links `original` under a temporary name in `folder`. Falls back to a symlink, for example
/// across file systems.
pub(crate) fn link(original: &Path, folder: &Path) -> io::Result<TempPath> {
    // A hard link to a symlink would link the symlink, not its target.
    let original = original.canonicalize()?;
    let link = |new: &Path| std::fs::hard_link(&original, new).or_else(|_| symlink(&original, new));
    Ok(Builder::new().make_in(folder, link)?.into_temp_path())
}

/// Whether `original` can be reflinked into `folder`, so that a copy takes no space.
pub(crate) fn can_reflink(original: &Path, folder: &Path) -> bool {
    let try_reflink = || {
        let probe = tempfile::tempfile_in(folder)?;
        io::Result::Ok(ioctl_ficlone(probe, File::open(original)?)?)
    };
    try_reflink().is_ok()
}

/// Renames a file. Fails if `new` exists.
pub(crate) fn rename_no_replace(old: &Path, new: &Path) -> io::Result<()> {
    match renameat_with(CWD, old, CWD, new, RenameFlags::NOREPLACE) {
        // Network file systems lack `RENAME_NOREPLACE`, so check and rename non-atomically.
        Err(Errno::INVAL | Errno::NOSYS) if new.symlink_metadata().is_err() => {
            std::fs::rename(old, new)
        }
        result => Ok(result?),
    }
}

/// Creates a folder and its ancestors if they are missing. Under `sudo`, each gets the owner of its
/// parent.
pub(crate) fn create_folder(folder: &Path) -> io::Result<()> {
    if !folder.exists() {
        folder.parent().filter(|it| *it != Path::new("")).map_or(Ok(()), create_folder)?;
        std::fs::create_dir_all(folder)?;
        let parent = folder.canonicalize()?;
        let parent = parent.parent().unwrap_or(&parent).metadata()?;
        let _ = chown(folder, Some(parent.uid()), Some(parent.gid()));
    }
    Ok(())
}

/// Returns the file's size and modification time, as a cheap way to detect changes.
pub(crate) fn stamp(path: &Path) -> io::Result<String> {
    let metadata = path.metadata()?;
    let seconds = metadata.mtime();
    let nanoseconds = metadata.mtime_nsec();
    Ok(format!("{} {seconds}.{nanoseconds:09}", metadata.len()))
}

/// Whether both paths resolve to the same inode.
pub(crate) fn is_linked(a: &Path, b: &Path) -> io::Result<bool> {
    let a = a.metadata()?;
    let b = b.metadata()?;
    Ok((a.dev(), a.ino()) == (b.dev(), b.ino()))
}

/// Whether both files have the same image data, ignoring JPEG metadata that other programs may have
/// edited.
pub(crate) fn has_same_image_data(a: &Path, b: &Path) -> io::Result<bool> {
    let a = read(a)?;
    let b = read(b)?;
    Ok(image_data(&a) == image_data(&b))
}

/// Whether both files have the same content.
pub(crate) fn has_same_content(a: &Path, b: &Path) -> io::Result<bool> {
    let is_same_size = a.metadata()?.len() == b.metadata()?.len();
    Ok(is_same_size && (is_linked(a, b)? || read(a)? == read(b)?))
}
