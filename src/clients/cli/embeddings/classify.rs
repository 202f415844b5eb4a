//! `infer MODEL TABLE`: labels a table of embeddings, with zero-shot labels or a linear probe.

use std::time::Instant;

use dlc_client::jobs::request::JobRequest;
use dlc_client::{Client, ErrorKind, jobs, registry};
use dlc_datasets::SavedTable;
use dlc_evaluation::Obstacle;
use dlc_messages::client::PublishedModel;
use dlc_model::manifest::Manifest;
use dlc_model::postprocess;
use dlc_model::postprocess::classification::LabelSet;
use dlc_model::postprocess::{OutputRequest, classification};
use dlc_os::progress;
use dlc_os::terminal::notice;
use dlc_rows::EmbeddingRow;
use dlc_types::job::OutputSpec;
use dlc_types::metrics::accuracy::Accuracy;
use dlc_types::outcome::Outcome;
use dlc_types::row::Row;
use dlc_types::source::address::is_in_bucket;
use dlc_types::source::omissions::Omissions;
use serde_json::json;

use super::EmbeddingTable;
use crate::error::{EXIT_FAILURE, EXIT_USAGE, Failure};
use crate::jobs::infer::{InferArguments, destination, finish_file};
use crate::output::accuracy::add_counted_accuracy;
use crate::output::summary::{self, Times};
use crate::output::table_output::{TableOutput, TablePath, WrittenTable};
use crate::syntax::labels;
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
    let path = TablePath::new(out, caller)?;
    let labels = arguments.labels.as_deref().map(labels::parse).transpose()?;
    let table = EmbeddingTable::open_finished(&arguments.request.dataset, true)?;
    if let Some(warning) = table.job.vanished {
        notice(&format!("warning: {warning}"));
    }
    if path.file().is_some() {
        table.check_output(out)?;
    }
    let classifier = Classifier::new(client, &table, &arguments.request, labels)?;
    let output = path.open(postprocess::schema(&classifier.spec))?;
    let addresses = table.addresses(client)?;
    let started = Instant::now();
    let (written, Counts { accuracy, omissions }) = classifier.write(&table, output, caller)?;

    let times = Times::until_now(caller.started, started);
    let errors = omissions.errors.total();
    let mut json = json!({
        "job": null, "status": "COMPLETED", "count": written.rows, "rows": written.rows,
        "errors": errors, "skipped": 0, "omissions": omissions, "bytes": written.bytes,
    });
    times.add_to(&mut json);
    let mut text = summary::of_file(None, &written, times);
    let obstacle = table.job.vanished.map(Obstacle::Vanished);
    let training = classifier.manifest.training.as_ref().map(|training| (training, &addresses[..]));
    add_counted_accuracy(&accuracy, obstacle, training, &mut text, &mut json);
    finish_file(written, errors, text, json, caller)
}

/// Refuses the options that need images, and returns the value of `--out`.
fn check_options(arguments: &InferArguments) -> Result<&str, ClassifyError> {
    let JobRequest { limit, keep, rows, .. } = &arguments.request;
    let OutputRequest { embeddings, metadata, full_decode, .. } = rows.output;
    // The model refuses the options of other tasks, such as `--tile`.
    for (name, is_given) in [
        ("--also", !rows.also.is_empty()),
        ("--each-box", rows.each_box.is_some()),
        ("--embeddings", embeddings),
        ("--full-decode", full_decode),
        ("--keep", !keep.is_empty()),
        ("--limit", limit.is_some()),
        ("--metadata", metadata),
        ("--precision", rows.precision.is_some()),
        ("--report", arguments.report.is_some()),
        ("--task", rows.output.task.is_some_and(|task| !task.is_classifier())),
    ] {
        if is_given {
            return Err(ClassifyError::Option(name));
        }
    }
    let out = arguments.out.as_deref().filter(|out| !destination::is_destination(out));
    out.ok_or(ClassifyError::NoFile)
}

/// A model with a linear head, and the columns of its rows.
struct Classifier {
    model: PublishedModel,
    manifest: Manifest,
    zero_shot: Option<LabelSet>,
    spec: OutputSpec,
}

