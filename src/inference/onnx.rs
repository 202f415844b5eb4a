//! The ONNX Runtime backend.
//!
//! Each compute thread runs its share of a batch in its own session. This data parallelism is
//! faster than one session with intra-op parallelism, especially for small operators. Sessions do
//! not share weights, so when memory is short there are fewer of them, each with more threads.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use anyhow::{Result, anyhow, bail, ensure};
use dlc_model::backend::Network;
use dlc_model::manifest::{Input, LABELS_MAX};
use dlc_model::onnx;
use dlc_model::outputs::softmax;
use dlc_protocol::types::{Digest, Rng};
use dlc_util::memory::{free_memory, own_memory};
use dlc_util::sandbox::TimeLimit;
use ort::environment::Environment;
use ort::session::Session;
use ort::value::{Outlet, TensorElementType, TensorRef, ValueType};
use parking_lot::Mutex;
use rayon::prelude::*;
use rustix::time::{ClockId, clock_gettime};

use crate::error::first_line;
use crate::torch::lanes;

const LIBRARY: &str = "libonnxruntime.so";
/// A model's sessions may use the available memory divided by this.
const MEMORY_SHARE: u64 = 2;
/// Maximum number of sessions that are created concurrently.
const STARTING_MAX: usize = 4;
/// Maximum number of images in one session run.
const TOGETHER: usize = 8;
/// In a sandbox, batches are reduced until they are expected to need at most this time and memory.
const TOGETHER_TIME: Duration = Duration::from_millis(250);
const TOGETHER_BYTES: u64 = 256 << 20;
/// In a sandbox, a batch may use these multiples of the time and memory measured during warm-up.
const TIME_FACTOR: u32 = 8;
const MEMORY_FACTOR: u64 = 4;
/// Lower bound on the memory estimate per image. The measurement can be zero if the allocator
/// reuses freed memory.
const IMAGE_BYTES_MIN: u64 = 4 << 20;
/// Added to the time limit of every batch.
const TIME_MIN: Duration = Duration::from_millis(300);
/// Name of the embedding output. A model without one uses its first output as the embedding.
const FEATURES: &str = "features";

/// Loads ONNX models in this process. Models with the same file share their sessions.
#[derive(Default)]
pub struct OnnxLoader {
    loaded: HashMap<Digest, Weak<Sessions>>,
}

/// A model that runs on ONNX Runtime in this process.
pub struct OnnxNetwork {
    pub(super) input: Input,
    pub(super) sessions: Arc<Sessions>,
}

/// The sessions for one ONNX file, and the resource use measured during warm-up.
pub(super) struct Sessions {
    /// Uses all compute threads, for batches that are too small to split.
    wide: Mutex<Session>,
    /// Sessions that run in parallel. Empty if there is one compute thread, or no memory for two.
    narrow: Vec<Mutex<Session>>,
    /// Maximum number of images in one session run.
    together: usize,
    gives_probabilities: bool,
    /// Memory per session, excluding activations.
    session_bytes: u64,
    /// Memory per image during warm-up.
    image_bytes: u64,
    /// CPU time per image during warm-up, summed over all threads.
    image_time: Duration,
    /// Whether exceeding a batch's time limit kills this process.
    is_limited: bool,
}

impl OnnxLoader {
    /// Returns whether the file with this digest is loaded.
    pub fn has(&self, digest: &Digest) -> bool {
        self.loaded.get(digest).is_some_and(|it| it.strong_count() > 0)
    }

    /// Loads a model, reusing the sessions of a loaded one whose file has the same `digest`.
    ///
    /// # Errors
    ///
    /// Fails if the file is invalid, or if the model's input or output is unsupported.
    pub fn load(&mut self, input: Input, file: &[u8], digest: Digest) -> Result<OnnxNetwork> {
        let sessions = match self.loaded.get(&digest).and_then(Weak::upgrade) {
            Some(sessions) => sessions,
            None => {
                let mut sessions = Sessions::start(file, &input)?;
                sessions.add_lanes(file)?;
                Arc::new(sessions)
            }
        };
        self.loaded.retain(|_, sessions| sessions.strong_count() > 0);
        self.loaded.insert(digest, Arc::downgrade(&sessions));
        Ok(OnnxNetwork { input, sessions })
    }
}

impl Network for OnnxNetwork {
    fn classify(&self, pixels: &[f32], count: usize) -> Result<Vec<Vec<f32>>, String> {
        let mut answers = self.compute(pixels, count, Output::Answers);
        if !self.sessions.gives_probabilities {
            answers.iter_mut().flatten().for_each(|it| softmax(it));
        }
        answers.map_err(|error| error.to_string())
    }

    fn features(&self, pixels: &[f32], count: usize) -> Result<Vec<Vec<f32>>, String> {
        let features = self.compute(pixels, count, Output::Features);
        features.map_err(|error| error.to_string())
    }
}

