//! A linear head, together with the table of embeddings that it labels.

use dlc_client::jobs::PreparedJob;
use dlc_client::registry::training;
use dlc_client::{Client, registry};
use dlc_datasets::{Match, Matcher};
use dlc_evaluation::Overlap;
use dlc_evaluation::{
    Classes, EndedJob, EvaluationError, Obstacle, Picture, RowsSummary, Thumbnails, report,
};
use dlc_model::manifest::Manifest;
use dlc_model::postprocess::classification::{self, LabelSet};
use dlc_os::terminal::notice;
use dlc_rows::{EmbeddingRow, Record};
use dlc_types::job::JobSpec;
use dlc_types::metrics::accuracy::Accuracy;
use dlc_types::outcome::Outcome;
use dlc_types::row::{Row, RowImage};
use dlc_types::source::kept::KeptColumn;
use serde_json::Value;

use super::ClassifyError;
use crate::CommandError;
use crate::embeddings::report_images::ReportImages;
use crate::embeddings::{EmbeddingTable, Versions};
use crate::jobs::evaluate::LabelledDataset;
use crate::jobs::infer::InferArguments;
use crate::output::accuracy::add_counted_accuracy;
use crate::syntax::labels;

/// A model with a linear head that fits `table`.
pub(super) struct Classifier {
    pub(super) table: EmbeddingTable,
    /// The job that would give the same rows. Its dataset is the table.
    pub(super) spec: JobSpec,
    manifest: Manifest,
    zero_shot: Option<LabelSet>,
    /// The table's own dataset, if that has the true labels.
    dataset: Option<LabelledDataset>,
    /// See [`EmbeddingTable::addresses`].
    addresses: Vec<String>,
}

impl Classifier {
    /// Resolves the model of `arguments`, and refuses it unless its head fits `table`. `root` is
    /// the directory for the rows, if they go to a directory.
    pub(super) fn new(
        client: &mut Client,
        table: EmbeddingTable,
        arguments: &InferArguments,
        root: Option<String>,
    ) -> Result<Classifier, CommandError> {
        let labels = arguments.labels.as_deref().map(labels::parse).transpose()?;
        let mut request = arguments.request_for(root);
        request.dataset = training::real_path(&table.name);
        let kept = request.keep.iter().map(|name| find_column(&table, name));
        let kept = kept.collect::<Result<_, _>>()?;
        if arguments.table_model.is_some() {
            table.find_model(client, arguments.table_model.as_deref())?;
        }
        let name = request.model.clone();
        let model = table.model.resolve(client, &name, &request.rows.output)?;
        if !table.model.fits(client, &model)? {
            let recorded = table.model.recorded().name().into();
            let table = table.name;
            return Err(match labels {
                Some(_) => ClassifyError::OtherModel { table, recorded, model: name }.into(),
                None => ClassifyError::OtherProbe { table, recorded, model: name }.into(),
            });
        }
        let manifest = registry::read_manifest(client, &model)?;
        let PreparedJob { mut spec, zero_shot, .. } = request.prepare(client, &model, labels)?;
        // A model in the cluster may have the name of one of this user's probes.
        if zero_shot.is_none() && manifest.head.is_none() {
            return Err(ClassifyError::NoHead(name).into());
        }
        spec.output.kept = kept;
        let dataset = table.list_current_labels()?;
        let addresses = table.addresses(client)?;
        Ok(Classifier { table, spec, manifest, zero_shot, dataset, addresses })
    }

    pub(super) fn labels(&self) -> &[String] {
        self.zero_shot.as_ref().map_or(&self.manifest.labels, |set| &set.labels)
    }

    pub(super) fn kept_names(&self) -> Vec<String> {
        self.spec.output.kept.iter().map(|column| column.name.clone()).collect()
    }

