//! Image resizing: with the filters of `fast_image_resize`, or with given weights.
//!
//! This is a separate crate because the resampling filters are generic and are therefore
//! monomorphized here. They run three times as fast when they are optimized in the same codegen
//! unit as their callers: see `codegen-units` in the workspace's `Cargo.toml`.

use fast_image_resize::images::{TypedImage, TypedImageRef};
use fast_image_resize::pixels::{U8, U8x3, U8x4};
pub use fast_image_resize::{FilterType, ResizeError};
use fast_image_resize::{PixelTrait, ResizeAlg, ResizeOptions, Resizer};

/// The dimensions of an image in pixels.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Size {
    /// The number of columns.
    pub width: u32,
    /// The number of rows.
    pub height: u32,
}

/// A region of an image, in fractional pixels.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Rect {
    /// The distance from the image's left edge.
    pub left: f64,
    /// The distance from the image's top edge.
    pub top: f64,
    /// The horizontal extent.
    pub width: f64,
    /// The vertical extent.
    pub height: f64,
}

/// A borrowed image with 8 bits per channel.
pub struct Image<'a> {
    /// Interleaved pixels in row-major order.
    pub pixels: &'a [u8],
    /// The number of channels: 1, 3 or 4.
    pub channels: u8,
    /// The dimensions.
    pub size: Size,
}

/// Resizes a `region` of `image` to `size`.
///
/// Channels are resampled independently, without alpha premultiplication.
///
/// # Errors
///
/// Fails if the region is not within the image.
///
/// # Panics
///
/// Panics if the pixel buffer is too short for the image's size, or it has 2 channels.
pub fn resize(
    image: &Image<'_>,
    region: Rect,
    filter: FilterType,
    size: Size,
) -> Result<Vec<u8>, ResizeError> {
    let options = ResizeOptions::new()
        .resize_alg(ResizeAlg::Convolution(filter))
        .crop(region.left, region.top, region.width, region.height)
        .use_alpha(false);
    // `Resizer::resize` would instantiate the filter for all 13 pixel types, in 10 s each.
    match image.channels {
        1 => resize_pixels::<U8>(image, &options, size),
        3 => resize_pixels::<U8x3>(image, &options, size),
        4 => resize_pixels::<U8x4>(image, &options, size),
        channels => panic!("cannot resize an image with {channels} channels"),
    }
}

fn resize_pixels<P: PixelTrait>(
    image: &Image<'_>,
    options: &ResizeOptions,
    Size { width, height }: Size,
) -> Result<Vec<u8>, ResizeError> {
    let mut pixels = vec![0; width as usize * height as usize * P::size()];
    let source = TypedImageRef::<P>::from_buffer(image.size.width, image.size.height, image.pixels);
    let target = TypedImage::<P>::from_buffer(width, height, &mut pixels);
    let source = source.expect("the buffer matches the image size");
    let mut target = target.expect("the buffer matches the image size");
    Resizer::new().resize_typed(&source, &mut target, options)?;
    Ok(pixels)
}

/// The share of one row or column of an image in a resampled one.
#[derive(Clone, Copy, Debug)]
pub struct Tap {
    /// The row or column of the image.
    pub index: usize,
    /// The weights of one resampled row or column sum to 1.
    pub weight: f32,
}

/// Resamples `image` with the taps of each new column and row, and rounds only once.
///
/// # Panics
///
/// Panics if a tap is not within the image, or the image has 2 channels.
pub fn apply_taps(image: &Image<'_>, columns: &[Vec<Tap>], rows: &[Vec<Tap>]) -> Vec<u8> {
    match image.channels {
        1 => apply_taps_to::<1>(image, columns, rows),
        3 => apply_taps_to::<3>(image, columns, rows),
        4 => apply_taps_to::<4>(image, columns, rows),
        channels => panic!("cannot resize an image with {channels} channels"),
    }
}

fn apply_taps_to<const N: usize>(
    image: &Image<'_>,
    columns: &[Vec<Tap>],
    rows: &[Vec<Tap>],
) -> Vec<u8> {
    let row_length = N * image.size.width as usize;
    let mut pixels = Vec::with_capacity(N * columns.len() * rows.len());
    let mut blended = vec![0.0_f32; row_length];
    for row_taps in rows {
        blended.fill(0.0);
        for Tap { index, weight } in row_taps {
            let row = &image.pixels[index * row_length..][..row_length];
            blended.iter_mut().zip(row).for_each(|(sum, value)| *sum += weight * f32::from(*value));
        }
        let (blended, _) = blended.as_chunks::<N>();
        for column_taps in columns {
            // The conversion truncates, and saturates.
            let mut pixel = [0.5_f32; N];
            for Tap { index, weight } in column_taps {
                pixel
                    .iter_mut()
                    .zip(blended[*index])
                    .for_each(|(sum, value)| *sum += weight * value);
            }
            pixels.extend(pixel.map(|value| value as u8));
        }
    }
    pixels
}
