//! Computes the sizes and offsets of a model's resize, crop and pad steps for an image of one size.

use std::ops::Range;

use crate::error::ImageError;
use crate::input_image::Padding;
use crate::input_spec::InputSpec;
use crate::steps::{AxisOrder, Filter, Rounding, Step};

/// The resize, and the crop or padding, of one step along one axis of the upright image.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Placement {
    /// The image's width or height before the step, in pixels.
    pub(crate) source: u32,
    /// The image's width or height after the resize, in pixels. It may be fractional.
    pub(crate) resized: f64,
    /// Where the result begins, in resized pixels. Negative if padding precedes the image.
    pub(crate) offset: f64,
    /// The image's width or height after the crop or padding, in pixels.
    pub(crate) length: u32,
}

impl Placement {
    /// Returns the pixels of the result that show the image rather than padding. There is at least
    /// one.
    pub(crate) fn content(&self) -> Range<u32> {
        let start = (-self.offset as u32).min(self.length - 1);
        let remaining = (self.resized - self.cropped()).round() as u32;
        start..start + remaining.clamp(1, self.length - start)
    }

    /// Returns how many resized pixels are cropped at the start of this axis.
    pub(crate) fn cropped(&self) -> f64 {
        self.offset.clamp(0.0, self.resized - 1.0)
    }

    /// Returns the size of a resized pixel, in pixels of the source.
    pub(crate) fn scale(&self) -> f64 {
        f64::from(self.source) / self.resized
    }

    /// Returns whether this axis needs interpolation, because it is resized, or shifted by a
    /// fraction of a pixel.
    pub(crate) fn resamples(&self) -> bool {
        self.resized != f64::from(self.source) || self.offset.fract() != 0.0
    }
}

/// A preprocessing [`Step`] with its sizes and offsets computed for one image.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Stage {
    pub(crate) rows: Placement,
    pub(crate) columns: Placement,
    pub(crate) filter: Filter,
    /// Whether the height of the upright image is resized before its width.
    pub(crate) is_height_first: bool,
    /// The red, green and blue of the padding, from 0 to 255.
    pub(crate) fill: [f32; 3],
}

impl Stage {
    /// Applies `step` to the size `source`, which is `[height, width]` in pixels.
    fn new(step: &Step, source: [u32; 2]) -> Stage {
        let size = source.map(f64::from);
        let resized = step.resize.map_or(size, |scaling| scaling.apply(size));
        let [rows, columns] = [0, 1].map(|axis| {
            let window = step.window.map(|window| window.apply(resized, axis));
            let (offset, length) = window.unwrap_or((0.0, resized[axis]));
            Placement {
                source: source[axis],
                resized: resized[axis],
                offset,
                length: length as u32,
            }
        });
        let mut stage = Stage {
            rows,
            columns,
            filter: step.resize.unwrap_or_default().filter,
            is_height_first: is_height_first(step, rows, columns),
            fill: step.window.map_or([0.0; 3], |window| window.fill),
        };
        if stage.enlarges()
            && let Some(filter) = step.resize.and_then(|scaling| scaling.enlarging_filter)
        {
            stage.filter = filter;
        }
        stage
    }

    /// Returns whether any side grows.
    pub(crate) fn enlarges(&self) -> bool {
        self.rows.scale() < 1.0 || self.columns.scale() < 1.0
    }

    pub(crate) fn resamples(&self) -> bool {
        self.rows.resamples() || self.columns.resamples()
    }

    /// Returns the width and the height of the result.
    pub(crate) fn size(&self) -> (u32, u32) {
        (self.columns.length, self.rows.length)
    }

    pub(crate) fn padding(&self) -> Padding {
        let rows = self.rows.content();
        let columns = self.columns.content();
        Padding {
            left: columns.start,
            top: rows.start,
            right: self.columns.length - columns.end,
            bottom: self.rows.length - rows.end,
        }
    }
}

/// Returns whether `step` resizes an image's height before its width. `rows` and `columns` have the
/// image's sizes before and after the step.
fn is_height_first(step: &Step, rows: Placement, columns: Placement) -> bool {
    if step.resize.unwrap_or_default().order == AxisOrder::WidthFirst {
        return false;
    }
    // A crop whose offset is not rounded is Pillow's `ImageOps.fit`. It is part of the resize, so
    // Pillow compares the image's size with the size after the crop.
    let crops_in_resize = step.window.is_some_and(|window| window.crop == Rounding::None);
    let [lost_rows, lost_columns] = [rows, columns].map(|axis| {
        let target = if crops_in_resize { axis.length.into() } else { axis.resized };
        f64::from(axis.source) - target
    });
    lost_rows > 0.0 && lost_rows > 2.0 * lost_columns
}

