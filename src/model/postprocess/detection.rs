//! Rows with the boxes and labels of the objects in an image.

mod crops;
mod layouts;
pub mod tiles;

use dlc_image::{Geometry, Padding, Plan};
use dlc_protocol::job::OutputSpec;
use dlc_protocol::outcome::Outcome;
use dlc_table::{Column, ColumnType, Floats, Record, Schema, Value};

use self::layouts::{Candidate, Outputs};
use super::budget::Budget;
use super::{LABELED_ITEM_BYTES, OutputError, Postprocessor, StopSignal, label_of};
use crate::manifest::{Detector, Manifest};
use crate::tensor::NamedTensors;

/// The confidence that a box must exceed, unless the job has another threshold.
pub const DEFAULT_THRESHOLD: f32 = 0.5;
/// No coordinate of boxes that are fractions of the image reaches this. Those in pixels always do.
const NORMALIZED_EXTENT_MAX: f32 = 2.0;
/// Non-maximum suppression considers only this many of the best candidates, as in Ultralytics.
const CANDIDATES_MAX: usize = 30_000;

/// The objects in one image.
#[derive(Clone, Debug, PartialEq)]
pub struct Detections {
    /// The width of the upright, full-size image, in pixels.
    pub width: u32,
    /// Its height.
    pub height: u32,
    /// The most confident one comes first.
    pub boxes: Vec<Detection>,
}

/// One object.
#[derive(Clone, Debug, PartialEq)]
pub struct Detection {
    /// Its class.
    pub label: String,
    /// From 0 to 1.
    pub confidence: f32,
    /// `[x0, y0, x1, y1]`, in pixels of the upright, full-size image.
    pub corners: [f32; 4],
    /// The result of the second model, in a job that has one.
    pub crop: Option<Value>,
}

/// `crop` has the columns of the second model.
pub(super) fn schema(crop: Option<Schema>) -> Schema {
    let mut fields = vec![
        ("label".into(), ColumnType::Text),
        ("confidence".into(), ColumnType::Float),
        ("box".into(), ColumnType::list(ColumnType::Float)),
    ];
    fields.extend(crop.map(|crop| ("crop".into(), crops::field_type(crop))));
    Schema::new(vec![
        Column::new("width", 0, ColumnType::Integer),
        Column::new("height", 1, ColumnType::Integer),
        Column::new("boxes", 2, ColumnType::list(ColumnType::Struct(fields))),
    ])
}

/// Encodes the row of an image.
pub fn row(Detections { width, height, boxes }: Detections) -> Outcome {
    let to_value = |Detection { label, confidence, corners, crop }| {
        let corners = Value::Floats(Floats::new(&corners));
        let own = [Value::Text(label), Value::Float(confidence), corners];
        Value::Struct(own.into_iter().chain(crop).collect())
    };
    let boxes = Value::List(boxes.into_iter().map(to_value).collect());
    Record(vec![Value::Integer(width.into()), Value::Integer(height.into()), boxes]).encode()
}

/// Decodes the result of [`row`].
///
/// # Errors
/// Why the row has no boxes, as an error row would say it.
pub fn of_row(outcome: &Outcome) -> Result<Detections, &str> {
    let of_value = |value: &Value| match value {
        Value::Struct(fields)
            if let [
                Value::Text(label),
                Value::Float(confidence),
                Value::Floats(corners),
                rest @ ..,
            ] = &fields[..] =>
        {
            let corners = Vec::from_iter(corners.values()).try_into().ok()?;
            let crop = rest.first().cloned();
            Some(Detection { label: label.clone(), confidence: *confidence, corners, crop })
        }
        _ => None,
    };
    let of_record = |record: Record| match &record.0[..] {
        [Value::Integer(width), Value::Integer(height), Value::List(boxes), ..] => {
            Some(Detections {
                width: (*width).try_into().ok()?,
                height: (*height).try_into().ok()?,
                boxes: boxes.iter().map(of_value).collect::<Option<_>>()?,
            })
        }
        _ => None,
    };
    of_record(Record::decode(outcome)?).ok_or("the model returned no boxes")
}

/// The postprocessor of detectors.
pub(super) struct Decoder<'a> {
    manifest: &'a Manifest,
    threshold: f32,
}

