//! Runs an ONNX model on the compute threads.
//!
//! Each thread runs its share of a [round](crate::runner) alone. This data parallelism is faster
//! than intra-op parallelism, especially for small operators. The threads share one session, and so
//! its weights.

use std::time::Duration;

use dlc_image::{InputImage, Normalization};
use dlc_model::backend::BackendError;
use dlc_model::manifest::InputSpec;
use dlc_model::onnx;
use dlc_model::tensor::NamedTensors;
use dlc_sandbox::{TimeLimit, limit_memory, process_cpu_time};
use dlc_util::memory::{available_memory, process_memory};
use ort::session::Session;

use super::rounds::{self, Schedule};
use super::session::{Arena, SessionOptions, start_session};
use super::signature::Signature;
use super::{
    STACK_BYTES, TEST_MODEL, first_session_bytes, limit_growth, release_freed_memory, warm_up_time,
};
use crate::runner::{Images, Model, Readiness, RunnerOptions};
use crate::test_size::{growth, growth_at};

/// Added to the memory limit, for the outputs and the allocator's overhead.
const MEMORY_SLACK: u64 = 256 << 20;
/// The largest file that gets a second session for data parallelism, which costs a second copy of
/// the weights. The operators of a larger model are big enough to be split between the threads.
const SECOND_SESSION_BYTES_MAX: usize = 1 << 30;
/// The smallest file for which the allocator is tuned to save memory instead of time. The extra
/// page faults are negligible beside the computation of such a model.
const LARGE_FILE_BYTES_MIN: usize = 1 << 30;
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

/// The sessions for one ONNX file, and the resource use measured during warm-up.
pub(crate) struct CpuModel {
    pub(super) input: InputSpec,
    signature: Signature,
    /// The session that splits each operator across all compute threads. Used if there are fewer
    /// images than threads, if one is a panorama, or if there is no `per_thread` session.
    intra_op: Session,
    /// The single-threaded session that all compute threads run concurrently. `None` if there is
    /// one compute thread, or if the session would need too much memory.
    per_thread: Option<Session>,
    /// Maximum number of images in one session run.
    pub(super) batch_size: usize,
    /// Memory per session, excluding activations.
    session_bytes: u64,
    /// Memory per image during warm-up, including its input tensor.
    image_bytes: u64,
    /// CPU time per image during warm-up, summed over all threads.
    image_time: Duration,
}

impl CpuModel {
    /// Loads and warms up a model under generous time and memory limits. Then limits the memory of
    /// this whole process, based on the memory that the warm-up has used.
    ///
    /// # Errors
    ///
    /// Fails if the file is invalid, or if the model's input is unsupported.
    pub(crate) fn load_with_limits(
        file: &[u8],
        RunnerOptions { input, normalization, .. }: &RunnerOptions,
    ) -> Result<CpuModel, BackendError> {
        // The first session initializes the runtime, which takes many seconds under emulation.
        start_session(TEST_MODEL, SessionOptions::new(1, input))?;
        if file.len() >= LARGE_FILE_BYTES_MIN {
            unmap_large_blocks_when_freed();
        }
        let stacks = STACK_BYTES * rayon::current_num_threads() as u64;
        limit_memory(first_session_bytes(file).map(|bytes| bytes + stacks));
        let limit = TimeLimit::of_thread(warm_up_time(file, input))?;
        let mut model = CpuModel::start(file, input.clone(), normalization)?;
        drop(limit);
        // The allocator keeps what the next check takes, so the final limit applies already.
        model.limit_activations();
        // This check runs two batches, whereas the warm-up has run one.
        let limit = TimeLimit::of_thread(2 * warm_up_time(file, input))?;
        model.check_batching();
        drop(limit);
        // The second session only repeats what the first has done, so it needs no limit.
        limit_memory(None);
        model.add_session(file)?;
        model.limit_activations();
        Ok(model)
    }

    fn limit_activations(&self) {
        let largest = (self.activation_bytes() as f64 * growth(&self.input)) as u64;
        limit_growth(MEMORY_FACTOR * largest + MEMORY_SLACK);
    }

