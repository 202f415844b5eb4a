//! Converts an image file to a model's input tensor.
//!
//! The pipeline matches torchvision's `Resize`, `CenterCrop`, `ToTensor` and `Normalize` on Pillow
//! images: resize with an antialiasing filter, crop the center, and compute
//! `(value / 255 - mean) / std`. Transparent pixels are composited onto white, and grayscale uses
//! the ITU-R BT.601 weights. Unlike torchvision, the EXIF orientation is applied first.
//!
//! Detectors take the whole image instead of a crop: see [`Fit`].
//!
//! Only the region that survives the crop is resized, which yields the same pixels with less work.
//!
//! Image files are untrusted, so the decoders bound their memory use. The message of an
//! [`ImageError`] ends up in a row of `JOB.csv`, so it is one short line that says what to do.

use std::ops::Range;

use dlc_resize::{FilterType, Rect, ResizeAlg, Size};
use dlc_util::memory::available_memory;
use image::DynamicImage;
use image::metadata::Orientation;
use parking_lot::{ReentrantMutex, ReentrantMutexGuard};
use serde::{Deserialize, Serialize};

pub mod convert;
mod decode;
mod headers;
pub mod heif;
mod input_image;
mod input_spec;
pub mod isolated;
mod jpeg;
pub mod jpeg_encoder;
mod jpeg_tiff;
mod orientation;
mod pixels;
mod raw;

pub use self::decode::{Format, decode};
pub use self::input_image::{InputImage, InputTensor, Layout, Normalization, Samples};
pub use self::input_spec::{Filter, Fit, InputSpec, InputSpecError, Resize};
pub use self::jpeg::preload as preload_libjpeg;
pub(crate) use self::pixels::composite_on_white;
use self::pixels::from_pixels;
pub use self::raw::extract_preview;

/// Version of the decoding pipeline. Increment it whenever some file decodes to different pixels,
/// to invalidate cached results.
pub const DECODER_VERSION: u32 = 4;
/// Maximum size of an image file in bytes.
pub const FILE_BYTES_MAX: u64 = 64 << 20;
/// Maximum width or height of an image in pixels.
pub(crate) const SIDE_MAX: u32 = 65_535;
/// Maximum number of pixels of a decoded image.
pub(crate) const PIXELS_MAX: u64 = 64 << 20;
/// Maximum memory in bytes for a decoded image and the decoder's buffers: two copies of
/// [`PIXELS_MAX`] pixels at 16 bytes each.
pub const DECODED_BYTES_MAX: u64 = 32 * PIXELS_MAX;
/// Images that need more memory than this are decoded one at a time.
const LARGE_IMAGE_BYTES: u64 = PIXELS_MAX;
/// A JPEG is decoded at no less than this multiple of the target size, so that the resampling
/// filter rather than DCT scaling determines the result. Equivalent to Pillow's `reducing_gap`.
const REDUCING_GAP: u32 = 2;
/// The gray with which YOLO pads its input.
const LETTERBOX_GRAY: u8 = 114;
/// Decoder messages are truncated to this many characters.
const REASON_LENGTH_MAX: usize = 80;

