//! What an evaluation knows about its rows, which come from a job or from a table.

use std::fmt;
use std::num::NonZero;

use dlc_messages::results::{FileLocation, ResultSummary};
use dlc_model::postprocess::class_names::ClassNames;
use dlc_os::terminal::counted;
use dlc_types::JobId;
use dlc_types::job::OutputSpec;
use dlc_types::parts::VanishedWarning;

/// Where the rows of an evaluation come from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    /// A job of a cluster.
    Job(JobId),
    /// The file or the directory of parts that the user has named so.
    Table(String),
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Origin::Job(job) => write!(f, "job {job}"),
            Origin::Table(name) => write!(f, "the table {name}"),
        }
    }
}

/// The classes of a model.
#[derive(Clone, Debug)]
pub enum Classes {
    /// All classes. A model without names for them has none, and predicts numbers.
    Recorded(Vec<String>),
    /// The labels that occur in a table that does not record the classes, such as a CSV file.
    Predicted(Vec<String>),
}

impl Classes {
    pub(crate) fn names(&self) -> ClassNames<'_> {
        match self {
            Classes::Recorded(labels) => ClassNames::of_model(labels),
            Classes::Predicted(labels) => ClassNames::new(labels),
        }
    }

    pub(crate) fn labels(&self) -> &[String] {
        let (Classes::Recorded(labels) | Classes::Predicted(labels)) = self;
        labels
    }
}

/// Why no figure of a table's rows would describe one model on one dataset.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    /// Some inputs have vanished. If they were moved, their rows have outdated true labels.
    #[error(
        "the table has {} of vanished inputs: run its job again with --prune",
        counted(.0.count(), "result")
    )]
    Vanished(VanishedWarning),
    /// `--allow-change model` has continued the table, or its files come from several jobs.
    #[error("the table has rows of another model: let one model compute a new table")]
    OtherModel,
    /// The model has learned from some of the images.
    #[error("the model was trained on images of this dataset")]
    TrainingImages,
    /// A file has more rows than its metadata says.
    #[error(
        "the table is a concatenation, so its rows may be of several models: name a file or a \
         directory as dlc has written it. `infer --out DIR/ --append` collects several datasets"
    )]
    Concatenated,
}

/// Describes the rows that an [`EndedJob`](crate::EndedJob) yields.
#[derive(Clone, Debug)]
pub struct RowsSummary {
    /// The job or the table.
    pub origin: Origin,
    /// The name of the model, unless a table does not record it.
    pub model: Option<String>,
    /// The digest of the model's files, unless a table does not record it.
    pub digest: Option<String>,
    /// The classes of the model.
    pub classes: Classes,
    /// The name of the dataset, unless a table is evaluated without it.
    pub dataset: Option<String>,
    /// The directory that a job has read in place.
    pub root: Option<String>,
    /// The task and the columns of the rows.
    pub output: OutputSpec,
    /// The number of rows.
    pub rows: u64,
    /// The number of rows that would have a true label if none were missing. It may be 0 for a job
    /// whose dataset has no `labels.csv`.
    pub labelled_files: u64,
    /// The job's `--limit`.
    pub limit: Option<NonZero<u64>>,
    /// Whether the job has completed, and none of its rows are known to be lost.
    pub is_complete: bool,
    /// The number of a table's rows that are left out because they match no input of the dataset.
    pub unmatched: u64,
    /// Why the rows may not represent the model on the dataset, whatever the task.
    pub warnings: Vec<String>,
    /// Why the rows get no accuracy and no mAP.
    pub obstacle: Option<Obstacle>,
}

impl RowsSummary {
    /// Describes the rows of an ended job.
    pub fn of_job(summary: &ResultSummary) -> RowsSummary {
        let ResultSummary { job, spec, rows, is_complete, .. } = summary;
        let mut warnings = Vec::new();
        if !is_complete {
            warnings.push(format!(
                "Job {job} was cancelled or has failed. This evaluation covers only its {}, which \
                 may not represent the dataset.",
                counted(*rows, "row")
            ));
        }
        warnings.extend(summary.vanished_warning().map(|warning| warning.to_string()));
        let other_model = summary.has_other_model().then_some(Obstacle::OtherModel);
        RowsSummary {
            origin: Origin::Job(*job),
            model: Some(spec.model.name.to_string()),
            digest: Some(spec.model.digest.to_string()),
            classes: Classes::Recorded(summary.labels.clone()),
            dataset: Some(spec.dataset.clone()),
            root: match &summary.location {
                FileLocation::Shared(location) => Some(location.root.clone()),
                FileLocation::Stored(_) => None,
            },
            output: spec.output.clone(),
            rows: *rows,
            labelled_files: summary.labelled_files,
            limit: spec.limit,
            is_complete: *is_complete,
            unmatched: 0,
            warnings,
            obstacle: other_model.or(summary.vanished_warning().map(Obstacle::Vanished)),
        }
    }

    /// Returns the title of a report.
    pub(crate) fn title(&self) -> String {
        let subject = self.model.clone().unwrap_or_else(|| format!("Results of {}", self.origin));
        match &self.dataset {
            Some(dataset) => format!("{subject} on {dataset}"),
            None => subject,
        }
    }

    /// Says that the model lacks `count` of the true labels, as far as that is known.
    pub(crate) fn describe_lack(&self, count: usize) -> String {
        let labels = counted(count as u64, "true label");
        match (&self.classes, &self.model) {
            (Classes::Recorded(_), Some(model)) => format!("The model {model} lacks {labels}"),
            (Classes::Recorded(_), None) => format!("The model lacks {labels}"),
            (Classes::Predicted(_), _) => format!("The model never predicts {labels}"),
        }
    }
}
