//! Small file systems that tests can fill up, freeze and cut the power of.

use std::fs::{self, File};
use std::io::{Seek as _, SeekFrom, Write};
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::fs::FallocateFlags;

use crate::{TIMEOUT, wait_until};

/// `EXT4_IOC_SHUTDOWN` in Linux's `ext4.h`.
const SHUTDOWN: libc::Ioctl = 0x8004_587d;
/// The flag `EXT4_GOING_FLAGS_NOLOGFLUSH` of [`SHUTDOWN`]: neither data nor the journal are
/// flushed.
const NO_LOG_FLUSH: u32 = 2;

/// A mounted file system. Dropping it unmounts it.
pub struct Disk(PathBuf);

impl Disk {
    /// Mounts a loopback ext4 image, which supports freezing. Returns `None` if that is not
    /// possible.
    pub fn ext4(mount_point: &Path, mebibytes: u64) -> Option<Disk> {
        let image = mount_point.with_extension("image");
        let file = File::create(&image).unwrap();
        file.set_len(mebibytes << 20).unwrap();
        let image = image.to_str().unwrap();
        if !run("mkfs.ext4", &["-q", "-m0", image]) {
            crate::skipped("mkfs.ext4 does not work here");
            return None;
        }
        Disk::mount(mount_point, &["-oloop", image])
    }

    /// Mounts an empty tmpfs. Returns `None` if this user may not mount.
    pub fn tmpfs(mount_point: &Path, mebibytes: u64) -> Option<Disk> {
        let size = format!("size={mebibytes}m");
        Disk::mount(mount_point, &["-t", "tmpfs", "-o", &size, "tmpfs"])
    }

    fn mount(mount_point: &Path, arguments: &[&str]) -> Option<Disk> {
        fs::create_dir_all(mount_point).unwrap();
        let arguments = [arguments, &[mount_point.to_str().unwrap()]].concat();
        if !run("mount", &arguments) {
            crate::skipped("this user may not mount a small file system");
            return None;
        }
        Some(Disk(mount_point.into()))
    }

    /// Returns the mount point.
    pub fn path(&self) -> PathBuf {
        self.0.clone()
    }

    /// Fills the disk to the last byte, as another program might.
    pub fn fill(&self) {
        let mut file = File::create(self.0.join("filler")).unwrap();
        let free = rustix::fs::fstatvfs(&file).unwrap();
        // Much faster than writing. Another process may take the space first.
        let bulk = (free.f_bavail * free.f_frsize).saturating_sub(1 << 20);
        let _ = rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, bulk);
        file.seek(SeekFrom::End(0)).unwrap();
        // The sync frees blocks that the file system had allocated in advance.
        for _ in 0..2 {
            // Back to large writes after each success, in case another process frees some space.
            while [1 << 20, 4096, 1].iter().any(|length| file.write(&vec![7; *length]).is_ok()) {}
            file.sync_all().unwrap();
        }
    }

    /// Frees the space taken by [`Disk::fill`].
    pub fn clear(&self) {
        fs::remove_file(self.0.join("filler")).unwrap();
        File::open(&self.0).unwrap().sync_all().unwrap();
    }

    /// Stops an ext4 file system as a power failure would, so that unsynced writes are lost. All
    /// operations fail until [`Disk::remount`].
    pub fn cut_power(&self) {
        let directory = File::open(&self.0).unwrap();
        // SAFETY: the descriptor is open, and this request reads one `u32`.
        let result = unsafe { libc::ioctl(directory.as_raw_fd(), SHUTDOWN, &NO_LOG_FLUSH) };
        assert_eq!(result, 0, "{}", std::io::Error::last_os_error());
    }

    /// Mounts an ext4 image again, which replays its journal. Waits until no process uses it.
    pub fn remount(&self) {
        let mount_point = self.0.to_str().unwrap();
        wait_until("the disk is unmounted", TIMEOUT, || run("umount", &[mount_point]));
        let image = self.0.with_extension("image");
        assert!(run("mount", &["-oloop", image.to_str().unwrap(), mount_point]));
    }

    /// Blocks all writes until the guard is dropped.
    pub fn freeze(&self) -> FreezeGuard {
        let mount_point = self.0.to_str().unwrap();
        assert!(run("fsfreeze", &["-f", mount_point]));
        FreezeGuard(mount_point.into())
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        run("umount", &["-l", self.0.to_str().unwrap()]);
    }
}

/// Keeps a file system frozen until dropped.
pub struct FreezeGuard(String);

impl Drop for FreezeGuard {
    fn drop(&mut self) {
        run("fsfreeze", &["-u", &self.0]);
    }
}

fn run(program: &str, arguments: &[&str]) -> bool {
    let output = Command::new(program).args(arguments).output();
    output.is_ok_and(|output| output.status.success())
}
