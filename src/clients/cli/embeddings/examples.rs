//! `train NAME TABLE`: finds the backbone and the labelled examples in a table of embeddings.

use std::collections::BTreeSet;

use dlc_client::registry::linear_probes::Backbone;
use dlc_client::{Client, ErrorKind, registry};
use dlc_datasets::{LOST_LABELS, Match};
use dlc_evaluation::linear_probe::{Example, Validation};
use dlc_evaluation::report::render_probe;
use dlc_model::postprocess::embedding;
use dlc_model::vector::normalize;
use dlc_os::terminal::{counted, notice};
use dlc_rows::EmbeddingRow;
use dlc_types::ModelName;
use dlc_types::job::OutputSpec;
use dlc_types::source::address::redact;

use super::report_images::ReportImages;
use super::{EmbeddingTable, TableError, Versions};
use crate::CommandError;
use crate::error::Failure;
use crate::jobs::evaluate::LabelledDataset;

impl EmbeddingTable {
    /// Returns the table's model as the backbone of the linear probe `name`. The probe keeps that
    /// model's preprocessing, so that it gives the same rows on the table and on images.
    ///
    /// # Errors
    /// The model, which the user may have given as `model`, is missing, or does not fit the table
    /// and the `length` of its embeddings.
    pub(crate) fn backbone(
        &self,
        client: &mut Client,
        name: &ModelName,
        model: Option<&str>,
        length: usize,
    ) -> Result<Backbone, CommandError> {
        if self.model.recorded().name() == name.as_str() {
            return Err(ExamplesError::OwnTable(self.name.clone(), name.clone()).into());
        }
        let found = self.find_model(client, model)?;
        if !self.model.fits(client, &found)? {
            return Err(ExamplesError::OtherOutput(self.name.clone()).into());
        }
        let manifest = registry::read_manifest(client, &found)?;
        if let Some(expected) = embedding::declared_length(&OutputSpec::embedding(), &manifest)
            && expected as usize != length
        {
            let table = self.name.clone();
            return Err(
                TableError::Length { table, actual: length, expected: expected as usize }.into()
            );
        }
        Ok(Backbone::new(client, name, found)?)
    }

    /// Returns the results that have a true label, in the dataset that the user has `named`, or
    /// else in the table's own. Adds the classes of the error rows to `expected`, the classes that
    /// must have examples, and the identities of the results to `versions`.
    ///
    /// # Errors
    /// The table is unreadable, no row has a true label, or a row has several.
    pub(crate) fn read_examples(
        &self,
        named: Option<&LabelledDataset>,
        expected: &mut BTreeSet<String>,
        versions: &mut Versions,
    ) -> Result<Vec<Example>, CommandError> {
        let own = if named.is_none() { self.list_current_labels()? } else { None };
        let dataset = named.or(own.as_ref());
        let mut matcher = dataset.map(|dataset| dataset.truth().matcher());
        let mut examples = Vec::new();
        let mut skipped = Skipped::default();
        let visit = |rows: Vec<EmbeddingRow>| {
            for EmbeddingRow { file, truth, identity, embedding, .. } in rows {
                if let Err(cause) = &embedding {
                    check_error_row(&file, cause)?;
                }
                let mut found = matcher.as_mut().map(|matcher| matcher.match_row(&file));
                if named.is_none() {
                    found = found.map(|found| found.or_recorded(truth.as_deref()));
                }
                let truth = match found {
                    None => truth,
                    Some(Match::Input(truth)) => truth.map(String::from),
                    Some(Match::Nothing) => {
                        skipped.unmatched += 1;
                        continue;
                    }
                    Some(Match::Repeated | Match::Ambiguous) => {
                        return Err(ExamplesError::Ambiguous(redact(&file)).into());
                    }
                };
                match (truth.filter(|truth| !truth.trim().is_empty()), embedding) {
                    (Some(truth), Ok(mut embedding)) => {
                        // A linear head takes unit vectors.
                        normalize(&mut embedding);
                        versions.extend(identity.map(|identity| (file.clone(), identity)));
                        examples.push(Example { file, truth, embedding });
                    }
                    (None, Ok(_)) => skipped.unlabelled += 1,
                    (truth, Err(_)) => {
                        skipped.errors += 1;
                        skipped.labelled_errors += u64::from(truth.is_some());
                        expected.extend(truth);
                    }
                }
            }
            Ok(())
        };
        self.scan("reading the table", |rows| rows, visit)?;
        if examples.is_empty() {
            return Err(match dataset {
                Some(dataset) => {
                    ExamplesError::NoMatch(self.name.clone(), dataset.name().into()).into()
                }
                None => ExamplesError::NoLabels(self.name.clone()).into(),
            });
        }
        skipped.announce();
        if let Some(dataset) = dataset {
            self.warn_of_changes(dataset, examples.len() as u64 + skipped.labelled_errors);
        }
        // The folds must not depend on the order of the parts.
        examples.sort_by(|a, b| a.file.cmp(&b.file));
        Ok(examples)
    }