/// The resizes, crops and padding that turn an image of one size into a model's input.
#[derive(Clone, Debug, PartialEq)]
pub struct Plan {
    /// The sizes and offsets of each preprocessing step, in order. Never empty.
    pub(crate) stages: Vec<Stage>,
}

impl Plan {
    /// Computes the sizes and offsets of the preprocessing steps of `input` for an image of this
    /// width and height.
    pub fn new(input: &InputSpec, (width, height): (u32, u32)) -> Plan {
        let mut size = [height.max(1), width.max(1)];
        let mut stages = Vec::new();
        for step in input.steps().iter() {
            let stage = Stage::new(step, size);
            size = [stage.rows.length, stage.columns.length];
            stages.push(stage);
        }
        Plan { stages }
    }

    /// Like [`Plan::new`], but fails if the tensor would be larger than `input` allows.
    pub(crate) fn checked(input: &InputSpec, size: (u32, u32)) -> Result<Plan, ImageError> {
        let plan = Plan::new(input, size);
        let (width, height) = plan.tensor_size();
        let pixels_max = u64::from(input.height) * u64::from(input.width);
        if u64::from(width) * u64::from(height) > pixels_max {
            return Err(ImageError::TensorTooLarge { width, height, pixels_max });
        }
        Ok(plan)
    }

    fn last(&self) -> &Stage {
        self.stages.last().expect("an input has a step")
    }

    /// Returns the width and the height of the tensor.
    pub fn tensor_size(&self) -> (u32, u32) {
        self.last().size()
    }

    /// Returns the padding that the last step adds.
    pub fn padding(&self) -> Padding {
        self.last().padding()
    }

    /// Returns where the image lies in the tensor: its horizontal and its vertical extent, as
    /// fractions of the tensor's sides. Returns `None` if a step crops the image.
    pub fn image_extent(&self) -> Option<[Range<f64>; 2]> {
        let place = |extent: Range<f64>, placement: &Placement| {
            let length = f64::from(placement.length);
            let [start, end] = [extent.start, extent.end]
                .map(|share| share * placement.resized - placement.offset);
            // Rounding a size can cut off less than half a pixel, which does not count as a crop.
            (start > -0.5 && end < length + 0.5).then_some(start / length..end / length)
        };
        let mut across = 0.0..1.0;
        let mut down = 0.0..1.0;
        for stage in &self.stages {
            across = place(across, &stage.columns)?;
            down = place(down, &stage.rows)?;
        }
        Some([across, down])
    }

    /// Returns the width and the height of one pixel of the tensor, in pixels of the image.
    pub fn scales(&self) -> [f64; 2] {
        let across = self.stages.iter().map(|stage| stage.columns.scale()).product();
        let down = self.stages.iter().map(|stage| stage.rows.scale()).product();
        [across, down]
    }

    /// Returns whether a step changes the aspect ratio by more than the rounding of a side does.
    pub fn stretches(&self) -> bool {
        self.stages.iter().any(|Stage { rows, columns, .. }| {
            let distortion = (rows.scale() / columns.scale() - 1.0).abs();
            distortion * rows.resized.min(columns.resized) > 1.0
        })
    }

    /// Maps `[x, y]` in pixels of the image to pixels of the tensor.
    pub fn to_tensor(&self, [mut x, mut y]: [f64; 2]) -> [f64; 2] {
        for Stage { rows, columns, .. } in &self.stages {
            x = x / columns.scale() - columns.offset;
            y = y / rows.scale() - rows.offset;
        }
        [x, y]
    }

    /// Maps `[x, y]` in pixels of the tensor to pixels of the image. Points in the padding lie
    /// outside of the image.
    pub fn to_image(&self, point: [f32; 2]) -> [f32; 2] {
        let undo = |position: f32, placement: &Placement| {
            ((f64::from(position) + placement.offset) * placement.scale()) as f32
        };
        let stages = self.stages.iter().rev();
        stages.fold(point, |[x, y], stage| [undo(x, &stage.columns), undo(y, &stage.rows)])
    }
}
