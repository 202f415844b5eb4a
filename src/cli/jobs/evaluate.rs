//! `evaluate JOB`: compares the rows of an ended job with the true labels that they hold, or with
//! true boxes from a file.

mod detection;
pub(crate) mod text;

use dlc_client::{Client, jobs};
use dlc_evaluation::EvaluationError;
use dlc_evaluation::classification::{
    self, accuracy, headline, missing, remarks, unknown_labels, unlabelled, warnings,
};
use dlc_evaluation::metrics::{Class, Evaluation, Mistake};
use dlc_protocol::model::OutputKind;
use dlc_protocol::results::ResultSummary;
use dlc_protocol::types::JobId;
use dlc_util::terminal::notice;
use serde_json::{Value, json};

use crate::output::report::{ReportFile, StoredJob};
use crate::{Caller, CommandError, CommandOutput, command_output};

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
    let report = report_path.map(ReportFile::open).transpose()?;
    let summary = &jobs::results(client, job)?.summary;
    let stored = &mut StoredJob { client, summary };
    let is_detection = summary.spec.output.kind == OutputKind::Detection;
    if summary.rows == 0 {
        return Err(EvaluationError::NoRows(job).into());
    }
    if let Some(path) = annotations {
        if !is_detection {
            let model = summary.spec.model.name.clone();
            return Err(EvaluationError::NoBoxes { job, model }.into());
        }
        return detection::compare(stored, summary, path, report, caller);
    }
    if let Some(report) = &report {
        report.write_job(stored.client, job)?;
    }
    if let Some(evaluation) = classification::evaluate(stored, summary)? {
        return describe(summary, &evaluation, caller);
    }
    // Without ground truth, the command succeeds only if it has written a report of the results.
    if report.is_none() {
        if is_detection {
            return Err(EvaluationError::NoAnnotations(job).into());
        }
        return Err(classification::explain_absence(summary).into());
    }
    if is_detection {
        return detection::survey(stored, summary);
    }
    let text = format!("No accuracy: {}", classification::explain_absence(summary));
    command_output(text, json!({ "job": job, "labelled": 0, "accuracy": null }))
}

fn describe(
    summary: &ResultSummary,
    evaluation: &Evaluation,
    caller: &mut Caller,
) -> Result<CommandOutput, CommandError> {
    if caller.wants_json {
        warnings(summary, evaluation).iter().for_each(|warning| notice(warning));
        print_json(summary, evaluation, caller)?;
        return command_output("", Value::Null);
    }
    let mut overview = vec![headline(summary, evaluation)];
    overview.extend(remarks(summary, evaluation));
    overview.extend(warnings(summary, evaluation));
    let mut sections =
        vec![overview.join("\n"), text::class_table(evaluation), text::matrix(evaluation)];
    sections.extend(text::mistakes("Most confident mistakes", &evaluation.mistakes));
    command_output(sections.join("\n\n"), json!({ "job": summary.job }))
}

/// Returns the `--json` object of a class. An undefined precision is 0, as in scikit-learn.
pub(crate) fn class_json(class: &Class) -> Value {
    json!({
        "label": class.label,
        "support": class.support,
        "precision": class.precision().unwrap_or(0.0),
        "recall": class.recall(),
        "predicted": class.predicted,
        "errors": class.errors,
    })
}

/// Returns the `--json` object of a mistake.
pub(crate) fn mistake_json(Mistake { image, truth, label, confidence }: &Mistake) -> Value {
    json!({ "file": image.file, "truth": truth, "label": label, "confidence": confidence })
}

/// Prints the `--json` object. The confusion matrix is streamed, because with 10,000 classes it
/// would take gigabytes as a [`Value`].
fn print_json(
    summary: &ResultSummary,
    evaluation: &Evaluation,
    caller: &mut Caller,
) -> Result<(), CommandError> {
    let mut print =
        |text: String| (caller.print)(text.as_bytes()).map_err(CommandError::from_stdout);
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
    // Remove the closing brace, so that the matrix can follow as one more field.
    unclosed.pop();
    print(unclosed + ",\"confusion\":[")?;
    for (index, class) in evaluation.classes.iter().enumerate() {
        let comma = if index > 0 { "," } else { "" };
        print(format!("{comma}{}", Value::from(evaluation.confusion_row(class))))?;
    }
    print("]}\n".into())
}
