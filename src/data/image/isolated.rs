//! Decodes images in sandbox processes, so that an image which crashes its decoder, exhausts the
//! memory or never finishes costs only an error row.
//!
//! The pixels are the same as in the node's own process. This path is slower by one round trip per
//! image, so nodes take it only when the coordinator asks for it, for example because an input may
//! have killed a node.

use std::borrow::Cow;

use dlc_sandbox::{OnDemandSandbox, SandboxError, TimeLimit};
use image::metadata::Orientation;
use parking_lot::{Mutex, RwLock};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::convert::{ConvertError, convert};
use crate::decode::{Format, decode_for};
use crate::encode::to_thumbnail;
use crate::error::ImageError;
use crate::geometry::Geometry;
use crate::heif::HeifError;
use crate::input_image::{InputImage, Layout, Samples};
use crate::input_spec::{Fit, InputSpec};
use crate::limits::{TILED_PIXELS_MAX, check_memory, decoding_time_max};
use crate::modes::{Mode, Modes};
use crate::pixels::{DecodedImage, from_pixels};
use crate::plan::Plan;
use crate::view::View;

/// The argument after `--sandbox` that starts a confined subprocess which calls [`serve_request`]
/// on each request.
pub const WORKLOAD: &str = "decode";
const THUMBNAIL_SIDE_MAX: u32 = 2_048;
/// A small image is enlarged up to this side, so that a map can be painted on it.
const ENLARGED_SIDE_MAX: u32 = 640;

/// The sandboxes that no thread is using.
static IDLE: Mutex<Vec<OnDemandSandbox>> = Mutex::new(Vec::new());

/// The header of a request to a sandbox, which says what to compute from the file that follows.
#[derive(Serialize, Deserialize)]
pub(crate) enum Request {
    /// The image, preprocessed for this model input.
    View(InputSpec),
    /// The image, resized to a thumbnail with this longer side. It is decoded with the higher size
    /// limit of images that are cut into tiles.
    Thumbnail(u32),
    /// All pixels of the image, at full size.
    Pixels,
}

/// Describes the pixels of a [`DecodedImage`].
#[derive(Serialize, Deserialize)]
struct PixelsHeader {
    size: (u32, u32),
    channels: u8,
    mode: Mode,
    exif_orientation: u8,
}

/// Why an image could not be decoded, whether in a sandbox or in the node's own process. The
/// message goes into the image's row of the result table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum DecodeError {
    /// The bytes of the file are at fault, so any machine would give this message.
    #[error("{0}")]
    Invalid(String),
    /// The decoder has refused the file with this message, but another attempt may succeed.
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
            ConvertError::Image(error) if error.is_lasting() => DecodeError::Invalid(message),
            ConvertError::NoPreview => DecodeError::Invalid(message),
            // What libheif can decode depends on the plugins that are installed.
            _ => DecodeError::Rejected(message),
        }
    }
}

impl From<ImageError> for DecodeError {
    fn from(error: ImageError) -> DecodeError {
        ConvertError::from(error).into()
    }
}

/// Decodes an image file in a sandbox, and resizes, crops and pads it for the model input `input`.
/// The running executable must handle `--sandbox decode`, as `node` does.
///
/// # Errors
/// The file cannot be decoded, it has killed two sandboxes, or no sandbox can start.
pub fn prepare(file: &[u8], input: &InputSpec) -> Result<View, DecodeError> {
    let response = request(&Request::View(input.clone()), file)?;
    Ok(parse_view(&response, input).ok_or(SandboxError::MalformedMessage)?)
}

/// [Decodes](crate::decode()) all of an image file in a sandbox. HEIC, AVIF and camera raw files
/// are first converted to JPEG or PNG.
///
/// # Errors
/// As for [`prepare`].
pub fn decode(file: &[u8]) -> Result<DecodedImage, DecodeError> {
    Ok(parse_pixels(request(&Request::Pixels, file)?).ok_or(SandboxError::MalformedMessage)?)
}

/// Parses a sandbox's untrusted response to [`Request::Pixels`]. Returns `None` if it is malformed.
pub(crate) fn parse_pixels(mut response: Vec<u8>) -> Option<DecodedImage> {
    let (PixelsHeader { size, channels, mode, exif_orientation }, pixels) =
        split_header(&response)?;
    let length = (size.0 as usize * size.1 as usize).checked_mul(channels.into())?;
    if length == 0 || length != pixels.len() || channels > 4 {
        return None;
    }
    response.drain(..response.len() - length);
    let image = from_pixels(channels, size, response)?;
    let decoded = DecodedImage::full_size(image, Orientation::from_exif(exif_orientation)?, None);
    Some(DecodedImage { mode, ..decoded })
}

