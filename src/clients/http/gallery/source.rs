//! Where the rows of a job's page come from, and what else the page must know about the job.

use dlc_client::jobs::{PartId, RowLimit, Snapshot};
use dlc_client::registry::training::find_training;
use dlc_client::{Client, ClientError, jobs};
use dlc_evaluation::{RowsSummary, Score};
use dlc_messages::client::{JobSummary, Refusal};
use dlc_messages::results::FileLocation;
use dlc_model::manifest::Training;
use dlc_types::JobId;
use dlc_types::job::OutputSpec;
use dlc_types::metrics::accuracy::Accuracy;
use dlc_types::row::Row;
use serde_json::{Value, json};

/// The most rows that a page fetches from the workers. Others appear once they are in a part.
const UNWRITTEN_LIMIT: RowLimit = RowLimit::count(10_000).within(8 << 20);

/// The rows of a job at one moment.
pub(super) struct Source {
    job: JobSummary,
    /// `None` if the rows were freed, so that only the job's sample remains.
    snapshot: Option<Snapshot>,
    /// The classes of a classifier.
    pub(super) classes: Vec<String>,
    /// The training of a classifier from `train`, and the address of the job's dataset.
    training: Option<(Training, [String; 1])>,
}

impl Source {
    /// Opens the rows of the job `id`. It takes what cannot change from an `earlier` source.
    pub(super) fn open(
        client: &mut Client,
        id: JobId,
        earlier: Option<Source>,
    ) -> Result<Source, ClientError> {
        let snapshot = match Snapshot::take(client, id, UNWRITTEN_LIMIT) {
            Err(ClientError::Refused(Refusal::RowsFreed { .. })) => None,
            snapshot => Some(snapshot?),
        };
        let job = jobs::progress(client, id)?;
        let summary = snapshot.as_ref().and_then(|snapshot| snapshot.summary.as_ref());
        let classes = match (summary, &earlier, &job.label_file) {
            (Some(summary), ..) => summary.labels.clone(),
            (None, Some(earlier), _) => earlier.classes.clone(),
            (None, None, Some(file)) if job.info.output.kind.is_classifier() => {
                match jobs::read_classes(client, file, &job.info.output) {
                    // The model of an ended job may have been removed.
                    Err(ClientError::Refused(Refusal::NotFound(_))) => Vec::new(),
                    classes => classes?,
                }
            }
            (None, None, _) => Vec::new(),
        };
        let training = match earlier {
            Some(earlier) => earlier.training,
            None if job.info.may_be_trained => {
                find_training(client, job.info.digest, &job.info.dataset)?
            }
            None => None,
        };
        Ok(Source { job, snapshot, classes, training })
    }

    pub(super) fn output(&self) -> &OutputSpec {
        self.snapshot.as_ref().map_or(&self.job.info.output, |snapshot| &snapshot.output)
    }

    pub(super) fn location(&self) -> Option<&FileLocation> {
        match &self.snapshot {
            Some(snapshot) => snapshot.location.as_ref(),
            None => self.job.freed_sample.as_ref().map(|sample| &sample.location),
        }
    }

    /// Returns the rows that are in no part, oldest first. They are newer than those of the parts.
    pub(super) fn loose_rows(&self) -> &[Row] {
        match &self.snapshot {
            Some(snapshot) => &snapshot.unwritten,
            None => self.job.freed_sample.as_ref().map_or(&[], |sample| &sample.rows),
        }
    }

    /// Returns the parts, newest first.
    pub(super) fn parts(&self) -> &[PartId] {
        self.snapshot.as_ref().map_or(&[], |snapshot| &snapshot.parts)
    }

    /// Returns the rows of one of [`Source::parts`], oldest first.
    pub(super) fn read(
        &mut self,
        client: &mut Client,
        part: &PartId,
    ) -> Result<Vec<Row>, ClientError> {
        self.snapshot.as_mut().expect("only a snapshot has parts").read(client, part)
    }

    /// Returns the number of rows without reading them. It is approximate while the job runs.
    pub(super) fn row_count(&self) -> u64 {
        match &self.snapshot {
            None => self.loose_rows().len() as u64,
            Some(Snapshot { summary: Some(summary), .. }) => summary.rows,
            Some(_) => self.job.stats.count + self.job.info.unchanged(),
        }
    }

    /// Returns whether the rows were freed.
    pub(super) fn is_sample(&self) -> bool {
        self.snapshot.is_none()
    }

    /// Returns whether the job will add no row.
    pub(super) fn is_final(&self) -> bool {
        self.snapshot.as_ref().is_none_or(|snapshot| snapshot.summary.is_some())
    }

    /// Adds to `json` what the command that has run the job says about its table. `counted` is the
    /// accuracy of all rows, or `None` until they are read.
    pub(super) fn add_findings(&self, counted: Option<&Accuracy>, json: &mut Value) {
        let info = &self.job.info;
        let summary = self.snapshot.as_ref().and_then(|snapshot| snapshot.summary.as_ref());
        let warning = summary.and_then(|summary| summary.vanished_warning());
        json["warning"] = json!(warning.map(|warning| warning.to_string()));
        json["prompt"] = json!(info.output.prompt);
        json["moved_to"] = json!(self.job.rows_moved_to);

        let accuracy = if self.is_sample() { info.accuracy.as_ref() } else { counted };
        json["has_true_classes"] = json!(accuracy.and_then(Accuracy::ratio).is_some());
        let Some(accuracy) = accuracy.filter(|accuracy| accuracy.labelled > 0) else { return };
        let obstacle = summary.and_then(|summary| RowsSummary::of_job(summary).obstacle);
        let training =
            self.training.as_ref().map(|(training, addresses)| (training, &addresses[..]));
        json["accuracy"] = match Score::new(accuracy, obstacle, training) {
            Ok(score) => json!(score.map(|score| score.to_string())),
            Err(reason) => json!(format!("No accuracy: {reason}.")),
        };
    }
}
