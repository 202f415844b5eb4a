//! The ONNX Runtime backend.
//!
//! Each compute thread runs its share of a batch in its own session. This data parallelism is
//! faster than one session with intra-op parallelism, especially for small operators. Sessions do
//! not share weights, so when memory is short there are fewer of them, each with more threads.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use dlc_model::backend::{
    Backend, BackendError, ImageOutput, InputTensor, ModelOutput, SignatureError,
};
use dlc_model::manifest::{InputSpec, LABELS_MAX};
use dlc_model::onnx;
use dlc_model::vector::softmax;
use dlc_protocol::types::{Digest, Rng};
use dlc_util::memory::{available_memory, process_memory};
use dlc_util::sandbox::CpuTimeLimit;
use ort::environment::Environment;
use ort::session::Session;
use ort::value::{DynValue, Outlet, TensorElementType, TensorRef, ValueType};
use parking_lot::Mutex;
use rayon::prelude::*;
use rustix::time::{ClockId, clock_gettime};

use crate::error::{first_line, ort_error};
use crate::torch::compute_threads;

const LIBRARY: &str = "libonnxruntime.so";
/// A model's sessions may use the available memory divided by this.
const MEMORY_DIVISOR: u64 = 2;
/// Maximum number of sessions that are created concurrently.
const CONCURRENT_STARTS_MAX: usize = 4;
/// Maximum number of images in one session run.
const BATCH_SIZE_MAX: usize = 8;
/// In a sandbox, batches are reduced until they are expected to need at most this time and memory.
const BATCH_TIME_TARGET: Duration = Duration::from_millis(250);
const BATCH_BYTES_TARGET: u64 = 256 << 20;
/// In a sandbox, a batch may use these multiples of the time and memory measured during warm-up.
const TIME_FACTOR: u32 = 8;
const MEMORY_FACTOR: u64 = 4;
/// Lower bound on the memory estimate per image. The measurement can be zero if the allocator
/// reuses freed memory.
const IMAGE_BYTES_MIN: u64 = 4 << 20;
/// Added to the time limit of every batch.
const TIME_SLACK: Duration = Duration::from_millis(300);

/// Loads ONNX models in this process. Models with the same file share their sessions.
#[derive(Default)]
pub(crate) struct OrtLoader {
    loaded: HashMap<Digest, Weak<SessionPool>>,
}

/// A model that runs on ONNX Runtime in this process.
pub(crate) struct OrtBackend {
    pub(super) input: InputSpec,
    pub(super) sessions: Arc<SessionPool>,
}

/// The sessions for one ONNX file, and the resource use measured during warm-up.
pub(super) struct SessionPool {
    /// Uses all compute threads, for batches that are too small to split.
    shared: Mutex<Session>,
    /// Sessions that run in parallel. Empty if there is one compute thread, or no memory for two.
    per_thread: Vec<Mutex<Session>>,
    /// Maximum number of images in one session run.
    batch_size: usize,
    outputs_probabilities: bool,
    /// The name of the output with the embedding. It may be the first one, which has the scores.
    embedding_name: String,
    /// Memory per session, excluding activations.
    session_bytes: u64,
    /// Memory per image during warm-up, including its input tensor.
    image_bytes: u64,
    /// CPU time per image during warm-up, summed over all threads.
    image_time: Duration,
    /// Whether exceeding a batch's time limit kills this process.
    has_time_limit: bool,
}

impl OrtLoader {
    /// Returns whether the file with this digest is loaded.
    pub(crate) fn is_loaded(&self, digest: &Digest) -> bool {
        self.loaded.get(digest).is_some_and(|it| it.strong_count() > 0)
    }

    /// Loads a model, reusing the sessions of a loaded one whose file has the same `digest`.
    ///
    /// # Errors
    ///
    /// Fails if the file is invalid, or if the model's input or output is unsupported.
    pub(crate) fn load(
        &mut self,
        input: InputSpec,
        file: &[u8],
        digest: Digest,
    ) -> Result<OrtBackend, BackendError> {
        let sessions = match self.loaded.get(&digest).and_then(Weak::upgrade) {
            Some(sessions) => {
                check_input(sessions.shared.lock().inputs(), &input)?;
                sessions
            }
            None => {
                let mut sessions = SessionPool::start(file, &input)?;
                sessions.add_sessions(file)?;
                Arc::new(sessions)
            }
        };
        self.loaded.retain(|_, sessions| sessions.strong_count() > 0);
        self.loaded.insert(digest, Arc::downgrade(&sessions));
        Ok(OrtBackend { input, sessions })
    }
}