/// Parses a sandbox's response with a preprocessed image, or returns `None` if it is malformed. The
/// response is untrusted, so its pixels must have exactly the size that `input` needs.
pub(crate) fn parse_view(response: &[u8], input: &InputSpec) -> Option<View> {
    let (geometry, pixels) = split_header::<Geometry>(response)?;
    let plan = Plan::checked(input, geometry.size()).ok()?;
    let (width, height) = plan.tensor_size();
    let area = height as usize * width as usize;
    let channels =
        [1, 3, 4].into_iter().find(|count| usize::from(*count) * area == pixels.len())?;
    let layout =
        Layout { height, width, samples: Samples::Pixels(channels), padding: plan.padding() };
    Some(View { image: InputImage { layout, bytes: pixels.to_vec().into() }, geometry })
}

/// Returns an upright, uncropped JPEG of an image file, whose longer side has about `side` pixels.
/// No image is enlarged beyond 640 pixels. The thumbnail has none of the file's metadata. As for
/// [`prepare`], the running executable must handle `--sandbox decode`.
///
/// # Errors
/// As for [`prepare`].
pub fn thumbnail(file: &[u8], side: u32) -> Result<Vec<u8>, DecodeError> {
    let side = side.clamp(1, THUMBNAIL_SIDE_MAX);
    let response = request(&Request::Thumbnail(side), file)?;
    let (geometry, _) =
        split_header::<Geometry>(&response).ok_or(SandboxError::MalformedMessage)?;
    let input = thumbnail_input(side, geometry.size());
    let view = parse_view(&response, &input).ok_or(SandboxError::MalformedMessage)?;
    let InputImage { layout, bytes } = view.image;
    let size = (layout.width, layout.height);
    let image = match layout.samples {
        Samples::Pixels(channels) => from_pixels(channels, size, bytes.into()),
        Samples::Floats => None,
    };
    Ok(to_thumbnail(&image.ok_or(SandboxError::MalformedMessage)?))
}

/// Describes the thumbnail with the longer `side` of an image of this size.
fn thumbnail_input(side: u32, (width, height): (u32, u32)) -> InputSpec {
    let side = side.min(width.max(height).max(ENLARGED_SIDE_MAX));
    InputSpec {
        channels: 3,
        height: side,
        width: side,
        fit: Fit::Variable,
        modes: Modes::ON_WHITE,
        prefers_reduced_scale: true,
        ..InputSpec::default()
    }
}

/// Sends `request` and `file` to a sandbox, and retries once if the sandbox dies or is broken.
///
/// The file need not be the cause: a sandbox may die of a signal, or because other sandboxes use up
/// the memory. The retry therefore runs alone, in a new process. An exceeded CPU time limit is not
/// retried, because CPU time does not depend on the other sandboxes.
fn request(request: &Request, file: &[u8]) -> Result<Vec<u8>, DecodeError> {
    static RUNNING: RwLock<()> = RwLock::new(());
    // Convert HEIC and AVIF before sending the file, because libheif runs in sandboxes of its own,
    // and one sandbox cannot start another.
    let file = match Format::detect(file)? {
        Format::Heif => convert(file)?,
        _ => Cow::Borrowed(file),
    };
    check_memory(file.len() as u64)?;
    let parts = &[&header(request), &file[..]];
    let mut sandbox = IDLE.lock().pop().unwrap_or_else(|| OnDemandSandbox::new(WORKLOAD));
    let mut response = {
        let _with_others = RUNNING.read();
        sandbox.request(parts)
    };
    // The process has failed without exiting, and would fail on all later files too.
    if let Err(DecodeError::NoDecoder(_)) = response {
        sandbox = OnDemandSandbox::new(WORKLOAD);
    }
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

/// Decodes one image inside the sandbox process. A request is a header and a file, and the response
/// is a header and pixels.
///
/// # Errors
/// The file cannot be decoded, or the request is malformed.
pub fn serve_request(request: &[u8]) -> Result<Vec<u8>, DecodeError> {
    let (request, file) = split_header(request).ok_or(SandboxError::MalformedMessage)?;
    let _limit = TimeLimit::of_thread(decoding_time_max(file))?;
    let file = convert(file)?;
    let view = match request {
        Request::View(input) => crate::prepare(&file, &input)?,
        Request::Thumbnail(side) => {
            let largest = thumbnail_input(side, (side, side));
            let decoded = decode_for(&file, &[&largest], TILED_PIXELS_MAX)?;
            let input = thumbnail_input(side, decoded.original_size);
            decoded.into_view(&input)?
        }
        Request::Pixels => return Ok(encode_pixels(crate::decode(&file)?)?),
    };
    Ok([&header(&view.geometry), &view.image.bytes[..]].concat())
}

fn encode_pixels(decoded: DecodedImage) -> Result<Vec<u8>, ImageError> {
    // The response is a copy of the pixels, so there must be memory for it.
    check_memory(decoded.bytes() as u64)?;
    let header = header(&PixelsHeader {
        size: decoded.original_size,
        channels: decoded.image.color().channel_count(),
        mode: decoded.mode,
        exif_orientation: decoded.orientation.to_exif(),
    });
    Ok([&header, decoded.image.as_bytes()].concat())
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
