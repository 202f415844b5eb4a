//! Image resizing: with the filters of `fast_image_resize`, or with given weights.
//!
//! This is a separate crate because the resampling filters are generic and are therefore
//! monomorphized here. They run three times as fast when they are optimized in the same codegen
//! unit as their callers: see `codegen-units` in the workspace's `Cargo.toml`.

use std::cell::Cell;
use std::ops::Range;

use fast_image_resize::images::{TypedImage, TypedImageRef};
use fast_image_resize::pixels::{U8, U8x3, U8x4};
pub use fast_image_resize::{FilterType, ResizeError};
use fast_image_resize::{PixelTrait, ResizeAlg, ResizeOptions, Resizer};

/// Maximum size of the intermediate buffer that a thread keeps for its next resize. Zeroing a new
/// buffer would take a tenth of the time of a resize.
const SCRATCH_BYTES_MAX: usize = 4 << 20;
/// A weight of 1 in the fixed-point arithmetic of Pillow's filters.
const FIXED_POINT_ONE: i32 = 1 << 22;

/// The dimensions of an image in pixels.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Size {
    /// The number of columns.
    pub width: u32,
    /// The number of rows.
    pub height: u32,
}

/// How one axis of an image is resized.
#[derive(Clone, Debug, PartialEq)]
pub struct Axis {
    /// Where the result begins, in fractional pixels of the image.
    pub start: f64,
    /// How many pixels of the source image the result covers.
    pub length: f64,
    /// The number of pixels in the result.
    pub count: u32,
    /// The pixels of the image that the filter may read.
    pub support: Range<u32>,
}

/// Which axis is resized first. The pixels are rounded to 8 bits after each axis, so this affects
/// the result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FirstAxis {
    /// The width is resized first.
    Horizontal,
    /// The height is resized first.
    Vertical,
}

/// A borrowed image with 8 bits per channel.
pub struct Image<'a> {
    /// Interleaved pixels in row-major order.
    pub pixels: &'a [u8],
    /// The number of channels: 1, 3 or 4.
    pub channels: u8,
    /// The dimensions.
    pub size: Size,
}

/// Crops and resizes `image`, and returns the interleaved pixels. `columns` describes the
/// horizontal axis, and `rows` the vertical axis.
///
/// Channels are resampled independently, without alpha premultiplication.
///
/// # Errors
///
/// Fails if an axis is not within the image.
///
/// # Panics
///
/// Panics if the pixel buffer is too short for the image's size, or it has 2 channels.
pub fn resize(
    image: &Image<'_>,
    [columns, rows]: &[Axis; 2],
    filter: FilterType,
    first: FirstAxis,
) -> Result<Vec<u8>, ResizeError> {
    thread_local!(static SCRATCH: Cell<Vec<u8>> = const { Cell::new(Vec::new()) });
    let bytes = |pixels: u32| pixels as usize * usize::from(image.channels);
    let (size, first_axes, second_axes) = match first {
        FirstAxis::Horizontal => (
            Size { width: columns.count, height: image.size.height },
            [columns.clone(), Axis::unchanged(rows.support.clone())],
            [Axis::unchanged(0..columns.count), rows.clone()],
        ),
        FirstAxis::Vertical => (
            Size { width: image.size.width, height: rows.count },
            [Axis::unchanged(0..image.size.width), rows.clone()],
            [columns.clone(), Axis::unchanged(0..rows.count)],
        ),
    };
    // The buffer is not cleared. Its rows outside of `rows.support` may hold stale pixels, but the
    // resize of the second axis never reads them.
    let mut scratch = SCRATCH.take();
    scratch.resize(scratch.len().max(bytes(size.width) * size.height as usize), 0);
    let skipped_rows = if first == FirstAxis::Horizontal { rows.support.start } else { 0 };
    run_pass(image, first_axes, filter, &mut scratch[bytes(size.width) * skipped_rows as usize..])?;
    let mut pixels = vec![0; bytes(columns.count) * rows.count as usize];
    run_pass(&Image { pixels: &scratch, size, ..*image }, second_axes, filter, &mut pixels)?;
    if scratch.len() <= SCRATCH_BYTES_MAX {
        SCRATCH.set(scratch);
    }
    Ok(pixels)
}

