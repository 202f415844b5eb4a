//! Recognizes the formats whose signatures are too weak to tell them from other files.

/// Returns whether `bytes` begin like a PBM, PGM, PPM or PAM file, as far as they go. A text may
/// begin with `P1` too, but not go on with two numbers.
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

/// Returns whether `bytes` begin with a TGA header. It has no signature, so every field must have a
/// value that the specification allows for its type of image.
pub(crate) fn is_tga(bytes: &[u8]) -> bool {
    const RUN_LENGTH_ENCODED: u8 = 8;
    let Some(header) = bytes.first_chunk::<18>() else {
        return false;
    };
    let number = |offset: usize| u16::from_le_bytes([header[offset], header[offset + 1]]);
    let [_, map_type, image_type, _, _, _, _, entry_bits, .., pixel_bits, descriptor] = *header;
    let is_color = |bits: u8| matches!(bits, 15 | 16 | 24 | 32);
    let is_map_valid = match map_type {
        0 => number(3) == 0 && number(5) == 0 && (entry_bits == 0 || is_color(entry_bits)),
        1 => number(5) > 0 && is_color(entry_bits),
        _ => false,
    };
    let is_type_valid = match image_type & !RUN_LENGTH_ENCODED {
        1 => map_type == 1 && matches!(pixel_bits, 8 | 16),
        2 => is_color(pixel_bits),
        3 => matches!(pixel_bits, 8 | 16),
        _ => false,
    };
    let has_pixels = number(12) > 0 && number(14) > 0;
    let is_descriptor_valid = descriptor >> 6 == 0 && matches!(tga_alpha_bits(bytes), 0 | 1 | 8);
    is_map_valid && is_type_valid && has_pixels && is_descriptor_valid
}

/// Returns the number of alpha bits per pixel that a complete TGA header declares.
pub(crate) fn tga_alpha_bits(header: &[u8]) -> u8 {
    header[17] & 0xf
}
