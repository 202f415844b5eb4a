//! Compares the boxes of a detection job with true boxes, by the metrics of COCO
//! (<https://cocodataset.org/#detection-eval>).
//!
//! The results are those of pycocotools' `COCOeval` for `bbox`, with `imgIds` set to the images
//! that have a row. Rows are streamed. Memory grows by 24 bytes per detection.

mod annotations;
pub mod findings;
mod gallery;
mod matching;
mod pairing;
mod pitfalls;
mod precision;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use dlc_model::postprocess::detection;
use dlc_model::postprocess::detection::Detections;
use dlc_types::row::{Row, RowImage};
use dlc_types::source::address::redact;

pub use self::annotations::{Annotations, AnnotationsError, AnnotationsProblem};
pub use self::gallery::{BoxKind, DrawnBox, DrawnImage, Gallery};
pub use self::matching::Rectangle;
use self::matching::{AREA_RANGES, TrueBox};
use self::pairing::{Pair, Pairing};
pub use self::pitfalls::Pitfalls;
use self::precision::{ClassAccumulator, Precisions, ScoredBox};
use crate::job::{EndedJob, EvaluationError};
use crate::summary::{Obstacle, RowsSummary};

/// The highest `--threshold` that is suitable for measuring mAP. A job with a higher threshold
/// lacks boxes that would raise its mAP noticeably.
pub const THRESHOLD_MAX: f32 = 0.05;
/// The minimum confidence of drawn boxes if the job's threshold is at most [`THRESHOLD_MAX`]. Most
/// boxes of such a job are noise.
const CONFIDENT: f32 = 0.5;

/// A count of the rows or images that have the same problem, with one example for a warning.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Tally {
    /// The number of rows or images.
    pub count: u64,
    /// The file name of the first row or image.
    pub example: String,
}

impl Tally {
    fn add(&mut self, file: &str) {
        if self.count == 0 {
            self.example = redact(file);
        }
        self.count += 1;
    }
}

/// Mean average precisions from 0 to 1. Each is `None` if there is no true box in its range of
/// object sizes, or if it is [`Withheld`].
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Metrics {
    /// The mean over the classes and the IoU thresholds 0.50, 0.55, … 0.95.
    pub map: Option<f64>,
    /// The mAP at the IoU threshold 0.50.
    pub map50: Option<f64>,
    /// The mAP at the IoU threshold 0.75.
    pub map75: Option<f64>,
    /// The mAP for objects of up to 32² pixels.
    pub small: Option<f64>,
    /// The mAP for objects of 32² to 96² pixels.
    pub medium: Option<f64>,
    /// The mAP for objects of at least 96² pixels.
    pub large: Option<f64>,
}

/// The results for a class that has true boxes.
#[derive(Clone, Debug, PartialEq)]
pub struct ClassPrecision {
    /// The name of the class.
    pub label: String,
    /// The number of the class's true boxes in the evaluated images, without crowd regions.
    pub support: u64,
    /// The average precision from 0 to 1, as the mean over the IoU thresholds.
    pub ap: Option<f64>,
    /// The average precision at the IoU threshold 0.50.
    pub ap50: Option<f64>,
    /// The share of the detections that match a true box at the IoU threshold 0.50. It is given
    /// only in place of the average precision, for [`Withheld::HighThreshold`].
    pub precision: Option<f64>,
    /// The share of the true boxes that are matched, likewise.
    pub recall: Option<f64>,
}

/// Why a comparison has no average precision.
#[derive(Clone, Debug, PartialEq)]
pub enum Withheld {
    /// The rows lack the boxes below this confidence, which would raise the mAP.
    HighThreshold(f32),
    /// The overlap of the boxes means nothing, for this reason.
    UnfitBoxes(String),
}

/// What the rows and the annotations do not have in common.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Mismatches {
    /// Annotated images without a row. They do not count.
    pub missing: Tally,
    /// Rows of images that the annotations lack. They do not count.
    pub unannotated: Tally,
    /// Rows that match only by a base name that several rows or images have. They do not count.
    pub ambiguous: Tally,
    /// Rows of an image that an earlier row has matched. They do not count.
    pub repeated: Tally,
    /// Error rows of annotated images. They count as images without detections.
    pub errors: Tally,
    /// Images whose size differs from the annotated size. They are evaluated without rescaling.
    pub resized: Tally,
    /// The number of boxes of each predicted label that the annotations lack. They do not count.
    pub foreign_labels: BTreeMap<String, u64>,
}

/// How well the boxes of a job match the ground truth.
#[derive(Clone, Debug)]
pub struct Comparison {
    /// The number of annotated images that have a row.
    pub images: u64,
    /// The number of detections in the evaluated images.
    pub detections: u64,
    /// The average precisions, averaged over the classes.
    pub metrics: Metrics,
    /// Why there are no average precisions.
    pub withheld: Option<Withheld>,
    /// The results of each class that has true boxes, sorted by name.
    pub classes: Vec<ClassPrecision>,
    /// The problems in matching the job's rows with the annotations, such as images without a row,
    /// or labels that the annotations lack.
    pub mismatches: Mismatches,
    /// The images whose boxes the metric misjudges.
    pub pitfalls: Pitfalls,
    /// The images with the most mistakes.
    pub gallery: Gallery,
}

