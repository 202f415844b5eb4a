//! Runs a model on ONNX Runtime, in its runner process.
//!
//! Each compute thread runs its share of a batch in its own session. This data parallelism is
//! faster than one session with intra-op parallelism, especially for small operators. Sessions do
//! not share weights, so when memory is short there are fewer of them, each with more threads.

mod session;
mod signature;

use std::ops::Range;
use std::time::Duration;

use dlc_model::backend::BackendError;
use dlc_model::manifest::{Fit, InputSpec};
use dlc_model::onnx;
use dlc_model::tensor::NamedTensors;
use dlc_util::memory::{available_memory, process_memory};
use dlc_util::sandbox::{CpuTimeLimit, limit_memory};
use ort::session::Session;
use parking_lot::Mutex;
use rayon::prelude::*;
use rustix::time::{ClockId, clock_gettime};

pub(crate) use self::session::{InputShapes, preload, start_session};
use self::signature::Signature;
use crate::runner::{Images, Model};

/// CPU time limit for loading and warming up a model. It grows by one second for every
/// [`FILE_BYTES_PER_SECOND`] of the file, and for every [`INPUT_VALUES_PER_SECOND`] of an image.
const WARM_UP_TIME: Duration = Duration::from_secs(8);
const FILE_BYTES_PER_SECOND: u64 = 5 << 20;
const INPUT_VALUES_PER_SECOND: u64 = 200_000;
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
    signature: Signature,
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
        let seconds =
            file_bytes / FILE_BYTES_PER_SECOND + input.len() as u64 / INPUT_VALUES_PER_SECOND;
        let time = WARM_UP_TIME + Duration::from_secs(seconds);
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
        let mut shared = start_session(file, rayon::current_num_threads(), shapes(&input))?;
        // A session holds two copies of the weights while it is being created.
        let session_bytes =
            process_memory("VmRSS:").saturating_sub(before).max(2 * file.len() as u64);
        release_freed_memory();
        let bytes = process_memory("VmData:");
        let time = process_cpu_time();
        let signature = Signature::probe(&mut shared, &input, &graph)?;
        let activation_bytes = process_memory("VmData:").saturating_sub(bytes);
        let image_bytes =
            activation_bytes.max(IMAGE_BYTES_MIN) + (input.len() * size_of::<f32>()) as u64;
        let image_time = (process_cpu_time() - time) / signature.warm_up_images as u32;
        let batch_size = match signature.fixed_batch {
            _ if !signature.takes_batches => 1,
            Some(size) => size,
            None => (BATCH_TIME_TARGET.div_duration_f32(image_time) as usize)
                .min((BATCH_BYTES_TARGET / image_bytes) as usize)
                .clamp(1, BATCH_SIZE_MAX),
        };
        Ok(OnnxModel {
            input,
            signature,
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
            let start = |_| start_session(file, threads / session_count, shapes(&self.input));
            let next = next.map(start).map(|session| session.map(Mutex::new));
            per_thread.extend(next.collect::<Result<Vec<_>, BackendError>>()?);
            release_freed_memory();
        }
        Ok(())
    }

    /// Runs the images in `range` as one batch. Exceeding its time limit kills this process.
    fn run_chunk(
        &self,
        session: &mut Session,
        Images { pixels, sizes }: Images,
        range: Range<usize>,
        names: &[&str],
    ) -> Result<Vec<NamedTensors>, BackendError> {
        let count = self.signature.fixed_batch.unwrap_or(range.len());
        let time = TIME_SLACK + TIME_FACTOR * count as u32 * self.image_time;
        let _limit = CpuTimeLimit::for_thread(time)?;
        let offset = |image: usize| {
            let area: usize = sizes[..image].iter().map(|[height, width]| height * width).sum();
            area * self.input.channels as usize
        };
        let pixels = &pixels[offset(range.start)..offset(range.end)];
        self.signature.run(session, pixels, sizes[range.start], names)
    }
}

impl Model for OnnxModel {
    /// Splits a batch across the sessions.
    fn run(&self, images: Images, outputs: &[&str]) -> Result<Vec<NamedTensors>, BackendError> {
        let batch_size = if self.signature.can_split(outputs)? { self.batch_size } else { 1 };
        // A smaller chunk than a fixed batch would take as long.
        let chunk_min = self.signature.fixed_batch.unwrap_or(1).min(batch_size);
        let count = images.sizes.len();
        let is_parallel = !self.per_thread.is_empty() && count >= self.per_thread.len();
        let sessions =
            if is_parallel { &self.per_thread } else { std::slice::from_ref(&self.shared) };
        // Guided self-scheduling: chunks shrink, so that all threads finish at about the same time.
        let shares = if is_parallel { 2 * sessions.len() } else { 1 };
        let taken = Mutex::new(0);
        let next_chunk = || -> Option<Range<usize>> {
            let mut taken = taken.lock();
            let first = Some(*taken).filter(|first| *first < count)?;
            *taken = count.min(first + ((count - first) / shares).clamp(chunk_min, batch_size));
            Some(first..*taken)
        };
        let compute = |session: &Mutex<Session>| {
            let mut session = session.lock();
            let run = |chunk: Range<usize>| {
                Ok((chunk.start, self.run_chunk(&mut session, images, chunk, outputs)?))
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

fn shapes(input: &InputSpec) -> InputShapes {
    if input.fit == Fit::Variable { InputShapes::Varying } else { InputShapes::Repeated }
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