/// The reason why an image cannot be decoded or preprocessed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ImageError {
    /// The file has a length of zero.
    #[error("the file is empty: use an intact copy")]
    Empty,
    /// The named format was recognized, but has no decoder.
    #[error("{0} images are not supported: convert the file to PNG or JPEG")]
    UnsupportedFormat(&'static str),
    /// The file uses a feature of the named format that the decoder lacks.
    #[error("this {0} variant is not supported: convert the file to PNG or JPEG")]
    UnsupportedVariant(&'static str),
    /// The file is HEIC or AVIF, and must pass [`crate::convert`] first.
    #[error("HEIC and AVIF images are not decoded directly: convert the file to JPEG")]
    Heif,
    /// libjpeg-turbo could not be loaded, for the given reason.
    #[error("this node cannot decode JPEG files ({0}): reinstall it")]
    NoDecoder(String),
    /// The file has no known image signature.
    #[error("not an image: use JPEG, PNG, WebP, GIF, BMP, TIFF, PNM, TGA or HEIC")]
    NotAnImage,
    /// The image exceeds [`SIDE_MAX`], [`PIXELS_MAX`] or the decoder's memory limit.
    #[error(
        "the image is too large ({width}x{height} pixels): resize it to at most {SIDE_MAX} pixels \
         per side and 64 megapixels"
    )]
    TooLarge {
        /// Width in pixels.
        width: u32,
        /// Height in pixels.
        height: u32,
    },
    /// Decoding needs this many MiB, which are not available at the moment.
    #[error(
        "decoding needs {0} MiB of memory, which is more than is free: close other programs, or \
         convert the file to JPEG"
    )]
    OutOfMemory(u64),
    /// A file of the named format ends before its pixel data is complete.
    #[error("the {0} file is truncated: use the complete file")]
    Truncated(&'static str),
    /// The decoder rejected the file or panicked.
    #[error("the {format} file is corrupt ({reason}): use an intact copy")]
    Corrupt {
        /// Name of the format.
        format: &'static str,
        /// The decoder's message, shortened to one line.
        reason: String,
    },
    /// Resizing failed, for the given reason.
    #[error("the image cannot be resized ({0}): convert it to another size")]
    ResizeFailed(String),
}

/// Held while a large image is in memory, so that a process has only one at a time. `None` for
/// small images.
pub(crate) type DecodePermit = Option<ReentrantMutexGuard<'static, ()>>;

/// Checks an image's dimensions before its pixels are decoded. `bytes` is the peak memory that
/// decoding needs. For a large image, this blocks until no other one is in memory.
///
/// # Errors
///
/// [`ImageError::TooLarge`] if a limit is exceeded, or [`ImageError::OutOfMemory`] if too little
/// memory is free.
pub(crate) fn check_size(
    (width, height): (u32, u32),
    bytes: u64,
) -> Result<DecodePermit, ImageError> {
    // It is reentrant, because a strip of a large TIFF may be a large JPEG.
    static LARGE_IMAGE_LOCK: ReentrantMutex<()> = ReentrantMutex::new(());
    let pixels = u64::from(width) * u64::from(height);
    if width.max(height) > SIDE_MAX || pixels > PIXELS_MAX || bytes > DECODED_BYTES_MAX {
        return Err(ImageError::TooLarge { width, height });
    }
    let permit = (bytes > LARGE_IMAGE_BYTES).then(|| LARGE_IMAGE_LOCK.lock());
    if permit.is_some() && available_memory().is_some_and(|free| free < bytes) {
        return Err(ImageError::OutOfMemory(bytes >> 20));
    }
    Ok(permit)
}

/// Builds an [`ImageError::Corrupt`], reducing the decoder's message to one short line.
fn corrupt(format: &'static str, message: &str) -> ImageError {
    let reason = message
        .trim()
        .chars()
        .map(|c| if c.is_control() || c == '"' { ' ' } else { c })
        .take(REASON_LENGTH_MAX)
        .collect();
    ImageError::Corrupt { format, reason }
}

/// What preprocessing discards. A postprocessor needs the size to map coordinates to the image.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Geometry {
    /// The width of the upright, full-size image, in pixels.
    pub width: u32,
    /// Its height.
    pub height: u32,
    /// Whether it has 16-bit samples that are all below 4,096, so that it comes out nearly black.
    pub is_twelve_bit: bool,
}

impl Geometry {
    /// Describes an image of this size, with ordinary samples.
    pub fn new(width: u32, height: u32) -> Geometry {
        Geometry { width, height, is_twelve_bit: false }
    }

    /// Returns the width and the height.
    pub fn size(&self) -> (u32, u32) {
        (self.width, self.height)
    }
}

