//! Runs an ONNX model on the compute threads.
//!
//! Usually each thread runs its share of a [round](crate::runner) alone. This data parallelism is
//! faster than intra-op parallelism, especially for small operators. The threads share
//! [one session](super::cpu_session), and so its weights.

use std::time::{Duration, Instant};

use dlc_image::{InputImage, Normalization};
use dlc_model::backend::BackendError;
use dlc_model::manifest::InputSpec;
use dlc_model::onnx;
use dlc_model::weights::WeightsFile;
use dlc_os::memory::process_memory;
use dlc_sandbox::{TimeLimit, limit_memory, process_cpu_time};
use ort::session::Session;
use parking_lot::Mutex;

use super::cpu_session::{CpuSession, Threading};
use super::rounds::{self, Schedule};
use super::session::{Arena, SessionOptions, start_session};
use super::signature::Signature;
use super::{
    STACK_BYTES, TEST_MODEL, first_session_bytes, limit_growth, memory_budget, warm_up_time,
};
use crate::findings::Measurements;
use crate::runner::{Images, Load, Model, OutputBatch, Readiness, RunnerOptions};
use crate::test_image::{growth, growth_at};

/// Added to the memory limit, for the outputs and the allocator's overhead.
const MEMORY_SLACK: u64 = 256 << 20;
/// The largest file for which each thread computes its own images. The operators of a larger model
/// are big enough to be split between the threads.
const PER_IMAGE_BYTES_MAX: u64 = 1 << 30;
/// Maximum number of input values in one session run: two images of 224 x 224. The activations of a
/// larger batch leave the processor's cache, and ResNet-18 is 8 % slower with eight.
const BATCH_VALUES_MAX: usize = 320 << 10;
/// The batch size is limited so that a batch is expected to take at most this long.
const BATCH_TIME_TARGET: Duration = Duration::from_millis(250);
/// The batch size is limited so that a batch is expected to need at most this much memory.
const BATCH_BYTES_TARGET: u64 = 256 << 20;
/// The time limit of a batch, as a multiple of the time measured during warm-up.
const TIME_FACTOR: u32 = 8;
/// The memory limit for activations, as a multiple of the estimate from the warm-up.
const MEMORY_FACTOR: u64 = 4;
/// Lower bound on the memory estimate per image. The measurement can be zero if the allocator
/// reuses freed memory.
const IMAGE_BYTES_MIN: u64 = 4 << 20;
/// Lower bound on the memory estimate for the batch of one thread.
const BATCH_BYTES_MIN: u64 = 32 << 20;
/// Added to the time limit of every batch.
const TIME_SLACK: Duration = Duration::from_millis(300);

/// The session for one ONNX file, and the resource use measured during warm-up.
pub(crate) struct CpuModel {
    pub(super) input: InputSpec,
    weights: WeightsFile,
    signature: Signature,
    pub(super) measured: Measurements,
    /// The best threading for a round that has an image for each thread.
    full_threading: Threading,
    /// The session, or why it could not be replaced. It is `None` only during a replacement.
    session: Mutex<Option<Result<CpuSession, BackendError>>>,
    /// Whether this process limits its memory. The unit tests share one process, and do not.
    is_limited: bool,
}

impl CpuModel {
    /// Loads a model under generous time and memory limits, and measures it unless an earlier
    /// runner has. Then limits the memory of this whole process, based on the measurements.
    ///
    /// # Errors
    ///
    /// Fails if the file is invalid, or if the model's input is unsupported.
    pub(crate) fn load_with_limits(
        load: Load,
        RunnerOptions { input, normalization, is_beside_gpu, .. }: &RunnerOptions,
    ) -> Result<CpuModel, BackendError> {
        // The first session initializes the runtime, which takes many seconds under emulation.
        start_session(TEST_MODEL, SessionOptions::new(1, input))?;
        let file = load.map()?;
        let stacks = STACK_BYTES * rayon::current_num_threads() as u64;
        limit_memory(first_session_bytes(&file).map(|bytes| bytes + stacks));
        let time = warm_up_time(&file, input);
        let limit = TimeLimit::of_thread(time)?;
        let is_measured = load.measurements.is_some();
        let first_threading = is_beside_gpu.then_some(Threading::Occasional);
        let mut model = CpuModel::start(load, input.clone(), normalization, first_threading)?;
        drop(limit);
        model.is_limited = true;
        // The allocator keeps what the next check takes, so the final limit applies already.
        model.limit_activations();
        if !is_measured {
            // This check runs two batches, whereas the warm-up has run one.
            let limit = TimeLimit::of_thread(2 * time)?;
            model.check_batching();
            drop(limit);
            model.switch_to(first_threading.unwrap_or(model.full_threading))?;
        }
        Ok(model)
    }

