//! Reads a large range of an object over several connections. One connection to S3 carries about
//! 90 MB/s, which is less than one GPU needs.

use dlc_types::source::listing::{ByteRange, FilePart};

use super::Prefix;
use crate::error::SourceError;
use crate::parallel::in_parallel;

/// The maximum number of requests into which a range is split.
const REQUESTS_MAX: u64 = 8;
/// The number of bytes that justifies another parallel request.
const REQUEST_BYTES_MIN: u64 = 1 << 20;
/// The largest byte range that is downloaded with parallel requests. A larger range is one huge
/// image. It takes a single request, because joining its parts would need twice its memory.
const JOINED_BYTES_MAX: u64 = 96 << 20;

impl Prefix {
    /// Downloads `part`, with parallel requests if it is large. Each request checks the object's
    /// ETag, so all bytes are from the listed version.
    pub(super) fn read_in_parallel(&self, part: &FilePart) -> Result<Vec<u8>, SourceError> {
        let ByteRange { offset, length } = part.span();
        let count = (length / REQUEST_BYTES_MIN).min(REQUESTS_MAX);
        if count < 2 || length > JOINED_BYTES_MAX {
            return self.download(part);
        }
        let step = length.div_ceil(count);
        let starts = (0..length).step_by(step as usize);
        let parts = Vec::from_iter(starts.map(|at| part.part(offset + at, step.min(length - at))));
        let mut bytes = Vec::with_capacity(length as usize);
        for downloaded in in_parallel(&parts, |part| self.download(part)) {
            bytes.extend_from_slice(&downloaded?);
        }
        Ok(bytes)
    }
}
