//! Runs a model on ONNX Runtime, in its runner process.
//!
//! Each compute thread runs its share of a batch in its own session. This data parallelism is
//! faster than one session with intra-op parallelism, especially for small operators. Sessions do
//! not share weights, so when memory is short there are fewer of them, each with more threads.

mod outputs;
mod session;

use std::ops::Range;
use std::time::Duration;

use dlc_model::backend::BackendError;
use dlc_model::manifest::InputSpec;
use dlc_model::onnx::{self, GraphInfo};
use dlc_model::tensor::NamedTensors;
use dlc_protocol::types::Rng;
use dlc_util::memory::{available_memory, process_memory};
use dlc_util::sandbox::{CpuTimeLimit, limit_memory};
use ort::session::Session;
use parking_lot::Mutex;
use rayon::prelude::*;
use rustix::time::{ClockId, clock_gettime};

use self::outputs::{Outputs, has_distributions};
use self::session::{BatchDimension, check_input, evaluate, float_outputs};
pub(crate) use self::session::{preload, start_session};
use crate::runner::Model;

/// CPU time limit for loading and warming up a model. It grows by one second for every
/// [`FILE_BYTES_PER_SECOND`] of the file.
const WARM_UP_TIME: Duration = Duration::from_secs(8);
const FILE_BYTES_PER_SECOND: u64 = 5 << 20;
/// A model may use the available memory divided by this.
const MEMORY_DIVISOR: u64 = 2;
/// Even if that is less, the first session may use this multiple of the file size.
const SESSION_FILE_COPIES: u64 = 4;
/// Added to the memory limit, for the outputs and the allocator's overhead.
const MEMORY_SLACK: u64 = 256 << 20;
/// Maximum number of sessions that are created concurrently.
const CONCURRENT_STARTS_MAX: usize = 4;
/// Maximum number of images in one session run.
const BATCH_SIZE_MAX: usize = 8;
/// Batches are reduced until they are expected to need at most this time and memory.
const BATCH_TIME_TARGET: Duration = Duration::from_millis(250);
const BATCH_BYTES_TARGET: u64 = 256 << 20;
/// A batch may use these multiples of the time and memory measured during warm-up.
const TIME_FACTOR: u32 = 8;
const MEMORY_FACTOR: u64 = 4;
/// Lower bound on the memory estimate per image. The measurement can be zero if the allocator
/// reuses freed memory.
const IMAGE_BYTES_MIN: u64 = 4 << 20;
/// Added to the time limit of every batch.
const TIME_SLACK: Duration = Duration::from_millis(300);

/// The sessions for one ONNX file, and the resource use measured during warm-up.
pub(crate) struct OnnxModel {
    input: InputSpec,
    outputs: Outputs,
    /// Uses all compute threads, for batches that are too small to split.
    shared: Mutex<Session>,
    /// Sessions that run in parallel. Empty if there is one compute thread, or no memory for two.
    per_thread: Vec<Mutex<Session>>,
    /// Maximum number of images in one session run.
    batch_size: usize,
    /// Memory per session, excluding activations.
    session_bytes: u64,
    /// Memory per image during warm-up, including its input tensor.
    image_bytes: u64,
    /// CPU time per image during warm-up, summed over all threads.
    image_time: Duration,
}

impl OnnxModel {
    /// Loads and warms up a model under generous limits on this whole process, then tightens them
    /// based on the measurements.
    ///
    /// # Errors
    ///
    /// Fails if the file is invalid, or if the model's input is unsupported.
    pub(crate) fn load_with_limits(
        file: &[u8],
        input: InputSpec,
    ) -> Result<OnnxModel, BackendError> {
        let file_bytes = file.len() as u64;
        let memory_budget = || available_memory().map(|bytes| bytes / MEMORY_DIVISOR);
        limit_memory(memory_budget().map(|budget| budget.max(SESSION_FILE_COPIES * file_bytes)));
        let time = WARM_UP_TIME + Duration::from_secs(file_bytes / FILE_BYTES_PER_SECOND);
        let limit = CpuTimeLimit::for_thread(time)?;
        let mut model = OnnxModel::start(file, input)?;
        drop(limit);
        // The other sessions only repeat what the first has done, so they need no limit.
        limit_memory(None);
        model.add_sessions(file)?;
        let images = (model.batch_size * (model.per_thread.len() + 1)) as u64;
        let required = MEMORY_FACTOR * model.image_bytes * images + MEMORY_SLACK;
        limit_memory(Some(memory_budget().map_or(required, |budget| budget.min(required))));
        Ok(model)
    }

