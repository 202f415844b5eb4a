//! Presents a table of results as an [`EndedJob`], so that `evaluate` needs no cluster.
//!
//! The rows get their true labels from the dataset, by their column `file`. If that is not
//! readable, they get those in the index of their part. A first pass over the rows counts them, and
//! finds what the table does not record.

mod columns;
mod dataset;
mod images;

use std::collections::BTreeSet;

use dlc_client::ErrorKind;
use dlc_datasets::{Match, RecordedJob, SavedTable, SavedTableError, TableModelError};
use dlc_evaluation::metrics::CLASSES_MAX;
use dlc_evaluation::{
    Classes, EndedJob, EvaluationError, Obstacle, Origin, Picture, RowsSummary, Thumbnails,
};
use dlc_model::postprocess::{classification, detection};
use dlc_os::progress;
use dlc_os::terminal::counted;
use dlc_types::job::OutputSpec;
use dlc_types::model::OutputKind;
use dlc_types::outcome::TEXT_MAX;
use dlc_types::row::{Row, RowImage};
use dlc_types::source::address::redact;
use dlc_types::source::scheme::{SchemeError, check_scheme};

pub(crate) use self::columns::find_output;
pub(crate) use self::dataset::LabelledDataset;
pub(crate) use self::images::DatasetImages;
use crate::CommandError;
use crate::error::Failure;

/// Where the rows of a table get their true labels.
#[derive(Clone, Copy)]
pub(crate) enum TrueLabels<'a> {
    /// The labels that the table's last run has found.
    Recorded,
    /// The labels that the table's own dataset has now, if it is readable.
    Current,
    /// The labels of a dataset that the user has named, whose images are in `column`.
    Named { dataset: &'a str, column: Option<&'a str> },
}

/// A table, and the dataset from which it was computed.
pub(crate) struct TableRows {
    table: SavedTable,
    output: OutputSpec,
    dataset: Option<LabelledDataset>,
    /// Whether the user has named the dataset. A stranger's table may name any dataset.
    is_dataset_named: bool,
    /// The number of all rows, once they are counted.
    row_count: u64,
}

impl TableRows {
    /// Opens the table `name`, and gives its rows their true `labels`.
    ///
    /// # Errors
    /// The table or the dataset is unreadable, or they do not belong together.
    pub(crate) fn open(
        name: &str,
        labels: TrueLabels,
    ) -> Result<(TableRows, RowsSummary), CommandError> {
        check_scheme(name).map_err(TableError::Scheme)?;
        let table = SavedTable::open(name)?;
        let recorded = table.recorded_job()?;
        let output = find_output(&table)?;
        if output.kind == OutputKind::Raw && columns::has_line_per_box(&table)? {
            return Err(TableError::BoxesInCsv(name.into()).into());
        }
        let dataset = match labels {
            TrueLabels::Current if output.kind.is_classifier() => {
                LabelledDataset::list_own(&table, &recorded)?
            }
            TrueLabels::Recorded | TrueLabels::Current => None,
            TrueLabels::Named { dataset, column } => {
                Some(LabelledDataset::list(dataset, column, &table, &recorded)?)
            }
        };
        let is_dataset_named = matches!(labels, TrueLabels::Named { .. });
        let mut rows = TableRows { table, output, dataset, is_dataset_named, row_count: 0 };
        let census = rows.take_census(&recorded)?;
        rows.check(name, &census, &recorded)?;
        rows.row_count = census.total();
        let summary = rows.summarize(name, census, recorded);
        Ok((rows, summary))
    }

    /// Calls `visit` with each row and its place in the dataset. Without a dataset, each row counts
    /// as an input with the true label that its part records, if any.
    fn scan(
        &self,
        action: &'static str,
        mut visit: impl FnMut(Row, Match) -> Result<(), EvaluationError>,
    ) -> Result<(), CommandError> {
        let schema = columns::schema_of(&self.output);
        let mut matcher = self.dataset.as_ref().map(|dataset| dataset.truth().matcher());
        let bar = progress::files(self.row_count, action);
        if self.row_count == 0 {
            bar.unset_length();
        }
        for file in self.table.files() {
            let (reader, index) = file.load()?;
            let mut inputs = index.into_inputs();
            for row in reader.rows(&schema).map_err(|error| file.error(error))? {
                let recorded = inputs.next().and_then(|(_, truth)| truth);
                let row = row.map_err(|error| file.error(error))?;
                let found = matcher.as_mut().map(|matcher| matcher.match_row(&row.file));
                let found = match found {
                    Some(found) if self.is_dataset_named => found,
                    Some(found) => found.or_recorded(recorded.as_deref()),
                    None => Match::Input(recorded.as_deref()),
                };
                visit(row, found)?;
                bar.inc(1);
            }
        }
        Ok(())
    }

