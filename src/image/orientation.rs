//! Reads the orientation and TIFF tags from image metadata.

use image::metadata::Orientation;
use png::Info;

use crate::error::ImageError;
use crate::jpeg_segments::EXIF;

/// Maximum decompressed size of a PNG text chunk, as in Pillow.
const TEXT_BYTES_MAX: usize = 1 << 20;

/// Reads the orientation from an EXIF block, or like Pillow from XMP if that block has none. Either
/// may be empty.
pub(crate) fn orientation_from_metadata(exif: &[u8], xmp: &[u8]) -> Orientation {
    const ORIENTATION: u32 = 0x112;
    let value = tiff_integer(without_signature(exif), ORIENTATION).or_else(|| xmp_orientation(xmp));
    let found = value.and_then(|value| Orientation::from_exif(value.try_into().ok()?));
    found.unwrap_or(Orientation::NoTransforms)
}

/// Returns an EXIF block without the `Exif` prefix that it has in a JPEG file, which some programs
/// write into other formats too. Pillow does so in animated WebP files.
pub(crate) fn without_signature(mut exif: &[u8]) -> &[u8] {
    while let Some(rest) = exif.strip_prefix(EXIF) {
        exif = rest;
    }
    exif
}

/// Reads the orientation of a TIFF file, which has the structure of an EXIF block.
pub(crate) fn orientation_from_tiff(file: &[u8]) -> Orientation {
    const XMP: u32 = 700;
    orientation_from_metadata(file, tiff_value(file, XMP).unwrap_or_default())
}

/// Returns the `tiff:Orientation` property of XMP metadata, which is an XML attribute or element.
fn xmp_orientation(xmp: &[u8]) -> Option<u32> {
    let mut rests =
        xmp.utf8_chunks().flat_map(|text| text.valid().split("tiff:Orientation").skip(1));
    rests.find_map(|rest| {
        rest.strip_prefix("=\"").or(rest.strip_prefix('>'))?.chars().next()?.to_digit(10)
    })
}

pub(crate) fn orientation_from_png(info: &Info) -> Result<Orientation, ImageError> {
    let xmp = xmp_from_png_text(info).unwrap_or_default();
    Ok(match &info.exif_metadata {
        Some(exif) => orientation_from_metadata(exif, xmp.as_bytes()),
        None => orientation_from_metadata(&exif_from_png_text(info)?, xmp.as_bytes()),
    })
}

fn xmp_from_png_text(info: &Info) -> Option<String> {
    let mut text = info.utf8_text.iter().find(|text| text.keyword == "XML:com.adobe.xmp")?.clone();
    text.decompress_text_with_limit(TEXT_BYTES_MAX).ok()?;
    text.get_text().ok()
}

/// Returns the EXIF block that older software stores as hexadecimal digits in a PNG text chunk. The
/// result is empty if there is no such chunk.
pub(crate) fn exif_from_png_text(info: &Info) -> Result<Vec<u8>, ImageError> {
    let text = match find_exif_text(info) {
        Ok(text) => text,
        // Only the message distinguishes an exceeded limit from damaged metadata, which is ignored.
        Err(error) if error.to_string().contains("decompression space") => {
            return Err(ImageError::MemoryLimit);
        }
        Err(_) => return Ok(Vec::new()),
    };
    // A name line and a length line precede the hex digits.
    let digits = text.trim_start().splitn(3, '\n').nth(2).unwrap_or_default();
    let digits: Vec<u8> =
        digits.chars().filter_map(|digit| digit.to_digit(16)).map(|digit| digit as u8).collect();
    Ok(digits.as_chunks::<2>().0.iter().map(|[high, low]| high << 4 | low).collect())
}

