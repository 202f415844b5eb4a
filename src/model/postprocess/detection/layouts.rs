//! Reads the candidates for boxes from the outputs of each [`Layout`].

use ndarray::{Array2, ArrayView1, ArrayView2, s};

use crate::manifest::{Layout, Manifest, Role};
use crate::postprocess::budget::Budget;
use crate::postprocess::{OutputError, finite_values};
use crate::tensor::NamedTensors;
use crate::vector::{sigmoid, softmax};

/// A box above the threshold.
#[derive(Clone, Copy)]
pub(super) struct Candidate {
    pub(super) class: usize,
    pub(super) confidence: f32,
    /// `[x0, y0, x1, y1]`, in pixels of the input tensor.
    pub(super) corners: [f32; 4],
}

/// The candidates of one image.
pub(super) struct Decoded {
    pub(super) candidates: Vec<Candidate>,
    /// The number of queries or anchors from which they come.
    pub(super) queries: usize,
}

/// The tensors of one image.
pub(super) struct Outputs<'a> {
    pub(super) tensors: NamedTensors,
    pub(super) manifest: &'a Manifest,
}

impl Outputs<'_> {
    /// Returns the boxes above `threshold`. Relative boxes are fractions of `unit_square`.
    pub(super) fn decode(
        mut self,
        layout: Layout,
        unit_square: [f32; 4],
        threshold: f32,
        budget: &mut Budget,
    ) -> Result<Decoded, OutputError> {
        let boxes = match layout {
            Layout::Torchvision => self.join_lists()?,
            _ => self.matrix(Role::Boxes)?,
        };
        let boxes = if layout == Layout::Yolov8 { boxes.t() } else { boxes.view() };
        let mut candidates = Vec::new();
        let mut add = |(class, confidence): (usize, f32), corners| {
            if confidence > threshold {
                // The vector grows by doubling, and sorting it takes a copy.
                budget.reserve(1, 3 * size_of::<Candidate>())?;
                candidates.push(Candidate { class, confidence, corners });
            }
            Ok::<(), OutputError>(())
        };
        match layout {
            Layout::Detr | Layout::RtDetr => {
                let logits = self.logits(layout, boxes)?;
                for (query, logits) in boxes.outer_iter().zip(logits.outer_iter()) {
                    let corners = scale(from_center(query), unit_square);
                    if layout == Layout::Detr {
                        add(best_object_class(logits), corners)?;
                        continue;
                    }
                    // RT-DETR judges each class on its own, so one query can propose several.
                    for (class, logit) in logits.iter().enumerate() {
                        add((class, sigmoid(*logit)), corners)?;
                    }
                }
            }
            Layout::Yolov5 | Layout::Yolov8 => {
                let first_class = if layout == Layout::Yolov5 { 5 } else { 4 };
                self.check_classes(boxes.ncols().saturating_sub(first_class))?;
                for anchor in boxes.outer_iter() {
                    let (class, probability) = best(anchor.slice(s![first_class..]));
                    let objectness = if layout == Layout::Yolov5 { anchor[4] } else { 1.0 };
                    add((class, objectness * probability), from_center(anchor))?;
                }
            }
            Layout::EndToEnd | Layout::Torchvision => {
                self.check_columns(boxes, 6)?;
                // Exporters fill the unused rows with zeros or with -1.
                for found in boxes.outer_iter().filter(|found| found[4] > threshold) {
                    add((to_class(found[5])?, found[4]), [found[0], found[1], found[2], found[3]])?;
                }
            }
        }
        self.check_confidences(&candidates)?;
        Ok(Decoded { candidates, queries: boxes.nrows() })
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
        matrix.map_err(|_| OutputError::Shape { name, shape, expected: "a smaller one".into() })
    }

    /// Joins the three outputs of torchvision into the matrix of an end-to-end export. It ignores
    /// their shapes, in which a single box looks like a batch of one.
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
    fn logits(
        &mut self,
        layout: Layout,
        boxes: ArrayView2<f32>,
    ) -> Result<Array2<f32>, OutputError> {
        self.check_columns(boxes, 4)?;
        let logits = self.matrix(Role::Scores)?;
        if logits.nrows() != boxes.nrows() {
            return Err(self.shape_error(boxes, "one box per query")?);
        }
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

    /// A confidence above 1 shows that the output has another layout than the manifest says.
    fn check_confidences(&self, candidates: &[Candidate]) -> Result<(), OutputError> {
        // The margin is for quantized models.
        if candidates.iter().any(|candidate| candidate.confidence > 1.01) {
            return Err(OutputError::NotProbabilities(self.name(Role::Boxes)?.into()));
        }
        Ok(())
    }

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

/// Converts the first four values, a center and a size, to corners.
fn from_center(values: ArrayView1<f32>) -> [f32; 4] {
    let [x, y, width, height] = [values[0], values[1], values[2], values[3]];
    [x - width / 2.0, y - height / 2.0, x + width / 2.0, y + height / 2.0]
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
