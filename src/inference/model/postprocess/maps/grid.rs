//! Resamples a model's output planes (2-D maps, such as one per class) to the pixels of the image.
//!
//! This is PyTorch's `interpolate(mode="bilinear", align_corners=False)`, on the planes without
//! their padding. Classes cannot be interpolated, so they get its mode `nearest`.

use std::ops::Range;

use ndarray::{Array3, ArrayView2, Axis, s};

use crate::postprocess::OutputError;
use crate::postprocess::budget::Budget;

/// The factor by which the aspect ratios of a map and of its input may differ because strides round
/// the map's sides.
const ROUNDING_FACTOR: f64 = 1.15;
/// The largest factor by which the aspect ratio of an output may differ from the input's, if it is
/// to count as a per-pixel map. Beyond it, the output may be a transformer's `[tokens, features]`.
const DISTORTION_FACTOR_MAX: f64 = 2.0;

/// Returns an output as row-major `[planes, height, width]`, or `None` if its rank or aspect ratio
/// rules out a per-pixel map of the model's input. Also accepts channels-last outputs, as in Keras.
pub(super) fn arrange(
    shape: &[usize],
    values: Vec<f32>,
    (input_width, input_height): (u32, u32),
) -> Option<Array3<f32>> {
    // Compare with both the input's aspect ratio and 1:1, because some models resize their maps to
    // a fixed square.
    let distortion = |height: usize, width: usize| {
        let aspect = width as f64 / height as f64;
        let ratios = [aspect, aspect * f64::from(input_height) / f64::from(input_width)];
        ratios.map(|ratio| ratio.max(1.0 / ratio)).into_iter().fold(f64::MAX, f64::min)
    };
    let shape = match *shape {
        [height, width] => [1, height, width],
        [first, second, third] | [1, first, second, third] => [first, second, third],
        _ => return None,
    };
    let mut planes = Array3::from_shape_vec(shape, values).ok()?;
    let [first, second, third] = shape;
    // The output is channels-last if only its first two axes have a fitting aspect ratio.
    if first > 1
        && distortion(second, third) > ROUNDING_FACTOR
        && distortion(first, second) <= ROUNDING_FACTOR
    {
        planes = planes.permuted_axes([2, 0, 1]).as_standard_layout().into_owned();
    }
    let (_, height, width) = planes.dim();
    let is_map = !planes.is_empty() && distortion(height, width) <= DISTORTION_FACTOR_MAX;
    if is_map { Some(planes) } else { None }
}

/// The two neighboring indexes, along one axis of the model's output, between which a pixel of the
/// image is interpolated.
#[derive(Clone, Copy)]
struct Tap {
    before: usize,
    after: usize,
    /// The interpolation weight of the position `after`, from 0 to 1.
    weight: f32,
}

impl Tap {
    fn mix(self, before: f32, after: f32) -> f32 {
        (1.0 - self.weight) * before + self.weight * after
    }
}

/// The mapping from the image's pixels to positions in the model's output, along one axis.
struct Sampling {
    /// The rows or columns of the model's output that cover the image and not its padding. The
    /// range is never empty.
    content: Range<usize>,
    /// The sample position of each pixel of the image.
    taps: Vec<Tap>,
}

impl Sampling {
    /// Maps `pixels` image pixels to an axis with `length` positions. `extent` is the part of the
    /// axis that the image covers, from 0 to 1.
    fn new(extent: Range<f64>, length: usize, pixels: u32) -> Sampling {
        let [start, end] = [extent.start, extent.end].map(|share| share * length as f64);
        let first = (start.round() as usize).min(length - 1);
        let last = (end.round() as usize).clamp(first + 1, length) - 1;
        let tap = |pixel: u32| {
            let center = start + (f64::from(pixel) + 0.5) * (end - start) / f64::from(pixels);
            let position = (center - 0.5).clamp(first as f64, last as f64);
            let before = position as usize;
            Tap { before, after: last.min(before + 1), weight: position.fract() as f32 }
        };
        Sampling { content: first..last + 1, taps: (0..pixels).map(tap).collect() }
    }

    /// Returns the position that PyTorch's mode `nearest` takes for `pixel`. It starts from the
    /// pixel's edge instead of its center, and computes in float32.
    fn nearest(&self, pixel: usize) -> usize {
        let scale = self.content.len() as f32 / self.taps.len() as f32;
        self.content.start + ((pixel as f32 * scale) as usize).min(self.content.len() - 1)
    }
}

/// A model's output planes for one image, with the positions at which the image's pixels sample
/// them.
pub(super) struct Grid {
    planes: Array3<f32>,
    across: Sampling,
    down: Sampling,
}

impl Grid {
    /// Prepares to resample `planes`, the result of [`arrange`], to an image of this width and
    /// height. `across` and `down` are the horizontal and vertical ranges of the planes that the
    /// image covers, from 0 to 1.
    pub(super) fn new(
        planes: Array3<f32>,
        [across, down]: [Range<f64>; 2],
        (width, height): (u32, u32),
    ) -> Grid {
        let (_, lines, columns) = planes.dim();
        Grid {
            planes,
            across: Sampling::new(across, columns, width),
            down: Sampling::new(down, lines, height),
        }
    }

    pub(super) fn plane_count(&self) -> usize {
        self.planes.len_of(Axis(0))
    }