    /// Creates the first session, and measures the time and memory of its warm-up.
    pub(super) fn start(
        file: &[u8],
        input: InputSpec,
        normalization: &Normalization,
    ) -> Result<CpuModel, BackendError> {
        onnx::check_self_contained(file)?;
        let graph = onnx::describe(file)?;
        let before = process_memory("VmRSS:");
        let intra_op =
            start_session(file, SessionOptions::new(rayon::current_num_threads(), &input))?;
        // A session holds two copies of the weights while it is being created.
        let session_bytes =
            process_memory("VmRSS:").saturating_sub(before).max(2 * file.len() as u64);
        release_freed_memory();
        let bytes = process_memory("VmData:");
        let time = process_cpu_time();
        let signature = Signature::discover(&intra_op, &input, normalization, &graph)?;
        let activation_bytes = process_memory("VmData:").saturating_sub(bytes);
        let image_bytes = activation_bytes + (input.len() * size_of::<f32>()) as u64;
        let image_time = (process_cpu_time() - time) / signature.warm_up_images as u32;
        let batch_size = signature.required_batch_size().unwrap_or_else(|| {
            (BATCH_TIME_TARGET.div_duration_f32(image_time) as usize)
                .min((BATCH_BYTES_TARGET / image_bytes.max(IMAGE_BYTES_MIN)) as usize)
                .min(BATCH_VALUES_MAX / input.len())
                .max(1)
        });
        Ok(CpuModel {
            input,
            signature,
            intra_op,
            per_thread: None,
            batch_size,
            session_bytes,
            image_bytes,
            image_time,
        })
    }

    /// Sets the batch size to 1 if the images of a batch affect each other's outputs. Takes twice
    /// as long as the warm-up.
    pub(super) fn check_batching(&mut self) {
        if self.batch_size > 1 && !self.signature.keeps_images_apart(&self.intra_op, &self.input) {
            self.batch_size = 1;
        }
    }

    /// Creates the `per_thread` session, if it is worthwhile and there is memory for it and for one
    /// image per thread.
    pub(super) fn add_session(&mut self, file: &[u8]) -> Result<(), BackendError> {
        let threads = rayon::current_num_threads() as u64;
        let needed = self.session_bytes + threads * self.image_bytes;
        let is_worthwhile = threads > 1 && file.len() <= SECOND_SESSION_BYTES_MAX;
        if is_worthwhile && available_memory().is_none_or(|free| free / 2 >= needed) {
            self.per_thread = Some(start_session(file, SessionOptions::new(1, &self.input))?);
            release_freed_memory();
        }
        Ok(())
    }

    /// Estimates the memory for the batches that run at once.
    fn activation_bytes(&self) -> u64 {
        let threads = self.per_thread.as_ref().map_or(0, |_| rayon::current_num_threads());
        BATCH_BYTES_MIN.max(self.image_bytes * self.batch_size as u64) * (threads + 1) as u64
    }

    /// Returns whether one of the `images` is a *panorama*: it is larger than the image of the
    /// warm-up, and may need more than [`BATCH_BYTES_TARGET`].
    fn has_panorama(&self, images: &[InputImage]) -> bool {
        let area_max = images.iter().map(|image| image.layout.area()).max().unwrap_or(0);
        let growth = growth_at(&self.input, area_max);
        growth > 1.0 && growth * self.image_bytes as f64 > BATCH_BYTES_TARGET as f64
    }

    /// Runs `images` as one batch. Exceeding its time limit kills this process.
    fn run_batch(
        &self,
        session: &Session,
        images: &[InputImage],
        names: &[&str],
    ) -> Result<Vec<NamedTensors>, BackendError> {
        let count = self.signature.fixed_batch.unwrap_or(images.len());
        let image_time = self.image_time.mul_f64(growth(&self.input));
        let time = TIME_SLACK + TIME_FACTOR * count as u32 * image_time;
        let _limit = TimeLimit::of_thread(time)?;
        // The arena would keep a panorama's gigabytes, and could not reuse them for a wider image.
        let arena = if self.has_panorama(images) { Arena::Shrink } else { Arena::Keep };
        self.signature.batch(images)?.run(session, names, arena)
    }
}

impl Model for CpuModel {
    /// Splits the images of one request across the compute threads.
    fn run(&self, images: Images, outputs: &[&str]) -> Result<Vec<NamedTensors>, BackendError> {
        let batch_sizes = self.signature.batch_sizes(outputs, self.batch_size)?;
        let threads = rayon::current_num_threads();
        // The memory may not suffice for a panorama on each thread.
        let is_data_parallel = images.list.len() >= threads && !self.has_panorama(images.list);
        let (session, threads, shares) = match &self.per_thread {
            Some(session) if is_data_parallel => (session, threads, 2 * threads),
            _ => (&self.intra_op, 1, 1),
        };
        let schedule = Schedule { threads, shares, batch_sizes };
        schedule.run(images, |batch| self.run_batch(session, batch, outputs))
    }

    fn readiness(&self) -> Readiness {
        rounds::readiness(&self.input, &self.signature)
    }
}

/// Makes glibc's allocator return each block of 1 MiB or more to the kernel as soon as it is freed.
///
/// While ONNX Runtime creates a session, it replaces each weight matrix by a packed copy. By
/// default, the freed originals leave holes in the heap, which can reach two thirds of the model's
/// size.
fn unmap_large_blocks_when_freed() {
    // SAFETY: `mallopt` takes two integers and is thread-safe.
    unsafe { libc::mallopt(libc::M_MMAP_THRESHOLD, 1 << 20) };
}
