//! `train NAME FOLDER`: a linear probe with one class for each subdirectory of FOLDER.
//!
//! An ordinary job computes the backbone's embeddings of all images. The client then fits a linear
//! head to them, which takes seconds, and publishes it with the backbone's weights as the model
//! NAME.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use dlc_client::jobs::{self, IfIncomplete, PreparedJob};
use dlc_client::registry::linear_probes::{find_backbone, is_taken, publish};
use dlc_client::registry::saved_linear_probes;
use dlc_client::{Client, ClientError, ErrorKind};
use dlc_evaluation::linear_probe::{self, Example, Examples, FOLDS, mislabeled};
use dlc_evaluation::metrics::Evaluation;
use dlc_model::postprocess::{OutputRequest, embedding};
use dlc_protocol::client::PublishedModel;
use dlc_protocol::job::JobSpec;
use dlc_protocol::model::OutputKind;
use dlc_protocol::results::Row;
use dlc_protocol::scheduler::{JobCommand, JobControl};
use dlc_protocol::source::selection::Selection;
use dlc_protocol::types::{FileName, JobId, ModelName};
use dlc_source::{Entry, EntryKind, Labels, Root, Split};
use dlc_util::terminal::{self, counted, notice};
use serde_json::{Value, json};

use crate::error::Failure;
use crate::jobs::evaluate::{class_json, mistake_json, text};
use crate::jobs::infer::dataset::{self, Dataset, LocalDatasetError};
use crate::jobs::wait;
use crate::output::precision::Suggestion;
use crate::{Caller, CommandError, CommandOutput, NodeKind, command_output, files};

/// Trains a linear probe on the embeddings of `backbone`, or of DINOv2 by default. Evaluates the
/// probe, and stores it in the cluster as the model `name`.
///
/// # Errors
/// The name is invalid or taken, the user declines to replace a linear probe, there are too few
/// examples, or inference or publishing fails.
pub(crate) fn train_linear_probe(
    client: &mut Client,
    name: &str,
    folder: &str,
    backbone: Option<&str>,
    caller: &mut Caller,
) -> Result<CommandOutput, CommandError> {
    let name = &ModelName::for_user_model(name)?;
    if caller.node == NodeKind::Temporary {
        // The node ends with this command, so only the copy of the linear probe in the user's data
        // directory will remain.
        saved_linear_probes::check_writable()?;
    }
    // The classes that must still have examples once the images are embedded.
    let mut expected = BTreeSet::new();
    let mut path = PathBuf::from(folder);
    if path.is_dir() {
        // Unusable classes are refused before the job, which can take hours.
        let Examples { classes, .. } = Examples::new(folder, list_examples(&path)?, &expected)?;
        notice(&format!("{} classes: {}", classes.len(), classes.join(", ")));
        expected.extend(classes);
        // Without `./`, an uploaded dataset of the same name would take precedence.
        path = Path::new(".").join(folder);
    }
    let dataset =
        dataset::resolve(client, &path.to_string_lossy(), Selection::default(), None, caller.node)?;
    let backbone = find_backbone(client, name, backbone)?;
    if is_taken(client, name)? {
        confirm_replacement(name, caller.prompt)?;
    }
    let started = Instant::now();
    let job = embed(client, &backbone, dataset, caller.node)?;
    let images = read_examples(client, job, &mut expected)?;
    // The embeddings are an intermediate result, which would otherwise stay replicated in SDFS.
    files::delete(client, &FileName::for_job_results(job))?;
    let examples = Examples::new(folder, images, &expected)?;
    let evaluation = linear_probe::validate(&examples)?;
    publish(
        client,
        name,
        folder,
        backbone,
        examples.classes.clone(),
        linear_probe::fit(&examples),
    )?;
    describe(name, &examples, evaluation, started.elapsed().as_secs_f64())
}

