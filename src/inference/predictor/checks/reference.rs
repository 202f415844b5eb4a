//! The reference's row for one image, with which the row of a candidate is compared.
//!
//! A job's own rows say too little for that. They may have only the best label, or no box at all.
//! So a reference has all labels, and the boxes well below the threshold.

use std::sync::Arc;

use dlc_image::{Geometry, InputImage, Padding, Plan, Samples, View};
use dlc_model::manifest::LABELS_MAX;
use dlc_model::postprocess::detection::DEFAULT_THRESHOLD;
use dlc_model::postprocess::{StopSignal, detection, maps};
use dlc_model::tensor::NamedTensors;
use dlc_rows::{Record, Value};
use dlc_types::job::OutputSpec;
use dlc_types::model::OutputKind;
use dlc_types::outcome::Outcome;

use super::CheckedModel;
use crate::model::{LoadedModel, RowSpec};

/// An image is blank if no color varies by more than this many of its 255 levels.
const BLANK_LEVELS_MAX: u8 = 4;
/// A box below this confidence is not confident, however low the job's threshold is.
const CONFIDENT_MIN: f32 = 0.25;
/// The thresholds at which an image's best box is sought. A lower threshold costs more.
const SEARCH_THRESHOLDS: [f32; 3] = [CONFIDENT_MIN, 0.01, 0.0];
/// The best candidates of an image have at least this share of its highest confidence.
const BEST_CANDIDATE_SHARE: f32 = 0.8;
/// A counterpart is sought down to this share of the confidence from which boxes are compared.
const COUNTERPART_SHARE: f32 = 0.3;

pub(super) struct Reference {
    view: Arc<View>,
    /// The job's specification, with the widened `top` and `threshold`.
    spec: RowSpec,
    row: Outcome,
    /// The thresholds for comparing boxes, or `None` if the model is not a detector.
    thresholds: Option<BoxThresholds>,
    has_content: bool,
}

/// The confidences above which the boxes of one image are compared.
#[derive(Clone, Copy)]
pub(super) struct BoxThresholds {
    pub(super) confident: f32,
    pub(super) best_candidates: f32,
}

impl Reference {
    /// Makes the reference from the CPU's `tensors` for `view`.
    pub(super) fn new(
        model: &LoadedModel,
        spec: &RowSpec,
        view: &Arc<View>,
        tensors: &NamedTensors,
        stop: &StopSignal,
    ) -> Reference {
        let make_row = |spec: &RowSpec| postprocess(model, spec, view, tensors, stop);
        let mut spec = spec.clone();
        let mut thresholds = None;
        let mut has_boxes = true;
        let kind = spec.output.kind;
        if kind.is_classifier() {
            spec.output.top = Some(LABELS_MAX as u32);
            spec.output.threshold = None;
        } else if kind == OutputKind::Detection {
            // Most images may lack the classes of `--classes`, and would then show nothing.
            spec.output.classes.clear();
            let threshold = spec.output.threshold.unwrap_or(DEFAULT_THRESHOLD);
            let confident = threshold.clamp(CONFIDENT_MIN, DEFAULT_THRESHOLD);
            let best = best_confidence(spec.clone(), make_row);
            has_boxes = best.is_some();
            let best_candidates = best.map_or(confident, |best| BEST_CANDIDATE_SHARE * best);
            spec.output.threshold = Some(COUNTERPART_SHARE * confident.min(best_candidates));
            thresholds = Some(BoxThresholds { confident, best_candidates });
        }
        let row = make_row(&spec);
        let has_content = has_boxes && has_content(kind, &row);
        Reference { view: view.clone(), spec, row, thresholds, has_content }
    }

