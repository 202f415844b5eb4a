//! Computes the instance masks of a YOLO model at the full size of the image.
//!
//! The logits of a mask are a weighted sum of the model's prototypes (Bolya et al., "YOLACT",
//! 2019). As with `retina_masks=True` in Ultralytics, they are interpolated bilinearly twice:
//!
//! 1. to a finer *grid*, on which the padding of the input ends between two cells;
//! 2. from that grid, without the padding, to the pixels of the image.
//!
//! A mask has the pixels within its box whose logits are positive. It is encoded column by column,
//! so the memory does not grow with the image's area.

use std::ops::Range;

use dlc_image::{Geometry, Plan};
use ndarray::{Array2, Array3, ArrayView1, s};

use super::run_length::Encoder;
use crate::postprocess::OutputError;
use crate::postprocess::budget::Budget;

/// The maximum factor by which a mask's logits are upsampled before they are resized to the image.
/// At this factor, they have the resolution of a YOLO model's input.
const REFINEMENT_MAX: usize = 4;
/// The distance, in cells of the grid of mask logits, within which an image edge counts as lying on
/// a border between cells.
const EDGE_TOLERANCE: f64 = 0.01;
/// The extra computation that the masks of one image may take, in elementary steps. It suffices for
/// 300 masks that each cover all of a 50-megapixel image, with an input of 1,280 pixels.
const MASK_STEPS: usize = 1 << 32;
/// The memory that is charged per byte of an encoded mask. The string grows by doubling, and is
/// copied into the row.
const MEMORY_PER_TEXT_BYTE: usize = 4;

/// A sample position for linear interpolation between two neighboring cells.
#[derive(Clone, Copy)]
struct Tap {
    low: usize,
    high: usize,
    /// The weight of the cell `high`, from 0 to 1.
    weight: f32,
}

impl Tap {
    /// Returns the two cells and the weight for interpolating at `position`, where cell `i` spans
    /// `i` to `i + 1`. The position is clamped to the centers of the first and last of `cells`.
    fn new(position: f64, cells: &Range<usize>) -> Tap {
        let last = cells.end - 1;
        let center = (position - 0.5).clamp(cells.start as f64, last as f64);
        let low = center as usize;
        Tap { low, high: (low + 1).min(last), weight: center.fract() as f32 }
    }

    fn blend(self, low: f32, high: f32) -> f32 {
        (1.0 - self.weight) * low + self.weight * high
    }
}

/// Returns the cells that `taps` read. The taps must be in order, and not empty.
fn cells_under(taps: &[Tap]) -> Range<usize> {
    taps[0].low..taps[taps.len() - 1].high + 1
}

/// The sample positions along one axis for upsampling a mask in two steps: from YOLO's prototype
/// masks to a finer intermediate grid, and from that grid to the image.
struct Axis {
    /// For each cell of the upsampled grid, the position at which it samples the prototype masks.
    grid: Vec<Tap>,
    /// For each pixel of the image, the two cells of the intermediate grid (the upsampled mask)
    /// between which it is interpolated.
    pixels: Vec<Tap>,
}

impl Axis {
    /// Computes the sample positions for an axis with `cells` prototype cells and `pixels` image
    /// pixels. The prototype masks are first upsampled by the factor `refinement`. `edges` has the
    /// positions of the image's two edges, in prototype cells.
    fn new(cells: usize, refinement: usize, edges: [f64; 2], pixels: u32) -> Axis {
        let grid_cells = cells * refinement;
        let mut axis = Axis { grid: Vec::new(), pixels: Vec::new() };
        for cell in 0..grid_cells {
            axis.grid.push(Tap::new((cell as f64 + 0.5) / refinement as f64, &(0..cells)));
        }
        // If the preprocessing crops the image, the edges lie outside of the grid.
        let [start, end] = edges.map(|edge| edge * refinement as f64);
        let first = (start.round() as usize).min(grid_cells - 1);
        let unpadded = first..(end.round() as usize).clamp(first + 1, grid_cells);
        for pixel in 0..pixels {
            let share = (f64::from(pixel) + 0.5) / f64::from(pixels);
            axis.pixels.push(Tap::new(start + share * (end - start), &unpadded));
        }
        axis
    }

    /// Returns the pixels whose indices lie from `start` to below `end`.
    fn pixels_within(&self, start: f32, end: f32) -> Range<usize> {
        start.ceil() as usize..(end.ceil() as usize).min(self.pixels.len())
    }
}

/// Computes the masks of one image.
pub(super) struct MaskDecoder<'a> {
    prototypes: &'a Array3<f32>,
    columns: Axis,
    rows: Axis,
}

impl<'a> MaskDecoder<'a> {
    /// Prepares the interpolation from `prototypes`, `[count, height, width]`, to `image`.
    ///
    /// # Errors
    /// The prototypes are too large for the memory limit per image.
    pub(super) fn new(
        prototypes: &'a Array3<f32>,
        plan: &Plan,
        image: Geometry,
        budget: &mut Budget,
    ) -> Result<MaskDecoder<'a>, OutputError> {
        assert!(!prototypes.is_empty(), "empty prototypes are refused with their shape");
        let (_, height, width) = prototypes.dim();
        // Masks are decoded one at a time, so reserve one mask's logits at both resolutions.
        budget.reserve(height * width, (1 + REFINEMENT_MAX.pow(2)) * size_of::<f32>())?;
        let taps = REFINEMENT_MAX * (height + width) + image.height as usize + image.width as usize;
        budget.reserve(taps, 2 * size_of::<Tap>())?;
        budget.grant(MASK_STEPS);