fn describe(
    name: &ModelName,
    Examples { classes, images, .. }: &Examples,
    evaluation: Evaluation,
    seconds: f64,
) -> Result<CommandOutput, CommandError> {
    let accuracy = if images.iter().any(|image| image.split() == Split::Test) {
        evaluation.describe_accuracy("held-out image")
    } else {
        format!("{} in {FOLDS}-fold cross-validation", evaluation.describe_accuracy("image"))
    };
    let mut lines = vec![format!("{name} is ready. {accuracy}"), text::class_table(&evaluation)];
    lines.extend(text::mistakes("Probably mislabeled", mislabeled(&evaluation)));
    lines.push(format!(
        "Training took {seconds:.0} s. Use it with `infer {name} DATASET --out FILE`"
    ));
    let mut json = evaluation_json(&evaluation);
    json["model"] = json!(name);
    json["labels"] = json!(classes);
    json["images"] = json!(images.len());
    json["seconds"] = json!(seconds);
    command_output(lines.join("\n"), json)
}

/// Lists the labelled images in `folder`, with empty embeddings, so that their classes can be
/// checked before the job runs.
fn list_examples(folder: &Path) -> Result<Vec<Example>, LocalDatasetError> {
    let labels = Labels::load(Arc::new(Root::local(folder)?))?;
    let mut examples = Vec::new();
    for entry in dlc_source::local_images(folder)? {
        let Entry { path, kind } = entry?;
        let file = path.to_string();
        if !matches!(kind, EntryKind::Skipped(_))
            && let Some(truth) = labels.get(&file)
        {
            examples.push(Example { file, truth, embedding: Vec::new() });
        }
    }
    Ok(examples)
}

/// Runs the job that computes the embeddings, to its end.
fn embed(
    client: &mut Client,
    backbone: &PublishedModel,
    dataset: Dataset,
    node: NodeKind,
) -> Result<JobId, CommandError> {
    // Train on unit vectors, because nodes normalize an embedding before they apply the head.
    let task = Some(OutputKind::Embedding);
    let request = OutputRequest { task, normalize: true, ..OutputRequest::default() };
    let spec = JobSpec::new(backbone.model.key(), &dataset.name);
    let mut prepared = PreparedJob::new(client, backbone, spec, &request, None)?;
    // If no node can read the images in place, they are uploaded with the job.
    prepared.unshared = dataset.unshared;
    let job = prepared.submit(client)?;
    let ended = wait::follow(client, job, node, Suggestion::None);
    if let Err(CommandError::Client(ClientError::Interrupted)) = ended {
        // Cancel the job, because nobody would read its rows.
        client.change(JobCommand::Control { job, control: JobControl::Cancel })?;
    }
    wait::check_completed(&ended?)?;
    Ok(job)
}

/// Returns the labelled results of `job`, and adds the classes of its error rows to `expected`, the
/// classes that must have examples.
fn read_examples(
    client: &mut Client,
    job: JobId,
    expected: &mut BTreeSet<String>,
) -> Result<Vec<Example>, ClientError> {
    let mut results = jobs::results(client, job)?;
    results.check_complete(IfIncomplete::Refuse)?;
    let mut examples = Vec::new();
    let mut unlabelled = 0;
    for row in results.rows {
        let Row { file, truth, outcome, .. } = row?;
        match (truth, embedding::of_row(&outcome)) {
            (Some(truth), Ok(embedding)) => examples.push(Example { file, truth, embedding }),
            (None, Ok(_)) => unlabelled += 1,
            // The user has seen the error rows when the job ended.
            (truth, Err(_)) => expected.extend(truth),
        }
    }
    if unlabelled > 0 {
        notice(&format!("skipped {} without a class", counted(unlabelled, "image")));
    }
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

fn evaluation_json(evaluation: &Evaluation) -> Value {
    let classes = evaluation.classes.iter().map(|class| {
        let mut json = class_json(class);
        json["images"] = json!(class.support);
        json["right"] = json!(class.correct);
        json
    });
    json!({
        "accuracy": evaluation.accuracy(),
        "classes": classes.collect::<Value>(),
        "doubtful": mislabeled(evaluation).map(mistake_json).collect::<Value>(),
    })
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
