//! `infer`: submits a job. With `--out` it also waits for the job and writes its table.
//!
//! Preparing a model can take minutes, and a job hours. Each argument is therefore checked as soon
//! as that is possible.
//!
//! With `--out DIR/`, the nodes write Parquet files (*parts*) to that directory, the *destination*.
//! Otherwise the rows go to SDFS. For `--out FILE`, this command downloads them, and then frees
//! them. It uses a *lasting* node of a running cluster, or a *temporary* node that ends with it.

mod answers;
pub(crate) mod dataset;
pub(crate) mod destination;
mod prompt;
mod submission;

use std::io::IsTerminal as _;
use std::path::Path;
use std::time::{Duration, Instant};

use dlc_client::jobs::request::{EXECUTION, INPUTS, JobRequest, OUTPUT, OptionError, RowOptions};
use dlc_client::jobs::{IfIncomplete, PreparedJob, prompts};
use dlc_client::{Client, ClientError, ErrorKind, jobs, registry};
use dlc_endpoint::Prompt;
use dlc_messages::client::{JobSummary, PublishedModel, Refusal};
use dlc_messages::model::ModelFiles;
use dlc_messages::results::RowSample;
use dlc_messages::scheduler::JobCommand;
use dlc_model::postprocess;
use dlc_model::postprocess::ROWS;
use dlc_os::terminal::{counted, notice};
use dlc_os::{parent, progress};
use dlc_rows::{Schema, TableFormat};
use dlc_types::job::{ExtraColumn, OutputSpec};
use dlc_types::model::{ModelOrigin, OutputKind};
use dlc_types::source::kept::KeptColumn;
use dlc_types::source::scheme::{SchemeError, check_scheme};
use dlc_types::source::selection::{Selection, split_root};
use dlc_types::{JobId, ModelName};
use indicatif::HumanCount;
use serde_json::{Value, json};

use self::prompt::{PromptArguments, PromptUsageError};
use self::submission::Submission;
use crate::embeddings::classify;
use crate::error::{EXIT_BAD_ROWS, EXIT_INTERRUPTED, EXIT_USAGE, Failure};
use crate::jobs::wait;
use crate::output::accuracy::add_accuracy;
use crate::output::precision::Suggestion;
use crate::output::report::ReportFile;
use crate::output::summary::{self, Times};
use crate::output::table_output::{STDOUT, TableOutput, TablePath, WrittenTable, is_table_path};
use crate::syntax::{arguments, labels};
use crate::{Caller, CommandError, CommandOutput, NodeKind, command_output};

/// The duration from which the user of a temporary node is told that the job cannot be continued.
const LONG_JOB_SECONDS: f64 = 300.0;
/// How long tasks must have run before they predict a job's duration. The first are untypically
/// slow.
const MEASURED_TIME_MIN: Duration = Duration::from_secs(2);

/// The arguments of `infer`: the job's request, and the options that concern only this client.
#[derive(Clone, Debug, PartialEq, clap::Args)]
pub struct InferArguments {
    /// Write NAME.parquet, NAME.csv, NAME.jsonl or DIR/
    ///
    /// With DIR/ or s3://BUCKET/PREFIX/, dlc writes a table of Parquet files. If you run the
    /// command again, it computes only the missing rows. To a pipe, or to - for standard output,
    /// dlc writes CSV. Once a file is written, the cluster frees its own copy of the rows.
    ///
    /// With --out, the command needs no cluster. Without it, the command submits the job to a
    /// running cluster, and returns at once. If no cluster runs and DATASET is one image, it prints
    /// the row as JSON.
    #[arg(short, long, value_name = "FILE|DIR/", help_heading = OUTPUT)]
    pub(crate) out: Option<String>,
    /// Also write a page with a sample of the results
    ///
    /// The page shows the accuracy too, if the dataset has true labels.
    #[arg(long, value_name = "PAGE.html", requires = "out", conflicts_with = "detach")]
    #[arg(help_heading = OUTPUT)]
    pub(crate) report: Option<String>,

