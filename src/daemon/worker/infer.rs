//! The `infer` thread: runs a model on the inputs of each task, batch by batch as they are decoded.
//!
//! It runs one task at a time, and the scheduler's worker accepts only one at a time
//! (guarantee P8). Within a task, each runner has two batches under way, so it computes one while
//! this node postprocesses the other and sends the next.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender};
use dlc_model::backend::{Backend, BackendError};
use dlc_model::postprocess::classification::LabelSet;
use dlc_model::postprocess::postprocessor;
use dlc_node::io::NodeEvent;
use dlc_protocol::Counter;
use dlc_protocol::job::OutputSpec;
use dlc_protocol::model::ModelKey;
use dlc_protocol::outcome::Outcome;
use dlc_protocol::scheduler::{Assignment, AssignmentId, TaskResult};
use dlc_protocol::stages::Stage;
use dlc_protocol::types::{JobId, Time};
use parking_lot::Mutex;

use super::decoder;
use super::feed::{Batch, Feed, Remainder};
use super::load::{LoadedModel, ModelCache};
use super::runner_deaths::RunnerDeaths;
use crate::shared::Shared;
use dlc_util::priority::Priority;

/// The outputs of a batch can be far larger than its rows: YOLOv5 returns 2 million values per image.
/// So a batch has at most this many, which is 128 MiB.
const OUTPUT_VALUES_MAX: u64 = 32 << 20;
const BATCHES_PER_RUNNER: usize = 2;

/// A task whose inputs are on their way.
pub(crate) struct InferenceTask {
    id: AssignmentId,
    job: JobId,
    model: ModelKey,
    loaded: Arc<LoadedModel>,
    output: OutputSpec,
    /// The content of [`OutputSpec::parameters`].
    labels: Option<Arc<LabelSet>>,
    input_count: usize,
    pub(crate) feed: Arc<Feed>,
    /// When this node received the task.
    assigned_at: Time,
}

/// What the batches of a task have given so far.
struct Progress<'a> {
    result: TaskResult,
    /// Summed over the compute threads.
    decoding: Duration,
    deaths: &'a mut RunnerDeaths,
}

/// For how long the compute threads and the runners have worked, on average.
struct BusyTimes {
    decoding: Duration,
    inference: Duration,
}

impl BusyTimes {
    fn of(backend: &dyn Backend) -> BusyTimes {
        BusyTimes { decoding: per_thread(decoder::total_time()), inference: backend.busy_time() }
    }

    fn since(&self, earlier: &BusyTimes) -> BusyTimes {
        BusyTimes {
            decoding: self.decoding.saturating_sub(earlier.decoding),
            inference: self.inference.saturating_sub(earlier.inference),
        }
    }
}

fn per_thread(total: Duration) -> Duration {
    total / rayon::current_num_threads() as u32
}

impl InferenceTask {
    pub(crate) fn new(
        assignment: &Assignment,
        loaded: Arc<LoadedModel>,
        labels: Option<Arc<LabelSet>>,
        assigned_at: Time,
        drained: &Sender<()>,
    ) -> InferenceTask {
        let batch_size = batch_size(assignment, &loaded, labels.as_deref());
        InferenceTask {
            id: assignment.id,
            job: assignment.job,
            model: assignment.model.clone(),
            loaded,
            output: assignment.output.clone(),
            labels,
            input_count: assignment.inputs.len(),
            feed: Feed::new(batch_size, drained.clone()).into(),
            assigned_at,
        }
    }

    fn run(&self, deaths: &mut RunnerDeaths, shared: &Shared) -> TaskResult {
        let backend = &self.loaded.backend;
        let started = BusyTimes::of(&**backend);
        let Progress { mut result, decoding, .. } = self.run_batches(deaths, shared);
        let finished = shared.clock.now();
        shared.inference.end_batch(finished);
        let elapsed = finished.since(self.assigned_at);
        shared.counters.increment(Counter::Tasks);
        shared.counters.add(Counter::TaskUs, elapsed.as_micros() as u64);

        let Remainder { failures, waited, open_time } = self.feed.take_remainder();
        result.rows.extend(failures);
        result.rows.sort_by_key(|(index, _)| *index);
        result.waited = waited;
        result.duration = elapsed;
        // The cores have also decoded for later tasks, and some of these images for earlier ones.
        let busy = BusyTimes::of(&**backend).since(&started);
        let idle = elapsed.saturating_sub(busy.decoding.max(busy.inference));
        result.stages.is_on_gpu = backend.placement().is_on_gpu;
        result.stages.add(Stage::Reading, idle.min(open_time));
        result.stages.add(Stage::Decoding, per_thread(decoding));
        result.stages.add(Stage::Inference, busy.inference);
        result.stages.add(Stage::Waiting, idle.saturating_sub(open_time));
        result
    }

