//! The `infer` thread: runs a model on the decoded inputs of each task.
//!
//! It runs one task at a time, and the scheduler's worker accepts only one at a time
//! (guarantee P8).

use std::sync::Arc;

use crossbeam_channel::{Receiver, Sender};
use dlc_model::backend::Network;
use dlc_model::linear::Matrix;
use dlc_model::outputs::{EMBEDDING_DIMENSIONS_MAX, normalize, pack_features};
use dlc_node::io::NodeEvent;
use dlc_protocol::scheduler::{ModelKey, Outcome, TaskResult, Wanted};
use dlc_protocol::types::Time;

use super::load::{Loaded, Networks};
use super::priority::Priority;
use crate::Shared;
use crate::counters::{add, count};

/// A task whose inputs are decoded.
pub(crate) struct Task {
    /// Initially holds only the rows of the inputs that could not be read or decoded.
    pub(crate) result: TaskResult,
    pub(crate) model: ModelKey,
    pub(crate) loaded: Arc<Loaded>,
    pub(crate) wanted: Wanted,
    /// For each input in `pixels`, its index in the job.
    pub(crate) indices: Vec<u32>,
    /// The input tensors, concatenated.
    pub(crate) pixels: Vec<f32>,
    /// When this node received the task.
    pub(crate) assigned: Time,
}

pub(crate) fn run(
    tasks: Receiver<Task>,
    results: Sender<NodeEvent>,
    networks: &Networks,
    shared: &Shared,
) -> Result<(), String> {
    Priority::Computing.apply();
    for task in tasks {
        shared.inference.begin_batch();
        let answers = classify(&task.loaded, &task.pixels, task.indices.len(), task.wanted);
        let ended = shared.clock.now();
        shared.inference.end_batch(ended);
        let counters = &shared.counters;
        add(&counters.images_classified, task.indices.len() as u64);
        count(&counters.tasks);
        let lasted = ended.since(task.assigned).as_micros() as u64;
        add(&counters.task_us, lasted);
        let name = &task.loaded.manifest.name;
        let failed = |why| vec![Outcome::Error(format!("model {name}: {why}")); task.indices.len()];
        let (answers, mut result) = (answers.unwrap_or_else(failed), task.result);
        result.rows.extend(task.indices.into_iter().zip(answers));
        result.rows.sort_by_key(|(index, _)| *index);
        if task.loaded.network.has_ended() {
            // The sandbox has exited. Other jobs continue while the model is reloaded. The send
            // fails only during shutdown.
            networks.remove(&task.model);
            let _ = results.send(NodeEvent::Unloaded(vec![task.model]));
        }
        if results.send(NodeEvent::TaskDone(result)).is_err() {
            break;
        }
    }
    Ok(())
}

fn classify(
    loaded: &Loaded,
    pixels: &[f32],
    count: usize,
    wanted: Wanted,
) -> Result<Vec<Outcome>, String> {
    let Loaded { network, manifest } = loaded;
    if count == 0 {
        // No input of the task could be decoded, and a linear head cannot take an empty matrix.
        return Ok(Vec::new());
    }
    if wanted == Wanted::Features {
        let embeddings = embed(network.as_ref(), pixels, count)?;
        return Ok(embeddings.iter().map(|embedding| embedding_outcome(embedding)).collect());
    }
    let answers = match &manifest.layer {
        Some(layer) => {
            let embeddings = embed(network.as_ref(), pixels, count)?;
            layer.probabilities(&Matrix::try_from(embeddings)?).into()
        }
        None => network.classify(pixels, count)?,
    };
    let outcomes = answers.iter().map(|answer| {
        let labels = manifest.rank(answer);
        match labels {
            Err(why) => Outcome::Error(why),
            Ok(labels) if wanted == Wanted::Ranking => Outcome::Ranking(labels),
            Ok(mut labels) => {
                let (label, confidence) = labels.swap_remove(0);
                Outcome::Label { label, confidence }
            }
        }
    });
    Ok(outcomes.collect())
}

/// Computes L2-normalized embeddings.
fn embed(model: &dyn Network, pixels: &[f32], count: usize) -> Result<Vec<Vec<f32>>, String> {
    let mut embeddings = model.features(pixels, count)?;
    embeddings.iter_mut().for_each(|embedding| normalize(embedding));
    Ok(embeddings)
}

fn embedding_outcome(embedding: &[f32]) -> Outcome {
    let dimensions = embedding.len();
    if dimensions > EMBEDDING_DIMENSIONS_MAX {
        return Outcome::Error(format!(
            "the embedding has {dimensions} dimensions, and the limit is \
             {EMBEDDING_DIMENSIONS_MAX}: use another model"
        ));
    }
    if !embedding.iter().all(|value| value.is_finite()) {
        return Outcome::Error("the embedding contains NaN or infinity: check the model".into());
    }
    Outcome::Features(pack_features(embedding))
}
