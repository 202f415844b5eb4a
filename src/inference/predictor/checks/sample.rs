//! Compares a candidate's rows with the reference's rows, within the [`Limits`] of the candidate's
//! arithmetic.

use std::fmt;

use dlc_model::backend::{Execution, Processor};
use dlc_model::compare;
use dlc_model::compare::{BoxLimits, BoxMatch, Limits, Mismatch, Position, Prediction, record_max};
use dlc_model::postprocess::{classification, detection, embedding, maps};
use dlc_rows::Record;
use dlc_types::model::OutputKind;
use dlc_types::outcome::Outcome;

use super::reference::{BoxThresholds, Reference, numbers_in};

/// The number of images that must agree.
pub(super) const SAMPLE_IMAGES: usize = 8;
/// The relative error of an embedding. The cosine alone would miss a change of its length.
const EMBEDDING_ERROR_MAX: f64 = 0.15;
/// A label may become the best only if it had this share of the best probability. Among many
/// classes, all probabilities can be too small for [`Limits::probability`] to matter.
const NEAR_TIE_SHARE_MIN: f32 = 1.0 / 3.0;
const IOU_MIN: f32 = 0.5;
/// The share of the pixels of a mask or a map that may differ.
const CHANGED_SHARE_MAX: f64 = 0.02;
/// The relative error of the typical single value of a raw output.
const RAW_MEDIAN_ERROR_MAX: f32 = 0.25;
/// The changed pixels of the sample's maps, as a share of their foreground. Small objects could
/// vanish within [`CHANGED_SHARE_MAX`].
const CHANGED_FOREGROUND_MAX: f64 = 0.5;
/// Sampling ends after this many empty results, because it postprocesses each image twice.
const EMPTY_RESULTS_MAX: usize = 1_000;
/// Sampling for a GPU ends earlier, because the GPU waits while the CPU computes.
const EMPTY_RESULTS_MAX_FOR_GPU: usize = 32;
/// The most labels or boxes that are compared per image, which bounds the time for a hostile model.
const PREDICTIONS_MAX: usize = 1_000;

/// The worst differences among the images that were compared so far. `None` stands for a kind of
/// result that the rows do not have.
#[derive(Clone)]
pub(super) struct Sample {
    execution: Execution,
    images: usize,
    /// The number of images that did not count, although they are not blank.
    empty_results: usize,
    has_generated_image: bool,
    cosine_distance: Option<f64>,
    probability: Option<f64>,
    changed_pixels: Option<f64>,
    raw_error: Option<f64>,
    /// The shares of the changed pixels and of the foreground, each summed over the maps.
    changed_area: f64,
    foreground_area: f64,
    confident_boxes: BoxMatch,
    best_candidates: BoxMatch,
}

impl Sample {
    pub(super) fn new(execution: Execution) -> Sample {
        Sample {
            execution,
            images: 0,
            empty_results: 0,
            has_generated_image: false,
            cosine_distance: None,
            probability: None,
            changed_pixels: None,
            raw_error: None,
            changed_area: 0.0,
            foreground_area: 0.0,
            confident_boxes: BoxMatch::default(),
            best_candidates: BoxMatch::default(),
        }
    }

    fn limits(&self) -> Limits {
        Limits::of(self.execution.arithmetic)
    }

    /// Returns how many more images must agree.
    pub(super) fn missing(&self) -> usize {
        SAMPLE_IMAGES - self.images
    }

    /// Returns how many images the reference should compute next, if it has `found` suitable ones.
    /// Each empty result enlarges the later batches, so that they still use all cores.
    pub(super) fn next_batch_size(&self, found: usize) -> usize {
        let size = self.missing() - found + self.empty_results;
        size.min(self.empty_results_max() - self.empty_results)
    }

    pub(super) fn record_empty_results(&mut self, count: usize) {
        self.empty_results += count;
    }

    pub(super) fn is_hopeless(&self) -> bool {
        self.empty_results >= self.empty_results_max()
    }

    fn empty_results_max(&self) -> usize {
        match self.execution.processor {
            Processor::Cpu => EMPTY_RESULTS_MAX,
            Processor::Gpu => EMPTY_RESULTS_MAX_FOR_GPU,
        }
    }

