//! Preprocessing: turns an image file into the input of a network.
//!
//! The steps are those of torchvision's `Resize`, `CenterCrop`, `ToTensor` and
//! `Normalize` on Pillow's images: scale the image with an anti-aliasing filter, cut out
//! the centre, and compute (value / 255 - mean) / std. White is behind transparent pixels. Grey
//! is computed with the weights of ITU-R BT.601. Unlike torchvision, an image with an
//! EXIF orientation is turned upright first.
//!
//! Only the part that the crop keeps is scaled. This gives the same pixels as scaling the
//! whole image, for less work.
//!
//! `decode` and `jpeg` decode the files and bound the memory that this takes. The text of
//! an [`ImageError`] is written into a row of `JOB.csv`, so it is one short line that
//! says what to do.

use dlc_resize::{FilterType, ResizeAlg};
use dlc_util::memory::free_memory;
use image::DynamicImage;
use image::metadata::Orientation;
use parking_lot::{Mutex, MutexGuard};

use crate::manifest::{Filter, Input, Manifest, Resize};

mod decode;
mod jpeg;
mod orientation;
mod pixels;
mod raw;

pub use self::decode::{Format, decode};
pub use self::orientation::tiff_value;
use self::pixels::from_pixels;
pub use self::pixels::put_on_white;
pub use self::raw::{end, preview, segments};

/// Raised whenever some file gives other pixels, so that answers that were kept are computed again.
pub const DECODING: u32 = 2;
/// Larger files are refused.
pub const FILE_BYTES_MAX: u64 = 64 << 20;
/// Images with a longer side are refused.
pub const SIDE_MAX: u32 = 65_535;
/// Images with more pixels are refused.
pub const PIXELS_MAX: u64 = 64 << 20;
/// Memory for a decoded image, including what the decoder holds at the same time:
/// [`PIXELS_MAX`] of 16 bytes, twice.
pub const DECODED_BYTES_MAX: u64 = 32 * PIXELS_MAX;
/// Images that take more memory are decoded one at a time.
const LARGE_BYTES: u64 = PIXELS_MAX;
/// A JPEG file is decoded at least this many times as large as the network needs it, so that the filter for scaling
/// decides what the pixels look like. Source: Pillow's `reducing_gap`.
const REDUCING_GAP: u32 = 2;
/// A longer message of a decoder is cut off, in characters.
const REASON_LENGTH_MAX: usize = 80;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ImageError {
    #[error("the file is empty: use an intact copy")]
    Empty,
    #[error("{0} images are not supported: convert it to PNG or JPEG")]
    UnsupportedFormat(&'static str),
    #[error("this kind of {0} file is not supported: convert it to PNG or JPEG")]
    UnsupportedKind(&'static str),
    #[error(
        "a node does not decode HEIC and AVIF images: `classify` converts them, or `heif-convert` (package libheif-examples)"
    )]
    Heif,
    #[error("this node cannot decode JPEG files ({0}): install it again")]
    NoDecoder(String),
    #[error("not an image: use JPEG, PNG, WebP, GIF, BMP, TIFF or HEIC")]
    NotAnImage,
    #[error(
        "{width}x{height} pixels are too many: scale it to at most {SIDE_MAX} a side and 64 megapixels"
    )]
    TooLarge { width: u32, height: u32 },
    #[error(
        "it needs {0} MiB of memory, and less is free: close other programs, or convert it to JPEG"
    )]
    NoMemory(u64),
    #[error("the {0} file is truncated: use the whole file")]
    Truncated(&'static str),
    #[error("the {format} file is damaged ({reason}): use an intact copy")]
    Damaged { format: &'static str, reason: String },
    #[error("the image cannot be scaled ({0}): convert it to another size")]
    Unscalable(String),
}

/// Held while a large image is in memory.
pub type Turn = Option<MutexGuard<'static, ()>>;

/// Refuses an image by its size when decoded, before any pixel is. `bytes` is the memory that this takes at once.
pub fn check_size((width, height): (u32, u32), bytes: u64) -> Result<Turn, ImageError> {
    static LARGE: Mutex<()> = Mutex::new(());
    let pixels = u64::from(width) * u64::from(height);
    if width.max(height) > SIDE_MAX || pixels > PIXELS_MAX || bytes > DECODED_BYTES_MAX {
        return Err(ImageError::TooLarge { width, height });
    }
    let turn = (bytes > LARGE_BYTES).then(|| LARGE.lock());
    if turn.is_some() && free_memory().is_some_and(|free| free < bytes) {
        return Err(ImageError::NoMemory(bytes >> 20));
    }
    Ok(turn)
}

/// Reduces a decoder's message to one short line.
fn damaged(format: &'static str, message: &str) -> ImageError {
    let reason = message
        .trim()
        .chars()
        .map(|c| if c.is_control() || c == '"' { ' ' } else { c })
        .take(REASON_LENGTH_MAX)
        .collect();
    ImageError::Damaged { format, reason }
}

/// Decodes an image file and turns it into the input that `manifest` describes.
///
/// *Shape*: `channels x height x width`, row by row, channel after channel.
///
/// *Errors*: [`ImageError`]. Memory is bounded for any input.
pub fn prepare(bytes: &[u8], manifest: &Manifest) -> Result<Vec<f32>, ImageError> {
    let mut numbers = Vec::with_capacity(manifest.input.len());
    prepare_into(bytes, manifest, &mut numbers)?;
    Ok(numbers)
}

/// Like [`prepare`], but appends to `numbers`. An error leaves `numbers` unchanged.
pub fn prepare_into(
    bytes: &[u8],
    manifest: &Manifest,
    numbers: &mut Vec<f32>,
) -> Result<(), ImageError> {
    let image = crop(bytes, &manifest.input)?;
    let channels = image.color().channel_count();
    let Manifest { mean, std, .. } = manifest;
    append_planes(image.as_bytes(), channels, mean, std, numbers);
    Ok(())
}

/// The part of an image that a network with this input sees, upright and with as many pixels.
pub fn crop(bytes: &[u8], input: &Input) -> Result<DynamicImage, ImageError> {
    let decoded = decode::decode_as_stored(bytes, Some(input))?;
    // Until the large image is gone.
    let _turn = decoded.turn;
    fit(decoded.image, decoded.size, decoded.orientation, input)
}

/// Appends one normalised plane for each element of `mean`.
///
/// Alpha, the last of 2 or 4 channels, is left out. A grey image fills all planes. A
/// colour image becomes grey here, after scaling, because fewer pixels are left.
fn append_planes(pixels: &[u8], channels: u8, mean: &[f32], std: &[f32], numbers: &mut Vec<f32>) {
    for (plane, (mean_of_plane, std)) in mean.iter().zip(std).enumerate() {
        // (value / 255 - mean) / std, rearranged without divisions, which are slow. The
        // result differs in the last bit or two.
        let scale = 1.0 / (255.0 * std);
        let shift = -mean_of_plane / std;
        let number = |value: u8| f32::from(value) * scale + shift;
        let plane = plane.min(2);
        let bits = 8 * plane as u32;
        let threes = pixels.as_chunks::<3>().0.iter();
        let fours = pixels.as_chunks::<4>().0.iter();
        match (channels, mean.len()) {
            (1, _) => numbers.extend(pixels.iter().map(|pixel| number(*pixel))),
            (2, _) => numbers.extend(pixels.iter().step_by(2).map(|pixel| number(*pixel))),
            (3, 1) => numbers.extend(threes.map(|pixel| number(to_grey(pixel)))),
            (3, _) => numbers.extend(threes.map(|pixel| number(pixel[plane]))),
            (_, 1) => numbers.extend(fours.map(|pixel| number(to_grey(pixel)))),
            // Shifting the channel out of a 32-bit word, without a check for overflow, lets the compiler convert
            // several pixels at once.
            (_, _) => numbers.extend(fours.map(|pixel| {
                let value = u32::from_le_bytes(*pixel).wrapping_shr(bits) & 0xff;
                value as i32 as f32 * scale + shift
            })),
        }
    }
}

/// Grey with the weights of ITU-R BT.601, like Pillow and the luma of a JPEG. (`image`
/// uses those of ITU-R BT.709.)
fn to_grey<const N: usize>(pixel: &[u8; N]) -> u8 {
    let [red, green, blue] = [pixel[0], pixel[1], pixel[2]].map(u32::from);
    // The result is below 256, because the weights add up to 65,536.
    ((red * 19_595 + green * 38_470 + blue * 7_471 + 0x8000) >> 16) as u8
}

/// A range of pixels along one side of an image.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Span {
    from: f64,
    length: f64,
}

