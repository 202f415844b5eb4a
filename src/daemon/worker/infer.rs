//! The `infer` thread: runs a model on the decoded inputs of each task.
//!
//! It runs one task at a time, and the scheduler's worker accepts only one at a time
//! (guarantee P8).

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use crossbeam_channel::{Receiver, Sender};
use dlc_model::backend::BackendError;
use dlc_model::postprocess::classification::LabelSet;
use dlc_model::postprocess::postprocessor;
use dlc_model::preprocess::Geometry;
use dlc_model::tensor::InputTensor;
use dlc_node::io::NodeEvent;
use dlc_protocol::Counter;
use dlc_protocol::job::OutputSpec;
use dlc_protocol::model::ModelKey;
use dlc_protocol::outcome::Outcome;
use dlc_protocol::scheduler::TaskResult;
use dlc_protocol::types::{JobId, Time};

use super::load::{LoadedModel, ModelCache};
use super::runner_deaths::RunnerDeaths;
use crate::priority::Priority;
use crate::shared::Shared;

/// The outputs of a task can be far larger than its rows: YOLOv5 returns 2 million values per image.
/// So they are postprocessed in parts of at most this many values, which is 256 MiB.
const OUTPUT_VALUES_MAX: u64 = 64 << 20;

/// A task whose inputs are decoded.
pub(crate) struct DecodedTask {
    /// Initially holds only the rows of the inputs that could not be read or decoded.
    pub(crate) result: TaskResult,
    pub(crate) job: JobId,
    pub(crate) model: ModelKey,
    pub(crate) loaded: Arc<LoadedModel>,
    pub(crate) output: OutputSpec,
    /// The content of [`OutputSpec::parameters`].
    pub(crate) labels: Option<Arc<LabelSet>>,
    /// For each input in `images`, its index in the job.
    pub(crate) indices: Vec<u32>,
    pub(crate) images: Vec<InputTensor>,
    pub(crate) geometries: Vec<Geometry>,
    /// When this node received the task.
    pub(crate) assigned_at: Time,
}

pub(crate) fn run(
    tasks: Receiver<DecodedTask>,
    results: Sender<NodeEvent>,
    models: &ModelCache,
    shared: &Shared,
) {
    Priority::Compute.apply();
    let mut deaths = RunnerDeaths::default();
    for task in tasks {
        shared.inference.begin_batch();
        // An input that causes a panic here would otherwise kill every node that it is given to.
        let outcomes = catch_unwind(AssertUnwindSafe(|| compute(&task))).unwrap_or_else(|_| {
            let reason = "this image caused a panic: report it with the node's log";
            Ok(vec![Outcome::Error(reason.into()); task.indices.len()])
        });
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
        let outcomes = match outcomes {
            // Inputs without a row return to the coordinator.
            Err(error) if deaths.excuses(&error, task.job, &task.indices) => Vec::new(),
            outcomes => outcomes.unwrap_or_else(failed),
        };
        let mut result = task.result;
        let inputs = task.indices.iter().zip(&task.geometries);
        result.twelve_bit_inputs =
            inputs.filter_map(|(index, image)| image.is_twelve_bit.then_some(*index)).collect();
        result.rows.extend(task.indices.into_iter().zip(outcomes));
        result.rows.sort_by_key(|(index, _)| *index);
        if task.loaded.backend.has_exited() {
            // Other jobs continue while the model is reloaded. The send fails only during shutdown.
            log::warn!("the runner of model `{name}` has ended: starting another");
            models.remove(&task.model);
            let _ = results.send(NodeEvent::ModelsEvicted(vec![task.model]));
        }
        if results.send(NodeEvent::TaskDone(result)).is_err() {
            break;
        }
    }
}

/// Runs the model and the postprocessor, and returns one outcome per image.
fn compute(task: &DecodedTask) -> Result<Vec<Outcome>, BackendError> {
    let LoadedModel { backend, manifest } = &*task.loaded;
    let postprocessor = postprocessor(&task.output, manifest, task.labels.as_deref());
    let names = postprocessor.outputs();
    let used = manifest.outputs.iter().filter(|output| names.contains(&output.name.as_str()));
    // An output of unknown size is taken to be as large as the image.
    let values = used.map(|output| output.length().unwrap_or(manifest.input.len() as u64));
    let chunk = (OUTPUT_VALUES_MAX / values.fold(1, u64::saturating_add)).max(1) as usize;
    let mut outcomes = Vec::new();
    for (images, geometries) in task.images.chunks(chunk).zip(task.geometries.chunks(chunk)) {
        outcomes.extend(postprocessor.rows(backend.run(images, &names)?, geometries));
    }
    Ok(outcomes)
}
