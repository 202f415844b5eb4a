//! Encodes decoded images as JPEG, for format conversion and for thumbnails.

use image::DynamicImage;
use image::codecs::jpeg::JpegEncoder;

/// Of images that nodes get as JPEG files.
pub const QUALITY: u8 = 95;

pub fn to_jpeg(image: DynamicImage, quality: u8) -> Vec<u8> {
    let mut jpeg = Vec::new();
    let encoder = JpegEncoder::new_with_quality(&mut jpeg, quality);
    let written = image.into_rgb8().write_with_encoder(encoder);
    written.expect("memory takes everything");
    jpeg
}
