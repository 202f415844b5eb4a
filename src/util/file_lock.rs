//! A guard for advisory file locks (`flock`).

use std::fs::File;
use std::ops::Deref;

/// A file that is unlocked when dropped.
///
/// Closing the file is not enough: between `fork` and `exec`, a child process holds duplicates of
/// all descriptors, which would keep the lock alive.
#[derive(Debug)]
pub struct Locked(
    /// The file. The caller acquires the lock.
    pub File,
);

impl Deref for Locked {
    type Target = File;

    fn deref(&self) -> &File {
        &self.0
    }
}

impl Drop for Locked {
    fn drop(&mut self) {
        let _ = self.0.unlock();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lock_ends_although_another_process_has_the_file() {
        let folder = tempfile::tempdir().expect("made");
        let open = || File::open(folder.path()).expect("opened");
        let locked = Locked(open());
        locked.try_lock().expect("free");
        let inherited = locked.try_clone().expect("copied");
        assert!(open().try_lock().is_err());
        drop(locked);
        open().try_lock().expect("free again");
        drop(inherited);
    }
}
