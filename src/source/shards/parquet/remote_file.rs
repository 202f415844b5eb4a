//! A file whose ranges are fetched on demand, for the Parquet decoder.

use std::io::{self, Read};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use dlc_protocol::listing::ByteRange;
use parking_lot::Mutex;
use parquet::errors::ParquetError;
use parquet::file::reader::{ChunkReader, Length};

/// What is fetched for the header of a page, whose length is unknown.
const HEADER_BYTES: u64 = 16 << 10;

/// Remembers the last range that it has fetched. Clones share that.
#[derive(Clone)]
pub(super) struct RemoteFile {
    size: u64,
    window: Arc<Mutex<Window>>,
}

struct Window {
    fetch: Box<dyn FnMut(ByteRange) -> Vec<u8> + Send>,
    start: u64,
    bytes: Bytes,
}

impl RemoteFile {
    pub(super) fn new(size: u64, fetch: impl FnMut(ByteRange) -> Vec<u8> + Send + 'static) -> Self {
        let window = Window { fetch: Box::new(fetch), start: 0, bytes: Bytes::new() };
        RemoteFile { size, window: Arc::new(Mutex::new(window)) }
    }

    /// Fetches `range` with one request, for the reads that follow.
    pub(super) fn prefetch(&self, range: Range<u64>) {
        let length = range.end.saturating_sub(range.start);
        self.bytes_from(range.start, length, length);
    }

    /// Returns the bytes from `start` on. If fewer than `needed` are at hand, it fetches `wanted`.
    fn bytes_from(&self, start: u64, needed: u64, wanted: u64) -> Bytes {
        let mut window = self.window.lock();
        let available = self.size.saturating_sub(start);
        let end = window.start + window.bytes.len() as u64;
        if needed.min(available) == 0 {
            return Bytes::new();
        }
        if start < window.start || end < start + needed.min(available) {
            window.bytes = Bytes::new();
            let range = ByteRange { offset: start, length: wanted.min(available) };
            window.bytes = (window.fetch)(range).into();
            window.start = start;
        }
        window.bytes.slice((start - window.start) as usize..)
    }
}

impl Length for RemoteFile {
    fn len(&self) -> u64 {
        self.size
    }
}

impl ChunkReader for RemoteFile {
    type T = Stream;

    fn get_read(&self, start: u64) -> Result<Stream, ParquetError> {
        Ok(Stream { file: self.clone(), position: start })
    }

    fn get_bytes(&self, start: u64, length: usize) -> Result<Bytes, ParquetError> {
        let bytes = self.bytes_from(start, length as u64, length as u64);
        if bytes.len() < length {
            return Err(ParquetError::EOF("a page lies beyond the end of the file".into()));
        }
        Ok(bytes.slice(..length))
    }
}

/// Reads a [`RemoteFile`] from some position on.
pub(super) struct Stream {
    file: RemoteFile,
    position: u64,
}

impl Read for Stream {
    fn read(&mut self, target: &mut [u8]) -> io::Result<usize> {
        let wanted = HEADER_BYTES.max(target.len() as u64);
        let count = (&self.file.bytes_from(self.position, 1, wanted)[..]).read(target)?;
        self.position += count as u64;
        Ok(count)
    }
}
