//! The `infer` thread: runs a model on the decoded inputs of each task.
//!
//! It runs one task at a time, and the scheduler's worker accepts only one at a time
//! (guarantee P8).

use std::sync::Arc;

use crossbeam_channel::{Receiver, Sender};
use dlc_model::backend::{Backend, BackendError, InputTensor, ModelOutput};
use dlc_model::linear::stack_rows;
use dlc_model::postprocess::{EMBEDDING_DIMENSIONS_MAX, normalize, quantize_embedding};
use dlc_node::io::NodeEvent;
use dlc_protocol::Counter;
use dlc_protocol::scheduler::{ModelKey, Outcome, OutputKind, TaskResult};
use dlc_protocol::types::Time;

use super::load::{LoadedModel, ModelCache};
use crate::priority::Priority;
use crate::shared::Shared;

/// A task whose inputs are decoded.
pub(crate) struct DecodedTask {
    /// Initially holds only the rows of the inputs that could not be read or decoded.
    pub(crate) result: TaskResult,
    pub(crate) model: ModelKey,
    pub(crate) loaded: Arc<LoadedModel>,
    pub(crate) output_kind: OutputKind,
    /// For each input in `images`, its index in the job.
    pub(crate) indices: Vec<u32>,
    pub(crate) images: Vec<InputTensor>,
    /// When this node received the task.
    pub(crate) assigned_at: Time,
}

/// Why a whole task failed. Each of its inputs gets an error row.
#[derive(Debug, thiserror::Error)]
enum TaskError {
    #[error(transparent)]
    Backend(#[from] BackendError),
    #[error("the embeddings of one batch differ in length: check the model")]
    RaggedEmbeddings,
}

pub(crate) fn run(
    tasks: Receiver<DecodedTask>,
    results: Sender<NodeEvent>,
    models: &ModelCache,
    shared: &Shared,
) {
    Priority::Compute.apply();
    for task in tasks {
        shared.inference.begin_batch();
        let outcomes = classify(&task.loaded, &task.images, task.output_kind);
        let finished = shared.clock.now();
        shared.inference.end_batch(finished);
        let counters = &shared.counters;
        counters.add(Counter::ImagesClassified, task.indices.len() as u64);
        counters.increment(Counter::Tasks);
        let latency_us = finished.since(task.assigned_at).as_micros() as u64;
        counters.add(Counter::TaskUs, latency_us);
        let name = &task.loaded.manifest.name;
        let failed =
            |reason| vec![Outcome::Error(format!("model {name}: {reason}")); task.indices.len()];
        let outcomes = outcomes.unwrap_or_else(failed);
        let mut result = task.result;
        result.rows.extend(task.indices.into_iter().zip(outcomes));
        result.rows.sort_by_key(|(index, _)| *index);
        if task.loaded.backend.has_exited() {
            // The sandbox has exited. Other jobs continue while the model is reloaded. The send
            // fails only during shutdown.
            models.remove(&task.model);
            let _ = results.send(NodeEvent::ModelsEvicted(vec![task.model]));
        }
        if results.send(NodeEvent::TaskDone(result)).is_err() {
            break;
        }
    }
}

fn classify(
    loaded: &LoadedModel,
    images: &[InputTensor],
    output_kind: OutputKind,
) -> Result<Vec<Outcome>, TaskError> {
    let LoadedModel { backend, manifest } = loaded;
    if images.is_empty() {
        // No input of the task could be decoded, and a linear head cannot take an empty matrix.
        return Ok(Vec::new());
    }
    if output_kind == OutputKind::Embedding {
        let embeddings = embed(backend.as_ref(), images)?;
        return Ok(embeddings.iter().map(|embedding| embedding_outcome(embedding)).collect());
    }
    let outputs = match &manifest.head {
        Some(head) => {
            let embeddings = embed(backend.as_ref(), images)?;
            let batch = stack_rows(&embeddings).map_err(|_| TaskError::RaggedEmbeddings)?;
            head.probabilities(&batch)
        }
        None => backend.run(images, ModelOutput::Probabilities)?,
    };
    let outcomes = outputs.iter().map(|output| {
        let labels = manifest.rank(output);
        match labels {
            Err(error) => Outcome::Error(error.to_string()),
            Ok(labels) if output_kind == OutputKind::Ranking => Outcome::Ranking(labels),
            Ok(mut labels) => {
                let (label, confidence) = labels.swap_remove(0);
                Outcome::Label { label, confidence }
            }
        }
    });
    Ok(outcomes.collect())
}

/// Computes L2-normalized embeddings.
fn embed(model: &dyn Backend, images: &[InputTensor]) -> Result<Vec<Vec<f32>>, BackendError> {
    let mut embeddings = model.run(images, ModelOutput::Embeddings)?;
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
    Outcome::Embedding(quantize_embedding(embedding))
}