    #[command(flatten)]
    pub(crate) request: JobRequest,

    /// Let a list name URLs that begin like this, even at a private address
    ///
    /// May be repeated. In a running cluster, `node --share` decides that.
    #[arg(long, value_name = "URL", value_parser = arguments::url_prefix, help_heading = INPUTS)]
    pub(crate) share: Vec<String>,
    /// Zero-shot labels for CLIP or SigLIP: "rose, tulip"
    ///
    /// LIST may also be a file NAME.txt with one label per line, which may contain commas.
    #[arg(long, value_name = "LIST", help_heading = ROWS)]
    pub(crate) labels: Option<String>,
    /// The model that has computed DATASET, a table of embeddings that has lost its record
    #[arg(long = "model", value_name = "MODEL", help_heading = INPUTS, hide_short_help = true)]
    pub(crate) table_model: Option<String>,
    #[command(flatten)]
    pub(crate) prompt: PromptArguments,
    /// auto, cpu, cuda, cuda:N or webgpu [default: auto]
    ///
    /// In a running cluster, each node has its own device, which `node --device` sets.
    #[arg(long, value_parser = arguments::device, help_heading = EXECUTION)]
    pub(crate) device: Option<String>,
    /// Also print the model's settings and the bottleneck
    #[arg(short, long, help_heading = EXECUTION)]
    pub(crate) verbose: bool,
    /// On a cluster, return without waiting for DIR/ to be written
    #[arg(long, requires = "out", help_heading = EXECUTION, hide_short_help = true)]
    pub(crate) detach: bool,
    /// Says that the Python package reads and deletes the file of --out, so no user knows its name
    #[arg(long, requires = "out", hide = true)]
    temporary_out: bool,
}

impl InferArguments {
    /// Returns the directory or the S3 address that contains the dataset, if the dataset is a path.
    pub(crate) fn root(&self) -> String {
        dataset::root(&self.request.dataset)
    }

    /// Returns whether only a cluster could keep the rows. The row of a single image can be printed
    /// instead, but not for the Python package, which expects the id of a job.
    pub(crate) fn lacks_output(&self) -> bool {
        self.out.is_none() && (parent::is_program() || !dataset::is_image(&self.request.dataset))
    }

    /// Checks that the dataset exists without a cluster. A list on standard input is left unread.
    pub(crate) fn check_dataset_exists(&self) -> Result<(), CommandError> {
        if self.request.dataset != dataset::STDIN {
            dataset::resolve_without_node(&self.request.dataset)?;
        }
        Ok(())
    }

    /// Returns the absolute path or the S3 address of `--out DIR/`, or `None` for any other output.
    pub(crate) fn destination(&self) -> Option<String> {
        let out = self.out.as_ref().filter(|out| destination::is_destination(out))?;
        destination::roots(out).ok()?.into_iter().next()
    }

    /// Returns the request of a job that writes to the destination `out`, or else to SDFS.
    pub(crate) fn request_for(&self, out: Option<String>) -> JobRequest {
        let mut request = self.request.clone();
        request.out = out;
        request
    }

    /// Returns the prompt of a job with `--endpoint`, and `None` for any other job.
    fn prompt(&self) -> Result<Option<Prompt>, UsageError> {
        Ok(self.prompt.prompt(&self.request.model)?)
    }

    fn check_prompt(&self) -> Result<(), PromptUsageError> {
        let Some(prompt) = self.prompt.prompt(&self.request.model)? else { return Ok(()) };
        for (name, value) in [("--labels", &self.labels), ("--device", &self.device)] {
            if value.is_some() {
                return Err(PromptUsageError::Option(name));
            }
        }
        prompt::check_row_options(&self.request.rows)?;
        prompt.columns()?;
        Ok(())
    }

