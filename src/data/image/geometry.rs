//! Maps a region of an upright image to the pixels as the file stores them.

use std::ops::Range;

use image::metadata::Orientation;
use serde::{Deserialize, Serialize};

/// A rectangle in pixels of the full-size image, after its EXIF rotation. A postprocessor uses the
/// rectangle that a model was given to map the model's coordinates back to the image.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Geometry {
    /// The distance of the rectangle from the image's left edge.
    pub left: u32,
    /// The distance of the rectangle from the image's top edge.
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

    /// Returns the columns and the rows that the rectangle covers in a stored image of this size,
    /// or `None` if it is empty or not within the image.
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

pub(crate) fn swap_if<T>((horizontal, vertical): (T, T), transposed: bool) -> (T, T) {
    if transposed { (vertical, horizontal) } else { (horizontal, vertical) }
}
