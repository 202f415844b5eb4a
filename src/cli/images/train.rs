//! `train NAME FOLDER`: a linear probe with one class for each subdirectory of FOLDER.
//!
//! The cluster computes the backbone's embeddings of all images. The client then fits a linear head
//! to them, which takes seconds, and publishes it with the backbone's weights.

use std::collections::HashMap;
use std::path::Path;
use std::time::Instant;

use dlc_client::evaluation::Evaluation;
use dlc_client::images::classifier::Classifier;
use dlc_client::images::run::{CachedRun, FinishedFile};
use dlc_client::probe::examples::{Assignment, Examples, Split};
use dlc_client::probe::validation::{FOLDS, LabeledImage, mislabeled, validate};
use dlc_client::probe::{Trainer, examples};
use dlc_client::registry::probes::{find_backbone, is_taken, publish};
use dlc_client::{Client, ClientError};
use dlc_model::linear::stack_rows;
use dlc_model::probe::{Probe, SUPPORT_EXAMPLES_MIN};
use dlc_protocol::job::{JobSpec, OutputSpec};
use dlc_protocol::types::ModelName;
use dlc_util::{progress, terminal};
use ndarray::{Array2, Axis};
use serde_json::{Value, json};

use crate::evaluate::{class_json, mistake_json, text};
use crate::{CommandError, CommandOutput, command_output};

/// Trains, evaluates and publishes the probe `name` on `backbone`, or on the default model.
///
/// # Errors
/// The name is invalid or taken, the user declines to replace a probe, there are too few examples,
/// or inference or publishing fails.
pub(crate) fn train_probe(
    client: &mut Client,
    name: &str,
    directory: &str,
    backbone: Option<&str>,
    prompt: &mut dyn FnMut(&str) -> String,
) -> Result<CommandOutput, CommandError> {
    let name = &ModelName::for_user_model(name)?;
    let Examples { classes, files, assignments } = examples::find(Path::new(directory))?;
    let backbone_model = find_backbone(client, name, backbone)?;
    if is_taken(client, name)? {
        confirm_replacement(name, prompt)?;
    }
    let started = Instant::now();
    let title = format!("classes of {name}");
    let backbone = Classifier::load(client, &backbone_model)?;
    let spec = JobSpec::ephemeral(backbone_model.model.key(), &title, OutputSpec::embedding());
    let run = CachedRun::start(client, &backbone_model.model, spec, backbone.input(), files)?;
    let (images, embeddings) = collect_embeddings(run, &assignments, &classes)?;
    let assignments: Vec<Assignment> = images.iter().map(|image| image.assignment).collect();
    examples::check_counts(Path::new(directory), &classes, &assignments)?;
    let trainer = Trainer::new(client, &backbone, &classes, embeddings.ncols());
    let evaluation = validate(&images, &embeddings, &trainer).map_err(ClientError::from)?;
    let probe = fit_training_split(&trainer, &assignments, &embeddings);
    if probe.support.is_none() && backbone.calibration().is_some() {
        terminal::notice(&format!(
            "{name} gives a class to every image: it can say `not sure` only if each class has at \
             least {SUPPORT_EXAMPLES_MIN} examples that resemble each other"
        ));
    }
    publish(client, name, directory, backbone_model, &backbone.with_probe(classes.clone(), probe))?;
    let seconds = started.elapsed().as_secs_f64();
    let accuracy = if assignments.iter().any(|assignment| assignment.split == Split::Test) {
        text::accuracy(&evaluation, "held-out image")
    } else {
        format!("{} in {FOLDS}-fold cross-validation", text::accuracy(&evaluation, "image"))
    };
    let mut lines = vec![format!("{name} is ready. {accuracy}"), text::class_table(&evaluation)];
    lines.extend(text::mistakes("Probably mislabeled", mislabeled(&evaluation)));
    lines.push(format!("Training took {seconds:.0} s. Use it with `classify --model {name} PATH`"));
    let mut json = evaluation_json(&evaluation);
    json["model"] = json!(name);
    json["labels"] = json!(classes);
    json["images"] = json!(images.len());
    json["seconds"] = json!(seconds);
    command_output(lines.join("\n"), json)
}

/// Asks whether to replace the probe `name`.
///
/// A script without any input cannot be asked, and retrains under the name that it has given. On a
/// terminal, an empty answer comes from Ctrl-D or Ctrl-C, and declines.
fn confirm_replacement(
    name: &ModelName,
    prompt: &mut dyn FnMut(&str) -> String,
) -> Result<(), CommandError> {
    let answer = prompt(&format!("The model {name} exists. Replace it? [y/N]"));
    if answer.is_empty() && !terminal::is_open() {
        terminal::notice(&format!("standard input is empty, so {name} will be replaced"));
        return Ok(());
    }
    match answer.trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(CommandError::ModelKept(name.clone())),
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

fn fit_training_split(
    trainer: &Trainer,
    assignments: &[Assignment],
    embeddings: &Array2<f32>,
) -> Probe {
    let training =
        (0..assignments.len()).filter(|image| assignments[*image].split == Split::Training);
    let training: Vec<usize> = training.collect();
    let labels: Vec<usize> = training.iter().map(|image| assignments[*image].class).collect();
    trainer.train(&embeddings.select(Axis(0), &training), &labels)
}

/// Returns the usable images and their embeddings. `assignments` has one entry per file. An image
/// that occurs in several classes counts only for the first.
fn collect_embeddings(
    mut run: CachedRun,
    assignments: &[Assignment],
    classes: &[String],
) -> Result<(Vec<LabeledImage>, Array2<f32>), ClientError> {
    let mut class_of = HashMap::new();
    let mut images = Vec::new();
    let mut rows: Vec<Vec<f32>> = Vec::new();
    while let Some(batch) = run.next_batch()? {
        for FinishedFile { index, outcome } in batch {
            let path = &run.files[index].path;
            let assignment = assignments[index];
            let reason = match outcome.embedding() {
                Ok((_, embedding))
                    if let Some(first) = rows.first()
                        && first.len() != embedding.len() =>
                {
                    format!(
                        "its embedding does not have the {} dimensions of the first",
                        first.len()
                    )
                }
                Ok((image, embedding)) => {
                    let class = *class_of.entry(image).or_insert(assignment.class);
                    if class == assignment.class {
                        rows.push(embedding);
                        images.push(LabeledImage { path: path.clone(), assignment });
                        continue;
                    }
                    format!("the same image is in {}", classes[class])
                }
                Err(reason) => reason.into(),
            };
            progress::notice(&format!("skipped {}: {reason}", path.display()));
        }
    }
    let embeddings = stack_rows(&rows).expect("all embeddings have the same dimension");
    Ok((images, embeddings))
}
