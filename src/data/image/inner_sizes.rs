//! Checks the sizes that the parts of a file declare for themselves. The decoders allocate memory
//! for a tile or a frame before they compare it with the image.
//!
//! A `Meter` aborts a decoder that uses too much CPU time or memory.

use tiff::TiffResult;
use tiff::decoder::{ChunkType, Decoder};
use tiff::tags::{CompressionMethod, Tag};

use crate::error::{ImageError, corrupt};
use crate::jpeg_segments::pixel_count;
use crate::meter::Meter;

/// The maximum side of a TIFF tile or strip is this many pixels, or twice the image's side if that
/// is larger.
const TILE_SIDE_MAX: u64 = 4_096;
/// Maximum number of samples in one row of a strip or tile, including those that are discarded.
const ROW_SAMPLES_MAX: u64 = 1 << 22;

/// Returns whether strips or tiles of this width and height are plausible for an image.
pub(crate) fn is_tile_plausible(tile: (u32, u32), image: (u32, u32)) -> bool {
    let fits = |tile: u32, image: u32| u64::from(tile) <= TILE_SIDE_MAX.max(2 * u64::from(image));
    fits(tile.0, image.0) && fits(tile.1, image.1)
}

/// Checks that the sizes of a TIFF file's strips or tiles are plausible for its image. It uses the
/// decoder's own parser, because two parsers would disagree about a file with repeated tags.
pub(crate) fn check_tiff(file: &[u8], meter: &Meter) -> Result<(), ImageError> {
    match are_tiles_plausible(file, meter) {
        Ok(true) => Ok(()),
        Ok(false) => Err(corrupt("TIFF", "its strips or tiles do not fit the image")),
        Err(error) => Err(corrupt("TIFF", &error.to_string())),
    }
}

fn are_tiles_plausible(file: &[u8], meter: &Meter) -> TiffResult<bool> {
    let mut decoder = Decoder::new(meter.reader(file))?;
    let image = decoder.dimensions()?;
    let (width, height) = decoder.chunk_dimensions();
    let (height, offsets, lengths) = match decoder.get_chunk_type() {
        // A single strip often declares 2^32 - 1 rows.
        ChunkType::Strip => (height.min(image.1), Tag::StripOffsets, Tag::StripByteCounts),
        ChunkType::Tile => (height, Tag::TileOffsets, Tag::TileByteCounts),
    };
    let samples: u16 = decoder.find_tag_unsigned(Tag::SamplesPerPixel)?.unwrap_or(1);
    let row_samples = u64::from(width) * u64::from(samples);
    if !is_tile_plausible((width, height), image) || row_samples > ROW_SAMPLES_MAX {
        return Ok(false);
    }
    let compression = decoder.find_tag_unsigned(Tag::Compression)?;
    if compression != Some(CompressionMethod::ModernJPEG.to_u16()) {
        return Ok(true);
    }
    // Each JPEG tile declares its own size, which must not exceed the size in the TIFF tags.
    let tables = decoder.get_tag_u8_vec(Tag::JPEGTables).unwrap_or_default();
    // The tiles share these tables. Drop their end-of-image marker, so that a tile can follow.
    let head = tables.split_last_chunk::<2>().map_or(&b"\xff\xd8"[..], |(head, _end)| head);
    let offsets = decoder.get_tag_u64_vec(offsets)?;
    let lengths = decoder.get_tag_u64_vec(lengths)?;
    let tile_pixels = u64::from(width) * u64::from(height);
    for (offset, length) in offsets.into_iter().zip(lengths) {
        // Skip the tile's start-of-image marker, which `head` replaces.
        let content = file.get(offset as usize..).and_then(|rest| rest.get(2..length as usize));
        let Some(content) = content else {
            return Ok(false);
        };
        meter.count(head.len() + content.len());
        if pixel_count(&[head, content].concat()).is_none_or(|pixels| pixels > tile_pixels) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Checks that no lossy frame of a WebP file is larger than its canvas (RFC 9649, section 2.7).
pub(crate) fn check_webp(file: &[u8], (width, height): (u32, u32)) -> Result<(), ImageError> {
    const FILE_HEADER_BYTES: usize = 12;
    const FRAME_HEADER_BYTES: usize = 16;
    let side = |low: u8, high: u8| u32::from(u16::from_le_bytes([low, high]) & 0x3fff);
    // A VP8 key frame has a 3-byte tag, a start code, and then a 14-bit width and height.
    let is_too_large = |payload: &[u8]| {
        matches!(*payload, [_, _, _, 0x9d, 0x01, 0x2a, w0, w1, h0, h1, ..]
            if side(w0, w1) > width || side(h0, h1) > height)
    };
    for (kind, payload) in riff_chunks(file, FILE_HEADER_BYTES) {
        let has_large_frame = match kind {
            b"VP8 " => is_too_large(payload),
            // After an alpha channel, the decoder treats the next chunk as the frame, whatever its
            // kind.
            b"ANMF" => riff_chunks(payload, FRAME_HEADER_BYTES)
                .take(2)
                .any(|(_, payload)| is_too_large(payload)),
            _ => false,
        };
        if has_large_frame {
            return Err(corrupt("WebP", "a frame is larger than the image"));
        }
    }
    Ok(())
}

/// Yields the kind of each chunk from `offset` on, and all bytes from the start of its payload.
fn riff_chunks(bytes: &[u8], mut offset: usize) -> impl Iterator<Item = (&[u8; 4], &[u8])> {
    std::iter::from_fn(move || {
        let (kind, rest) = bytes.get(offset..)?.split_first_chunk()?;
        let (length, payload) = rest.split_first_chunk()?;
        offset += 8 + (u32::from_le_bytes(*length) as usize).next_multiple_of(2);
        Some((kind, payload))
    })
}
