//! Rows with the boxes and labels of the objects in an image.

mod bounds;
mod crops;
mod detail;
mod layouts;
mod masks;
mod rotated;
mod run_length;
mod suppression;
pub mod tiles;

use dlc_image::{Geometry, Padding, Plan};
use dlc_rows::{Column, ColumnType, Floats, Record, Schema, Value};
use dlc_types::job::{BoxField, OutputSpec};
use dlc_types::outcome::Outcome;

pub(crate) use self::bounds::iou;
use self::bounds::{clip, enclose};
pub use self::detail::{BoxDetail, Keypoint};
use self::layouts::{Candidate, Outputs, Proposals};
use self::masks::MaskDecoder;
use self::rotated::RotatedBox;
pub(crate) use self::run_length::mask_overlap;
use super::budget::Budget;
use super::{LABELED_ITEM_BYTES, OutputError, Postprocessor, StopSignal, label_of};
use crate::manifest::{Detector, Manifest, YoloHead};
use crate::tensor::NamedTensors;

/// The confidence that a box must exceed, unless the job has another threshold.
pub const DEFAULT_THRESHOLD: f32 = 0.5;
/// The memory that a keypoint takes on its way into a row, in bytes.
const KEYPOINT_BYTES: usize = 256;

/// The objects in one image.
#[derive(Clone, Debug, PartialEq)]
pub struct Detections {
    /// The width of the upright, full-size image, in pixels.
    pub width: u32,
    /// The height of the upright, full-size image, in pixels.
    pub height: u32,
    /// The detected objects, most confident first.
    pub boxes: Vec<Detection>,
}

/// An object that a detector has found.
#[derive(Clone, Debug, PartialEq)]
pub struct Detection {
    /// The object's class.
    pub label: String,
    /// The detector's confidence, from 0 to 1.
    pub confidence: f32,
    /// The bounding box `[x0, y0, x1, y1]`, in pixels of the upright, full-size image.
    pub bounds: [f32; 4],
    /// The instance mask, the keypoints or the corners of a rotated box, if the model has them.
    pub detail: Option<BoxDetail>,
    /// The second model's result for the crop of this box, in a job with `--each-box`.
    pub crop: Option<Value>,
}

impl Detection {
    fn into_value(self) -> Value {
        let bounds = Value::Floats(Floats::new(&self.bounds));
        let mut fields = vec![Value::Text(self.label), Value::Float(self.confidence), bounds];
        fields.extend(self.detail.map(BoxDetail::into_value));
        fields.extend(self.crop);
        Value::Struct(fields)
    }

    fn from_value(value: &Value) -> Option<Detection> {
        let Value::Struct(fields) = value else { return None };
        let [Value::Text(label), Value::Float(confidence), Value::Floats(bounds), rest @ ..] =
            &fields[..]
        else {
            return None;
        };
        // The detail and the crop are both optional. Only the crop is a struct, which tells them
        // apart.
        let detail = rest.first().and_then(BoxDetail::from_value);
        let crop = rest.last().filter(|field| matches!(field, Value::Struct(_))).cloned();
        let bounds = Vec::from_iter(bounds.values()).try_into().ok()?;
        Some(Detection { label: label.clone(), confidence: *confidence, bounds, detail, crop })
    }
}

/// Returns the columns of a detector. `field` says whether each box also has a mask, keypoints or
/// corners. `crop` has the columns of the model that `--each-box` runs on each box, if any.
pub(super) fn schema(field: Option<BoxField>, crop: Option<Schema>) -> Schema {
    let mut fields = vec![
        ("label".into(), ColumnType::Text),
        ("confidence".into(), ColumnType::Float),
        ("box".into(), ColumnType::list(ColumnType::Float)),
    ];
    fields.extend(field.map(|field| (field.name().into(), detail::field_type(field))));
    fields.extend(crop.map(|crop| ("crop".into(), crops::field_type(crop))));
    let boxes = Column::new("boxes", 2, ColumnType::list(ColumnType::Struct(fields)));
    Schema::new(vec![
        Column::new("width", 0, ColumnType::Integer),
        Column::new("height", 1, ColumnType::Integer),
        Column { has_boxes: true, ..boxes },
    ])
}

/// Encodes the row of an image.
pub fn row(Detections { width, height, boxes }: Detections) -> Outcome {
    let boxes = Value::List(boxes.into_iter().map(Detection::into_value).collect());
    Record(vec![Value::Integer(width.into()), Value::Integer(height.into()), boxes]).encode()
}

/// Decodes the result of [`row`].
///
/// # Errors
/// The message of an error row, or a message that the row has no boxes.
pub fn of_row(outcome: &Outcome) -> Result<Detections, &str> {
    of_record(&Record::decode(outcome)?).ok_or("the model returned no boxes")
}

fn of_record(record: &Record) -> Option<Detections> {
    let [Value::Integer(width), Value::Integer(height), Value::List(boxes), ..] = &record.0[..]
    else {
        return None;
    };
    Some(Detections {
        width: (*width).try_into().ok()?,
        height: (*height).try_into().ok()?,
        boxes: boxes.iter().map(Detection::from_value).collect::<Option<_>>()?,
    })
}

