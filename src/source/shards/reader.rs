//! Reads one piece of a shard in few requests, and almost nothing beyond it.

use std::io::{self, Read, Seek, SeekFrom};

use dlc_protocol::listing::FilePart;

use super::error::ShardError;
use super::piece::{HELD_BYTES_MAX, PIECE_BYTES, Position};
use crate::error::SourceError;
use crate::store::Store;

/// The size of a request within the budget.
const REQUEST_BYTES: u64 = 16 << 20;
/// Beyond the budget, a request exceeds what is asked for by this much, to cover the next headers.
const READ_AHEAD_BYTES: u64 = 16 << 10;
/// No valid piece reads more. This bounds the memory of a parser that collects a huge name or line.
const TOTAL_BYTES_MAX: u64 = HELD_BYTES_MAX + 2 * PIECE_BYTES;

/// The rest of a shard, as a stream that begins at 0.
pub(super) struct PieceReader<'a> {
    store: &'a dyn Store,
    file: &'a FilePart,
    start: Position,
    position: u64,
    buffer: Vec<u8>,
    buffer_start: u64,
    total_bytes: u64,
    /// Why the store has failed. Parsers would take that for a damaged file.
    failure: Option<SourceError>,
}

impl<'a> PieceReader<'a> {
    pub(super) fn new(store: &'a dyn Store, file: &'a FilePart, start: Position) -> Self {
        let buffer = Vec::new();
        PieceReader {
            store,
            file,
            start,
            position: 0,
            buffer,
            buffer_start: 0,
            total_bytes: 0,
            failure: None,
        }
    }

    /// Fails if the store has failed.
    pub(super) fn finish(self) -> Result<(), ShardError> {
        self.failure.map_or(Ok(()), |error| Err(error.into()))
    }

    fn fill(&mut self, wanted: u64) -> io::Result<()> {
        let within_budget = self.start.budget.saturating_sub(self.position).min(REQUEST_BYTES);
        let length = within_budget.max(wanted) + READ_AHEAD_BYTES;
        let part = self.file.part(self.start.offset.saturating_add(self.position), length);
        self.total_bytes += part.span().length;
        if self.total_bytes > TOTAL_BYTES_MAX {
            return Err(io::Error::other("an entry is too large"));
        }
        self.buffer_start = self.position;
        self.buffer = Vec::new();
        if part.span().length > 0 {
            let bytes = self.store.read(&part);
            self.buffer =
                bytes.map_err(|error| io::Error::other(self.failure.insert(error).clone()))?;
        }
        Ok(())
    }

    fn buffered(&self) -> &[u8] {
        let offset = self.position.checked_sub(self.buffer_start);
        offset.and_then(|offset| self.buffer.get(offset as usize..)).unwrap_or_default()
    }
}

impl Read for PieceReader<'_> {
    fn read(&mut self, target: &mut [u8]) -> io::Result<usize> {
        if self.buffered().is_empty() {
            // Requests grow while a parser asks for small steps far beyond the budget.
            let excess = self.total_bytes.saturating_sub(self.start.budget).min(REQUEST_BYTES);
            self.fill((target.len() as u64).max(excess / 8))?;
        }
        let count = self.buffered().read(target)?;
        self.position += count as u64;
        Ok(count)
    }
}

impl Seek for PieceReader<'_> {
    fn seek(&mut self, target: SeekFrom) -> io::Result<u64> {
        let position = match target {
            SeekFrom::Start(position) => Some(position),
            SeekFrom::Current(step) => self.position.checked_add_signed(step),
            SeekFrom::End(_) => None,
        };
        self.position = position.ok_or(io::ErrorKind::InvalidInput)?;
        Ok(self.position)
    }
}
