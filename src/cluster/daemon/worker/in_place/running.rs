//! The chunks that are being read or decoded.
//!
//! A bucket has thousands of them, so everything that is asked for each image is kept up to date
//! instead of being computed from all chunks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use dlc_storage::Operation;

use super::QueuedRead;
use crate::worker::inputs::InputKey;

/// What counts toward the limits on concurrency and memory. Overdue chunks do not.
#[derive(Clone, Copy, Default)]
pub(super) struct Load {
    pub(super) chunks: usize,
    /// The memory for the files and their pixels.
    pub(super) bytes: u64,
}

/// A chunk that has made no progress for some time.
pub(super) struct OverdueChunk {
    pub(super) number: u64,
    pub(super) reads: Arc<[QueuedRead]>,
    pub(super) silence: Duration,
}

struct RunningChunk {
    reads: Arc<[QueuedRead]>,
    bytes: u64,
    operation: Operation,
    is_overdue: bool,
}

#[derive(Default)]
pub(super) struct RunningChunks {
    by_number: BTreeMap<u64, RunningChunk>,
    /// The number of running reads of each input. Two jobs may read the same input ahead.
    read_counts: BTreeMap<InputKey, usize>,
    load: Load,
}

impl RunningChunks {
    pub(super) fn is_empty(&self) -> bool {
        self.by_number.is_empty()
    }

    pub(super) fn contains(&self, key: &InputKey) -> bool {
        self.read_counts.contains_key(key)
    }

    pub(super) fn load(&self) -> Load {
        self.load
    }

    pub(super) fn insert(&mut self, number: u64, reads: Arc<[QueuedRead]>, operation: Operation) {
        for read in reads.iter() {
            *self.read_counts.entry(read.key.clone()).or_default() += 1;
        }
        let bytes = reads.iter().map(QueuedRead::bytes).sum();
        self.load.chunks += 1;
        self.load.bytes += bytes;
        self.by_number.insert(number, RunningChunk { reads, bytes, operation, is_overdue: false });
    }

    /// Removes a chunk and returns its reads, unless it was removed before.
    pub(super) fn remove(&mut self, number: u64) -> Option<Arc<[QueuedRead]>> {
        let chunk = self.by_number.remove(&number)?;
        for read in chunk.reads.iter() {
            let (key, count) = self.read_counts.remove_entry(&read.key).expect("it was counted");
            if count > 1 {
                self.read_counts.insert(key, count - 1);
            }
        }
        if !chunk.is_overdue {
            self.load.chunks -= 1;
            self.load.bytes -= chunk.bytes;
        }
        Some(chunk.reads)
    }

    /// Returns the chunks that have made no progress for `limit`, and leaves them out of the load.
    pub(super) fn find_overdue(&mut self, limit: Duration) -> Vec<OverdueChunk> {
        self.load = Load::default();
        let mut overdue = Vec::new();
        for (&number, chunk) in &mut self.by_number {
            let silence = chunk.operation.silence(limit);
            chunk.is_overdue = silence >= limit;
            if chunk.is_overdue {
                overdue.push(OverdueChunk { number, reads: chunk.reads.clone(), silence });
            } else {
                self.load.chunks += 1;
                self.load.bytes += chunk.bytes;
            }
        }
        overdue
    }
}