    /// Warns if `dataset` has changed since the table was computed. `matched` is the number of rows
    /// that have got a true label from it.
    fn warn_of_changes(&self, dataset: &LabelledDataset, matched: u64) {
        if let missing @ 1.. = dataset.truth().labelled().saturating_sub(matched) {
            let images = counted(missing, "labelled image");
            notice(&format!("warning: {} lacks {images}: run its job again", self.name));
        }
        if let Some(file) = self.table.modified_ms().and_then(|time| dataset.find_newer_file(time))
        {
            notice(&format!(
                "warning: the dataset's file {file:?} is newer than the table. If images were \
                 replaced or reordered, their labels are wrong: run the table's job again"
            ));
        }
    }

    /// Renders the report of the linear probe `name`, with the images of `dataset` if that is
    /// given.
    pub(crate) fn render_probe(
        &self,
        name: &ModelName,
        dataset: Option<LabelledDataset>,
        versions: Versions,
        validation: &Validation,
    ) -> Result<String, CommandError> {
        let mut images = match dataset {
            Some(dataset) => ReportImages::Named(dataset.into_images()),
            None => self.open_images(None, None, versions)?,
        };
        Ok(render_probe(&mut images, &self.summary(name.as_str()), validation))
    }
}

/// Refuses to train if the `cause` of an error row means that other rows lack their true labels.
pub(crate) fn check_error_row(file: &str, cause: &str) -> Result<(), CommandError> {
    if cause == LOST_LABELS { Err(ExamplesError::LostLabels(redact(file)).into()) } else { Ok(()) }
}

/// The numbers of the rows that are no examples.
#[derive(Default)]
struct Skipped {
    unmatched: u64,
    unlabelled: u64,
    errors: u64,
    /// The number of error rows that have a true label.
    labelled_errors: u64,
}

impl Skipped {
    fn announce(&self) {
        for (count, noun, reason) in [
            (self.unmatched, "row", " without an image in the dataset"),
            (self.unlabelled, "image", " without a class"),
            (self.errors, "error row", ""),
        ] {
            if count > 0 {
                notice(&format!("skipped {}{reason}", counted(count, noun)));
            }
        }
    }
}

/// Why a linear probe cannot be trained on a table.
#[derive(Debug, thiserror::Error)]
enum ExamplesError {
    #[error("cannot train, because of {0}: {LOST_LABELS}")]
    LostLabels(String),
    #[error(
        "{0} holds no true labels: add `--dataset DATASET`, with the labelled images from which the \
         table was computed"
    )]
    NoLabels(String),
    #[error(
        "no result of {0} has a true label in {1}: give --dataset exactly what you gave `infer`, \
         with one subdirectory per class or a labels.csv"
    )]
    NoMatch(String, String),
    #[error(
        "several rows or images are named {0:?}, so their labels cannot be told apart: use a table \
         of only one dataset"
    )]
    Ambiguous(String),
    #[error(
        "{1} has computed {0}, which would lose its model if you replaced {1}: choose another name"
    )]
    OwnTable(String, ModelName),
    #[error(
        "{0} was computed with --output, but a classifier takes the model's usual embedding: compute \
         the table without that option"
    )]
    OtherOutput(String),
}

impl Failure for ExamplesError {
    fn kind(&self) -> ErrorKind {
        ErrorKind::InvalidInput
    }
}
