//! Runs an ONNX model on a GPU.
//!
//! A GPU driver reserves address space and tunes its kernels long after the warm-up, and spends
//! little CPU time. So the sandbox limits resident memory and wall-clock time here.

use std::time::{Duration, Instant};

use dlc_image::InputImage;
use dlc_model::backend::{BackendError, GpuError, GraphForm};
use dlc_model::manifest::InputSpec;
use dlc_model::onnx::{self, FloatType, GraphInfo, RewrittenGraph};
use dlc_model::tensor::Tensor;
use dlc_model::weights::MappedWeights;
use dlc_sandbox::{SandboxError, TimeLimit, limit_resident_memory};
use dlc_types::model::precision::Arithmetic;
use ort::session::Session;
use ort::value::Outlet;
use parking_lot::Mutex;
use rayon::{ThreadPool, ThreadPoolBuilder};

use super::batch_shape::BatchShape;
use super::session::{Arena, Delegate, SessionOptions, count_operators, evaluate, start_detached};
use super::signature::{Signature, discover_batching, keeps_images_apart};
use super::{first_session_bytes, release_freed_memory, warm_up_time, while_releasing};
use crate::findings::Batching;
use crate::gpu::upload::Uploader;
use crate::gpu::{Gpu, Provider};
use crate::runner::{Images, Model, Operators, OutputBatch, Readiness, RunnerOptions};
use crate::test_image::test_image;

/// The time limit of a batch, as a multiple of the time of the first batch.
const TIME_FACTOR: u32 = 8;
/// Added to every time limit, for compiling kernels and for other users of the GPU.
const TIME_SLACK: Duration = Duration::from_secs(120);
/// The longest batch on a GPU of unknown speed, unless a single image takes longer.
const BATCH_TIME_MAX: Duration = Duration::from_secs(1);

pub(crate) struct GpuModel {
    signature: Signature,
    session: Session,
    /// The one thread that runs the session. GPU providers do not support concurrent runs, and
    /// ONNX Runtime keeps cuDNN's plans for each thread.
    engine: ThreadPool,
    /// `None` if ONNX Runtime uploads the inputs itself.
    uploader: Option<Uploader>,
    operators: Operators,
    /// Whether batches are padded, so that their shape seldom changes.
    pads_batches: bool,
    batch_size: usize,
    shape: Mutex<BatchShape>,
    time_limit: Duration,
}

impl GpuModel {
    /// Loads a model onto `gpu`, which must be open, and runs its first batches.
    ///
    /// # Errors
    ///
    /// Fails if the file is invalid, or if the GPU cannot run any part of it.
    pub(crate) fn load(
        file: &MappedWeights,
        options: &RunnerOptions,
        gpu: Gpu,
    ) -> Result<GpuModel, BackendError> {
        let RunnerOptions { input, normalization, execution, .. } = options;
        limit_resident_memory(first_session_bytes(file))?;
        let time_limit = TIME_SLACK + warm_up_time(file, input);
        let _limit = TimeLimit::of_wall_clock(time_limit)?;
        onnx::check_self_contained(file)?;
        let graph = onnx::describe(file)?;
        let session = while_releasing(file, || start_session(file, &graph, options, gpu))?;
        release_freed_memory();
        let signature = Signature::new(&session, input, normalization, Batching::default())?;
        let batch_size = signature.fixed_batch.or(execution.batch_size).unwrap_or(1);
        signature.check_size(input, batch_size)?;
        let is_cuda = gpu.provider == Provider::Cuda;
        let uploader = (is_cuda && signature.takes_levels)
            .then(|| Uploader::new(gpu.index, batch_size * input.len()));
        let engine = ThreadPoolBuilder::new().num_threads(1).thread_name(|_| "engine".into());
        let mut model = GpuModel {
            operators: count_operators(&session, GpuError::NoOperators.into())?,
            engine: engine.build().map_err(|error| SandboxError::Limit(error.to_string()))?,
            uploader: uploader.transpose()?,
            pads_batches: is_cuda && !input.has_variable_size(),
            shape: BatchShape::new(batch_size).into(),
            signature,
            session,
            batch_size,
            time_limit,
        };
        // The planner knows the size of a CUDA device, whereas WebGPU may even be software.
        if gpu.provider == Provider::WebGpu && model.signature.fixed_batch.is_none() {
            model.batch_size = batch_size.min(images_in_time(model.time_one_image(input)?));
        }
        model.find_batch_size(&graph, options)?;
        Ok(model)
    }

    fn time_one_image(&self, input: &InputSpec) -> Result<Duration, BackendError> {
        let names = Vec::from_iter(self.session.outputs().iter().map(Outlet::name));
        let image = [test_image(input)];
        // The first run compiles the kernels.
        self.compute(&image, 1, &names)?;
        Ok(self.compute(&image, 1, &names)?.1)
    }

    /// Lowers the batch size if the GPU has no room for it, or if the graph cannot take batches.
    fn find_batch_size(
        &mut self,
        graph: &GraphInfo,
        RunnerOptions { input, .. }: &RunnerOptions,
    ) -> Result<(), BackendError> {
        let started = Instant::now();
        let image = [test_image(input)];
        let run = |size, names: &[&str]| Ok(self.compute(&image, size, names)?.0);
        let fixed_batch = self.signature.fixed_batch;
        let batching = discover_batching(&self.session, graph, fixed_batch, self.batch_size, run)?;
        self.time_limit = TIME_SLACK + TIME_FACTOR * started.elapsed();
        let size = batching.warm_up_images;
        self.signature.batching = batching;
        self.batch_size = self.signature.required_batch_size().unwrap_or(size);
        let names = self.signature.batched_outputs(size);
        let run = |images: &[InputImage]| self.run_batch(images, size, &names);
        if self.batch_size > 1 && !keeps_images_apart(input, size, run) {
            self.batch_size = 1;
        }
        self.shape = BatchShape::new(self.batch_size).into();
        Ok(())
    }

