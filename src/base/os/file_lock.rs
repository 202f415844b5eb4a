//! Locks between processes: `flock`, or an expiring lock file on file systems without it.

use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use crossbeam_channel::{RecvTimeoutError, Sender, bounded};

use crate::links::{self, Opening};

const RENEWAL_PERIOD: Duration = Duration::from_secs(2);
/// Time after its last renewal at which an [`ExpiringLock`] expires. It allows for clock skew, and
/// for the attribute caching of network file systems.
const EXPIRY_TIME: Duration = Duration::from_secs(90);

/// An exclusive lock between processes, which is released on drop or when the process ends.
///
/// Dropping unlocks the file explicitly, because closing it is not enough: between `fork` and
/// `exec`, a child process holds duplicates of all descriptors, which would keep the lock alive.
#[derive(Debug)]
pub struct FileLock {
    file: File,
    _expiring: Option<ExpiringLock>,
}

impl FileLock {
    /// Locks the file `path`, which is created if necessary. Returns `None` if it is locked
    /// already. The file is never removed, because two processes could then lock different files.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Unsupported`] if the file system has no locks, as on some mounts of Lustre and
    /// NFS.
    pub fn try_new(path: &Path) -> io::Result<Option<FileLock>> {
        let file = open(path)?;
        let codes = [libc::ENOSYS, libc::ENOLCK, libc::EOPNOTSUPP, libc::EPERM].map(Some);
        match file.try_lock() {
            Ok(()) => Ok(Some(FileLock { file, _expiring: None })),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) if codes.contains(&error.raw_os_error()) => {
                Err(io::Error::new(ErrorKind::Unsupported, "the file system has no locks (flock)"))
            }
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    /// Locks the file `path` like [`FileLock::try_new`], but falls back to an expiring lock if the
    /// file system has no locks.
    ///
    /// A process that is paused for long loses its expiring lock without noticing, so use this
    /// function only for work that can be repeated. All machines must mount the file system with
    /// the same locking support, because `flock` and an expiring lock do not exclude each other.
    ///
    /// # Errors
    ///
    /// Fails if a file, or the thread that renews the expiring lock, cannot be created.
    pub fn try_new_or_expiring(path: &Path) -> io::Result<Option<FileLock>> {
        match FileLock::try_new(path) {
            Err(error) if error.kind() == ErrorKind::Unsupported => {
                let file = open(path)?;
                let lock = ExpiringLock::try_new(path.with_extension("lease"))?;
                Ok(lock.map(|lock| FileLock { file, _expiring: Some(lock) }))
            }
            result => result,
        }
    }
}

fn open(path: &Path) -> io::Result<File> {
    links::open_for_writing(path, Opening::Kept(0o666))
}

impl Drop for FileLock {
    fn drop(&mut self) {
        let _ = self.file.unlock();
    }
}

/// A substitute for `flock`: an exclusively created file, whose modification time a thread renews.
#[derive(Debug)]
struct ExpiringLock {
    path: PathBuf,
    /// The inode number of the file. The renewal thread keeps the file open, so no other file can
    /// get this number.
    inode: u64,
    /// The stop signal of the renewal thread, which exits when this sender is dropped.
    _renewal: Sender<()>,
}

impl ExpiringLock {
    /// Acquires the lock file `path`. Returns `None` if another holder's lock has not expired.
    fn try_new(path: PathBuf) -> io::Result<Option<ExpiringLock>> {
        let renewed = path.metadata().and_then(|metadata| metadata.modified());
        match renewed.map(|time| time.elapsed()) {
            Ok(Ok(age)) if age > EXPIRY_TIME => {
                let _ = fs::remove_file(&path);
            }
            // The modification time is in the future, because the holder's clock is ahead. Reset
            // it, so that the lock of a dead holder expires on time by this machine's clock.
            Ok(Err(_)) => {
                let file = links::open_for_writing(&path, Opening::Existing);
                let _ = file.and_then(|file| file.set_modified(SystemTime::now()));
            }
            _ => {}
        }
        let file = match File::create_new(&path) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => return Ok(None),
            file => file?,
        };
        let (_renewal, dropped) = bounded(0);
        let lock = ExpiringLock { path, inode: file.metadata()?.ino(), _renewal };
        std::thread::Builder::new().name("lease".into()).spawn(move || {
            while dropped.recv_timeout(RENEWAL_PERIOD) == Err(RecvTimeoutError::Timeout) {
                let _ = file.set_modified(SystemTime::now());
            }
        })?;
        Ok(Some(lock))
    }
}

impl Drop for ExpiringLock {
    fn drop(&mut self) {
        // After a long pause of this process, the file may belong to the next holder of the lock.
        if self.path.metadata().is_ok_and(|metadata| metadata.ino() == self.inode) {
            let _ = fs::remove_file(&self.path);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drop_unlocks_despite_an_inherited_descriptor() {
        let directory = tempfile::tempdir().unwrap();
        let lock = || FileLock::try_new(&directory.path().join("lock")).unwrap();
        let locked = lock().expect("free");
        let _inherited = locked.file.try_clone().unwrap();
        assert!(lock().is_none());
        drop(locked);
        assert!(lock().is_some());
    }

    #[test]
    fn an_expiring_lock_has_one_holder_until_it_is_dropped_or_expires() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("lease");
        let lock = || ExpiringLock::try_new(path.clone()).unwrap();
        let first = lock().expect("free");
        assert!(lock().is_none());
        drop(first);
        assert!(lock().is_some());
        let abandoned = File::create_new(&path).unwrap();
        assert!(lock().is_none());
        abandoned.set_modified(SystemTime::now() - 2 * EXPIRY_TIME).unwrap();
        assert!(lock().is_some());
    }

    #[test]
    fn an_expiring_lock_that_is_dated_ahead_ages_from_now_on() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("lease");
        let abandoned = File::create_new(&path).unwrap();
        abandoned.set_modified(SystemTime::now() + Duration::from_secs(3_600)).unwrap();
        assert!(ExpiringLock::try_new(path.clone()).unwrap().is_none(), "its holder may be alive");
        assert!(path.metadata().unwrap().modified().unwrap() <= SystemTime::now());
    }

    #[test]
    fn a_holder_that_has_lost_its_lock_leaves_the_next_one_alone() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("lease");
        let lock = || ExpiringLock::try_new(path.clone()).unwrap();
        let paused = lock().expect("free");
        fs::remove_file(&path).unwrap();
        let _next = lock().expect("free");
        drop(paused);
        assert!(lock().is_none());
    }
}