impl Span {
    fn all(side: u32) -> Span {
        Span { from: 0.0, length: side.into() }
    }

    /// The range that becomes the middle `wanted` pixels if `whole` pixels are scaled to
    /// `scaled`.
    fn middle(whole: u32, scaled: u32, wanted: u32, rounds_down: bool) -> Span {
        let scale = f64::from(whole) / f64::from(scaled);
        let margin =
            if rounds_down { scaled.saturating_sub(wanted) / 2 } else { margin(scaled, wanted) };
        let from = f64::from(margin) * scale;
        Span { from, length: f64::from(wanted) * scale }.within(whole)
    }

    /// The same range, counted from the other end.
    fn mirrored(self, whole: u32) -> Span {
        let from = f64::from(whole) - self.from - self.length;
        Span { from, ..self }.within(whole)
    }

    /// Corrects a rounding error that puts the end of the range just outside the image.
    fn within(self, whole: u32) -> Span {
        let whole = f64::from(whole);
        let from = self.from.max(0.0);
        let mut length = self.length.min(whole - from);
        if from + length > whole {
            length = length.next_down();
        }
        Span { from, length }
    }
}

/// Number of pixels before the middle `wanted` of `whole`. A half is rounded to the even
/// number, like Python's `round`, which torchvision's `CenterCrop` uses.
fn margin(whole: u32, wanted: u32) -> u32 {
    let surplus = whole.saturating_sub(wanted);
    let half = surplus / 2;
    half + (surplus % 2) * (half % 2)
}