impl Axis {
    /// Returns an axis that copies the pixels in `support` without resizing them.
    fn unchanged(support: Range<u32>) -> Axis {
        let count = support.end - support.start;
        Axis { start: support.start.into(), length: count.into(), count, support }
    }
}

/// Resamples `image` along one axis, and writes the result to the start of `target`.
fn run_pass(
    image: &Image<'_>,
    [columns, rows]: [Axis; 2],
    filter: FilterType,
    target: &mut [u8],
) -> Result<(), ResizeError> {
    let options = ResizeOptions::new()
        .resize_alg(ResizeAlg::Convolution(filter))
        .crop(columns.start, rows.start, columns.length, rows.length)
        .use_alpha(false);
    let size = Size { width: columns.count, height: rows.count };
    // `Resizer::resize` would instantiate the filter for all 13 pixel types, each of which takes 10
    // s to compile.
    match image.channels {
        1 => resize_pixels::<U8>(image, &options, size, target),
        3 => resize_pixels::<U8x3>(image, &options, size, target),
        4 => resize_pixels::<U8x4>(image, &options, size, target),
        channels => panic!("cannot resize an image with {channels} channels"),
    }
}

fn resize_pixels<P: PixelTrait>(
    image: &Image<'_>,
    options: &ResizeOptions,
    Size { width, height }: Size,
    target: &mut [u8],
) -> Result<(), ResizeError> {
    let bytes = |width: u32, height: u32| width as usize * height as usize * P::size();
    let source = &image.pixels[..bytes(image.size.width, image.size.height)];
    let source = TypedImageRef::<P>::from_buffer(image.size.width, image.size.height, source);
    let target = TypedImage::<P>::from_buffer(width, height, &mut target[..bytes(width, height)]);
    let source = source.expect("the buffer matches the image size");
    let mut target = target.expect("the buffer matches the image size");
    Resizer::new().resize_typed(&source, &mut target, options)
}

/// A filter tap: the contribution of one source row or column to a resampled row or column.
#[derive(Clone, Copy, Debug)]
pub struct Tap {
    /// The row or column of the image.
    pub index: usize,
    /// The weight of the source row or column. The weights of one resampled row or column sum to 1.
    pub weight: f32,
}

/// Resamples `image` with the taps of each new column and row, and rounds only once.
///
/// # Panics
///
/// Panics if a tap is not within the image, or the image has 2 channels.
pub fn apply_taps(image: &Image<'_>, columns: &[Vec<Tap>], rows: &[Vec<Tap>]) -> Vec<u8> {
    match image.channels {
        1 => apply_taps_to::<1>(image, columns, rows),
        3 => apply_taps_to::<3>(image, columns, rows),
        4 => apply_taps_to::<4>(image, columns, rows),
        channels => panic!("cannot resize an image with {channels} channels"),
    }
}

fn apply_taps_to<const N: usize>(
    image: &Image<'_>,
    columns: &[Vec<Tap>],
    rows: &[Vec<Tap>],
) -> Vec<u8> {
    let row_length = N * image.size.width as usize;
    let mut pixels = Vec::with_capacity(N * columns.len() * rows.len());
    let mut blended = vec![0.0_f32; row_length];
    let mut line = vec![[0.0_f32; N]; columns.len()];
    // Loops with a fixed number of taps are unrolled, and bilinear filters have two.
    let pairs: Option<Vec<[Tap; 2]>> =
        columns.iter().map(|taps| taps[..].try_into().ok()).collect();
    for row_taps in rows {
        blended.fill(0.0);
        for Tap { index, weight } in row_taps {
            let row = &image.pixels[index * row_length..][..row_length];
            blended.iter_mut().zip(row).for_each(|(sum, value)| *sum += weight * f32::from(*value));
        }
        let (blended, _) = blended.as_chunks::<N>();
        match &pairs {
            Some(pairs) => blend_columns(blended, pairs, &mut line),
            None => blend_columns(blended, columns, &mut line),
        }
        pixels.extend(line.as_flattened().iter().copied().map(truncate_to_level));
    }
    pixels
}

/// Writes the weighted sums of each new column to `line`. They start at 0.5, so that truncation
/// rounds them to nearest.
fn blend_columns<const N: usize>(
    row: &[[f32; N]],
    columns: &[impl AsRef<[Tap]>],
    line: &mut [[f32; N]],
) {
    for (pixel, taps) in line.iter_mut().zip(columns) {
        let mut sums = [0.5; N];
        for Tap { index, weight } in taps.as_ref() {
            sums.iter_mut().zip(row[*index]).for_each(|(sum, value)| *sum += weight * value);
        }
        *pixel = sums;
    }
}