/// Decodes an image file, and fits it to `input`.
///
/// # Errors
///
/// Fails if the file is not a supported image, is corrupt, or is too large.
pub fn prepare(
    bytes: &[u8],
    input: &InputSpec,
) -> Result<(InputImage<'static>, Geometry), ImageError> {
    let (image, geometry) = crop(bytes, input)?;
    let samples = Samples::Pixels(image.color().channel_count());
    let layout = Layout { height: image.height(), width: image.width(), samples };
    Ok((InputImage { layout, bytes: image.into_bytes().into() }, geometry))
}

/// Returns the image as the model sees it: upright, resized, and cropped or padded, but not
/// normalized.
///
/// # Errors
///
/// As for [`prepare`].
pub fn crop(bytes: &[u8], input: &InputSpec) -> Result<(DynamicImage, Geometry), ImageError> {
    let decoded = decode::decode_as_stored(bytes, Some(input))?;
    // Hold the permit until the full-size image has been dropped.
    let _permit = decoded.permit;
    let (transposed, ..) = decompose_orientation(decoded.orientation);
    let (width, height) = swap_if(decoded.original_size, transposed);
    let image = resize_and_crop(decoded.image, decoded.original_size, decoded.orientation, input)?;
    let image = match input.fit {
        Fit::Letterbox => pad(&image, input.padding((width, height)), (input.width, input.height)),
        Fit::Crop | Fit::Variable => image,
    };
    Ok((image, Geometry { width, height, is_twelve_bit: decoded.is_twelve_bit }))
}

/// Places `image` at `left` and `top` on a gray image of `size`.
fn pad(image: &DynamicImage, (left, top): (u32, u32), size: (u32, u32)) -> DynamicImage {
    let channels = image.color().channel_count();
    let bytes = |pixels: u32| pixels as usize * usize::from(channels);
    let mut pixels = vec![LETTERBOX_GRAY; bytes(size.0) * size.1 as usize];
    let targets = pixels.chunks_exact_mut(bytes(size.0)).skip(top as usize);
    for (target, row) in targets.zip(image.as_bytes().chunks_exact(bytes(image.width()))) {
        target[bytes(left)..][..row.len()].copy_from_slice(row);
    }
    from_pixels(channels, size, pixels).expect("the buffer matches the dimensions")
}

/// Returns the bytes of [`crop`] without alpha: `[height, width, channels]`, with 1 or 3 channels.
///
/// With [`InputImage::of_crop`] they give exactly the tensor of [`prepare`], so the two
/// steps can run on different machines.
///
/// # Errors
///
/// As for [`prepare`].
pub fn crop_pixels(bytes: &[u8], input: &InputSpec) -> Result<(Vec<u8>, Geometry), ImageError> {
    let (image, geometry) = crop(bytes, input)?;
    let pixels = if image.color().has_color() {
        image.into_rgb8().into_raw()
    } else {
        image.into_luma8().into_raw()
    };
    Ok((pixels, geometry))
}

/// A fractional range of pixels along one axis of an image.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Span {
    start: f64,
    length: f64,
}

impl Span {
    fn full(side: u32) -> Span {
        Span { start: 0.0, length: side.into() }
    }

    /// Returns the source range that becomes the central `crop` pixels when an axis of `extent`
    /// pixels is resized to `resized`.
    fn center_crop(extent: u32, resized: u32, crop: u32, rounds_down: bool) -> Span {
        let scale = f64::from(extent) / f64::from(resized);
        let start = f64::from(margin(resized, crop, rounds_down)) * scale;
        Span { start, length: f64::from(crop) * scale }.clamped(extent)
    }

    /// Returns the same range, measured from the opposite edge.
    fn mirrored(self, extent: u32) -> Span {
        let start = f64::from(extent) - self.start - self.length;
        Span { start, ..self }.clamped(extent)
    }

