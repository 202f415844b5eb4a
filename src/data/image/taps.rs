//! The weights of the resampling filters. They are used where `fast_image_resize` lacks a filter,
//! or does not match the original library closely enough.
//!
//! The formulas keep the order of operations and the precision of Pillow, OpenCV and PyTorch,
//! because rounding decides which pixel is the nearest one. Pixels beyond an edge repeat the edge.
//!
//! A *tap* is a source pixel with its weight. A `Placement` describes the resize and crop along one
//! axis.

use std::f64::consts::PI;

use dlc_resize::{Tap, round_to_fixed_point};

use crate::plan::Placement;
use crate::steps::Filter;

/// The slope of the cubic kernel at 1, in OpenCV and PyTorch (Keys, 1981).
const CUBIC_SLOPE: f64 = -0.75;
/// The slope of the cubic kernel at 1, in Pillow.
const PILLOW_CUBIC_SLOPE: f64 = -0.5;

/// Returns whether `filter` is one of the filters that Pillow computes in fixed-point arithmetic.
pub(crate) fn is_fixed_point(filter: Filter) -> bool {
    use Filter::{Bicubic, Bilinear, Box, Hamming, Lanczos};
    matches!(filter, Box | Bilinear | Hamming | Bicubic | Lanczos)
}

/// Returns the source pixels and their weights for each output pixel along one axis, without the
/// padding. `enlarges` says whether any side of the image grows.
pub(crate) fn taps(placement: &Placement, filter: Filter, enlarges: bool) -> Vec<Vec<Tap>> {
    let scale = placement.scale();
    let last = f64::from(placement.source - 1);
    let to_taps = |weights: Vec<(f64, f64)>| {
        let total: f64 = weights.iter().map(|(_, weight)| weight).sum();
        let to_tap = |(index, weight): (f64, f64)| Tap {
            index: index.clamp(0.0, last) as usize,
            weight: if is_fixed_point(filter) {
                round_to_fixed_point(weight / total)
            } else {
                (weight / total) as f32
            },
        };
        weights.into_iter().map(to_tap).collect()
    };
    let count = placement.content().len();
    if filter == Filter::Nearest {
        // Pillow finds the centers by repeated addition, so accumulate the same rounding errors.
        let first = (placement.cropped().fract() + 0.5) * scale;
        let centers = std::iter::successors(Some(first), |center| Some(center + scale));
        let centers = centers.skip(placement.cropped() as usize).take(count);
        return centers.map(|center| to_taps(vec![(center.floor(), 1.0)])).collect();
    }
    let positions = (0..count).map(|index| placement.cropped() + index as f64);
    positions.map(|position| to_taps(weights(placement, filter, enlarges, position))).collect()
}

/// Returns the index and the weight of each source pixel that contributes to the resized pixel at
/// `position`. The indices may lie outside the image, and the weights are not yet normalized.
fn weights(
    placement: &Placement,
    filter: Filter,
    enlarges: bool,
    position: f64,
) -> Vec<(f64, f64)> {
    let scale = placement.scale();
    let inverse = placement.resized / f64::from(placement.source);
    let single_scale = placement.source as f32 / placement.resized as f32;
    let nearest = |at: f64| vec![(at.floor(), 1.0)];
    let center = (position + 0.5) * scale;
    match filter {
        Filter::OpencvNearest => nearest(position * (1.0 / inverse)),
        Filter::TorchNearest => nearest((position as f32 * single_scale).into()),
        Filter::TorchNearestExact => nearest(((position as f32 + 0.5) * single_scale).into()),
        Filter::Cubic => interpolate(center, 2, |x| cubic(x, CUBIC_SLOPE)),
        Filter::Lanczos4 => interpolate(center, 4, |x| sinc(x) * sinc(x / 4.0)),
        // When it enlarges, OpenCV's `INTER_AREA` blends two neighbouring pixels.
        Filter::Area if enlarges => {
            let first = (position * (1.0 / inverse)).floor();
            let share = (position + 1.0 - (first + 1.0) * inverse).max(0.0) as f32;
            let share = f64::from(share.fract());
            vec![(first, 1.0 - share), (first + 1.0, share)]
        }
        Filter::Area => overlaps(position * scale, (position + 1.0) * scale),
        Filter::Box => antialias(placement, center, 0.5, |x| f64::from(-0.5 < x && x <= 0.5)),
        Filter::Bilinear => antialias(placement, center, 1.0, |x| 1.0 - x.abs()),
        Filter::Hamming => antialias(placement, center, 1.0, hamming),
        Filter::Bicubic => antialias(placement, center, 2.0, |x| cubic(x, PILLOW_CUBIC_SLOPE)),
        Filter::Lanczos => antialias(placement, center, 3.0, |x| sinc(x) * sinc(x / 3.0)),
        Filter::Linear => interpolate(center, 1, |x| 1.0 - x),
        Filter::Nearest => unreachable!("`taps` handles Pillow's nearest filter"),
    }
}

/// Returns `(index, weight)` for the `radius` pixels on each side of `center`. `kernel` maps a
/// pixel's distance to its weight.
fn interpolate(center: f64, radius: i32, kernel: impl Fn(f64) -> f64) -> Vec<(f64, f64)> {
    let at = center - 0.5;
    let indices = (1 - radius..=radius).map(|step| at.floor() + f64::from(step));
    indices.map(|index| (index, kernel((index - at).abs()))).collect()
}

/// Returns `(index, weight)` for the pixels of the image within `radius` of `center`. `kernel` maps
/// a pixel's signed distance to its weight. If the image shrinks, distances are in pixels of the
/// result.
fn antialias(
    placement: &Placement,
    center: f64,
    radius: f64,
    kernel: impl Fn(f64) -> f64,
) -> Vec<(f64, f64)> {
    let unit = placement.scale().max(1.0);
    let start = (center - radius * unit + 0.5) as u32;
    let end = placement.source.min((center + radius * unit + 0.5) as u32);
    let mut weights = Vec::new();
    for index in (start..end).map(f64::from) {
        let distance = (index - center + 0.5) * (1.0 / unit);
        weights.push((index, kernel(distance)));
    }
    weights
}

fn cubic(x: f64, slope: f64) -> f64 {
    let x = x.abs();
    if x <= 1.0 {
        ((slope + 2.0) * x - (slope + 3.0)) * x * x + 1.0
    } else {
        (((x - 5.0) * x + 8.0) * x - 4.0) * slope
    }
}

fn hamming(x: f64) -> f64 {
    // Pillow has these two constants in single precision.
    sinc(x) * (f64::from(0.54_f32) + f64::from(0.46_f32) * (PI * x).cos())
}

fn sinc(x: f64) -> f64 {
    if x == 0.0 { 1.0 } else { (PI * x).sin() / (PI * x) }
}

/// Weights each pixel by its overlap with the range from `start` to `end`.
fn overlaps(start: f64, end: f64) -> Vec<(f64, f64)> {
    let indices = (start as u32..end.ceil() as u32).map(f64::from);
    indices.map(|index| (index, end.min(index + 1.0) - start.max(index))).collect()
}