    pub(super) fn image_size(&self) -> (u32, u32) {
        (self.across.taps.len() as u32, self.down.taps.len() as u32)
    }

    /// Returns the first channel of the model's output without its padding. It is not resized to
    /// the image.
    pub(super) fn without_padding(&self) -> ArrayView2<'_, f32> {
        self.planes.slice(s![0, self.down.content.clone(), self.across.content.clone()])
    }

    /// Interpolates the first channel of the model's output at each pixel of the image's row `y`.
    pub(super) fn line(&self, y: usize) -> impl Iterator<Item = f32> {
        let down = self.down.taps[y];
        let [upper, lower] = self.lines_around(0, down);
        self.across.taps.iter().map(move |across| {
            let mix = |line: &[f32]| across.mix(line[across.before], line[across.after]);
            down.mix(mix(upper), mix(lower))
        })
    }

    /// Picks a value of the first channel for each pixel of the image's row `y`.
    pub(super) fn nearest_line(&self, y: usize) -> impl Iterator<Item = f32> {
        let line = self.down.nearest(y);
        (0..self.across.taps.len()).map(move |x| self.planes[[0, line, self.across.nearest(x)]])
    }

    fn lines_around(&self, plane: usize, down: Tap) -> [&[f32]; 2] {
        let line = |y: usize| {
            self.planes.slice(s![plane, y, ..]).to_slice().expect("planes are row-major")
        };
        [line(down.before), line(down.after)]
    }

    pub(super) fn contenders(&self, budget: &mut Budget) -> Result<Contenders<'_>, OutputError> {
        budget.reserve(self.planes.len_of(Axis(2)), size_of::<Vec<Contender>>())?;
        Ok(Contenders {
            grid: self,
            upper_line: None,
            cells: vec![Vec::new(); self.planes.len_of(Axis(2))],
            paid_capacity: 0,
        })
    }
}

/// Finds the best class of each pixel.
///
/// A *cell* is the square between four neighboring values of the model's output. An interpolated
/// score lies between the scores at the four corners of its cell. So a class cannot win there if
/// its best corner is below the worst corner of another class. This rules out nearly all classes,
/// and the remaining classes are the cell's *contenders*.
pub(super) struct Contenders<'a> {
    grid: &'a Grid,
    /// The row of the model's output that holds the upper corners of `cells`. `None` until `cells`
    /// is first filled.
    upper_line: Option<usize>,
    /// For each interpolation cell of the current row, the classes that may have the highest score
    /// somewhere in the cell, with their scores at its four corners.
    cells: Vec<Vec<Contender>>,
    /// The capacity of `cells` that has already been counted against the image's memory limit.
    /// `cells` is reused for each row of the model's output, so only its growth is counted.
    paid_capacity: usize,
}

/// A class, and its scores at a cell's corners: upper left, upper right, lower left and lower
/// right.
type Contender = (u16, [f32; 4]);

impl Contenders<'_> {
    /// Writes the best class of each pixel in line `y` of the image. Ties go to the lower class
    /// index.
    pub(super) fn fill_line(
        &mut self,
        y: usize,
        line: &mut [u16],
        budget: &mut Budget,
    ) -> Result<(), OutputError> {
        let down = self.grid.down.taps[y];
        if self.upper_line != Some(down.before) {
            self.upper_line = Some(down.before);
            self.collect(down, budget)?;
        }
        budget.spend(self.grid.across.taps.iter().map(|tap| self.cells[tap.before].len()).sum())?;
        for (winner, across) in line.iter_mut().zip(&self.grid.across.taps) {
            let mut best = f32::NEG_INFINITY;
            for &(class, [a, b, c, d]) in &self.cells[across.before] {
                let score = down.mix(across.mix(a, b), across.mix(c, d));
                if score > best {
                    best = score;
                    *winner = class;
                }
            }
        }
        Ok(())
    }

    /// Finds the classes that may have the highest score in each square (cell) between the rows
    /// `down.before` and `down.after` of the model's output.
    fn collect(&mut self, down: Tap, budget: &mut Budget) -> Result<(), OutputError> {
        let grid = self.grid;
        let Range { start, end } = grid.across.content;
        let corners_of = |class| {
            let [upper, lower] = grid.lines_around(class, down);
            (start..end).map(move |x| {
                let right = (x + 1).min(end - 1);
                [upper[x], upper[right], lower[x], lower[right]]
            })
        };
        // A lower bound on the winning score in each cell: the highest of the classes' worst
        // corners.
        let mut bounds = vec![f32::MIN; end - start];
        for class in 0..grid.plane_count() {
            for (bound, [a, b, c, d]) in bounds.iter_mut().zip(corners_of(class)) {
                *bound = bound.max(a.min(b).min(c).min(d));
            }
        }
        self.cells.iter_mut().for_each(Vec::clear);
        let mut capacity = self.paid_capacity;
        for class in 0..grid.plane_count() {
            let cells = self.cells[start..].iter_mut().zip(&bounds);
            for ((cell, bound), corners) in cells.zip(corners_of(class)) {
                if corners.iter().any(|score| score >= bound) {
                    capacity -= cell.capacity();
                    cell.push((class as u16, corners));
                    capacity += cell.capacity();
                }
            }
            budget.reserve(capacity - self.paid_capacity, size_of::<Contender>())?;
            self.paid_capacity = capacity;
        }
        Ok(())
    }
}