impl<'a> Decoder<'a> {
    pub(super) fn new(spec: &OutputSpec, manifest: &'a Manifest) -> Decoder<'a> {
        Decoder { manifest, threshold: spec.threshold.unwrap_or(DEFAULT_THRESHOLD) }
    }

    fn decode(
        &self,
        tensors: NamedTensors,
        image: Geometry,
        budget: &mut Budget,
    ) -> Result<Detections, OutputError> {
        let Manifest { input, labels, detector, .. } = self.manifest;
        let detector = detector.ok_or(OutputError::Missing)?;
        let Detector { layout, iou, boxes_max, .. } = detector;
        let plan = Plan::new(input, image.size());
        let outputs = Outputs { tensors, manifest: self.manifest };
        let decoded =
            outputs.decode(layout, unit_square(&plan, &detector), self.threshold, budget)?;
        let mut candidates = decoded.candidates;
        let corners = candidates.iter().flat_map(|candidate| candidate.corners);
        let extent = corners.fold(0.0, f32::max);
        if !layout.has_relative_boxes() && 0.0 < extent && extent < NORMALIZED_EXTENT_MAX {
            return Err(OutputError::NormalizedBoxes);
        }
        candidates.sort_by(|a, b| b.confidence.total_cmp(&a.confidence));
        let count = boxes_max.map_or(decoded.queries, |count| count as usize);
        match iou {
            Some(iou) => {
                candidates =
                    suppress(&candidates, iou, detector.suppresses_across_classes, count, budget)?
            }
            None => candidates.truncate(count),
        }
        budget.reserve(candidates.len(), LABELED_ITEM_BYTES)?;
        let to_detection = |Candidate { class, confidence, corners }| {
            let mut corners = to_image_pixels(corners, &plan, image);
            // Each family's own pipeline does the same: transformers leaves boxes as they are.
            if !layout.has_relative_boxes() {
                corners = clip(corners, image);
            }
            Ok(Detection { label: label_of(labels, class)?, confidence, corners, crop: None })
        };
        let boxes = candidates.into_iter().map(to_detection).collect::<Result<_, OutputError>>()?;
        Ok(Detections { width: image.width, height: image.height, boxes })
    }
}

impl Postprocessor for Decoder<'_> {
    fn outputs(&self) -> Vec<&str> {
        let roles = self.manifest.detector.iter().flat_map(|detector| detector.layout.roles());
        let outputs = roles.filter_map(|role| self.manifest.output(*role));
        outputs.map(|output| output.name.as_str()).collect()
    }

    fn rows(
        &self,
        tensors: Vec<NamedTensors>,
        geometry: &[Geometry],
        stop: &StopSignal,
    ) -> Vec<Outcome> {
        let images = tensors.into_iter().zip(geometry);
        let detections =
            images.map(|(tensors, image)| self.decode(tensors, *image, &mut Budget::new(stop)));
        detections.map(|detections| detections.map_or_else(Outcome::from, row)).collect()
    }
}

/// Returns the corners, in pixels of the tensor, that the relative box `[0, 0, 1, 1]` stands for.
fn unit_square(plan: &Plan, detector: &Detector) -> [f32; 4] {
    let (width, height) = plan.tensor_size();
    let Padding { left, top, right, bottom } =
        if detector.ignores_padding { plan.padding() } else { Padding::default() };
    [left, top, width - right, height - bottom].map(|pixels| pixels as f32)
}

/// Greedy non-maximum suppression. `candidates` are sorted, best first.
fn suppress(
    candidates: &[Candidate],
    iou_max: f32,
    is_across_classes: bool,
    count_max: usize,
    budget: &mut Budget,
) -> Result<Vec<Candidate>, OutputError> {
    let mut kept: Vec<Candidate> = Vec::new();
    for candidate in candidates.iter().take(CANDIDATES_MAX) {
        if kept.len() == count_max {
            break;
        }
        budget.spend(kept.len())?;
        let covers = |better: &Candidate| {
            (is_across_classes || better.class == candidate.class)
                && iou(better.corners, candidate.corners) > iou_max
        };
        if !kept.iter().any(covers) {
            kept.push(*candidate);
        }
    }
    Ok(kept)
}

/// Returns the intersection over union of two boxes, or NaN if both are empty.
fn iou(a: [f32; 4], b: [f32; 4]) -> f32 {
    let intersection = intersection(a, b);
    intersection / (area(a) + area(b) - intersection)
}

fn area([x0, y0, x1, y1]: [f32; 4]) -> f32 {
    (x1 - x0).max(0.0) * (y1 - y0).max(0.0)
}

fn intersection(a: [f32; 4], b: [f32; 4]) -> f32 {
    area([a[0].max(b[0]), a[1].max(b[1]), a[2].min(b[2]), a[3].min(b[3])])
}

/// Undoes the padding or the crop, and the resizing, of corners in pixels of the input tensor.
fn to_image_pixels([x0, y0, x1, y1]: [f32; 4], plan: &Plan, image: Geometry) -> [f32; 4] {
    let [[x0, y0], [x1, y1]] = [[x0, y0], [x1, y1]].map(|corner| plan.to_image(corner));
    let [left, top] = [image.left, image.top].map(|pixels| pixels as f32);
    [left + x0, top + y0, left + x1, top + y1]
}

fn clip([x0, y0, x1, y1]: [f32; 4], image: Geometry) -> [f32; 4] {
    let clip_x = |x: f32| x.clamp(image.left as f32, image.left as f32 + image.width as f32);
    let clip_y = |y: f32| y.clamp(image.top as f32, image.top as f32 + image.height as f32);
    [clip_x(x0), clip_y(y0), clip_x(x1), clip_y(y1)]
}