    /// Creates the session. A model without measurements is warmed up on all threads, which gives
    /// its time and memory. `first_threading` overrides the choice of the session.
    pub(super) fn start(
        Load { weights, measurements }: Load,
        input: InputSpec,
        normalization: &Normalization,
        first_threading: Option<Threading>,
    ) -> Result<CpuModel, BackendError> {
        let file = weights.map().map_err(BackendError::unreadable)?;
        onnx::check_self_contained(&file)?;
        let graph = onnx::describe(&file)?;
        file.release_pages();
        let choose = |measured: &Measurements| choose_threading(&weights, measured);
        let threading = measurements.as_ref().map_or(Threading::IntraOp, choose);
        let session = CpuSession::start(&weights, &input, first_threading.unwrap_or(threading))?;
        let (measured, full_threading) = match measurements {
            Some(measured) => (measured, threading),
            None => {
                let measured = measure(session.get(), &input, normalization, &graph)?;
                let threading = choose(&measured);
                (measured, threading)
            }
        };
        let batching = measured.batching.clone();
        Ok(CpuModel {
            signature: Signature::new(session.get(), &input, normalization, batching)?,
            session: Some(Ok(session)).into(),
            is_limited: false,
            input,
            weights,
            measured,
            full_threading,
        })
    }

    /// Sets the batch size to 1 if the images of a batch affect each other's outputs. Takes twice
    /// as long as the warm-up.
    pub(super) fn check_batching(&mut self) {
        let Some(Ok(session)) = self.session.get_mut() else { unreachable!("it has just started") };
        if self.measured.batch_size > 1
            && !self.signature.keeps_images_apart(session.get(), &self.input)
        {
            self.measured.batch_size = 1;
        }
    }

    /// Replaces the session, unless it has this `threading`. After a failure, every round fails, so
    /// the node's health check ends the runner.
    pub(super) fn switch_to(&self, threading: Threading) -> Result<(), BackendError> {
        let mut slot = self.session.lock();
        let mut session = slot.take().expect("no other replacement is under way");
        if session.as_ref().is_ok_and(|session| session.threading() != threading) {
            // The new session only repeats what the first has done, so it needs no limit.
            if self.is_limited {
                limit_memory(None);
            }
            session = session.and_then(|old| old.replace(&self.weights, &self.input, threading));
            self.limit_activations();
        }
        slot.insert(session).as_ref().map(drop).map_err(BackendError::clone)
    }

    /// Limits the growth of this process to what the batches that run at once may need.
    fn limit_activations(&self) {
        if !self.is_limited {
            return;
        }
        let Measurements { image_bytes, batch_size, .. } = self.measured;
        let batches = match self.full_threading {
            Threading::PerImage => rayon::current_num_threads() as u64,
            Threading::IntraOp | Threading::Occasional => 1,
        };
        // One more batch stands for the arena of the warm-up, which this session may not have run.
        let bytes = BATCH_BYTES_MIN.max(image_bytes * batch_size as u64) * (batches + 1);
        let largest = (bytes as f64 * growth(&self.input)) as u64;
        limit_growth(MEMORY_FACTOR * largest + MEMORY_SLACK);
    }

    /// Returns whether one of the `images` is a *panorama*: it is larger than the image of the
    /// warm-up, and may need more than [`BATCH_BYTES_TARGET`].
    fn has_panorama(&self, images: &[InputImage]) -> bool {
        let area_max = images.iter().map(|image| image.layout.area()).max().unwrap_or(0);
        let growth = growth_at(&self.input, area_max);
        growth > 1.0 && growth * self.measured.image_bytes as f64 > BATCH_BYTES_TARGET as f64
    }

