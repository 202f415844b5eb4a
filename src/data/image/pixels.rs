//! The common output of all decoders: an image with 8 bits per channel.

use image::metadata::Orientation;
use image::{DynamicImage, ImageBuffer};

use crate::limits::DecodePermit;
use crate::modes::Mode;

/// The pixels of an image file, from which [`DecodedImage::view`] makes the input images of models.
pub struct DecodedImage {
    /// The pixels, in the orientation in which the file stores them.
    pub(crate) image: DynamicImage,
    /// The kind of pixels that the file stores, such as palette indexes or colors with alpha.
    pub(crate) mode: Mode,
    /// Width and height declared in the file.
    pub(crate) original_size: (u32, u32),
    /// The JPEG decoder's settings, which were chosen to suit a model's input. `None` for other
    /// formats, and for a JPEG that was decoded without a model.
    pub(crate) jpeg_settings: Option<JpegSettings>,
    /// The transform that makes the image upright.
    pub(crate) orientation: Orientation,
    /// The memory reservation of a large image, which is released when the image is dropped.
    pub(crate) _permit: DecodePermit,
}

/// The settings of the JPEG decoder that depend on the model, and that change the pixels.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct JpegSettings {
    /// The factor by which the image is downscaled: 1, 2, 4 or 8.
    pub(crate) reduction: u32,
    /// Whether to use the fast, less accurate inverse DCT, as TensorFlow does. Small models are
    /// sensitive to the difference.
    pub(crate) has_fast_dct: bool,
}

impl DecodedImage {
    /// Wraps an image that was decoded at full resolution.
    pub(crate) fn full_size(
        image: DynamicImage,
        orientation: Orientation,
        permit: DecodePermit,
    ) -> DecodedImage {
        let original_size = (image.width(), image.height());
        let mode = match image {
            DynamicImage::ImageLumaA8(_) => Mode::GrayAlpha,
            DynamicImage::ImageRgba8(_) => Mode::ColorAlpha,
            _ => Mode::Opaque,
        };
        DecodedImage {
            image,
            mode,
            original_size,
            jpeg_settings: None,
            orientation,
            _permit: permit,
        }
    }

    /// Returns the factor by which the decoder has downscaled each side: 1, 2, 4 or 8.
    pub(crate) fn reduction(&self) -> u32 {
        self.jpeg_settings.map_or(1, |settings| settings.reduction)
    }

    /// Returns the size of the pixel buffer in bytes.
    pub fn bytes(&self) -> usize {
        self.image.as_bytes().len()
    }
}

/// Builds an image from interleaved pixels with 1 to 4 channels: gray, gray and alpha, RGB, or
/// RGBA. Returns `None` if the buffer is too short.
pub(crate) fn from_pixels(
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
