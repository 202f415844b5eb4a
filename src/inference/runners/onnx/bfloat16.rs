//! Runs an ONNX model in bfloat16, through [OpenVINO](crate::openvino).
//!
//! Each compute thread prepares a batch, and then sleeps while a stream of OpenVINO computes it.
//! So the time limits here count all threads of the process. Exceeding a limit is cheap, because
//! the job then continues in float32.
//!
//! A session is never used again after a failed run, because its state is then unknown.

use std::sync::OnceLock;
use std::time::Duration;

use dlc_model::backend::{BackendError, Runtime};
use dlc_model::onnx;
use dlc_model::weights::MappedWeights;
use dlc_os::memory::process_memory;
use dlc_sandbox::{SandboxError, TimeLimit, limit_memory, process_cpu_time};
use ort::session::Session;

use super::rounds::{self, Schedule};
use super::session::{
    Arena, Delegate, SessionOptions, count_operators, evaluate, start_session, to_input,
};
use super::signature::Signature;
use super::{
    STACK_BYTES, first_session_bytes, limit_growth, release_freed_memory, warm_up_time,
    while_releasing,
};
use crate::runner::{Images, Model, OutputBatch, Readiness, RunnerOptions};
use crate::test_image::growth;

/// Maximum number of input values in one batch: four images of 224 x 224. Their activations take
/// as much cache as the activations of two images in float32.
const BATCH_VALUES_MAX: usize = 640 << 10;
/// Maximum number of tiny images in one batch. The limits grow with the batch.
const BATCH_IMAGES_MAX: usize = 32;
/// The batch size is limited so that a batch is expected to take at most this long.
const BATCH_TIME_TARGET: Duration = Duration::from_millis(500);
/// How many times as long as in float32 a warm-up may take. OpenVINO compiles its kernels, and
/// emulated bfloat16 is four times as slow.
const WARM_UP_FACTOR: u32 = 4;
/// The time limit of a batch, as a multiple of the time measured during warm-up.
const TIME_FACTOR: u32 = 8;
/// Added to the time limit for each stream.
const TIME_SLACK: Duration = Duration::from_secs(1);
/// Added to the limit on the wall clock, for other processes that use the same cores.
const WALL_CLOCK_SLACK: Duration = Duration::from_secs(60);
/// The memory limit for activations, as a multiple of the growth during warm-up.
const MEMORY_FACTOR: u64 = 2;
/// Added to the memory limit for each stream, if all images have one size.
const STREAM_BYTES: u64 = 256 << 20;
/// Added to the memory limit for each stream, if the size of the images varies. Each size needs its
/// own kernels, which reserve far more memory than they use.
const VARIABLE_STREAM_BYTES: u64 = 2 << 30;

/// An ONNX file that computes `y = MatMul(x, x)`, and so fails unless the matrix `x` is square.
const SQUARING_MODEL: &[u8] = b"\x08\t:F\n\x13\n\x01x\n\x01x\x12\x01y\"\x06MatMul:\x00\x12\x01g\
    Z\x15\n\x01x\x12\x10\n\x0e\x08\x01\x12\n\n\x03\x12\x01a\n\x03\x12\x01b\
    b\x15\n\x01y\x12\x10\n\x0e\x08\x01\x12\n\n\x03\x12\x01a\n\x03\x12\x01bB\x04\n\x00\x10\x11";

/// The session for one ONNX file, and the resource use measured during warm-up.
pub(crate) struct Bfloat16Model {
    session: Session,
    signature: Signature,
    readiness: Readiness,
    /// Maximum number of images in one session run.
    batch_size: usize,
    /// CPU time for the largest image, as the warm-up predicts it. That includes the compilation
    /// that each new shape needs.
    image_time: Duration,
    /// The first error of a pass, which all later requests get too.
    failure: OnceLock<BackendError>,
}

impl Bfloat16Model {
    /// Loads and warms up a model under generous limits. Then limits the memory of this whole
    /// process, based on the memory that the warm-up has used.
    ///
    /// # Errors
    ///
    /// Fails if OpenVINO rejects the graph, or would leave all its operators in float32.
    pub(crate) fn load(
        file: &MappedWeights,
        options: &RunnerOptions,
    ) -> Result<Bfloat16Model, BackendError> {
        let RunnerOptions { input, normalization, .. } = options;
        let streams = rayon::current_num_threads();
        let _limits = limit_time(WARM_UP_FACTOR * warm_up_time(file, input), streams)?;
        onnx::check_self_contained(file)?;
        let graph = onnx::describe(file)?;
        check_errors_are_reported(options)?;
        let mut session = while_releasing(file, || compile(file, options))?;

        let bytes_before = process_memory("RssAnon:");
        let started = process_cpu_time();
        let signature = Signature::discover(&session, input, normalization, &graph)?;
        let image_time = (process_cpu_time() - started) / signature.batching.warm_up_images as u32;
        let warm_up_bytes = process_memory("RssAnon:").saturating_sub(bytes_before);
        // The limits must allow for the largest input.
        let image_time = image_time.mul_f64(growth(input));
        let warm_up_bytes = (warm_up_bytes as f64 * growth(input)) as u64;
        let stream_bytes =
            if input.has_variable_size() { VARIABLE_STREAM_BYTES } else { STREAM_BYTES };
        let limit_batches = |images: usize| {
            let batch_bytes =
                warm_up_bytes * images.div_ceil(signature.batching.warm_up_images) as u64;
            limit_growth((MEMORY_FACTOR * batch_bytes + stream_bytes) * streams as u64);
        };
        limit_batches(signature.batching.warm_up_images);
        let batch_size = choose_batch_size(&session, &signature, options);
        if batch_size.is_none() {
            drop(session);
            session = while_releasing(file, || compile(file, options))?;
        }
        let batch_size = batch_size.unwrap_or(1);
        limit_batches(batch_size);
        Ok(Bfloat16Model {
            readiness: rounds::readiness(input, &signature),
            image_time,
            failure: OnceLock::new(),
            session,
            signature,
            batch_size,
        })
    }
}

