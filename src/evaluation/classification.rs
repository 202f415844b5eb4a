//! Evaluates the stored rows of a job, which hold the true labels of its dataset.

use std::path::Path;
use std::sync::Arc;

use dlc_model::postprocess::classification;
use dlc_protocol::metrics::accuracy::is_meaningful;
use dlc_protocol::results::{FileLocation, ResultSummary, SharedLocation};
use dlc_source::{Labels, Root};
use dlc_util::progress;
use dlc_util::terminal::counted;
use indicatif::HumanCount;

use crate::job::{EndedJob, EvaluationError, incomplete_warning};
use crate::metrics::{Evaluation, Evaluator, Prediction};
use crate::spelling::list_labels;

/// The maximum number of misclassified images that an evaluation keeps as examples.
const MISTAKES_MAX: usize = 48;

/// Evaluates the rows that have a true label. Returns `None` if there are none, or the job has not
/// run a classifier.
///
/// # Errors
/// There are too many classes, or the rows cannot be read.
pub fn evaluate<J: EndedJob>(
    job: &mut J,
    summary: &ResultSummary,
) -> Result<Option<Evaluation>, J::Error> {
    if !summary.spec.output.kind.is_classifier() {
        return Ok(None);
    }
    let mut evaluator = Evaluator::new(MISTAKES_MAX);
    job.for_each_row("evaluate", |row| {
        if let Some(truth) = row.truth.as_ref().filter(|truth| !truth.trim().is_empty()) {
            let best = classification::prediction(&row.outcome).ok().flatten();
            evaluator.add(row.image(), truth, prediction(best.as_ref()))?;
        }
        Ok(())
    })?;
    let evaluation = evaluator.finish();
    Ok(if evaluation.classes.is_empty() { None } else { Some(evaluation) })
}

/// Returns the error that says why a job has no pairs of a predicted and a true label to evaluate.
pub fn explain_absence(summary: &ResultSummary) -> EvaluationError {
    let job = summary.job;
    if !summary.spec.output.kind.is_classifier() {
        return EvaluationError::NoPredictions { job, model: summary.spec.model.name.clone() };
    }
    // A job that reads a directory in place ignores a malformed `labels.csv`. Load the labels again
    // to find out whether that was the cause.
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

/// Returns the accuracy, unless the model lacks most of the true classes.
pub fn accuracy(summary: &ResultSummary, evaluation: &Evaluation) -> Option<f64> {
    let unknown = unknown_labels(evaluation, &summary.labels);
    is_meaningful(evaluation.classes.len(), unknown.len()).then(|| evaluation.accuracy())
}

/// Returns the first line of the evaluation.
pub fn headline(summary: &ResultSummary, evaluation: &Evaluation) -> String {
    match accuracy(summary, evaluation) {
        Some(_) => evaluation.describe_accuracy("labelled image"),
        None => "No accuracy: the model lacks most of the dataset's classes.".into(),
    }
}

/// Says how the rows without a true or a predicted label were counted.
pub fn remarks(summary: &ResultSummary, evaluation: &Evaluation) -> Vec<String> {
    let mut remarks = Vec::new();
    if let count @ 1.. = evaluation.total(|class| class.errors) {
        remarks.push(format!("Counted as wrong: {}.", counted(count, "error row")));
    }
    if let count @ 1.. = unlabelled(summary, evaluation) {
        remarks.push(format!("Not counted: {} without a true label.", counted(count, "row")));
    }
    remarks
}

/// Returns the number of rows without a true label.
pub fn unlabelled(summary: &ResultSummary, evaluation: &Evaluation) -> u64 {
    summary.rows.saturating_sub(evaluation.labelled())
}

/// Returns how many files in `labels.csv` had no image in the dataset. Returns `None` for a job
/// that is incomplete or has `--limit`.
pub fn missing(summary: &ResultSummary, evaluation: &Evaluation) -> Option<u64> {
    let has_all_inputs = summary.is_complete && summary.spec.limit.is_none();
    has_all_inputs.then(|| summary.labelled_files.saturating_sub(evaluation.labelled()))
}

/// Returns the reasons why the measured accuracy may misrepresent the model on this dataset.
pub fn warnings(summary: &ResultSummary, evaluation: &Evaluation) -> Vec<String> {
    let mut warnings = Vec::from_iter(incomplete_warning(summary));
    if summary.spec.limit.is_some_and(|limit| limit.get() <= summary.rows) {
        warnings.push(format!(
            "With --limit, this evaluation covers only the first {}, and may lack whole classes.",
            counted(summary.rows, "input")
        ));
    }
    if let Some(count @ 1..) = missing(summary, evaluation) {
        warnings.push(format!(
            "Missing: {} of the {} in labels.csv had no image in the dataset. This evaluation \
             covers only the others.",
            HumanCount(count),
            counted(summary.labelled_files, "labelled file")
        ));
    }
    let unknown = unknown_labels(evaluation, &summary.labels);
    if !unknown.is_empty() {
        let list = list_labels(&unknown, &summary.labels);
        warnings.push(format!(
            "The model {} lacks {}: {list}. Labels must match exactly, so these images \
             count as wrong.",
            summary.spec.model.name,
            counted(unknown.len() as u64, "true label")
        ));
    }
    warnings
}
