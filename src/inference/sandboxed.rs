//! The workloads that run in a [`Sandbox`] process, and their resource limits.
//!
//! | workload | first request | later requests | limits |
//! |---|---|---|---|
//! | `onnx` | an untrusted ONNX file to load | a batch of images | derived from the warm-up |
//! | `builtin` | a built-in model, for a dry run if memory is short | none | available memory |
//! | `text` | a text to embed | the same | fixed |
//! | `heif` | a HEIC or AVIF file to transcode | the same | fixed |
//!
//! Each model has its own process, so that a crash does not affect other models.

use std::io::{self, Read as _};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytemuck::{cast_slice, cast_slice_mut, pod_collect_to_vec};
use dlc_model::backend::{
    Backend, BackendError, ImageOutput, InputTensor, ModelOutput, TextEncoderFn,
};
use dlc_model::heif;
use dlc_model::manifest::{InputSpec, Manifest};
use dlc_protocol::client::{TextEmbedding, TextEmbeddings};
use dlc_protocol::types::Digest;
use dlc_util::memory::available_memory;
use dlc_util::sandbox::{
    CpuTimeLimit, Request, SANDBOX_FLAG, Sandbox, SandboxError, limit_memory, read_all, serve,
};
use parking_lot::Mutex;
use serde::Serialize;
use tch::Device;

use crate::ModelLoader;
use crate::onnx::{OrtBackend, SessionPool};
use crate::text_encoder::{self, TextEncoder};
use crate::torch::compute_threads;

/// CPU time limit for loading and warming up a model. It grows by one second for every
/// [`FILE_BYTES_PER_SECOND`] of the file.
const WARM_UP_TIME: Duration = Duration::from_secs(8);
const FILE_BYTES_PER_SECOND: u64 = 5 << 20;
/// A sandbox may use the available memory divided by this.
const MEMORY_DIVISOR: u64 = 2;
/// The dry run of a built-in model aborts below this much free memory, to preempt the OOM killer.
const AVAILABLE_BYTES_MIN: u64 = 48 << 20;
const MEMORY_POLL_PERIOD: Duration = Duration::from_millis(2);
/// Limits for the `text` and `heif` workloads, enough for an image of 64 megapixels.
const FIXED_TIME: Duration = Duration::from_secs(60);
const FIXED_BYTES: u64 = 2 << 30;
/// Added to the memory limit of an ONNX model, for its outputs and the allocator's overhead.
const MEMORY_SLACK: u64 = 256 << 20;

/// If this process was started as a sandbox, runs its workload and exits. Otherwise returns
/// immediately. `main` must call this first.
pub fn run_if_sandboxed() {
    let arguments: Vec<_> = std::env::args_os().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(|it| it.to_str().unwrap_or_default()).collect();
    // Every workload returns an error once the node closes the socket.
    let _ = match arguments[..] {
        [SANDBOX_FLAG, "onnx", threads, input] => serve_onnx(threads, input),
        [SANDBOX_FLAG, "builtin", threads, length] => serve_builtin(threads, length),
        [SANDBOX_FLAG, "text", threads, models] => serve_text(threads, models),
        [SANDBOX_FLAG, heif::WORKLOAD] => serve_with_fixed_limits(|file| heif::to_jpeg(&file)),
        _ => return,
    };
    dlc_util::process::exit(0)
}

fn start_compute_threads(count: &str) -> io::Result<()> {
    let count = count.parse().map_err(io::Error::other)?;
    rayon::ThreadPoolBuilder::new().num_threads(count).build_global().map_err(io::Error::other)
}

fn serve_with_fixed_limits<E: Serialize + From<SandboxError>>(
    handle: impl Fn(Vec<u8>) -> Result<Vec<u8>, E>,
) -> io::Result<()> {
    // Allow for the threads that native libraries spawn, each of which has an 8 MiB stack.
    let stacks = std::thread::available_parallelism()?.get() as u64 * (64 << 20);
    limit_memory(Some(FIXED_BYTES + stacks));
    serve(|request| {
        let _limit = CpuTimeLimit::for_process(FIXED_TIME)?;
        handle(read_all(request)?)
    })
}

/// The sandbox of one version of the text encoder's files.
struct TextSandbox {
    stamps: Vec<i64>,
    digest: Digest,
    sandbox: Sandbox,
}

