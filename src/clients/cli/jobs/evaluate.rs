//! `evaluate`: compares the rows of an ended job or of a table with true labels, or with true boxes
//! from a file.

mod detection;
mod table;
pub(crate) mod text;

use dlc_client::{Client, jobs};
use dlc_evaluation::classification::{
    accuracy, headline, missing, remarks, unknown_labels, unlabelled, warnings,
};
use dlc_evaluation::metrics::{Class, Evaluation, Mistake};
use dlc_evaluation::{EndedJob, EvaluationError, Origin, RowsSummary, classification, report};
use dlc_os::terminal::notice;
use dlc_types::NameError;
use dlc_types::model::OutputKind;
use serde_json::{Value, json};

pub(crate) use self::table::{DatasetImages, LabelledDataset, TableRows, TrueLabels, find_output};
use crate::jobs::infer::UsageError;
use crate::output::report::{ReportFile, StoredJob};
use crate::{Caller, CommandError, CommandOutput, command_output};

/// The arguments of `evaluate`.
#[derive(Clone, Debug, PartialEq, clap::Args)]
pub struct EvaluateArguments {
    /// A file or a directory that `infer --out` has written, or the id of a job on a cluster
    #[arg(value_name = "TABLE|JOB", value_parser = parse_origin)]
    origin: Origin,
    /// For a table: the dataset that `infer` has read, with the true labels and the images
    ///
    /// Without it, a directory is compared with the labels that its own dataset has now, or else
    /// with those that its last run has found.
    #[arg(long)]
    dataset: Option<String>,
    /// The dataset's column of images or addresses, as for `infer`
    #[arg(long, value_name = "NAME", requires = "dataset")]
    column: Option<String>,
    /// The true boxes for a detector, in the COCO format. Run `infer` with --threshold 0
    #[arg(long, value_name = "FILE.json")]
    annotations: Option<String>,
    /// Write an HTML report with sample results, and the accuracy if there are true labels
    #[arg(long, value_name = "FILE.html")]
    report: Option<String>,
}

/// A number is always a job, even if a directory has that name.
fn parse_origin(word: &str) -> Result<Origin, NameError> {
    if word.bytes().all(|byte| byte.is_ascii_digit()) {
        return word.parse().map(Origin::Job);
    }
    Ok(Origin::Table(word.into()))
}

impl EvaluateArguments {
    pub(crate) fn check_usage(&self) -> Result<(), UsageError> {
        match (&self.origin, &self.dataset) {
            (Origin::Job(_), Some(_)) => Err(UsageError::DatasetOfJob),
            _ => Ok(()),
        }
    }

    /// Evaluates a table in this process. Returns `None` for a job, which needs a node.
    pub fn run_without_node(
        &self,
        caller: &mut Caller,
    ) -> Option<Result<CommandOutput, CommandError>> {
        let Origin::Table(name) = &self.origin else { return None };
        Some(self.evaluate_table(name, caller))
    }

    /// Evaluates a job or a table.
    ///
    /// # Errors
    /// The job has not ended, the rows are unreadable or lack true or predicted labels, the dataset
    /// or the annotations are unusable or do not suit the rows, or the report cannot be written.
    pub(crate) fn run(
        &self,
        client: &mut Client,
        caller: &mut Caller,
    ) -> Result<CommandOutput, CommandError> {
        let job = match &self.origin {
            Origin::Job(job) => *job,
            Origin::Table(name) => return self.evaluate_table(name, caller),
        };
        let report = self.report.as_deref().map(ReportFile::open).transpose()?;
        let summary = &jobs::results(client, job)?.summary;
        let stored = &mut StoredJob { client, summary };
        self.evaluate(stored, &RowsSummary::of_job(summary), report, caller)
    }