    /// Returns `true` once, if no image has been compared by then.
    pub(super) fn take_need_for_generated_image(&mut self) -> bool {
        self.images == 0 && !std::mem::replace(&mut self.has_generated_image, true)
    }

    /// Adds the candidate's `rows` for the `references`. Fails if the sample then exceeds a limit.
    pub(super) fn add_all(
        &mut self,
        references: &[Reference],
        rows: &[Outcome],
    ) -> Result<(), Mismatch> {
        for (reference, row) in references.iter().zip(rows) {
            self.add(reference, row)?;
        }
        // Float32 computes rows before its sample is complete.
        if self.missing() == 0 || !self.execution.is_half() { self.check_totals() } else { Ok(()) }
    }

    fn add(&mut self, reference: &Reference, row: &Outcome) -> Result<(), Mismatch> {
        let rows = [row, reference.row()];
        let kind = reference.output().kind;
        match kind {
            OutputKind::Classification | OutputKind::MultiLabel => self.add_labels(rows)?,
            // A classifier may have an embedding too, so that follows below.
            OutputKind::Embedding => {}
            OutputKind::Detection => self.add_boxes(rows, reference.box_thresholds())?,
            OutputKind::Segmentation | OutputKind::Matting | OutputKind::Depth => {
                self.add_map(rows, kind)?
            }
            OutputKind::Raw | OutputKind::Answer => self.add_raw_outputs(rows, reference)?,
        }
        if embedding::is_included(reference.output()) {
            let [actual, expected] = decode(rows, embedding::of_row)?;
            let cosine = compare::embedding(&actual, &expected, self.limits().cosine)?;
            compare::output("embedding", &actual, &expected, EMBEDDING_ERROR_MAX)?;
            record_max(&mut self.cosine_distance, 1.0 - cosine);
        }
        self.images += 1;
        Ok(())
    }

    /// Checks the limits that apply to the whole sample, because one image may exceed them by
    /// chance.
    fn check_totals(&self) -> Result<(), Mismatch> {
        self.confident_boxes.allow(self.limits().unmatched_boxes)?;
        self.decisive_boxes().allow(self.limits().unmatched_boxes)?;
        if self.changed_area > CHANGED_FOREGROUND_MAX * self.foreground_area {
            return Err(Mismatch::Foreground(self.changed_area / self.foreground_area));
        }
        Ok(())
    }

    /// Returns the confident boxes, or the best candidates if there are too few confident boxes.
    fn decisive_boxes(&self) -> BoxMatch {
        let are_enough = self.confident_boxes.count >= SAMPLE_IMAGES;
        if are_enough { self.confident_boxes } else { self.best_candidates }
    }

    fn add_map(&mut self, rows: [&Outcome; 2], kind: OutputKind) -> Result<(), Mismatch> {
        let [actual, expected] = decode(rows, |row| maps::values_of_row(kind, row))?;
        let share = compare::map(kind, &actual, &expected, CHANGED_SHARE_MAX)?;
        record_max(&mut self.changed_pixels, share);
        self.changed_area += share;
        // If any value covers most of the map, it is the median.
        let background = vec![median(expected.clone()); expected.len()];
        self.foreground_area += compare::map(kind, &background, &expected, 1.0)?;
        Ok(())
    }

    fn add_labels(&mut self, rows: [&Outcome; 2]) -> Result<(), Mismatch> {
        let [actual, expected] = decode(rows, classification::ranking)?;
        for (one, other) in [(&actual, &expected), (&expected, &actual)] {
            let best = &one[..one.len().min(PREDICTIONS_MAX)];
            let all = Vec::from_iter(other.iter().cloned().map(Prediction::from));
            let difference = compare::ranking(best, &all, self.limits().probability)?;
            record_max(&mut self.probability, difference);
        }
        let (new_best, _) = &actual[0];
        let (old_best, highest) = &expected[0];
        // Scores without an activation may be negative.
        let lowest = highest.min(NEAR_TIE_SHARE_MIN * highest);
        if !expected.iter().any(|(label, probability)| label == new_best && *probability >= lowest)
        {
            return Err(Mismatch::Label { actual: new_best.clone(), expected: old_best.clone() });
        }
        Ok(())
    }