impl TextSandbox {
    fn embed(&self, texts: &[String]) -> Result<TextEmbeddings, BackendError> {
        let embed = |text: &String| -> Result<TextEmbedding, BackendError> {
            let response = self.sandbox.request::<BackendError>(&[text.as_bytes()])?;
            let (flag, vector) = response.split_last().ok_or(SandboxError::MalformedMessage)?;
            Ok(TextEmbedding { vector: pod_collect_to_vec(vector), is_truncated: *flag != 0 })
        };
        let embeddings = texts.iter().map(embed).collect::<Result<_, _>>()?;
        Ok(TextEmbeddings { encoder: self.digest, embeddings })
    }
}

/// Returns a function that embeds texts in a sandbox, using the text encoder in the directory
/// `models`. The sandbox is replaced when the files change, so that the digest is that of the
/// encoder which runs.
pub fn text_encoder(models: &Path) -> TextEncoderFn {
    let models = models.to_path_buf();
    let threads = compute_threads().to_string();
    let current: Mutex<Option<Arc<TextSandbox>>> = Mutex::default();
    let sandbox = move || -> Result<Arc<TextSandbox>, BackendError> {
        let stamps = text_encoder::file_stamps(&models)?;
        let mut current = current.lock();
        if let Some(known) = current.as_ref().filter(|it| it.stamps == stamps) {
            return Ok(known.clone());
        }
        let digest = text_encoder::digest(&models)?;
        let sandbox = Sandbox::new(&["text", &threads, &models.to_string_lossy()]);
        Ok(current.insert(Arc::new(TextSandbox { stamps, digest, sandbox })).clone())
    };
    Box::new(move |texts| sandbox()?.embed(texts))
}

fn serve_text(threads: &str, models: &str) -> io::Result<()> {
    start_compute_threads(threads)?;
    let encoder = TextEncoder::new(models.into());
    serve_with_fixed_limits::<BackendError>(|request| {
        let text = str::from_utf8(&request).map_err(|_| SandboxError::MalformedMessage)?;
        let TextEmbedding { vector, is_truncated } = encoder.encode(text)?;
        Ok([cast_slice(&vector), &[u8::from(is_truncated)]].concat())
    })
}

/// Checks that a built-in model fits in memory by running it in a sandbox, where running out of
/// memory cannot kill the node.
///
/// # Errors
///
/// Fails if the model does not fit or cannot be loaded.
pub(crate) fn dry_run_builtin(manifest: &Manifest, weights: &[u8]) -> Result<(), BackendError> {
    let text = manifest.to_bytes();
    let sandbox =
        Sandbox::new(&["builtin", &compute_threads().to_string(), &text.len().to_string()]);
    match sandbox.request(&[&text, weights]) {
        Err(BackendError::Sandbox(error)) if error.is_death() => {
            Err(BackendError::ModelOutOfMemory)
        }
        response => response.map(drop),
    }
}

/// Serves a dry run. The request is a manifest of `length` bytes, followed by the weights.
fn serve_builtin(threads: &str, length: &str) -> io::Result<()> {
    start_compute_threads(threads)?;
    // Poll instead of setting an rlimit: libtorch reserves much address space that it never uses.
    std::thread::Builder::new().spawn(|| {
        while available_memory().is_none_or(|free| free >= AVAILABLE_BYTES_MIN) {
            std::thread::sleep(MEMORY_POLL_PERIOD);
        }
        dlc_util::process::exit(1)
    })?;
    let length = length.parse().map_err(io::Error::other)?;
    serve::<BackendError>(|request| {
        let request = read_all(request)?;
        let (manifest, weights) =
            request.split_at_checked(length).ok_or(SandboxError::MalformedMessage)?;
        let manifest = Manifest::parse(manifest, "the manifest")
            .map_err(|_| SandboxError::MalformedMessage)?;
        let backend = ModelLoader::on_device(Device::Cpu).load_backend(&manifest, weights)?;
        drop(request);
        // The largest task that `classify` uses.
        let batch_size = 8 * compute_threads();
        let images = vec![vec![0.5; manifest.input.len()]; batch_size];
        backend.run(&images, ModelOutput::for_labels(&manifest))?;
        Ok(Vec::new())
    })
}

/// A proxy for an untrusted ONNX model that runs in its own sandbox process.
pub(crate) struct SandboxedBackend {
    sandbox: Sandbox,
}

