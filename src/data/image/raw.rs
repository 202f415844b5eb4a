//! Extracts the JPEG preview that cameras embed in raw files.

use image::metadata::Orientation;

use crate::jpeg_segments::{jpeg_end, pixel_count};
use crate::jpeg_tiff::{COMPRESSION, HEIGHT, PHOTOMETRIC, WIDTH};
use crate::orientation::orientation_from_tiff;
use crate::tiff_directory::{is_big_tiff, tiff_integer};

/// Number of bytes at the start of a raw file that are searched for a TIFF header.
const HEADER_SEARCH_BYTES: usize = 64 << 10;
/// Maximum number of start-of-image markers that are tried. Sensor data has some by chance.
const CANDIDATES_MAX: usize = 1 << 16;

/// Returns the largest JPEG embedded in a raw file, tagged with the raw file's orientation.
///
/// Returns `None` if there is no embedded JPEG, if the file is an ordinary TIFF, or if its first
/// TIFF image has more pixels than the JPEG.
pub(crate) fn extract_preview(bytes: &[u8]) -> Option<Vec<u8>> {
    if is_ordinary_tiff(bytes) {
        return None;
    }
    let starts = bytes.windows(3).enumerate();
    let starts = starts.filter(|(_, start)| *start == b"\xff\xd8\xff").take(CANDIDATES_MAX);
    let candidates =
        starts.filter_map(|(offset, _)| Some((pixel_count(&bytes[offset..])?, &bytes[offset..])));
    let (size, jpeg) = candidates.max_by_key(|(size, _)| *size)?;
    let tiff = embedded_tiff(bytes);
    let dimension = |tag_id| u64::from(tiff_integer(bytes, tag_id).unwrap_or_default());
    if is_tiff(bytes) && size < dimension(WIDTH) * dimension(HEIGHT) {
        return None;
    }
    let mut output = b"\xff\xd8".to_vec();
    let orientation = orientation_from_tiff(tiff);
    if orientation != Orientation::NoTransforms {
        // Prepend an EXIF segment with only the orientation tag. The first segment takes
        // precedence.
        output.extend(b"\xff\xe1\0\x22Exif\0\0MM\0*\0\0\0\x08\0\x01\x01\x12\0\x03\0\0\0\x01\0");
        output.extend([orientation.to_exif(), 0, 0, 0, 0, 0, 0]);
    }
    output.extend(&jpeg[2..jpeg_end(jpeg)]);
    Some(output)
}

/// Returns a raw file from its first TIFF header on, or the whole file if it has no such header.
pub(crate) fn embedded_tiff(bytes: &[u8]) -> &[u8] {
    let headers = &bytes[..bytes.len().min(HEADER_SEARCH_BYTES)];
    &bytes[headers.windows(4).position(is_tiff).unwrap_or_default()..]
}

fn is_tiff(bytes: &[u8]) -> bool {
    matches!(bytes.get(..4), Some(b"II*\0" | b"MM\0*"))
}

/// Returns whether this is a TIFF file whose first image is the picture itself. In a raw file, that
/// image has no size, or is a thumbnail, an old-style JPEG or sensor data.
fn is_ordinary_tiff(bytes: &[u8]) -> bool {
    const SUBFILE_TYPE: u16 = 0xfe;
    const DNG_VERSION: u16 = 0xc612;
    const OLD_STYLE_JPEG: u32 = 6;
    /// The photometric interpretations of sensor data: a color filter array, and linear raw.
    const SENSOR_DATA: [u32; 2] = [32_803, 34_892];
    if is_big_tiff(bytes) {
        return true;
    }
    if !is_tiff(bytes) {
        return false;
    }
    let tag = |tag_id| tiff_integer(bytes, tag_id).unwrap_or_default();
    // Bit 0 of the subfile type marks a thumbnail.
    let is_raw = tag(WIDTH) == 0
        || tag(SUBFILE_TYPE) & 1 == 1
        || tag(COMPRESSION) == OLD_STYLE_JPEG
        || SENSOR_DATA.contains(&tag(PHOTOMETRIC))
        || tag(DNG_VERSION) > 0;
    !is_raw
}
