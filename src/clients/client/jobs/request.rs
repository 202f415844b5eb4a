//! What a user asks of a job.
//!
//! The arguments of `infer`, the body of `POST /api/jobs` and its schema all derive from
//! [`JobRequest`]. The doc comment of a field is its help text, and also its description in the
//! schema unless `schemars` has another.
//!
//! Anyone with the API's token can set each of these fields on a node. So an option that names a
//! local file, or that concerns only the command line, belongs in `InferArguments` instead.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZero;

use dlc_messages::client::PublishedModel;
use dlc_model::postprocess::{DETECTORS, OutputRequest, ROWS};
use dlc_types::job::{EXTRA_MODELS_MAX, JobSpec, SinkSpec};
use dlc_types::model::precision::Precision;
use dlc_types::parts::{PartsSpec, TableChange};
use dlc_types::text::positive;
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer};

use super::{PreparedJob, parts_sink};
use crate::registry::JobModels;
use crate::{Client, ClientError};

/// The heading in the help for the options about the table.
pub const OUTPUT: &str = "Output";
/// The heading in the help for the options about the dataset.
pub const INPUTS: &str = "Inputs";
/// The heading in the help for the options about how the job runs.
pub const EXECUTION: &str = "Execution";
/// The maximum length of `dataset` and `out` in the HTTP API, in bytes. Linux has the same limit
/// for a path.
pub const PATH_BYTES_MAX: usize = 4_096;

/// A job's model, dataset and options.
#[derive(Clone, Debug, PartialEq, clap::Args, Deserialize, JsonSchema)]
#[schemars(rename = "Submission", deny_unknown_fields)]
pub struct JobRequest {
    /// OWNER/NAME on Hugging Face, a model's directory, or NAME.onnx
    ///
    /// A directory must have been written by `save_pretrained`. OWNER/NAME@REVISION names a branch
    /// or a commit, and OWNER/NAME:PATH.onnx names a file in the repository. MODEL may also be a
    /// model that `train` has made, or that `models` lists.
    #[schemars(description = "The name of a published or built-in model, never a path or URL.")]
    #[schemars(length(min = 1), extend("examples" = ["lenet", "resnet50", "imagenet"]))]
    pub model: String,
    /// A directory, a quoted glob, shards, or a list of paths or URLs
    ///
    /// DATASET is a local path or an s3:// address. Shards are .tar or .parquet files. A list is a
    /// .txt, .csv, .tsv, .jsonl or .parquet file, or - for standard input. Archives and lists may
    /// be compressed with gzip or zstd.
    ///
    /// With --labels or a model from `train`, DATASET may be a table of that model's embeddings. No
    /// image is then read.
    ///
    /// On a cluster, DATASET may also be a name from `upload_data`, where cat.jpg means the files
    /// cat*.jpg. If the cluster cannot read your images, dlc uploads them first. The limit is 1 GB.
    #[arg(value_parser = parse_dataset)]
    #[schemars(description = "A directory or `s3://BUCKET/PREFIX` below a share, an uploaded \
        dataset, or a pattern over SDFS files, which has an extension, a `*` or a final `/`.")]
    #[schemars(length(min = 1, max = PATH_BYTES_MAX))]
    #[schemars(extend("examples" = ["lenet.png", "s3://photos/2026"]))]
    pub dataset: String,
    /// The maximum batch size; the same as --batch-size
    #[arg(value_parser = positive::<NonZero<u32>>)]
    #[schemars(range(max = 1_024))]
    batch: Option<NonZero<u32>>,

    // The command line fills this in, because its `--out` may also name a local file.
    /// A directory or s3:// prefix with a final slash, below a node's --writable. The cluster
    /// writes Parquet parts there, and computes only the inputs that they lack.
    #[arg(skip)]
    #[schemars(length(max = PATH_BYTES_MAX))]
    pub out: Option<String>,
    /// Remove the results in DIR/ whose images are gone
    ///
    /// This applies to one run. It removes nothing if a directory, a list or a shard cannot be
    /// read, a directory that had results is empty, a link is broken, or a range has a gap.
    #[arg(long, help_heading = OUTPUT)]
    #[serde(default)]
    prune: bool,
    /// Only add results to DIR/, and never replace or remove any
    ///
    /// The table remembers this setting, and you can then add further datasets to it. A changed
    /// image keeps its result, and is not computed.
    #[arg(long, conflicts_with = "prune", help_heading = OUTPUT)]
    #[serde(default)]
    append: bool,
    /// Continue DIR/ with another `model` or `dataset`
    ///
    /// The columns must stay the same.
    #[arg(long, value_name = "CHANGE", value_delimiter = ',')]
    #[arg(help_heading = OUTPUT, hide_short_help = true)]
    #[serde(default)]
    allow_change: Vec<TableChange>,

