//! Decodes images in sandbox processes, so that one which crashes its decoder, exhausts the memory
//! or never finishes costs only an error row.
//!
//! The pixels are the same as in the node's own process. This path is slower by one round trip per
//! image, so nodes take it only when the coordinator has a reason to ask for it.

use std::borrow::Cow;

use dlc_sandbox::{OnDemandSandbox, SandboxError, TimeLimit};
use parking_lot::{Mutex, RwLock};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::convert::{ConvertError, convert};
use crate::decode::Format;
use crate::encode::to_jpeg;
use crate::error::ImageError;
use crate::geometry::Geometry;
use crate::heif::HeifError;
use crate::input_image::{InputImage, Layout, Samples};
use crate::input_spec::{Fit, InputSpec};
use crate::limits::decoding_time_max;
use crate::modes::Modes;
use crate::pixels::from_pixels;
use crate::plan::Plan;
use crate::view::View;

/// The name of the sandbox workload that calls [`serve_request`] on each request.
pub const WORKLOAD: &str = "decode";
const THUMBNAIL_SIDE_MAX: u32 = 1_024;
pub(crate) const THUMBNAIL_QUALITY: u8 = 80;

/// The sandboxes that no thread is using.
static IDLE: Mutex<Vec<OnDemandSandbox>> = Mutex::new(Vec::new());

/// Why an image was not decoded, in a sandbox or not. The message is meant for its error row.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum DecodeError {
    /// The decoder has refused the file, with this message.
    #[error("{0}")]
    Rejected(String),
    /// This machine cannot decode the file, which says nothing about the file.
    #[error("{0}")]
    NoDecoder(String),
    /// The sandbox has used up its CPU time for the file.
    #[error("{}", ImageError::TimeLimit)]
    TimeLimit,
    /// The sandbox died while it decoded the file.
    #[error("this image crashes its decoder ({0}): convert it to another format")]
    Crashed(SandboxError),
}

impl From<SandboxError> for DecodeError {
    fn from(error: SandboxError) -> DecodeError {
        if error == SandboxError::TimedOut {
            DecodeError::TimeLimit
        } else if error.is_death() {
            DecodeError::Crashed(error)
        } else {
            DecodeError::NoDecoder(error.to_string())
        }
    }
}

impl From<ConvertError> for DecodeError {
    fn from(error: ConvertError) -> DecodeError {
        let message = error.to_string();
        match error {
            ConvertError::Heif(HeifError::Sandbox(failure)) if !failure.is_death() => {
                DecodeError::NoDecoder(message)
            }
            ConvertError::Heif(HeifError::NotInstalled | HeifError::MissingFunction(_)) => {
                DecodeError::NoDecoder(message)
            }
            ConvertError::Image(ImageError::NoDecoder(_)) => DecodeError::NoDecoder(message),
            _ => DecodeError::Rejected(message),
        }
    }
}

/// Converts an image file, and [prepares](crate::prepare) it in a sandbox. The program
/// must serve the [`WORKLOAD`], as `node` does.
///
/// # Errors
/// The file cannot be decoded, it has killed two sandboxes, or no sandbox can start.
pub fn prepare(file: &[u8], input: &InputSpec) -> Result<View, DecodeError> {
    // libheif has its own sandboxes, and one sandbox cannot start another.
    let file = match Format::detect(file).map_err(ConvertError::from)? {
        Format::Heif => convert(file)?,
        _ => Cow::Borrowed(file),
    };
    let response = request(&[&header(input), &file])?;
    parse_view(&response, input).ok_or_else(|| SandboxError::MalformedMessage.into())
}

/// The response is untrusted, so its pixels must have exactly the size that `input` needs.
pub(crate) fn parse_view(response: &[u8], input: &InputSpec) -> Option<View> {
    let ((geometry, warning), pixels) = split_header::<(Geometry, _)>(response)?;
    let plan = Plan::checked(input, geometry.size()).ok()?;
    let (width, height) = plan.tensor_size();
    let area = height as usize * width as usize;
    let channels =
        [1, 3, 4].into_iter().find(|count| usize::from(*count) * area == pixels.len())?;
    let layout =
        Layout { height, width, samples: Samples::Pixels(channels), padding: plan.padding() };
    Some(View { image: InputImage { layout, bytes: pixels.to_vec().into() }, geometry, warning })
}

/// Returns an upright, uncropped JPEG of an image file, whose longer side has about `side` pixels. Only
/// pixels pass from the file to it. As for [`prepare`], the program must serve the [`WORKLOAD`].
///
/// # Errors
/// As for [`prepare`].
pub fn thumbnail(file: &[u8], side: u32) -> Result<Vec<u8>, DecodeError> {
    let side = side.clamp(1, THUMBNAIL_SIDE_MAX);
    let input = InputSpec {
        channels: 3,
        height: side,
        width: side,
        fit: Fit::Variable,
        modes: Modes::ON_WHITE,
        ..InputSpec::default()
    };
    let InputImage { layout, bytes } = prepare(file, &input)?.image;
    let size = (layout.width, layout.height);
    let image = match layout.samples {
        Samples::Pixels(channels) => from_pixels(channels, size, bytes.into()),
        Samples::Floats => None,
    };
    Ok(to_jpeg(image.ok_or(SandboxError::MalformedMessage)?, THUMBNAIL_QUALITY))
}

/// A sandbox may also die of a signal, or because the others need the memory. So only a second
/// failure counts, in a new process that runs alone. Its CPU time does not depend on the others.
fn request(parts: &[&[u8]]) -> Result<Vec<u8>, DecodeError> {
    static RUNNING: RwLock<()> = RwLock::new(());
    let mut sandbox = IDLE.lock().pop().unwrap_or_else(|| OnDemandSandbox::new(WORKLOAD));
    let mut response = {
        let _with_others = RUNNING.read();
        sandbox.request(parts)
    };
    if !sandbox.is_running() && response != Err(DecodeError::TimeLimit) {
        let _alone = RUNNING.write();
        response = sandbox.request(parts);
    }
    IDLE.lock().push(sandbox);
    response
}

/// Ends the sandbox processes that are not decoding at the moment.
pub fn stop_idle_sandboxes() {
    let idle = std::mem::take(&mut *IDLE.lock());
    drop(idle);
}

/// Runs in the sandbox. A request is an [`InputSpec`] and a file. The response is its [`View`].
///
/// # Errors
/// The file cannot be decoded, or the request is malformed.
pub fn serve_request(request: &[u8]) -> Result<Vec<u8>, DecodeError> {
    let (input, file) = split_header::<InputSpec>(request).ok_or(SandboxError::MalformedMessage)?;
    let _limit = TimeLimit::of_thread(decoding_time_max(file))?;
    let view = crate::prepare(&convert(file)?, &input).map_err(ConvertError::from)?;
    Ok([&header(&(view.geometry, view.warning)), &view.image.bytes[..]].concat())
}

/// Encodes the first part of a message, as one line of JSON.
pub(crate) fn header(value: &impl Serialize) -> Vec<u8> {
    let mut line = serde_json::to_vec(value).expect("a header has only numbers and names");
    line.push(b'\n');
    line
}

fn split_header<T: DeserializeOwned>(message: &[u8]) -> Option<(T, &[u8])> {
    let end = message.iter().position(|byte| *byte == b'\n')?;
    Some((serde_json::from_slice(&message[..end]).ok()?, &message[end + 1..]))
}
