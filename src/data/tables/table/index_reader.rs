//! Reads the indexes of many parts at once, in bounded memory.

use std::collections::VecDeque;

use dlc_types::parts::{DestinationFile, PartFile};
use dlc_types::source::listing::ByteRange;

use crate::error::WriteError;
use crate::part::announced_index_bytes;
use crate::part::part_reader::PartReader;
use crate::storage::batches::Batches;

/// The bounds of the number of bytes that the first request for a part reads.
const START_BYTES_MIN: u64 = 16 << 10;
const START_BYTES_MAX: u64 = 1 << 20;
/// The maximum size of the indexes that are read at once, unless a single index is larger.
const BATCH_BYTES_MAX: u64 = 128 << 20;

/// A queue of parts whose indexes are wanted.
pub(crate) struct IndexReader<T> {
    unread: VecDeque<PartFile>,
    /// How much of each part the first request reads. The parts of a table are alike, so this
    /// follows the largest index of the previous batch, which usually saves a second request.
    start_bytes: u64,
    /// The parts of which only the first bytes have been read.
    begun: VecDeque<(PartFile, Vec<u8>)>,
    /// The results that have not been returned yet, because the rest of their batch has failed.
    finished: Vec<((PartFile, Vec<u8>), T)>,
}

impl<T: Send> IndexReader<T> {
    pub(crate) fn new(files: Vec<PartFile>) -> IndexReader<T> {
        IndexReader {
            unread: files.into(),
            start_bytes: START_BYTES_MIN,
            begun: VecDeque::new(),
            finished: Vec::new(),
        }
    }

    pub(crate) fn parts_left(&self) -> usize {
        self.unread.len() + self.begun.len()
    }

    pub(crate) fn is_done(&self) -> bool {
        self.parts_left() == 0
    }

    /// Calls `read` for the next parts, and returns the results in any order.
    pub(crate) fn step(
        &mut self,
        batches: Batches,
        read: impl Fn(PartFile, &PartReader) -> Result<T, WriteError> + Sync,
    ) -> Result<Vec<(PartFile, T)>, WriteError> {
        let storage = batches.environment().storage();
        if self.begun.is_empty() {
            let mut begun = Vec::new();
            let range = ByteRange { offset: 0, length: self.start_bytes };
            let result = batches.run(&mut self.unread, &mut begun, |file| {
                let start = storage.read(DestinationFile::Part(file.name), range);
                start.map_err(|error| WriteError::from(error).in_part(file.name))
            });
            self.begun = begun.into();
            result?;
            let largest = self.begun.iter().map(|(_, start)| announced_index_bytes(start)).max();
            // The margin covers the header, and an index that is slightly larger.
            let expected = largest.unwrap_or(0) / 4 * 5;
            self.start_bytes = expected.clamp(START_BYTES_MIN, START_BYTES_MAX);
        }
        let batches = batches.limit(self.count_fitting());
        batches.run(&mut self.begun, &mut self.finished, |(file, start)| {
            let stored = DestinationFile::Part(file.name);
            let part = PartReader::new(storage, stored, file.bytes, start);
            read(*file, &part).map_err(|error| error.in_part(file.name))
        })?;
        Ok(self.finished.drain(..).map(|((file, _), result)| (file, result)).collect())
    }

    /// Counts the first parts in `begun` whose indexes fit into one batch.
    fn count_fitting(&self) -> usize {
        let mut bytes = 0;
        for (count, (_, start)) in self.begun.iter().enumerate() {
            bytes += announced_index_bytes(start);
            if bytes > BATCH_BYTES_MAX {
                return count;
            }
        }
        self.begun.len()
    }
}

#[cfg(test)]
mod tests {
    use dlc_types::parts::{PartName, SettingsTag};

    use super::*;
    use crate::part::tests::forge_head;

    #[test]
    fn a_batch_has_fewer_parts_if_their_indexes_are_large() {
        let name = PartName { epoch: 1, sequence: 0, tag: SettingsTag(0), version: None };
        let start = forge_head(&Default::default(), Some(BATCH_BYTES_MAX / 2));
        let mut reader = IndexReader::<()>::new(Vec::new());
        reader.begun = vec![(PartFile { name, bytes: 0 }, start); 3].into();
        assert_eq!(reader.count_fitting(), 2);
    }
}
