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

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Error, Result, bail};
use bytemuck::{cast_slice, pod_collect_to_vec};
use dlc_model::backend::{Backend, TextEncoderFn};
use dlc_model::heif;
use dlc_model::manifest::{InputSpec, Manifest};
use dlc_util::memory::available_memory;
use dlc_util::sandbox::{CpuTimeLimit, SANDBOX_FLAG, Sandbox, limit_memory, serve};

use crate::ModelLoader;
use crate::onnx::{OrtBackend, SessionPool};
use crate::text_encoder::TextEncoder;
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
/// Batches are split into requests of about this size at most.
const REQUEST_BYTES_MAX: usize = 64 << 20;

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
        [SANDBOX_FLAG, "heif"] => {
            serve_with_fixed_limits(|file| heif::to_jpeg(&file).map_err(Error::msg))
                .map_err(Error::from)
        }
        _ => return,
    };
    dlc_util::process::exit(0)
}

fn start_compute_threads(count: &str) -> Result<()> {
    Ok(rayon::ThreadPoolBuilder::new().num_threads(count.parse()?).build_global()?)
}

fn serve_with_fixed_limits(handle: impl Fn(Vec<u8>) -> Result<Vec<u8>>) -> std::io::Result<()> {
    // Allow for the threads that native libraries spawn, each of which has an 8 MiB stack.
    let stacks = std::thread::available_parallelism()?.get() as u64 * (64 << 20);
    limit_memory(Some(FIXED_BYTES + stacks));
    serve(|request| {
        let _limit = CpuTimeLimit::for_process(FIXED_TIME)?;
        handle(request)
    })
}

/// Returns a function that embeds texts in a sandbox, using the text encoder in the directory
/// `models`.
pub fn text_encoder(models: &Path) -> TextEncoderFn {
    let sandbox =
        Sandbox::new(&["text", &compute_threads().to_string(), &models.to_string_lossy()]);
    let encode = move |text: &String| Ok(pod_collect_to_vec(&sandbox.request(&[text.as_bytes()])?));
    Box::new(move |texts| texts.iter().map(&encode).collect())
}

fn serve_text(threads: &str, models: &str) -> Result<()> {
    start_compute_threads(threads)?;
    let encoder = TextEncoder::new(models.into());
    Ok(serve_with_fixed_limits(|text| {
        Ok(cast_slice(&encoder.encode(str::from_utf8(&text)?)?).into())
    })?)
}

/// Checks that a built-in model fits in memory by running it in a sandbox, where running out of
/// memory cannot kill the node.
///
/// # Errors
///
/// Fails if the model does not fit or cannot be loaded.
pub fn dry_run_builtin(manifest: &Manifest, weights: &[u8]) -> Result<()> {
    let text = manifest.to_bytes();
    let sandbox =
        Sandbox::new(&["builtin", &compute_threads().to_string(), &text.len().to_string()]);
    match sandbox.request(&[&text, weights]) {
        Ok(_) => Ok(()),
        Err(reason) if sandbox.is_running() => bail!(reason),
        Err(_) => bail!(
            "not enough free memory on this machine: close other programs, or use a larger \
             machine or a smaller model"
        ),
    }
}

/// Serves a dry run. The request is a manifest of `length` bytes, followed by the weights.
fn serve_builtin(threads: &str, length: &str) -> Result<()> {
    start_compute_threads(threads)?;
    // Poll instead of setting an rlimit: libtorch reserves much address space that it never uses.
    std::thread::Builder::new().spawn(|| {
        while available_memory().is_none_or(|free| free >= AVAILABLE_BYTES_MIN) {
            std::thread::sleep(MEMORY_POLL_PERIOD);
        }
        dlc_util::process::exit(1)
    })?;
    Ok(serve(|request| {
        let (manifest, weights) =
            request.split_at_checked(length.parse()?).context("the request has no manifest")?;
        let manifest = Manifest::parse(manifest, "the manifest")?;
        let backend = ModelLoader::new("cpu")?.load_backend(&manifest, weights, true)?;
        drop(request);
        // The task size that `classify` uses.
        let batch_size = 4 * compute_threads();
        let compute = if manifest.head.is_some() { Backend::embed } else { Backend::classify };
        compute(&*backend, &vec![0.5; batch_size * manifest.input.len()], batch_size)
            .map_err(Error::msg)?;
        Ok(Vec::new())
    })?)
}