impl OnnxNetwork {
    fn compute(&self, batch: &[f32], count: usize, output: Output) -> Result<Vec<Vec<f32>>> {
        let (each, narrow) = (self.input.len(), &self.sessions.narrow);
        if narrow.is_empty() || count < narrow.len() {
            let mut session = self.sessions.wide.lock();
            let parts = batch.chunks(self.sessions.together * each);
            let numbers = parts.map(|images| self.run(&mut session, images, output));
            return Ok(numbers.collect::<Result<Vec<_>>>()?.concat());
        }
        // Guided self-scheduling: chunks shrink, so that all threads finish at about the same time.
        let next = Mutex::new(0..count);
        let take = || {
            let mut rest = next.lock();
            let together = (rest.len() / (2 * narrow.len())).clamp(1, self.sessions.together);
            let part = rest.start..count.min(rest.start + together);
            rest.start = part.end;
            (!part.is_empty()).then_some(part)
        };
        let compute = |lane: usize| {
            let mut session = narrow[lane].lock();
            let parts = std::iter::from_fn(take).map(|part| {
                let images = &batch[part.start * each..part.end * each];
                Ok((part.start, self.run(&mut session, images, output)?))
            });
            parts.collect::<Result<Vec<_>>>()
        };
        let lanes = (0..narrow.len()).into_par_iter().with_max_len(1);
        let mut parts = lanes.map(compute).collect::<Result<Vec<_>>>()?.concat();
        parts.sort_by_key(|(first, _)| *first);
        Ok(parts.into_iter().flat_map(|(_, numbers)| numbers).collect())
    }

