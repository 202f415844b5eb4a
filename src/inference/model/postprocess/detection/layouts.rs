//! Reads the candidates for boxes from the outputs of each [`Layout`].
//!
//! A *head* is what a YOLO model appends to each box: mask coefficients, keypoints or an angle.

use ndarray::{Array2, Array3, ArrayView1, ArrayView2, Axis, s};

use super::bounds::from_center;
use crate::manifest::{Detector, Layout, Manifest, Role, YoloHead};
use crate::postprocess::budget::Budget;
use crate::postprocess::{OutputError, finite_values};
use crate::tensor::NamedTensors;
use crate::vector::{sigmoid, softmax};

/// The bound that distinguishes normalized boxes from boxes in pixels. If all coordinates are below
/// it, they are taken to be fractions of the image.
const NORMALIZED_EXTENT_MAX: f32 = 2.0;

/// A box whose confidence exceeds the threshold, before non-maximum suppression.
#[derive(Clone, Copy)]
pub(super) struct Candidate {
    /// The index of the DETR query or YOLO anchor that has proposed the box.
    row: usize,
    pub(super) class: usize,
    pub(super) confidence: f32,
    /// The box `[x0, y0, x1, y1]`, in pixels of the input tensor. The angle of a rotated box is not
    /// applied yet.
    pub(super) bounds: [f32; 4],
}

/// What a detector proposes for one image.
pub(super) struct Proposals {
    /// The boxes above the confidence threshold, most confident first.
    pub(super) candidates: Vec<Candidate>,
    /// The mask coefficients, keypoints or angle that a [`YoloHead`] appends to each box,
    /// `[rows, values]`. Without a head, there are no columns.
    appended: Array2<f32>,
    /// The mask prototypes, `[count, height, width]`. The array is empty unless the head is
    /// [`YoloHead::Segment`].
    pub(super) prototypes: Array3<f32>,
}

impl Proposals {
    /// Returns the number of queries or anchors.
    pub(super) fn row_count(&self) -> usize {
        self.appended.nrows()
    }

    /// Returns the mask coefficients, the keypoints or the angle of `candidate`.
    pub(super) fn appended_values(&self, candidate: &Candidate) -> ArrayView1<'_, f32> {
        self.appended.row(candidate.row)
    }
}

/// A detector's output tensors for one image, with the settings that are needed to decode them.
pub(super) struct Outputs<'a> {
    pub(super) tensors: NamedTensors,
    pub(super) manifest: &'a Manifest,
    pub(super) detector: Detector,
    /// The box, in pixels of the input tensor, that the relative box `[0, 0, 1, 1]` stands for.
    pub(super) unit_square: [f32; 4],
}

