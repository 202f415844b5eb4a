//! Scales images.
//!
//! This is a package of its own because its filters are generic, so that they are compiled here. They take a third of the
//! time if the compiler optimises them together with what calls them: see `codegen-units` in the root's `Cargo.toml`.

use fast_image_resize::images::{TypedImage, TypedImageRef};
use fast_image_resize::pixels::{U8, U8x2, U8x3, U8x4};
pub use fast_image_resize::{FilterType, ResizeAlg, ResizeError};
use fast_image_resize::{PixelTrait, ResizeOptions, Resizer};

/// Interleaved pixels of 1 to 4 channels.
pub struct Image<'a> {
    pub pixels: &'a [u8],
    pub channels: u8,
    /// Width and height.
    pub size: (u32, u32),
}

/// Scales the part of the image that begins at `from` and is `length` large, across and down, to `size`. Each channel is
/// scaled for itself.
///
/// # Panics
///
/// If the image has too few pixels.
pub fn scale(
    image: &Image<'_>,
    from: (f64, f64),
    length: (f64, f64),
    algorithm: ResizeAlg,
    size: (u32, u32),
) -> Result<Vec<u8>, ResizeError> {
    let options = ResizeOptions::new()
        .resize_alg(algorithm)
        .crop(from.0, from.1, length.0, length.1)
        .use_alpha(false);
    // Not `Resizer::resize`: it compiles the filter for 13 types of pixels.
    match image.channels {
        1 => scale_pixels::<U8>(image, &options, size),
        2 => scale_pixels::<U8x2>(image, &options, size),
        3 => scale_pixels::<U8x3>(image, &options, size),
        _ => scale_pixels::<U8x4>(image, &options, size),
    }
}

fn scale_pixels<P: PixelTrait>(
    image: &Image<'_>,
    options: &ResizeOptions,
    (width, height): (u32, u32),
) -> Result<Vec<u8>, ResizeError> {
    let mut pixels = vec![0; width as usize * height as usize * P::size()];
    let from = TypedImageRef::<P>::from_buffer(image.size.0, image.size.1, image.pixels);
    let to = TypedImage::<P>::from_buffer(width, height, &mut pixels);
    let from = from.expect("as many bytes as pixels");
    let mut to = to.expect("as many bytes as pixels");
    Resizer::new().resize_typed(&from, &mut to, options)?;
    Ok(pixels)
}