    /// Try only the first N images, and estimate a large job
    ///
    /// The output must be a single file.
    #[arg(long, value_name = "N", value_parser = positive::<NonZero<u64>>, help_heading = INPUTS)]
    #[schemars(description = "Take only this many inputs. It cannot be used with `out`.")]
    pub limit: Option<NonZero<u64>>,
    /// The column that has the images or their addresses
    #[arg(long, value_name = "NAME", help_heading = INPUTS)]
    pub column: Option<String>,
    /// Copy these columns of the dataset into the rows
    ///
    /// For tar shards, name the members txt, cls or json.
    #[arg(long, value_name = "NAME,...", value_delimiter = ',', help_heading = INPUTS)]
    #[serde(default)]
    pub keep: Vec<String>,

    /// The options that decide what the rows hold.
    #[command(flatten)]
    #[serde(flatten)]
    pub rows: RowOptions,

    /// The maximum batch size [default: automatic]
    #[arg(long, value_name = "N", value_parser = positive::<NonZero<u32>>)]
    #[arg(conflicts_with = "batch", help_heading = EXECUTION)]
    #[schemars(range(max = 1_024))]
    batch_size: Option<NonZero<u32>>,
    /// On a cluster, the job's rate relative to the other jobs [default: 1]
    #[arg(long, value_name = "W", value_parser = positive::<NonZero<u32>>)]
    #[arg(help_heading = EXECUTION, hide_short_help = true)]
    #[schemars(range(max = 1_000))]
    weight: Option<NonZero<u32>>,
}

/// The part of a [`JobRequest`] that decides what the rows hold. `dlc.Predictor` takes it too.
#[derive(Clone, Debug, Default, PartialEq, clap::Args, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RowOptions {
    /// The options of the postprocessor.
    #[command(flatten)]
    #[serde(flatten)]
    pub output: OutputRequest,
    /// Also run MODEL, and add its results as the column NAME
    ///
    /// Repeat the option for up to eight models. Each image is still read once. These models run
    /// with their default tasks, because the other options belong to the first model.
    #[arg(long, value_name = "NAME=MODEL", value_parser = parse_extra_model, help_heading = ROWS)]
    #[serde(deserialize_with = "deserialize_extra_models")]
    #[schemars(description = "Further published models, by the names of their struct columns.")]
    #[schemars(with = "BTreeMap<String, String>")]
    #[schemars(extend("maxProperties" = EXTRA_MODELS_MAX, "default" = {}))]
    pub also: Vec<(String, String)>,
    /// `half` allows 16 bits where they are faster [default: full]
    ///
    /// That is float16 on a GPU, and bfloat16 on a CPU. Each node times it, and compares its rows
    /// with float32 on eight of your images. It stays in float32 unless 16 bits are clearly faster
    /// and those rows agree. The results then change a little. GPUs and Xeons with AMX gain the
    /// most.
    #[arg(long, value_name = "full|half", help_heading = ROWS)]
    pub precision: Option<Precision>,
    /// Run a classifier or an embedding model on each box
    ///
    /// --labels, --task, --output, --top, --embeddings and --normalize then apply to that model.
    #[arg(long, value_name = "MODEL", help_heading = DETECTORS)]
    #[schemars(description = "A published classifier or embedding model to run on each box.")]
    pub each_box: Option<String>,
}

/// The maximum number of names in `keep`.
const KEPT_COLUMNS_MAX: usize = 500;

/// Why the options of a [`JobRequest`] do not fit together.
#[derive(Debug, thiserror::Error)]
pub enum OptionError {
    /// This option was given without `out`.
    #[error("{0} needs --out DIR/ or s3://BUCKET/PREFIX/, with a final slash")]
    NeedsTable(&'static str),
    /// `limit` was given with `out`, whose table must cover the whole dataset.
    #[error(
        "--limit cannot be used with --out DIR/, whose table must cover the whole dataset: try \
         the job with --out NAME.parquet"
    )]
    LimitedTable,
    /// Both `append` and `prune` were given.
    #[error("--append only adds results, so it cannot be used with --prune")]
    AppendAndPrune,
    /// `keep` has this name twice.
    #[error("--keep names the column {0:?} twice: name it once")]
    RepeatedColumn(String),
    /// `keep` has too many names.
    #[error(
        "--keep names more than {KEPT_COLUMNS_MAX} columns: keep a key, and join the others later"
    )]
    ManyColumns,
}