impl SandboxedBackend {
    /// Starts a sandbox, and loads and warms up the model in it.
    ///
    /// # Errors
    ///
    /// Fails if the model is invalid, or exceeds the time or memory limit during warm-up.
    pub(crate) fn start(file: &[u8], input: InputSpec) -> Result<SandboxedBackend, BackendError> {
        let input_toml = toml::to_string(&input).expect("an input specification is a table");
        let sandbox = Sandbox::new(&["onnx", &compute_threads().to_string(), &input_toml]);
        match sandbox.request(&[file]) {
            Ok(_) => Ok(SandboxedBackend { sandbox }),
            Err(BackendError::Sandbox(error)) if error.is_death() => {
                Err(BackendError::DiedInWarmUp(error))
            }
            Err(error) => Err(error),
        }
    }
}

impl Backend for SandboxedBackend {
    fn run(
        &self,
        images: &[InputTensor],
        output: ModelOutput,
    ) -> Result<Vec<ImageOutput>, BackendError> {
        let tag = [output as u8];
        let mut parts = vec![&tag[..]];
        parts.extend(images.iter().map(|image| cast_slice::<f32, u8>(image)));
        let response = self.sandbox.request(&parts);
        let response =
            response.map_err(|error| BackendError::FailedAfterWarmUp(Box::new(error)))?;
        Ok(decode_outputs(&response, images.len()).ok_or(SandboxError::MalformedMessage)?)
    }

    fn has_exited(&self) -> bool {
        !self.sandbox.is_running()
    }
}

fn serve_onnx(threads: &str, input: &str) -> io::Result<()> {
    start_compute_threads(threads)?;
    let input: InputSpec = toml::from_str(input).map_err(io::Error::other)?;
    let mut loaded = None;
    serve::<BackendError>(|request| match &loaded {
        Some(backend) => run_batch(backend, request),
        None => {
            loaded = Some(load_with_limits(&read_all(request)?, input)?);
            Ok(Vec::new())
        }
    })
}

/// Serves a batch. The request is one byte for the [`ModelOutput`], followed by the images.
fn run_batch(backend: &OrtBackend, request: &mut Request) -> Result<Vec<u8>, BackendError> {
    let malformed = |_| BackendError::from(SandboxError::MalformedMessage);
    let mut tag = [0];
    request.read_exact(&mut tag).map_err(malformed)?;
    let outputs = [ModelOutput::Probabilities, ModelOutput::Embeddings, ModelOutput::Both];
    let output = outputs.into_iter().find(|it| [*it as u8] == tag);
    let output = output.ok_or(SandboxError::MalformedMessage)?;
    let count = request.limit() as usize / size_of::<f32>() / backend.input.len();
    let read = |image: &mut [f32]| request.read_exact(cast_slice_mut(image)).map_err(malformed);
    Ok(encode_outputs(&backend.run_streamed(count, read, output)?))
}

/// Encodes the vectors of each image, each after its length in bytes.
fn encode_outputs(outputs: &[ImageOutput]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for vector in outputs.iter().flat_map(|it| [&it.probabilities[..], &it.embedding[..]]) {
        bytes.extend(size_of_val(vector).to_le_bytes());
        bytes.extend_from_slice(cast_slice(vector));
    }
    bytes
}

/// Decodes the result of [`encode_outputs`] for `count` images.
fn decode_outputs(mut bytes: &[u8], count: usize) -> Option<Vec<ImageOutput>> {
    let mut next_vector = || {
        let (length, rest) = bytes.split_first_chunk()?;
        let (vector, rest) = rest.split_at_checked(usize::from_le_bytes(*length))?;
        bytes = rest;
        Some(pod_collect_to_vec::<u8, f32>(vector))
    };
    let output = |_| Some(ImageOutput { probabilities: next_vector()?, embedding: next_vector()? });
    (0..count).map(output).collect()
}

/// Loads and warms up a model under generous limits, then tightens them based on the measurements.
fn load_with_limits(file: &[u8], input: InputSpec) -> Result<OrtBackend, BackendError> {
    let memory_budget = || available_memory().map(|bytes| bytes / MEMORY_DIVISOR);
    limit_memory(memory_budget());
    let time = WARM_UP_TIME + Duration::from_secs(file.len() as u64 / FILE_BYTES_PER_SECOND);
    let limit = CpuTimeLimit::for_thread(time)?;
    let mut sessions = SessionPool::start(file, &input)?;
    drop(limit);
    // The other sessions only repeat what the first has done, so they need no limit.
    limit_memory(None);
    sessions.add_sessions(file)?;
    let required = sessions.enable_limits() + MEMORY_SLACK;
    limit_memory(Some(
        memory_budget().map_or(required, |memory_budget| memory_budget.min(required)),
    ));
    Ok(OrtBackend { input, sessions: sessions.into() })
}
