//! Rows with one value per pixel: a class, an opacity or a depth.
//!
//! A mask has the size of the upright image. The model's values are interpolated to that size one
//! line at a time, so memory does not grow with classes times pixels. A depth map keeps the model's
//! resolution, because it hardly compresses.
//!
//! A map is stored as a PNG. A plane is one channel of the model's output.

mod drawing;
mod grid;

use std::cmp::Reverse;

use dlc_image::maps::{Bits, Compression, Map};
use dlc_image::{Geometry, Plan, maps};
use dlc_rows::{Column, ColumnType, Record, Schema, Value};
use dlc_types::job::OutputSpec;
use dlc_types::model::OutputKind;
use dlc_types::outcome::{Outcome, RESULT_BYTES_MAX};
use ndarray::{Array3, Axis};

pub use self::drawing::{Area, class_color, draw, legend};
use self::grid::Grid;
use super::budget::Budget;
use super::{OutputError, Postprocessor, StopSignal, finite_values, label_of, selected_output};
use crate::manifest::{Activation, Manifest, Output, Role};
use crate::tensor::{Elements, NamedTensors, Tensor};

/// The maximum number of classes, whose indices must fit a 16-bit PNG.
const CLASSES_MAX: usize = 1 << 16;
/// The limit on comparisons of class scores per pixel of a mask. A model with at most 256 classes
/// never exceeds it. A model with more classes exceeds it only if more than 256 of them compete for
/// the same pixels.
const STEPS_PER_PIXEL: usize = 256;
/// How far values may lie outside the range 0 to 1 and still count as opacities. A cubic resize
/// overshoots by less, and logits in so narrow a range could not separate a subject from its
/// background.
const OVERSHOOT_MAX: f32 = 0.25;
/// A matte or a depth map of this size certainly fits into a row, beside the row's other values.
const PNG_BYTES_MAX: usize = RESULT_BYTES_MAX - 1_024;

// The positions of the values in a row, after the width and the height. A row has either areas or a
// depth range, so they share position 3.
const MAP: usize = 2;
const AREAS: usize = 3;
const DEPTH_MIN: usize = 3;
pub(super) const DEPTH_MAX: usize = 4;

pub(super) fn schema(kind: OutputKind) -> Schema {
    let exact = |name, position| Column {
        is_exact: true,
        ..Column::new(name, position, ColumnType::Float)
    };
    let mut columns = vec![
        Column::new("width", 0, ColumnType::Integer),
        Column::new("height", 1, ColumnType::Integer),
        Column::new(if kind == OutputKind::Depth { "depth" } else { "mask" }, MAP, ColumnType::Png),
    ];
    if kind == OutputKind::Segmentation {
        let area =
            ColumnType::fields([("label", ColumnType::Text), ("fraction", ColumnType::Float)]);
        columns.push(Column::new("areas", AREAS, ColumnType::list(area)));
    } else if kind == OutputKind::Depth {
        columns.extend([exact("depth_min", DEPTH_MIN), exact("depth_max", DEPTH_MAX)]);
    }
    Schema::new(columns)
}

/// Returns the values of a row's mask or depth map, in row-major order: class indices, opacities
/// from 0 to 1, or depths.
///
/// # Errors
/// The message of an error row, or a message that the row has no map.
pub fn values_of_row(kind: OutputKind, outcome: &Outcome) -> Result<Vec<f32>, &str> {
    let record = Record::decode(outcome)?;
    let map = map_of(&record).ok_or("the model returned no map")?;
    let (offset, step) = match (kind, record.get(DEPTH_MIN), record.get(DEPTH_MAX)) {
        (OutputKind::Depth, Value::Float(min), Value::Float(max)) => {
            (*min, (max - min) / f32::from(u16::MAX))
        }
        (OutputKind::Matting, ..) => (0.0, 1.0 / 255.0),
        _ => (0.0, 1.0),
    };
    Ok(map.values.into_iter().map(|value| offset + step * f32::from(value)).collect())
}

