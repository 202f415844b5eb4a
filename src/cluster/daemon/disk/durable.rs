//! Crash-safe file operations: atomic replacement, and directory syncs.

use std::fs::File;
use std::io::Write;
use std::path::Path;

use dlc_os::links::{self, Opening};

use super::error::{DiskError, io_error};

/// The mode of a file that only the node's user and group can read. A data directory that the user
/// has created may be open to everyone.
pub(crate) const PRIVATE_MODE: u32 = 0o640;

/// Makes file creations, renames and removals in `directory` durable.
pub(super) fn sync_directory(directory: &Path) -> Result<(), DiskError> {
    File::open(directory)
        .and_then(|opened| opened.sync_all())
        .map_err(io_error("sync the directory", directory))
}

/// Atomically replaces the content of `path`: a crash leaves either the old or the new file.
pub(super) fn replace_file(path: &Path, parts: &[&[u8]]) -> Result<(), DiskError> {
    write_replacement(path, parts)?;
    install_replacement(path)
}

/// Writes the new content of `path` to a temporary file and syncs it. `path` itself is untouched.
pub(super) fn write_replacement(path: &Path, parts: &[&[u8]]) -> Result<File, DiskError> {
    let temporary = path.with_extension("new");
    let created = links::open_for_writing(&temporary, Opening::Emptied(PRIVATE_MODE));
    let mut file = created.map_err(io_error("create", &temporary))?;
    let written = parts.iter().try_for_each(|part| file.write_all(part));
    if let Err(error) = written.and_then(|()| file.sync_all()) {
        // Release the space, in case the disk is full.
        let _ = std::fs::remove_file(&temporary);
        return Err(io_error("write", &temporary)(error));
    }
    Ok(file)
}

/// Renames the file from [`write_replacement`] to `path`, and syncs the directory.
pub(super) fn install_replacement(path: &Path) -> Result<(), DiskError> {
    std::fs::rename(path.with_extension("new"), path).map_err(io_error("rename to", path))?;
    sync_directory(path.parent().unwrap_or(Path::new(".")))
}
