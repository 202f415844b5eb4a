//! `train NAME DATASET`: a linear probe with one class for each true label of DATASET.
//!
//! An ordinary job computes the backbone's embeddings of all images. The client then fits a linear
//! head to them, which takes seconds, and publishes it with the backbone's weights as the model
//! NAME. If DATASET is a table of embeddings, there is no job.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use dlc_client::jobs::{IfIncomplete, PreparedJob};
use dlc_client::registry::linear_probes::{Backbone, find_backbone, is_taken};
use dlc_client::registry::saved_linear_probes;
use dlc_client::registry::training;
use dlc_client::{Client, ClientError, ErrorKind, jobs};
use dlc_datasets::{Labels, ResultTable, SavedTable, Source};
use dlc_evaluation::linear_probe::{Example, Examples, Validation};
use dlc_evaluation::report::render_probe;
use dlc_evaluation::{RowsSummary, linear_probe};
use dlc_messages::client::PublishedModel;
use dlc_messages::scheduler::{JobCommand, JobControl};
use dlc_model::manifest::Training;
use dlc_model::postprocess::{OutputRequest, embedding};
use dlc_os::terminal;
use dlc_os::terminal::{counted, notice};
use dlc_storage::{Entry, EntryKind, Root};
use dlc_types::job::JobSpec;
use dlc_types::model::OutputKind;
use dlc_types::row::Row;
use dlc_types::source::selection::{Format, Selection};
use dlc_types::{FileName, JobId, ModelName};
use serde_json::{Value, json};

use crate::embeddings::examples::check_error_row;
use crate::embeddings::{EmbeddingTable, ModelHint, Versions};
use crate::error::Failure;
use crate::jobs::evaluate::{class_json, mistake_json, text};
use crate::jobs::infer::UsageError;
use crate::jobs::infer::dataset::{self, Dataset, LocalDatasetError};
use crate::jobs::wait;
use crate::output::precision::Suggestion;
use crate::output::report::{ReportFile, StoredJob};
use crate::syntax::arguments;
use crate::{Caller, CommandError, CommandOutput, NodeKind, command_output, files};

/// The options of `train NAME DATASET`.
#[derive(Clone, Debug, PartialEq, clap::Args)]
#[group(requires = "dataset")]
pub struct ProbeOptions {
    /// The model whose embeddings the probe classifies [default: facebook/dinov2-small, or a
    /// table's]
    #[arg(long, value_name = "BACKBONE")]
    model: Option<String>,
    /// Also write a page that shows the suspected label errors
    #[arg(long, value_name = "PAGE.html")]
    report: Option<String>,
    /// For a table of embeddings: the dataset with its true labels, which a single file needs
    #[arg(long = "dataset", value_name = "DATASET")]
    labelled_dataset: Option<String>,
    /// The column that has the images or their addresses
    #[arg(long, value_name = "NAME")]
    column: Option<String>,
    /// Let a list name URLs that begin like this, as in `infer`
    #[arg(long, value_name = "URL", value_parser = arguments::url_prefix)]
    pub(crate) share: Vec<String>,
    /// Keep the backbone's crop, so that `make train-resnet50` reproduces the built-in model
    #[arg(long, hide = true)]
    keep_crop: bool,
}

/// Trains a linear probe on the embeddings of a backbone. Evaluates the probe, and stores it in the
/// cluster as the model `name`.
///
/// # Errors
/// The name is invalid or taken, the user declines to replace a linear probe, there are too few
/// examples, or inference, publishing or the report fails.
pub(crate) fn train_linear_probe(
    client: &mut Client,
    name: &str,
    dataset: &str,
    options: &ProbeOptions,
    caller: &mut Caller,
) -> Result<CommandOutput, CommandError> {
    let name = &ModelName::for_user_model(name)?;
    if caller.node == NodeKind::Lasting && !options.share.is_empty() {
        return Err(UsageError::ShareOfCluster.into());
    }
    saved_linear_probes::check_writable()?;
    let report = options.report.as_deref().map(ReportFile::open).transpose()?;
    // With `--column` alone, the table is a list of images.
    let may_be_table = options.column.is_none() || options.labelled_dataset.is_some();
    if may_be_table && SavedTable::has_embeddings(dataset) {
        return train_on_table(client, name, dataset, options, report, caller);
    }
    if options.labelled_dataset.is_some() {
        return Err(TableError::NeedlessDataset(dataset.into()).into());
    }
    train_on_images(client, name, dataset, options, report, caller)
}

