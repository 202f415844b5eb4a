//! Encodes decoded images for format conversion and for thumbnails.

use image::DynamicImage;
use image::codecs::jpeg::JpegEncoder;
use image::codecs::png::PngEncoder;

/// JPEG quality (1 to 100) for images that are transcoded before inference.
const TRANSCODE_QUALITY: u8 = 95;

/// Encodes an image as a PNG if it has transparency, which each model handles in its own way, and
/// otherwise as a JPEG.
///
/// # Panics
///
/// Panics if a side of the image is zero, or exceeds 65,535 pixels in a JPEG.
pub(crate) fn transcode(image: DynamicImage) -> Vec<u8> {
    let color = image.color();
    let mut pixels = image.as_bytes().chunks_exact(color.channel_count().into());
    if !color.has_alpha() || pixels.all(|pixel| pixel.last() == Some(&u8::MAX)) {
        return to_jpeg(image, TRANSCODE_QUALITY);
    }
    let mut png = Vec::new();
    let written = image.write_with_encoder(PngEncoder::new(&mut png));
    written.expect("the dimensions are valid, and writing to a Vec cannot fail");
    png
}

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