impl Backend for OrtBackend {
    fn run(
        &self,
        images: &[InputTensor],
        output: ModelOutput,
    ) -> Result<Vec<ImageOutput>, BackendError> {
        self.run_streamed(images.len(), copy_from(images), output)
    }
}

/// Fills its argument with the next image of a batch.
pub(super) trait ReadImage: FnMut(&mut [f32]) -> Result<(), BackendError> + Send {}

impl<F: FnMut(&mut [f32]) -> Result<(), BackendError> + Send> ReadImage for F {}

fn copy_from(images: &[InputTensor]) -> impl ReadImage {
    let mut images = images.iter();
    move |image: &mut [f32]| {
        image.copy_from_slice(images.next().expect("no more reads than images"));
        Ok(())
    }
}

impl OrtBackend {
    /// Like [`Backend::run`], but reads each of the `count` images only when a session is free for
    /// it. Their transfer then overlaps with inference, and the batch is never in memory as a whole.
    pub(super) fn run_streamed(
        &self,
        count: usize,
        read: impl ReadImage,
        output: ModelOutput,
    ) -> Result<Vec<ImageOutput>, BackendError> {
        let mut rows = self.compute(count, read, output)?;
        if !self.sessions.outputs_probabilities {
            rows.iter_mut().for_each(|row| softmax(&mut row.probabilities));
        }
        Ok(rows)
    }

    /// Splits a batch across the sessions. Returns the graph's raw output, which may be logits.
    fn compute(
        &self,
        count: usize,
        read: impl ReadImage,
        output: ModelOutput,
    ) -> Result<Vec<ImageOutput>, BackendError> {
        let SessionPool { shared, per_thread, batch_size, .. } = &*self.sessions;
        let is_parallel = !per_thread.is_empty() && count >= per_thread.len();
        let sessions = if is_parallel { per_thread } else { std::slice::from_ref(shared) };
        // Guided self-scheduling: chunks shrink, so that all threads finish at about the same time.
        let shares = if is_parallel { 2 * sessions.len() } else { 1 };
        let unread = Mutex::new((0..count, read));
        let read_chunk = |pixels: &mut Vec<f32>| -> Result<Option<usize>, BackendError> {
            let (rest, read) = &mut *unread.lock();
            let Some(first) = rest.clone().next() else {
                return Ok(None);
            };
            let chunk_size = (rest.len() / shares).clamp(1, *batch_size);
            rest.start += chunk_size;
            pixels.resize(chunk_size * self.input.len(), 0.0);
            pixels.chunks_mut(self.input.len()).try_for_each(read)?;
            Ok(Some(first))
        };
        let compute = |session: &Mutex<Session>| {
            let mut session = session.lock();
            let mut pixels = Vec::new();
            let mut chunks = Vec::new();
            while let Some(first) = read_chunk(&mut pixels)? {
                chunks.push((first, self.run_chunk(&mut session, &pixels, output)?));
            }
            Ok(chunks)
        };
        let chunks = sessions.par_iter().with_max_len(1).map(compute);
        let mut chunks = chunks.collect::<Result<Vec<_>, BackendError>>()?.concat();
        chunks.sort_by_key(|(first, _)| *first);
        Ok(chunks.into_iter().flat_map(|(_, values)| values).collect())
    }

    fn run_chunk(
        &self,
        session: &mut Session,
        images: &[f32],
        output: ModelOutput,
    ) -> Result<Vec<ImageOutput>, BackendError> {
        let count = (images.len() / self.input.len()) as u32;
        let time = TIME_SLACK + TIME_FACTOR * count * self.sessions.image_time;
        let _limit =
            self.sessions.has_time_limit.then(|| CpuTimeLimit::for_thread(time)).transpose()?;
        run(session, images, &self.input, &self.sessions.embedding_name, output)
    }
}