fn train_on_table(
    client: &mut Client,
    name: &ModelName,
    table_name: &str,
    options: &ProbeOptions,
    report: Option<ReportFile>,
    caller: &mut Caller,
) -> Result<CommandOutput, CommandError> {
    let started = Instant::now();
    let table =
        EmbeddingTable::open_finished(table_name, ModelHint::of(&options.model, ModelHint::None))?;
    // The rows of vanished inputs match no image of a dataset, and so are no examples.
    if options.labelled_dataset.is_none() {
        table.check_current()?;
    }
    options.report.iter().try_for_each(|path| table.check_output(path))?;
    let list = |dataset| table.list_labels(dataset, options.column.as_deref());
    let dataset = options.labelled_dataset.as_deref().map(list).transpose()?;
    let mut expected = BTreeSet::new();
    let mut versions = Versions::default();
    let images = table.read_examples(dataset.as_ref(), &mut expected, &mut versions)?;
    let examples = Examples::new(table_name, images, &expected)?;
    let length = examples.images[0].embedding.len();
    let backbone = table.backbone(client, name, options.model.as_deref(), length)?;
    if is_taken(client, name)? {
        confirm_replacement(name, caller.prompt)?;
    }
    let mut addresses = table.addresses(client)?;
    if let Some(dataset) = &dataset {
        addresses.push(training::address(client, dataset.address())?);
    }
    let source = ExampleSource { name: table_name, addresses };
    let (_, validation) = fit(client, name, source, &backbone, &examples)?;
    let seconds = started.elapsed().as_secs_f64();
    if let Some(report) = report {
        report.write(&table.render_probe(name, dataset, versions, &validation)?)?;
    }
    describe(name, &examples, &validation, seconds)
}

fn train_on_images(
    client: &mut Client,
    name: &ModelName,
    dataset: &str,
    options: &ProbeOptions,
    report: Option<ReportFile>,
    caller: &mut Caller,
) -> Result<CommandOutput, CommandError> {
    let selection = Selection { column: options.column.clone(), ..Selection::default() };
    // The classes that must still have examples once the images are embedded.
    let mut expected = check_local_dataset(dataset, &selection)?;
    let inputs = resolve(client, dataset, selection, caller.node)?;
    let mut source = ExampleSource { name: dataset, addresses: Vec::new() };
    // Every list on standard input has the same address.
    if dataset != dataset::STDIN {
        source.addresses.push(training::address(client, &inputs.name)?);
    }
    let mut backbone = find_backbone(client, name, options.model.as_deref())?;
    if !options.keep_crop {
        backbone.remove_crop();
    }
    if is_taken(client, name)? {
        confirm_replacement(name, caller.prompt)?;
    }
    let started = Instant::now();
    let job = submit(client, name, &backbone, inputs, options)?;
    await_job(client, job, caller.node)?;
    let mut summary = jobs::results(client, job)?.summary;
    let images = read_examples(client, job, &mut expected)?;
    // The embeddings are an intermediate result, which would otherwise stay replicated in SDFS.
    files::delete(client, &FileName::for_job_results(job))?;
    let examples = Examples::new(dataset, images, &expected)?;
    let (probe, validation) = fit(client, name, source, &backbone, &examples)?;
    let seconds = started.elapsed().as_secs_f64();
    if let Some(report) = report {
        // The report is about the probe, and not about its backbone.
        summary.spec.model = probe.model.key();
        let mut job = StoredJob { client, summary: &summary };
        report.write(&render_probe(&mut job, &RowsSummary::of_job(&summary), &validation))?;
    }
    describe(name, &examples, &validation, seconds)
}

/// The dataset or the table that has the examples.
struct ExampleSource<'a> {
    /// The argument, as the user has typed it.
    name: &'a str,
    /// See [`Training::datasets`].
    addresses: Vec<String>,
}

/// Validates a linear probe, fits it to all `examples`, and stores it as the model `name`.
fn fit(
    client: &mut Client,
    name: &ModelName,
    source: ExampleSource,
    backbone: &Backbone,
    examples: &Examples,
) -> Result<(PublishedModel, Validation), CommandError> {
    let validation = linear_probe::validate(examples)?;
    if let Some(warning) = validation.warning() {
        notice(&warning);
    }
    let head = linear_probe::fit(examples);
    let [held_out, correct] = validation.held_out();
    let training = Training {
        datasets: source.addresses,
        held_out,
        correct,
        time_ms: SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64,
    };
    let labels = examples.classes.clone();
    let (probe, manifest) =
        backbone.publish_probe(client, name, source.name, labels, head, training)?;
    saved_linear_probes::save(&manifest)?;
    Ok((probe, validation))
}

