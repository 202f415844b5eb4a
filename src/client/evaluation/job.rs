//! Evaluates the stored rows of a job, which hold the true labels of its dataset.

use std::path::Path;
use std::sync::Arc;

use dlc_model::manifest::NOT_SURE;
use dlc_model::postprocess::classification;
use dlc_protocol::job::OutputKind;
use dlc_protocol::results::{FileLocation, ResultSummary, Row, SharedLocation};
use dlc_protocol::types::{JobId, ModelName};
use dlc_source::{Labels, LabelsError, Root};
use dlc_util::progress;
use unicode_normalization::UnicodeNormalization as _;

use super::{Evaluation, Evaluator, Prediction};
use crate::ClientError;

/// The number of mistakes that the evaluation of a job keeps.
const MISTAKES_MAX: usize = 48;
/// Shorter words that differ in one letter, such as "cat" and "car", are rarely a misspelling.
const MISSPELLING_CHARS_MIN: usize = 5;

/// Why a job cannot be evaluated.
#[derive(Debug, thiserror::Error)]
pub enum EvaluationError {
    /// The job was cancelled or has failed before its first row.
    #[error("job {0} ended without any rows, so there is nothing to evaluate: see `job_info`")]
    NoRows(JobId),
    /// The rows have embeddings, but no predicted labels.
    #[error(
        "job {job} has only embeddings and no predictions to evaluate, because the model {model} \
         has no labels: run `infer` with a classifier"
    )]
    NoPredictions {
        /// The job.
        job: JobId,
        /// Its model.
        model: ModelName,
    },
    /// A detection job was given neither true boxes nor a report to write.
    #[error(
        "job {0} has detected objects: give their true boxes with --annotations FILE.json, in the \
         COCO format, or draw the detections with --report FILE.html"
    )]
    NoAnnotations(JobId),
    /// True boxes were given for a job of another task.
    #[error(
        "job {job} has no boxes to compare with --annotations, because it did not run the model \
         {model} as a detector: omit the option, or run `infer` with a detector"
    )]
    NoBoxes {
        /// The job.
        job: JobId,
        /// Its model.
        model: ModelName,
    },
    /// The annotations are those of other images.
    #[error(
        "no row of job {job} is of an annotated image: it has files such as {row:?}, and the \
         annotations {}. A `file_name` must be the path below the dataset's directory, or end in a \
         base name that only one image has",
        if .image.is_empty() { "have none".into() } else { format!("such as {:?}", .image) }
    )]
    NoAnnotatedRow {
        /// The job.
        job: JobId,
        /// The `file` of one of its rows.
        row: String,
        /// The name of an annotated image, or empty if there is none.
        image: String,
    },
    /// No row has a true label.
    #[error(
        "job {job} cannot be evaluated, because the dataset {dataset:?} had no true labels for its \
         rows. They come from `labels.csv` in the dataset's directory (columns `file` and \
         `label`), or else from the names of its subdirectories. A job keeps the labels that it \
         began with: add them, upload the dataset again unless it is read in place, and run \
         `infer` again. A `labels.csv` that is malformed or names other paths is ignored"
    )]
    NoTruth {
        /// The job.
        job: JobId,
        /// Its dataset.
        dataset: String,
    },
    /// No row has a true label, and this machine can see why.
    #[error("job {job} has no true labels: {cause}. Correct it in {root}, and run `infer` again")]
    UnusableLabels {
        /// The job.
        job: JobId,
        /// The directory that it read in place.
        root: String,
        /// What is wrong with the labels there.
        cause: LabelsError,
    },
}

/// Evaluates the rows that have a true label.
///
/// # Errors
/// An [`EvaluationError`], too many classes, or the first error of `rows`.
pub fn evaluate(
    summary: &ResultSummary,
    rows: impl Iterator<Item = Result<Row, ClientError>>,
) -> Result<Evaluation, ClientError> {
    let job = summary.job;
    if summary.rows == 0 {
        return Err(EvaluationError::NoRows(job).into());
    }
    if summary.spec.output.kind != OutputKind::Classification {
        let model = summary.spec.model.name.clone();
        return Err(EvaluationError::NoPredictions { job, model }.into());
    }
    let mut evaluator = Evaluator::new(MISTAKES_MAX);
    for row in rows {
        let row = row?;
        if let Some(truth) = row.truth.filter(|truth| !truth.trim().is_empty()) {
            let best = classification::prediction(&row.outcome).ok().flatten();
            evaluator.add(&row.file, &truth, prediction(best.as_ref()))?;
        }
    }
    let evaluation = evaluator.finish();
    if evaluation.classes.is_empty() {
        return Err(explain_missing_truth(summary).into());
    }
    Ok(evaluation)
}

fn explain_missing_truth(summary: &ResultSummary) -> EvaluationError {
    let job = summary.job;
    if let FileLocation::Shared(SharedLocation { root, .. }) = &summary.location {
        let path = Path::new(root);
        let _watch = progress::watch(path);
        if let Ok(Err(cause)) = Root::local(path).map(|root| Labels::load(Arc::new(root))) {
            return EvaluationError::UnusableLabels { job, root: root.clone(), cause };
        }
    }
    EvaluationError::NoTruth { job, dataset: summary.spec.dataset.clone() }
}

fn prediction(best: Option<&classification::Prediction>) -> Prediction<'_> {
    match best {
        Some((label, _)) if label == NOT_SURE => Prediction::NotSure,
        Some((label, confidence)) => Prediction::Label { label, confidence: *confidence },
        None => Prediction::Error,
    }
}

/// Returns the true labels that a model with these labels cannot predict, in sorted order.
pub fn unknown_labels<'a>(evaluation: &'a Evaluation, model_labels: &[String]) -> Vec<&'a str> {
    let is_known = classification::can_predict(model_labels);
    let labels = evaluation.classes.iter().map(|class| class.label.as_str());
    labels.filter(|label| !is_known(label)).collect()
}

/// Returns the one of `model_labels` that is probably another spelling of `label`.
pub fn similar_label<'a>(label: &str, model_labels: &'a [String]) -> Option<&'a str> {
    let folded = fold(label);
    let is_word = folded.chars().all(char::is_alphabetic);
    let distance_max = usize::from(is_word && folded.chars().count() >= MISSPELLING_CHARS_MIN);
    let candidates = model_labels.iter().filter(|other| *other != NOT_SURE && !folded.is_empty());
    let distances = candidates.map(|other| (strsim::osa_distance(&folded, &fold(other)), other));
    let (distance, closest) = distances.min_by_key(|(distance, _)| *distance)?;
    (distance <= distance_max).then_some(closest)
}

/// Removes differences in case, accents, punctuation, English plurals and the format of numbers.
fn fold(label: &str) -> String {
    if let Ok(number) = label.trim().parse::<f64>() {
        return number.to_string();
    }
    let letters = label.nfkd().filter(|letter| letter.is_alphanumeric());
    let word: String = letters.flat_map(char::to_lowercase).collect();
    match word.strip_suffix("ies") {
        Some(stem) => format!("{stem}y"),
        None => word.trim_end_matches('s').into(),
    }
}