impl JobRequest {
    /// Checks the options that need neither the model nor the dataset.
    ///
    /// # Errors
    /// An option needs `out`, or cannot be used with it, or `keep` has repeated or too many names.
    pub fn check_options(&self) -> Result<(), OptionError> {
        if self.keep.len() > KEPT_COLUMNS_MAX {
            return Err(OptionError::ManyColumns);
        }
        let mut names = BTreeSet::new();
        if let Some(name) = self.keep.iter().find(|name| !names.insert(name.trim())) {
            return Err(OptionError::RepeatedColumn(name.clone()));
        }
        match self.out {
            Some(_) if self.limit.is_some() => Err(OptionError::LimitedTable),
            Some(_) if self.append && self.prune => Err(OptionError::AppendAndPrune),
            None if self.prune => Err(OptionError::NeedsTable("--prune")),
            None if self.append => Err(OptionError::NeedsTable("--append")),
            None if !self.allow_change.is_empty() => Err(OptionError::NeedsTable("--allow-change")),
            _ => Ok(()),
        }
    }

    /// Returns the table of `out`, unless the job may continue that table with another model.
    pub(super) fn table_with_fixed_model(&self) -> Option<&str> {
        self.out.as_deref().filter(|_| !self.allow_change.contains(&TableChange::Model))
    }

    /// Turns the request into a job. `model` combines all of the request's
    /// [models](RowOptions::models), and zero-shot `labels` replace its own. The request's `out`
    /// must be normalized.
    ///
    /// # Errors
    /// As for [`PreparedJob::new`].
    pub fn prepare(
        self,
        client: &mut Client,
        model: &PublishedModel,
        labels: Option<Vec<String>>,
    ) -> Result<PreparedJob, ClientError> {
        let (spec, output) = self.into_spec(model);
        PreparedJob::new(client, model, spec, &output, labels)
    }

    /// Returns the job's specification, and the options from which its output is yet to be derived.
    pub(super) fn into_spec(self, model: &PublishedModel) -> (JobSpec, OutputRequest) {
        // The patterns have no `..`, so that a new option must find its place in the specification.
        let JobRequest {
            model: _,
            dataset,
            batch,
            out,
            prune,
            append,
            allow_change,
            limit,
            column,
            keep,
            rows,
            batch_size,
            weight,
        } = self;
        let RowOptions { output, also: _, precision, each_box: _ } = rows;
        let key = model.model.key().at(precision.unwrap_or_default());
        let sink = match out {
            None => SinkSpec::Sdfs,
            Some(root) => parts_sink(PartsSpec {
                root,
                is_appending: append,
                is_pruning: prune,
                allowed_changes: allow_change,
                ..PartsSpec::default()
            }),
        };
        let spec = JobSpec {
            sink,
            batch_size: batch_size.or(batch).map(NonZero::get),
            weight: weight.map_or(1, NonZero::get),
            limit,
            ..JobSpec::new(key, &dataset).with_columns(column, &keep)
        };
        (spec, output)
    }
}

impl RowOptions {
    /// Returns the names of all models of a job: `first`, and the models of `--each-box` and
    /// `--also`.
    pub fn models(&self, first: &str) -> JobModels<String> {
        JobModels { first: first.into(), each_box: self.each_box.clone(), also: self.also.clone() }
    }
}

/// Parses the name or path of a dataset.
///
/// # Errors
/// The name is empty, and would thus list every file.
pub fn parse_dataset(word: &str) -> Result<String, &'static str> {
    if word.is_empty() { Err("use a dataset such as lenet.png") } else { Ok(word.into()) }
}

/// Parses a value of `--also` into the column's name and the model. Splits at the first equal sign,
/// because the model's path may contain more.
fn parse_extra_model(word: &str) -> Result<(String, String), &'static str> {
    let Some((column, model)) = word.split_once('=').filter(|(_, model)| !model.is_empty()) else {
        return Err("expected the name of a column and a model, such as objects=./yolo11n.onnx");
    };
    // Unlike bash, zsh and sh expand no tilde after the equal sign of an argument.
    match (model.strip_prefix("~/"), std::env::home_dir()) {
        (Some(rest), Some(home)) => Ok((column.into(), home.join(rest).display().to_string())),
        _ => Ok((column.into(), model.into())),
    }
}

/// Reads a JSON object of columns and models. The columns are sorted by name.
fn deserialize_extra_models<'de, D: Deserializer<'de>>(
    json: D,
) -> Result<Vec<(String, String)>, D::Error> {
    BTreeMap::deserialize(json).map(Vec::from_iter)
}
