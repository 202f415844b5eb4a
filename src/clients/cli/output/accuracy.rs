//! The accuracy with which `infer` ends, or why a dataset with true labels gets none.

use dlc_client::jobs::JobResults;
use dlc_client::registry::training::find_training;
use dlc_client::{Client, ClientError, jobs};
use dlc_evaluation::{NoScore, Obstacle, RowsSummary, Score};
use dlc_messages::client::{JobInfo, JobSummary};
use dlc_model::manifest::Training;
use dlc_model::postprocess::classification;
use dlc_os::terminal::notice;
use dlc_types::metrics::accuracy::Accuracy;
use dlc_types::row::Row;
use serde_json::{Value, json};

/// A table that has rows of earlier runs is read again for its accuracy only up to these sizes,
/// which take less than a second.
const REREAD_ROWS_MAX: u64 = 100_000;
const REREAD_BYTES_MAX: u64 = 16 << 20;

/// Why a job with true labels has no accuracy. The command succeeds all the same.
#[derive(Debug, thiserror::Error)]
enum NoAccuracy {
    #[error(transparent)]
    NoScore(#[from] NoScore),
    #[error(
        "the table has rows of earlier runs, and is too large to read again here. `evaluate` reads \
         all rows"
    )]
    LargeTable,
    #[error(transparent)]
    Unreadable(#[from] ClientError),
}

/// Adds the accuracy of the table of a completed job to the summary `text` and to `json`.
pub(crate) fn add_accuracy(
    client: &mut Client,
    ended: &JobSummary,
    text: &mut String,
    json: &mut Value,
) {
    add_score(score(client, &ended.info), text, json);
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
    add_score(Score::new(accuracy, obstacle, training).map_err(Into::into), text, json);
}

fn add_score(score: Result<Option<Score>, NoAccuracy>, text: &mut String, json: &mut Value) {
    let score = score.inspect_err(|reason| notice(&format!("no accuracy: {reason}")));
    let Ok(Some(score)) = score else {
        json["accuracy"] = Value::Null;
        return;
    };
    json["accuracy"] = json!(score.ratio());
    json["accuracy_is_of_training"] = json!(score.is_of_training);
    *text += &format!("\n{score}");
    if score.has_unknown_classes {
        notice(
            "warning: the model lacks some of the dataset's classes, so their images count as wrong \
             in the accuracy. `evaluate` names these classes",
        );
    }
}

fn score(client: &mut Client, info: &JobInfo) -> Result<Option<Score>, NoAccuracy> {
    let mut accuracy = info.accuracy.clone().unwrap_or_default();
    let mut obstacle = None;
    // The job has counted only the rows that it has computed, and not the rows of earlier runs.
    if let Some(table) = info.parts.as_ref().and_then(|(_, progress)| progress.table.as_ref())
        && info.output.kind.is_classifier()
        && !info.has_computed_all_rows()
    {
        if table.rows > REREAD_ROWS_MAX || table.bytes > REREAD_BYTES_MAX {
            // The new rows show whether the dataset has labels, and whether they suit the model.
            let is_labelled = Score::new(&accuracy, None, None)?.is_some();
            return if is_labelled { Err(NoAccuracy::LargeTable) } else { Ok(None) };
        }
        let JobResults { summary, rows } = jobs::results(client, info.job)?;
        let rows: Vec<Row> = rows.collect::<Result<_, _>>()?;
        accuracy = classification::accuracy(&info.output, &rows, &summary.labels);
        obstacle = RowsSummary::of_job(&summary).obstacle;
    }
    if accuracy.labelled == 0 {
        return Ok(None);
    }
    let training = find_training(client, info.digest, &info.dataset)?;
    let training = training.as_ref().map(|(training, addresses)| (training, &addresses[..]));
    Ok(Score::new(&accuracy, obstacle, training)?)
}