impl Comparison {
    /// Returns the titles of the two figures that describe each class, and the function that
    /// selects them.
    pub fn class_figures(&self) -> ([&'static str; 2], SelectFigures) {
        match self.withheld {
            Some(Withheld::HighThreshold(_)) => {
                (["Precision", "Recall"], |class| [class.precision, class.recall])
            }
            _ => (["AP", "AP50"], |class| [class.ap, class.ap50]),
        }
    }
}

/// Selects two figures of a class.
pub type SelectFigures = fn(&ClassPrecision) -> [Option<f64>; 2];

/// What a job has detected, regardless of any annotations.
#[derive(Clone, Debug, Default)]
pub struct Overview {
    /// The number of boxes per label with a confidence of at least [`drawn_confidence_min`].
    pub boxes: BTreeMap<String, u64>,
    /// The error rows.
    pub errors: Tally,
    /// The first images of the job, preferring images with a box to draw.
    pub gallery: Gallery,
}

/// Returns the confidence below which the job has no boxes.
pub fn threshold(summary: &RowsSummary) -> f32 {
    summary.output.threshold.unwrap_or_default()
}

/// Returns the minimum confidence of the boxes that a [`Gallery`] shows for the job.
pub fn drawn_confidence_min(summary: &RowsSummary) -> f32 {
    let threshold = threshold(summary);
    if threshold > THRESHOLD_MAX { threshold } else { CONFIDENT }
}

/// Counts the boxes of an ended detection job, and selects images to draw.
///
/// # Errors
/// The job's rows cannot be read.
pub fn survey<J: EndedJob>(job: &mut J, summary: &RowsSummary) -> Result<Overview, J::Error> {
    let confidence_min = drawn_confidence_min(summary);
    let mut overview = Overview::default();
    job.for_each_row("evaluate", |row| {
        let Some(detections) = sorted_detections(&row) else {
            overview.errors.add(&row.file);
            return Ok(());
        };
        overview.gallery.offer(DrawnImage::new(row.image(), &detections, confidence_min));
        for found in detections.boxes.into_iter().filter(|found| found.confidence >= confidence_min)
        {
            *overview.boxes.entry(found.label).or_default() += 1;
        }
        Ok(())
    })?;
    Ok(overview)
}

/// Compares the rows of an ended detection job with `annotations`. It reads the rows twice.
///
/// # Errors
/// No row is of an annotated image, or the rows mix models or cannot be read.
pub fn compare<J: EndedJob>(
    job: &mut J,
    summary: &RowsSummary,
    annotations: &Annotations,
) -> Result<Comparison, J::Error> {
    // The row of a vanished input counts only if the annotations still have its image.
    if let Some(obstacle @ (Obstacle::OtherModel | Obstacle::Concatenated)) = summary.obstacle {
        return Err(EvaluationError::from(obstacle).into());
    }
    let mut evaluator = Evaluator::new(annotations, drawn_confidence_min(summary));
    job.for_each_row("matching names", |row| {
        evaluator.pairing.record(&row.file);
        Ok(())
    })?;
    job.for_each_row("evaluate", |row| {
        evaluator.add(row.image(), sorted_detections(&row).as_ref());
        Ok(())
    })?;
    let comparison = evaluator.finish(summary);
    if comparison.images == 0 {
        let Mismatches { missing, unannotated, ambiguous, .. } = comparison.mismatches;
        let row = if ambiguous.count > 0 { ambiguous.example } else { unannotated.example };
        return Err(EvaluationError::NoAnnotatedRow {
            origin: summary.origin.clone(),
            row,
            image: missing.example,
        }
        .into());
    }
    Ok(comparison)
}

/// Returns the boxes of a row, the most confident first, or `None` for an error row.
fn sorted_detections(row: &Row) -> Option<Detections> {
    let mut detections = detection::of_row(&row.outcome).ok()?;
    detections.boxes.sort_by(|left, right| right.confidence.total_cmp(&left.confidence));
    Some(detections)
}

/// The boxes of one image and class.
#[derive(Default)]
struct ClassBoxes {
    truths: Vec<TrueBox>,
    detections: Vec<ScoredBox>,
}

/// Builds a [`Comparison`] from rows in any order.
struct Evaluator<'a> {
    annotations: &'a Annotations,
    pairing: Pairing<'a>,
    drawn_confidence_min: f32,
    /// Whether each annotated image has been matched with a row.
    has_row: Vec<bool>,
    classes: Vec<ClassAccumulator>,
    detections: u64,
    mismatches: Mismatches,
    pitfalls: Pitfalls,
    gallery: Gallery,
}

