//! Recognizes the JPEG files that a GPU's decoder may get.
//!
//! That decoder takes fewer kinds of files than libjpeg, and tolerates a truncated one. So whatever
//! is unusual stays with the CPU, which also words the errors.

use std::ops::RangeInclusive;

use image::metadata::Orientation;

use crate::geometry::{Geometry, decompose_orientation, swap_if};
use crate::input_image::{InputImage, Layout, Samples};
use crate::input_spec::InputSpec;
use crate::jpeg_segments::{EXIF, SEGMENTS_MAX, XMP, find_metadata, jpeg_segments, scan_end};
use crate::limits::{FILE_BYTES_MAX, PIXELS_MAX};
use crate::orientation::orientation_from_metadata;
use crate::resize_plan::ResizePlan;
use crate::view::View;

/// The lengths of a side. The CPU is quick with a smaller image, and the hardware takes no larger.
const SIDES: RangeInclusive<u32> = 64..=16_384;

/// What the headers of a complete baseline JPEG say about its pixels.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct BaselineJpeg {
    /// The width and the height, as the file stores the image.
    pub size: (u32, u32),
    pub(crate) orientation: Orientation,
}

impl BaselineJpeg {
    /// Returns `None` unless `file` has gray or YCbCr pixels of 8 bits, its own tables, and one scan
    /// that the end marker follows.
    pub fn parse(file: &[u8]) -> Option<BaselineJpeg> {
        if !file.starts_with(b"\xff\xd8") || file.len() as u64 > FILE_BYTES_MAX {
            return None;
        }
        let mut frame = None;
        let mut has_huffman_tables = false;
        let mut has_quantization_tables = false;
        for (marker, range) in jpeg_segments(file).take(SEGMENTS_MAX) {
            let payload = &file[range.clone()];
            match marker {
                0xc0 if frame.is_none() => frame = Some(parse_frame(payload)?),
                0xc4 => has_huffman_tables = true,
                0xdb => has_quantization_tables = true,
                // Adobe's segment can say that the colors are RGB.
                0xee if payload.starts_with(b"Adobe") && payload.get(11) != Some(&1) => {
                    return None;
                }
                0xdd | 0xe0..=0xef | 0xfe => {}
                0xda if has_huffman_tables && has_quantization_tables => {
                    let (size, components) = frame?;
                    let is_only_scan = payload.first() == Some(&components)
                        && file[scan_end(file, range.end)?..].starts_with(b"\xff\xd9");
                    let [exif, xmp] = [EXIF, XMP].map(|signature| find_metadata(file, signature));
                    let orientation = orientation_from_metadata(exif, xmp);
                    return is_only_scan.then_some(BaselineJpeg { size, orientation });
                }
                _ => return None,
            }
        }
        None
    }

    /// Returns the width and the height after the EXIF rotation.
    pub(crate) fn upright_size(&self) -> (u32, u32) {
        swap_if(self.size, decompose_orientation(self.orientation).0)
    }
}

/// Returns the size, and the number of components.
fn parse_frame(header: &[u8]) -> Option<((u32, u32), u8)> {
    let [8, h1, h0, w1, w0, count, components @ ..] = header else { return None };
    // Each component has an ID, its two sampling factors, and the number of its table.
    let is_usual = matches!(
        (count, components),
        (1, [_, 0x11, _]) | (3, [1, 0x11 | 0x21 | 0x22, _, 2, 0x11, _, 3, 0x11, _])
    );
    let [width, height] = [[*w1, *w0], [*h1, *h0]].map(|side| u16::from_be_bytes(side).into());
    let has_usual_size = SIDES.contains(&width)
        && SIDES.contains(&height)
        && u64::from(width) * u64::from(height) <= PIXELS_MAX;
    (is_usual && has_usual_size).then_some(((width, height), *count))
}

/// Returns a view that still holds `file`, for a GPU to decode and to resize for `input`.
///
/// # Errors
///
/// Returns the file if only the CPU can do that.
pub fn leave_encoded(file: Vec<u8>, input: &InputSpec) -> Result<View, Vec<u8>> {
    let jpeg = BaselineJpeg::parse(&file).filter(|jpeg| ResizePlan::is_possible(*jpeg, input));
    let Some(jpeg) = jpeg else { return Err(file) };
    let (width, height) = jpeg.upright_size();
    let layout = Layout::new(input.height, input.width, Samples::Jpeg);
    let image = InputImage { layout, bytes: file.into() };
    Ok(View { image, geometry: Geometry::new(width, height) })
}