    /// Runs `images` as one batch. Exceeding its time limit kills this process.
    fn run_batch(
        &self,
        session: &Session,
        images: &[InputImage],
        names: &[&str],
    ) -> Result<OutputBatch, BackendError> {
        let count = self.signature.fixed_batch.unwrap_or(images.len());
        let image_time = self.measured.image_time.mul_f64(growth(&self.input));
        let time = TIME_SLACK + TIME_FACTOR * count as u32 * image_time;
        let _limit = TimeLimit::of_thread(time)?;
        // The arena would keep a panorama's gigabytes, and could not reuse them for a wider image.
        let arena = if self.has_panorama(images) { Arena::Shrink } else { Arena::Keep };
        self.signature.run(session, images, names, arena)
    }
}

impl Model for CpuModel {
    /// Splits the images of one request across the compute threads.
    fn run(&self, images: Images, outputs: &[&str]) -> Result<Vec<OutputBatch>, BackendError> {
        let batch_sizes = self.signature.batch_sizes(outputs, self.measured.batch_size)?;
        let threads = rayon::current_num_threads();
        // The memory may not suffice for a panorama on each thread.
        let busy_threads =
            if self.has_panorama(images.list) { 1 } else { threads.min(images.list.len()) };
        let best = if busy_threads == threads { self.full_threading } else { Threading::IntraOp };
        if matches!(&*self.session.lock(), Some(Ok(session)) if session.should_yield_to(best)) {
            self.switch_to(best)?;
        }
        let mut slot = self.session.lock();
        let session = slot.as_mut().expect("no replacement is under way");
        let session = session.as_mut().map_err(|error| error.clone())?;
        let schedule = match session.threading() {
            Threading::PerImage => {
                Schedule { threads: busy_threads, shares: 2 * busy_threads, batch_sizes }
            }
            Threading::IntraOp | Threading::Occasional => {
                Schedule { threads: 1, shares: 1, batch_sizes }
            }
        };
        let started = Instant::now();
        let tensors = schedule.run(images, |batch| self.run_batch(session.get(), batch, outputs));
        session.record(best, started.elapsed(), schedule.threads);
        tensors
    }

    fn readiness(&self) -> Readiness {
        rounds::readiness(&self.input, &self.signature)
    }

    fn measurements(&self) -> Option<Measurements> {
        Some(self.measured.clone())
    }
}

/// Warms `session` up, and derives the batch size from the time and the memory that this takes.
fn measure(
    session: &Session,
    input: &InputSpec,
    normalization: &Normalization,
    graph: &onnx::GraphInfo,
) -> Result<Measurements, BackendError> {
    let bytes = process_memory("VmData:");
    let time = process_cpu_time();
    let signature = Signature::discover(session, input, normalization, graph)?;
    let activation_bytes = process_memory("VmData:").saturating_sub(bytes);
    let image_bytes = activation_bytes + (input.len() * size_of::<f32>()) as u64;
    let image_time = (process_cpu_time() - time) / signature.batching.warm_up_images as u32;
    let batch_size = signature.required_batch_size().unwrap_or_else(|| {
        (BATCH_TIME_TARGET.div_duration_f32(image_time) as usize)
            .min((BATCH_BYTES_TARGET / image_bytes.max(IMAGE_BYTES_MIN)) as usize)
            .min(BATCH_VALUES_MAX / input.len())
            .max(1)
    });
    Ok(Measurements { batching: signature.batching, batch_size, image_bytes, image_time })
}

/// Returns the threading for full rounds. Each thread gets its own images if that is worthwhile,
/// and if there is memory for one image per thread.
fn choose_threading(weights: &WeightsFile, measured: &Measurements) -> Threading {
    let threads = rayon::current_num_threads() as u64;
    let is_worthwhile = threads > 1 && weights.bytes() <= PER_IMAGE_BYTES_MAX;
    let needed = weights.bytes() + threads * measured.image_bytes;
    if is_worthwhile && memory_budget().is_none_or(|budget| budget >= needed) {
        return Threading::PerImage;
    }
    Threading::IntraOp
}
