//! `evaluate JOB`: compares the rows of an ended job with the true labels that they hold, or with
//! true boxes from a file.

mod boxes_report;
mod detection;
mod html;
mod report;
pub(crate) mod text;

use dlc_client::evaluation::job::{self, EvaluationError, similar_label, unknown_labels};
use dlc_client::evaluation::{Class, Evaluation, Mistake};
use dlc_client::{Client, ClientError, jobs};
use dlc_protocol::job::OutputKind;
use dlc_protocol::results::ResultSummary;
use dlc_protocol::types::JobId;
use dlc_util::atomic_file::AtomicFile;
use dlc_util::progress;
use dlc_util::terminal::{counted, notice};
use indicatif::HumanCount;
use serde_json::{Value, json};

use crate::output_file::open_report;
use crate::{Caller, CommandError, CommandOutput, command_output};

/// Maximum number of unknown labels that the text and the report name. `--json` has all.
const UNKNOWN_LABELS_SHOWN_MAX: usize = 10;

/// Evaluates `job`, and writes an HTML report to `report_path` if there is one. `annotations` is
/// the path of a COCO file, for a detection job.
///
/// # Errors
/// The job has not ended, its rows are unreadable or lack true or predicted labels, the annotations
/// are unusable or do not suit the job, or the report cannot be written.
pub(crate) fn evaluate(
    client: &mut Client,
    job: JobId,
    annotations: Option<&str>,
    report_path: Option<&str>,
    caller: &mut Caller,
) -> Result<CommandOutput, CommandError> {
    let target = report_path.map(|path| open_report(path, html::SIGNATURE)).transpose()?;
    let summary = jobs::results(client, job)?.summary;
    let is_detection = summary.spec.output.kind == OutputKind::Detection;
    let refusal = match (annotations, target) {
        _ if summary.rows == 0 => EvaluationError::NoRows(job),
        (None, target) if !is_detection => return evaluate_labels(client, job, target, caller),
        (Some(path), target) if is_detection => {
            return detection::compare(client, &summary, path, target, caller);
        }
        (None, Some(target)) => return detection::draw(client, &summary, &target),
        (None, None) => EvaluationError::NoAnnotations(job),
        (Some(_), _) => EvaluationError::NoBoxes { job, model: summary.spec.model.name },
    };
    Err(ClientError::from(refusal).into())
}

fn evaluate_labels(
    client: &mut Client,
    job: JobId,
    target: Option<AtomicFile>,
    caller: &mut Caller,
) -> Result<CommandOutput, CommandError> {
    let jobs::JobResults { summary, rows } = jobs::results(client, job)?;
    let bar = progress::files(summary.rows, "evaluate");
    let evaluation = job::evaluate(&summary, bar.wrap_iter(rows));
    bar.finish_and_clear();
    let evaluation = evaluation?;
    if let Some(target) = target {
        report::write(client, &target, &summary, &evaluation)?;
    }
    if caller.wants_json {
        warnings(&summary, &evaluation).iter().for_each(|warning| notice(warning));
        print_json(&summary, &evaluation, caller)?;
        return command_output("", Value::Null);
    }
    let mut overview = vec![headline(&summary, &evaluation)];
    overview.extend(remarks(&summary, &evaluation));
    overview.extend(warnings(&summary, &evaluation));
    let mut sections =
        vec![overview.join("\n"), text::class_table(&evaluation), text::matrix(&evaluation)];
    sections.extend(text::mistakes("Most confident mistakes", &evaluation.mistakes));
    command_output(sections.join("\n\n"), json!({ "job": job }))
}

/// Names of which the model knows none are no true labels, so they give no accuracy.
fn accuracy(summary: &ResultSummary, evaluation: &Evaluation) -> Option<f64> {
    let unknown = unknown_labels(evaluation, &summary.labels);
    let has_known_label = evaluation.correct() > 0 || unknown.len() < evaluation.classes.len();
    has_known_label.then(|| evaluation.accuracy())
}

fn headline(summary: &ResultSummary, evaluation: &Evaluation) -> String {
    match accuracy(summary, evaluation) {
        Some(_) => text::accuracy(evaluation, "labelled image"),
        None => "No accuracy: the model knows none of the dataset's labels.".into(),
    }
}

