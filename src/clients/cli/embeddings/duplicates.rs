//! `duplicates`: groups the rows of a table of embeddings that show the same picture.

mod files;
mod groups;
mod located;
mod places;
mod report;
mod vectors;

use dlc_client::ErrorKind;
use dlc_client::registry::training::real_path;
use dlc_evaluation::duplicates::{self, Recall, Scope};
use dlc_os::terminal::{counted, notice};
use dlc_rows::{Column, ColumnType, Record, Schema, TableFormat, Value};
use dlc_types::model::ModelKey;
use dlc_types::row::Row;
use dlc_types::{Digest, ModelName};
use serde_json::json;

use self::files::TableRows;
use self::groups::Groups;
use self::places::Places;
use self::vectors::Vectors;
use super::{EmbeddingTable, ModelHint};
use crate::error::Failure;
use crate::jobs::evaluate::DatasetImages;
use crate::jobs::infer::finish_file;
use crate::output::report::ReportFile;
use crate::output::table_output::{STDOUT, TableOutput, TablePath, WrittenTable};
use crate::{Caller, CommandError, CommandOutput};

/// The one model with a default threshold, and that threshold. `bin/docs/how-to/duplicates.md` has
/// the measurement, and says why SigLIP has none.
const MEASURED_MODEL: &str = "facebook/dinov2-small";
const MEASURED_THRESHOLD: f32 = 0.95;

/// The arguments of `duplicates`.
#[derive(Clone, Debug, PartialEq, clap::Args)]
pub struct DuplicatesArguments {
    /// A Parquet file or a directory of embeddings, which `infer --out` has written
    table: String,
    /// The file for the rows: NAME.csv, NAME.jsonl, NAME.parquet, or - for standard output
    #[arg(short, long, value_name = "FILE")]
    out: String,
    /// The lowest cosine of two duplicates [default: measured for the table's model]
    #[arg(long, value_name = "COSINE", value_parser = parse_threshold)]
    threshold: Option<f32>,
    /// Find the images that are also in this table, such as a test set
    #[arg(long, value_name = "TABLE")]
    against: Option<String>,
    /// The table's model, if the table has lost its record
    #[arg(long)]
    model: Option<String>,
    /// Also write a page that shows the groups, and then the outliers
    #[arg(long, value_name = "PAGE.html")]
    report: Option<String>,
    /// The table's images [default: the dataset that a directory records]
    #[arg(long)]
    dataset: Option<String>,
    /// The dataset's column of images or addresses, as for `infer`
    #[arg(long, value_name = "NAME", requires = "dataset")]
    column: Option<String>,
}

fn parse_threshold(text: &str) -> Result<f32, &'static str> {
    let threshold = text.parse().ok().filter(|cosine| *cosine > 0.0 && *cosine < 1.0);
    threshold.ok_or("give a cosine between 0 and 1, such as 0.95. For identical images, use 0.9999")
}