/// Refuses a local `dataset` that is unfit for training, before the job, which can take hours.
/// Returns the classes of a directory of images. Only the job finds the classes of other datasets.
fn check_local_dataset(
    dataset: &str,
    selection: &Selection,
) -> Result<BTreeSet<String>, CommandError> {
    match dataset::find_result_table(dataset, selection) {
        Some(ResultTable::WithoutLabels) => {
            return Err(TableError::NoLabels(dataset.into()).into());
        }
        Some(ResultTable::WithoutImages) => return Err(TableError::NoImages(dataset.into()).into()),
        None => {}
    }
    let Some(images) = list_examples(dataset.as_ref())? else { return Ok(BTreeSet::new()) };
    let Examples { classes, .. } = Examples::new(dataset, images, &BTreeSet::new())?;
    notice(&format!("{} classes: {}", classes.len(), classes.join(", ")));
    Ok(classes.into_iter().collect())
}

/// Resolves `dataset` like `infer`, except that a local directory takes precedence over an uploaded
/// dataset of the same name.
fn resolve(
    client: &mut Client,
    dataset: &str,
    selection: Selection,
    node: NodeKind,
) -> Result<Dataset, CommandError> {
    let path = Path::new(".").join(dataset);
    let dataset = if path.is_dir() { path.to_string_lossy() } else { dataset.into() };
    dataset::resolve(client, &dataset, selection, None, node)
}

fn describe(
    name: &ModelName,
    Examples { classes, images, .. }: &Examples,
    validation: &Validation,
    seconds: f64,
) -> Result<CommandOutput, CommandError> {
    let Validation { evaluation, conflicts, suspects, .. } = validation;
    let headline = format!("{name} is ready. {}", validation.describe_accuracy());
    let mut lines = vec![headline, text::class_table(evaluation)];
    lines.extend(text::conflicts(conflicts));
    lines.extend(text::mistakes("Probably mislabeled", suspects));
    if let omitted @ 1.. = suspects.len().saturating_sub(text::MISTAKES_SHOWN_MAX) {
        let omitted = counted(omitted as u64, "more image");
        lines.push(format!("  and {omitted}, which --report PAGE.html shows, and --json lists"));
    }
    lines.push(format!(
        "Training took {seconds:.0} s. Use it with `infer {name} DATASET --out FILE`"
    ));
    let mut json = validation_json(validation);
    json["model"] = json!(name);
    json["labels"] = json!(classes);
    json["images"] = json!(images.len());
    json["seconds"] = json!(seconds);
    command_output(lines.join("\n"), json)
}

/// Lists the labelled images in `folder`, with empty embeddings, so that their classes can be
/// checked before the job runs. Returns `None` unless `folder` is a directory of images.
fn list_examples(folder: &Path) -> Result<Option<Vec<Example>>, LocalDatasetError> {
    if !folder.is_dir()
        || Source::local(folder, Selection::default())?.detect_format()?.format() != Format::Images
    {
        return Ok(None);
    }
    let labels = Labels::load(Arc::new(Root::local(folder)?))?;
    let mut examples = Vec::new();
    for entry in dlc_datasets::local_images(folder)? {
        let Entry { path, kind } = entry?;
        let file = path.to_string();
        if !matches!(kind, EntryKind::Skipped(_))
            && let Some(truth) = labels.get(&file)
        {
            examples.push(Example { file, truth, embedding: Vec::new() });
        }
    }
    Ok(Some(examples))
}

/// Submits the job that computes the embeddings for the linear probe `name`.
fn submit(
    client: &mut Client,
    name: &ModelName,
    backbone: &Backbone,
    dataset: Dataset,
    options: &ProbeOptions,
) -> Result<JobId, ClientError> {
    // Train on unit vectors, because nodes normalize an embedding before they apply the head.
    let task = Some(OutputKind::Embedding);
    let request = OutputRequest { task, normalize: true, ..OutputRequest::default() };
    backbone.with_model(client, name, |client, model| {
        let column = options.column.clone();
        let spec = JobSpec { column, ..JobSpec::new(model.model.key(), &dataset.name) };
        let mut prepared = PreparedJob::new(client, model, spec, &request, None)?;
        // If no node can read the images in place, they are uploaded with the job.
        prepared.unshared = dataset.unshared;
        prepared.submit(client)
    })
}

