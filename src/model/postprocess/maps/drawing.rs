//! Draws the map of a row on a thumbnail of its image. `dlc.show` has the same colors.

use dlc_protocol::model::OutputKind;
use dlc_protocol::outcome::Outcome;
use dlc_table::{Record, Value};
use serde::Serialize;

use super::{AREAS, CLASSES_MAX, largest_classes, map_of};

type Color = [u8; 3];

/// For the largest classes of an image, in their order. A color for each class of a model would make
/// neighbors too similar.
const CLASS_COLORS: [u32; 7] =
    [0xffd43b, 0x69db7c, 0x74c0fc, 0xffa8a8, 0xe599f7, 0x66d9e8, 0xffc078];
const CLASS_OPACITY: f32 = 0.65;
/// From the smallest value to the largest one.
const DEPTH_COLORS: [u32; 3] = [0x140b34, 0xcc4248, 0xfcfdbf];
/// The checkerboard behind a matte, and the side of its squares in pixels.
const CHECKER_COLORS: [u32; 2] = [0xffffff, 0xcccccc];
const CHECKER_SIDE: u32 = 12;

/// Steps of this many degrees around the color wheel never return near a recent hue.
const GOLDEN_ANGLE: f64 = 137.508;

/// Returns the CSS color of the class that a page shows after `index` other classes. The first colors
/// are light, and the later ones are saturated. `gallery.js` and `dlc.show` have the same sequence.
pub fn class_color(index: usize) -> String {
    match CLASS_COLORS.get(index) {
        Some(color) => format!("#{color:06x}"),
        None => format!(
            "hsl({:.1}, 100%, {}%)",
            index as f64 * GOLDEN_ANGLE % 360.0,
            42 + index % 2 * 16
        ),
    }
}

/// A class that [`draw`] colors.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Area {
    /// Its label.
    pub label: String,
    /// Its share of the pixels, from 0 to 1.
    pub fraction: f32,
    /// As in CSS: `#rrggbb`.
    pub color: String,
}

/// Returns the colored classes of a row, the largest one first. Only a segmentation has any.
pub fn legend(outcome: &Outcome) -> Vec<Area> {
    let record = Record::decode(outcome).unwrap_or_default();
    let Value::List(areas) = record.get(AREAS) else { return Vec::new() };
    let describe = |(area, color): (&Value, u32)| match area {
        Value::Struct(fields) if let [Value::Text(label), Value::Float(fraction)] = &fields[..] => {
            Some(Area { label: label.clone(), fraction: *fraction, color: format!("#{color:06x}") })
        }
        _ => None,
    };
    areas.iter().zip(CLASS_COLORS).filter_map(describe).collect()
}

/// Returns the JPEG `thumbnail` with the map of a row of the task `kind`, or unchanged if it has none.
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