impl DuplicatesArguments {
    /// Writes a row for each result of the table. It needs no node and no image.
    ///
    /// # Errors
    /// A table is unusable, its model has no default threshold, or an output cannot be written.
    pub fn run(&self, caller: &mut Caller) -> Result<CommandOutput, CommandError> {
        if self.out != STDOUT && TableFormat::of_path(self.out.as_ref()).is_err() {
            return Err(DuplicatesError::Format(self.out.clone()).into());
        }
        if self.against.as_deref().is_some_and(|other| real_path(other) == real_path(&self.table)) {
            return Err(DuplicatesError::SameTable.into());
        }
        let path = TablePath::new(&self.out, caller)?;
        let report = self.report.as_deref().map(ReportFile::open).transpose()?;
        let table = self.open(&self.table)?;
        let other = self.against.as_deref().map(|name| self.open(name)).transpose()?;
        if let Some(other) = other.as_ref().filter(|other| !other.model.is_same(&table.model)) {
            return Err(DuplicatesError::OtherModel(table.name, other.name.clone()).into());
        }
        let threshold = self.threshold.map_or_else(|| default_threshold(&table), Ok)?;
        let open_named = |name| DatasetImages::open(name, self.column.as_deref());
        let named_images = self.dataset.as_deref().map(open_named).transpose()?;
        let output = path.open(schema())?;

        let mut vectors = Vectors::default();
        vectors.read(&table)?;
        let own_rows = vectors.files.len();
        other.iter().try_for_each(|other| vectors.read(other))?;
        let scope = if other.is_some() { Scope::Against(own_rows) } else { Scope::Within };
        let found = duplicates::find(vectors.matrix(), scope, threshold);
        let own = TableRows::new(&table, &vectors, 0..own_rows, &found);
        let dataset = own.find_dataset(named_images);
        let places = if let Some(other) = &other {
            let other = TableRows::new(other, &vectors, own_rows..vectors.files.len(), &found);
            other.find_dataset(None).iter().try_for_each(|found| other.check_versions(found))?;
            // The image to keep is in the other table, so there is nothing to choose.
            Places::default()
        } else {
            Places::find(dataset.as_ref().map(|dataset| &dataset.located), &vectors, &own.grouped)
        };
        let mut remarks = Vec::from_iter(found.recall.map(describe_recall));
        let groups = Groups::new(&vectors.files, own_rows, &places, found);
        if other.is_none() {
            dataset.iter().try_for_each(|dataset| own.check_names(dataset, &groups, &places))?;
            own.check_links(dataset.is_some(), &groups, &places)?;
        }
        dataset.iter().try_for_each(|dataset| own.check_versions(dataset))?;
        remarks.extend(describe_aliases(groups.aliases.len()));
        remarks.iter().for_each(|remark| notice(remark));

        let written = write(output, &groups, caller)?;
        let headline = self.describe(&groups, threshold);
        if let Some(report) = report {
            let tables = report::Tables { own: &table, other: other.as_ref() };
            report.write(&self.render(tables, &vectors, &groups, headline.clone(), remarks)?)?;
        }
        let json = json!({
            "rows": own_rows,
            "groups": groups.members.len(),
            "duplicates": groups.count_duplicates(),
            // A float32 would be printed with false digits.
            "threshold": threshold.to_string().parse::<f64>().ok(),
        });
        let text = match written.shown_path() {
            Some(path) => format!("{headline}. In {path}, their `keep` is false"),
            None => headline,
        };
        finish_file(written, 0, text, json, caller)
    }

    fn open(&self, name: &str) -> Result<EmbeddingTable, CommandError> {
        let table =
            EmbeddingTable::open_finished(name, ModelHint::of(&self.model, ModelHint::Implied))?;
        // A moved image would be a duplicate of its own earlier row, and might be deleted for that.
        table.check_current()?;
        if table.job.has_several_datasets {
            return Err(DuplicatesError::SeveralDatasets(name.into()).into());
        }
        self.report.iter().chain([&self.out]).try_for_each(|path| table.check_output(path))?;
        Ok(table)
    }

    fn describe(&self, groups: &Groups, threshold: f32) -> String {
        let duplicates = groups.count_duplicates();
        let images = counted(groups.own_rows as u64, "image");
        let finding = match &self.against {
            Some(other) => format!("Also in {other}: {duplicates} of {images}"),
            None => {
                let count = counted(groups.members.len() as u64, "group");
                format!("Duplicates: {duplicates} of {images}, in {count}")
            }
        };
        format!("{finding}, at a cosine of {threshold} or more")
    }
}

fn default_threshold(table: &EmbeddingTable) -> Result<f32, DuplicatesError> {
    let model = table.model.recorded().name();
    // Another output of the model has other cosines.
    if model.eq_ignore_ascii_case(MEASURED_MODEL) && table.job.output.is_empty() {
        Ok(MEASURED_THRESHOLD)
    } else {
        Err(DuplicatesError::NoThreshold(model.into()))
    }
}

