//! Walks over the segments of a JPEG file without decoding it.
//!
//! A segment begins with 0xFF and a marker. 0xC0 to 0xC2 are frame headers, which hold the size.
//! 0xC4, 0xDB and 0xDD hold tables and settings, 0xDA starts a scan, 0xD9 ends the image, 0xE0 to
//! 0xEF are APP0 to APP15, and 0xFE is a comment.

use std::ops::Range;

/// Maximum number of segments that [`pixel_count`] examines. That function must take constant time,
/// because it is tried at many offsets of a camera raw file.
const SEGMENTS_MAX: usize = 64;
/// Maximum number of bytes searched for the end of the fill bytes before a marker.
const FILL_BYTES_MAX: usize = 64;

/// The signature of an APP1 segment with EXIF metadata.
pub(crate) const EXIF: &[u8] = b"Exif\0\0";
/// The signature of an APP1 segment with XMP metadata.
pub(crate) const XMP: &[u8] = b"http://ns.adobe.com/xap/1.0/\0";

/// Returns the content of the first APP1 segment with this signature, or an empty slice.
///
/// libjpeg is not used for this because it would copy every APP1 segment, and needs 20 times as
/// much memory for an empty segment as the segment takes in the file.
pub(crate) fn find_metadata<'a>(jpeg: &'a [u8], signature: &[u8]) -> &'a [u8] {
    let headers = lenient_segments(jpeg).take_while(|(marker, _)| *marker != 0xda);
    let mut candidates = headers.filter(|(marker, _)| *marker == 0xe1);
    candidates.find_map(|(_, payload)| payload.strip_prefix(signature)).unwrap_or_default()
}

/// Returns the Multi-Picture Format index of a JPEG with several pictures (CIPA DC-007). The index
/// has the structure of a TIFF file.
pub(crate) fn find_picture_index(jpeg: &[u8]) -> Option<&[u8]> {
    let headers = lenient_segments(jpeg).take_while(|(marker, _)| *marker != 0xda);
    let mut candidates = headers.filter(|(marker, _)| *marker == 0xe2);
    candidates.find_map(|(_, payload)| payload.strip_prefix(b"MPF\0"))
}

pub(crate) fn count_scans(jpeg: &[u8]) -> usize {
    lenient_segments(jpeg).filter(|(marker, _)| *marker == 0xda).count()
}

/// Yields the marker and the payload of each segment up to the end of the image. Like libjpeg, it
/// skips whatever is between them.
fn lenient_segments(mut rest: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    std::iter::from_fn(move || {
        loop {
            rest = &rest[rest.iter().position(|byte| *byte == 0xff)? + 1..];
            match rest {
                [0xd9, ..] => return None,
                // These markers are followed by a length, which includes its own two bytes.
                [marker @ (0xc0..=0xcf | 0xda..=0xfe), high, low, after @ ..] => {
                    let length = u16::from_be_bytes([*high, *low]).saturating_sub(2);
                    let (payload, after) = after.split_at_checked(length.into())?;
                    rest = after;
                    return Some((*marker, payload));
                }
                _ => {}
            }
        }
    })
}

/// Returns the pixel count of a lossy 8-bit JPEG, or `None` for any other data.
///
/// The marker codes are defined in ITU-T T.81, annex B.
pub(crate) fn pixel_count(jpeg: &[u8]) -> Option<u64> {
    let mut size = None;
    for (marker, payload) in jpeg_segments(jpeg).take(SEGMENTS_MAX) {
        match (marker, &jpeg[payload]) {
            (0xc0..=0xc2, [8, h1, h0, w1, w0, ..]) if size.is_none() => {
                let side = |high: &u8, low: &u8| u64::from(u16::from_be_bytes([*high, *low]));
                size = Some(side(h1, h0) * side(w1, w0));
            }
            (0xda, _) => return size,
            (0xc4 | 0xdb | 0xdd | 0xe0..=0xef | 0xfe, _) => {}
            _ => return None,
        }
    }
    None
}

/// Iterates over the segments of a JPEG file, yielding each marker and the range of its payload.
///
/// Callers should stop at the start-of-scan marker (0xDA), which entropy-coded data follows.
fn jpeg_segments(jpeg: &[u8]) -> impl Iterator<Item = (u8, Range<usize>)> {
    let mut offset = 2;
    std::iter::from_fn(move || {
        // A marker may be preceded by 0xFF fill bytes.
        let mut pairs = jpeg.get(offset..)?.windows(2).take(FILL_BYTES_MAX);
        offset += pairs.position(|pair| pair != [0xff; 2])?;
        let &[0xff, marker, high, low] = jpeg.get(offset..offset + 4)? else {
            return None;
        };
        let start = offset + 4;
        offset += 2 + usize::from(u16::from_be_bytes([high, low]));
        (start <= offset && offset <= jpeg.len()).then_some((marker, start..offset))
    })
}

/// Returns the offset just past the end-of-image marker of the JPEG that `jpeg` starts with, or the
/// length of the slice if there is no such marker.
///
/// Within entropy-coded data, 0xFF is followed only by 0x00 or a restart marker.
pub(crate) fn jpeg_end(jpeg: &[u8]) -> usize {
    let mut offset = 2;
    while let Some(&[0xff, marker, high, low]) = jpeg.get(offset..offset + 4) {
        offset += 2 + usize::from(u16::from_be_bytes([high, low]));
        if marker == 0xda {
            let is_marker =
                |pair: &[u8]| pair[0] == 0xff && !matches!(pair[1], 0 | 0xd0..=0xd7 | 0xff);
            let rest = jpeg.get(offset..).unwrap_or_default();
            let Some(length) = rest.windows(2).position(is_marker) else {
                break;
            };
            offset += length;
            if jpeg[offset + 1] == 0xd9 {
                return offset + 2;
            }
        }
    }
    jpeg.len()
}