    /// Clamps the range to the image, which rounding errors can make it overshoot.
    fn clamped(self, extent: u32) -> Span {
        let extent = f64::from(extent);
        let start = self.start.max(0.0);
        let mut length = self.length.min(extent - start);
        if start + length > extent {
            length = length.next_down();
        }
        Span { start, length }
    }
}

/// Returns the offset of a centered crop. Halves round to even, like Python's `round`, which
/// torchvision's `CenterCrop` uses.
fn crop_offset(extent: u32, crop: u32) -> u32 {
    let surplus = extent.saturating_sub(crop);
    let half = surplus / 2;
    half + (surplus % 2) * (half % 2)
}

/// Decomposes an EXIF orientation into `(transposed, columns_reversed, rows_reversed)`, where
/// columns and rows are those of the stored image.
fn decompose_orientation(orientation: Orientation) -> (bool, bool, bool) {
    match orientation {
        Orientation::NoTransforms => (false, false, false),
        Orientation::FlipHorizontal => (false, true, false),
        Orientation::FlipVertical => (false, false, true),
        Orientation::Rotate180 => (false, true, true),
        Orientation::Rotate90FlipH => (true, false, false),
        Orientation::Rotate90 => (true, false, true),
        Orientation::Rotate270 => (true, true, false),
        Orientation::Rotate270FlipH => (true, true, true),
    }
}

/// Returns the minimum length of the shorter side at which an image may be decoded for `input`.
fn decoded_side_min(input: &InputSpec) -> u32 {
    let side = match (input.fit, input.effective_resize()) {
        // These filters sample individual source pixels, so they need the full resolution.
        _ if matches!(input.filter, Filter::Nearest | Filter::Linear) => u32::MAX,
        (Fit::Variable, _) => input.height,
        (_, Resize::Shorter(side)) => side,
        (_, Resize::Exact([height, width])) => height.max(width),
    };
    side.saturating_mul(REDUCING_GAP)
}

/// Returns the width and height that remain of an upright image of this size, without any padding.
fn cropped_size(image: (u32, u32), input: &InputSpec) -> (u32, u32) {
    match input.fit {
        Fit::Crop => (input.width, input.height),
        Fit::Letterbox | Fit::Variable => input.resized_size(image),
    }
}

/// Returns the distance of a crop of `crop` pixels from the start of an axis of `resized` pixels.
pub fn margin(resized: u32, crop: u32, rounds_down: bool) -> u32 {
    if rounds_down { resized.saturating_sub(crop) / 2 } else { crop_offset(resized, crop) }
}

/// Returns the columns and rows of the decoded image that the crop covers.
///
/// The crop is computed on the upright image and then mapped back to the stored orientation.
/// `decoded_size` is smaller than `original_size` if the file was decoded at a reduced scale.
fn crop_region(
    decoded_size: (u32, u32),
    original_size: (u32, u32),
    orientation: Orientation,
    input: &InputSpec,
) -> [Span; 2] {
    let (transposed, columns_reversed, rows_reversed) = decompose_orientation(orientation);
    let upright = swap_if(decoded_size, transposed);
    let original_size = swap_if(original_size, transposed);
    let resized = input.resized_size(original_size);
    let cropped = cropped_size(original_size, input);
    let horizontal = Span::center_crop(upright.0, resized.0, cropped.0, input.rounds_down);
    let vertical = Span::center_crop(upright.1, resized.1, cropped.1, input.rounds_down);
    let (mut columns, mut rows) = swap_if((horizontal, vertical), transposed);
    if columns_reversed {
        columns = columns.mirrored(decoded_size.0);
    }
    if rows_reversed {
        rows = rows.mirrored(decoded_size.1);
    }
    [columns, rows]
}

fn swap_if<T>((horizontal, vertical): (T, T), transposed: bool) -> (T, T) {
    if transposed { (vertical, horizontal) } else { (horizontal, vertical) }
}