impl<'a> Evaluator<'a> {
    fn new(annotations: &'a Annotations, drawn_confidence_min: f32) -> Evaluator<'a> {
        Evaluator {
            annotations,
            pairing: Pairing::new(annotations),
            drawn_confidence_min,
            has_row: vec![false; annotations.images.len()],
            classes: vec![ClassAccumulator::default(); annotations.classes.len()],
            detections: 0,
            mismatches: Mismatches::default(),
            pitfalls: Pitfalls::default(),
            gallery: Gallery::default(),
        }
    }

    /// Adds a row. `detections` is sorted by descending confidence, or is `None` for an error row.
    fn add(&mut self, input: RowImage, detections: Option<&Detections>) {
        let file = input.file.as_str();
        let index = match self.pairing.find(file) {
            Pair::Image(index) if !self.has_row[index] => index,
            Pair::Image(_) => return self.mismatches.repeated.add(file),
            Pair::Ambiguous => return self.mismatches.ambiguous.add(file),
            Pair::Nothing => return self.mismatches.unannotated.add(file),
        };
        self.has_row[index] = true;
        self.accumulate(index, detections);
        let Some(detections) = detections else {
            return self.mismatches.errors.add(file);
        };
        let image = &self.annotations.images[index];
        let size = [detections.width, detections.height].map(f64::from);
        if image.size.is_some_and(|annotated| annotated != size) {
            self.mismatches.resized.add(file);
        }
        self.pitfalls.add(image, detections);
        let mut drawn = DrawnImage::new(input, detections, self.drawn_confidence_min);
        drawn.compare(&image.boxes, self.annotations);
        self.gallery.offer(drawn);
    }

    fn accumulate(&mut self, image: usize, detections: Option<&Detections>) {
        let mut by_class: BTreeMap<usize, ClassBoxes> = BTreeMap::new();
        for truth in &self.annotations.images[image].boxes {
            by_class.entry(truth.class).or_default().truths.push(*truth);
        }
        for found in detections.iter().flat_map(|detections| &detections.boxes) {
            self.detections += 1;
            let rectangle = Rectangle::from_corners(found.bounds);
            let scored = ScoredBox { confidence: found.confidence, rectangle };
            match self.annotations.class(&found.label) {
                Some(class) => by_class.entry(class).or_default().detections.push(scored),
                None => {
                    *self.mismatches.foreign_labels.entry(found.label.clone()).or_default() += 1
                }
            }
        }
        for (class, boxes) in by_class {
            self.classes[class].add(image as u32, &boxes.truths, &boxes.detections);
        }
    }

    fn finish(mut self, summary: &RowsSummary) -> Comparison {
        let images = self.annotations.images.iter().zip(&self.has_row);
        for (image, _) in images.filter(|(_, has_row)| !**has_row) {
            self.mismatches.missing.add(&image.file);
        }
        let high_threshold = Some(threshold(summary)).filter(|value| *value > THRESHOLD_MAX);
        let withheld = findings::explain_unfit_boxes(&self.pitfalls).map(Withheld::UnfitBoxes);
        let withheld = withheld.or(high_threshold.map(Withheld::HighThreshold));
        let kept = &summary.output.classes;
        let mut classes = Vec::new();
        let mut by_area: [Vec<Precisions>; AREA_RANGES.len()] = Default::default();
        for (label, accumulator) in self.annotations.classes.iter().zip(self.classes) {
            // `--classes` has dropped the boxes of the other classes.
            if !kept.is_empty() && !kept.contains(label) {
                continue;
            }
            let support = accumulator.support();
            let (precision, recall) = match withheld {
                Some(Withheld::HighThreshold(_)) => accumulator.precision_and_recall(),
                _ => (None, None),
            };
            let precisions = accumulator.finish();
            // The first range of areas covers all sizes, and the first IoU threshold is 0.50.
            if let Some(all) = &precisions[0] {
                let label = label.clone();
                let (ap, ap50) = withheld.is_none().then(|| (average(all), all[0])).unzip();
                classes.push(ClassPrecision { label, support, ap, ap50, precision, recall });
            }
            by_area.iter_mut().zip(precisions).for_each(|(list, class)| list.extend(class));
        }
        Comparison {
            images: self.has_row.len() as u64 - self.mismatches.missing.count,
            detections: self.detections,
            metrics: if withheld.is_none() { Metrics::new(&by_area) } else { Metrics::default() },
            withheld,
            classes,
            mismatches: self.mismatches,
            pitfalls: self.pitfalls,
            gallery: self.gallery,
        }
    }
}

impl Metrics {
    /// Averages over the classes. For each of [`AREA_RANGES`], the argument has the precisions of
    /// the classes with true boxes in that range.
    fn new([all, small, medium, large]: &[Vec<Precisions>; AREA_RANGES.len()]) -> Metrics {
        let mean = |classes: &[Precisions], select: fn(&Precisions) -> f64| {
            let sum: f64 = classes.iter().map(select).sum();
            (!classes.is_empty()).then(|| sum / classes.len() as f64)
        };
        Metrics {
            map: mean(all, average),
            // The precisions are for the IoU thresholds 0.50, 0.55, … 0.95.
            map50: mean(all, |precisions| precisions[0]),
            map75: mean(all, |precisions| precisions[5]),
            small: mean(small, average),
            medium: mean(medium, average),
            large: mean(large, average),
        }
    }
}

fn average(precisions: &Precisions) -> f64 {
    precisions.iter().sum::<f64>() / precisions.len() as f64
}
