//! A locked file.

use std::fs::File;
use std::ops::Deref;

/// The lock ends with this value. A process that is being started has all files of this one for a moment, so it is not enough to
/// close the file.
#[derive(Debug)]
pub struct Locked(pub File);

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
