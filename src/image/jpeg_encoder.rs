//! Encodes decoded images as JPEG, for format conversion and for thumbnails.

use image::DynamicImage;
use image::codecs::jpeg::JpegEncoder;

/// JPEG quality (1 to 100) for images that are transcoded before inference.
pub(crate) const TRANSCODE_QUALITY: u8 = 95;

/// Encodes an image as an RGB JPEG with the given quality (1 to 100). Alpha is discarded.
///
/// # Panics
///
/// Panics if a dimension of the image is zero or exceeds JPEG's limit of 65,535 pixels.
pub(crate) fn to_jpeg(image: DynamicImage, quality: u8) -> Vec<u8> {
    let mut jpeg = Vec::new();
    let encoder = JpegEncoder::new_with_quality(&mut jpeg, quality);
    let written = image.into_rgb8().write_with_encoder(encoder);
    written.expect("the dimensions are valid, and writing to a Vec cannot fail");
    jpeg
}
