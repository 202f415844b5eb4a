//! Maps what a model sees of an upright image to the pixels as the file stores them.

use std::ops::Range;

use image::metadata::Orientation;
use serde::{Deserialize, Serialize};

use crate::input_spec::{Filter, Fit, InputSpec, Resize};

/// A JPEG is decoded at no less than this multiple of the target size, so that the resampling
/// filter rather than DCT scaling determines the result. Equivalent to Pillow's `reducing_gap`.
const REDUCING_GAP: u32 = 2;

/// A rectangle in pixels of the upright, full-size image. With that of a [`View`](crate::View), a
/// postprocessor maps a model's coordinates back to the image.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Geometry {
    /// The distance of its origin from the image's left edge.
    pub left: u32,
    /// The distance of its origin from the image's top edge.
    pub top: u32,
    /// The number of columns.
    pub width: u32,
    /// The number of rows.
    pub height: u32,
}

impl Geometry {
    /// Describes a whole image of this size.
    pub fn new(width: u32, height: u32) -> Geometry {
        Geometry { left: 0, top: 0, width, height }
    }

    /// Returns the width and the height.
    pub fn size(&self) -> (u32, u32) {
        (self.width, self.height)
    }

    /// Returns the columns and the rows that it covers in a stored image of this size, or `None` if
    /// it is empty or not within the image.
    pub(crate) fn as_stored(
        &self,
        (width, height): (u32, u32),
        orientation: Orientation,
    ) -> Option<[Range<u32>; 2]> {
        let range = |(start, length): (u32, u32), extent: u32, is_reversed: bool| {
            let after = extent.checked_sub(start)?.checked_sub(length)?;
            let start = if is_reversed { after } else { start };
            (length > 0).then_some(start..start + length)
        };
        let (transposed, columns_reversed, rows_reversed) = decompose_orientation(orientation);
        let horizontal = (self.left, self.width);
        let vertical = (self.top, self.height);
        let (columns, rows) = swap_if((horizontal, vertical), transposed);
        Some([range(columns, width, columns_reversed)?, range(rows, height, rows_reversed)?])
    }
}

/// A fractional range of pixels along one axis of an image.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Span {
    pub(crate) start: f64,
    pub(crate) length: f64,
}

impl Span {
    pub(crate) fn full(side: u32) -> Span {
        Span { start: 0.0, length: side.into() }
    }

    /// Returns the source range that becomes the central `crop` pixels when an axis of `extent`
    /// pixels is resized to `resized`.
    fn center_crop(extent: u32, resized: u32, crop: u32, rounds_down: bool) -> Span {
        let scale = f64::from(extent) / f64::from(resized);
        let start = f64::from(margin(resized, crop, rounds_down)) * scale;
        Span { start, length: f64::from(crop) * scale }.clamped(extent)
    }

    /// Returns the same range, measured from the opposite edge.
    fn mirrored(self, extent: u32) -> Span {
        let start = f64::from(extent) - self.start - self.length;
        Span { start, ..self }.clamped(extent)
    }

    /// Clamps the range to the image, which rounding errors can make it overshoot.
    fn clamped(self, extent: u32) -> Span {
        let extent = f64::from(extent);
        let start = self.start.max(0.0);
        let mut length = self.length.min(extent - start);
        if start + length > extent {
            length = length.next_down();
        }
        Span { start, length }
    }
}

/// Returns the offset of a centered crop. Halves round to even, like Python's `round`, which
/// torchvision's `CenterCrop` uses.
pub(crate) fn crop_offset(extent: u32, crop: u32) -> u32 {
    let surplus = extent.saturating_sub(crop);
    let half = surplus / 2;
    half + (surplus % 2) * (half % 2)
}

