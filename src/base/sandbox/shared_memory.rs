//! Memory that a parent writes and its sandbox process reads, so that pixels are copied only once.
//!
//! The memory is an anonymous file whose size is sealed: if the process could shrink it, the parent
//! would die of `SIGBUS`. The parent never reads it, so it does not matter what else the process
//! does.

use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};

use memmap2::{MmapOptions, MmapRaw};
use parking_lot::Mutex;
use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, ftruncate, memfd_create};

/// Number of slots in the shared memory, each of which holds the data of one request. Consecutive
/// requests use the slots in turn. Two are too few for a fast GPU, which computes a batch in less
/// time than the next one needs to be copied and uploaded.
pub const SLOTS: usize = 3;
/// A larger request is copied by several threads. One thread would take as long for a batch as a
/// fast GPU takes to compute it.
const BYTES_PER_THREAD: usize = 8 << 20;
const THREADS_MAX: usize = 4;

/// A mapping of the anonymous file that a parent shares with its sandbox process. Pages use memory
/// only once they are written.
pub(super) struct SharedMemory {
    mapping: MmapRaw,
    /// The number of requests that the parent has written.
    written: usize,
}

impl SharedMemory {
    /// Creates the anonymous file with room for `bytes` bytes per request, and maps it writable for
    /// the parent. Also returns the file, which the sandbox process must map too.
    pub(super) fn create(bytes: usize) -> io::Result<(SharedMemory, OwnedFd)> {
        let file = memfd_create("sandbox", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?;
        // A mapping cannot be empty.
        ftruncate(&file, (SLOTS * bytes.max(1)) as u64)?;
        fcntl_add_seals(&file, SealFlags::SHRINK | SealFlags::GROW | SealFlags::SEAL)?;
        Ok((SharedMemory { mapping: MmapRaw::map_raw(&file)?, written: 0 }, file))
    }

    /// Maps the parent's file for the sandbox process.
    pub(super) fn open(file: BorrowedFd) -> io::Result<SharedMemory> {
        Ok(SharedMemory { mapping: MmapOptions::new().map_raw_read_only(&file)?, written: 0 })
    }

    /// Returns where the slot of the request with this `number` begins, and its size.
    fn locate_slot(&self, number: usize) -> (usize, usize) {
        let size = self.mapping.len() / SLOTS;
        (number % SLOTS * size, size)
    }

    /// Returns the number of the next request, counted from 0. Only for the parent.
    pub(super) fn next_number(&self) -> usize {
        self.written
    }

    /// Copies `parts` to the start of the next request's slot. Only for the parent.
    ///
    /// # Panics
    ///
    /// Panics if `parts` do not fit in a slot.
    pub(super) fn write_next_slot(&mut self, parts: &[&[u8]]) {
        let (start, size) = self.locate_slot(self.written);
        let mut places = Vec::with_capacity(parts.len());
        let mut bytes = 0;
        for part in parts {
            places.push((start + bytes, part));
            bytes += part.len();
        }
        assert!(bytes <= size, "they fit in a slot");
        self.written += 1;

        let mapping = &self.mapping;
        let places = Mutex::new(places);
        let next_place = || places.lock().pop();
        let copy = || {
            while let Some((offset, part)) = next_place() {
                // SAFETY: the range is mapped, the size is sealed, and the parent has no reference
                // into it. No two places overlap.
                unsafe { mapping.as_mut_ptr().add(offset).copy_from(part.as_ptr(), part.len()) };
            }
        };
        std::thread::scope(|scope| {
            for _ in 1..(bytes / BYTES_PER_THREAD).min(THREADS_MAX) {
                // If a thread cannot start, the other threads copy its parts.
                let _ = std::thread::Builder::new().spawn_scoped(scope, copy);
            }
            copy();
        });
    }

    /// Returns the slot of the request with this `number`, counted from 0.
    ///
    /// # Safety
    ///
    /// The parent must not write to the slot while the result is in use.
    pub(super) unsafe fn slot(&self, number: usize) -> &[u8] {
        let (offset, size) = self.locate_slot(number);
        // SAFETY: the range is mapped, and the caller guarantees that it does not change.
        unsafe { std::slice::from_raw_parts(self.mapping.as_ptr().add(offset), size) }
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd as _;

    use super::*;

    #[test]
    fn a_large_request_arrives_whole_and_in_order() {
        let part = |number| vec![number; BYTES_PER_THREAD / 16 + usize::from(number)];
        let parts = Vec::from_iter((1..=64).map(part));
        let expected = parts.concat();
        let (mut parent, file) = SharedMemory::create(expected.len()).unwrap();
        let process = SharedMemory::open(file.as_fd()).unwrap();
        for number in 0..SLOTS {
            parent.write_next_slot(&Vec::from_iter(parts.iter().map(Vec::as_slice)));
            // SAFETY: nothing is written while the slot is compared.
            assert!(unsafe { process.slot(number) } == expected);
        }
    }

    #[test]
    fn the_size_is_sealed() {
        let (_memory, file) = SharedMemory::create(8192).unwrap();
        for bytes in [0, 32_768] {
            assert_eq!(ftruncate(&file, bytes), Err(rustix::io::Errno::PERM));
        }
    }
}