fn map_of(record: &Record) -> Option<Map> {
    let Value::Bytes(file) = record.get(MAP) else { return None };
    Map::decode(file)
}

/// Infers the activation that turns the `values` of a single-channel output into opacities. Returns
/// `None` if the values are neither opacities nor logits, but class indices, for example.
pub fn activation_of(values: &[f32]) -> Option<Activation> {
    let (min, max) = range_of(values.iter());
    if min >= -OVERSHOOT_MAX && max <= 1.0 + OVERSHOOT_MAX {
        Some(Activation::None)
    } else if min < 0.0 {
        Some(Activation::Sigmoid)
    } else {
        None
    }
}

/// Returns whether `tensor` has a single float per pixel.
pub fn is_plane(tensor: &Tensor) -> bool {
    let sides = tensor.shape.iter().filter(|size| **size != 1).count();
    sides == 2 && matches!(tensor.elements, Elements::Floats(_))
}

fn range_of<'a>(values: impl Iterator<Item = &'a f32>) -> (f32, f32) {
    values.fold((f32::MAX, f32::MIN), |(min, max), value| (min.min(*value), max.max(*value)))
}

/// Returns the classes that have pixels, in descending order of their pixel `counts`.
fn largest_classes(counts: &[u64]) -> Vec<usize> {
    let mut classes = Vec::from_iter((0..counts.len()).filter(|class| counts[*class] > 0));
    classes.sort_by_key(|class| Reverse(counts[*class]));
    classes
}

/// The postprocessor of segmentation, matting and depth.
pub(super) struct Mapper<'a> {
    kind: OutputKind,
    manifest: &'a Manifest,
    output: Option<&'a Output>,
}

impl<'a> Mapper<'a> {
    pub(super) fn new(spec: &OutputSpec, manifest: &'a Manifest) -> Mapper<'a> {
        let output = selected_output(spec, manifest, Role::Map);
        Mapper { kind: spec.kind, manifest, output }
    }

    fn row(
        &self,
        mut tensors: NamedTensors,
        image: Geometry,
        budget: &mut Budget,
    ) -> Result<Outcome, OutputError> {
        let output = self.output.ok_or(OutputError::Missing)?;
        let tensor = tensors.remove(&output.name).ok_or(OutputError::Missing)?;
        let plan = Plan::new(&self.manifest.input, image.size());
        let extent = plan.image_extent().ok_or(OutputError::Cropped)?;
        let mut planes = self.planes(output, tensor, plan.tensor_size())?;
        if self.kind != OutputKind::Depth && !output.is_class_map() && planes.len_of(Axis(0)) == 1 {
            // A segmentation expands the single plane to two planes.
            budget.reserve(planes.len(), 2 * size_of::<f32>())?;
            planes = self.interpret_single_plane(output, planes)?;
        }
        let grid = Grid::new(planes, extent, image.size());
        let labels = &self.manifest.labels;
        let values = match self.kind {
            OutputKind::Segmentation if output.is_class_map() => {
                resize_classes(&grid, labels, budget)?
            }
            OutputKind::Segmentation => segment(&grid, labels, budget)?,
            OutputKind::Matting => matte(&grid, budget)?,
            _ => quantize_depth(&grid, budget)?,
        };
        let size = [image.width, image.height].map(|side| Value::Integer(side.into()));
        Ok(Record(size.into_iter().chain(values).collect()).encode())
    }

    /// Converts an output `tensor` to `[planes, height, width]`. `input` is the width and height of
    /// the model's input.
    fn planes(
        &self,
        output: &Output,
        tensor: Tensor,
        input: (u32, u32),
    ) -> Result<Array3<f32>, OutputError> {
        let name = &output.name;
        let (planes_max, expected) = match self.kind {
            _ if output.is_class_map() => (1, "integers in [height, width]"),
            OutputKind::Segmentation => (CLASSES_MAX, "floats in [classes, height, width]"),
            _ => (1, "floats in [height, width]"),
        };
        let wrong_shape = OutputError::shape(name, &tensor, expected);
        let has_type = matches!(tensor.elements, Elements::Integers(_)) == output.is_class_map();
        let shape = tensor.shape.clone();
        let planes = grid::arrange(&shape, finite_values(name, tensor)?, input);
        planes.filter(|planes| has_type && planes.len_of(Axis(0)) <= planes_max).ok_or(wrong_shape)
    }

    /// Converts a single-plane output for the task. Matting gets opacities. Segmentation gets the
    /// scores of two classes: a constant threshold for the background, and the plane itself for the
    /// foreground.
    fn interpret_single_plane(
        &self,
        output: &Output,
        mut plane: Array3<f32>,
    ) -> Result<Array3<f32>, OutputError> {
        let values = plane.as_slice_mut().expect("planes are row-major");
        // The foreground begins at a probability of 0.5, which is a logit of 0.
        let (activation, threshold) = match output.activation {
            Some(Activation::Sigmoid) => (Activation::Sigmoid, 0.0),
            Some(Activation::None) if activation_of(values) == Some(Activation::None) => {
                (Activation::None, 0.5)
            }
            _ => return Err(OutputError::NotOpacities(output.name.clone())),
        };
        if self.kind == OutputKind::Matting {
            activation.apply(values);
            return Ok(plane);
        }
        let (_, height, width) = plane.dim();
        let score = |(class, y, x)| if class == 0 { threshold } else { plane[[0, y, x]] };
        Ok(Array3::from_shape_fn((2, height, width), score))
    }
}

impl Postprocessor for Mapper<'_> {
    fn outputs(&self) -> Vec<&str> {
        self.output.iter().map(|output| output.name.as_str()).collect()
    }