    fn run_batches<'a>(&self, deaths: &'a mut RunnerDeaths, shared: &Shared) -> Progress<'a> {
        let result = TaskResult::new(self.id, Vec::new(), Duration::ZERO);
        let progress = Mutex::new(Progress { result, decoding: Duration::ZERO, deaths });
        let work = || {
            while let Some(batch) = self.feed.take() {
                shared.inference.begin_batch();
                shared.counters.add(Counter::ImagesClassified, batch.len() as u64);
                self.run_batch(batch, &progress);
            }
        };
        let batches = self.input_count.div_ceil(self.feed.batch_size());
        std::thread::scope(|scope| {
            for _ in 1..batches.min(BATCHES_PER_RUNNER * self.loaded.backend.placement().runners) {
                // Without the thread, the others do its work.
                let _ = std::thread::Builder::new().name("infer".into()).spawn_scoped(scope, work);
            }
            work();
        });
        progress.into_inner()
    }

    fn run_batch(&self, batch: Batch, progress: &Mutex<Progress>) {
        let indices = Vec::from_iter(batch.iter().map(|(index, _)| *index));
        {
            let Progress { result, decoding, .. } = &mut *progress.lock();
            for (index, image) in &batch {
                *decoding += image.decoding;
                if image.geometry.is_twelve_bit {
                    let warning = "a 16-bit image uses at most 12 bits, so the model sees it as \
                                   nearly black: scale its values to the full range";
                    result.warnings.insert(*index, warning.into());
                }
            }
        }
        let failed = |reason: String| vec![Outcome::Error(reason); indices.len()];
        // An input that causes a panic here would otherwise kill every node that it is given to.
        let outcomes = catch_unwind(AssertUnwindSafe(|| self.compute(batch)));
        let Progress { result, deaths, .. } = &mut *progress.lock();
        let outcomes = match outcomes {
            Ok(Ok(outcomes)) => outcomes,
            // Inputs without a row return to the coordinator.
            Ok(Err(error)) if deaths.excuses(&error, self.job, &indices) => Vec::new(),
            Ok(Err(error)) => failed(format!("model {}: {error}", self.loaded.manifest.name)),
            Err(_) => failed("this image caused a panic: report it with the node's log".into()),
        };
        result.rows.extend(indices.into_iter().zip(outcomes));
    }

    /// Runs the model and the postprocessor, and returns one outcome per image.
    fn compute(&self, batch: Batch) -> Result<Vec<Outcome>, BackendError> {
        let LoadedModel { backend, manifest } = &*self.loaded;
        let postprocessor = postprocessor(&self.output, manifest, self.labels.as_deref());
        let (images, geometries): (Vec<_>, Vec<_>) =
            batch.into_iter().map(|(_, decoded)| (decoded.image, decoded.geometry)).unzip();
        Ok(postprocessor.rows(backend.run(&images, &postprocessor.outputs())?, &geometries))
    }
}

/// Divides a task into batches of equal size, so that all runners finish together.
fn batch_size(assignment: &Assignment, loaded: &LoadedModel, labels: Option<&LabelSet>) -> usize {
    let LoadedModel { backend, manifest } = loaded;
    let postprocessor = postprocessor(&assignment.output, manifest, labels);
    let names = postprocessor.outputs();
    let used = manifest.outputs.iter().filter(|output| names.contains(&output.name.as_str()));
    // An output of unknown size is taken to be as large as the image.
    let values = used.map(|output| output.length().unwrap_or(manifest.input.len() as u64));
    let by_outputs = (OUTPUT_VALUES_MAX / values.fold(1, u64::saturating_add)).max(1) as usize;
    let placement = backend.placement();
    let size_max = placement.batch_size.min(by_outputs);
    let inputs = assignment.inputs.len().max(1);
    let size = inputs.div_ceil(inputs.div_ceil(size_max).next_multiple_of(placement.runners));
    let threads = if placement.is_on_gpu { 1 } else { rayon::current_num_threads() };
    size.next_multiple_of(threads).min(size_max)
}

pub(crate) fn run(
    tasks: Receiver<InferenceTask>,
    results: Sender<NodeEvent>,
    models: &ModelCache,
    shared: &Shared,
) {
    Priority::Feeder.apply();
    let mut deaths = RunnerDeaths::default();
    for task in tasks {
        let result = task.run(&mut deaths, shared);
        if task.loaded.backend.has_exited() {
            // Other jobs continue while the model is reloaded. The send fails only during shutdown.
            log::warn!("the runner of model `{}` has ended: starting another", task.model.name);
            models.remove(&task.model);
            let _ = results.send(NodeEvent::ModelsEvicted(vec![task.model]));
        }
        if results.send(NodeEvent::TaskDone(result)).is_err() {
            break;
        }
    }
}