/// Equals `value as u8`, which the compiler does not vectorize.
fn truncate_to_level(value: f32) -> u8 {
    let value = if value > 0.0 { value } else { 0.0 };
    let value = if value < 255.0 { value } else { 255.0 };
    // SAFETY: the value is from 0 to 255. NaN has become 0.
    unsafe { value.to_int_unchecked::<i32>() as u8 }
}

/// Resamples `image` with the taps of each new column and row, in Pillow's arithmetic: one axis at
/// a time, with exact sums that are rounded to 8 bits after each axis.
///
/// Each weight must come from [`round_to_fixed_point`].
///
/// # Panics
///
/// Panics if a tap is not within the image, or the image has 2 channels.
pub fn apply_taps_in_fixed_point(
    image: &Image<'_>,
    columns: &[Vec<Tap>],
    rows: &[Vec<Tap>],
    first: FirstAxis,
) -> Vec<u8> {
    let channels = usize::from(image.channels);
    let width = image.size.width as usize;
    let resample_width = match channels {
        1 => resample_width::<1>,
        3 => resample_width::<3>,
        4 => resample_width::<4>,
        _ => panic!("cannot resize an image with {channels} channels"),
    };
    match first {
        FirstAxis::Horizontal => {
            let pixels = resample_width(image.pixels, width, columns);
            resample_height(&pixels, channels * columns.len(), rows)
        }
        FirstAxis::Vertical => {
            let pixels = resample_height(image.pixels, channels * width, rows);
            resample_width(&pixels, width, columns)
        }
    }
}

/// Rounds the weight of a filter to 22 binary places, as Pillow does. An `f32` holds the result
/// exactly.
pub fn round_to_fixed_point(weight: f64) -> f32 {
    let one = f64::from(FIXED_POINT_ONE);
    ((weight * one).round() / one) as f32
}

/// Resamples each row of an image of `width` pixels and `N` channels, in fixed-point arithmetic.
fn resample_width<const N: usize>(pixels: &[u8], width: usize, columns: &[Vec<Tap>]) -> Vec<u8> {
    let columns = Vec::from_iter(columns.iter().map(|taps| with_integer_weights(taps)));
    let mut resampled = Vec::with_capacity(pixels.len() / width * columns.len());
    for row in pixels.as_chunks::<N>().0.chunks_exact(width) {
        for taps in &columns {
            let mut sums = [0; N];
            for &(index, weight) in taps {
                add_weighted(&mut sums, &row[index], weight);
            }
            resampled.extend(sums.map(round_to_level));
        }
    }
    resampled
}

/// Resamples each column of an image whose rows have `row_bytes` bytes, in fixed-point arithmetic.
fn resample_height(pixels: &[u8], row_bytes: usize, rows: &[Vec<Tap>]) -> Vec<u8> {
    let mut resampled = Vec::with_capacity(row_bytes * rows.len());
    let mut sums = vec![0; row_bytes];
    for taps in rows {
        sums.fill(0);
        for (index, weight) in with_integer_weights(taps) {
            add_weighted(&mut sums, &pixels[index * row_bytes..][..row_bytes], weight);
        }
        resampled.extend(sums.iter().copied().map(round_to_level));
    }
    resampled
}

/// Returns the index of each tap, with its weight in units of 1 / [`FIXED_POINT_ONE`].
fn with_integer_weights(taps: &[Tap]) -> Vec<(usize, i32)> {
    taps.iter().map(|tap| (tap.index, (tap.weight * FIXED_POINT_ONE as f32) as i32)).collect()
}

fn add_weighted(sums: &mut [i32], values: &[u8], weight: i32) {
    for (sum, value) in sums.iter_mut().zip(values) {
        // An `i32` has room for twice the value of white, which no filter overshoots to. Overflow
        // checks would keep the compiler from vectorizing this loop.
        *sum = sum.wrapping_add(weight.wrapping_mul(i32::from(*value)));
    }
}

/// Rounds a fixed-point sum to the nearest 8-bit value.
fn round_to_level(sum: i32) -> u8 {
    ((sum + FIXED_POINT_ONE / 2) / FIXED_POINT_ONE).clamp(0, 255) as u8
}
