//! Decodes image files in this process, or in subprocesses while the coordinator asks for that.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use dlc_image::convert::{ConvertError, HeifDecoder, convert};
use dlc_image::isolated::{self, DecodeError};
use dlc_image::{Geometry, InputImage, prepare};
use dlc_model::manifest::InputSpec;

use super::inputs::Prepared;

/// A state of the process, not of a task: it must also apply to the prefetches that are queued.
static IS_ISOLATED: AtomicBool = AtomicBool::new(false);

/// Nanoseconds, summed over all threads.
static TOTAL_TIME: AtomicU64 = AtomicU64::new(0);

/// Returns for how long this process has decoded so far, for any job, summed over all threads.
pub(crate) fn total_time() -> Duration {
    Duration::from_nanos(TOTAL_TIME.load(Ordering::Relaxed))
}

/// Applies [`Assignment::isolates_decoder`](dlc_protocol::scheduler::Assignment::isolates_decoder).
pub(crate) fn set_isolated(is_isolated: bool) {
    IS_ISOLATED.store(is_isolated, Ordering::SeqCst);
}

/// Converts an image file if necessary, and decodes it to the size of `input`.
pub(crate) fn decode(file: &[u8], input: &InputSpec) -> Result<Prepared, DecodeError> {
    let started = Instant::now();
    let decoded = convert_and_prepare(file, input);
    let decoding = started.elapsed();
    TOTAL_TIME.fetch_add(decoding.as_nanos() as u64, Ordering::Relaxed);
    decoded.map(|(image, geometry)| Prepared { image, geometry, decoding })
}

fn convert_and_prepare(
    file: &[u8],
    input: &InputSpec,
) -> Result<(InputImage<'static>, Geometry), DecodeError> {
    if IS_ISOLATED.load(Ordering::SeqCst) {
        return isolated::prepare(file, input);
    }
    Ok(prepare(&convert(file, HeifDecoder::Sandboxed)?, input).map_err(ConvertError::from)?)
}
