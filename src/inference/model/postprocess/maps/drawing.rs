//! Draws the mask or the depth map of a result row on a thumbnail of its image. `dlc.show` has the
//! same colors.

use dlc_rows::{Record, Value};
use dlc_types::model::OutputKind;
use dlc_types::outcome::Outcome;

use super::{AREAS, CLASSES_MAX, largest_classes, map_of};

type Color = [u8; 3];

/// The colors of an image's largest classes, in descending order of area. With a fixed color for
/// every class of a model, neighboring regions would look too similar.
const CLASS_COLORS: [u32; 7] =
    [0xffd43b, 0x69db7c, 0x74c0fc, 0xffa8a8, 0xe599f7, 0x66d9e8, 0xffc078];
const CLASS_OPACITY: f32 = 0.65;
/// The color scale of a depth map, from the smallest value to the largest value.
const DEPTH_COLORS: [u32; 3] = [0x140b34, 0xcc4248, 0xfcfdbf];
/// The colors of the checkerboard behind a matte.
const CHECKER_COLORS: [u32; 2] = [0xffffff, 0xcccccc];
/// The side of one square of the checkerboard, in pixels.
const CHECKER_SIDE: u32 = 12;

/// The step between the hues of successive classes, in degrees. It keeps each hue far from the
/// recent hues.
const GOLDEN_ANGLE: f64 = 137.508;

/// Returns the CSS color of the class that a web page shows after `index` other classes. All
/// colors are light, because captions have a black outline. `dlc.show` has the same sequence.
pub fn class_color(index: usize) -> String {
    match CLASS_COLORS.get(index) {
        Some(color) => format!("#{color:06x}"),
        None => format!(
            "hsl({:.1}, 100%, {}%)",
            index as f64 * GOLDEN_ANGLE % 360.0,
            // The lightness alternates, so that successive classes differ more.
            70 + index % 2 * 12
        ),
    }
}

/// A class that [`draw`] colors.
#[derive(Clone, Debug, PartialEq)]
pub struct Area {
    /// The label of the class.
    pub label: String,
    /// The fraction of the image's pixels that belong to the class, from 0 to 1.
    pub fraction: f32,
    /// The color of the class in CSS notation, `#rrggbb`.
    pub color: String,
}

/// Returns the classes that [`draw`] colors for a row, largest first. The list is empty unless the
/// row is a segmentation.
pub fn legend(outcome: &Outcome) -> Vec<Area> {
    let record = Record::decode(outcome).unwrap_or_default();
    let Value::List(areas) = record.get(AREAS) else { return Vec::new() };
    let mut legend = Vec::new();
    for (area, color) in areas.iter().zip(CLASS_COLORS) {
        if let Value::Struct(fields) = area
            && let [Value::Text(label), Value::Float(fraction)] = &fields[..]
        {
            let color = format!("#{color:06x}");
            legend.push(Area { label: label.clone(), fraction: *fraction, color });
        }
    }
    legend
}

/// Draws the mask or the depth map in a row of the task `kind` on the JPEG `thumbnail`. Returns the
/// thumbnail unchanged if the row has no map.
pub fn draw(kind: OutputKind, outcome: &Outcome, thumbnail: Vec<u8>) -> Vec<u8> {
    let record = Record::decode(outcome).unwrap_or_default();
    let Some(map) = map_of(&record) else { return thumbnail };
    let painted = match kind {
        OutputKind::Segmentation => {
            let mut counts = vec![0; CLASSES_MAX];
            map.values.iter().for_each(|class| counts[usize::from(*class)] += 1);
            let colored = Vec::from_iter(largest_classes(&counts).into_iter().zip(CLASS_COLORS));
            map.paint(&thumbnail, |_, pixel, class| {
                let found = colored.iter().find(|(known, _)| *known == usize::from(class));
                found.map_or(pixel, |(_, color)| blend(pixel, rgb(*color), CLASS_OPACITY))
            })
        }
        OutputKind::Matting => map.paint(&thumbnail, |[x, y], pixel, opacity| {
            let square = (x / CHECKER_SIDE + y / CHECKER_SIDE) % 2;
            blend(rgb(CHECKER_COLORS[square as usize]), pixel, f32::from(opacity) / 255.0)
        }),
        OutputKind::Depth => map.paint(&thumbnail, |_, _, depth| {
            let [low, middle, high] = DEPTH_COLORS.map(rgb);
            let level = 2.0 * f32::from(depth) / f32::from(u16::MAX);
            blend(middle, if level < 1.0 { low } else { high }, (level - 1.0).abs())
        }),
        _ => None,
    };
    painted.unwrap_or(thumbnail)
}

fn rgb(color: u32) -> Color {
    let [_, red, green, blue] = color.to_be_bytes();
    [red, green, blue]
}

fn blend(below: Color, above: Color, opacity: f32) -> Color {
    let mix = |channel: usize| {
        (1.0 - opacity) * f32::from(below[channel]) + opacity * f32::from(above[channel])
    };
    [0, 1, 2].map(|channel| mix(channel).round() as u8)
}