    /// Checks the combinations of arguments that clap cannot check.
    pub(crate) fn check_usage(&self) -> Result<(), UsageError> {
        if let (Some(out), Some(report)) = (&self.out, &self.report)
            && std::path::absolute(out).ok() == std::path::absolute(report).ok()
        {
            return Err(UsageError::SameOutput(out.clone()));
        }
        if let Some(table) = self.request.rows.output.output.iter().find(|name| is_table_path(name))
        {
            return Err(UsageError::OutputForOut(table.clone()));
        }
        self.check_placement()?;
        self.check_prompt()?;
        self.out.iter().chain(&self.report).try_for_each(|path| check_scheme(path))?;
        let out = self.out.clone().filter(|out| destination::is_destination(out));
        self.request_for(out).check_options()?;
        match &self.out {
            Some(out) if destination::is_destination(out) => destination::roots(out).map(drop),
            Some(out) if Path::new(out).is_dir() => {
                Err(UsageError::InvalidDestination(out.clone()))
            }
            Some(_) if self.detach => Err(OptionError::NeedsTable("--detach").into()),
            _ => Ok(()),
        }
    }

    /// Refuses output paths that would break later runs: a report inside the table's directory, or
    /// a table that would be read as the dataset's `labels.csv`.
    fn check_placement(&self) -> Result<(), UsageError> {
        let absolute = |path: &String| std::path::absolute(path).ok();
        let Some(out) = self.out.as_ref().and_then(absolute) else { return Ok(()) };
        if self.report.as_ref().and_then(absolute).is_some_and(|report| report.starts_with(&out)) {
            return Err(UsageError::ReportInTable);
        }
        // Refuse only a new `labels.csv` here. The module `output_file` decides whether an existing
        // file may be replaced.
        if absolute(&self.request.dataset).is_some_and(|root| root.join("labels.csv") == out)
            && !out.exists()
        {
            return Err(UsageError::PredictionsAsTruth);
        }
        Ok(())
    }
}

/// Submits a job, and first stores its model in the cluster if necessary.
///
/// # Errors
/// The dataset, the model or the options are unusable. With `--out`, it also fails if the table
/// cannot be written, if the job fails, and after writing a table that has error rows.
pub(crate) fn infer(
    client: &mut Client,
    arguments: &InferArguments,
    caller: &mut Caller,
) -> Result<CommandOutput, CommandError> {
    if arguments.device.is_some() && caller.node == NodeKind::Lasting {
        return Err(UsageError::DeviceOfCluster.into());
    }
    if !arguments.share.is_empty() && caller.node == NodeKind::Lasting {
        return Err(UsageError::ShareOfCluster.into());
    }
    if classify::is_requested(client, arguments)? {
        return classify::run(client, arguments, caller);
    }
    if arguments.table_model.is_some() {
        return Err(UsageError::ModelOfImages.into());
    }
    arguments.prompt.check_node(caller.node).map_err(UsageError::from)?;
    let prompt = arguments.prompt()?;
    if arguments.out.is_none() && caller.node == NodeKind::Lasting {
        return announce(prepare(client, arguments, None, caller.node)?.submit(client)?);
    }
    let out = arguments.out.as_deref().unwrap_or(STDOUT);
    let report = arguments.report.as_deref().map(ReportFile::open).transpose()?;
    let suggestion = match arguments.request.rows.precision {
        None if prompt.is_none() => Suggestion::HalfPrecision,
        _ => Suggestion::None,
    };
    if destination::is_destination(out) {
        let root = destination::resolve(client, out)?;
        let prepared = prepare(client, arguments, Some(root), caller.node)?;
        // An existing table refuses another precision.
        let suggestion = if destination::has_table(out) { Suggestion::None } else { suggestion };
        let submission = Submission::new(client, prepared, caller.node)?;
        if arguments.detach {
            return announce(submission.detach(client, out)?);
        }
        if caller.node == NodeKind::Lasting {
            notice(&format!("submitted job {}", submission.job()));
        }
        return destination::wait_for_parts(client, submission, out, report, suggestion, caller);
    }
    let mut path = TablePath::new(out, caller)?;
    if arguments.out.is_none() {
        // CSV could not hold an embedding or boxes.
        path.format = TableFormat::JsonLines;
    }
    path.check(match &prompt {
        Some(prompt) => postprocess::schema(&prompts::output_of(prompt, &arguments.request)?),
        None => known_columns(&arguments.request.rows),
    })?;
    // The Python package deletes its temporary file, together with the file's directory.
    let file = path.file().filter(|_| !arguments.temporary_out);
    if let Some(file) = path.file().filter(|_| prompt.is_some()) {
        answers::check_room(file)?;
    }
    let prepared = prepare(client, arguments, None, caller.node)?;
    let output = path.open(postprocess::schema(&prepared.spec.output))?;
    let job = prepared.submit(client)?;
    if caller.node == NodeKind::Lasting {
        notice(&format!("submitted job {job}"));
    }
    let is_trial = arguments.request.limit.is_some() || arguments.out.is_none();
    if prompt.is_some() && caller.node == NodeKind::Temporary && !is_trial {
        notice(
            "warning: after an interruption, this command pays for all answers again. Only a job \
             with `--out DIR/` can be continued",
        );
    }
    let mut is_written = false;
    let table = FileTable { output, is_written: &mut is_written };
    let error = match wait_and_write(client, job, arguments, table, report, suggestion, caller) {
        Ok(output) => return Ok(output),
        Err(error) => error,
    };
    let is_interrupted = matches!(error, CommandError::Client(ClientError::Interrupted));
    if is_interrupted && caller.node == NodeKind::Lasting {
        return Err(InferError::JobLeftRunning { job, out: out.into() }.into());
    }
    if prompt.is_some() && !is_written {
        answers::rescue(client, job, file, is_interrupted, caller);
        return Err(if is_interrupted { InferError::JobEnded.into() } else { error });
    }
    Err(if is_interrupted { InferError::JobDiscarded.into() } else { error })
}

