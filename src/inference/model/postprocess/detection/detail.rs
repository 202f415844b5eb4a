//! The mask, the keypoints or the corners of a box: in a row, and as a drawing.

use dlc_rows::{ColumnType, Floats, Value};
use dlc_types::job::BoxField;

use super::run_length;

/// The maximum number of vertical strips per longer side of the image, in the drawing of a mask.
const STRIPS_PER_SIDE: u64 = 320;
/// The approximate maximum number of rectangles in the drawing of a mask. A ragged mask is drawn
/// with wider strips to stay near this limit.
const RECTANGLES_MAX: usize = 1_000;
/// The drawing of a box's keypoints ends at this size, which suffices for 200 keypoints. A whole
/// body has 133.
const KEYPOINTS_BYTES_MAX: usize = 16 << 10;
/// The radius of a drawn keypoint, as a share of the image's longer side.
const KEYPOINT_RADIUS: f32 = 0.008;
/// The minimum confidence of a drawn keypoint. A less confident keypoint is probably occluded.
const DRAWN_CONFIDENCE_MIN: f32 = 0.5;

/// The mask, the keypoints or the rotated corners of a detected object. Coordinates are pixels of
/// the upright, full-size image.
#[derive(Clone, Debug, PartialEq)]
pub enum BoxDetail {
    /// The `counts` of COCO's compressed run-length encoding, for the size of the whole image.
    Mask(String),
    /// The landmarks of a pose, in the model's order.
    Keypoints(Vec<Keypoint>),
    /// The x and y of each corner of a rotated box. A corner may lie outside of the image.
    Corners([[f32; 2]; 4]),
}

/// A landmark of a pose.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Keypoint {
    /// The distance from the image's left edge, in pixels.
    pub x: f32,
    /// The distance from the image's top edge, in pixels.
    pub y: f32,
    /// The probability that the landmark is visible, or 1 if the model does not predict that.
    pub confidence: f32,
}

pub(super) fn field_type(field: BoxField) -> ColumnType {
    match field {
        BoxField::Mask => ColumnType::Text,
        BoxField::Keypoints => {
            let fields = ["x", "y", "confidence"].map(|name| (name, ColumnType::Float));
            ColumnType::list(ColumnType::fields(fields))
        }
        BoxField::Corners => ColumnType::list(ColumnType::Float),
    }
}

impl Keypoint {
    fn to_value(self) -> Value {
        Value::Struct([self.x, self.y, self.confidence].map(Value::Float).into())
    }

    fn from_value(value: &Value) -> Option<Keypoint> {
        let Value::Struct(fields) = value else { return None };
        let [Value::Float(x), Value::Float(y), Value::Float(confidence)] = fields[..] else {
            return None;
        };
        Some(Keypoint { x, y, confidence })
    }
}

impl BoxDetail {
    pub(super) fn into_value(self) -> Value {
        match self {
            BoxDetail::Mask(counts) => Value::Text(counts),
            BoxDetail::Keypoints(points) => {
                Value::List(points.into_iter().map(Keypoint::to_value).collect())
            }
            BoxDetail::Corners(corners) => Value::Floats(Floats::new(corners.as_flattened())),
        }
    }

    /// Decodes the result of [`BoxDetail::into_value`]. Returns `None` for any other value.
    pub(super) fn from_value(value: &Value) -> Option<BoxDetail> {
        match value {
            Value::Text(counts) => Some(BoxDetail::Mask(counts.clone())),
            Value::List(points) => {
                let points: Option<_> = points.iter().map(Keypoint::from_value).collect();
                Some(BoxDetail::Keypoints(points?))
            }
            Value::Floats(values) => {
                let values = Vec::from_iter(values.values());
                Some(BoxDetail::Corners(values.as_chunks().0.try_into().ok()?))
            }
            _ => None,
        }
    }

    /// Returns the field that holds this value.
    pub fn field(&self) -> BoxField {
        match self {
            BoxDetail::Mask(_) => BoxField::Mask,
            BoxDetail::Keypoints(_) => BoxField::Keypoints,
            BoxDetail::Corners(_) => BoxField::Corners,
        }
    }

    /// Returns the attribute `d` of an SVG path that draws this value, in pixels of an image of
    /// this `width` and `height`. A mask has only the resolution that a thumbnail needs.
    pub fn svg_path(&self, width: u32, height: u32) -> String {
        match self {
            BoxDetail::Mask(counts) => draw_mask(counts, width.into(), height.into()),
            BoxDetail::Keypoints(points) => {
                draw_keypoints(points, KEYPOINT_RADIUS * width.max(height) as f32)
            }
            BoxDetail::Corners(corners) => {
                format!("M{}z", corners.map(|[x, y]| format!("{x:.1} {y:.1}")).join("L"))
            }
        }
    }
}

fn draw_keypoints(points: &[Keypoint], radius: f32) -> String {
    let mut path = String::new();
    for Keypoint { x, y, confidence } in points {
        if path.len() > KEYPOINTS_BYTES_MAX {
            break;
        }
        if *confidence >= DRAWN_CONFIDENCE_MIN {
            // SVG has no circle in a path, so two arcs make each dot.
            let arc = format!("A{radius:.2} {radius:.2} 0 0 0");
            let left = format!("{:.2} {y:.2}", x - radius);
            path += &format!("M{left}{arc} {:.2} {y:.2}{arc} {left}z", x + radius);
        }
    }
    path
}

/// Returns an SVG path that approximates a run-length encoded mask with vertical strips. Each strip
/// shows the pixel column at its center.
fn draw_mask(counts: &str, width: u64, height: u64) -> String {
    let runs = run_length::decode(counts).unwrap_or_default();
    let strip = width.max(height).div_ceil(STRIPS_PER_SIDE);
    let strip = strip.max(runs.len().div_ceil(RECTANGLES_MAX) as u64).max(1);
    let mut path = String::new();
    for left in (0..width).step_by(strip as usize) {
        let strip = strip.min(width - left);
        // The runs are ranges of foreground pixels in column-major order.
        let column_start = (left + strip / 2) * height;
        let column_end = column_start + height;
        let first = runs.partition_point(|run| run.end <= column_start);
        for run in runs[first..].iter().take_while(|run| run.start < column_end) {
            let top = run.start.max(column_start) - column_start;
            let bottom = run.end.min(column_end) - column_start;
            path += &format!("M{left} {top}h{strip}V{bottom}h-{strip}z");
        }
    }
    path
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_that_spans_two_columns_is_drawn_in_both() {
        // Six pixels of background, three of foreground, and three of background.
        assert_eq!(BoxDetail::Mask("633".into()).svg_path(3, 4), "M1 2h1V4h-1zM2 0h1V1h-1z");
    }

    #[test]
    fn a_whole_body_is_drawn_but_not_a_flood_of_keypoints() {
        let count_dots = |count| {
            let points = (0..count).map(|_| Keypoint { x: 3000.5, y: 3000.5, confidence: 1.0 });
            BoxDetail::Keypoints(points.collect()).svg_path(4000, 4000).matches('M').count()
        };
        assert_eq!(count_dots(133), 133);
        assert!(count_dots(10_000) < 300);
    }
}
