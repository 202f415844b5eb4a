//! Decodes image files in this process, or in subprocesses while the coordinator asks for that.

use std::sync::atomic::{AtomicBool, Ordering};

use dlc_model::convert::{ConvertError, HeifDecoder, convert};
use dlc_model::input_image::InputImage;
use dlc_model::isolated::{self, DecodeError};
use dlc_model::manifest::InputSpec;
use dlc_model::preprocess::{Geometry, prepare};

/// A state of the process, not of a task: it must also apply to the prefetches that are queued.
static IS_ISOLATED: AtomicBool = AtomicBool::new(false);

/// Applies [`Assignment::isolates_decoder`](dlc_protocol::scheduler::Assignment::isolates_decoder).
pub(crate) fn set_isolated(is_isolated: bool) {
    IS_ISOLATED.store(is_isolated, Ordering::SeqCst);
}

/// Converts an image file if necessary, and decodes it to the size of `input`.
pub(crate) fn decode(
    file: &[u8],
    input: &InputSpec,
) -> Result<(InputImage<'static>, Geometry), DecodeError> {
    if IS_ISOLATED.load(Ordering::SeqCst) {
        return isolated::prepare(file, input);
    }
    Ok(prepare(&convert(file, HeifDecoder::Sandboxed)?, input).map_err(ConvertError::from)?)
}
