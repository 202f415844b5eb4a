//! `infer MODEL TABLE`: labels a table of embeddings, with zero-shot labels or a linear probe.

mod classifier;
mod directory;
mod local_writer;

use std::time::Instant;

use dlc_client::jobs::request::JobRequest;
use dlc_client::{Client, ErrorKind, registry};
use dlc_datasets::SavedTable;
use dlc_evaluation::Obstacle;
use dlc_model::postprocess;
use dlc_model::postprocess::{OutputRequest, classification};
use dlc_os::progress;
use dlc_os::terminal::notice;
use dlc_types::metrics::accuracy::Accuracy;
use dlc_types::row::Row;
use dlc_types::source::address::is_in_bucket;
use dlc_types::source::kept::TypeConflict;
use dlc_types::source::omissions::Omissions;
use serde_json::json;

use self::classifier::Classifier;
use super::{EmbeddingTable, ModelHint, TableError};
use crate::error::{EXIT_FAILURE, EXIT_USAGE, Failure};
use crate::jobs::infer::{InferArguments, destination, finish_file};
use crate::output::report::ReportFile;
use crate::output::summary::{self, Times};
use crate::output::table_output::{TableOutput, TablePath, WrittenTable};
use crate::{Caller, CommandError, CommandOutput};

/// Returns whether `infer` is asked to apply a linear head to a table of embeddings. For any other
/// model, such a table is a list of images.
///
/// # Errors
/// There is no such model, or a request fails.
pub(crate) fn is_requested(
    client: &mut Client,
    arguments: &InferArguments,
) -> Result<bool, CommandError> {
    let JobRequest { model, dataset, column, .. } = &arguments.request;
    let has_embeddings = || {
        let _watch = progress::watch(dataset.as_ref());
        SavedTable::has_embeddings(dataset)
    };
    // Perhaps only the nodes can reach a bucket, so it is examined last, and only for a linear
    // head.
    if column.is_some()
        || arguments.prompt.is_given()
        || !is_in_bucket(dataset) && !has_embeddings()
    {
        return Ok(false);
    }
    let has_head = arguments.labels.is_some() || registry::is_linear_probe(client, model)?;
    if !has_head && !is_in_bucket(dataset) {
        registry::check_known(client, model)?;
    }
    Ok(has_head && (!is_in_bucket(dataset) || has_embeddings()))
}

/// Writes the rows that a job over the table's images would give.
///
/// # Errors
/// An option does not apply, the table is unusable or is of another model, or the output cannot be
/// written. It also fails after writing a table that has error rows.
pub(crate) fn run(
    client: &mut Client,
    arguments: &InferArguments,
    caller: &mut Caller,
) -> Result<CommandOutput, CommandError> {
    let out = check_options(arguments)?;
    let report = arguments.report.as_deref().map(ReportFile::open).transpose()?;
    let hint = ModelHint::of(&arguments.table_model, ModelHint::Implied);
    let table = EmbeddingTable::open_finished(&arguments.request.dataset, hint)?;
    arguments.report.iter().try_for_each(|path| table.check_output(path))?;
    if destination::is_destination(out) {
        // Unlike a single file, a directory could not record such flaws of its source.
        table.check_current()?;
        if table.job.is_unfinished {
            return Err(TableError::Unfinished(table.name).into());
        }
        let root = destination::resolve_own(out)?;
        let classifier = Classifier::new(client, table, arguments, Some(root))?;
        return directory::write(&classifier, out, report, caller);
    }
    let path = TablePath::new(out, caller)?;
    if let Some(warning) = table.job.vanished {
        notice(&format!("warning: {warning}"));
    }
    if path.file().is_some() {
        table.check_output(out)?;
    }
    let classifier = Classifier::new(client, table, arguments, None)?;
    let output = path.open(postprocess::schema(&classifier.spec.output))?;
    let started = Instant::now();
    let (written, Counts { accuracy, omissions }) = write_file(&classifier, output, caller)?;
    let times = Times::until_now(caller.started, started);
    if let Some(report) = report {
        report.write(&classifier.render_report(written.rows)?)?;
    }

    let times = times.with_total_since(caller.started);
    let errors = omissions.errors.total();
    let mut json = json!({
        "job": null, "status": "COMPLETED", "count": written.rows, "rows": written.rows,
        "errors": errors, "skipped": 0, "omissions": omissions, "bytes": written.bytes,
    });
    times.add_to(&mut json);
    let mut text = summary::of_file(None, &written, times);
    let obstacle = classifier.table.job.vanished.map(Obstacle::Vanished);
    classifier.add_accuracy(&accuracy, obstacle, &mut text, &mut json);
    finish_file(written, errors, text, json, caller)
}