        let (tensor_width, tensor_height) = plan.tensor_size();
        let [left, top] = plan.to_tensor([0.0, 0.0]);
        let [right, bottom] = plan.to_tensor([image.width.into(), image.height.into()]);
        let across = [left, right].map(|edge| edge * width as f64 / f64::from(tensor_width));
        let down = [top, bottom].map(|edge| edge * height as f64 / f64::from(tensor_height));
        let refinement = choose_refinement([across, down].as_flattened());
        Ok(MaskDecoder {
            prototypes,
            columns: Axis::new(width, refinement, across, image.width),
            rows: Axis::new(height, refinement, down, image.height),
        })
    }

    /// Returns the run-length encoding of the mask with these `coefficients`, one per prototype.
    /// `bounds` is the mask's box in pixels of the image.
    ///
    /// # Errors
    /// The masks of the image exceed the limit on computation or memory.
    pub(super) fn decode(
        &self,
        coefficients: ArrayView1<f32>,
        [x0, y0, x1, y1]: [f32; 4],
        budget: &mut Budget,
    ) -> Result<String, OutputError> {
        let image_height = self.rows.pixels.len() as u64;
        let pixel_count = image_height * self.columns.pixels.len() as u64;
        let columns = self.columns.pixels_within(x0, x1);
        let rows = self.rows.pixels_within(y0, y1);
        let mut encoder = Encoder::default();
        if columns.is_empty() || rows.is_empty() {
            return Ok(encoder.finish(pixel_count));
        }

        let row_taps = &self.rows.pixels[rows.clone()];
        let grid_rows = cells_under(row_taps);
        let grid_columns = cells_under(&self.columns.pixels[columns.clone()]);
        let grid = self.logits_on_grid(coefficients, &grid_columns, &grid_rows, budget)?;
        budget.spend(rows.len())?;
        let bands = Vec::from_iter(row_taps.chunk_by(|a, b| a.low == b.low));
        let mut logits = vec![0.0; grid_rows.end];
        for column in columns {
            let tap = self.columns.pixels[column];
            let left = &grid[tap.low - grid_columns.start];
            let right = &grid[tap.high - grid_columns.start];
            for (logit, (left, right)) in
                logits[grid_rows.start..].iter_mut().zip(left.iter().zip(right))
            {
                *logit = tap.blend(*left, *right);
            }
            let bytes_before = encoder.bytes();
            let first_pixel = column as u64 * image_height + rows.start as u64;
            encode_column(&logits, &bands, first_pixel, &mut encoder);
            budget.spend(grid_rows.len())?;
            budget.reserve(encoder.bytes() - bytes_before, MEMORY_PER_TEXT_BYTE)?;
        }
        Ok(encoder.finish(pixel_count))
    }

    /// Returns the logits of a mask in these cells of the grid, with one vector per column.
    fn logits_on_grid(
        &self,
        coefficients: ArrayView1<f32>,
        columns: &Range<usize>,
        rows: &Range<usize>,
        budget: &mut Budget,
    ) -> Result<Vec<Vec<f32>>, OutputError> {
        let column_taps = &self.columns.grid[columns.clone()];
        let row_taps = &self.rows.grid[rows.clone()];
        let across = cells_under(column_taps);
        let down = cells_under(row_taps);
        let window = self.prototypes.slice(s![.., down.clone(), across.clone()]);
        budget.spend(window.len() + columns.len() * rows.len())?;
        let mut mixed = Array2::zeros((down.len(), across.len()));
        for (coefficient, prototype) in coefficients.iter().zip(window.outer_iter()) {
            mixed.scaled_add(*coefficient, &prototype);
        }

        let mut grid = Vec::new();
        for tap in column_taps {
            let left = mixed.column(tap.low - across.start);
            let right = mixed.column(tap.high - across.start);
            let coarse = Vec::from_iter(
                left.iter().zip(right).map(|(left, right)| tap.blend(*left, *right)),
            );
            let fine = row_taps
                .iter()
                .map(|tap| tap.blend(coarse[tap.low - down.start], coarse[tap.high - down.start]));
            grid.push(fine.collect());
        }
        Ok(grid)
    }
}

/// Returns the factor (1, 2 or 4) by which to upsample the prototypes: the smallest one that puts
/// all `edges` of the image on borders between cells, or else 4. `edges` are in prototype cells.
fn choose_refinement(edges: &[f64]) -> usize {
    for refinement in [1, 2] {
        let mut refined = edges.iter().map(|edge| edge * refinement as f64);
        if refined.all(|edge| (edge - edge.round()).abs() < EDGE_TOLERANCE) {
            return refinement;
        }
    }
    REFINEMENT_MAX
}

/// Adds the foreground of one pixel column of a box to `encoder`. `start` is the column-major index
/// of its top pixel in the image. `logits` has a value for each row of the upsampled grid. Each of
/// the `bands` has the pixels that are interpolated between the same two rows.
fn encode_column(logits: &[f32], bands: &[&[Tap]], mut start: u64, encoder: &mut Encoder) {
    for band in bands {
        let above = logits[band[0].low];
        let below = logits[band[0].high];
        let end = start + band.len() as u64;
        // The logits within a band are linear, so their sign changes at most once.
        match (above > 0.0, below > 0.0) {
            (false, false) => {}
            (true, true) => encoder.add_foreground(start..end),
            (true, false) => {
                let inside = band.partition_point(|tap| tap.blend(above, below) > 0.0);
                encoder.add_foreground(start..start + inside as u64);
            }
            (false, true) => {
                let outside = band.partition_point(|tap| tap.blend(above, below) <= 0.0);
                encoder.add_foreground(start + outside as u64..end);
            }
        }
        start = end;
    }
}