/// Where `infer --out FILE` writes its rows.
struct FileTable<'a> {
    output: TableOutput,
    /// Is set once `output` has all rows, even if the command then fails.
    is_written: &'a mut bool,
}

/// Returns whether `error` says that no node may read the dataset, or write to the directory of
/// `--out`. Nodes get those rights from `--share` and `--writable`.
pub fn is_outside_shares(error: &CommandError) -> bool {
    match error {
        CommandError::Client(ClientError::Refused(refusal)) => {
            matches!(refusal, Refusal::NotShared(_) | Refusal::NotWritable(_))
        }
        _ => matches!(error.downcast_ref(), Some(dataset::LocalDatasetError::NotShared { .. })),
    }
}

fn announce(job: JobId) -> Result<CommandOutput, CommandError> {
    let mut text = format!("Inference job submitted\njob {job}");
    if std::io::stdout().is_terminal() {
        text += &format!("\n`wait {job}` shows its progress, and `cancel {job}` cancels it");
    }
    command_output(text, json!({ "job": job }))
}

/// Returns the columns that follow from the options alone, before the model is known.
fn known_columns(RowOptions { output, also, each_box, .. }: &RowOptions) -> Schema {
    let has_boxes = output.tile.is_some() || each_box.is_some();
    let kind = if has_boxes { OutputKind::Detection } else { output.task.unwrap_or_default() };
    let also =
        also.iter().map(|(name, _)| ExtraColumn { name: name.clone(), ..ExtraColumn::default() });
    postprocess::schema(&OutputSpec {
        also: also.collect(),
        has_metadata: output.metadata,
        kind,
        has_embedding: output.embeddings,
        ..Default::default()
    })
}