    fn rows(
        &self,
        tensors: Vec<NamedTensors>,
        geometry: &[Geometry],
        stop: &StopSignal,
    ) -> Vec<Outcome> {
        let rows = tensors
            .into_iter()
            .zip(geometry)
            .map(|(tensors, image)| self.row(tensors, *image, &mut Budget::new(stop)));
        rows.map(|row| row.unwrap_or_else(Outcome::from)).collect()
    }
}

/// Returns the values of the columns `mask` and `areas`. As in transformers, the scores are resized
/// before the argmax, because resizing the class indices would give different edges.
fn segment(grid: &Grid, labels: &[String], budget: &mut Budget) -> Result<Vec<Value>, OutputError> {
    let classes = grid.plane_count();
    if !labels.is_empty() && labels.len() != classes {
        return Err(OutputError::LabelCount { expected: labels.len(), actual: classes });
    }
    let mut contenders = grid.contenders(budget)?;
    encode_classes(grid, classes, labels, |y, line| {
        budget.grant(STEPS_PER_PIXEL * line.len());
        contenders.fill_line(y, line, budget)
    })
}

/// Returns the values of the columns `mask` and `areas` for a model that has chosen the classes.
fn resize_classes(
    grid: &Grid,
    labels: &[String],
    budget: &mut Budget,
) -> Result<Vec<Value>, OutputError> {
    let classes = if labels.is_empty() { CLASSES_MAX } else { labels.len().min(CLASSES_MAX) };
    let (min, max) = range_of(grid.without_padding().iter());
    if min < 0.0 || max >= classes as f32 {
        return Err(OutputError::Unlabeled(if min < 0.0 { min } else { max }.to_string()));
    }
    // Without labels, only the values show whether 8 bits suffice.
    let classes = if labels.is_empty() { max as usize + 1 } else { classes };
    encode_classes(grid, classes, labels, |y, line| {
        budget.spend(line.len())?;
        for (class, value) in line.iter_mut().zip(grid.nearest_line(y)) {
            *class = value as u16;
        }
        Ok(())
    })
}

