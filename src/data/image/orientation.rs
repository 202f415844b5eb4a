//! Reads the orientation from image metadata.

use image::metadata::Orientation;
use png::Info;

use crate::error::ImageError;
use crate::jpeg_segments::EXIF;
use crate::tiff_directory::{Entry, tiff_entry};

/// Maximum decompressed size of a PNG text chunk, as in Pillow.
const TEXT_BYTES_MAX: usize = 1 << 20;

/// Reads the orientation from an EXIF block, or like Pillow from XMP if that block has none. Either
/// may be empty.
pub(crate) fn orientation_from_metadata(exif: &[u8], xmp: &[u8]) -> Orientation {
    const ORIENTATION: u16 = 0x112;
    let value = match tiff_entry(without_signature(exif), ORIENTATION) {
        // Pillow does not take bytes for a number, so it leaves such an image as it is.
        Some(entry) if entry.bytes().is_some() => None,
        Some(entry) => entry.integer(),
        None => xmp_orientation(xmp),
    };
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
    const XMP: u16 = 700;
    let xmp = tiff_entry(file, XMP).and_then(Entry::bytes);
    orientation_from_metadata(file, xmp.unwrap_or_default())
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