impl Outputs<'_> {
    /// Returns the boxes whose confidence exceeds `threshold`.
    pub(super) fn decode(
        mut self,
        threshold: f32,
        budget: &mut Budget,
    ) -> Result<Proposals, OutputError> {
        let rows = match self.detector.layout {
            Layout::Torchvision | Layout::DFine => self.join_lists()?,
            Layout::Yolov8 => self.matrix(Role::Boxes)?.reversed_axes(),
            _ => self.matrix(Role::Boxes)?,
        };
        let prototypes = self.prototypes()?;
        let appended = self.detector.head.map_or(0, |head| head.value_count(prototypes.dim().0));
        let Some(box_columns) = rows.ncols().checked_sub(appended) else {
            let expected = format!("boxes that end with the {appended} values of their head");
            return Err(self.shape_error(rows.view(), &expected)?);
        };
        let mut candidates =
            self.find_candidates(rows.slice(s![.., ..box_columns]), threshold, budget)?;
        self.check_ranges(&candidates)?;
        candidates.sort_by(|a, b| b.confidence.total_cmp(&a.confidence));
        Ok(Proposals { candidates, appended: rows.slice_move(s![.., box_columns..]), prototypes })
    }

    /// Returns the candidates whose confidence exceeds `threshold`. `boxes` has one row per query
    /// or anchor, without the values that a [`YoloHead`] appends.
    fn find_candidates(
        &mut self,
        boxes: ArrayView2<f32>,
        threshold: f32,
        budget: &mut Budget,
    ) -> Result<Vec<Candidate>, OutputError> {
        let Outputs { detector, unit_square, .. } = *self;
        let mut candidates = Vec::new();
        let mut add = |row: usize, class: usize, confidence: f32| {
            if confidence > threshold {
                // The vector grows by doubling, and sorting it takes a copy.
                budget.reserve(1, 3 * size_of::<Candidate>())?;
                let bounds = read_bounds(boxes.row(row), &detector, unit_square);
                candidates.push(Candidate { row, class, confidence, bounds });
            }
            Ok::<(), OutputError>(())
        };
        match detector.layout {
            Layout::Detr => {
                for (row, logits) in self.logits(boxes)?.outer_iter().enumerate() {
                    let (class, confidence) = best_object_class(logits);
                    add(row, class, confidence)?;
                }
            }
            // These models judge each class on its own, so one query can propose several classes.
            Layout::RtDetr | Layout::RfDetr => {
                for ((row, class), logit) in self.logits(boxes)?.indexed_iter() {
                    add(row, class, sigmoid(*logit))?;
                }
            }
            Layout::Yolov5 => {
                self.check_classes(boxes.ncols().saturating_sub(5))?;
                for (row, anchor) in boxes.outer_iter().enumerate() {
                    let (class, probability) = best(anchor.slice(s![5..]));
                    add(row, class, anchor[4] * probability)?;
                }
            }
            Layout::Yolov8 => {
                self.check_classes(boxes.ncols().saturating_sub(4))?;
                let scores = boxes.slice(s![.., 4..]);
                // A tensor without anchors may claim any number of classes.
                if scores.is_empty() {
                    return Ok(Vec::new());
                }
                // The scores of one class are contiguous, so all anchors are compared at once.
                let higher = |best: &f32, next: &f32| if next > best { *next } else { *best };
                let highest = scores.fold_axis(Axis(1), f32::MIN, higher);
                for (row, probability) in highest.into_iter().enumerate() {
                    if probability > threshold {
                        add(row, best(scores.row(row)).0, probability)?;
                    }
                }
            }
            Layout::EndToEnd | Layout::UltralyticsDetr | Layout::Torchvision | Layout::DFine => {
                // Each row has four coordinates, a confidence and a class.
                self.check_columns(boxes, 6)?;
                for (row, found) in boxes.outer_iter().enumerate() {
                    // Exporters fill the unused rows with zeros, or with the invalid class -1.
                    if found[4] > threshold {
                        add(row, to_class(found[5])?, found[4])?;
                    }
                }
            }
        }
        Ok(candidates)
    }

    fn prototypes(&mut self) -> Result<Array3<f32>, OutputError> {
        if self.detector.head != Some(YoloHead::Segment) {
            return Ok(Array3::zeros((0, 0, 0)));
        }
        let name = self.name(Role::Prototypes)?.to_string();
        let tensor = self.tensors.remove(&name).ok_or(OutputError::Missing)?;
        let [count @ (1..), height @ (1..), width @ (1..)] = tensor.shape[..] else {
            return Err(OutputError::shape(&name, &tensor, "[prototypes, height, width]"));
        };
        let planes = Array3::from_shape_vec((count, height, width), finite_values(&name, tensor)?);
        Ok(planes.expect("a tensor has as many values as its shape says"))
    }

    fn name(&self, role: Role) -> Result<&str, OutputError> {
        Ok(&self.manifest.output(role).ok_or(OutputError::Missing)?.name)
    }

    fn matrix(&mut self, role: Role) -> Result<Array2<f32>, OutputError> {
        let name = self.name(role)?.to_string();
        let tensor = self.tensors.remove(&name).ok_or(OutputError::Missing)?;
        let [rows, columns] = tensor.shape[..] else {
            return Err(OutputError::shape(&name, &tensor, "a matrix"));
        };
        let matrix = Array2::from_shape_vec((rows, columns), finite_values(&name, tensor)?);
        let shape = vec![rows, columns];
        // ndarray refuses a dimension above `isize::MAX`, even if the other dimension is zero.
        matrix.map_err(|_| OutputError::Shape { name, shape, expected: "a smaller one".into() })
    }

    /// Joins the three outputs of torchvision or D-FINE into one matrix, whose rows have four
    /// coordinates, a confidence and a class. The outputs are read as flat lists, because their
    /// shapes are ambiguous: a dimension for a single box looks like a batch dimension.
    fn join_lists(&mut self) -> Result<Array2<f32>, OutputError> {
        let mut values = |role| {
            let name = self.name(role)?.to_string();
            finite_values(&name, self.tensors.remove(&name).ok_or(OutputError::Missing)?)
        };
        let corners = values(Role::Boxes)?;
        let scores = values(Role::Scores)?;
        let classes = values(Role::Classes)?;
        if corners.len() != 4 * scores.len() || classes.len() != scores.len() {
            let name = self.name(Role::Boxes)?.into();
            let expected = "four corners for each score and class".into();
            return Err(OutputError::Shape { name, shape: vec![corners.len()], expected });
        }
        Ok(Array2::from_shape_fn((scores.len(), 6), |(row, column)| match column {
            0..4 => corners[4 * row + column],
            4 => scores[row],
            _ => classes[row],
        }))
    }

    /// Returns the logits that belong to the `boxes` of a DETR-like model.
    fn logits(&mut self, boxes: ArrayView2<f32>) -> Result<Array2<f32>, OutputError> {
        self.check_columns(boxes, 4)?;
        let logits = self.matrix(Role::Scores)?;
        if logits.nrows() != boxes.nrows() {
            return Err(self.shape_error(boxes, "one box per query")?);
        }
        let layout = self.detector.layout;
        let labels = self.manifest.labels.len();
        // RF-DETR gives a fine-tuned model one more logit than it has classes, and never trains it.
        if layout == Layout::RfDetr && labels > 0 && logits.ncols() == labels + 1 {
            return Ok(logits.slice_move(s![.., ..labels]));
        }
        // The last logit of DETR means "no object", and has no label.
        self.check_classes(logits.ncols().saturating_sub((layout == Layout::Detr).into()))?;
        Ok(logits)
    }

    fn check_columns(&self, boxes: ArrayView2<f32>, columns: usize) -> Result<(), OutputError> {
        if boxes.ncols() != columns {
            return Err(self.shape_error(boxes, &format!("[boxes, {columns}]"))?);
        }
        Ok(())
    }

    fn check_classes(&self, actual: usize) -> Result<(), OutputError> {
        let expected = self.manifest.labels.len();
        if actual == 0 || expected != 0 && expected != actual {
            return Err(OutputError::LabelCount { expected: expected.max(1), actual });
        }
        Ok(())
    }

    /// Refuses values which show that the output has another layout than the manifest says.
    fn check_ranges(&self, candidates: &[Candidate]) -> Result<(), OutputError> {
        // The margin is for quantized models.
        if candidates.iter().any(|candidate| candidate.confidence > 1.01) {
            return Err(OutputError::NotProbabilities(self.name(Role::Boxes)?.into()));
        }
        let extent = candidates.iter().flat_map(|candidate| candidate.bounds).fold(0.0, f32::max);
        let needs_pixels = !self.detector.layout.has_relative_boxes();
        if needs_pixels && 0.0 < extent && extent < NORMALIZED_EXTENT_MAX {
            return Err(OutputError::NormalizedBoxes);
        }
        Ok(())
    }

    /// Builds the error for `boxes` of the wrong shape, and returns it as `Ok`. Fails only if the
    /// manifest names no output for boxes.
    fn shape_error(
        &self,
        boxes: ArrayView2<f32>,
        expected: &str,
    ) -> Result<OutputError, OutputError> {
        let name = self.name(Role::Boxes)?.into();
        Ok(OutputError::Shape { name, shape: boxes.shape().into(), expected: expected.into() })
    }
}