/// Returns the text of the first tEXt, zTXt or iTXt chunk that has an EXIF block, or an empty text.
fn find_exif_text(info: &Info) -> Result<String, png::DecodingError> {
    let is_exif =
        |keyword: &str| matches!(keyword, "Raw profile type exif" | "Raw profile type APP1");
    if let Some(chunk) = info.uncompressed_latin1_text.iter().find(|chunk| is_exif(&chunk.keyword))
    {
        return Ok(chunk.text.clone());
    }
    // `get_text` alone would decompress a chunk without a limit.
    if let Some(chunk) = info.compressed_latin1_text.iter().find(|chunk| is_exif(&chunk.keyword)) {
        let mut chunk = chunk.clone();
        chunk.decompress_text_with_limit(TEXT_BYTES_MAX)?;
        return chunk.get_text();
    }
    if let Some(chunk) = info.utf8_text.iter().find(|chunk| is_exif(&chunk.keyword)) {
        let mut chunk = chunk.clone();
        chunk.decompress_text_with_limit(TEXT_BYTES_MAX)?;
        return chunk.get_text();
    }
    Ok(String::new())
}

/// Returns the value of an integer tag in `bytes`, which are a TIFF file or an EXIF block.
pub(crate) fn tiff_integer(bytes: &[u8], tag_id: u32) -> Option<u32> {
    let value = tiff_value(bytes, tag_id)?;
    (value.len() <= 4).then(|| read_integer(bytes, value))
}

/// Returns the values of a TIFF tag, if it has `count` integers of 16 or 32 bits.
pub(crate) fn tiff_integers(
    bytes: &[u8],
    tag_id: u32,
    count: usize,
) -> Option<impl Iterator<Item = u32>> {
    let values = tiff_value(bytes, tag_id)?;
    let size = [2, 4].into_iter().find(|size| size * count == values.len())?;
    Some(values.chunks_exact(size).map(|value| read_integer(bytes, value)))
}

/// Decodes an integer in the byte order of a TIFF file: `II` is little-endian, `MM` big-endian.
pub(crate) fn read_integer(file: &[u8], bytes: &[u8]) -> u32 {
    let add = |sum: u32, byte: &u8| sum << 8 | u32::from(*byte);
    if file.starts_with(b"I") { bytes.iter().rev().fold(0, add) } else { bytes.iter().fold(0, add) }
}

/// Returns the raw value of a TIFF tag, searching the first image file directory (IFD) and then the
/// EXIF IFD.
pub(crate) fn tiff_value(bytes: &[u8], tag_id: u32) -> Option<&[u8]> {
    const EXIF_IFD: u32 = 0x8769;
    let first = read_integer(bytes, bytes.get(4..8)?);
    if let Some(value) = find_in_ifd(bytes, first, tag_id) {
        return Some(value);
    }
    let exif_directory = read_integer(bytes, find_in_ifd(bytes, first, EXIF_IFD)?);
    find_in_ifd(bytes, exif_directory, tag_id)
}

/// Looks up a tag in the IFD at the offset `directory`. Each 12-byte entry holds a tag, a type, a
/// count, and the value, or its offset if it exceeds four bytes (TIFF 6.0, section 2).
fn find_in_ifd(bytes: &[u8], directory: u32, tag_id: u32) -> Option<&[u8]> {
    let slice = |start: usize, length: usize| bytes.get(start..start.checked_add(length)?);
    let read_integer = |start, length| Some(read_integer(bytes, slice(start, length)?) as usize);
    let directory = directory as usize;
    let mut entries = (0..read_integer(directory, 2)?).map(|index| directory + 2 + 12 * index);
    let entry = entries.find(|entry| read_integer(*entry, 2) == Some(tag_id as usize))?;
    // The types are BYTE (1), ASCII (2), SHORT (3), LONG (4) and UNDEFINED (7).
    let size = match read_integer(entry + 2, 2)? {
        1 | 2 | 7 => 1,
        3 => 2,
        4 => 4,
        _ => return None,
    };
    let length = read_integer(entry + 4, 4)?.checked_mul(size)?;
    let offset = if length > 4 { read_integer(entry + 8, 4)? } else { entry + 8 };
    slice(offset, length)
}
