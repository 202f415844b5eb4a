//! Decodes image files in this process, or in sandboxes once a file may have crashed a process.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use dlc_image::convert::{ConvertError, convert};
use dlc_image::isolated::{self, DecodeError};
use dlc_image::{InputSpec, View, prepare};
use dlc_protocol::outcome::Outcome;

/// A state of the process, not of a pass: it must also apply to the images that are decoded ahead.
static IS_ISOLATED: AtomicBool = AtomicBool::new(false);

/// Nanoseconds, summed over all threads.
static TOTAL_TIME: AtomicU64 = AtomicU64::new(0);

/// An image that is ready for the model.
pub struct Prepared {
    /// What the model sees of it.
    pub view: View,
    /// How long one thread took to decode it.
    pub(crate) decoding: Duration,
}

impl Prepared {
    pub(crate) fn bytes(&self) -> usize {
        self.view.image.bytes.len()
    }
}

/// An image's pixels, or the outcome that it gets instead of a row.
pub type Decoded = Result<Prepared, Outcome>;

/// Returns for how long this process has decoded so far, summed over all threads.
pub(crate) fn total_time() -> Duration {
    Duration::from_nanos(TOTAL_TIME.load(Ordering::Relaxed))
}

/// Chooses whether this process decodes in sandboxes. That is slower, but a file that crashes its
/// decoder then costs only an error row.
pub fn set_isolated(is_isolated: bool) {
    IS_ISOLATED.store(is_isolated, Ordering::SeqCst);
}

/// Decodes an image file of any supported format to the size of `input`.
///
/// # Errors
///
/// [`Outcome::Error`] if the file is at fault, or [`Outcome::Unavailable`] if this machine lacks
/// its decoder.
pub fn decode(file: &[u8], input: &InputSpec) -> Decoded {
    let started = Instant::now();
    let view = convert_and_prepare(file, input);
    let decoding = started.elapsed();
    TOTAL_TIME.fetch_add(decoding.as_nanos() as u64, Ordering::Relaxed);
    match view {
        Ok(view) => Ok(Prepared { view, decoding }),
        Err(DecodeError::NoDecoder(reason)) => Err(Outcome::Unavailable(reason)),
        Err(error) => Err(Outcome::Error(error.to_string())),
    }
}

fn convert_and_prepare(file: &[u8], input: &InputSpec) -> Result<View, DecodeError> {
    if IS_ISOLATED.load(Ordering::SeqCst) {
        return isolated::prepare(file, input);
    }
    Ok(prepare(&convert(file)?, input).map_err(ConvertError::from)?)
}
