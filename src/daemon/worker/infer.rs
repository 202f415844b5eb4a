//! The `infer` thread: runs a model on the decoded inputs of each task.
//!
//! It runs one task at a time, and the scheduler's worker accepts only one at a time
//! (guarantee P8).

use std::sync::Arc;

use crossbeam_channel::{Receiver, Sender};
use dlc_model::backend::{BackendError, ImageOutput, InputTensor, ModelOutput};
use dlc_model::linear::stack_rows;
use dlc_model::manifest::{Manifest, RankError, Ranking};
use dlc_model::postprocess::{
    EMBEDDING_DIMENSIONS_MAX, dequantize_embedding, normalize, quantize_embedding,
};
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

/// Why the model's output for one image is unusable.
#[derive(Debug, thiserror::Error)]
enum RowError {
    #[error(transparent)]
    Rank(#[from] RankError),
    #[error(
        "the embedding has {0} dimensions, and the limit is {EMBEDDING_DIMENSIONS_MAX}: use \
         another model"
    )]
    EmbeddingTooLarge(usize),
    #[error("the embedding contains NaN or infinity: check the model")]
    EmbeddingNotFinite,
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
    let output = match output_kind {
        OutputKind::Label | OutputKind::Ranking => ModelOutput::for_labels(manifest),
        OutputKind::LabeledEmbedding if manifest.head.is_none() => ModelOutput::Both,
        OutputKind::LabeledEmbedding | OutputKind::Embedding => ModelOutput::Embeddings,
    };
    let mut outputs = backend.run(images, output)?;
    outputs.iter_mut().for_each(|output| normalize(&mut output.embedding));
    let rankings = match output_kind {
        OutputKind::Embedding => outputs.iter().map(|_| Ok(Vec::new())).collect(),
        _ => rank(manifest, &outputs)?,
    };
    let outcomes = outputs.iter().zip(rankings).map(|(output, ranking)| {
        to_outcome(&output.embedding, ranking, output_kind)
            .unwrap_or_else(|error| Outcome::Error(error.to_string()))
    });
    Ok(outcomes.collect())
}

/// Ranks the labels of each output. A linear head gets the embeddings rounded as on the wire, so
/// that a client gets the same labels if it applies the head itself.
fn rank(
    manifest: &Manifest,
    outputs: &[ImageOutput],
) -> Result<Vec<Result<Ranking, RankError>>, TaskError> {
    if manifest.head.is_none() {
        return Ok(outputs.iter().map(|output| manifest.rank(&output.probabilities)).collect());
    }
    let round =
        |it: &ImageOutput| dequantize_embedding(&quantize_embedding(&it.embedding)).collect();
    let embeddings: Vec<Vec<f32>> = outputs.iter().map(round).collect();
    let batch = stack_rows(&embeddings).map_err(|_| TaskError::RaggedEmbeddings)?;
    Ok(manifest.rank_embeddings(&batch))
}

fn to_outcome(
    embedding: &[f32],
    ranking: Result<Ranking, RankError>,
    output_kind: OutputKind,
) -> Result<Outcome, RowError> {
    if !embedding.iter().all(|value| value.is_finite()) {
        return Err(RowError::EmbeddingNotFinite);
    }
    let quantized = || match embedding.len() {
        ..=EMBEDDING_DIMENSIONS_MAX => Ok(quantize_embedding(embedding)),
        dimensions => Err(RowError::EmbeddingTooLarge(dimensions)),
    };
    Ok(match output_kind {
        OutputKind::Label => {
            let (label, confidence) = ranking?.swap_remove(0);
            Outcome::Label { label, confidence }
        }
        OutputKind::Ranking => Outcome::Ranking(ranking?),
        OutputKind::Embedding => Outcome::Embedding(quantized()?),
        OutputKind::LabeledEmbedding => {
            Outcome::LabeledEmbedding { labels: ranking?, embedding: quantized()? }
        }
    })
}