    fn evaluate_table(
        &self,
        name: &str,
        caller: &mut Caller,
    ) -> Result<CommandOutput, CommandError> {
        let report = self.report.as_deref().map(ReportFile::open).transpose()?;
        let labels = match &self.dataset {
            Some(dataset) => TrueLabels::Named { dataset, column: self.column.as_deref() },
            None => TrueLabels::Current,
        };
        let (mut rows, summary) = TableRows::open(name, labels)?;
        if report.is_some() && self.dataset.is_none() {
            notice("the report will have no images: add --dataset to show them");
        }
        self.evaluate(&mut rows, &summary, report, caller)
    }

    fn evaluate(
        &self,
        rows: &mut impl EndedJob<Error = CommandError>,
        summary: &RowsSummary,
        report: Option<ReportFile>,
        caller: &mut Caller,
    ) -> Result<CommandOutput, CommandError> {
        let origin = summary.origin.clone();
        let is_detection = summary.output.kind == OutputKind::Detection;
        if summary.rows == 0 {
            return Err(EvaluationError::NoRows(origin).into());
        }
        if let Some(path) = &self.annotations {
            if !is_detection {
                return Err(EvaluationError::NoBoxes(origin).into());
            }
            return detection::compare(rows, summary, path, report, caller);
        }
        if let Some(target) = &report {
            target.write(&report::render(rows, summary)?)?;
        }
        if let Some(evaluation) = classification::evaluate(rows, summary)? {
            return describe(summary, &evaluation, caller);
        }
        // Without ground truth, the command succeeds only if it has written a report.
        if report.is_none() {
            if is_detection {
                return Err(EvaluationError::NoAnnotations(origin).into());
            }
            return Err(classification::explain_absence(summary).into());
        }
        // The warnings are part of the text, but not of the JSON.
        if caller.wants_json {
            summary.warnings.iter().for_each(|warning| notice(warning));
        }
        if is_detection {
            return detection::survey(rows, summary);
        }
        let reason = format!("No accuracy: {}", classification::explain_absence(summary));
        let text = [vec![reason], summary.warnings.clone()].concat().join("\n");
        command_output(text, with_origin(summary, json!({ "labelled": 0, "accuracy": null })))
    }
}

/// Adds the fields that say where the rows come from to a `--json` object.
fn with_origin(summary: &RowsSummary, mut json: Value) -> Value {
    match &summary.origin {
        Origin::Job(job) => json["job"] = json!(job),
        Origin::Table(name) => {
            json["job"] = Value::Null;
            json["table"] = json!(name);
            json["unmatched"] = json!(summary.unmatched);
        }
    }
    json
}

fn describe(
    summary: &RowsSummary,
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
    command_output(sections.join("\n\n"), with_origin(summary, json!({})))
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
    summary: &RowsSummary,
    evaluation: &Evaluation,
    caller: &mut Caller,
) -> Result<(), CommandError> {
    let mut print =
        |text: String| (caller.print)(text.as_bytes()).map_err(CommandError::from_stdout);
    let fields = json!({
        "complete": summary.is_complete,
        "labelled": evaluation.labelled(),
        "unlabelled": unlabelled(summary, evaluation),
        "missing": missing(summary, evaluation),
        "correct": evaluation.correct(),
        "accuracy": accuracy(summary, evaluation),
        "classes": evaluation.classes.iter().map(class_json).collect::<Value>(),
        "unknown_labels": unknown_labels(evaluation, &summary.classes),
        "mistakes": evaluation.mistakes.iter().map(mistake_json).collect::<Value>(),
    });
    let mut unclosed = with_origin(summary, fields).to_string();
    // Remove the closing brace, so that the matrix can follow as one more field.
    unclosed.pop();
    print(unclosed + ",\"confusion\":[")?;
    for (index, class) in evaluation.classes.iter().enumerate() {
        let comma = if index > 0 { "," } else { "" };
        print(format!("{comma}{}", Value::from(evaluation.confusion_row(class))))?;
    }
    print("]}\n".into())
}
