//! The accuracy with which `infer` ends, or why a dataset with true labels gets none.

use dlc_client::{Client, ClientError, jobs};
use dlc_evaluation::metrics::describe_accuracy;
use dlc_evaluation::{Obstacle, RowsSummary, classification};
use dlc_messages::client::{JobInfo, JobSummary};
use dlc_model::manifest::Training;
use dlc_os::terminal::notice;
use dlc_types::metrics::accuracy::Accuracy;
use dlc_types::parts::PartsSummary;
use serde_json::{Value, json};

use crate::models::training_data::{Overlap, find_training};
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
    /// Whether these are the training's held-out counts, because the model has learned the rows.
    is_of_training: bool,
}

/// Why a job has no [`Score`].
enum NoScore {
    /// The job has run no classifier, or has found no true labels.
    NoLabels,
    OtherClasses,
    Unrepresentative(Obstacle),
    /// The table has rows of earlier runs, and is too large to read again.
    LargeTable,
    /// The rows of earlier runs cannot be evaluated, for this reason.
    Unreadable(String),
}

impl From<ClientError> for NoScore {
    fn from(error: ClientError) -> NoScore {
        NoScore::Unreadable(error.to_string())
    }
}

impl NoScore {
    fn explain(self) -> Option<String> {
        Some(match self {
            NoScore::NoLabels => return None,
            NoScore::OtherClasses => "the model lacks most of the dataset's classes, which \
                                      `evaluate` names"
                .into(),
            NoScore::Unrepresentative(obstacle) => obstacle.to_string(),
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
    let score = score(client, ended).and_then(|score| {
        match find_training(client, ended.info.digest, &ended.info.dataset)? {
            Some((training, address)) => account_for_training(score, &training, &[address]),
            None => Ok(score),
        }
    });
    add_score(score, text, json);
}

/// Adds the `accuracy` that a command has counted itself, like [`add_accuracy`]. `training` is that
/// of the model, with the addresses of the command's dataset.
pub(crate) fn add_counted_accuracy(
    accuracy: &Accuracy,
    obstacle: Option<Obstacle>,
    training: Option<(&Training, &[String])>,
    text: &mut String,
    json: &mut Value,
) {
    let score = to_score(Some(accuracy).filter(|accuracy| accuracy.labelled > 0));
    let score = score.and_then(|score| match (obstacle, training) {
        (Some(obstacle), _) => Err(NoScore::Unrepresentative(obstacle)),
        (None, Some((training, addresses))) => account_for_training(score, training, addresses),
        (None, None) => Ok(score),
    });
    add_score(score, text, json);
}

/// Replaces the `score` of a model on its own training data.
fn account_for_training(
    score: Score,
    training: &Training,
    addresses: &[String],
) -> Result<Score, NoScore> {
    match Overlap::find(training, addresses) {
        Overlap::None => Ok(score),
        Overlap::Same if training.held_out > 0 => Ok(Score {
            correct: training.correct,
            labelled: training.held_out,
            has_unknown_classes: false,
            is_of_training: true,
        }),
        Overlap::Same | Overlap::Partial => {
            Err(NoScore::Unrepresentative(Obstacle::TrainingImages))
        }
    }
}

fn add_score(score: Result<Score, NoScore>, text: &mut String, json: &mut Value) {
    let Score { correct, labelled, has_unknown_classes, is_of_training } = match score {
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
    json["accuracy_is_of_training"] = json!(is_of_training);
    if is_of_training {
        let accuracy = describe_accuracy(correct, labelled, "held-out image");
        *text += &format!("\n{accuracy} when the model was trained on this dataset");
    } else {
        *text += &format!("\n{}", describe_accuracy(correct, labelled, "labelled image"));
    }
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
        is_of_training: false,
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
    let stored = &jobs::results(client, info.job)?.summary;
    let mut summary = RowsSummary::of_job(stored);
    // The obstacle is worth a mention only if the rows have true labels.
    let obstacle = summary.obstacle.take();
    let evaluation = classification::evaluate(&mut StoredJob { client, summary: stored }, &summary)
        .map_err(|error| NoScore::Unreadable(error.to_string()))?
        .ok_or(NoScore::NoLabels)?;
    if let Some(obstacle) = obstacle {
        return Err(NoScore::Unrepresentative(obstacle));
    }
    classification::accuracy(&summary, &evaluation).ok_or(NoScore::OtherClasses)?;
    let unknown = classification::unknown_labels(&evaluation, &summary.classes);
    Ok(Score {
        correct: evaluation.correct(),
        labelled: evaluation.labelled(),
        has_unknown_classes: !unknown.is_empty(),
        is_of_training: false,
    })
}
