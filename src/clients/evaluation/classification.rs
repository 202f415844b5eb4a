//! Evaluates the rows of a classifier, which hold the true labels of its dataset.

use dlc_model::postprocess::classification;
use dlc_os::terminal::counted;
use dlc_types::metrics::accuracy::is_meaningful;
use indicatif::HumanCount;

use crate::job::{EndedJob, EvaluationError};
use crate::metrics::{Evaluation, Evaluator, Prediction};
use crate::spelling::list_labels;
use crate::summary::{Classes, Origin, RowsSummary};

/// The maximum number of misclassified images that an evaluation keeps as examples.
const MISTAKES_MAX: usize = 48;

/// Evaluates the rows that have a true label. Returns `None` if there are none, if the job has not
/// run a classifier, or if the summary has an obstacle.
///
/// # Errors
/// There are too many classes, or the rows cannot be read.
pub fn evaluate<J: EndedJob>(
    job: &mut J,
    summary: &RowsSummary,
) -> Result<Option<Evaluation>, J::Error> {
    if !summary.output.kind.is_classifier() || summary.obstacle.is_some() {
        return Ok(None);
    }
    let names = summary.classes.names();
    let mut evaluator = Evaluator::new(MISTAKES_MAX);
    job.for_each_row("evaluate", |row| {
        if let Some(truth) = row.true_label() {
            let best = classification::prediction(&row.outcome).ok().flatten();
            evaluator.add(row.image(), names.translate(truth), prediction(best.as_ref()))?;
        }
        Ok(())
    })?;
    let evaluation = evaluator.finish();
    Ok(if evaluation.classes.is_empty() { None } else { Some(evaluation) })
}

/// Returns the error that says why a job has no pairs of a predicted and a true label to evaluate.
pub fn explain_absence(summary: &RowsSummary) -> EvaluationError {
    if !summary.output.kind.is_classifier() {
        return EvaluationError::NoPredictions(summary.origin.clone());
    }
    if let Some(obstacle) = summary.obstacle {
        return obstacle.into();
    }
    let (job, dataset) = match (&summary.origin, summary.dataset.clone()) {
        (Origin::Job(job), dataset) => (*job, dataset.unwrap_or_default()),
        (Origin::Table(_), Some(dataset)) => return EvaluationError::UnlabelledDataset(dataset),
        (Origin::Table(table), None) => return EvaluationError::NoDataset(table.clone()),
    };
    EvaluationError::NoTruth { job, dataset }
}

fn prediction(best: Option<&classification::Prediction>) -> Prediction<'_> {
    match best {
        Some((label, confidence)) => Prediction::Label { label, confidence: *confidence },
        None => Prediction::Error,
    }
}

/// Returns the true labels that are not among the model's `classes`, in sorted order.
pub fn unknown_labels<'a>(evaluation: &'a Evaluation, classes: &Classes) -> Vec<&'a str> {
    let names = classes.names();
    let labels = evaluation.classes.iter().map(|class| class.label.as_str());
    labels.filter(|label| names.find(label).is_none()).collect()
}

/// Returns the accuracy, unless the model lacks most of the true classes.
pub fn accuracy(summary: &RowsSummary, evaluation: &Evaluation) -> Option<f64> {
    let unknown = unknown_labels(evaluation, &summary.classes).len();
    let has_classes = match summary.classes {
        Classes::Recorded(_) => is_meaningful(evaluation.classes.len(), unknown),
        // A poor model may have many classes that it never predicts.
        Classes::Predicted(_) => unknown < evaluation.classes.len(),
    };
    has_classes.then(|| evaluation.accuracy())
}

/// Returns the first line of the evaluation.
pub fn headline(summary: &RowsSummary, evaluation: &Evaluation) -> String {
    match accuracy(summary, evaluation) {
        Some(_) => evaluation.describe_accuracy("labelled image"),
        None if matches!(summary.classes, Classes::Predicted(_)) => {
            "No accuracy: the model predicts none of the dataset's classes.".into()
        }
        None => "No accuracy: the model lacks most of the dataset's classes.".into(),
    }
}

/// Says how the rows without a true or a predicted label were counted.
pub fn remarks(summary: &RowsSummary, evaluation: &Evaluation) -> Vec<String> {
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
pub fn unlabelled(summary: &RowsSummary, evaluation: &Evaluation) -> u64 {
    summary.rows.saturating_sub(evaluation.labelled())
}

/// Returns how many of the dataset's labelled files have no row. Returns `None` for a job that is
/// incomplete or has `--limit`.
pub fn missing(summary: &RowsSummary, evaluation: &Evaluation) -> Option<u64> {
    let has_all_inputs = summary.is_complete && summary.limit.is_none();
    has_all_inputs.then(|| summary.labelled_files.saturating_sub(evaluation.labelled()))
}

/// Returns the reasons why the measured accuracy may misrepresent the model on this dataset.
pub fn warnings(summary: &RowsSummary, evaluation: &Evaluation) -> Vec<String> {
    let mut warnings = summary.warnings.clone();
    if summary.limit.is_some_and(|limit| limit.get() <= summary.rows) {
        warnings.push(format!(
            "With --limit, this evaluation covers only the first {}, and may lack whole classes.",
            counted(summary.rows, "input")
        ));
    }
    if let Some(count @ 1..) = missing(summary, evaluation) {
        let place = match summary.origin {
            Origin::Job(_) => "in labels.csv had no image in the dataset",
            Origin::Table(_) => "of the dataset had no row in the table",
        };
        warnings.push(format!(
            "Missing: {} of the {} {place}. This evaluation covers only the others.",
            HumanCount(count),
            counted(summary.labelled_files, "labelled file")
        ));
    }
    let unknown = unknown_labels(evaluation, &summary.classes);
    if !unknown.is_empty() {
        let list = list_labels(&unknown, summary.classes.labels());
        // The model may well have a class that it has never predicted.
        let rename = match summary.classes {
            Classes::Recorded(_) => "Rename",
            Classes::Predicted(_) => "If the model has other names for them, rename",
        };
        warnings.push(format!(
            "{}: {list}. These images count as wrong. {rename} their directories, or give them \
             the model's labels in a labels.csv.",
            summary.describe_lack(unknown.len())
        ));
    }
    warnings
}