/// Returns the values of the columns `mask` and `areas`. `fill_line` writes the classes of one line
/// of the image, which must be below `classes`.
fn encode_classes(
    grid: &Grid,
    classes: usize,
    labels: &[String],
    mut fill_line: impl FnMut(usize, &mut [u16]) -> Result<(), OutputError>,
) -> Result<Vec<Value>, OutputError> {
    let mut counts = vec![0; classes];
    let bits = if classes <= 256 { Bits::Eight } else { Bits::Sixteen };
    let mask = maps::encode(grid.image_size(), bits, Compression::Balanced, |y, line| {
        fill_line(y, line)?;
        for run in line.chunk_by(u16::eq) {
            counts[usize::from(run[0])] += run.len() as u64;
        }
        Ok::<_, OutputError>(())
    })?;
    let pixels = counts.iter().sum::<u64>() as f64;
    let mut areas = Vec::new();
    for class in largest_classes(&counts) {
        let label = Value::Text(label_of(labels, class)?);
        let fraction = Value::Float((counts[class] as f64 / pixels) as f32);
        areas.push(Value::Struct(vec![label, fraction]));
    }
    Ok(vec![Value::Bytes(mask), Value::List(areas)])
}

fn matte(grid: &Grid, budget: &mut Budget) -> Result<Vec<Value>, OutputError> {
    let mask = encode_levels(grid.image_size(), Bits::Eight, PNG_BYTES_MAX, |y, line| {
        budget.spend(line.len())?;
        for (level, opacity) in line.iter_mut().zip(grid.line(y)) {
            *level = (255.0 * opacity.clamp(0.0, 1.0) + 0.5) as u16;
        }
        Ok(())
    })?;
    Ok(vec![Value::Bytes(mask)])
}

fn quantize_depth(grid: &Grid, budget: &mut Budget) -> Result<Vec<Value>, OutputError> {
    let depths = grid.without_padding();
    // The model chooses the size of this map, which may not compress, and is copied into the row.
    budget.reserve(depths.len(), 3 * size_of::<u16>())?;
    let (min, max) = range_of(depths.iter());
    let span = (f64::from(max) - f64::from(min)).max(f64::MIN_POSITIVE);
    let size = (depths.ncols() as u32, depths.nrows() as u32);
    let map = encode_levels(size, Bits::Sixteen, PNG_BYTES_MAX, |y, line| {
        budget.spend(line.len())?;
        for (level, depth) in line.iter_mut().zip(depths.row(y)) {
            let share = (f64::from(*depth) - f64::from(min)) / span;
            *level = (share * f64::from(u16::MAX)).round() as u16;
        }
        Ok(())
    })?;
    Ok(vec![Value::Bytes(map), Value::Float(min), Value::Float(max)])
}

/// Encodes opacities or depths quickly, and compresses them harder if the file exceeds `bytes_max`.
fn encode_levels(
    size: (u32, u32),
    bits: Bits,
    bytes_max: usize,
    mut fill_line: impl FnMut(usize, &mut [u16]) -> Result<(), OutputError>,
) -> Result<Vec<u8>, OutputError> {
    let file = maps::encode(size, bits, Compression::Fast, &mut fill_line)?;
    if file.len() <= bytes_max {
        return Ok(file);
    }
    drop(file);
    maps::encode(size, bits, Compression::Balanced, fill_line)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_map_that_would_not_fit_its_row_is_compressed_harder() {
        let draw_rings = |y: usize, line: &mut [u16]| {
            for (x, level) in line.iter_mut().enumerate() {
                *level = ((x * x + y * y) / 700 % 256) as u16;
            }
            Ok(())
        };
        let encode = |bytes_max| encode_levels((300, 300), Bits::Eight, bytes_max, draw_rings);
        let fast = encode(usize::MAX).unwrap();
        assert_eq!(encode(fast.len()).unwrap(), fast);
        let small = encode(fast.len() - 1).unwrap();
        assert!(small.len() < fast.len());
        assert_eq!(Map::decode(&small).unwrap(), Map::decode(&fast).unwrap());
    }
}
