//! Keeps the files of an unfinished download in the cache, where the next command finds them.
//!
//! A file enters and leaves that directory by a rename, so two commands never write the same file.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Duration;

use dlc_os::cache;
use dlc_types::Digest;
use url::Url;

/// How long a file waits for a command that continues its download.
const LIFETIME: Duration = Duration::from_secs(7 * 24 * 3_600);

/// How much of the hub's file a local file has.
#[derive(Clone, Copy)]
pub(super) enum Extent {
    /// The file's first bytes.
    Start,
    /// The whole file, whose digest has been checked.
    Whole,
}

/// Moves the file `path`, a download of `url`, into the cache. Returns whether it has moved.
pub(super) fn set_aside(url: &Url, extent: Extent, path: &Path) -> bool {
    // A whole file is not checked again, so a power cut must not truncate it.
    File::open(path).and_then(|file| file.sync_all()).is_ok()
        && locate(url, extent).is_some_and(|aside| fs::rename(path, aside).is_ok())
}

/// Moves the file that was set aside for `url` to `path`. Returns whether there was such a file.
pub(super) fn restore(url: &Url, extent: Extent, path: &Path) -> bool {
    locate(url, extent).is_some_and(|aside| fs::rename(aside, path).is_ok())
}

/// Deletes the files of downloads that nobody has continued within [`LIFETIME`].
pub(super) fn remove_expired() {
    let Some(directory) = directory() else { return };
    for file in fs::read_dir(directory).into_iter().flatten().flatten() {
        let modified = file.metadata().and_then(|found| found.modified());
        if modified.is_ok_and(|time| time.elapsed().is_ok_and(|age| age > LIFETIME)) {
            let _ = fs::remove_file(file.path());
        }
    }
}

fn locate(url: &Url, extent: Extent) -> Option<PathBuf> {
    let digest = Digest::of(url.as_str().as_bytes());
    let name = match extent {
        Extent::Start => digest.to_string(),
        Extent::Whole => format!("{digest}.whole"),
    };
    Some(directory()?.join(name))
}

fn directory() -> Option<PathBuf> {
    cache::private_directory("partial").ok()
}