    /// Creates the shared session, and measures the time and memory of its warm-up.
    fn start(file: &[u8], input: InputSpec) -> Result<OnnxModel, BackendError> {
        onnx::check_self_contained(file)?;
        let graph = onnx::describe(file)?;
        let before = process_memory("VmRSS:");
        let mut shared = start_session(file, rayon::current_num_threads())?;
        // A session holds two copies of the weights while it is being created.
        let session_bytes =
            process_memory("VmRSS:").saturating_sub(before).max(2 * file.len() as u64);
        release_freed_memory();
        let bytes = process_memory("VmData:");
        let time = process_cpu_time();
        let WarmUp { outputs, images, takes_batches } = warm_up(&mut shared, &input, &graph)?;
        let activation_bytes = process_memory("VmData:").saturating_sub(bytes);
        let image_bytes =
            activation_bytes.max(IMAGE_BYTES_MIN) + (input.len() * size_of::<f32>()) as u64;
        let image_time = (process_cpu_time() - time) / images;
        let batch_size = (BATCH_TIME_TARGET.div_duration_f32(image_time) as usize)
            .min((BATCH_BYTES_TARGET / image_bytes) as usize)
            .clamp(1, if takes_batches { BATCH_SIZE_MAX } else { 1 });
        Ok(OnnxModel {
            input,
            outputs,
            shared: Mutex::new(shared),
            per_thread: Vec::new(),
            batch_size,
            session_bytes,
            image_bytes,
            image_time,
        })
    }

    /// Creates one session per compute thread, or as many as fit in memory.
    fn add_sessions(&mut self, file: &[u8]) -> Result<(), BackendError> {
        let threads = rayon::current_num_threads();
        let bytes_per_session = self.session_bytes + self.image_bytes;
        let capacity =
            available_memory().map_or(u64::MAX, |free| free / MEMORY_DIVISOR / bytes_per_session);
        let session_count = threads.min(capacity as usize);
        let per_thread = &mut self.per_thread;
        while session_count > 1 && per_thread.len() < session_count {
            let next = (per_thread.len()
                ..session_count.min(per_thread.len() + CONCURRENT_STARTS_MAX))
                .into_par_iter();
            let next = next.map(|_| start_session(file, threads / session_count).map(Mutex::new));
            per_thread.extend(next.collect::<Result<Vec<_>, BackendError>>()?);
            release_freed_memory();
        }
        Ok(())
    }

    /// Runs one batch in `session`. Exceeding its time limit kills this process.
    fn run_chunk(
        &self,
        session: &mut Session,
        pixels: &[f32],
        names: &[&str],
    ) -> Result<Vec<NamedTensors>, BackendError> {
        let count = pixels.len() / self.input.len();
        let time = TIME_SLACK + TIME_FACTOR * count as u32 * self.image_time;
        let _limit = CpuTimeLimit::for_thread(time)?;
        let in_graph = names.iter().map(|name| Ok(self.outputs.find(name)?.name.as_str()));
        let in_graph: Vec<&str> = in_graph.collect::<Result<_, BackendError>>()?;
        let mut images = vec![NamedTensors::new(); count];
        for (name, batch) in names.iter().zip(evaluate(session, pixels, &self.input, &in_graph)?) {
            for (image, tensor) in images.iter_mut().zip(self.outputs.split(name, batch, count)?) {
                image.insert(name.to_string(), tensor);
            }
        }
        Ok(images)
    }
}

