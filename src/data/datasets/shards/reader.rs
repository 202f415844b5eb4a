//! Reads one [section](crate::shards::section) of an archive or a text list in few requests, and
//! almost nothing beyond it.
//!
//! A section's *budget* is the number of bytes that it should cover. It may exceed the budget to
//! finish its last record.

use std::io::{self, Read, Seek, SeekFrom};

use dlc_types::source::listing::FilePart;
use dlc_types::source::selection::has_compressed_name;

use super::decompression::{Codec, Decompressor, SIGNATURE_BYTES};
use super::error::ShardError;
use super::section::Position;
use crate::content::ContentError;
use crate::source::Source;

/// The maximum number of bytes that one read from a bucket fetches in advance. It exceeds
/// [`REQUEST_BYTES`], the limit for local files, because each such read is divided among several
/// connections.
const REMOTE_REQUEST_BYTES: u64 = 32 << 20;
const REQUEST_BYTES: u64 = 16 << 20;
/// A request to the store exceeds what is asked for by this much, to cover the next tar headers.
const READ_AHEAD_BYTES: u64 = 16 << 10;

/// A buffered reader for one range of a tar archive or a text list. In a compressed shard, all
/// offsets count decompressed bytes.
pub(super) struct SectionReader<'a> {
    source: &'a Source,
    file: &'a FilePart,
    start: Position,
    /// The offset of the next byte. It may be moved freely.
    pub(super) offset: u64,
    /// The decompressor of a compressed shard, which is then read instead of `buffer`.
    decompressor: Option<Decompressor>,
    buffer: Vec<u8>,
    buffer_start: u64,
    /// The number of bytes that `request` has fetched so far.
    total_bytes: u64,
}

impl<'a> SectionReader<'a> {
    /// Opens `file` at `start`, and detects its compression. At offset 0, that needs no extra
    /// request.
    pub(super) fn open(
        source: &'a Source,
        file: &'a FilePart,
        start: Position,
    ) -> Result<Self, ShardError> {
        let mut reader = SectionReader {
            source,
            file,
            start,
            offset: start.offset,
            decompressor: source.decompressors.take(&source.store, file, start.offset),
            buffer: Vec::new(),
            buffer_start: 0,
            total_bytes: 0,
        };
        if reader.is_compressed() {
            return Ok(reader);
        }
        // Even an empty list has some bytes once it is compressed.
        if file.stamp.bytes == 0 && has_compressed_name(&file.path.to_string()) {
            return Err(ContentError::Truncated.into());
        }
        match start.offset {
            0 => reader.request(0)?,
            _ => reader.buffer = source.store.read(&file.part(0, SIGNATURE_BYTES))?,
        }
        if let Some(codec) = Codec::detect(&reader.buffer)? {
            let first_bytes = std::mem::take(&mut reader.buffer);
            let store = source.store.clone();
            reader.decompressor = Some(Decompressor::new(store, file.clone(), codec, first_bytes));
        }
        Ok(reader)
    }

    pub(super) fn is_compressed(&self) -> bool {
        self.decompressor.is_some()
    }

    /// Returns roughly how many bytes of the file, as it is stored, lie before `offset`.
    pub(super) fn stored_offset(&self) -> u64 {
        match &self.decompressor {
            Some(content) => content.compressed_offset(self.offset),
            None => self.offset,
        }
    }

    /// Returns some of the next bytes, or none at the end.
    pub(super) fn peek(&mut self) -> Result<&[u8], ShardError> {
        self.fill(0)
    }

    /// Appends the shard's next bytes to `bytes` until it has `length` bytes, with a single read
    /// from the store if possible.
    pub(super) fn extend(
        &mut self,
        mut bytes: Vec<u8>,
        length: u64,
    ) -> Result<Vec<u8>, ShardError> {
        let end = self.offset + length - bytes.len() as u64;
        if !self.is_compressed() && !self.reaches(end)? {
            return Err(ContentError::Truncated.into());
        }
        bytes.reserve_exact(length as usize - bytes.len());
        while let missing @ 1.. = length as usize - bytes.len() {
            let available = self.fill(missing as u64)?;
            let count = available.len().min(missing);
            if count == 0 {
                return Err(ContentError::Truncated.into());
            }
            bytes.extend_from_slice(&available[..count]);
            self.offset += count as u64;
        }
        Ok(bytes)
    }

    /// Returns whether the content has at least `length` bytes.
    pub(super) fn reaches(&mut self, length: u64) -> Result<bool, ShardError> {
        match &mut self.decompressor {
            Some(content) => Ok(!content.bytes_at(length.saturating_sub(1))?.is_empty()),
            None => Ok(length <= self.file.stamp.bytes),
        }
    }

    /// Returns some of the next bytes without consuming them. If that takes a request, the request
    /// covers the `wanted` number of bytes.
    fn fill(&mut self, wanted: u64) -> Result<&[u8], ShardError> {
        let buffered = self.buffer_start..self.buffer_start + self.buffer.len() as u64;
        if !self.is_compressed() && !buffered.contains(&self.offset) {
            self.request(wanted)?;
        }
        match &mut self.decompressor {
            Some(content) => content.bytes_at(self.offset),
            None => Ok(&self.buffer[(self.offset - self.buffer_start) as usize..]),
        }
    }

    /// Refills the buffer from `offset` on, with at least `wanted` bytes unless the file ends
    /// first.
    fn request(&mut self, wanted: u64) -> Result<(), ShardError> {
        let Position { offset, budget, .. } = self.start;
        let bytes_max =
            if self.source.store.is_remote() { REMOTE_REQUEST_BYTES } else { REQUEST_BYTES };
        let within_budget = (offset + budget).saturating_sub(self.offset).min(bytes_max);
        // Beyond the budget, each request fetches at least an eighth of the excess so far. Requests
        // thus grow geometrically, even if a parser asks for only a few bytes at a time.
        let excess = self.total_bytes.saturating_sub(budget).min(REQUEST_BYTES);
        let length = within_budget.max(wanted).max(excess / 8) + READ_AHEAD_BYTES;
        let part = self.file.part(self.offset, length);
        self.total_bytes += part.span().length;
        self.buffer_start = self.offset;
        self.buffer = Vec::new();
        if part.span().length > 0 {
            self.buffer = self.source.store.read(&part)?;
        }
        Ok(())
    }
}

/// Reads the decompressed content. I/O errors wrap a [`ShardError`].
impl Read for SectionReader<'_> {
    fn read(&mut self, target: &mut [u8]) -> io::Result<usize> {
        let count = self.fill(target.len() as u64).map_err(io::Error::other)?.read(target)?;
        self.offset += count as u64;
        Ok(count)
    }
}

impl Seek for SectionReader<'_> {
    fn seek(&mut self, target: SeekFrom) -> io::Result<u64> {
        let offset = match target {
            SeekFrom::Start(offset) => Some(offset),
            SeekFrom::Current(step) => self.offset.checked_add_signed(step),
            SeekFrom::End(_) => None,
        };
        self.offset = offset.ok_or(io::ErrorKind::InvalidInput)?;
        Ok(self.offset)
    }
}

impl Drop for SectionReader<'_> {
    fn drop(&mut self) {
        if let Some(decompressor) = self.decompressor.take() {
            self.source.decompressors.put_back(decompressor);
        }
    }
}