fn describe_recall(Recall { found, linked }: Recall) -> String {
    format!(
        "The table is too large to compare all pairs. In a sample, the search has found {found} of \
         the {linked} images that have a duplicate."
    )
}

fn describe_aliases(count: usize) -> Option<String> {
    let names = counted(count as u64, "name");
    (count > 0).then(|| {
        format!("`keep` is also true for {names} that may lead to the file that a group keeps.")
    })
}

fn schema() -> Schema {
    Schema::new(vec![
        Column::new("group", 0, ColumnType::Integer),
        Column::new("keep", 1, ColumnType::Boolean),
        Column::new("nearest", 2, ColumnType::Text),
        Column::new("cosine", 3, ColumnType::Float),
    ])
}

fn write(
    output: TableOutput,
    groups: &Groups,
    caller: &mut Caller,
) -> Result<WrittenTable, CommandError> {
    // No model has computed these rows.
    let origin =
        ModelKey::new(ModelName::new("duplicates").expect("a valid name"), Digest([0; 32]));
    let mut table = output.begin(schema(), &origin, caller)?;
    for row in groups.rows_by_name() {
        let nearest = groups.nearest[row];
        let values = vec![
            groups.numbers[row].map_or(Value::Null, |number| Value::Integer(number as i64)),
            Value::Boolean(groups.is_kept(row)),
            nearest
                .map_or(Value::Null, |found| Value::Text(groups.files[found.row as usize].clone())),
            nearest.map_or(Value::Null, |found| Value::Float(found.cosine)),
        ];
        let (file, outcome) = (groups.files[row].clone(), Record(values).encode());
        table.write_row(&Row {
            index: 0,
            file,
            truth: None,
            kept: None,
            outcome,
            identity: None,
        })?;
    }
    table.finish(|_| {})
}

/// Why a table cannot be searched for duplicates.
#[derive(Debug, thiserror::Error)]
enum DuplicatesError {
    #[error(
        "no threshold is known to tell copies from similar pictures for {0}: compute the table with \
         {MEASURED_MODEL}, or choose a --threshold by the groups that --report PAGE.html shows"
    )]
    NoThreshold(String),
    #[error("{0} and {1} are of different models or outputs: compute both in the same way")]
    OtherModel(String, String),
    #[error(
        "the names in {0} come from several datasets, so one may stand for two images: compute a \
         table of one directory or list, or compare two tables with --against"
    )]
    SeveralDatasets(String),
    #[error(
        "{file:?} was changed or removed after {table} was computed, so `keep` could be false for \
         the last copy of a picture: run the table's job again with --prune, or compute a new \
         table if it has --append"
    )]
    Outdated { table: String, file: String },
    #[error(
        "two names in {0} may lead to one file, as with symbolic links, so `keep` could be false \
         for its only copy: on a machine that has the images, name their directory or list with \
         --dataset, as for `infer`, or compute the table with --out DIR/"
    )]
    Links(String),
    #[error(
        "the file {file:?} of {dataset} is not found, so `keep` could be false for the last copy of \
         a picture: give --dataset what you gave `infer`, or compute the table again"
    )]
    Missing { dataset: String, file: String },
    #[error(
        "{file:?} is relative to a list of {dataset}, and its row does not say to which, so `keep` \
         could be false for the last copy of a picture: if the lists are in one directory, name \
         them, as in --dataset 'DIR/*.parquet'. Otherwise compute the table from one list"
    )]
    Ambiguous { dataset: String, file: String },
    #[error("--against names the table itself: omit it, to find the duplicates within the table")]
    SameTable,
    #[error("--out cannot write {0}: name a .csv, .jsonl or .parquet file. A page needs --report")]
    Format(String),
}

impl Failure for DuplicatesError {
    fn kind(&self) -> ErrorKind {
        ErrorKind::InvalidInput
    }
}