#[derive(Default)]
struct Counts {
    accuracy: Accuracy,
    omissions: Omissions,
}

impl Classifier {
    /// Resolves the model of `request`, and refuses it unless its head fits `table`.
    fn new(
        client: &mut Client,
        table: &EmbeddingTable,
        request: &JobRequest,
        labels: Option<Vec<String>>,
    ) -> Result<Classifier, CommandError> {
        let options = &request.rows.output;
        let model = table.model.resolve(client, &request.model, options)?;
        if !table.model.fits(client, &model)? {
            let recorded = table.model.recorded().name().into();
            let table = table.name.clone();
            let model = request.model.clone();
            return Err(match labels {
                Some(_) => ClassifyError::OtherModel { table, recorded, model }.into(),
                None => ClassifyError::OtherProbe { table, recorded, model }.into(),
            });
        }
        let manifest = registry::read_manifest(client, &model)?;
        let (spec, zero_shot) = jobs::choose_rows(&model.model.origin, &manifest, options, labels)?;
        // A model in the cluster may have the name of one of this user's probes.
        if zero_shot.is_none() && manifest.head.is_none() {
            return Err(ClassifyError::NoHead(request.model.clone()).into());
        }
        Ok(Classifier { model, manifest, zero_shot, spec })
    }

    fn labels(&self) -> &[String] {
        self.zero_shot.as_ref().map_or(&self.manifest.labels, |set| &set.labels)
    }

    fn classify(&self, mut rows: Vec<EmbeddingRow>) -> Vec<Row> {
        let take = |row: &mut EmbeddingRow| {
            std::mem::replace(&mut row.embedding, Ok(Vec::new())).map_err(Outcome::Error)
        };
        let embeddings = rows.iter_mut().map(take).collect();
        let Classifier { spec, manifest, zero_shot, .. } = self;
        let outcomes =
            classification::classify_embeddings(spec, manifest, zero_shot.as_ref(), embeddings);
        let to_row = |(EmbeddingRow { file, truth, .. }, outcome)| Row {
            index: 0,
            file,
            truth,
            kept: None,
            outcome,
            identity: None,
        };
        rows.into_iter().zip(outcomes).map(to_row).collect()
    }

    fn write(
        &self,
        table: &EmbeddingTable,
        output: TableOutput,
        caller: &mut Caller,
    ) -> Result<(WrittenTable, Counts), CommandError> {
        let mut counts = Counts::default();
        let schema = postprocess::schema(&self.spec);
        let mut open = output.begin(schema, &self.model.model.key(), caller)?;
        let visit = |rows: Vec<Row>| {
            counts.accuracy.merge(&classification::accuracy(&self.spec, &rows, self.labels()));
            for row in &rows {
                if let Err(cause) = row.outcome.row() {
                    counts.omissions.errors.add(cause, &row.file);
                }
                open.write_row(row)?;
            }
            Ok(())
        };
        table.scan("classifying", |rows| self.classify(rows), visit)?;
        let record = registry::describe_first(&self.model, &self.manifest);
        let written = open.finish(|writer| {
            writer.record_labels(self.labels());
            writer.record_options(&self.spec);
            writer.record_model(Some(&record));
            writer.record_flaws(table.job.vanished.map_or(0, |warning| warning.count()), false);
            writer.describe_coverage(0, !table.job.is_unfinished);
        });
        Ok((written?, counts))
    }
}

/// Why `infer` cannot label a table of embeddings.
#[derive(Debug, thiserror::Error)]
enum ClassifyError {
    #[error("{0} does not apply to a table of embeddings: remove it, or run the job on the images")]
    Option(&'static str),
    #[error("the labels of a table of embeddings go to a single file: give --out labels.csv")]
    NoFile,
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
            Self::Option(_) | Self::NoFile => EXIT_USAGE,
            Self::NoHead(_) | Self::OtherModel { .. } | Self::OtherProbe { .. } => EXIT_FAILURE,
        }
    }
}
