//! The commands that ask a table of embeddings, without computing it again.
//!
//! Zero-shot labels, a linear probe and a search are all *linear heads*: a matrix that multiplies
//! each embedding. This process streams the table through such a head, and reads no image. A node
//! only resolves the models.
//!
//! | module | command |
//! |---|---|
//! | [`classify`] | `infer MODEL TABLE` |
//! | [`duplicates`] | `duplicates TABLE`, which compares the rows with each other |
//! | [`examples`] | `train NAME TABLE` |
//! | [`search`] | `search TABLE` |

pub(crate) mod classify;
pub(crate) mod duplicates;
pub(crate) mod examples;
mod report_images;
pub(crate) mod search;

use std::path::Path;

use dlc_client::registry::TableModel;
use dlc_client::registry::training;
use dlc_client::{Client, ClientError, ErrorKind};
use dlc_datasets::{LABELS_FILE, RecordedJob, SavedTable, TableModelError};
use dlc_evaluation::{Classes, Obstacle, Origin, RowsSummary};
use dlc_messages::client::PublishedModel;
use dlc_os::progress;
use dlc_os::terminal::{counted, notice};
use dlc_rows::EmbeddingRow;
use dlc_types::job::OutputSpec;
use dlc_types::source::scheme::{SchemeError, check_scheme};

pub(crate) use self::report_images::Versions;
use crate::CommandError;
use crate::error::Failure;
use crate::jobs::evaluate::LabelledDataset;
use crate::jobs::infer::UsageError;

/// What the user has said about the model of a table.
#[derive(Clone, Copy)]
pub(crate) enum ModelHint<'a> {
    None,
    /// The command works only with the usual embeddings of the model that the table records.
    Implied,
    /// The value of `--model`. It also stands in for a record that another program has dropped.
    Named(&'a str),
}

impl<'a> ModelHint<'a> {
    /// Returns the hint of the option `--model`, which is `default` if the option is missing.
    pub(crate) fn of(option: &'a Option<String>, default: ModelHint<'a>) -> ModelHint<'a> {
        option.as_deref().map_or(default, ModelHint::Named)
    }
}

/// A table of embeddings that one model has computed.
pub(crate) struct EmbeddingTable {
    /// The table, as the user has named it.
    name: String,
    table: SavedTable,
    job: RecordedJob,
    model: TableModel,
}

impl EmbeddingTable {
    /// Opens the table `name`.
    ///
    /// # Errors
    /// The table is unreadable, has no embeddings, or does not record one model for all its rows.
    pub(crate) fn open(name: &str, hint: ModelHint) -> Result<EmbeddingTable, CommandError> {
        check_scheme(name).map_err(TableError::Scheme)?;
        let table = SavedTable::open(name)?;
        let job = table.recorded_job()?;
        if !table.newest().read(|reader| Ok(reader.has_embeddings()))? {
            return Err(TableError::NoEmbeddings(name.into()).into());
        }
        if job.has_other_embeddings {
            return Err(TableError::OtherEmbeddings(name.into()).into());
        }
        if job.is_concatenated {
            return Err(TableError::Unusable(name.into(), Obstacle::Concatenated).into());
        }
        if job.lacks_options && matches!(hint, ModelHint::None) {
            return Err(TableError::Unproven(name.into()).into());
        }
        let model = match (dlc_datasets::model_of_table(name), hint) {
            (Ok((recorded, identity)), _) => {
                TableModel::new(recorded, identity, job.output.clone())
            }
            (Err(TableModelError::Unrecorded(_)), ModelHint::Named(model)) => {
                TableModel::named(model)
            }
            (Err(error @ TableModelError::Unrecorded(_)), _) => {
                return Err(TableError::Unrecorded(error).into());
            }
            (Err(error), _) => return Err(TableError::Model(error).into()),
        };
        Ok(EmbeddingTable { name: name.into(), table, job, model })
    }