/// Says how the rows without a true or a predicted label were counted.
fn remarks(summary: &ResultSummary, evaluation: &Evaluation) -> Vec<String> {
    let mut remarks = Vec::new();
    if let count @ 1.. = evaluation.total(|class| class.not_sure) {
        remarks.push(format!("Counted as wrong: {}.", counted(count, "`not sure` row")));
    }
    if let count @ 1.. = evaluation.total(|class| class.errors) {
        remarks.push(format!("Counted as wrong: {}.", counted(count, "error row")));
    }
    if let count @ 1.. = unlabelled(summary, evaluation) {
        remarks.push(format!("Not counted: {} without a true label.", counted(count, "row")));
    }
    remarks
}

fn unlabelled(summary: &ResultSummary, evaluation: &Evaluation) -> u64 {
    summary.rows.saturating_sub(evaluation.labelled())
}

/// Returns the number of labelled files that the dataset lacked. It is unknown for a job that has
/// not reached all its inputs.
fn missing(summary: &ResultSummary, evaluation: &Evaluation) -> Option<u64> {
    summary.is_complete.then(|| summary.labelled_files.saturating_sub(evaluation.labelled()))
}

/// Says why the accuracy may not be that of the model on the dataset.
fn warnings(summary: &ResultSummary, evaluation: &Evaluation) -> Vec<String> {
    let mut warnings = Vec::from_iter(incomplete_warning(summary));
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

fn incomplete_warning(summary: &ResultSummary) -> Option<String> {
    (!summary.is_complete).then(|| {
        format!(
            "Job {} was cancelled or has failed. This evaluation covers only its {}, which may \
             not represent the dataset.",
            summary.job,
            counted(summary.rows, "row")
        )
    })
}

/// Lists the first few `labels`, each with the one of `model_labels` that it may be a spelling of.
fn list_labels(labels: &[&str], model_labels: &[String]) -> String {
    let describe = |label: &&str| match similar_label(label, model_labels) {
        Some(similar) => format!("{label:?} (did you mean {similar:?}?)"),
        None => format!("{label:?}"),
    };
    let shown = labels.iter().take(UNKNOWN_LABELS_SHOWN_MAX);
    let mut list = shown.map(describe).collect::<Vec<_>>().join(", ");
    if let more @ 1.. = labels.len().saturating_sub(UNKNOWN_LABELS_SHOWN_MAX) {
        list += &format!(" and {} more", HumanCount(more as u64));
    }
    list
}

/// Returns the `--json` object of a class. An undefined precision is 0, as in scikit-learn.
pub(crate) fn class_json(class: &Class) -> Value {
    json!({
        "label": class.label,
        "support": class.support,
        "precision": class.precision().unwrap_or(0.0),
        "recall": class.recall(),
        "predicted": class.predicted,
        "not_sure": class.not_sure,
        "errors": class.errors,
    })
}

/// Returns the `--json` object of a mistake.
pub(crate) fn mistake_json(Mistake { file, truth, label, confidence }: &Mistake) -> Value {
    json!({ "file": file, "truth": truth, "label": label, "confidence": confidence })
}

/// Prints the `--json` object. The matrix is streamed, because that of 10,000 classes would take
/// gigabytes as a [`Value`].
fn print_json(
    summary: &ResultSummary,
    evaluation: &Evaluation,
    caller: &mut Caller,
) -> Result<(), CommandError> {
    let mut print = |text: String| match (caller.print)(text.as_bytes()) {
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => {
            Err(CommandError::OutputClosed)
        }
        result => result.map_err(CommandError::Stdout),
    };
    let fields = json!({
        "job": summary.job,
        "complete": summary.is_complete,
        "labelled": evaluation.labelled(),
        "unlabelled": unlabelled(summary, evaluation),
        "missing": missing(summary, evaluation),
        "correct": evaluation.correct(),
        "accuracy": accuracy(summary, evaluation),
        "classes": evaluation.classes.iter().map(class_json).collect::<Value>(),
        "unknown_labels": unknown_labels(evaluation, &summary.labels),
        "mistakes": evaluation.mistakes.iter().map(mistake_json).collect::<Value>(),
    });
    let mut unclosed = fields.to_string();
    unclosed.pop();
    print(unclosed + ",\"confusion\":[")?;
    for (index, class) in evaluation.classes.iter().enumerate() {
        let comma = if index > 0 { "," } else { "" };
        print(format!("{comma}{}", Value::from(evaluation.confusion_row(class))))?;
    }
    print("]}\n".into())
}
