//! The commands that ask a table of embeddings, without computing it again.
//!
//! Zero-shot labels, a linear probe and a search are all *linear heads*: a matrix that multiplies
//! each embedding. This process streams the table through such a head, and reads no image. A node
//! only resolves the models.
//!
//! | module | command |
//! |---|---|
//! | [`classify`] | `infer MODEL TABLE` |
//! | [`examples`] | `train NAME TABLE` |
//! | [`search`] | `search TABLE` |

pub(crate) mod classify;
pub(crate) mod examples;
pub(crate) mod search;

use std::path::Path;

use dlc_client::registry::TableModel;
use dlc_client::{Client, ErrorKind};
use dlc_datasets::{LABELS_FILE, RecordedJob, SavedTable, TableModelError};
use dlc_evaluation::{Classes, Origin, RowsSummary};
use dlc_messages::client::PublishedModel;
use dlc_os::progress;
use dlc_os::terminal::{counted, notice};
use dlc_rows::EmbeddingRow;
use dlc_types::job::OutputSpec;
use dlc_types::source::scheme::{SchemeError, check_scheme};

use crate::CommandError;
use crate::error::Failure;
use crate::jobs::evaluate::DatasetImages;
use crate::jobs::infer::UsageError;

/// A table of embeddings that one model has computed.
pub(crate) struct EmbeddingTable {
    /// The table, as the user has named it.
    name: String,
    table: SavedTable,
    job: RecordedJob,
    model: TableModel,
}

impl EmbeddingTable {
    /// Opens the table `name`, and warns if it does not represent its dataset.
    ///
    /// # Errors
    /// The table is unreadable, has no embeddings, or does not record one model for all its rows.
    pub(crate) fn open(name: &str) -> Result<EmbeddingTable, CommandError> {
        check_scheme(name).map_err(TableError::Scheme)?;
        let table = SavedTable::open(name)?;
        let job = table.recorded_job()?;
        if !table.newest().read(|reader| Ok(reader.has_embeddings()))? {
            return Err(TableError::NoEmbeddings(name.into()).into());
        }
        if job.has_other_embeddings {
            return Err(TableError::OtherEmbeddings(name.into()).into());
        }
        let (recorded, identity) = dlc_datasets::model_of_table(name).map_err(TableError::Model)?;
        if job.is_unfinished || job.lacks_manifest {
            notice(&format!(
                "warning: {name} may lack rows or have outdated ones, because its job has not \
                 completed: run that job again"
            ));
        }
        if let Some(warning) = job.vanished {
            notice(&format!("warning: {warning}"));
        }
        let model = TableModel::new(recorded, identity, job.output.clone());
        Ok(EmbeddingTable { name: name.into(), table, job, model })
    }

    /// Opens the table `name` for a command whose result is kept.
    ///
    /// # Errors
    /// As for [`EmbeddingTable::open`], or the table's job has not completed. Such a directory may
    /// have both the old and the new row of an image.
    pub(crate) fn open_finished(name: &str) -> Result<EmbeddingTable, CommandError> {
        let table = EmbeddingTable::open(name)?;
        if table.job.is_unfinished && table.table.is_directory() {
            return Err(TableError::Unfinished(name.into()).into());
        }
        Ok(table)
    }

    /// Refuses an output `path` that would replace the table, would keep its job from continuing
    /// it, or would become the true labels of its dataset.
    pub(crate) fn check_output(&self, path: &str) -> Result<(), CommandError> {
        let real = |path: &Path| path.canonicalize().ok();
        let file = Path::new(path);
        let directory = std::path::absolute(file).ok().and_then(|file| real(file.parent()?));
        let table = real(self.name.as_ref());
        if table.is_some() && (table == real(file) || table == directory) {
            return Err(TableError::OutputInTable(path.into()).into());
        }
        let dataset = self.job.dataset.as_ref().and_then(|dataset| real(dataset.as_ref()));
        if file.ends_with(LABELS_FILE)
            && !file.exists()
            && dataset.is_some()
            && dataset == directory
        {
            return Err(UsageError::PredictionsAsTruth.into());
        }
        Ok(())
    }