impl SessionPool {
    /// Creates the shared session, and warms it up on two noise images to measure its time and
    /// memory use.
    ///
    /// # Errors
    ///
    /// Fails if the file is invalid, or if the model's input or output is unsupported.
    pub(super) fn start(file: &[u8], input: &InputSpec) -> Result<SessionPool, BackendError> {
        onnx::check_self_contained(file)?;
        let description = onnx::describe(file)?;
        let before = process_memory("VmRSS:");
        let mut shared = start_session(file, compute_threads())?;
        // A session holds two copies of the weights while it is being created.
        let session_bytes =
            process_memory("VmRSS:").saturating_sub(before).max(2 * file.len() as u64);
        release_freed_memory();
        let batch_dimension = check_input(shared.inputs(), input)?;
        let mut rng = Rng::new(2);
        let images: Vec<f32> = (0..2 * input.len()).map(|_| 4.0 * rng.next_f32() - 2.0).collect();
        let embedding_name = description.embedding_name().into_owned();
        let mut run = |images: &[f32]| {
            let rows = run(&mut shared, images, input, &embedding_name, ModelOutput::Probabilities);
            rows.map(|rows| Vec::from_iter(rows.into_iter().map(|row| row.probabilities)))
        };
        let bytes = process_memory("VmData:");
        let time = process_cpu_time();
        let (first, second) = images.split_at(input.len());
        let batched_scores = match batch_dimension {
            BatchDimension::One => None,
            BatchDimension::Dynamic if description.depends_on_batch => None,
            BatchDimension::Dynamic => run(&images).ok(),
        };
        let batch_size = if batched_scores.is_some() { BATCH_SIZE_MAX } else { 1 };
        let scores = match batched_scores {
            Some(scores) => scores,
            None => match run(first)? {
                scores if is_distribution(&scores[0]) => [scores, run(second)?].concat(),
                scores => scores,
            },
        };
        let activation_bytes = process_memory("VmData:").saturating_sub(bytes);
        let image_bytes = activation_bytes.max(IMAGE_BYTES_MIN) + size_of_val(first) as u64;
        let image_time = (process_cpu_time() - time) / scores.len() as u32;
        let outputs_probabilities =
            description.outputs_probabilities || scores.iter().all(|it| is_distribution(it));
        if scores[0].len() == 1 && !outputs_probabilities {
            return Err(SignatureError::SingleOutput.into());
        }
        Ok(SessionPool {
            shared: Mutex::new(shared),
            per_thread: Vec::new(),
            batch_size,
            outputs_probabilities,
            embedding_name,
            session_bytes,
            image_bytes,
            image_time,
            has_time_limit: false,
        })
    }

    /// Creates one session per compute thread, or as many as fit in memory.
    pub(super) fn add_sessions(&mut self, file: &[u8]) -> Result<(), BackendError> {
        let bytes_per_session = self.session_bytes + self.image_bytes;
        let capacity =
            available_memory().map_or(u64::MAX, |free| free / MEMORY_DIVISOR / bytes_per_session);
        let session_count = compute_threads().min(capacity as usize);
        let per_thread = &mut self.per_thread;
        while session_count > 1 && per_thread.len() < session_count {
            let next = (per_thread.len()
                ..session_count.min(per_thread.len() + CONCURRENT_STARTS_MAX))
                .into_par_iter();
            let next = next
                .map(|_| start_session(file, compute_threads() / session_count).map(Mutex::new));
            per_thread.extend(next.collect::<Result<Vec<_>, BackendError>>()?);
            release_freed_memory();
        }
        Ok(())
    }

    /// Enables the time limit for batches, and reduces the batch size accordingly. Returns the
    /// memory budget in bytes for the activations of all sessions.
    pub(super) fn enable_limits(&mut self) -> u64 {
        let within_time = BATCH_TIME_TARGET.div_duration_f32(self.image_time) as usize;
        self.batch_size = within_time
            .min((BATCH_BYTES_TARGET / self.image_bytes) as usize)
            .clamp(1, self.batch_size);
        self.has_time_limit = true;
        MEMORY_FACTOR * self.image_bytes * (self.batch_size * (self.per_thread.len() + 1)) as u64
    }
}