    /// Has the CPU compute a generated image. Returns `None` if the model fails on it.
    pub(super) fn of_generated_image(checked: &CheckedModel) -> Option<Reference> {
        let CheckedModel { model, spec, context } = *checked;
        let input = &model.manifest.input;
        // The widest input of a model that takes panoramas needs gigabytes.
        let plan = Plan::new(input, (input.width.min(input.height), input.height));
        let (width, height) = plan.tensor_size();
        let image = InputImage::pattern(width, height);
        let view = Arc::new(View { image, geometry: Geometry::new(width, height) });
        let mut reference = None;
        let result = model.run_on_reference(&[view], spec, context, &mut |view, tensors| {
            reference = Some(Reference::new(model, spec, view, tensors, context.stop));
        });
        reference.filter(|reference| result.is_ok() && !reference.row.is_error())
    }

    /// Returns whether the result can show a difference: it is not empty, uniform or an error.
    pub(super) fn has_content(&self) -> bool {
        self.has_content
    }

    pub(super) fn view(&self) -> &Arc<View> {
        &self.view
    }

    pub(super) fn row(&self) -> &Outcome {
        &self.row
    }

    pub(super) fn output(&self) -> &OutputSpec {
        &self.spec.output
    }

    pub(super) fn box_thresholds(&self) -> BoxThresholds {
        self.thresholds.expect("the model is a detector")
    }

    /// Makes the row to compare, from other `tensors` of the same image.
    pub(super) fn row_of(
        &self,
        model: &LoadedModel,
        tensors: &NamedTensors,
        stop: &StopSignal,
    ) -> Outcome {
        postprocess(model, &self.spec, &self.view, tensors, stop)
    }
}

fn postprocess(
    model: &LoadedModel,
    spec: &RowSpec,
    view: &View,
    tensors: &NamedTensors,
    stop: &StopSignal,
) -> Outcome {
    model.postprocessor(spec).rows(vec![tensors.clone()], &[view.geometry], stop).remove(0)
}

/// Returns the confidence of an image's best box, if it has any box.
fn best_confidence(mut spec: RowSpec, make_row: impl Fn(&RowSpec) -> Outcome) -> Option<f32> {
    for threshold in SEARCH_THRESHOLDS {
        spec.output.threshold = Some(threshold);
        let found = detection::of_row(&make_row(&spec)).ok()?;
        if let Some(best) = found.boxes.first() {
            return Some(best.confidence);
        }
    }
    None
}

/// Returns whether `row` is neither an error, nor a uniform map, nor all zeros.
fn has_content(kind: OutputKind, row: &Outcome) -> bool {
    if kind.has_map() {
        let values = maps::values_of_row(kind, row).unwrap_or_default();
        return values.iter().any(|value| *value != values[0]);
    }
    let Ok(Record(values)) = Record::decode(row) else { return false };
    values.iter().flat_map(numbers_in).any(|number| number != 0.0)
}

/// Returns the numbers in a `value` and in its nested lists, in order.
pub(super) fn numbers_in(value: &Value) -> Vec<f32> {
    match value {
        Value::Float(number) => vec![*number],
        Value::Integer(number) => vec![*number as f32],
        Value::Floats(numbers) => numbers.values().collect(),
        Value::List(values) => values.iter().flat_map(numbers_in).collect(),
        _ => Vec::new(),
    }
}

/// Returns whether the image has about one color, apart from its padding.
pub(super) fn is_blank(InputImage { layout, bytes }: &InputImage) -> bool {
    let Samples::Pixels(channels) = layout.samples else { return false };
    let Padding { left, top, right, bottom } = layout.padding;
    let mut ranges = [(u8::MAX, u8::MIN); 3];
    for y in top..layout.height - bottom {
        for x in left..layout.width - right {
            let start = (y * layout.width + x) as usize * usize::from(channels);
            for (level, (min, max)) in bytes[start..][..channels.into()].iter().zip(&mut ranges) {
                *min = *level.min(min);
                *max = *level.max(max);
                if *max - *min > BLANK_LEVELS_MAX {
                    return false;
                }
            }
        }
    }
    true
}