/// Returns the columns and the rows that must be decoded to cover the crop. The arguments are the same
/// as for [`crop_region`].
fn region_needed(
    decoded_size: (u32, u32),
    original_size: (u32, u32),
    orientation: Orientation,
    input: &InputSpec,
) -> [Range<u32>; 2] {
    let [columns, rows] = crop_region(decoded_size, original_size, orientation, input);
    [(columns, decoded_size.0), (rows, decoded_size.1)].map(|(span, extent)| {
        // The widest filter (Lanczos) has a radius of 3 pixels in the coarser of the two images.
        let scale = span.length / f64::from(input.height.min(input.width));
        let radius = 3.0 * scale.max(1.0) + 1.0;
        (span.start - radius) as u32..extent.min((span.start + span.length + radius).ceil() as u32)
    })
}

/// Resizes, center-crops and orients an image. Only the cropped region is resized and rotated.
/// `original_size` is the size declared in the file, which may be larger than `image`.
fn resize_and_crop(
    image: DynamicImage,
    original_size: (u32, u32),
    orientation: Orientation,
    input: &InputSpec,
) -> Result<DynamicImage, ImageError> {
    let decoded_size = (image.width(), image.height());
    let transposed = decompose_orientation(orientation).0;
    let region = crop_region(decoded_size, original_size, orientation, input);
    let target_size = swap_if(cropped_size(swap_if(original_size, transposed), input), transposed);
    let full = [decoded_size.0, decoded_size.1].map(Span::full);
    let mut cropped = if region == full && decoded_size == target_size {
        image
    } else {
        scale(&image, region, target_size, transposed, input.filter)?
    };
    cropped.apply_orientation(orientation);
    Ok(cropped)
}

/// Resizes a region of an image to `size`.
///
/// The order of the two passes affects the result. Even rounding alone changes a confidence of
/// ViT by 0.02. So with the filters that models are trained with, the horizontal pass (of the upright
/// image) runs first, as in torchvision. For the others the resizer picks the order, which is twice
/// as fast.
fn scale(
    image: &DynamicImage,
    [columns, rows]: [Span; 2],
    size: (u32, u32),
    is_transposed: bool,
    filter: Filter,
) -> Result<DynamicImage, ImageError> {
    let algorithm = match filter {
        Filter::Nearest => ResizeAlg::Nearest,
        Filter::Linear => ResizeAlg::Interpolation(FilterType::Bilinear),
        Filter::Box => ResizeAlg::Convolution(FilterType::Box),
        Filter::Bilinear => ResizeAlg::Convolution(FilterType::Bilinear),
        Filter::Hamming => ResizeAlg::Convolution(FilterType::Hamming),
        Filter::Bicubic => ResizeAlg::Convolution(FilterType::CatmullRom),
        Filter::Lanczos => ResizeAlg::Convolution(FilterType::Lanczos3),
    };
    let scale = |image: &DynamicImage, columns: Span, rows: Span, (width, height)| {
        let channels = image.color().channel_count();
        let source = dlc_resize::Image {
            pixels: image.as_bytes(),
            channels,
            size: Size { width: image.width(), height: image.height() },
        };
        let region = Rect {
            left: columns.start,
            top: rows.start,
            width: columns.length,
            height: rows.length,
        };
        let pixels = dlc_resize::resize(&source, region, algorithm, Size { width, height });
        let pixels = pixels.map_err(|error| ImageError::ResizeFailed(error.to_string()))?;
        Ok(from_pixels(channels, (width, height), pixels)
            .expect("the buffer matches the dimensions"))
    };
    if !matches!(filter, Filter::Bilinear | Filter::Bicubic | Filter::Lanczos) {
        return scale(image, columns, rows, size);
    }
    let width = image.width();
    let height = image.height();
    if is_transposed {
        let intermediate = scale(image, Span::full(width), rows, (width, size.1))?;
        return scale(&intermediate, columns, Span::full(size.1), size);
    }
    let intermediate = scale(image, columns, Span::full(height), (size.0, height))?;
    scale(&intermediate, Span::full(size.0), rows, size)
}

#[cfg(test)]
mod tests;
