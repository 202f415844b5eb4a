//! Decodes gzip and zstd, in bounded memory and in a time that is linear in the size of the file.

use std::io::{self, BufRead, BufReader, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use dlc_protocol::listing::FilePart;
use flate2::bufread::GzDecoder;

use crate::content::ContentError;
use crate::error::SourceError;
use crate::progress::record_progress;
use crate::shards::error::ShardError;
use crate::store::{FileReader, Store};

/// The size of one step of the output, and of the buffer for the input.
const STEP_BYTES: usize = 64 << 10;
/// A step reads at most this much. Empty blocks and empty members take time, and give no output.
const STEP_INPUT_BYTES_MAX: u64 = 1 << 20;
/// The output has at most this many times the size of the input, beyond the first bytes. Deflate
/// cannot exceed 1,032, whereas zstd reaches 30,000.
const EXPANSION_MAX: u64 = 1_100;
const UNCHECKED_BYTES: u64 = 64 << 20;
/// A window of 32 MiB. Only `zstd --long` and the levels above 20 need more.
const ZSTD_WINDOW_LOG_MAX: u32 = 25;

/// The decompressed content of a file.
pub(super) struct Decoder {
    output: Box<dyn Read + Send>,
    /// Shared with the [`Input`].
    step_input_bytes: Arc<AtomicU64>,
    input_bytes: u64,
    output_bytes: u64,
}

impl Decoder {
    /// The first bytes choose the codec, because browsers decompress files without renaming them.
    pub(super) fn open(store: Arc<dyn Store>, file: FilePart) -> Result<Decoder, ShardError> {
        let step_input_bytes = Arc::new(AtomicU64::new(0));
        let input =
            Input { file: FileReader::new(store, file), step_bytes: step_input_bytes.clone() };
        let mut input = BufReader::with_capacity(STEP_BYTES, input);
        let output: Box<dyn Read + Send> = match input.fill_buf().map_err(classify)? {
            [0x1f, 0x8b, ..] => Box::new(GzipMembers(Some(GzDecoder::new(input)))),
            // The second is a skippable frame, with which `pzstd` begins.
            [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => {
                let mut decoder = zstd::Decoder::with_buffer(input).map_err(classify)?;
                decoder.window_log_max(ZSTD_WINDOW_LOG_MAX).map_err(classify)?;
                Box::new(decoder)
            }
            [] => return Err(ContentError::Truncated.into()),
            _ => Box::new(input),
        };
        Ok(Decoder { output, step_input_bytes, input_bytes: 0, output_bytes: 0 })
    }

    /// Decodes one step, and returns its size, which is 0 at the end. A step that fails appends
    /// what it has decoded.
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

/// The compressed bytes.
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