/// Refuses the options that need images or a job, and returns the value of `--out`.
fn check_options(arguments: &InferArguments) -> Result<&str, ClassifyError> {
    let JobRequest { limit, rows, .. } = &arguments.request;
    let OutputRequest { embeddings, metadata, full_decode, .. } = rows.output;
    // The model refuses the options of other tasks, such as `--tile`.
    for (name, is_given) in [
        ("--also", !rows.also.is_empty()),
        ("--detach", arguments.detach),
        ("--each-box", rows.each_box.is_some()),
        ("--embeddings", embeddings),
        ("--full-decode", full_decode),
        ("--limit", limit.is_some()),
        ("--metadata", metadata),
        ("--precision", rows.precision.is_some()),
        ("--task", rows.output.task.is_some_and(|task| !task.is_classifier())),
    ] {
        if is_given {
            return Err(ClassifyError::Option(name));
        }
    }
    arguments.out.as_deref().ok_or(ClassifyError::NoOutput)
}

#[derive(Default)]
struct Counts {
    accuracy: Accuracy,
    omissions: Omissions,
}

fn write_file(
    classifier: &Classifier,
    output: TableOutput,
    caller: &mut Caller,
) -> Result<(WrittenTable, Counts), CommandError> {
    let Classifier { spec, table, .. } = classifier;
    let mut counts = Counts::default();
    let mut open = output.begin(postprocess::schema(&spec.output), &spec.model, caller)?;
    classifier.classify_all("classifying", |rows: Vec<Row>| {
        counts.accuracy.merge(&classification::accuracy(&spec.output, &rows, classifier.labels()));
        for row in &rows {
            if let Err(cause) = row.outcome.row() {
                counts.omissions.errors.add(cause, &row.file);
            }
            open.write_row(row)?;
        }
        Ok(())
    })?;
    let written = open.finish(|writer| {
        writer.record_labels(classifier.labels());
        writer.record_options(&spec.output);
        writer.record_model(spec.model_record.as_deref());
        writer.record_flaws(table.job.vanished.map_or(0, |warning| warning.count()), false);
        writer.describe_coverage(0, !table.job.is_unfinished);
    });
    Ok((written?, counts))
}

/// Why `infer` cannot label a table of embeddings.
#[derive(Debug, thiserror::Error)]
enum ClassifyError {
    #[error("{0} does not apply to a table of embeddings: remove it, or run the job on the images")]
    Option(&'static str),
    #[error("the labels of a table of embeddings need a place: give --out rows.csv, or DIR/")]
    NoOutput,
    #[error("--keep cannot copy `{name}` from {table}, whose columns are {}", .columns.join(", "))]
    NoColumn { table: String, name: String, columns: Vec<String> },
    #[error("cannot keep a column of a file in {0}: {1}")]
    OtherType(String, TypeConflict),
    #[error("{0} cannot label embeddings: give --labels, or a model that `train` has made")]
    NoHead(String),
    #[error(
        "{table} was computed by {recorded}, and {model} has other weights or another \
         preprocessing: give --labels to the table's own model, or run {model} on the images"
    )]
    OtherModel { table: String, recorded: String, model: String },
    #[error(
        "{table} was computed by {recorded}, and {model} was trained with other weights or another \
         preprocessing: train it on such a table, as in `dlc train {model} {table}`, or run it on \
         the images"
    )]
    OtherProbe { table: String, recorded: String, model: String },
}

impl Failure for ClassifyError {
    fn kind(&self) -> ErrorKind {
        ErrorKind::InvalidInput
    }

    fn exit_status(&self) -> u8 {
        match self {
            Self::Option(_) | Self::NoOutput => EXIT_USAGE,
            _ => EXIT_FAILURE,
        }
    }
}
