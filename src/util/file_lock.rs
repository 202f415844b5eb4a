//! A guard for advisory file locks (`flock`).

use std::fs::File;
use std::ops::Deref;

/// A file that is unlocked when dropped.
///
/// Closing the file is not enough: between `fork` and `exec`, a child process holds duplicates of
/// all descriptors, which would keep the lock alive.
#[derive(Debug)]
pub struct FileLock(
    /// The file. The caller acquires the lock.
    pub File,
);

impl Deref for FileLock {
    type Target = File;

    fn deref(&self) -> &File {
        &self.0
    }
}

impl Drop for FileLock {
    fn drop(&mut self) {
        let _ = self.0.unlock();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drop_unlocks_despite_an_inherited_descriptor() {
        let directory = tempfile::tempdir().expect("made");
        let open = || File::open(directory.path()).expect("opened");
        let locked = FileLock(open());
        locked.try_lock().expect("free");
        let inherited = locked.try_clone().expect("copied");
        assert!(open().try_lock().is_err());
        drop(locked);
        open().try_lock().expect("free again");
        drop(inherited);
    }
}
