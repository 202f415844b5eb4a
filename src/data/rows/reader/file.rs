//! A file that is read in ranges, so that it can be on a disk or in a bucket.

use std::io::{self, BufReader, Read};
use std::sync::Arc;

use bytes::Bytes;
use dlc_types::source::listing::ByteRange;
use parquet::errors::ParquetError;
use parquet::file::reader::{ChunkReader, Length};

/// The number of bytes to fetch for the header of a Parquet page, whose length is unknown.
const HEADER_BYTES: usize = 16 << 10;
/// The number of bytes of CSV or JSON Lines to fetch at once.
const TEXT_BYTES: usize = 1 << 20;

/// The bytes of a table.
#[derive(Clone)]
pub struct TableFile {
    size: u64,
    fetch: Arc<dyn Fn(ByteRange) -> io::Result<Bytes> + Send + Sync>,
}

impl TableFile {
    /// Describes a file of `size` bytes, whose ranges `fetch` returns.
    pub fn new(
        size: u64,
        fetch: impl Fn(ByteRange) -> io::Result<Vec<u8>> + Send + Sync + 'static,
    ) -> TableFile {
        TableFile { size, fetch: Arc::new(move |range| fetch(range).map(Bytes::from)) }
    }

    /// Describes a file that is in memory.
    pub fn in_memory(content: Vec<u8>) -> TableFile {
        let content = Bytes::from(content);
        let size = content.len() as u64;
        let fetch = move |ByteRange { offset, length }| {
            Ok(content.slice(offset as usize..(offset + length) as usize))
        };
        TableFile { size, fetch: Arc::new(fetch) }
    }

    /// Streams the whole file.
    pub(super) fn text(&self) -> BufReader<Stream> {
        BufReader::with_capacity(TEXT_BYTES, Stream { file: self.clone(), offset: 0 })
    }
}

impl Length for TableFile {
    fn len(&self) -> u64 {
        self.size
    }
}

impl ChunkReader for TableFile {
    type T = BufReader<Stream>;

    fn get_read(&self, offset: u64) -> Result<BufReader<Stream>, ParquetError> {
        Ok(BufReader::with_capacity(HEADER_BYTES, Stream { file: self.clone(), offset }))
    }

    fn get_bytes(&self, offset: u64, length: usize) -> Result<Bytes, ParquetError> {
        let length = length as u64;
        if offset.saturating_add(length) > self.size {
            return Err(ParquetError::EOF("a page lies beyond the end of the file".into()));
        }
        Ok((self.fetch)(ByteRange { offset, length })?)
    }
}

/// Reads a [`TableFile`] from some offset on, with one request for each read.
pub struct Stream {
    file: TableFile,
    offset: u64,
}

impl Read for Stream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.file.size.saturating_sub(self.offset).min(buffer.len() as u64);
        if length == 0 {
            return Ok(0);
        }
        let bytes = (self.file.fetch)(ByteRange { offset: self.offset, length })?;
        let count = bytes.as_ref().read(buffer)?;
        self.offset += count as u64;
        Ok(count)
    }
}
