//! Reads the EXIF orientation and other TIFF tags from image metadata.

use image::metadata::Orientation;
use png::Info;

/// Maximum decompressed size of a PNG text chunk.
const TEXT_BYTES_MAX: usize = 1 << 20;

/// Reads the orientation from a TIFF file or an EXIF block, which has the same structure.
pub(super) fn in_tiff(bytes: &[u8]) -> Orientation {
    const ORIENTATION: u32 = 0x112;
    let found = tag(bytes, ORIENTATION).and_then(|number| number.try_into().ok());
    let found = found.and_then(Orientation::from_exif);
    found.unwrap_or(Orientation::NoTransforms)
}

/// Reads the orientation from a PNG text chunk, where older software stores hex-encoded EXIF data.
pub(super) fn in_png_text(info: &Info) -> Orientation {
    let is_exif = |keyword: &str| {
        ["exif", "APP1"].iter().any(|kind| keyword.strip_prefix("Raw profile type ") == Some(kind))
    };
    let mut plain = info.uncompressed_latin1_text.iter();
    let plain = plain.find(|text| is_exif(&text.keyword));
    let mut packed = info.compressed_latin1_text.iter();
    let packed = packed.find(|text| is_exif(&text.keyword)).cloned();
    let text = match (plain, packed) {
        (Some(text), _) => text.text.clone(),
        (None, Some(mut text)) => {
            let _ = text.decompress_text_with_limit(TEXT_BYTES_MAX);
            text.get_text().unwrap_or_default()
        }
        (None, None) => return Orientation::NoTransforms,
    };
    // A name line and a length line precede the hex digits.
    let digits = text.trim_start().splitn(3, '\n').nth(2).unwrap_or_default();
    let digits: Vec<u8> =
        digits.chars().filter_map(|digit| digit.to_digit(16)).map(|digit| digit as u8).collect();
    let block: Vec<u8> =
        digits.as_chunks::<2>().0.iter().map(|[high, low]| high << 4 | low).collect();
    in_tiff(block.strip_prefix(b"Exif\0\0").unwrap_or(&block))
}

/// Returns the value of an integer TIFF tag.
pub(super) fn tag(bytes: &[u8], wanted: u32) -> Option<u32> {
    let value = tiff_value(bytes, wanted)?;
    (value.len() <= 4).then(|| number(bytes, value))
}

/// Decodes an integer in the byte order of a TIFF file: `II` is little-endian, `MM` big-endian.
fn number(file: &[u8], digits: &[u8]) -> u32 {
    let add = |sum: u32, digit: &u8| sum << 8 | u32::from(*digit);
    if file.starts_with(b"I") {
        digits.iter().rev().fold(0, add)
    } else {
        digits.iter().fold(0, add)
    }
}

/// Returns the raw value of a TIFF tag, searching the first image file directory (IFD) and then the
/// EXIF IFD.
pub fn tiff_value(bytes: &[u8], wanted: u32) -> Option<&[u8]> {
    const EXIF: u32 = 0x8769;
    let first = number(bytes, bytes.get(4..8)?);
    let value = value_in(bytes, first, wanted);
    value.or_else(|| value_in(bytes, number(bytes, value_in(bytes, first, EXIF)?), wanted))
}

/// Looks up a tag in the IFD at the offset `directory`. Each 12-byte entry holds a tag, a type, a
/// count, and the value, or its offset if it exceeds four bytes (TIFF 6.0, section 2).
fn value_in(bytes: &[u8], directory: u32, wanted: u32) -> Option<&[u8]> {
    let part = |at: usize, length: usize| bytes.get(at..at.checked_add(length)?);
    let number = |at, length| Some(number(bytes, part(at, length)?) as usize);
    let directory = directory as usize;
    let mut entries = (0..number(directory, 2)?).map(|index| directory + 2 + 12 * index);
    let entry = entries.find(|entry| number(*entry, 2) == Some(wanted as usize))?;
    let size = match number(entry + 2, 2)? {
        1 | 2 | 7 => 1,
        3 => 2,
        4 => 4,
        _ => return None,
    };
    let length = number(entry + 4, 4)?.checked_mul(size)?;
    let place = if length > 4 { number(entry + 8, 4)? } else { entry + 8 };
    part(place, length)
}
