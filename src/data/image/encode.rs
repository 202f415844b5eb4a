//! Encodes decoded images for format conversion and for thumbnails.

use image::DynamicImage;
use image::codecs::jpeg::JpegEncoder;
use image::codecs::png::PngEncoder;
use jpeg_encoder::{ColorType, Encoder};

/// JPEG quality (1 to 100) for images that are transcoded before inference.
const TRANSCODE_QUALITY: u8 = 95;
const THUMBNAIL_QUALITY: u8 = 80;

/// Encodes an image as a PNG if it has transparency, which each model handles in its own way, and
/// otherwise as a JPEG.
///
/// # Panics
///
/// Panics if a side of the image is zero, or exceeds 65,535 pixels in a JPEG.
pub(crate) fn transcode(image: DynamicImage) -> Vec<u8> {
    let color = image.color();
    let mut pixels = image.as_bytes().chunks_exact(color.channel_count().into());
    let mut file = Vec::new();
    let written = if !color.has_alpha() || pixels.all(|pixel| pixel.last() == Some(&u8::MAX)) {
        // A faster encoder would round differently, and so change the rows of existing tables.
        let encoder = JpegEncoder::new_with_quality(&mut file, TRANSCODE_QUALITY);
        image.into_rgb8().write_with_encoder(encoder)
    } else {
        image.write_with_encoder(PngEncoder::new(&mut file))
    };
    written.expect("the dimensions are valid, and writing to a Vec cannot fail");
    file
}

/// Encodes an image as a JPEG for a page. Alpha is discarded.
///
/// # Panics
///
/// Panics if a side of the image is zero or exceeds 65,535 pixels, or it has two channels.
pub(crate) fn to_thumbnail(image: &DynamicImage) -> Vec<u8> {
    let color = match image.color().channel_count() {
        1 => ColorType::Luma,
        3 => ColorType::Rgb,
        _ => ColorType::Rgba,
    };
    let side = |pixels: u32| u16::try_from(pixels).expect("a thumbnail is small");
    let mut jpeg = Vec::new();
    let encoder = Encoder::new(&mut jpeg, THUMBNAIL_QUALITY);
    let written =
        encoder.encode(image.as_bytes(), side(image.width()), side(image.height()), color);
    written.expect("the dimensions are valid, and writing to a Vec cannot fail");
    jpeg
}
