//! What every decoder returns: pixels of 8 bits a channel.

use image::metadata::Orientation;
use image::{DynamicImage, ImageBuffer};

use super::Turn;

/// The pixels as they are stored.
pub(super) struct Decoded {
    pub image: DynamicImage,
    /// Width and height in the file. The image may be smaller.
    pub size: (u32, u32),
    /// What turns the pixels upright.
    pub orientation: Orientation,
    /// Must be kept as long as the image.
    pub turn: Turn,
}

impl Decoded {
    /// An image that is as large as in its file.
    pub fn whole(image: DynamicImage, orientation: Orientation, turn: Turn) -> Decoded {
        Decoded { size: (image.width(), image.height()), image, orientation, turn }
    }
}

/// The image with these interleaved pixels of 1 to 4 channels: grey, grey and alpha, colour, or
/// colour and alpha. `None` if there are too few pixels.
pub(super) fn from_pixels(
    channels: u8,
    (width, height): (u32, u32),
    pixels: Vec<u8>,
) -> Option<DynamicImage> {
    match channels {
        1 => ImageBuffer::from_raw(width, height, pixels).map(DynamicImage::ImageLuma8),
        2 => ImageBuffer::from_raw(width, height, pixels).map(DynamicImage::ImageLumaA8),
        3 => ImageBuffer::from_raw(width, height, pixels).map(DynamicImage::ImageRgb8),
        _ => ImageBuffer::from_raw(width, height, pixels).map(DynamicImage::ImageRgba8),
    }
}

/// Lets white shine through transparent pixels.
pub fn put_on_white(image: &mut DynamicImage) {
    fn blend<const N: usize>(pixels: &mut [u8]) {
        for pixel in pixels.as_chunks_mut::<N>().0 {
            let alpha = u32::from(pixel[N - 1]);
            if alpha < 255 {
                let on_white =
                    |value: u8| (u32::from(value) * alpha + 255 * (255 - alpha) + 127) / 255;
                let colours = pixel[..N - 1].iter_mut();
                colours.for_each(|value| *value = on_white(*value) as u8);
            }
        }
    }
    match image {
        DynamicImage::ImageLumaA8(image) => blend::<2>(image),
        DynamicImage::ImageRgba8(image) => blend::<4>(image),
        _ => {}
    }
}