    /// Begins to give the table's rows their current true labels, in order.
    pub(super) fn relabeller(&self) -> Relabeller<'_> {
        Relabeller(self.dataset.as_ref().map(|dataset| dataset.truth().matcher()))
    }

    /// Applies the head. Each row keeps the identity that the table has for its image.
    pub(super) fn classify(&self, mut rows: Vec<EmbeddingRow>) -> Vec<Row> {
        let take = |row: &mut EmbeddingRow| {
            // The error cannot go away unless the table changes.
            std::mem::replace(&mut row.embedding, Ok(Vec::new())).map_err(Outcome::Undecodable)
        };
        let embeddings = rows.iter_mut().map(take).collect();
        let Classifier { spec, manifest, zero_shot, .. } = self;
        let labels = zero_shot.as_ref();
        let outcomes =
            classification::classify_embeddings(&spec.output, manifest, labels, embeddings);
        rows.into_iter().zip(outcomes).map(|(row, outcome)| to_row(row, outcome)).collect()
    }

    /// Calls `visit` with each batch of labelled rows. `action` describes that in a progress bar.
    pub(super) fn classify_all(
        &self,
        action: &'static str,
        mut visit: impl FnMut(Vec<Row>) -> Result<(), CommandError>,
    ) -> Result<(), CommandError> {
        let mut relabeller = self.relabeller();
        let relabel = |mut rows: Vec<Row>| {
            rows.iter_mut().for_each(|row| relabeller.update(&row.file, &mut row.truth));
            visit(rows)
        };
        self.table.scan_keeping(&self.kept_names(), action, |rows| self.classify(rows), relabel)
    }

    /// Adds `accuracy` to the summary `text` and to `json`, unless it would mislead.
    pub(super) fn add_accuracy(
        &self,
        accuracy: &Accuracy,
        obstacle: Option<Obstacle>,
        text: &mut String,
        json: &mut Value,
    ) {
        let training = self.manifest.training.as_ref();
        let training = training.map(|training| (training, &self.addresses[..]));
        add_counted_accuracy(accuracy, obstacle, training, text, json);
    }

    /// Renders the report about the labels of the table, which has this number of `rows`.
    pub(super) fn render_report(&self, rows: u64) -> Result<String, CommandError> {
        let images = self.table.open_recorded_images(Versions::new()).unwrap_or_else(|| {
            notice("the report has no images, because the table names no readable dataset");
            ReportImages::Nowhere
        });
        let has_learned = |training| Overlap::find(training, &self.addresses) != Overlap::None;
        let obstacle = if self.manifest.training.as_ref().is_some_and(has_learned) {
            Some(Obstacle::TrainingImages)
        } else {
            self.table.job.vanished.map(Obstacle::Vanished)
        };
        let summary = RowsSummary {
            classes: Classes::Recorded(self.labels().into()),
            output: self.spec.output.clone(),
            rows,
            obstacle,
            ..self.table.summary(self.spec.model.name.as_str())
        };
        report::render(&mut ReportRows { classifier: self, images }, &summary)
    }
}

/// Combines a `row` of embeddings with the `outcome` that it gets.
pub(super) fn to_row(row: EmbeddingRow, outcome: Outcome) -> Row {
    let EmbeddingRow { file, truth, identity, kept, .. } = row;
    let kept = (!kept.is_empty()).then(|| Record::encode_values(&kept));
    Row { index: 0, file, truth, kept, outcome, identity }
}

/// Returns the column `name` of `table`, with a type that holds its values in all files.
fn find_column(table: &EmbeddingTable, name: &str) -> Result<KeptColumn, CommandError> {
    let mut column = KeptColumn::new(name);
    for file in table.table.files() {
        let reader = file.read(Ok)?;
        let Some(kind) = reader.kept_type(name).cloned() else {
            let table = table.name.clone();
            let columns = reader.columns().into();
            return Err(ClassifyError::NoColumn { table, name: name.into(), columns }.into());
        };
        let widened = column.widen(&KeptColumn { kind, ..KeptColumn::new(name) });
        column =
            widened.map_err(|conflict| ClassifyError::OtherType(table.name.clone(), conflict))?;
    }
    Ok(column)
}

/// Replaces the true labels that a table records by those that its dataset has now.
pub(super) struct Relabeller<'a>(Option<Matcher<'a>>);

impl Relabeller<'_> {
    pub(super) fn update(&mut self, file: &str, truth: &mut Option<String>) {
        match self.0.as_mut().map(|matcher| matcher.match_row(file)) {
            Some(Match::Input(current)) => *truth = current.map(String::from),
            // The image may have been moved to its right class.
            Some(Match::Nothing) => *truth = None,
            Some(Match::Repeated | Match::Ambiguous) | None => {}
        }
    }
}

/// The rows of a report. They are labelled again, because the output may have been a pipe.
struct ReportRows<'a> {
    classifier: &'a Classifier,
    images: ReportImages,
}

impl EndedJob for ReportRows<'_> {
    type Error = CommandError;

    fn for_each_row(
        &mut self,
        action: &'static str,
        mut visit: impl FnMut(Row) -> Result<(), EvaluationError>,
    ) -> Result<(), CommandError> {
        self.classifier
            .classify_all(action, |rows| Ok(rows.into_iter().try_for_each(&mut visit)?))
    }
}

impl Thumbnails for ReportRows<'_> {
    fn picture(&mut self, image: &RowImage, side: u32) -> Option<Picture> {
        self.images.picture(image, side)
    }
}
