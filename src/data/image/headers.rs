//! Reads from file headers what the decoders do not report: whether a file with a weak signature is
//! an image, and whether it has a palette.

use std::slice::ChunksExact;

use image::ImageFormat;

use crate::modes::Mode;

/// Returns whether `bytes`, which may be truncated, begin like a PBM, PGM, PPM or PAM file. Plain
/// text may begin with `P1` too, so the first fields of the header are also checked.
pub(crate) fn is_pnm(bytes: &[u8]) -> bool {
    const EXAMINED_BYTES: usize = 32;
    const PAM_KEYWORDS: [&[u8]; 5] = [b"WIDTH", b"HEIGHT", b"DEPTH", b"MAXVAL", b"TUPLTYPE"];
    let start = &bytes[..bytes.len().min(EXAMINED_BYTES)];
    let [b'P', kind, separator, header @ ..] = start else {
        return false;
    };
    let lines = header.split(|byte| matches!(byte, b'\n' | b'\r'));
    let uncommented = lines.filter_map(|line| line.split(|byte| *byte == b'#').next());
    let words = uncommented.flat_map(|line| line.split(u8::is_ascii_whitespace));
    let words = words.filter(|word| !word.is_empty());
    let is_keyword = |word| PAM_KEYWORDS.iter().any(|keyword| keyword.starts_with(word));
    separator.is_ascii_whitespace()
        && match kind {
            b'1'..=b'6' => words.take(2).flatten().all(u8::is_ascii_digit),
            b'7' => words.take(1).all(is_keyword),
            _ => false,
        }
}

/// Returns whether `bytes` begin with a TGA header. TGA has no signature, so every field must have
/// a value that the specification allows for its type of image.
pub(crate) fn is_tga(bytes: &[u8]) -> bool {
    const RUN_LENGTH_ENCODED: u8 = 8;
    let Some(header) = bytes.first_chunk::<18>() else {
        return false;
    };
    let number = |offset: usize| u16::from_le_bytes([header[offset], header[offset + 1]]);
    let [_, map_type, image_type, _, _, _, _, entry_bits, .., pixel_bits, descriptor] = *header;
    let is_color = |bits: u8| matches!(bits, 15 | 16 | 24 | 32);
    // Type 0 has no palette. Offsets 3 and 5 hold the palette's first index and its length.
    let is_map_valid = match map_type {
        0 => number(3) == 0 && number(5) == 0 && (entry_bits == 0 || is_color(entry_bits)),
        1 => number(5) > 0 && is_color(entry_bits),
        _ => false,
    };
    // The image types are palette (1), true color (2) and grayscale (3).
    let is_type_valid = match image_type & !RUN_LENGTH_ENCODED {
        1 => map_type == 1 && matches!(pixel_bits, 8 | 16),
        2 => is_color(pixel_bits),
        3 => matches!(pixel_bits, 8 | 16),
        _ => false,
    };
    // Offsets 12 and 14 hold the width and the height.
    let has_pixels = number(12) > 0 && number(14) > 0;
    let is_descriptor_valid = descriptor >> 6 == 0 && matches!(tga_alpha_bits(bytes), 0 | 1 | 8);
    is_map_valid && is_type_valid && has_pixels && is_descriptor_valid
}

/// Returns the number of alpha bits per pixel that a complete TGA header declares.
pub(crate) fn tga_alpha_bits(header: &[u8]) -> u8 {
    header[17] & 0xf
}

/// Returns the mode that Pillow gives a file whose pixels are palette indexes, or `None` if the
/// decoded pixels already show the mode. A GIF or BMP file can store gray only with a palette, so
/// Pillow treats a file whose palette is a ramp of gray levels as grayscale.
pub(crate) fn indexed_mode(format: ImageFormat, file: &[u8]) -> Option<Mode> {
    match format {
        ImageFormat::Gif if gif_palette(file).is_some_and(is_ramp) => Some(Mode::GrayKey),
        ImageFormat::Gif => Some(Mode::PaletteKey),
        ImageFormat::Bmp if is_ramp(bmp_palette(file)?) => None,
        ImageFormat::Bmp if is_black_and_white(bmp_palette(file)?) => Some(Mode::Bilevel),
        ImageFormat::Bmp => Some(Mode::Palette),
        // The image types 1 and 9 have a palette.
        ImageFormat::Tga if matches!(file.get(2), Some(1 | 9)) => Some(Mode::Palette),
        _ => None,
    }
}

fn is_black_and_white(colors: ChunksExact<u8>) -> bool {
    colors.map(|color| &color[..3]).eq([[0; 3], [u8::MAX; 3]])
}

/// Returns whether each entry of a palette is the gray level that equals its index.
fn is_ramp(colors: ChunksExact<u8>) -> bool {
    colors.zip(0..=u8::MAX).all(|(color, level)| color[..3] == [level; 3])
}

/// Returns the global color table (GIF89a, sections 18 and 19).
fn gif_palette(file: &[u8]) -> Option<ChunksExact<'_, u8>> {
    let flags = file.get(10).filter(|flags| *flags & 0x80 != 0)?;
    let colors = 2 << (flags & 7);
    Some(file.get(13..13 + 3 * colors)?.chunks_exact(3))
}

/// Returns the palette of a BMP file, which lies between the headers and the pixels. Returns `None`
/// if a pixel has more than 8 bits.
fn bmp_palette(file: &[u8]) -> Option<ChunksExact<'_, u8>> {
    const FILE_HEADER_BYTES: usize = 14;
    const OS2_HEADER_BYTES: usize = 12;
    let number = |at: usize| Some(u32::from_le_bytes(*file.get(at..)?.first_chunk()?) as usize);
    let pixels_start = number(10)?;
    let header_bytes = number(FILE_HEADER_BYTES)?;
    let is_os2 = header_bytes == OS2_HEADER_BYTES;
    let pixel_bits = *file.get(if is_os2 { 24 } else { 28 })?;
    let table = file.get(FILE_HEADER_BYTES + header_bytes..pixels_start)?;
    (pixel_bits <= 8).then(|| table.chunks_exact(if is_os2 { 3 } else { 4 }))
}