    fn take_census(&self, recorded: &RecordedJob) -> Result<Census, CommandError> {
        let mut census = Census::default();
        let kind = self.output.kind;
        let needs_predictions = recorded.classes.is_none()
            || kind == OutputKind::Detection && recorded.threshold.is_none();
        self.scan("reading the table", |row, found| {
            if needs_predictions {
                census.add_predictions(kind, &row);
            }
            match found {
                Match::Input(_) => census.matched += 1,
                Match::Repeated => census.repeated.add(&row.file),
                Match::Ambiguous => census.ambiguous.add(&row.file),
                Match::Nothing => census.unmatched.add(&row.file),
            }
            Ok(())
        })?;
        Ok(census)
    }

    /// Refuses a table whose rows do not belong to the dataset.
    fn check(&self, name: &str, census: &Census, recorded: &RecordedJob) -> Result<(), TableError> {
        let Some(dataset) = &self.dataset else { return Ok(()) };
        if census.ambiguous.count > 0 {
            let file = census.ambiguous.example.clone();
            return Err(TableError::Ambiguous { dataset: dataset.name().into(), file });
        }
        if census.matched == 0 && census.unmatched.count > 0 {
            return Err(TableError::NoMatch {
                table: name.into(),
                dataset: dataset.name().into(),
                row: census.unmatched.example.clone(),
                input: dataset.truth().first_key().map(redact),
            });
        }
        // An unfinished run has not yet removed the rows that its newer rows replace. In any other
        // table, nothing says which of two rows is meant.
        if census.repeated.count > 0 && !recorded.is_unfinished {
            let file = census.repeated.example.clone();
            return Err(TableError::Repeated { table: name.into(), file });
        }
        Ok(())
    }

    /// Returns a warning if the dataset has changed after the table was written. That is no error,
    /// because a fresh copy of an unchanged dataset is newer too.
    fn describe_newer_file(&self) -> Option<String> {
        let file = self.dataset.as_ref()?.find_newer_file(self.table.modified_ms()?)?;
        Some(format!(
            "The dataset's file {file:?} is newer than the table. If images were replaced or \
             reordered, these figures are wrong: run `infer` again."
        ))
    }

    fn find_obstacle(&self, name: &str, recorded: &RecordedJob) -> Option<Obstacle> {
        match dlc_datasets::model_of_table(name) {
            _ if recorded.is_concatenated => Some(Obstacle::Concatenated),
            _ if recorded.is_mixed => Some(Obstacle::OtherModel),
            Err(TableModelError::Mixed { .. }) => Some(Obstacle::OtherModel),
            Err(_) if recorded.has_earlier_models => Some(Obstacle::OtherModel),
            // The rows of vanished inputs match no image of the dataset, so they do not count.
            _ => recorded.vanished.filter(|_| !self.is_dataset_named).map(Obstacle::Vanished),
        }
    }

    fn summarize(&self, name: &str, census: Census, recorded: RecordedJob) -> RowsSummary {
        let mut warnings = census.warnings(&recorded);
        warnings.extend(self.describe_newer_file());
        let obstacle = self.find_obstacle(name, &recorded);
        let is_complete =
            !recorded.is_unfinished && recorded.rows.is_none_or(|rows| rows == census.total());
        // The lowest confidence is an upper bound of a threshold that the table does not record.
        let bound = census.confidence_min.map(|confidence| (100.0 * confidence).floor() / 100.0);
        let predicted = Classes::Predicted(census.labels.into_iter().collect());
        RowsSummary {
            origin: Origin::Table(name.into()),
            model: recorded.model,
            digest: recorded.digest,
            classes: recorded.classes.map_or(predicted, Classes::Recorded),
            dataset: self.dataset.as_ref().map(|dataset| dataset.name().into()),
            root: None,
            output: OutputSpec {
                threshold: recorded.threshold.or(bound),
                classes: recorded.kept_classes,
                prompt: recorded.prompt,
                ..self.output.clone()
            },
            rows: census.matched,
            labelled_files: self.dataset.as_ref().map_or(0, |dataset| dataset.truth().labelled()),
            limit: None,
            is_complete,
            unmatched: census.unmatched.count,
            warnings,
            obstacle,
        }
    }
}

impl EndedJob for TableRows {
    type Error = CommandError;

    fn for_each_row(
        &mut self,
        action: &'static str,
        mut visit: impl FnMut(Row) -> Result<(), EvaluationError>,
    ) -> Result<(), CommandError> {
        self.scan(action, |row, found| match found {
            Match::Input(truth) => visit(Row { truth: truth.map(String::from), ..row }),
            Match::Repeated | Match::Ambiguous | Match::Nothing => Ok(()),
        })
    }
}

