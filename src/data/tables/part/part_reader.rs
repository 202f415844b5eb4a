//! Reads ranges of a stored part, without requesting any bytes twice.

use dlc_types::parts::DestinationFile;
use dlc_types::source::listing::ByteRange;

use crate::environment::{Storage, StorageError};

/// A stored part whose first bytes have been read already.
pub(crate) struct PartReader<'a> {
    storage: &'a dyn Storage,
    file: DestinationFile,
    file_bytes: u64,
    start: &'a [u8],
}

impl<'a> PartReader<'a> {
    /// Wraps a `file` that has the size `file_bytes`, and begins with `start`.
    pub(crate) fn new(
        storage: &'a dyn Storage,
        file: DestinationFile,
        file_bytes: u64,
        start: &'a [u8],
    ) -> PartReader<'a> {
        PartReader { storage, file, file_bytes, start }
    }

    pub(crate) fn file_bytes(&self) -> u64 {
        self.file_bytes
    }

    pub(crate) fn start(&self) -> &[u8] {
        self.start
    }

    /// Returns the bytes from `offset` to `end`, or fewer bytes if the file ends earlier.
    pub(crate) fn read(&self, offset: u64, end: u64) -> Result<Vec<u8>, StorageError> {
        let end = end.min(self.file_bytes);
        let known_end = end.min(self.start.len() as u64);
        let mut bytes = self.start[offset.min(known_end) as usize..known_end as usize].to_vec();
        let offset = offset.max(known_end);
        if offset < end {
            bytes.extend(self.storage.read(self.file, ByteRange { offset, length: end - offset })?);
        }
        Ok(bytes)
    }

    /// Returns the last `length` bytes, or the whole file if it is shorter.
    pub(crate) fn read_last(&self, length: u64) -> Result<Vec<u8>, StorageError> {
        self.read(self.file_bytes.saturating_sub(length), self.file_bytes)
    }
}