    /// Computes a batch of this `size`, which `images` fill by repeating. Returns its outputs, and
    /// for how long the GPU has computed.
    fn compute(
        &self,
        images: &[InputImage],
        size: usize,
        names: &[&str],
    ) -> Result<(Vec<Tensor>, Duration), BackendError> {
        let uploaded;
        let on_host;
        let pixels = if let Some(uploader) = &self.uploader {
            let _limit = TimeLimit::of_wall_clock(self.time_limit)?;
            let fill = |levels: &mut [u8]| self.signature.write_levels(images, levels);
            uploaded = uploader.upload(self.signature.shape(images, size), fill)?;
            &*uploaded.tensor
        } else {
            on_host = self.signature.pixels(images, size)?;
            &on_host
        };
        let mask = self.signature.mask(images, size)?;
        let inputs = Vec::from_iter([pixels].into_iter().chain(&mask));
        // The engine begins a waiting batch as soon as the previous batch has ended.
        self.engine.install(|| {
            let _limit = TimeLimit::of_wall_clock(self.time_limit)?;
            let started = Instant::now();
            let tensors = evaluate(&self.session, &inputs, names, Arena::Keep)?;
            Ok((tensors, started.elapsed()))
        })
    }

    fn run_batch(
        &self,
        images: &[InputImage],
        size: usize,
        names: &[&str],
    ) -> Result<OutputBatch, BackendError> {
        let (tensors, time) = self.compute(images, size, names)?;
        self.shape.lock().record(images.len(), size, time);
        Ok(OutputBatch::new(tensors, size, images.len())?)
    }

    /// Returns the size of the batch that computes `count` images.
    fn padded_size(&self, count: usize, can_split: bool) -> usize {
        match self.signature.fixed_batch {
            Some(size) => size,
            None if self.pads_batches && can_split => self.shape.lock().pad(count, Instant::now()),
            None => count,
        }
    }
}

/// Returns the largest power of two of images that take at most [`BATCH_TIME_MAX`], and at least 1.
fn images_in_time(one_image: Duration) -> usize {
    let images = BATCH_TIME_MAX.div_duration_f64(one_image) as usize;
    1 << images.max(1).ilog2()
}

/// Creates the session for the graph that `options` ask for.
fn start_session(
    file: &[u8],
    graph: &GraphInfo,
    RunnerOptions { input, normalization, execution, .. }: &RunnerOptions,
    gpu: Gpu,
) -> Result<Session, BackendError> {
    let RewrittenGraph { file: mut detached, tensors } =
        match (execution.graph, execution.arithmetic) {
            (GraphForm::Original, _) => RewrittenGraph {
                file: onnx::detach_weights(file)?,
                tensors: vec![(onnx::DETACHED_FILE.into(), file.into())],
            },
            (_, Arithmetic::Float16) => onnx::rewrite(file, FloatType::Float16)?,
            (_, _) => onnx::rewrite(file, FloatType::Float32)?,
        };
    // Move the normalization into the graph, so that the GPU gets bytes instead of floats.
    if let Some(affine) = normalization.affine() {
        detached = onnx::take_levels(&detached, graph, &affine)?;
    }
    let delegate = Some(Delegate::Gpu(gpu, execution.graph, execution.arithmetic));
    let files = Vec::from_iter(tensors.iter().map(|(name, data)| (name.as_str(), &data[..])));
    start_detached(&detached, &files, SessionOptions { delegate, ..SessionOptions::new(1, input) })
}

impl Model for GpuModel {
    fn run(&self, images: Images, outputs: &[&str]) -> Result<Vec<OutputBatch>, BackendError> {
        let can_split = self.signature.can_split(outputs)?;
        let mut batches = Vec::new();
        let mut first = 0;
        while first < images.list.len() {
            let limit = if can_split { self.shape.lock().limit(Instant::now()) } else { 1 };
            let batch = &images.list[images.batch(first, limit)];
            let size = self.padded_size(batch.len(), can_split);
            match self.run_batch(batch, size, outputs) {
                // The next iteration tries the same images in a smaller batch.
                Err(BackendError::BatchOutOfMemory)
                    if size > 1 && self.signature.fixed_batch.is_none() =>
                {
                    self.shape.lock().record_shortage(size, Instant::now());
                }
                result => {
                    batches.push(result?);
                    first += batch.len();
                }
            }
        }
        Ok(batches)
    }

    /// Counts only the time in which the GPU computes, because the uploads overlap with that.
    fn time(&self, images: Images, outputs: &[&str]) -> Result<Duration, BackendError> {
        let can_split = self.signature.can_split(outputs)?;
        let mut total = Duration::ZERO;
        for batch in images.list.chunks(if can_split { self.batch_size } else { 1 }) {
            total += self.compute(batch, self.padded_size(batch.len(), can_split), outputs)?.1;
        }
        Ok(total)
    }

    fn readiness(&self) -> Readiness {
        Readiness { round_images: self.batch_size, operators: Some(self.operators) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_gpu_gets_small_batches_and_a_slow_launch_does_not() {
        let sizes = [2_500, 300, 15].map(|time| images_in_time(Duration::from_millis(time)));
        assert_eq!(sizes, [1, 2, 64]);
    }
}
