//! Runs an ONNX model on a GPU.
//!
//! A GPU driver reserves address space and tunes its kernels long after the warm-up, and spends
//! little CPU time. So the sandbox limits resident memory and wall-clock time here.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use dlc_model::backend::{BackendError, GpuError};
use dlc_model::manifest::InputSpec;
use dlc_model::onnx;
use dlc_model::tensor::NamedTensors;
use dlc_model::weights::MappedWeights;
use dlc_sandbox::{TimeLimit, limit_resident_memory};
use ort::session::Session;
use parking_lot::Mutex;

use super::session::{Arena, Delegate, SessionOptions, count_operators, start_detached};
use super::signature::{Batch, Signature};
use super::{first_session_bytes, release_freed_memory, warm_up_time, while_releasing};
use crate::runner::{Images, Model, Operators, ROUND_IMAGES_MAX, Readiness, RunnerOptions};

/// The batch duration at which the warm-up stops doubling the batch size. It dwarfs the cost of
/// launching the kernels.
const BATCH_TIME: Duration = Duration::from_millis(15);
/// The maximum number of elements in the input tensor of a batch whose size dlc chooses.
const BATCH_VALUES_MAX: usize = 64 << 20;
/// The time limit of a batch, as a multiple of the time measured during warm-up.
const TIME_FACTOR: u32 = 8;
/// Added to every time limit, for compiling kernels and for other users of the GPU.
const TIME_SLACK: Duration = Duration::from_secs(120);

pub(crate) struct GpuModel {
    signature: Signature,
    /// The model's session, locked because GPU providers do not support concurrent runs.
    session: Mutex<Session>,
    operators: Operators,
    /// Maximum number of images in one pass. It is halved whenever the GPU's memory runs out.
    batch_size: AtomicUsize,
    /// The time of the largest batch in the warm-up.
    batch_time: Duration,
}

impl GpuModel {
    /// Loads a model onto the GPU of `options`, which must be open, and finds its batch size.
    ///
    /// # Errors
    ///
    /// Fails if the file is invalid, or if the GPU cannot run any part of it.
    pub(crate) fn load(
        file: &MappedWeights,
        options: &RunnerOptions,
    ) -> Result<GpuModel, BackendError> {
        let RunnerOptions { ref input, ref normalization, threads, gpu, .. } = *options;
        limit_resident_memory(first_session_bytes(file))?;
        let _limit = TimeLimit::of_wall_clock(TIME_SLACK + warm_up_time(file, input))?;
        onnx::check_self_contained(file)?;
        let graph = onnx::describe(file)?;
        let mut detached = onnx::detach_weights(file)?;
        // Move the normalization into the graph, so that the GPU gets bytes instead of floats.
        if let Some(affine) = normalization.affine() {
            detached = onnx::take_levels(&detached, &graph, &affine)?;
        }
        let options = SessionOptions {
            delegate: gpu.map(Delegate::Gpu),
            ..SessionOptions::new(threads, input)
        };
        let session = while_releasing(file, || start_detached(&detached, file, options))?;
        release_freed_memory();
        let mut model = GpuModel {
            operators: count_operators(&session, GpuError::NoOperators.into())?,
            signature: Signature::discover(&session, input, normalization, &graph)?,
            session: session.into(),
            batch_size: AtomicUsize::new(1),
            batch_time: Duration::ZERO,
        };
        model.grow_batches(input)?;
        let batch_size = model.batch_size.get_mut();
        if *batch_size > 1 && !model.signature.keeps_images_apart(model.session.get_mut(), input) {
            *batch_size = 1;
        }
        Ok(model)
    }

    /// Doubles the batch size for as long as that is useful, and the GPU has room.
    fn grow_batches(&mut self, input: &InputSpec) -> Result<(), BackendError> {
        let required = self.signature.required_batch_size();
        let largest = required.unwrap_or(ROUND_IMAGES_MAX.min(BATCH_VALUES_MAX / input.len()));
        let mut size = required.unwrap_or(1);
        while size <= largest && self.batch_time < BATCH_TIME {
            // The first pass of each size may compile kernels.
            match self.time_batch(input, size).and_then(|_| self.time_batch(input, size)) {
                Ok(time) => self.batch_time = time,
                // A smaller batch has succeeded, so keep its size.
                Err(BackendError::BatchOutOfMemory) if !self.batch_time.is_zero() => break,
                Err(error) => return Err(error),
            }
            self.batch_size = size.into();
            size *= 2;
        }
        Ok(())
    }

    fn time_batch(&self, input: &InputSpec, size: usize) -> Result<Duration, BackendError> {
        let batch = self.signature.noise(input, size)?;
        let names = self.signature.batched_outputs(size);
        let started = Instant::now();
        self.run_batch(&batch, &names)?;
        Ok(started.elapsed())
    }

    /// Runs a batch on this process's only compute thread, which starts it as soon as the previous
    /// batch has ended. Waking another thread instead would leave the GPU idle.
    fn run_batch(&self, batch: &Batch, names: &[&str]) -> Result<Vec<NamedTensors>, BackendError> {
        rayon::scope(|_| {
            let _limit = TimeLimit::of_wall_clock(TIME_SLACK + TIME_FACTOR * self.batch_time)?;
            batch.run(&self.session.lock(), names, Arena::Keep)
        })
    }
}

impl Model for GpuModel {
    fn run(&self, images: Images, outputs: &[&str]) -> Result<Vec<NamedTensors>, BackendError> {
        let can_split = self.signature.can_split(outputs)?;
        let mut tensors = Vec::with_capacity(images.list.len());
        while tensors.len() < images.list.len() {
            let size = if can_split { self.batch_size.load(Ordering::Relaxed) } else { 1 };
            let batch = images.batch(tensors.len(), size);
            let size = batch.len();
            match self.run_batch(&self.signature.batch(&images.list[batch])?, outputs) {
                // The next iteration tries the same images in a smaller batch.
                Err(BackendError::BatchOutOfMemory) if size > 1 => {
                    self.batch_size.fetch_min(size / 2, Ordering::Relaxed);
                }
                batch => tensors.extend(batch?),
            }
        }
        Ok(tensors)
    }

    fn readiness(&self) -> Readiness {
        let round_images = self.batch_size.load(Ordering::Relaxed);
        Readiness { round_images, operators: Some(self.operators) }
    }
}