fn await_job(client: &mut Client, job: JobId, node: NodeKind) -> Result<(), CommandError> {
    let ended = wait::follow(client, job, node, Suggestion::None);
    if let Err(CommandError::Client(ClientError::Interrupted)) = ended {
        // Cancel the job, because nobody would read its rows.
        client.change(JobCommand::Control { job, control: JobControl::Cancel })?;
    }
    wait::check_completed(&ended?)
}

/// Returns the labelled results of `job`, and adds the classes of its error rows to `expected`, the
/// classes that must have examples.
fn read_examples(
    client: &mut Client,
    job: JobId,
    expected: &mut BTreeSet<String>,
) -> Result<Vec<Example>, CommandError> {
    let mut results = jobs::results(client, job)?;
    results.check_complete(IfIncomplete::Refuse)?;
    let mut examples = Vec::new();
    let mut unlabelled = 0;
    for row in results.rows {
        let Row { file, truth, outcome, .. } = row?;
        let truth = truth.filter(|truth| !truth.trim().is_empty());
        match (truth, embedding::of_row(&outcome)) {
            (Some(truth), Ok(embedding)) => examples.push(Example { file, truth, embedding }),
            (None, Ok(_)) => unlabelled += 1,
            // The user has seen the error rows when the job ended.
            (truth, Err(cause)) => {
                check_error_row(&file, cause)?;
                expected.extend(truth);
            }
        }
    }
    if unlabelled > 0 {
        notice(&format!("skipped {} without a class", counted(unlabelled, "image")));
    }
    // The rows of shards come in no fixed order, on which the folds must not depend.
    examples.sort_by(|a, b| a.file.cmp(&b.file));
    Ok(examples)
}

/// Asks whether to replace the linear probe `name`.
///
/// If standard input is empty, as in a script, the linear probe is replaced without confirmation.
/// On a terminal, an empty answer comes from Ctrl-D or Ctrl-C, and declines.
fn confirm_replacement(
    name: &ModelName,
    prompt: &mut dyn FnMut(&str) -> String,
) -> Result<(), CommandError> {
    let answer = prompt(&format!("The model {name} exists. Replace it? [y/N]"));
    if answer.is_empty() && !terminal::is_open() {
        notice(&format!("standard input is empty, so {name} will be replaced"));
        return Ok(());
    }
    match answer.trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(ModelKept(name.clone()).into()),
    }
}

fn validation_json(validation: &Validation) -> Value {
    let Validation { evaluation, conflicts, suspects, .. } = validation;
    let conflicts = conflicts.iter().map(|copy| json!({ "file": copy.file, "truth": copy.truth }));
    let classes = evaluation.classes.iter().map(|class| {
        let mut json = class_json(class);
        json["images"] = json!(class.support);
        json["right"] = json!(class.correct);
        json
    });
    json!({
        "accuracy": evaluation.accuracy(),
        "held_out": validation.held_out()[0],
        "classes": classes.collect::<Value>(),
        "conflicts": conflicts.collect::<Value>(),
        "doubtful": suspects.iter().map(mistake_json).collect::<Value>(),
    })
}

/// The dataset is a table of results without embeddings, or should be a table and is not.
#[derive(Debug, thiserror::Error)]
enum TableError {
    #[error(
        "{0} is a table of results, but `train` needs embeddings, or images with their true labels: \
         name the labelled dataset, such as a directory with one subdirectory per class"
    )]
    NoImages(String),
    #[error(
        "{0} is a table of results, but `train` needs true labels, and not predictions: name the \
         labelled dataset. If you have corrected a classifier's column `label`, delete its column \
         `confidence`"
    )]
    NoLabels(String),
    #[error(
        "--dataset gives a table of embeddings its labels, but {0} is no such table: omit --dataset"
    )]
    NeedlessDataset(String),
}

impl Failure for TableError {
    fn kind(&self) -> ErrorKind {
        ErrorKind::InvalidInput
    }
}

/// The user declined to replace this model.
#[derive(Debug, thiserror::Error)]
#[error("the model {0} was not replaced: train under another name, or answer yes")]
struct ModelKept(ModelName);

impl Failure for ModelKept {
    fn kind(&self) -> ErrorKind {
        ErrorKind::Conflict
    }
}