/// Resolves the dataset and the model, and returns a job that is ready to submit. Its rows will go
/// to the destination `out`, or else to SDFS.
fn prepare(
    client: &mut Client,
    arguments: &InferArguments,
    out: Option<String>,
    node: NodeKind,
) -> Result<PreparedJob, CommandError> {
    let labels = arguments.labels.as_deref().map(labels::parse).transpose()?;
    let mut request = arguments.request_for(out);
    let JobRequest { model, dataset, out, limit, column, keep, rows, .. } = &request;
    // If both the model and the dataset are wrong, report the model, which is the first argument.
    // Do so only for a plain name, because other models may need a slow export.
    let prompt = arguments.prompt()?;
    let is_name = prompt.is_none()
        && ModelName::resolve(model).is_ok()
        && !registry::is_onnx_path(model)
        && !Path::new(model).exists();
    let kept = keep.iter().map(|name| KeptColumn::new(name)).collect();
    let selection =
        Selection { column: column.clone(), kept, limit: *limit, ..Selection::default() };
    let dataset = match dataset::resolve(client, dataset, selection, out.as_deref(), node) {
        Err(error) if is_name && node == NodeKind::Lasting => {
            registry::find_for(client, model, &rows.output)?;
            return Err(error);
        }
        dataset => dataset?,
    };
    let is_path = split_root(&dataset.name).is_some();
    if (column.is_some() || !keep.is_empty()) && !is_path {
        return Err(ClientError::Refused(Refusal::NoColumns(dataset.name)).into());
    }
    // The coordinator would refuse this too, but only after a slow export of the model.
    if out.is_some() && !is_path {
        return Err(ClientError::Refused(Refusal::TableOfUpload(dataset.name)).into());
    }
    let has_table = out.as_deref().is_some_and(destination::may_have_table);
    request.dataset = dataset.name;
    if let Some(prompt) = prompt {
        let mut job = prompts::prepare(client, request, &prompt)?;
        job.unshared = dataset.unshared;
        let model = prompt.model.escape_debug();
        notice(&format!("{model} runs in a server, so its rows are unverified"));
        return Ok(job);
    }
    let model = jobs::find_model(client, &request)?;
    let mut job = request.prepare(client, &model, labels)?;
    // The commissioned job reads flowers that were uploaded, and gets no notice.
    if job.spec.output.kind == OutputKind::Classification && is_path {
        warn_of_flowers(&model);
    }
    job.unshared = dataset.unshared;
    // An existing table may refuse the job, or have all its rows, so the node loads the model only
    // when an input needs it. Any other job needs the model, which should fail before it begins.
    if node == NodeKind::Temporary && !has_table {
        registry::warm_up(client, &ModelFiles { key: job.spec.model.clone(), ..model.files() })?;
    }
    Ok(job)
}

/// Prints a notice if `model` is the built-in `resnet50`, whose name suggests ImageNet's classes.
fn warn_of_flowers(PublishedModel { model, .. }: &PublishedModel) {
    if model.name.as_str() == "resnet50" && model.origin == ModelOrigin::ModelDirectory {
        notice(
            "resnet50 knows only five kinds of flowers, and labels every image as a flower. For \
             the 1,000 classes of ImageNet, use microsoft/resnet-50",
        );
    }
}

fn wait_and_write(
    client: &mut Client,
    job: JobId,
    arguments: &InferArguments,
    FileTable { output, is_written }: FileTable,
    report: Option<ReportFile>,
    suggestion: Suggestion,
    caller: &mut Caller,
) -> Result<CommandOutput, CommandError> {
    let started = Instant::now();
    let ended = follow(client, job, caller.node, suggestion)?;
    let mut json = wait::describe(&ended);
    json["rows"] = json!(ended.stats.count);
    if let Err(error) = wait::check_completed(&ended) {
        json["total_seconds"] = json!(caller.started.elapsed().as_secs_f64());
        return wait::finish(Err(error), json, caller);
    }
    wait::announce_limit(&ended);
    let mut results = jobs::results(client, job)?;
    results.check_complete(IfIncomplete::Refuse)?;
    let written = output.write(results, Some(&arguments.root()), caller)?;
    *is_written = true;
    let times = Times::until_now(caller.started, started);
    json["bytes"] = json!(written.bytes);
    // The table comes first, so that a failure of the report loses no rows.
    if let Some(report) = report {
        report.write_job(client, job)?;
    }
    let times = times.with_total_since(caller.started);
    times.add_to(&mut json);
    let mut text = summary::of_file(Some(&ended), &written, times);
    add_accuracy(client, &ended, &mut text, &mut json);
    text += &summary::name_listers(&ended);
    // Nothing shows that the reader of a pipe has kept the rows, so only a file frees them.
    if let Some(file) = written.file.as_ref().filter(|_| caller.node == NodeKind::Lasting) {
        free_rows(client, job, file, written.sample.clone(), arguments);
    }
    if arguments.request.limit.is_some()
        && let Some(estimate) = summary::estimate_million(&ended, &written)
    {
        text = format!("{text}\n{estimate}");
    }
    finish_file(written, ended.stats.errors, text, json, caller)
}

