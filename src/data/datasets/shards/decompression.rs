//! Reads compressed shards at any offset.
//!
//! A gzip or zstd stream can only be decoded from its start. But a job reads a shard in
//! [sections](crate::shards::section). So a node keeps its decompressors between the sections, and
//! continues with the one that is nearest before the offset. A shard that is read in order is thus
//! decoded only once. A node that takes over decodes from the start.

mod codec;

use std::collections::VecDeque;
use std::sync::Arc;

use dlc_types::source::listing::{FilePart, scale};
use parking_lot::Mutex;

use self::codec::Decoder;
pub(super) use self::codec::{Codec, SIGNATURE_BYTES};
use super::error::ShardError;
use dlc_storage::{FileReader, Store};

/// The number of idle decompressors that are cached. One shard may need several at different
/// offsets: to list its inputs, to read its header, and for tasks that read its images again.
const IDLE_DECOMPRESSORS_MAX: usize = 8;
/// How far a reader can seek back without decoding from the start. This must cover a tar header,
/// because the next range of an archive begins with the last header that was read.
pub(super) const REWIND_BYTES: usize = 1 << 20;
/// The buffer of recent output is cut down to [`REWIND_BYTES`] when it has this size.
const WINDOW_BYTES_MAX: usize = 4 * REWIND_BYTES;

/// The idle decompressors of one dataset, the most recently used first. Clones share them.
#[derive(Clone, Default)]
pub struct Decompressors(Arc<Mutex<VecDeque<Decompressor>>>);

impl PartialEq for Decompressors {
    fn eq(&self, other: &Decompressors) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Decompressors {
    /// Removes and returns the decompressor of `file` that reaches `offset` soonest. Returns `None`
    /// if no decompressor can reach `offset` without restarting.
    pub(super) fn take(
        &self,
        store: &Arc<dyn Store>,
        file: &FilePart,
        offset: u64,
    ) -> Option<Decompressor> {
        let mut idle = self.0.lock();
        let usable = idle.iter().enumerate().filter(|(_, candidate)| {
            candidate.file == *file
                && candidate.store.path() == store.path()
                && candidate.window_start <= offset
        });
        let nearest = usable.max_by_key(|(_, candidate)| candidate.window_end());
        let (index, _) = nearest?;
        idle.remove(index)
    }

    pub(super) fn put_back(&self, decompressor: Decompressor) {
        // Do not cache a read error, because the store may work again at the next attempt.
        if matches!(decompressor.state, State::Failed(ShardError::Read(_))) {
            return;
        }
        let mut idle = self.0.lock();
        idle.push_front(decompressor);
        let evicted = (idle.len() > IDLE_DECOMPRESSORS_MAX).then(|| idle.pop_back());
        // Unlock first: dropping a decompressor may close its store's directory, which can block.
        drop(idle);
        drop(evicted);
    }
}

/// A decoder of a compressed file, with a window of its most recent output.
pub(super) struct Decompressor {
    store: Arc<dyn Store>,
    file: FilePart,
    codec: Codec,
    state: State,
    window: Vec<u8>,
    /// The offset of the first byte of `window` in the decompressed stream.
    window_start: u64,
}

/// Whether the decompression can continue, has reached the end of the file, or has failed.
enum State {
    Open(Decoder),
    Ended,
    Failed(ShardError),
}

impl Decompressor {
    /// Begins to decode `file`, whose first compressed bytes were already read into `start`.
    pub(super) fn new(
        store: Arc<dyn Store>,
        file: FilePart,
        codec: Codec,
        start: Vec<u8>,
    ) -> Decompressor {
        let decoder = Decoder::open(codec, FileReader::after(store.clone(), file.clone(), start));
        let state = decoder.map_or_else(State::Failed, State::Open);
        Decompressor { store, file, codec, state, window: Vec::new(), window_start: 0 }
    }

    /// Returns the next bytes at `offset` in the decompressed stream, or an empty slice at its end.
    /// Damage is reported only for the offsets after the damage, so that the result does not depend
    /// on how far a node has decoded.
    pub(super) fn bytes_at(&mut self, offset: u64) -> Result<&[u8], ShardError> {
        if offset < self.window_start {
            *self =
                Decompressor::new(self.store.clone(), self.file.clone(), self.codec, Vec::new());
        }
        while offset >= self.window_end() {
            if self.window.len() >= WINDOW_BYTES_MAX {
                let dropped = self.window.drain(..self.window.len() - REWIND_BYTES);
                self.window_start += dropped.len() as u64;
            }
            match &mut self.state {
                State::Open(decoder) => match decoder.append_to(&mut self.window) {
                    Ok(0) => self.state = State::Ended,
                    Ok(_) => {}
                    Err(error) => self.state = State::Failed(error),
                },
                State::Ended => return Ok(&[]),
                State::Failed(error) => return Err(error.clone()),
            }
        }
        Ok(&self.window[(offset - self.window_start) as usize..])
    }

    /// Estimates the position in the file of `offset` in the decompressed stream, from the ratio of
    /// compression so far.
    pub(super) fn compressed_offset(&self, offset: u64) -> u64 {
        let consumed_bytes = match &self.state {
            State::Open(decoder) => decoder.consumed_bytes(),
            State::Ended | State::Failed(_) => self.file.stamp.bytes,
        };
        scale(consumed_bytes, offset, self.window_end()).unwrap_or(0)
    }

    fn window_end(&self) -> u64 {
        self.window_start + self.window.len() as u64
    }
}