impl Model for OnnxModel {
    /// Splits a batch across the sessions.
    fn run(&self, pixels: &[f32], outputs: &[&str]) -> Result<Vec<NamedTensors>, BackendError> {
        let mut batch_size = self.batch_size;
        for name in outputs {
            if !self.outputs.find(name)?.is_batched {
                batch_size = 1;
            }
        }
        let length = self.input.len();
        let count = pixels.len() / length;
        let is_parallel = !self.per_thread.is_empty() && count >= self.per_thread.len();
        let sessions =
            if is_parallel { &self.per_thread } else { std::slice::from_ref(&self.shared) };
        // Guided self-scheduling: chunks shrink, so that all threads finish at about the same time.
        let shares = if is_parallel { 2 * sessions.len() } else { 1 };
        let taken = Mutex::new(0);
        let next_chunk = || -> Option<Range<usize>> {
            let mut taken = taken.lock();
            let first = Some(*taken).filter(|first| *first < count)?;
            *taken += ((count - first) / shares).clamp(1, batch_size);
            Some(first * length..*taken * length)
        };
        let compute = |session: &Mutex<Session>| {
            let mut session = session.lock();
            let run = |chunk: Range<usize>| {
                Ok((chunk.start, self.run_chunk(&mut session, &pixels[chunk], outputs)?))
            };
            std::iter::from_fn(next_chunk).map(run).collect::<Result<Vec<_>, BackendError>>()
        };
        let chunks = sessions.par_iter().with_max_len(1).map(compute);
        let mut chunks =
            Vec::from_iter(chunks.collect::<Result<Vec<_>, _>>()?.into_iter().flatten());
        chunks.sort_by_key(|(start, _)| *start);
        Ok(chunks.into_iter().flat_map(|(_, images)| images).collect())
    }
}

/// What running a model on noise has shown.
struct WarmUp {
    outputs: Outputs,
    /// How many images it has computed.
    images: u32,
    takes_batches: bool,
}

/// Runs a model on two noise images: together if it can, or else one at a time.
fn warm_up(
    session: &mut Session,
    input: &InputSpec,
    graph: &GraphInfo,
) -> Result<WarmUp, BackendError> {
    let is_dynamic = check_input(session.inputs(), input)? == BatchDimension::Dynamic;
    let names = float_outputs(session);
    let all = Vec::from_iter(names.iter().map(String::as_str));
    let mut rng = Rng::new(2);
    let noise: Vec<f32> = (0..2 * input.len()).map(|_| 4.0 * rng.next_f32() - 2.0).collect();
    let mut run = |pixels: &[f32]| evaluate(session, pixels, input, &all);
    if is_dynamic
        && !graph.depends_on_batch
        && let Ok(tensors) = run(&noise)
        && tensors.first().is_some_and(|scores| scores.shape.first() == Some(&2))
    {
        let outputs = Outputs::new(graph, names, &tensors, 2, has_distributions(&tensors, 2));
        return Ok(WarmUp { outputs, images: 2, takes_batches: true });
    }
    let (first, second) = noise.split_at(input.len());
    let tensors = run(first)?;
    let needs_second = has_distributions(&tensors, 1);
    let has_probabilities = needs_second && has_distributions(&run(second)?, 1);
    let outputs = Outputs::new(graph, names, &tensors, 1, has_probabilities);
    Ok(WarmUp { outputs, images: 1 + u32::from(needs_second), takes_batches: false })
}

fn release_freed_memory() {
    // SAFETY: `malloc_trim` is thread-safe and has no preconditions.
    unsafe { libc::malloc_trim(0) };
}

/// Returns the CPU time that this process has used.
fn process_cpu_time() -> Duration {
    clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap_or_default()
}

#[cfg(test)]
mod tests;