fn release_freed_memory() {
    // SAFETY: `malloc_trim` is thread-safe and has no preconditions.
    unsafe { libc::malloc_trim(0) };
}

/// Returns the CPU time that this process has used.
fn process_cpu_time() -> Duration {
    clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap_or_default()
}

/// Returns whether the values are non-negative and sum to 1, as after a softmax, however the graph
/// computes it. The tolerance allows for 8-bit quantization.
fn is_distribution(scores: &[f32]) -> bool {
    let sum: f32 = scores.iter().sum();
    scores.len() > 1 && scores.iter().all(|it| *it >= 0.0) && (sum - 1.0).abs() < 0.02
}

pub(super) fn start_session(file: &[u8], threads: usize) -> Result<Session, BackendError> {
    static ENVIRONMENT: OnceLock<Result<Environment, BackendError>> = OnceLock::new();
    let environment = ENVIRONMENT.get_or_init(|| {
        let library = ort::init_from(LIBRARY)
            .map_err(|error| BackendError::OnnxRuntimeMissing(error.to_string()))?;
        let environment = library.with_telemetry(false).build();
        environment.map_err(|error| BackendError::OnnxRuntimeMissing(error.to_string()))
    });
    let environment = environment.as_ref().map_err(BackendError::clone)?;
    let start = || {
        // Spin-waiting threads would take CPU time from other processes.
        let builder = Session::builder(environment)?.with_intra_threads(threads)?;
        builder.with_intra_op_spinning(false)?.commit_from_memory(file)
    };
    start().map_err(|error: ort::Error| BackendError::Rejected(first_line(error.message())))
}

/// The batch sizes that a model's input declares.
#[derive(Clone, Copy)]
enum BatchDimension {
    One,
    Dynamic,
}

/// Checks the model's input against the manifest.
fn check_input(inputs: &[Outlet], input: &InputSpec) -> Result<BatchDimension, SignatureError> {
    let [outlet] = inputs else {
        return Err(SignatureError::InputCount(inputs.len()));
    };
    let expected = [1, input.channels, input.height, input.width].map(i64::from);
    let ValueType::Tensor { ty: TensorElementType::Float32, shape, .. } = outlet.dtype() else {
        return Err(SignatureError::InputType(outlet.dtype().to_string()));
    };
    let is_match = |(actual, expected): (&i64, i64)| [-1, expected].contains(actual);
    if shape.len() != 4 || !shape.iter().zip(expected).all(is_match) {
        return Err(SignatureError::InputShape { expected, actual: shape.to_vec() });
    }
    Ok(if shape[0] == 1 { BatchDimension::One } else { BatchDimension::Dynamic })
}

/// Runs one batch, and returns the selected output for each image.
fn run(
    session: &mut Session,
    images: &[f32],
    input: &InputSpec,
    embedding_name: &str,
    output: ModelOutput,
) -> Result<Vec<ImageOutput>, BackendError> {
    let count = images.len() / input.len();
    let [channels, height, width] =
        [input.channels, input.height, input.width].map(|it| it as usize);
    let tensor = TensorRef::from_array_view(([count, channels, height, width], images))
        .map_err(ort_error)?;
    let outputs = session.run(ort::inputs![tensor]).map_err(ort_error)?;
    let embeddings = outputs.get(embedding_name).unwrap_or(&outputs[0]);
    output.collect(count, || split_rows(&outputs[0], count), || split_rows(embeddings, count))
}

/// Splits an output of a batch of `count` images into one vector per image.
fn split_rows(result: &DynValue, count: usize) -> Result<Vec<Vec<f32>>, BackendError> {
    let invalid_output = || SignatureError::OutputType(result.dtype().to_string());
    let (shape, values) = result.try_extract_tensor::<f32>().map_err(|_| invalid_output())?;
    let has_one_row_per_image = shape.len() >= 2
        && shape[0] == count as i64
        && (1..=LABELS_MAX as i64).contains(&shape[1])
        && shape[2..].iter().all(|size| *size == 1);
    if !has_one_row_per_image {
        return Err(invalid_output().into());
    }
    Ok(values.chunks(values.len() / count).map(<[f32]>::to_vec).collect())
}

#[cfg(test)]
mod tests;