    /// Returns the model that has computed the table. It is looked for where the table says, unless
    /// the user has given its `name`.
    ///
    /// # Errors
    /// The model cannot be resolved, or is not the table's.
    fn find_model(
        &self,
        client: &mut Client,
        name: Option<&str>,
    ) -> Result<PublishedModel, CommandError> {
        let recorded = self.model.recorded();
        if name.is_none() {
            // The user has not typed this name, and the table may come from a stranger.
            notice(&format!("{} was computed by {}", self.name, recorded.name()));
        }
        let name = name.unwrap_or(recorded.name());
        let found = self.model.find(client, name).inspect_err(|_| {
            notice("if the table's model has moved, name it with --model");
        });
        found?.ok_or_else(|| {
            let table = self.name.clone();
            let recorded = recorded.to_string();
            TableError::OtherModel { table, recorded, named: name.into() }.into()
        })
    }

    /// Calls `compute` with each batch of rows on several threads, and `visit` with the results in
    /// the order of the rows. `action` describes that in a progress bar.
    fn scan<T: Send>(
        &self,
        action: &'static str,
        compute: impl Fn(Vec<EmbeddingRow>) -> T + Sync,
        mut visit: impl FnMut(T) -> Result<(), CommandError>,
    ) -> Result<(), CommandError> {
        let bar = progress::files(self.job.rows.unwrap_or(0), action);
        if self.job.rows.is_none() {
            bar.unset_length();
        }
        let mut total = 0;
        self.table.scan_embeddings(
            |rows| (rows.len(), compute(rows)),
            |(count, result)| {
                bar.inc(count as u64);
                total += count as u64;
                visit(result)
            },
        )?;
        if let Some(expected) = self.job.rows.filter(|expected| *expected != total) {
            notice(&format!(
                "warning: {} has {}, but its last run left {}: a part was rewritten",
                self.name,
                counted(total, "row"),
                counted(expected, "row")
            ));
        }
        Ok(())
    }

    /// Opens the dataset for a report: `dataset`, whose images are in `column`, or else the dataset
    /// that the table records. Returns `None` if the report can show only names.
    fn open_images(
        &self,
        dataset: Option<&str>,
        column: Option<&str>,
    ) -> Result<Option<DatasetImages>, CommandError> {
        if self.job.has_several_datasets {
            notice(
                "the report has no images, because the table's names come from several datasets",
            );
            return Ok(None);
        }
        if let Some(dataset) = dataset {
            return DatasetImages::open(dataset, column).map(Some);
        }
        // The standard input of this command is not the list from which the table was computed.
        let recorded = self.job.dataset.as_deref().filter(|dataset| *dataset != "-");
        let images =
            recorded.and_then(|name| DatasetImages::open(name, self.job.column.as_deref()).ok());
        match recorded.filter(|_| images.is_some()) {
            Some(dataset) => notice(&format!("the report shows the images of {dataset}")),
            None => notice("the report has no images: add --dataset to show them"),
        }
        Ok(images)
    }

    /// Describes the table for a report about `model`.
    fn summary(&self, model: &str) -> RowsSummary {
        RowsSummary {
            origin: Origin::Table(self.name.clone()),
            model: Some(model.into()),
            digest: None,
            classes: Classes::Recorded(Vec::new()),
            dataset: Some(self.name.clone()),
            root: None,
            output: OutputSpec::embedding(),
            rows: self.job.rows.unwrap_or(0),
            labelled_files: 0,
            limit: None,
            is_complete: !self.job.is_unfinished,
            unmatched: 0,
            warnings: Vec::new(),
        }
    }
}

/// Why a table of embeddings cannot be used.
#[derive(Debug, thiserror::Error)]
enum TableError {
    #[error("cannot read the table: {0}")]
    Scheme(SchemeError),
    #[error(
        "{0} has no column `embedding`: compute a table with a model such as \
         google/siglip-base-patch16-224, and without --labels"
    )]
    NoEmbeddings(String),
    #[error(
        "the column `embedding` of {0} has other vectors than its model gives, because of --keep or \
         of a changed --output: compute a new table"
    )]
    OtherEmbeddings(String),
    #[error("{0} is incomplete: let its job finish, or run that job again")]
    Unfinished(String),
    #[error("{0} would change the table of embeddings: write it somewhere else")]
    OutputInTable(String),
    #[error("{0}: let one model compute the table again, with --out NAME.parquet or a new DIR/")]
    Model(TableModelError),
    #[error(
        "{table} was computed by {recorded}, from which {named} differs in its weights or settings: \
         name that model with --model, or compute a new table"
    )]
    OtherModel { table: String, recorded: String, named: String },
    #[error(
        "{table} has an embedding of {actual} values, but its model gives {expected}: compute it again"
    )]
    Length { table: String, actual: usize, expected: usize },
}

impl Failure for TableError {
    fn kind(&self) -> ErrorKind {
        ErrorKind::InvalidInput
    }
}