/// A proxy for an untrusted ONNX model that runs in its own sandbox process.
pub struct SandboxedBackend {
    sandbox: Sandbox,
    input: InputSpec,
}

impl SandboxedBackend {
    /// Starts a sandbox, and loads and warms up the model in it.
    ///
    /// # Errors
    ///
    /// Fails if the model is invalid, or exceeds the time or memory limit during warm-up.
    pub fn start(file: &[u8], input: InputSpec) -> Result<SandboxedBackend> {
        let sandbox =
            Sandbox::new(&["onnx", &compute_threads().to_string(), &toml::to_string(&input)?]);
        match sandbox.request(&[file]) {
            Ok(_) => Ok(SandboxedBackend { sandbox, input }),
            Err(reason) if sandbox.is_running() => bail!(reason),
            Err(reason) => bail!("{reason}: export a smaller model, or one without loops"),
        }
    }

    fn compute(&self, pixels: &[f32], wants_embeddings: bool) -> Result<Vec<Vec<f32>>, String> {
        let image_length = self.input.len();
        let mut rows = Vec::new();
        let images_per_request = (REQUEST_BYTES_MAX / size_of::<f32>() / image_length).max(1);
        for chunk in pixels.chunks(images_per_request * image_length) {
            let response = self.sandbox.request(&[cast_slice(chunk), &[wants_embeddings.into()]]);
            let values: Vec<f32> = pod_collect_to_vec(&response.map_err(|reason| {
                format!(
                    "{reason}. The model passed its warm-up, so report this image to its authors"
                )
            })?);
            let length = values.len() / (chunk.len() / image_length);
            rows.extend(values.chunks(length.max(1)).map(<[f32]>::to_vec));
        }
        Ok(rows)
    }
}

impl Backend for SandboxedBackend {
    fn classify(&self, pixels: &[f32], _: usize) -> Result<Vec<Vec<f32>>, String> {
        self.compute(pixels, false)
    }

    fn embed(&self, pixels: &[f32], _: usize) -> Result<Vec<Vec<f32>>, String> {
        self.compute(pixels, true)
    }

    fn has_exited(&self) -> bool {
        !self.sandbox.is_running()
    }
}

fn serve_onnx(threads: &str, input: &str) -> Result<()> {
    start_compute_threads(threads)?;
    let input: InputSpec = toml::from_str(input)?;
    let mut loaded = None;
    Ok(serve(|mut request| {
        let Some(backend): &Option<OrtBackend> = &loaded else {
            loaded = Some(load_with_limits(&request, input)?);
            return Ok(Vec::new());
        };
        let wants_embeddings = request.pop().context("the request is empty")? == 1;
        let pixels: Vec<f32> = pod_collect_to_vec(&request);
        let compute = if wants_embeddings { Backend::embed } else { Backend::classify };
        let rows = compute(backend, &pixels, pixels.len() / input.len()).map_err(Error::msg)?;
        Ok(cast_slice(&rows.concat()).into())
    })?)
}

/// Loads and warms up a model under generous limits, then tightens them based on the measurements.
fn load_with_limits(file: &[u8], input: InputSpec) -> Result<OrtBackend> {
    let memory_budget = || available_memory().map(|bytes| bytes / MEMORY_DIVISOR);
    limit_memory(memory_budget());
    let time = WARM_UP_TIME + Duration::from_secs(file.len() as u64 / FILE_BYTES_PER_SECOND);
    let limit = CpuTimeLimit::for_thread(time)?;
    let mut sessions = SessionPool::start(file, &input)?;
    drop(limit);
    // The other sessions only repeat what the first has done, so they need no limit.
    limit_memory(None);
    sessions.add_sessions(file)?;
    let required = sessions.enable_limits() + 4 * REQUEST_BYTES_MAX as u64;
    limit_memory(Some(
        memory_budget().map_or(required, |memory_budget| memory_budget.min(required)),
    ));
    Ok(OrtBackend { input, sessions: sessions.into() })
}
