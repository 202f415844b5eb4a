//! Decodes gzip, zstd and UTF-16, in bounded memory and in a time that is linear in the file's
//! size.

use std::io::{self, BufRead, BufReader, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use flate2::bufread::GzDecoder;

use crate::content::ContentError;
use crate::shards::error::ShardError;
use dlc_storage::{FileReader, SourceError, record_progress};

/// The number of bytes that one step of decompression produces, and the size of the buffer for the
/// input.
const STEP_BYTES: usize = 64 << 10;
/// One step of decompression reads at most this many compressed bytes. Empty blocks and empty
/// members take time, and give no output.
const STEP_INPUT_BYTES_MAX: u64 = 1 << 20;
/// The maximum ratio of decompressed to compressed size, which stops decompression bombs. Deflate
/// cannot exceed 1,032, whereas zstd reaches 30,000.
const EXPANSION_MAX: u64 = 1_100;
/// The number of decompressed bytes that are allowed on top of the ratio `EXPANSION_MAX`.
const UNCHECKED_BYTES: u64 = 64 << 20;
/// The base-2 logarithm of the largest accepted zstd window, 32 MiB. Only `zstd --long` and the
/// levels above 20 need more.
const ZSTD_WINDOW_LOG_MAX: u32 = 25;

/// The number of bytes at the start of a file that [`Codec::detect`] needs.
pub(in crate::shards) const SIGNATURE_BYTES: u64 = 16;

/// A compression format that dlc can decompress.
#[derive(Clone, Copy)]
pub(in crate::shards) enum Codec {
    Gzip,
    Zstd,
    /// Text that becomes UTF-8. As with compression, the offsets in the result are not the file's.
    Utf16,
}

impl Codec {
    /// Returns the compression of the file that has this `start`, if it has one. Names are no
    /// guide: browsers decompress files without renaming them, and `tar -czf` accepts any name.
    ///
    /// # Errors
    /// The file is in a compression format that dlc does not support.
    pub(in crate::shards) fn detect(start: &[u8]) -> Result<Option<Codec>, ContentError> {
        let unsupported = match start {
            [0x1f, 0x8b, ..] => return Ok(Some(Codec::Gzip)),
            [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => return Ok(Some(Codec::Utf16)),
            // The second is a skippable frame, with which `pzstd` begins.
            [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => {
                return Ok(Some(Codec::Zstd));
            }
            // An uncompressed archive or list may begin with a file name such as `BZh1`, so also
            // check for the magic number of a bzip2 block or end of stream.
            [b'B', b'Z', b'h', b'1'..=b'9', block @ ..]
                if block.starts_with(b"1AY&SY") || block.starts_with(b"\x17rE8P\x90") =>
            {
                "bzip2"
            }
            [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => "xz",
            [0x5d, 0, 0, ..] => "LZMA",
            [b'L', b'Z', b'I', b'P', 1, ..] => "lzip",
            [0x04, 0x22, 0x4d, 0x18, ..] | [0x02, 0x21, 0x4c, 0x18, ..] => "LZ4",
            [0xff, 6, 0, 0, b's', b'N', ..] => "Snappy",
            [0x1f, 0x9d, ..] => "Unix compress",
            [b'P', b'K', 3, 4, ..] => "ZIP",
            [b'7', b'z', 0xbc, 0xaf, ..] => "7-Zip",
            [b'R', b'a', b'r', b'!', 0x1a, 7, ..] => "RAR",
            _ => return Ok(None),
        };
        Err(ContentError::UnsupportedCompression(unsupported.into()))
    }
}

/// The decompressed content of a file.
pub(super) struct Decoder {
    output: Box<dyn Read + Send>,
    /// The compressed bytes that the latest call of `append_to` has read, as counted by [`Input`].
    step_input_bytes: Arc<AtomicU64>,
    /// The compressed bytes that have been decoded, as counted by [`CountingReader`].
    consumed_bytes: Arc<AtomicU64>,
    input_bytes: u64,
    output_bytes: u64,
}

impl Decoder {
    pub(super) fn open(codec: Codec, file: FileReader) -> Result<Decoder, ShardError> {
        let step_input_bytes = Arc::new(AtomicU64::new(0));
        let input = Input { file, step_bytes: step_input_bytes.clone() };
        let consumed_bytes = Arc::new(AtomicU64::new(0));
        let input = CountingReader {
            buffer: BufReader::with_capacity(STEP_BYTES, input),
            consumed_bytes: consumed_bytes.clone(),
        };
        let output: Box<dyn Read + Send> = match codec {
            Codec::Gzip => Box::new(GzipMembers(Some(GzDecoder::new(input)))),
            Codec::Utf16 => Box::new(dlc_os::text::reader(input)),
            Codec::Zstd => {
                let mut decoder = zstd::Decoder::with_buffer(input).map_err(classify)?;
                decoder.window_log_max(ZSTD_WINDOW_LOG_MAX).map_err(classify)?;
                Box::new(decoder)
            }
        };
        Ok(Decoder { output, step_input_bytes, consumed_bytes, input_bytes: 0, output_bytes: 0 })
    }

    /// Returns how many compressed bytes have been decoded.
    pub(super) fn consumed_bytes(&self) -> u64 {
        self.consumed_bytes.load(Ordering::Relaxed)
    }

    /// Appends up to `STEP_BYTES` decompressed bytes to `target`, and returns their number, which
    /// is 0 at the end of the file. After an error, `target` still has the bytes decoded before it.
    pub(super) fn append_to(&mut self, target: &mut Vec<u8>) -> Result<usize, ShardError> {
        record_progress();
        self.input_bytes += self.step_input_bytes.swap(0, Ordering::Relaxed);
        if self.output_bytes > UNCHECKED_BYTES + self.input_bytes * EXPANSION_MAX {
            return Err(ContentError::ExcessiveExpansion(EXPANSION_MAX).into());
        }
        let mut step = (&mut self.output).take(STEP_BYTES as u64);
        let count = step.read_to_end(target).map_err(classify)?;
        self.output_bytes += count as u64;
        Ok(count)
    }
}

/// Tells a failure of the store from damage in the file.
fn classify(error: io::Error) -> ShardError {
    match error.downcast::<SourceError>() {
        Ok(error) => error.into(),
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
            ContentError::Truncated.into()
        }
        Err(error) => ContentError::DamagedStream(error.to_string()).into(),
    }
}

/// A reader of the compressed bytes, which fails if a step exceeds [`STEP_INPUT_BYTES_MAX`].
struct Input {
    file: FileReader,
    step_bytes: Arc<AtomicU64>,
}

impl Read for Input {
    fn read(&mut self, target: &mut [u8]) -> io::Result<usize> {
        let count = self.file.read(target)?;
        match self.step_bytes.fetch_add(count as u64, Ordering::Relaxed) {
            ..=STEP_INPUT_BYTES_MAX => Ok(count),
            _ => Err(io::Error::other("a long part of it has no content")),
        }
    }
}

/// Counts the compressed bytes that leave the buffer. The bytes that enter it are no measure of
/// progress, because one buffer may hold several sections of a well compressed file.
struct CountingReader {
    buffer: BufReader<Input>,
    consumed_bytes: Arc<AtomicU64>,
}

impl Read for CountingReader {
    fn read(&mut self, target: &mut [u8]) -> io::Result<usize> {
        let count = self.fill_buf()?.read(target)?;
        self.consume(count);
        Ok(count)
    }
}

impl BufRead for CountingReader {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        self.buffer.fill_buf()
    }

    fn consume(&mut self, count: usize) {
        self.consumed_bytes.fetch_add(count as u64, Ordering::Relaxed);
        self.buffer.consume(count);
    }
}

/// All members of a gzip file. Like Python and unlike `MultiGzDecoder`, it accepts zeros after a
/// member, with which `bsdtar` pads its output.
struct GzipMembers<R>(Option<GzDecoder<R>>);

impl<R: BufRead> Read for GzipMembers<R> {
    fn read(&mut self, target: &mut [u8]) -> io::Result<usize> {
        while let Some(mut member) = self.0.take() {
            let count = member.read(target)?;
            if count > 0 || target.is_empty() {
                self.0 = Some(member);
                return Ok(count);
            }
            let mut input = member.into_inner();
            while input.fill_buf()?.first() == Some(&0) {
                input.consume(1);
            }
            if !input.fill_buf()?.is_empty() {
                self.0 = Some(GzDecoder::new(input));
            }
        }
        Ok(0)
    }
}
