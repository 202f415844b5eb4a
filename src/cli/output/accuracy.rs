//! The accuracy with which `infer` ends, if the dataset's labels are the model's classes.

use dlc_client::{Client, jobs};
use dlc_evaluation::metrics::describe_accuracy;
use dlc_evaluation::{RowsSummary, classification};
use dlc_protocol::client::{JobInfo, JobSummary};
use dlc_protocol::parts::PartsSummary;
use dlc_util::terminal::notice;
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

/// Adds the accuracy of the table of a completed job to the summary `text` and to `json`.
pub(crate) fn add_accuracy(
    client: &mut Client,
    ended: &JobSummary,
    text: &mut String,
    json: &mut Value,
) {
    let score = score(client, ended);
    json["accuracy"] =
        json!(score.as_ref().map(|score| score.correct as f64 / score.labelled as f64));
    let Some(Score { correct, labelled, has_unknown_classes }) = score else { return };
    *text += &format!("\n{}", describe_accuracy(correct, labelled, "labelled image"));
    if has_unknown_classes {
        notice(
            "warning: the model lacks some of the dataset's classes, so their images count as wrong \
             in the accuracy. `evaluate` names these classes",
        );
    }
}

fn score(client: &mut Client, JobSummary { info, .. }: &JobSummary) -> Option<Score> {
    let table = info.parts.as_ref().and_then(|(_, progress)| progress.table.as_ref());
    // The job has counted only the rows that it has computed, and not the rows of earlier runs.
    match (table, info.run()) {
        (Some(table), Some(run)) if run.computed == table.rows => counted_score(info),
        (Some(table), _) => reread_score(client, info, table),
        (None, _) => counted_score(info),
    }
}

fn counted_score(info: &JobInfo) -> Option<Score> {
    let accuracy = info.accuracy.as_ref().filter(|accuracy| accuracy.ratio().is_some())?;
    Some(Score {
        correct: accuracy.correct,
        labelled: accuracy.labelled,
        has_unknown_classes: accuracy.has_unknown_classes(),
    })
}

fn reread_score(client: &mut Client, info: &JobInfo, table: &PartsSummary) -> Option<Score> {
    let is_small = table.rows <= REREAD_ROWS_MAX && table.bytes <= REREAD_BYTES_MAX;
    if !is_small || !info.output.kind.is_classifier() {
        return None;
    }
    // The table is complete, so the command does not fail if the rows cannot be read.
    let stored = &jobs::results(client, info.job).ok()?.summary;
    let summary = RowsSummary::of_job(stored);
    let mut job = StoredJob { client, summary: stored };
    let evaluation = classification::evaluate(&mut job, &summary).ok()??;
    classification::accuracy(&summary, &evaluation)?;
    if let Some(warning) = stored.vanished_warning() {
        notice(&format!("warning: the accuracy covers all rows. {warning}"));
    }
    let unknown = classification::unknown_labels(&evaluation, &summary.classes);
    Some(Score {
        correct: evaluation.correct(),
        labelled: evaluation.labelled(),
        has_unknown_classes: !unknown.is_empty(),
    })
}
