//! Memory that a parent writes and its sandbox process reads, so that pixels are copied only once.
//!
//! The memory is an anonymous file whose size is sealed: if the process could shrink it, the parent
//! would die of `SIGBUS`. The parent never reads it, so it does not matter what else the process
//! does.

use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _, BorrowedFd, OwnedFd};
use std::ptr::null_mut;

use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, fstat, ftruncate, memfd_create};

/// Number of slots in the shared memory, each of which holds the data of one request. Consecutive
/// requests use the slots in turn.
pub const SLOTS: usize = 2;

/// A mapping of the anonymous file that a parent shares with its sandbox process. Pages use memory
/// only once they are written.
pub(super) struct SharedMemory {
    start: *mut u8,
    length: usize,
    /// The number of requests that the parent has written.
    written: usize,
}

// SAFETY: a mapping belongs to no thread.
unsafe impl Send for SharedMemory {}
// SAFETY: only `write_next_slot` changes it, which needs a mutable reference.
unsafe impl Sync for SharedMemory {}

impl SharedMemory {
    /// Creates the anonymous file with room for `bytes` bytes per request, and maps it writable for
    /// the parent. Also returns the file, which the sandbox process must map too.
    pub(super) fn create(bytes: usize) -> io::Result<(SharedMemory, OwnedFd)> {
        let file = memfd_create("sandbox", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?;
        // A mapping cannot be empty.
        ftruncate(&file, (SLOTS * bytes.max(1)) as u64)?;
        fcntl_add_seals(&file, SealFlags::SHRINK | SealFlags::GROW | SealFlags::SEAL)?;
        Ok((SharedMemory::map(file.as_fd(), libc::PROT_READ | libc::PROT_WRITE)?, file))
    }

    /// Maps the parent's file for the sandbox process.
    pub(super) fn open(file: BorrowedFd) -> io::Result<SharedMemory> {
        SharedMemory::map(file, libc::PROT_READ)
    }

    fn map(file: BorrowedFd, protection: libc::c_int) -> io::Result<SharedMemory> {
        let length = fstat(file)?.st_size as usize;
        // SAFETY: a new mapping at an address that the kernel chooses affects no other memory.
        let start = unsafe {
            libc::mmap(null_mut(), length, protection, libc::MAP_SHARED, file.as_raw_fd(), 0)
        };
        if start == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        Ok(SharedMemory { start: start.cast(), length, written: 0 })
    }

    /// Returns where the slot of the request with this `number` begins, and its size.
    fn locate_slot(&self, number: usize) -> (usize, usize) {
        let size = self.length / SLOTS;
        (number % SLOTS * size, size)
    }

    /// Copies `parts` to the start of the next request's slot. Only for the parent.
    ///
    /// # Panics
    ///
    /// Panics if `parts` do not fit in a slot.
    pub(super) fn write_next_slot(&mut self, parts: &[&[u8]]) {
        let (mut offset, size) = self.locate_slot(self.written);
        assert!(parts.iter().map(|part| part.len()).sum::<usize>() <= size, "they fit in a slot");
        self.written += 1;
        for part in parts {
            // SAFETY: the range is mapped, the size is sealed, and the parent has no reference into
            // it.
            unsafe { self.start.add(offset).copy_from_nonoverlapping(part.as_ptr(), part.len()) };
            offset += part.len();
        }
    }

    /// Returns the slot of the request with this `number`, counted from 0.
    ///
    /// # Safety
    ///
    /// The parent must not write to the slot while the result is in use.
    pub(super) unsafe fn slot(&self, number: usize) -> &[u8] {
        let (offset, size) = self.locate_slot(number);
        // SAFETY: the range is mapped, and the caller guarantees that it does not change.
        unsafe { std::slice::from_raw_parts(self.start.add(offset), size) }
    }
}

impl Drop for SharedMemory {
    fn drop(&mut self) {
        // SAFETY: `map` created the mapping, and no reference into it outlives `self`.
        unsafe { libc::munmap(self.start.cast(), self.length) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_size_is_sealed() {
        let (_memory, file) = SharedMemory::create(8192).unwrap();
        for bytes in [0, 32_768] {
            assert_eq!(ftruncate(&file, bytes), Err(rustix::io::Errno::PERM));
        }
    }
}