    fn add_boxes(
        &mut self,
        rows: [&Outcome; 2],
        thresholds: BoxThresholds,
    ) -> Result<(), Mismatch> {
        let found = decode(rows, detection::of_row)?;
        let pixels = f64::from(found[0].width) * f64::from(found[0].height);
        let mask_pixels_max = (CHANGED_SHARE_MAX * pixels) as u64;
        let position = match self.limits().box_pixels {
            Some(pixels) => Position::Pixels(pixels),
            None => Position::Overlap { iou_min: IOU_MIN, mask_pixels_max },
        };
        let limits = BoxLimits { confidence: self.limits().box_confidence, position };
        let [actual, expected] = found.map(|image| {
            Vec::from_iter(image.boxes.into_iter().take(PREDICTIONS_MAX).map(Prediction::from))
        });
        let BoxThresholds { confident, best_candidates } = thresholds;
        self.confident_boxes.add_image(&actual, &expected, confident.into(), limits);
        self.best_candidates.add_image(&actual, &expected, best_candidates.into(), limits);
        Ok(())
    }

    fn add_raw_outputs(
        &mut self,
        rows: [&Outcome; 2],
        reference: &Reference,
    ) -> Result<(), Mismatch> {
        let records = decode(rows, Record::decode)?;
        for (position, output) in reference.output().outputs.iter().enumerate() {
            let [actual, expected] =
                records.each_ref().map(|record| numbers_in(record.get(position)));
            let error = compare_floats(&output.name, &actual, &expected, self.limits())?;
            record_max(&mut self.raw_error, error);
        }
        Ok(())
    }
}

impl fmt::Display for Sample {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut figures = Vec::new();
        if let Some(difference) = self.probability {
            figures.push(format!("probabilities are within {difference:.3} of float32"));
        }
        if let Some(distance) = self.cosine_distance {
            figures.push(format!("the worst cosine to float32 is {:.4}", 1.0 - distance));
        }
        if let Some(share) = self.changed_pixels {
            figures.push(format!(
                "at least {:.1} % of the pixels agree with float32",
                100.0 * (1.0 - share)
            ));
        }
        if let Some(error) = self.raw_error {
            figures.push(format!("the outputs are within {:.1} % of float32", 100.0 * error));
        }
        if let BoxMatch { total: total @ 1.., unmatched, .. } = self.decisive_boxes() {
            figures.push(format!(
                "{} % of the boxes agree with float32",
                100 * (total - unmatched) / total
            ));
        }
        f.write_str(&figures.join(", and "))
    }
}

/// Decodes the row of the candidate and the row of the reference.
fn decode<'a, T>(
    rows: [&'a Outcome; 2],
    decode_row: impl Fn(&'a Outcome) -> Result<T, &'a str>,
) -> Result<[T; 2], Mismatch> {
    let [actual, expected] =
        rows.map(|row| decode_row(row).map_err(|reason| Mismatch::NoResult(reason.into())));
    Ok([actual?, expected?])
}

/// Compares a raw output of floats, and returns its relative error.
fn compare_floats(
    name: &str,
    actual: &[f32],
    expected: &[f32],
    limits: Limits,
) -> Result<f64, Mismatch> {
    let overall = compare::output(name, actual, expected, limits.output_error)?;
    // A few large values, such as coordinates among scores, can hide the loss of all others.
    let pairs = actual.iter().zip(expected).filter(|(_, expected)| **expected != 0.0);
    let error = median(pairs.map(|(actual, expected)| (actual / expected - 1.0).abs()).collect());
    if error > RAW_MEDIAN_ERROR_MAX {
        return Err(Mismatch::Output { name: name.into(), error: error.into() });
    }
    Ok(overall)
}

/// Returns the upper median of `values`, or 0 if there are no values.
fn median(mut values: Vec<f32>) -> f32 {
    if values.is_empty() {
        return 0.0;
    }
    let middle = values.len() / 2;
    *values.select_nth_unstable_by(middle, f32::total_cmp).1
}
