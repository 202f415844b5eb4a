//! The accuracy with which `infer` ends, or why a dataset with true labels gets none.

use dlc_client::{Client, jobs};
use dlc_evaluation::metrics::describe_accuracy;
use dlc_evaluation::{RowsSummary, classification};
use dlc_messages::client::{JobInfo, JobSummary};
use dlc_os::terminal::notice;
use dlc_types::metrics::accuracy::Accuracy;
use dlc_types::parts::PartsSummary;
use serde_json::{Value, json};

use crate::output::report::StoredJob;

/// A table that has rows of earlier runs is read again for its accuracy only up to these sizes,
/// which take less than a second.
const REREAD_ROWS_MAX: u64 = 100_000;
const REREAD_BYTES_MAX: u64 = 16 << 20;

/// How many of a table's labelled rows are correct.
struct Score {
    correct: u64,
    labelled: u64,
    /// Whether the dataset has classes that the model cannot predict.
    has_unknown_classes: bool,
}

/// Why a job has no [`Score`].
enum NoScore {
    /// The job has run no classifier, or has found no true labels.
    NoLabels,
    OtherClasses,
    /// The table has rows from before `--allow-change model`.
    OtherModel,
    /// The table has rows of earlier runs, and is too large to read again.
    LargeTable,
    /// The rows of earlier runs cannot be evaluated, for this reason.
    Unreadable(String),
}

impl NoScore {
    fn explain(self) -> Option<String> {
        Some(match self {
            NoScore::NoLabels => return None,
            NoScore::OtherClasses => "the model lacks most of the dataset's classes, which \
                                      `evaluate` names"
                .into(),
            NoScore::OtherModel => "the table has rows of another model".into(),
            NoScore::LargeTable => "the table has rows of earlier runs, and is too large to read \
                                    again here. `evaluate` reads all rows"
                .into(),
            NoScore::Unreadable(reason) => reason,
        })
    }
}

/// Adds the accuracy of the table of a completed job to the summary `text` and to `json`.
pub(crate) fn add_accuracy(
    client: &mut Client,
    ended: &JobSummary,
    text: &mut String,
    json: &mut Value,
) {
    add_score(score(client, ended), text, json);
}

/// Adds the `accuracy` that a command has counted itself, like [`add_accuracy`].
pub(crate) fn add_counted_accuracy(accuracy: &Accuracy, text: &mut String, json: &mut Value) {
    add_score(to_score(Some(accuracy).filter(|accuracy| accuracy.labelled > 0)), text, json);
}

fn add_score(score: Result<Score, NoScore>, text: &mut String, json: &mut Value) {
    let Score { correct, labelled, has_unknown_classes } = match score {
        Ok(score) => score,
        Err(cause) => {
            json["accuracy"] = Value::Null;
            if let Some(reason) = cause.explain() {
                notice(&format!("no accuracy: {reason}"));
            }
            return;
        }
    };
    json["accuracy"] = json!(correct as f64 / labelled as f64);
    *text += &format!("\n{}", describe_accuracy(correct, labelled, "labelled image"));
    if has_unknown_classes {
        notice(
            "warning: the model lacks some of the dataset's classes, so their images count as wrong \
             in the accuracy. `evaluate` names these classes",
        );
    }
}

fn score(client: &mut Client, JobSummary { info, .. }: &JobSummary) -> Result<Score, NoScore> {
    let table = info.parts.as_ref().and_then(|(_, progress)| progress.table.as_ref());
    // The job has counted only the rows that it has computed, and not the rows of earlier runs.
    match (table, info.run()) {
        (Some(table), Some(run)) if run.computed == table.rows => counted_score(info),
        (Some(table), _) => reread_score(client, info, table),
        (None, _) => counted_score(info),
    }
}

fn counted_score(info: &JobInfo) -> Result<Score, NoScore> {
    to_score(info.accuracy.as_ref())
}

fn to_score(accuracy: Option<&Accuracy>) -> Result<Score, NoScore> {
    let accuracy = accuracy.ok_or(NoScore::NoLabels)?;
    accuracy.ratio().ok_or(NoScore::OtherClasses)?;
    Ok(Score {
        correct: accuracy.correct,
        labelled: accuracy.labelled,
        has_unknown_classes: accuracy.has_unknown_classes(),
    })
}

fn reread_score(
    client: &mut Client,
    info: &JobInfo,
    table: &PartsSummary,
) -> Result<Score, NoScore> {
    if !info.output.kind.is_classifier() {
        return Err(NoScore::NoLabels);
    }
    if table.rows > REREAD_ROWS_MAX || table.bytes > REREAD_BYTES_MAX {
        // The new rows show whether the dataset has labels, and whether they suit the model.
        return counted_score(info).and(Err(NoScore::LargeTable));
    }
    // The table is complete, so the command does not fail if the rows cannot be read.
    let results = jobs::results(client, info.job);
    let stored = &results.map_err(|error| NoScore::Unreadable(error.to_string()))?.summary;
    let summary = RowsSummary::of_job(stored);
    let evaluation = classification::evaluate(&mut StoredJob { client, summary: stored }, &summary)
        .map_err(|error| NoScore::Unreadable(error.to_string()))?
        .ok_or(NoScore::NoLabels)?;
    if classification::has_rows_of_other_model(&summary, &evaluation) {
        return Err(NoScore::OtherModel);
    }
    classification::accuracy(&summary, &evaluation).ok_or(NoScore::OtherClasses)?;
    if let Some(warning) = stored.vanished_warning() {
        notice(&format!("warning: the accuracy covers all rows. {warning}"));
    }
    let unknown = classification::unknown_labels(&evaluation, &summary.classes);
    Ok(Score {
        correct: evaluation.correct(),
        labelled: evaluation.labelled(),
        has_unknown_classes: !unknown.is_empty(),
    })
}
