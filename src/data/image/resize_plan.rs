//! Describes how a GPU turns the pixels of a [`BaselineJpeg`] into the planes of a model's input.
//!
//! Its kernel resizes one axis at a time, with the weights of [`taps`](crate::taps). Strides do the
//! rest: the crop, the EXIF rotation, and the order of the channels.

use dlc_resize::{Tap, with_integer_weights};

use crate::baseline_jpeg::BaselineJpeg;
use crate::geometry::{decompose_orientation, swap_if};
use crate::input_image::Padding;
use crate::input_spec::InputSpec;
use crate::plan::{Plan, Stage};
use crate::taps::{is_fixed_point, taps};

const CHANNELS: i64 = 3;

/// The resize of all images with one size and one orientation.
pub struct ResizePlan {
    /// The tables of both axes. A table has one column per resized pixel. Its rows are the first
    /// source pixel, the number of source pixels, and then their weights.
    pub taps: Vec<i32>,
    /// The two passes, with offsets in place of their addresses.
    passes: [AxisPass; 2],
}

/// The addresses in a GPU's memory that the resize of one image uses.
#[derive(Clone, Copy)]
pub struct ResizeBuffers {
    /// The decoded image: interleaved RGB, as the file stores it.
    pub decoded: u64,
    /// [`ResizePlan::taps`].
    pub taps: u64,
    /// [`ResizePlan::scratch_bytes`] for the result of the first pass.
    pub scratch: u64,
    /// The result: `[channels, height, width]` bytes.
    pub planes: u64,
}

/// The kernel's argument for one axis of one image. Strides are in bytes, for x, y and the channel.
#[derive(Clone, Copy)]
#[repr(C)]
pub struct AxisPass {
    pub(crate) source: u64,
    pub(crate) target: u64,
    pub(crate) taps: u64,
    /// The width and the height of the target.
    pub(crate) size: [i64; 2],
    /// 0 for x, and 1 for y.
    pub(crate) axis: usize,
    pub(crate) source_strides: [i64; 3],
    pub(crate) target_strides: [i64; 3],
}

/// The taps of one axis.
struct Table {
    /// The first source pixel that any tap reads. The entries count from there.
    start: i64,
    /// The number of source pixels from `start` to the last one that is read.
    span: i64,
    entries: Vec<i32>,
}

impl Table {
    /// The taps of each resized pixel must be consecutive, as those of Pillow's filters are.
    fn new(taps: &[Vec<Tap>]) -> Table {
        let indices = || taps.iter().flatten().map(|tap| tap.index);
        let start = indices().min().expect("an axis has a pixel");
        let last = indices().max().expect("an axis has a pixel");
        let count_max = taps.iter().map(Vec::len).max().unwrap_or(0);
        let mut entries = vec![0; (2 + count_max) * taps.len()];
        for (column, own) in taps.iter().enumerate() {
            let weights = with_integer_weights(own).into_iter().map(|(_, weight)| weight);
            let values =
                [(own[0].index - start) as i32, own.len() as i32].into_iter().chain(weights);
            let cells = entries[column..].iter_mut().step_by(taps.len());
            cells.zip(values).for_each(|(cell, value)| *cell = value);
        }
        Table { start: start as i64, span: (last + 1 - start) as i64, entries }
    }
}

/// Returns the only stage of the preprocessing, if the kernel can compute it.
fn stage_of(jpeg: BaselineJpeg, input: &InputSpec) -> Option<Stage> {
    let [stage] = Plan::new(input, jpeg.upright_size()).stages[..] else { return None };
    let is_plain = i64::from(input.channels) == CHANNELS
        && input.gray.is_none()
        && !input.has_variable_size()
        && stage.size() == (input.width, input.height)
        && stage.padding() == Padding::default()
        && is_fixed_point(stage.filter);
    is_plain.then_some(stage)
}

/// Returns the offset of the upright image's first pixel, and its strides along x and y.
fn upright_layout(BaselineJpeg { size: (width, height), orientation }: BaselineJpeg) -> [i64; 3] {
    let (is_transposed, columns_reversed, rows_reversed) = decompose_orientation(orientation);
    let walk = |length: u32, stride: i64, is_reversed| match is_reversed {
        true => ((i64::from(length) - 1) * stride, -stride),
        false => (0, stride),
    };
    let (left, column_stride) = walk(width, CHANNELS, columns_reversed);
    let (top, row_stride) = walk(height, CHANNELS * i64::from(width), rows_reversed);
    let (x_stride, y_stride) = swap_if((column_stride, row_stride), is_transposed);
    [left + top, x_stride, y_stride]
}

fn planar_strides([width, height]: [i64; 2]) -> [i64; 3] {
    [1, width, width * height]
}

impl ResizePlan {
    pub(crate) fn is_possible(jpeg: BaselineJpeg, input: &InputSpec) -> bool {
        stage_of(jpeg, input).is_some()
    }

    /// Returns `None` unless the preprocessing of `input` is one resize with a filter of Pillow and
    /// an optional crop, which give a color image of a fixed size.
    pub fn new(jpeg: BaselineJpeg, input: &InputSpec) -> Option<ResizePlan> {
        let stage = stage_of(jpeg, input)?;
        let tables = [stage.columns, stage.rows]
            .map(|placement| Table::new(&taps(&placement, stage.filter, stage.enlarges())));
        let table_offsets = [0, size_of_val(&tables[0].entries[..]) as u64];
        let (first, second) = swap_if((0, 1), stage.is_height_first);
        let size = [input.width, input.height].map(i64::from);
        let mut scratch_size = size;
        scratch_size[second] = tables[second].span;

        let [origin, x_stride, y_stride] = upright_layout(jpeg);
        let corner = origin + tables[0].start * x_stride + tables[1].start * y_stride;
        let (first_color, color_stride) = if input.is_bgr { (2, -1) } else { (0, 1) };
        let first_pass = AxisPass {
            source: (corner + first_color) as u64,
            target: 0,
            taps: table_offsets[first],
            size: scratch_size,
            axis: first,
            source_strides: [x_stride, y_stride, color_stride],
            target_strides: planar_strides(scratch_size),
        };
        let second_pass = AxisPass {
            source: 0,
            target: 0,
            taps: table_offsets[second],
            size,
            axis: second,
            source_strides: planar_strides(scratch_size),
            target_strides: planar_strides(size),
        };
        let taps = tables.map(|table| table.entries).concat();
        Some(ResizePlan { taps, passes: [first_pass, second_pass] })
    }

    /// Returns the size of the image between the two passes.
    pub fn scratch_bytes(&self) -> usize {
        let [width, height] = self.passes[0].size;
        (CHANNELS * width * height) as usize
    }

    /// Returns the two passes for the image in these `buffers`.
    pub fn passes(&self, buffers: ResizeBuffers) -> [AxisPass; 2] {
        let ResizeBuffers { decoded, taps, scratch, planes } = buffers;
        let place = |pass: AxisPass, source: u64, target: u64| AxisPass {
            source: source + pass.source,
            target,
            taps: taps + pass.taps,
            ..pass
        };
        [place(self.passes[0], decoded, scratch), place(self.passes[1], scratch, planes)]
    }
}
