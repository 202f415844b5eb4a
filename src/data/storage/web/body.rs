//! Reads the body of a response, within the limits for one download and for its job.

use std::io::{self, BufRead as _, BufReader, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use dlc_image::FILE_BYTES_MAX;
use flate2::read::{DeflateDecoder, MultiGzDecoder, ZlibDecoder};
use ureq::http::Response;

use super::error::WebError;

/// The memory limit for all response bodies of one job together, in bytes. While it is exceeded,
/// downloads larger than `SMALL_BYTES` are aborted.
const JOB_BYTES_MAX: usize = 320 << 20;
/// A body up to this size is exempt from [`JOB_BYTES_MAX`], so that endless responses do not crowd
/// out ordinary images.
const SMALL_BYTES: usize = 256 << 10;
const STEP_BYTES: u64 = 64 << 10;

/// Counts the bytes of all bodies of one job, also while they arrive. Clones share the count.
#[derive(Clone, Debug, Default)]
pub(super) struct MemoryUse(Arc<AtomicUsize>);

impl MemoryUse {
    pub(super) fn bytes(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}

/// A downloaded file, which counts towards its job's memory while it exists.
#[derive(Debug, Default)]
pub struct Body {
    bytes: Vec<u8>,
    memory: MemoryUse,
}

impl Body {
    pub(super) fn read(
        response: Response<ureq::Body>,
        memory: &MemoryUse,
    ) -> Result<Body, WebError> {
        if response.body().content_length().is_some_and(|length| length > FILE_BYTES_MAX) {
            return Err(WebError::TooLarge);
        }
        let mut reader = decode(response);
        let mut body = Body { bytes: Vec::new(), memory: memory.clone() };
        while body.read_step(&mut reader)? > 0 {
            if body.bytes.len() as u64 > FILE_BYTES_MAX {
                return Err(WebError::TooLarge);
            }
            if body.bytes.len() > SMALL_BYTES && memory.bytes() > JOB_BYTES_MAX {
                return Err(WebError::Overloaded);
            }
        }
        body.bytes.shrink_to_fit();
        // The content type is no evidence, because many servers get it wrong.
        match body.bytes.trim_ascii_start() {
            // The body is empty, or begins like HTML or XML.
            [] | [b'<', b'!' | b'?' | b'a'..=b'z' | b'A'..=b'Z', ..] => Err(WebError::NotAnImage),
            _ => Ok(body),
        }
    }

    /// Returns the file, without any content encoding.
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    fn read_step(&mut self, reader: &mut dyn Read) -> Result<usize, WebError> {
        let before = self.bytes.len();
        let result = reader.take(STEP_BYTES).read_to_end(&mut self.bytes);
        self.memory.0.fetch_add(self.bytes.len() - before, Ordering::Relaxed);
        result.map_err(|error: io::Error| match error.into() {
            ureq::Error::Timeout(_) if before == 0 => WebError::TimedOut,
            ureq::Error::Timeout(_) => WebError::TooSlow,
            error => WebError::Interrupted(dlc_http_client::describe(error)),
        })
    }
}

impl Drop for Body {
    fn drop(&mut self) {
        self.memory.0.fetch_sub(self.bytes.len(), Ordering::Relaxed);
    }
}

/// Returns a reader that undoes the `Content-Encoding` of `response`. No request asks for an
/// encoding, but an object store sends whichever the object was stored with.
fn decode(response: Response<ureq::Body>) -> Box<dyn Read> {
    let encoding = response.headers().get("content-encoding");
    let encoding = encoding.map(|name| name.as_bytes().to_ascii_lowercase());
    let reader = response.into_body().into_reader().take(FILE_BYTES_MAX + 1);
    match encoding.as_deref() {
        Some(b"gzip" | b"x-gzip") => Box::new(MultiGzDecoder::new(reader)),
        Some(b"deflate") => {
            // Some servers send raw deflate data without the zlib header. In that header, the low
            // four bits of the first byte are 8 (RFC 1950).
            let mut reader = BufReader::new(reader);
            match reader.fill_buf() {
                Ok([first, ..]) if first & 0xf != 8 => Box::new(DeflateDecoder::new(reader)),
                _ => Box::new(ZlibDecoder::new(reader)),
            }
        }
        _ => Box::new(reader),
    }
}