    /// Opens the table `name` for a command whose result is kept.
    ///
    /// # Errors
    /// As for [`EmbeddingTable::open`], or the table's job has not completed. Such a directory may
    /// have both the old and the new row of an image.
    pub(crate) fn open_finished(
        name: &str,
        hint: ModelHint,
    ) -> Result<EmbeddingTable, CommandError> {
        let table = EmbeddingTable::open(name, hint)?;
        // A table has no manifest until its first run completes.
        if table.job.is_unfinished && table.table.is_directory() || table.job.lacks_manifest {
            return Err(TableError::Unfinished(name.into()).into());
        }
        table.warn_if_unfinished();
        Ok(table)
    }

    fn warn_if_unfinished(&self) {
        if self.job.is_unfinished || self.job.lacks_manifest {
            notice(&format!(
                "warning: {} may lack rows or have outdated ones, because its job has not \
                 completed: run that job again",
                self.name
            ));
        }
    }

    /// Refuses a table that has results of vanished inputs.
    pub(crate) fn check_current(&self) -> Result<(), CommandError> {
        let Some(vanished) = self.job.vanished else { return Ok(()) };
        Err(TableError::Unusable(self.name.clone(), Obstacle::Vanished(vanished)).into())
    }

    /// Returns the addresses of the table and of its dataset, by which a classifier recognizes its
    /// training data.
    pub(crate) fn addresses(&self, client: &mut Client) -> Result<Vec<String>, ClientError> {
        let mut addresses = vec![training::real_path(&self.name)];
        if let Some(dataset) = self.job.lasting_dataset() {
            addresses.push(training::address(client, dataset)?);
        }
        Ok(addresses)
    }

    /// Lists the dataset `name`, whose images or addresses are in `column`, for the table's rows.
    pub(crate) fn list_labels(
        &self,
        name: &str,
        column: Option<&str>,
    ) -> Result<LabelledDataset, CommandError> {
        LabelledDataset::list(name, column, &self.table, &self.job)
    }

    /// See [`LabelledDataset::list_own`].
    pub(crate) fn list_current_labels(&self) -> Result<Option<LabelledDataset>, CommandError> {
        LabelledDataset::list_own(&self.table, &self.job)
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
        visit: impl FnMut(T) -> Result<(), CommandError>,
    ) -> Result<(), CommandError> {
        self.scan_keeping(&[], action, compute, visit)
    }

    /// Works like [`EmbeddingTable::scan`], and also reads the columns `kept`.
    fn scan_keeping<T: Send>(
        &self,
        kept: &[String],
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
            kept,
            |rows| (rows.len(), compute(rows)),
            |(count, result)| {
                bar.inc(count as u64);
                total += count as u64;
                visit(result)
            },
        )?;
        if self.job.rows.is_some_and(|expected| total > expected) && !self.job.is_unfinished {
            return Err(TableError::Unusable(self.name.clone(), Obstacle::Concatenated).into());
        }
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
            obstacle: None,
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
         facebook/dinov2-small or google/siglip-base-patch16-224, and without --labels"
    )]
    NoEmbeddings(String),
    #[error(
        "the column `embedding` of {0} has other vectors than its model gives, because of --keep or \
         of a changed --output: compute a new table"
    )]
    OtherEmbeddings(String),
    #[error("cannot use {0}: {1}")]
    Unusable(String, Obstacle),
    #[error(
        "{0} is too old to record whether --output or --keep has changed its embeddings: if they are \
         the model's usual ones, name that model with --model. Otherwise compute a new table"
    )]
    Unproven(String),
    #[error("{0} is incomplete: let its job finish, or run that job again")]
    Unfinished(String),
    #[error("{0} would change the table of embeddings: write it somewhere else")]
    OutputInTable(String),
    #[error("{0}: let one model compute the table again, with --out NAME.parquet or a new DIR/")]
    Model(TableModelError),
    #[error("{0}, as after pandas or DuckDB has written it: name that model with --model")]
    Unrecorded(TableModelError),
    #[error(
        "{table} was computed by {recorded}, from which {named} differs in its weights or settings: \
         name that model with --model, or compute a new table"
    )]
    OtherModel { table: String, recorded: String, named: String },
    #[error(
        "{table} has an embedding of {actual} values, but its model gives {expected}: name the \
         right model with --model, or compute the table again"
    )]
    Length { table: String, actual: usize, expected: usize },
}

impl Failure for TableError {
    fn kind(&self) -> ErrorKind {
        ErrorKind::InvalidInput
    }
}