/// The postprocessor of detectors.
pub(super) struct Decoder<'a> {
    manifest: &'a Manifest,
    threshold: f32,
    /// See [`OutputSpec::classes`].
    classes: &'a [String],
}

impl<'a> Decoder<'a> {
    pub(super) fn new(spec: &'a OutputSpec, manifest: &'a Manifest) -> Decoder<'a> {
        let threshold = spec.threshold.unwrap_or(DEFAULT_THRESHOLD);
        Decoder { manifest, threshold, classes: &spec.classes }
    }

    fn keeps(&self, class: usize) -> bool {
        // A class without a label is kept, so that its image gets an error row.
        let is_wanted = |label| self.classes.binary_search(&label).is_ok();
        self.classes.is_empty() || label_of(&self.manifest.labels, class).map_or(true, is_wanted)
    }

    fn decode(
        &self,
        tensors: NamedTensors,
        image: Geometry,
        budget: &mut Budget,
    ) -> Result<Detections, OutputError> {
        let Manifest { input, labels, detector, .. } = self.manifest;
        let detector = detector.ok_or(OutputError::Missing)?;
        let plan = Plan::new(input, image.size());
        let unit_square = unit_square(&plan, &detector);
        let outputs = Outputs { tensors, manifest: self.manifest, detector, unit_square };
        let proposals = outputs.decode(self.threshold, budget)?;
        let mut selected = suppression::select(&proposals, &detector, budget)?;
        // This follows the suppression, so that `--classes` only removes boxes, and adds none.
        selected.retain(|candidate| self.keeps(candidate.class));
        budget.reserve(selected.len(), LABELED_ITEM_BYTES)?;

        let mut boxes = Vec::new();
        for candidate in &selected {
            let bounds = to_image_pixels(candidate.bounds, &plan, image);
            boxes.push(Detection {
                label: label_of(labels, candidate.class)?,
                confidence: candidate.confidence,
                bounds: if detector.layout.clips_boxes() { clip(bounds, image) } else { bounds },
                detail: None,
                crop: None,
            });
        }
        if let Some(head) = detector.head {
            add_details(boxes.iter_mut().zip(&selected), head, &proposals, &plan, image, budget)?;
        }
        Ok(Detections { width: image.width, height: image.height, boxes })
    }
}

impl Postprocessor for Decoder<'_> {
    fn outputs(&self) -> Vec<&str> {
        let roles = self.manifest.detector.iter().flat_map(Detector::roles);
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

/// Gives each of the `boxes` the mask, the keypoints or the corners that the YOLO model has
/// predicted with it.
fn add_details<'a>(
    boxes: impl Iterator<Item = (&'a mut Detection, &'a Candidate)>,
    head: YoloHead,
    proposals: &Proposals,
    plan: &Plan,
    image: Geometry,
    budget: &mut Budget,
) -> Result<(), OutputError> {
    assert_eq!((image.left, image.top), (0, 0), "a model with a head never runs on tiles");
    match head {
        YoloHead::Segment => {
            let masks = MaskDecoder::new(&proposals.prototypes, plan, image, budget)?;
            for (found, candidate) in boxes {
                let coefficients = proposals.appended_values(candidate);
                found.detail =
                    Some(BoxDetail::Mask(masks.decode(coefficients, found.bounds, budget)?));
            }
        }
        YoloHead::Pose([count, values_per_point]) => {
            for (found, candidate) in boxes {
                budget.reserve(count.into(), KEYPOINT_BYTES)?;
                let values = proposals.appended_values(candidate).to_vec();
                let points = values.chunks(values_per_point.into());
                let points = points.map(|point| to_keypoint(point, plan, image));
                found.detail = Some(BoxDetail::Keypoints(points.collect()));
            }
        }
        YoloHead::Obb => {
            for (found, candidate) in boxes {
                let angle = proposals.appended_values(candidate)[0];
                let corners = RotatedBox::new(candidate.bounds, angle).corners_in_image(plan);
                let [first, others @ ..] = corners.map(|[x, y]| [x, y, x, y]);
                found.bounds = clip(others.into_iter().fold(first, enclose), image);
                found.detail = Some(BoxDetail::Corners(corners));
            }
        }
    }
    Ok(())
}

/// Converts `values` (x and y in pixels of the input tensor, and optionally a confidence) to a
/// keypoint in the image. As in Ultralytics, a keypoint outside the image is clamped to its edge.
fn to_keypoint(values: &[f32], plan: &Plan, image: Geometry) -> Keypoint {
    let [x, y] = plan.to_image([values[0], values[1]]);
    Keypoint {
        x: x.clamp(0.0, image.width as f32),
        y: y.clamp(0.0, image.height as f32),
        confidence: values.get(2).copied().unwrap_or(1.0),
    }
}

/// Converts a box from pixels of the input tensor to pixels of the full image, undoing the padding,
/// cropping and resizing.
fn to_image_pixels([x0, y0, x1, y1]: [f32; 4], plan: &Plan, image: Geometry) -> [f32; 4] {
    let [[x0, y0], [x1, y1]] = [[x0, y0], [x1, y1]].map(|corner| plan.to_image(corner));
    let [left, top] = [image.left, image.top].map(|pixels| pixels as f32);
    [left + x0, top + y0, left + x1, top + y1]
}