/// Ends a command that has `written` a single table with this number of error rows. `text` and
/// `json` are its summary.
pub(crate) fn finish_file(
    written: WrittenTable,
    errors: u64,
    mut text: String,
    mut json: Value,
    caller: &mut Caller,
) -> Result<CommandOutput, CommandError> {
    // Print the summary on standard error if standard output has the rows or is read by Python, or
    // if there are error rows, because the command then returns an error instead of `text`.
    if written.shown_path().is_none() || errors > 0 {
        notice(&std::mem::take(&mut text));
    }
    if written.path.is_none() {
        // The rows went to standard output, so nothing else may be printed there.
        json = Value::Null;
    }
    let path = written.path.unwrap_or("the table".into());
    let text = match errors {
        0 => Ok(text),
        errors => Err(InferError::TableErrorRows { path, errors, rows: written.rows }.into()),
    };
    wait::finish(text, json, caller)
}

/// Shows the progress of `job` until it has ended. Warns once if the job is long, and an
/// interruption would discard its rows.
fn follow(
    client: &mut Client,
    job: JobId,
    node: NodeKind,
    suggestion: Suggestion,
) -> Result<JobSummary, CommandError> {
    let mut may_warn = node == NodeKind::Temporary;
    wait::follow_with(client, job, node, suggestion, |running| {
        // A job with an endpoint has had its warning at the start.
        may_warn &= !running.info.output.calls_endpoint();
        if may_warn && estimate_seconds(running) > Some(LONG_JOB_SECONDS) {
            may_warn = false;
            progress::notice(
                "this job will take more than five minutes, and an interruption discards its rows: \
                 only a job with `--out DIR/` can be continued",
            );
        }
    })
}

/// Estimates the duration of a running job. While its total is unknown, that is a lower bound.
fn estimate_seconds(running @ JobSummary { stats, stages, .. }: &JobSummary) -> Option<f64> {
    if stages.total.total() < MEASURED_TIME_MIN {
        return None;
    }
    let inputs_left = running.expected_total().unwrap_or(stats.total).saturating_sub(stats.count);
    Some(stats.seconds + inputs_left as f64 / stages.rate())
}

/// Frees the rows of `job` in SDFS, but for a `sample`, now that `file` has them. The user has the
/// table, so a failure is only a warning.
fn free_rows(
    client: &mut Client,
    job: JobId,
    file: &Path,
    sample: Option<Box<RowSample>>,
    arguments: &InferArguments,
) {
    let moved_to = if arguments.temporary_out {
        "the Python program that started the job".into()
    } else {
        file.display().to_string()
    };
    if let Err(error) = client.change(JobCommand::FreeRows { job, moved_to, sample }) {
        notice(&format!(
            "warning: the cluster may still have the rows of job {job}, which `delete {job}.csv` \
             frees: {error}"
        ));
    }
}

