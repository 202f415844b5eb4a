//! Decodes the first page of a TIFF file whose strips or tiles are JPEG images (TIFF Technical
//! Note 2). The `tiff` crate lacks their usual color space, YCbCr, and does not limit their size.

use image::{DynamicImage, RgbImage, imageops};

use crate::error::{ImageError, corrupt};
use crate::inner_sizes::is_tile_plausible;
use crate::jpeg;
use crate::jpeg_segments::pixel_count;
use crate::limits::check_size;
use crate::orientation::orientation_from_tiff;
use crate::pixels::DecodedImage;
use crate::tiff_directory::{Entry, is_big_tiff, tiff_entry, tiff_integer};

const NAME: &str = "JPEG-compressed TIFF";
/// Maximum number of strips or tiles, which bounds the decoding time. No valid file comes close.
const TILES_MAX: u64 = 1 << 18;
/// Maximum size of the shared JPEG tables, which are parsed again for every tile.
const TABLES_BYTES_MAX: usize = 4 << 10;

// The numbers of TIFF tags.
pub(crate) const WIDTH: u16 = 0x100;
pub(crate) const HEIGHT: u16 = 0x101;
pub(crate) const COMPRESSION: u16 = 0x103;
pub(crate) const PHOTOMETRIC: u16 = 0x106;
const STRIP_OFFSETS: u16 = 0x111;
const SAMPLES_PER_PIXEL: u16 = 0x115;
const ROWS_PER_STRIP: u16 = 0x116;
const STRIP_LENGTHS: u16 = 0x117;
const PLANAR_CONFIGURATION: u16 = 0x11c;
const TILE_WIDTH: u16 = 0x142;
const TILE_HEIGHT: u16 = 0x143;
const TILE_OFFSETS: u16 = 0x144;
const TILE_LENGTHS: u16 = 0x145;
const JPEG_TABLES: u16 = 0x15b;

/// Returns whether [`decode`] is the decoder for this TIFF file.
pub(crate) fn is_jpeg_compressed(file: &[u8]) -> bool {
    // Compression scheme 7 is JPEG.
    !is_big_tiff(file) && tiff_integer(file, COMPRESSION) == Some(7)
}

/// Decodes a JPEG-compressed TIFF file to RGB, one strip or tile at a time.
pub(crate) fn decode(file: &[u8], pixels_max: u64) -> Result<DecodedImage, ImageError> {
    let head = jpeg_head(file)?;
    let (width, height) = (side(file, WIDTH)?, side(file, HEIGHT)?);
    // Reserve memory for two RGB copies, because one tile may be as large as the image.
    let permit = check_size(
        (width, height),
        (u64::from(width) * u64::from(height)).saturating_mul(6),
        pixels_max,
    )?;
    let Tiles { size: (tile_width, tile_height), contents } =
        Tiles::locate(file, width, height, pixels_max)?;
    let columns = width.div_ceil(tile_width);
    let mut image = RgbImage::new(width, height);
    for (index, content) in (0..).zip(contents) {
        let left = index % columns * tile_width;
        let top = index / columns * tile_height;
        // `head` replaces the tile's first two bytes, its start-of-image marker.
        let stream = [&head, content.get(2..).unwrap_or_default()].concat();
        let tile_pixels = u64::from(tile_width) * u64::from(tile_height);
        if pixel_count(&stream).is_none_or(|pixels| pixels > tile_pixels) {
            return Err(corrupt(NAME, "a strip is no 8-bit JPEG of its size"));
        }
        let tile = jpeg::decode(&stream, &[], pixels_max)?.image.into_rgb8();
        if tile.width() < tile_width.min(width - left)
            || tile.height() < tile_height.min(height - top)
        {
            return Err(corrupt(NAME, "a strip is too small"));
        }
        imageops::replace(&mut image, &tile, left.into(), top.into());
    }
    Ok(DecodedImage::full_size(DynamicImage::from(image), orientation_from_tiff(file), permit))
}

fn side(file: &[u8], tag: u16) -> Result<u32, ImageError> {
    let side = tiff_integer(file, tag).filter(|side| *side > 0);
    side.ok_or_else(|| corrupt(NAME, "it has no size"))
}

/// Returns what replaces the start-of-image marker of each tile to make it a complete JPEG file.
fn jpeg_head(file: &[u8]) -> Result<Vec<u8>, ImageError> {
    /// An Adobe segment that says that the components are not YCbCr.
    const RGB_SEGMENT: &[u8] = b"\xff\xee\0\x0eAdobe\0\x64\0\0\0\0\0";
    let tag = |tag| tiff_integer(file, tag).unwrap_or(1);
    let color_space = match (tag(PHOTOMETRIC), tag(SAMPLES_PER_PIXEL), tag(PLANAR_CONFIGURATION)) {
        // The photometric values are grayscale (1), YCbCr (6) and RGB (2). The planar configuration
        // 1 means interleaved samples.
        (1, 1, _) | (6, 3, 1) => &[],
        (2, 3, 1) => RGB_SEGMENT,
        _ => return Err(ImageError::UnsupportedVariant(NAME)),
    };
    let tables = match tiff_entry(file, JPEG_TABLES).and_then(Entry::bytes) {
        None => &[],
        Some([0xff, 0xd8, tables @ .., 0xff, 0xd9]) if tables.len() <= TABLES_BYTES_MAX => tables,
        Some(_) => return Err(corrupt(NAME, "its tables are invalid")),
    };
    Ok([b"\xff\xd8", color_space, tables].concat())
}

/// The tiles of a TIFF image. A strip is a tile as wide as the image.
struct Tiles<'a> {
    /// The width and height of each tile, in pixels.
    size: (u32, u32),
    /// The JPEG streams of the tiles, row by row.
    contents: Vec<&'a [u8]>,
}

impl Tiles<'_> {
    fn locate(
        file: &[u8],
        width: u32,
        height: u32,
        pixels_max: u64,
    ) -> Result<Tiles<'_>, ImageError> {
        let (size, offsets, lengths) = if tiff_entry(file, TILE_WIDTH).is_some() {
            ((side(file, TILE_WIDTH)?, side(file, TILE_HEIGHT)?), TILE_OFFSETS, TILE_LENGTHS)
        } else {
            let rows = side(file, ROWS_PER_STRIP).unwrap_or(height).min(height);
            ((width, rows), STRIP_OFFSETS, STRIP_LENGTHS)
        };
        let count = u64::from(width.div_ceil(size.0)) * u64::from(height.div_ceil(size.1));
        let pixels = count.saturating_mul(u64::from(size.0) * u64::from(size.1));
        if count > TILES_MAX || pixels > 2 * pixels_max || !is_tile_plausible(size, (width, height))
        {
            return Err(ImageError::UnsupportedVariant(NAME));
        }
        let values = |tag| {
            let values = tiff_entry(file, tag).map(Entry::numbers);
            values.filter(|values| values.len() as u64 == count).ok_or(ImageError::Truncated(NAME))
        };
        let mut contents = Vec::new();
        for (offset, length) in values(offsets)?.zip(values(lengths)?) {
            let content = file.get(offset as usize..).and_then(|rest| rest.get(..length as usize));
            contents.push(content.ok_or(ImageError::Truncated(NAME))?);
        }
        if contents.iter().map(|content| content.len()).sum::<usize>() > file.len() {
            return Err(corrupt(NAME, "its strips overlap"));
        }
        Ok(Tiles { size, contents })
    }
}
