//! Image resizing on top of `fast_image_resize`.
//!
//! This is a separate crate because the resampling filters are generic and are therefore
//! monomorphized here. They run three times as fast when they are optimized in the same codegen
//! unit as their callers: see `codegen-units` in the workspace's `Cargo.toml`.

use fast_image_resize::images::{TypedImage, TypedImageRef};
use fast_image_resize::pixels::{U8, U8x3, U8x4};
pub use fast_image_resize::{FilterType, ResizeAlg, ResizeError};
use fast_image_resize::{PixelTrait, ResizeOptions, Resizer};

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
    algorithm: ResizeAlg,
    size: Size,
) -> Result<Vec<u8>, ResizeError> {
    let options = ResizeOptions::new()
        .resize_alg(algorithm)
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