/// Decomposes an EXIF orientation into `(transposed, columns_reversed, rows_reversed)`, where
/// columns and rows are those of the stored image.
pub(crate) fn decompose_orientation(orientation: Orientation) -> (bool, bool, bool) {
    match orientation {
        Orientation::NoTransforms => (false, false, false),
        Orientation::FlipHorizontal => (false, true, false),
        Orientation::FlipVertical => (false, false, true),
        Orientation::Rotate180 => (false, true, true),
        Orientation::Rotate90FlipH => (true, false, false),
        Orientation::Rotate90 => (true, false, true),
        Orientation::Rotate270 => (true, true, false),
        Orientation::Rotate270FlipH => (true, true, true),
    }
}

/// Returns the minimum length of the shorter side at which an image may be decoded for `input`.
pub(crate) fn decoded_side_min(input: &InputSpec) -> u32 {
    let side = match (input.fit, input.effective_resize()) {
        // These filters sample individual source pixels, so they need the full resolution.
        _ if matches!(input.filter, Filter::Nearest | Filter::Linear) => u32::MAX,
        (Fit::Variable, _) => input.height,
        (_, Resize::Shorter(side)) => side,
        (_, Resize::Exact([height, width])) => height.max(width),
    };
    side.saturating_mul(REDUCING_GAP)
}

/// Returns the width and height that remain of an upright image of this size, without any padding.
pub(crate) fn cropped_size(image: (u32, u32), input: &InputSpec) -> (u32, u32) {
    match input.fit {
        Fit::Crop => (input.width, input.height),
        Fit::Letterbox | Fit::Variable => input.resized_size(image),
    }
}

/// Returns the distance of a crop of `crop` pixels from the start of an axis of `resized` pixels.
pub fn margin(resized: u32, crop: u32, rounds_down: bool) -> u32 {
    if rounds_down { resized.saturating_sub(crop) / 2 } else { crop_offset(resized, crop) }
}

/// Returns the columns and rows of the decoded image that the crop covers.
///
/// The crop is computed on the upright image and then mapped back to the stored orientation.
/// `decoded_size` is smaller than `original_size` if the file was decoded at a reduced scale.
pub(crate) fn crop_region(
    decoded_size: (u32, u32),
    original_size: (u32, u32),
    orientation: Orientation,
    input: &InputSpec,
) -> [Span; 2] {
    let (transposed, columns_reversed, rows_reversed) = decompose_orientation(orientation);
    let upright = swap_if(decoded_size, transposed);
    let original_size = swap_if(original_size, transposed);
    let resized = input.resized_size(original_size);
    let cropped = cropped_size(original_size, input);
    let horizontal = Span::center_crop(upright.0, resized.0, cropped.0, input.rounds_down);
    let vertical = Span::center_crop(upright.1, resized.1, cropped.1, input.rounds_down);
    let (mut columns, mut rows) = swap_if((horizontal, vertical), transposed);
    if columns_reversed {
        columns = columns.mirrored(decoded_size.0);
    }
    if rows_reversed {
        rows = rows.mirrored(decoded_size.1);
    }
    [columns, rows]
}

pub(crate) fn swap_if<T>((horizontal, vertical): (T, T), transposed: bool) -> (T, T) {
    if transposed { (vertical, horizontal) } else { (horizontal, vertical) }
}

/// Returns the columns and the rows that must be decoded to cover the crop. The arguments are the same
/// as for [`crop_region`].
pub(crate) fn region_needed(
    decoded_size: (u32, u32),
    original_size: (u32, u32),
    orientation: Orientation,
    input: &InputSpec,
) -> [Range<u32>; 2] {
    let [columns, rows] = crop_region(decoded_size, original_size, orientation, input);
    [(columns, decoded_size.0), (rows, decoded_size.1)].map(|(span, extent)| {
        // The widest filter (Lanczos) has a radius of 3 pixels in the coarser of the two images.
        let scale = span.length / f64::from(input.height.min(input.width));
        let radius = 3.0 * scale.max(1.0) + 1.0;
        (span.start - radius) as u32..extent.min((span.start + span.length + radius).ceil() as u32)
    })
}