/// Width and height after the shorter side is scaled to `side`. The longer side is
/// rounded down, as in torchvision's `Resize`.
fn scaled_size(width: u32, height: u32, side: u32) -> (u32, u32) {
    let shorter = width.min(height).max(1);
    let scaled = |pixels: u32| {
        let scaled = u64::from(pixels) * u64::from(side) / u64::from(shorter);
        u32::try_from(scaled).unwrap_or(u32::MAX).max(1)
    };
    (scaled(width), scaled(height))
}

/// How the stored pixels relate to the upright image: whether rows and columns are
/// swapped, whether the stored columns are reversed, and whether the stored rows are.
fn transformation(orientation: Orientation) -> (bool, bool, bool) {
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

/// Smallest side of an image that is decoded for `input`.
fn side_min(input: &Input) -> u32 {
    let side = match input.scaling() {
        // These filters take single pixels, which a smaller image does not have.
        _ if matches!(input.filter, Filter::Nearest | Filter::Linear) => u32::MAX,
        Resize::Shorter(side) => side,
        Resize::Exact([height, width]) => height.max(width),
    };
    side.saturating_mul(REDUCING_GAP)
}

/// The columns and the rows of the stored pixels that the crop keeps. The crop is computed on the upright image and then
/// translated to the stored one. `stored` is the size of the pixels, and `size` that of the file, which may be larger.
fn kept(
    stored: (u32, u32),
    size: (u32, u32),
    orientation: Orientation,
    input: &Input,
) -> [Span; 2] {
    let (transposed, columns_reversed, rows_reversed) = transformation(orientation);
    let upright = turned(stored, transposed);
    let size = turned(size, transposed);
    let scaled = match input.scaling() {
        Resize::Shorter(side) => scaled_size(size.0, size.1, side),
        Resize::Exact([height, width]) => (width, height),
    };
    let across = Span::middle(upright.0, scaled.0, input.width, input.rounds_down);
    let down = Span::middle(upright.1, scaled.1, input.height, input.rounds_down);
    let (mut columns, mut rows) = turned((across, down), transposed);
    if columns_reversed {
        columns = columns.mirrored(stored.0);
    }
    if rows_reversed {
        rows = rows.mirrored(stored.1);
    }
    [columns, rows]
}

fn turned<T>((across, down): (T, T), transposed: bool) -> (T, T) {
    if transposed { (down, across) } else { (across, down) }
}

/// How many stored rows are needed. The arguments are those of [`kept`].
fn rows_needed(
    stored: (u32, u32),
    size: (u32, u32),
    orientation: Orientation,
    input: &Input,
) -> u32 {
    let [_, rows] = kept(stored, size, orientation, input);
    // The widest filter looks 3 pixels further, in the larger one of both images.
    let scale = rows.length / f64::from(input.height.min(input.width));
    let end = rows.from + rows.length + 3.0 * scale.max(1.0);
    stored.1.min(end.ceil() as u32 + 1)
}

/// Scales an image, cuts out the centre and turns the result upright. Only what remains is scaled and turned. `size` is that
/// of the file, of which the image may be a smaller version.
fn fit(
    image: DynamicImage,
    size: (u32, u32),
    orientation: Orientation,
    input: &Input,
) -> Result<DynamicImage, ImageError> {
    let stored = (image.width(), image.height());
    let transposed = transformation(orientation).0;
    let kept = kept(stored, size, orientation, input);
    let wanted = turned((input.width, input.height), transposed);
    let all = [stored.0, stored.1].map(Span::all);
    let mut fitted = if kept == all && stored == wanted {
        image
    } else {
        scale(&image, kept, wanted, transposed, input.filter)?
    };
    fitted.apply_orientation(orientation);
    Ok(fitted)
}

/// Scales a part of an image to `size`. Filters that overshoot scale the upright image across first, as in Pillow: the other
/// order gives other pixels. The other filters take half the time if they choose the order.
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
    let scale = |image: &DynamicImage, columns: Span, rows: Span, size| {
        let channels = image.color().channel_count();
        let stored = dlc_resize::Image {
            pixels: image.as_bytes(),
            channels,
            size: (image.width(), image.height()),
        };
        let from = (columns.from, rows.from);
        let length = (columns.length, rows.length);
        let pixels = dlc_resize::scale(&stored, from, length, algorithm, size);
        let pixels = pixels.map_err(|error| ImageError::Unscalable(error.to_string()))?;
        Ok(from_pixels(channels, size, pixels).expect("as many bytes as pixels"))
    };
    if !matches!(filter, Filter::Bicubic | Filter::Lanczos) {
        return scale(image, columns, rows, size);
    }
    let (width, height) = (image.width(), image.height());
    if is_transposed {
        let first = scale(image, Span::all(width), rows, (width, size.1))?;
        return scale(&first, columns, Span::all(size.1), size);
    }
    let first = scale(image, columns, Span::all(height), (size.0, height))?;
    scale(&first, Span::all(size.0), rows, size)
}

#[cfg(test)]
mod tests;
