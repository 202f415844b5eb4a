//! A file whose ranges are fetched on demand, for the Parquet decoder.
//!
//! The decoder reads several column chunks in turn, each from front to back. So each chunk has a
//! buffer of its own, its *window*, and a Parquet page is fetched together with what follows it.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use dlc_types::source::listing::ByteRange;
use parking_lot::Mutex;
use parquet::errors::ParquetError;
use parquet::file::reader::{ChunkReader, Length};

use super::RANGE_BYTES_MAX;

/// The number of bytes to fetch for the header of a Parquet page, whose length is unknown.
const HEADER_BYTES: u64 = 16 << 10;
/// The number of bytes to fetch beyond a Parquet page, as far as its column chunk goes.
const READ_AHEAD_BYTES: u64 = 1 << 20;

/// A file whose byte ranges are fetched on demand and cached. Clones share the cache.
#[derive(Clone)]
pub(super) struct RemoteFile {
    size: u64,
    cache: Arc<Mutex<Cache>>,
}

struct Cache {
    fetch: Box<dyn FnMut(ByteRange) -> Vec<u8> + Send>,
    /// The window for prefetched bytes, and for reads outside the current column chunks.
    common: Window,
    /// The buffer of each column chunk that is being read, keyed by the chunk's end offset.
    chunks: BTreeMap<u64, Window>,
    /// The page headers in the current column chunks by their offsets, so that skipping them again
    /// is free.
    headers: BTreeMap<u64, Bytes>,
    /// The size of the largest page that was read from the current column chunks.
    page_bytes: u64,
}

#[derive(Default)]
struct Window {
    start: u64,
    bytes: Bytes,
}

impl Window {
    /// Returns the buffered bytes from the file offset `start` on, which may be none.
    fn from(&self, start: u64) -> Bytes {
        match start.checked_sub(self.start) {
            Some(skipped) if skipped < self.bytes.len() as u64 => {
                self.bytes.slice(skipped as usize..)
            }
            _ => Bytes::new(),
        }
    }

    /// Moves the window to `range`, and fetches only the bytes that are not buffered.
    fn move_to(&mut self, range: Range<u64>, fetch: &mut dyn FnMut(ByteRange) -> Vec<u8>) {
        let mut bytes = std::mem::take(self).from(range.start).to_vec();
        let missing = range.start + bytes.len() as u64..range.end;
        for offset in missing.step_by(RANGE_BYTES_MAX as usize) {
            let rest = range.end - offset;
            let part = fetch(ByteRange { offset, length: rest.min(RANGE_BYTES_MAX) });
            if bytes.is_empty() {
                bytes = part;
            } else {
                bytes.reserve_exact(rest as usize);
                bytes.extend(part);
            }
        }
        *self = Window { start: range.start, bytes: bytes.into() };
    }
}

impl RemoteFile {
    pub(super) fn new(size: u64, fetch: impl FnMut(ByteRange) -> Vec<u8> + Send + 'static) -> Self {
        let cache = Cache {
            fetch: Box::new(fetch),
            common: Window::default(),
            chunks: BTreeMap::new(),
            headers: BTreeMap::new(),
            page_bytes: 0,
        };
        RemoteFile { size, cache: Arc::new(Mutex::new(cache)) }
    }

    /// Fetches `range` at once, for the reads that follow.
    pub(super) fn prefetch(&self, range: Range<u64>) {
        let Cache { common, fetch, .. } = &mut *self.cache.lock();
        common.move_to(range.start..range.end.min(self.size), fetch);
    }

    /// Sets up a read buffer for each of the column `chunks` (byte ranges) that will be read next,
    /// and drops the buffers of other chunks.
    pub(super) fn focus(&self, chunks: impl Iterator<Item = Range<u64>>) {
        let chunks = BTreeMap::from_iter(chunks.map(|chunk| (chunk.end, Window::default())));
        let mut cache = self.cache.lock();
        if !cache.chunks.keys().eq(chunks.keys()) {
            cache.chunks = chunks;
            cache.headers.clear();
            cache.page_bytes = 0;
        }
    }

    /// Frees all buffered bytes, so that the sandbox's response to the node can reuse their memory.
    pub(super) fn release(&self) {
        self.focus(std::iter::empty());
        self.cache.lock().common = Window::default();
    }

    /// Estimates how many bytes a new scan of the current column chunks would fetch to seek to a
    /// row: the largest page so far, plus the read-ahead.
    pub(super) fn seek_bytes(&self) -> u64 {
        self.cache.lock().page_bytes + READ_AHEAD_BYTES
    }

    /// Returns the bytes from `start` on. If fewer than `needed` are at hand, it fetches these, and
    /// up to `extra` more.
    fn bytes_from(&self, start: u64, needed: u64, extra: u64) -> Result<Bytes, ParquetError> {
        let beyond = || ParquetError::EOF("a page lies beyond the end of the file".into());
        let end = start.checked_add(needed).filter(|end| *end <= self.size).ok_or_else(beyond)?;
        let Cache { fetch, common, chunks, page_bytes, .. } = &mut *self.cache.lock();
        *page_bytes = needed.max(*page_bytes);
        let has_all = |window: &Window| window.from(start).len() as u64 >= needed;
        let (limit, window) = match chunks.range_mut(end..).next() {
            Some((limit, window)) if !has_all(common) => (self.size.min(*limit), window),
            _ => (self.size, common),
        };
        if !has_all(window) {
            window.move_to(start..limit.min(end + extra), fetch);
        }
        if has_all(window) { Ok(window.from(start)) } else { Err(beyond()) }
    }
}

impl Length for RemoteFile {
    fn len(&self) -> u64 {
        self.size
    }
}

impl ChunkReader for RemoteFile {
    type T = HeaderReader;

    fn get_read(&self, start: u64) -> Result<HeaderReader, ParquetError> {
        let buffer = self.cache.lock().headers.get(&start).cloned().unwrap_or_default();
        Ok(HeaderReader { file: self.clone(), start, consumed: Vec::new(), buffer })
    }

    fn get_bytes(&self, start: u64, length: usize) -> Result<Bytes, ParquetError> {
        Ok(self.bytes_from(start, length as u64, READ_AHEAD_BYTES)?.slice(..length))
    }
}

/// Reads a [`RemoteFile`] from some position on, and leaves what it has read in the cache.
pub(super) struct HeaderReader {
    file: RemoteFile,
    start: u64,
    consumed: Vec<u8>,
    buffer: Bytes,
}

impl Read for HeaderReader {
    fn read(&mut self, target: &mut [u8]) -> io::Result<usize> {
        if self.buffer.is_empty() {
            let consumed = self.consumed.len() as u64;
            // Some writers put two whole images into a header, as its statistics.
            let extra = HEADER_BYTES.max(4 * consumed);
            self.buffer = self.file.bytes_from(self.start + consumed, 1, extra)?;
        }
        let count = (&self.buffer[..]).read(target)?;
        self.consumed.extend_from_slice(&self.buffer.split_to(count));
        Ok(count)
    }
}

impl Drop for HeaderReader {
    fn drop(&mut self) {
        if (1..=HEADER_BYTES).contains(&(self.consumed.len() as u64)) {
            let header = std::mem::take(&mut self.consumed);
            self.file.cache.lock().headers.insert(self.start, header.into());
        }
    }
}