/// Limits work that may take `time` on each of these `streams`, which all spend the process's CPU
/// time. A single stream that loops would need long to use up the time of many, so the wall clock
/// has a limit too.
fn limit_time(time: Duration, streams: usize) -> Result<[TimeLimit; 2], SandboxError> {
    Ok([
        TimeLimit::of_process(time * streams as u32)?,
        TimeLimit::of_wall_clock(time + WALL_CLOCK_SLACK)?,
    ])
}

/// Provokes an error. OpenVINO may use fewer streams than it was given, and with a single stream it
/// would [hide errors](crate::openvino::attach) behind the outputs of other images.
fn check_errors_are_reported(options: &RunnerOptions) -> Result<(), BackendError> {
    let session = compile(SQUARING_MODEL, options)?;
    let square = |shape: [usize; 2]| {
        evaluate(&session, &[to_input(&shape, vec![1.0_f32; 4])?], &["y"], Arena::Keep)
    };
    square([2, 2])?;
    if square([1, 4]).is_ok() {
        let reason = "it does not report errors on this machine".into();
        return Err(BackendError::RuntimeFailed(Runtime::OpenVino, reason));
    }
    Ok(())
}

/// Creates the session, and leaves the generous memory limit of a warm-up in place.
fn compile(file: &[u8], options: &RunnerOptions) -> Result<Session, BackendError> {
    let streams = rayon::current_num_threads();
    limit_memory(first_session_bytes(file).map(|bytes| bytes + STACK_BYTES * streams as u64));
    let delegate = Some(Delegate::OpenVino { streams });
    let session =
        start_session(file, SessionOptions { delegate, ..SessionOptions::new(1, &options.input) })?;
    let reason = "it supports none of the model's operators".into();
    count_operators(&session, BackendError::RuntimeFailed(Runtime::OpenVino, reason))?;
    release_freed_memory();
    Ok(session)
}

/// Returns the maximum number of images per batch. Returns `None` if the graph declares batches but
/// cannot compute them, so that a pass of `session` may have failed.
fn choose_batch_size(
    session: &Session,
    signature: &Signature,
    options: &RunnerOptions,
) -> Option<usize> {
    if signature.fixed_batch.is_none() && signature.batching.warm_up_images == 1 {
        return None;
    }
    let required = signature.required_batch_size();
    let size_max = required.unwrap_or(BATCH_IMAGES_MAX.min(BATCH_VALUES_MAX / options.input.len()));
    if size_max <= 1 {
        return Some(1);
    }
    let started = process_cpu_time();
    if !signature.keeps_images_apart(session, &options.input) {
        return None;
    }
    // That check has run two batches of two images. Unlike the warm-up, it has packed no weights.
    let image_time = (process_cpu_time() - started) / 4;
    let by_time = BATCH_TIME_TARGET.div_duration_f32(image_time) as usize;
    required.or(Some(by_time.clamp(1, size_max)))
}

impl Model for Bfloat16Model {
    fn run(&self, images: Images, outputs: &[&str]) -> Result<Vec<OutputBatch>, BackendError> {
        if let Some(error) = self.failure.get() {
            return Err(error.clone());
        }
        let batch_sizes = self.signature.batch_sizes(outputs, self.batch_size)?;
        let threads = rayon::current_num_threads().min(images.list.len());
        // The batches shrink as late as possible, because OpenVINO plans again for each new size.
        let schedule = Schedule { threads, shares: threads, batch_sizes };
        let result = schedule.run(images, |batch| {
            let count = self.signature.fixed_batch.unwrap_or(batch.len());
            let own_time = TIME_SLACK + TIME_FACTOR * count as u32 * self.image_time;
            let _limits = limit_time(own_time, threads)?;
            self.signature.run(&self.session, batch, outputs, Arena::Keep)
        });
        result.map_err(|error| self.failure.get_or_init(|| error).clone())
    }

    fn readiness(&self) -> Readiness {
        self.readiness
    }
}
