//! Caches downloads, exported models and Python environments. Each entry is a directory in the
//! user's cache, which is either complete or ignored.
//!
//! An entry is built in place, under a lock, because a Python environment cannot be moved. It
//! becomes complete when its inventory, which lists the sizes of its files, is renamed into it. An
//! incomplete entry that nobody has locked was abandoned, and is removed when another one is built.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use dlc_model::weights::WeightsFile;
use dlc_os::file_lock::FileLock;
use dlc_os::signals::Interruptible;
use dlc_os::{atomic_file, cache, progress};
use dlc_types::Digest;

use super::error::ExportError;
use crate::copies::EXPORTS;

/// The name of the file that marks a cached directory as complete, and lists its files' sizes.
const INVENTORY: &str = ".complete";
/// The name of the file that holds one digest over all top-level files of a cached directory.
const DIGEST: &str = ".digest";
const LOCK_POLL_PERIOD: Duration = Duration::from_millis(100);
/// The number of hexadecimal digits of the key's hash in the name of a cached directory.
const KEY_DIGITS: usize = 12;
const NAME_CHARS_MAX: usize = 40;

/// Returns the path of a plain file in the cache, and creates its directory.
pub(super) fn file(kind: &str, name: &str) -> Result<PathBuf, ExportError> {
    let directory = cache::private_directory(EXPORTS)?.join(kind);
    fs::create_dir_all(&directory).map_err(ExportError::io(&directory))?;
    Ok(directory.join(name))
}

/// Creates a marker file in the cache to record that the model with this `digest` has been used.
/// Returns `true` if this is the model's first use, or if the marker cannot be written.
pub(crate) fn record_use(digest: Digest) -> bool {
    let Ok(marker) = file("uses", &digest.to_string()) else { return true };
    !File::create_new(marker).is_err_and(|error| error.kind() == io::ErrorKind::AlreadyExists)
}

/// A directory in the cache.
pub(super) struct Entry(PathBuf);

impl Entry {
    /// Returns the cache directory whose contents are determined by `name` and `key`, without
    /// building it. `kind` is its parent directory, such as `exports`.
    pub(super) fn new(kind: &str, name: &str, key: &[&str]) -> Result<Entry, ExportError> {
        let digest = Digest::of(format!("{name}\0{}", key.join("\0")).as_bytes()).to_string();
        let name: String = name.chars().take(NAME_CHARS_MAX).collect();
        file(kind, &format!("{name}-{}", &digest[..KEY_DIGITS])).map(Entry)
    }

    pub(super) fn path(&self) -> &Path {
        &self.0
    }

    /// Returns whether the entry was built, and none of its files has been removed or truncated.
    pub(super) fn is_complete(&self) -> bool {
        let Ok(inventory) = fs::read(self.0.join(INVENTORY)) else {
            return false;
        };
        let Ok(files) = serde_json::from_slice::<Vec<(String, u64)>>(&inventory) else {
            return false;
        };
        files.iter().all(|(name, length)| {
            self.0.join(name).metadata().is_ok_and(|metadata| metadata.len() == *length)
        })
    }

    /// Returns whether the entry's files still have their recorded digest. This reads all of them,
    /// because corrupt weights would silently give wrong rows.
    fn is_unchanged(&self) -> bool {
        let Ok(recorded) = fs::read_to_string(self.0.join(DIGEST)) else { return false };
        let inventory = fs::read(self.0.join(INVENTORY)).unwrap_or_default();
        let files: Vec<_> = serde_json::from_slice(&inventory).unwrap_or_default();
        self.hash(&files).is_ok_and(|digest| digest == recorded)
    }

    fn hash(&self, files: &[(String, u64)]) -> io::Result<String> {
        let mut hasher = blake3::Hasher::new();
        for (name, _) in files {
            io::copy(&mut WeightsFile::open(&self.0.join(name))?.reader(), &mut hasher)?;
        }
        Ok(hasher.finalize().to_string())
    }

    /// Calls `build` with the empty directory, unless the entry is complete and unchanged. If
    /// another process is building the entry, this waits for that process.
    pub(super) fn ensure(
        &self,
        build: impl FnOnce(&Path) -> Result<(), ExportError>,
    ) -> Result<(), ExportError> {
        if self.is_complete() && self.is_unchanged() {
            return Ok(());
        }
        let _lock = self.lock()?;
        if self.is_complete() && self.is_unchanged() {
            return Ok(());
        }
        self.remove();
        self.remove_abandoned_siblings();
        fs::create_dir(&self.0).map_err(ExportError::io(&self.0))?;
        let result =
            build(&self.0).and_then(|()| self.write_inventory().map_err(ExportError::io(&self.0)));
        result.inspect_err(|_| self.remove())
    }

    /// Deletes the entry, ignoring errors. The file that marks it as complete goes first, so that
    /// any remains count as incomplete.
    pub(super) fn remove(&self) {
        let _ = fs::remove_file(self.0.join(INVENTORY));
        let _ = fs::remove_dir_all(&self.0);
    }

    /// Marks the entry as complete by writing a digest and a list of its files. Both cover only
    /// top-level files, because a Python environment has tens of thousands of files.
    fn write_inventory(&self) -> io::Result<()> {
        let mut files = Vec::new();
        for file in fs::read_dir(&self.0)? {
            let file = file?;
            let metadata = file.metadata()?;
            if metadata.is_file() {
                File::open(file.path())?.sync_all()?;
                files.push((file.file_name().to_string_lossy().into_owned(), metadata.len()));
            }
        }
        fs::write(self.0.join(DIGEST), self.hash(&files)?)?;
        atomic_file::write(self.0.join(INVENTORY), &serde_json::to_vec(&files)?)
            .map_err(io::Error::other)
    }

    /// Locks the entry without waiting. Returns `None` if another process holds the lock.
    fn try_lock(&self) -> Result<Option<FileLock>, ExportError> {
        let path = self.0.with_added_extension("lock");
        FileLock::try_new_or_expiring(&path).map_err(ExportError::io(&path))
    }

    fn lock(&self) -> Result<FileLock, ExportError> {
        if let Some(lock) = self.try_lock()? {
            return Ok(lock);
        }
        let interruptible = Interruptible::begin();
        progress::notice(&format!(
            "waiting for another dlc, which is writing {}",
            self.0.display()
        ));
        loop {
            std::thread::sleep(LOCK_POLL_PERIOD);
            interruptible.check()?;
            if let Some(lock) = self.try_lock()? {
                return Ok(lock);
            }
        }
    }

    fn remove_abandoned_siblings(&self) {
        let siblings = fs::read_dir(self.0.with_file_name("")).into_iter().flatten().flatten();
        for sibling in siblings.map(|sibling| Entry(sibling.path())) {
            let is_abandoned = || sibling.0.is_dir() && !sibling.is_complete();
            // Check again under the lock: another process may have just completed the entry.
            if is_abandoned()
                && let Ok(Some(_lock)) = sibling.try_lock()
                && is_abandoned()
            {
                sibling.remove();
            }
        }
    }
}