/// Returns the class that a query of DETR proposes, and its confidence. The last class means that
/// there is no object.
fn best_object_class(logits: ArrayView1<f32>) -> (usize, f32) {
    let mut probabilities = logits.to_vec();
    softmax(&mut probabilities);
    probabilities.pop();
    best(ArrayView1::from(&probabilities))
}

/// Returns the index and the value of the first maximum.
fn best(scores: ArrayView1<f32>) -> (usize, f32) {
    let better = |best: (usize, f32), next: (usize, f32)| if next.1 > best.1 { next } else { best };
    scores.iter().copied().enumerate().fold((0, f32::MIN), better)
}

/// Converts the first four values of `row` to `[x0, y0, x1, y1]` in pixels of the input tensor.
/// `unit_square` is the box in pixels that the relative coordinates `[0, 0, 1, 1]` stand for.
fn read_bounds(row: ArrayView1<f32>, detector: &Detector, unit_square: [f32; 4]) -> [f32; 4] {
    let values = [row[0], row[1], row[2], row[3]];
    let has_corners =
        matches!(detector.layout, Layout::EndToEnd | Layout::Torchvision | Layout::DFine)
            && detector.head != Some(YoloHead::Obb);
    let bounds = if has_corners { values } else { from_center(values) };
    if detector.layout.has_relative_boxes() { scale(bounds, unit_square) } else { bounds }
}

fn scale([x0, y0, x1, y1]: [f32; 4], [left, top, right, bottom]: [f32; 4]) -> [f32; 4] {
    let to_x = |x: f32| left + x * (right - left);
    let to_y = |y: f32| top + y * (bottom - top);
    [to_x(x0), to_y(y0), to_x(x1), to_y(y1)]
}

fn to_class(value: f32) -> Result<usize, OutputError> {
    let class = value as usize;
    if class as f32 == value { Ok(class) } else { Err(OutputError::Unlabeled(value.to_string())) }
}