/// Why `infer --out FILE` has not written a result for each input.
#[derive(Debug, thiserror::Error)]
enum InferError {
    /// `infer --out` has written its table, but some of the rows are errors.
    #[error(
        "{} of the {} in {path} {}: see the `error` column",
        HumanCount(*.errors), counted(*.rows, "row"),
        if *.errors == 1 { "is an error" } else { "are errors" }
    )]
    TableErrorRows { path: String, errors: u64, rows: u64 },
    /// The user has interrupted `infer --out`, whose job remains in the cluster.
    #[error(
        "interrupted, but job {job} goes on: `wait {job}` shows its progress, `results {job} {}` \
         then writes its rows, and `cancel {job}` cancels it",
        shlex::try_quote(.out).unwrap_or(.out.into())
    )]
    JobLeftRunning { job: JobId, out: String },
    /// The user has interrupted `infer --out`, whose job ends with the node that was started just
    /// for this command.
    #[error("interrupted: the job has ended with this command, and its rows are discarded")]
    JobDiscarded,
    /// As `JobDiscarded`, but the job's answers are saved in another file.
    #[error("interrupted: the job has ended with this command")]
    JobEnded,
}

impl Failure for InferError {
    fn kind(&self) -> ErrorKind {
        ErrorKind::Conflict
    }

    fn exit_status(&self) -> u8 {
        match self {
            Self::TableErrorRows { .. } => EXIT_BAD_ROWS,
            Self::JobLeftRunning { .. } | Self::JobDiscarded | Self::JobEnded => EXIT_INTERRUPTED,
        }
    }
}

/// A wrong usage that the argument parser cannot detect.
#[derive(Debug, thiserror::Error)]
pub enum UsageError {
    /// `--output` was given the path of a table, so the user probably meant `--out`.
    #[error("--output chooses a tensor of the model: to write the table, type `--out {0}`")]
    OutputForOut(String),
    /// `--device` was given, but the nodes of a cluster run the job.
    #[error(
        "--device cannot change a running cluster: start its nodes with `node --device`, or add \
         `--node private` to run the job on this machine alone"
    )]
    DeviceOfCluster,
    /// `--share` was given, but the nodes of a cluster run the job.
    #[error(
        "--share cannot change a running cluster: start its nodes with `node --share`, or add \
         `--node private` to run the job on this machine alone"
    )]
    ShareOfCluster,
    /// `--model` was given, but `infer` labels no table of embeddings.
    #[error(
        "--model names the model of a table of embeddings, which --labels or a model from `train` \
         then labels. To run a model on images, type `infer MODEL DATASET`"
    )]
    ModelOfImages,
    /// `evaluate` was given a job and a dataset.
    #[error("a job keeps the true labels that it began with: omit --dataset, or name a table")]
    DatasetOfJob,
    /// The report would replace the table.
    #[error("{0} is given for both --out and --report: name two files")]
    SameOutput(String),
    /// The report would be inside the directory of `--out`, which may hold only the table.
    #[error(
        "--report is inside the directory of --out, which may hold only the table: write it \
         beside that"
    )]
    ReportInTable,
    /// `--out` names the dataset's `labels.csv`, so later jobs would take the predictions for true
    /// labels.
    #[error(
        "later jobs would take the dataset's labels.csv for its true labels: choose another \
         --out"
    )]
    PredictionsAsTruth,
    /// `--out` names a directory or an S3 address that is invalid or lacks a final slash.
    #[error(
        "--out cannot write to {0}: name a directory or s3://BUCKET/PREFIX/ with a final slash, or a \
         local file that ends in .parquet, .jsonl or .csv"
    )]
    InvalidDestination(String),
    /// The options of a job with `--endpoint` are unusable.
    #[error(transparent)]
    Prompt(#[from] PromptUsageError),
    /// An option needs `--out DIR/`, or cannot be used with it.
    #[error(transparent)]
    Options(#[from] OptionError),
    /// The address of an output has an unsupported URL scheme.
    #[error("cannot write the output: {0}")]
    Scheme(#[from] SchemeError),
}

impl Failure for UsageError {
    fn kind(&self) -> ErrorKind {
        ErrorKind::InvalidInput
    }

    fn exit_status(&self) -> u8 {
        EXIT_USAGE
    }
}