impl Thumbnails for TableRows {
    /// A stranger's table may name any of the user's images. But only the rows that match the
    /// dataset are visited, so a report shows no other image.
    fn picture(&mut self, image: &RowImage, side: u32) -> Option<Picture> {
        self.dataset.as_mut().filter(|_| self.is_dataset_named)?.picture(image, side)
    }
}

/// What the first pass over a table has found.
#[derive(Default)]
struct Census {
    matched: u64,
    unmatched: Tally,
    repeated: Tally,
    ambiguous: Tally,
    /// The predicted labels, if the table does not record the model's classes.
    labels: BTreeSet<String>,
    /// The lowest confidence of a box, if the table does not record its threshold.
    confidence_min: Option<f32>,
}

impl Census {
    fn total(&self) -> u64 {
        self.matched + self.unmatched.count + self.repeated.count
    }

    fn add_predictions(&mut self, kind: OutputKind, row: &Row) {
        if kind.is_classifier()
            && let Ok(Some((label, _))) = classification::prediction(&row.outcome)
        {
            self.add_label(label);
        } else if kind == OutputKind::Detection
            && let Ok(detections) = detection::of_row(&row.outcome)
        {
            for found in detections.boxes {
                let lowest = self.confidence_min.get_or_insert(found.confidence);
                *lowest = lowest.min(found.confidence);
                self.add_label(found.label);
            }
        }
    }

    fn add_label(&mut self, label: String) {
        if self.labels.len() < CLASSES_MAX && label.len() <= TEXT_MAX {
            self.labels.insert(label);
        }
    }

    fn warnings(&self, recorded: &RecordedJob) -> Vec<String> {
        let mut warnings = Vec::new();
        let rows = counted(self.total(), "row");
        if recorded.is_unfinished {
            warnings.push(format!(
                "The table is incomplete, because its job still runs, was cancelled or has failed. \
                 Its {rows} may not represent the dataset."
            ));
        } else if let Some(expected) = recorded.rows.filter(|expected| *expected != self.total()) {
            warnings.push(format!(
                "The table has {rows}, but its last run left {}: a part was rewritten.",
                counted(expected, "row")
            ));
        }
        if recorded.lacks_manifest {
            warnings.push(format!(
                "The table may be incomplete, because it has no _manifest.json. Its {rows} may not \
                 represent the dataset."
            ));
        }
        warnings.extend(recorded.vanished.map(|warning| warning.to_string()));
        warnings.extend(self.unmatched.describe("without an image in the dataset"));
        warnings.extend(self.repeated.describe("whose image has a newer row"));
        warnings
    }
}

/// A count of the rows that an evaluation leaves out for one reason.
#[derive(Default)]
struct Tally {
    count: u64,
    /// The `file` of the first such row.
    example: String,
}

impl Tally {
    fn add(&mut self, file: &str) {
        if self.count == 0 {
            self.example = redact(file);
        }
        self.count += 1;
    }

    fn describe(&self, reason: &str) -> Option<String> {
        let Tally { count, example } = self;
        let rows = counted(*count, "row");
        (*count > 0).then(|| format!("Not counted: {rows} {reason}, such as {example:?}."))
    }
}

/// Why a table cannot be evaluated.
#[derive(Debug, thiserror::Error)]
enum TableError {
    #[error("cannot read the table: {0}")]
    Scheme(SchemeError),
    #[error("{0} has one line per box, which `evaluate` cannot read: write Parquet or JSON Lines")]
    BoxesInCsv(String),
    #[error(
        "no row of the table {table} matches an image of {dataset}: the table has files such as \
         {row:?}, and the dataset {}. Give --dataset exactly what you gave `infer`",
        .input.as_ref().map_or("has none".into(), |input| format!("such as {input:?}"))
    )]
    NoMatch { table: String, dataset: String, row: String, input: Option<String> },
    #[error(
        "the table {table} has more rows for {file:?} than the dataset has images of that name: \
         evaluate a table of only one dataset and one model"
    )]
    Repeated { table: String, file: String },
    #[error(
        "the dataset {dataset} has several images named {file:?} with different labels, so their \
         rows cannot be told apart: run `infer` and `evaluate` on each list alone, or give the \
         images different names"
    )]
    Ambiguous { dataset: String, file: String },
}

impl Failure for TableError {
    fn kind(&self) -> ErrorKind {
        ErrorKind::InvalidInput
    }
}

impl Failure for SavedTableError {
    fn kind(&self) -> ErrorKind {
        ErrorKind::InvalidInput
    }
}
