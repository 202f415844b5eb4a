//! Encodes and decodes maps as grayscale PNG files.

use std::io::Write as _;

use image::{DynamicImage, ImageFormat};

use crate::encode::to_thumbnail;

/// The bit depth of the values of a segmentation or depth map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bits {
    /// Values up to 255.
    Eight,
    /// Values up to 65,535.
    Sixteen,
}

/// How hard a map is compressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compression {
    /// Five times as fast for opacities and depths, whose files grow by about a fifth.
    Fast,
    /// The default level of PNG. Classes come in long runs, so it is fast enough for them.
    Balanced,
}

/// Encodes a segmentation or depth map of this width and height as a PNG. `fill_line` is called
/// with the index of each row, from the top, and a buffer for its values, so that the whole map is
/// never in memory.
///
/// # Errors
///
/// The first error of `fill_line`, which ends the encoding.
///
/// # Panics
///
/// Panics if a side is 0.
pub fn encode<E>(
    (width, height): (u32, u32),
    bits: Bits,
    compression: Compression,
    mut fill_line: impl FnMut(usize, &mut [u16]) -> Result<(), E>,
) -> Result<Vec<u8>, E> {
    let mut file = Vec::new();
    let mut encoder = png::Encoder::new(&mut file, width, height);
    encoder.set_depth(match bits {
        Bits::Eight => png::BitDepth::Eight,
        Bits::Sixteen => png::BitDepth::Sixteen,
    });
    if compression == Compression::Fast {
        encoder.set_deflate_compression(png::DeflateCompression::Level(1));
    }
    // Most lines nearly equal the line above, so their differences compress well.
    encoder.set_filter(png::Filter::Up);
    const INFALLIBLE: &str = "the sides are valid, and writing to a Vec cannot fail";
    let mut writer = encoder.write_header().expect(INFALLIBLE);
    let mut stream = writer.stream_writer().expect(INFALLIBLE);
    let mut line = vec![0; width as usize];
    for y in 0..height as usize {
        fill_line(y, &mut line)?;
        let bytes = match bits {
            Bits::Eight => Vec::from_iter(line.iter().map(|value| *value as u8)),
            Bits::Sixteen => line.iter().flat_map(|value| value.to_be_bytes()).collect(),
        };
        stream.write_all(&bytes).expect(INFALLIBLE);
    }
    stream.finish().expect(INFALLIBLE);
    writer.finish().expect(INFALLIBLE);
    Ok(file)
}

/// A decoded segmentation or depth map, with one value per pixel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Map {
    /// The number of columns.
    pub width: u32,
    /// The number of lines.
    pub height: u32,
    /// The value of each pixel, in row-major order.
    pub values: Vec<u16>,
}

impl Map {
    /// Decodes the result of [`encode`]. Returns `None` for any other file.
    pub fn decode(file: &[u8]) -> Option<Map> {
        let image = image::load_from_memory_with_format(file, ImageFormat::Png).ok()?;
        let width = image.width();
        let height = image.height();
        let values = match image {
            DynamicImage::ImageLuma8(gray) => gray.iter().map(|value| u16::from(*value)).collect(),
            DynamicImage::ImageLuma16(gray) => gray.into_raw(),
            _ => return None,
        };
        Some(Map { width, height, values })
    }

    /// Stretches the map over a JPEG `thumbnail`, and returns the overlay as a JPEG, or `None` if
    /// the thumbnail cannot be decoded. `shade` gets the position of a pixel, its color and its
    /// value, and returns its new color.
    pub fn paint(
        &self,
        thumbnail: &[u8],
        shade: impl Fn([u32; 2], [u8; 3], u16) -> [u8; 3],
    ) -> Option<Vec<u8>> {
        let image = image::load_from_memory_with_format(thumbnail, ImageFormat::Jpeg).ok()?;
        let mut image = image.into_rgb8();
        let (width, height) = image.dimensions();
        // Converts a thumbnail coordinate to the map coordinate under that pixel's center.
        let nearest = |position: u32, length: u32, own_length: u32| {
            (2 * position as usize + 1) * own_length as usize / (2 * length as usize)
        };
        for (x, y, pixel) in image.enumerate_pixels_mut() {
            let line = nearest(y, height, self.height);
            let value = self.values[line * self.width as usize + nearest(x, width, self.width)];
            pixel.0 = shade([x, y], pixel.0, value);
        }
        Some(to_thumbnail(&image.into()))
    }
}