    fn run(&self, session: &mut Session, images: &[f32], output: Output) -> Result<Vec<Vec<f32>>> {
        let count = (images.len() / self.input.len()) as u32;
        let time = TIME_MIN + TIME_FACTOR * count * self.sessions.image_time;
        let _limit = self.sessions.is_limited.then(|| TimeLimit::of_thread(time)).transpose()?;
        run(session, images, &self.input, output)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Output {
    Answers,
    Features,
}

impl Sessions {
    /// Creates the shared session, and warms it up on two noise images to measure its time and
    /// memory use.
    ///
    /// # Errors
    ///
    /// Fails if the file is invalid, or if the model's input or output is unsupported.
    pub(super) fn start(file: &[u8], input: &Input) -> Result<Sessions> {
        let refuse = |external: onnx::External| {
            Err(format!(
                "the weights are in an external file, {:?}: publish the model with \
                 `classify --model FILE.onnx`, which inlines them",
                external.file
            ))
        };
        onnx::pack(file, &mut { refuse }).map_err(anyhow::Error::msg)?;
        let description = onnx::describe(file).map_err(anyhow::Error::msg)?;
        let before = own_memory("VmRSS:");
        let mut wide = start_session(file, lanes())?;
        // A session holds two copies of the weights while it is being created.
        let session_bytes = own_memory("VmRSS:").saturating_sub(before).max(2 * file.len() as u64);
        release_freed_memory();
        let is_single = check_input(wide.inputs(), input)?;
        let mut random = Rng::new(2);
        let images: Vec<f32> = (0..2 * input.len()).map(|_| 4.0 * random.unit() - 2.0).collect();
        let mut run = |images: &[f32]| run(&mut wide, images, input, Output::Answers);
        let (bytes, time) = (own_memory("VmData:"), own_time());
        let (first, second) = images.split_at(input.len());
        let together = if is_single { None } else { run(&images).ok() };
        let most = if together.is_some() { TOGETHER } else { 1 };
        let answers = match together {
            Some(answers) => answers,
            None => match run(first)? {
                answers if is_distribution(&answers[0]) => [answers, run(second)?].concat(),
                answers => answers,
            },
        };
        let image_bytes = own_memory("VmData:").saturating_sub(bytes).max(IMAGE_BYTES_MIN);
        let image_time = (own_time() - time) / answers.len() as u32;
        let gives_probabilities =
            description.gives_probabilities || answers.iter().all(|it| is_distribution(it));
        ensure!(
            answers[0].len() > 1 || gives_probabilities,
            "the model has a single output, so every image would get the same label: export it \
             with one output per label"
        );
        Ok(Sessions {
            wide: Mutex::new(wide),
            narrow: Vec::new(),
            together: most,
            gives_probabilities,
            session_bytes,
            image_bytes,
            image_time,
            is_limited: false,
        })
    }

    /// Creates one session per compute thread, or as many as fit in memory.
    pub(super) fn add_lanes(&mut self, file: &[u8]) -> Result<()> {
        let each = self.session_bytes + self.image_bytes;
        let room = free_memory().map_or(u64::MAX, |free| free / MEMORY_SHARE / each);
        let (copies, narrow) = (lanes().min(room as usize), &mut self.narrow);
        while copies > 1 && narrow.len() < copies {
            let next = (narrow.len()..copies.min(narrow.len() + STARTING_MAX)).into_par_iter();
            let next = next.map(|_| start_session(file, lanes() / copies).map(Mutex::new));
            narrow.extend(next.collect::<Result<Vec<_>>>()?);
            release_freed_memory();
        }
        Ok(())
    }

    /// Enables the time limit for batches, and reduces the batch size accordingly. Returns the
    /// memory budget in bytes for the activations of all sessions.
    pub(super) fn limit(&mut self) -> u64 {
        let fitting = TOGETHER_TIME.div_duration_f32(self.image_time) as usize;
        self.together =
            fitting.min((TOGETHER_BYTES / self.image_bytes) as usize).clamp(1, self.together);
        self.is_limited = true;
        MEMORY_FACTOR * self.image_bytes * (self.together * (self.narrow.len() + 1)) as u64
    }
}

fn release_freed_memory() {
    // SAFETY: `malloc_trim` is thread-safe and has no preconditions.
    unsafe { libc::malloc_trim(0) };
}

/// Returns the CPU time that this process has used.
fn own_time() -> Duration {
    clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap_or_default()
}

/// Returns whether the values are non-negative and sum to 1, as after a softmax, however the graph
/// computes it. The tolerance allows for 8-bit quantization.
fn is_distribution(answer: &[f32]) -> bool {
    let sum: f32 = answer.iter().sum();
    answer.len() > 1 && answer.iter().all(|it| *it >= 0.0) && (sum - 1.0).abs() < 0.02
}

pub(super) fn start_session(file: &[u8], threads: usize) -> Result<Session> {
    static ENVIRONMENT: OnceLock<Result<Environment, String>> = OnceLock::new();
    let environment = ENVIRONMENT.get_or_init(|| {
        let library = ort::init_from(LIBRARY).map_err(|error| error.to_string())?;
        let environment = library.with_telemetry(false).build();
        environment.map_err(|error| error.to_string())
    });
    let environment = environment.as_ref().map_err(|why| {
        anyhow!("cannot load ONNX Runtime ({why}): run `make libtorch`, or reinstall this node")
    })?;
    let start = || {
        // Spin-waiting threads would take CPU time from other processes.
        let builder = Session::builder(environment)?.with_intra_threads(threads)?;
        builder.with_intra_op_spinning(false)?.commit_from_memory(file)
    };
    start().map_err(|error: ort::Error| {
        anyhow!("ONNX Runtime rejected the model: {}", first_line(error.message()))
    })
}

/// Checks the model's input against the manifest. Returns whether its batch size is fixed at 1.
fn check_input(inputs: &[Outlet], input: &Input) -> Result<bool> {
    let [outlet] = inputs else {
        bail!(
            "the model has {} inputs: export it with images as its only input. For Keras, export a \
             SavedModel and convert that with tf2onnx",
            inputs.len()
        );
    };
    let wanted = [1, input.channels, input.height, input.width].map(i64::from);
    let ValueType::Tensor { ty: TensorElementType::Float32, shape, .. } = outlet.dtype() else {
        bail!("the model's input is {}: export it with a float32 input", outlet.dtype());
    };
    let fits = |(found, wanted): (&i64, i64)| [-1, wanted].contains(found);
    ensure!(
        shape.len() == 4 && shape.iter().zip(wanted).all(fits),
        "the model's input has shape {shape:?} instead of {wanted:?} (batch, channels, height, \
         width): export it with a batch size of 1 or a dynamic one"
    );
    Ok(shape[0] == 1)
}

/// Runs one batch, and returns the selected output for each image.
fn run(
    session: &mut Session,
    images: &[f32],
    input: &Input,
    output: Output,
) -> Result<Vec<Vec<f32>>> {
    let count = images.len() / input.len();
    let failed = |error: ort::Error| match error.message() {
        why if why.contains("Failed to allocate") || why.contains("bad_alloc") => {
            anyhow!("inference needs too much memory")
        }
        why => anyhow!("ONNX Runtime failed: {}", first_line(why)),
    };
    let [channels, height, width] =
        [input.channels, input.height, input.width].map(|it| it as usize);
    let tensor =
        TensorRef::from_array_view(([count, channels, height, width], images)).map_err(failed)?;
    let results = session.run(ort::inputs![tensor]).map_err(failed)?;
    let result = match output {
        Output::Answers => &results[0],
        Output::Features => results.get(FEATURES).unwrap_or(&results[0]),
    };
    let unusable = || {
        anyhow!(
            "the model returns {} instead of one float32 per label: export a classifier",
            result.dtype()
        )
    };
    let (shape, numbers) = result.try_extract_tensor::<f32>().map_err(|_| unusable())?;
    ensure!(
        shape.len() >= 2
            && shape[0] == count as i64
            && (1..=LABELS_MAX as i64).contains(&shape[1])
            && shape[2..].iter().all(|side| *side == 1),
        unusable()
    );
    Ok(numbers.chunks(numbers.len() / count).map(<[f32]>::to_vec).collect())
}

#[cfg(test)]
mod tests;
