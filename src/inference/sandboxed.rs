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
use dlc_model::backend::{Encoder, Network};
use dlc_model::heif;
use dlc_model::manifest::{Input, Manifest};
use dlc_util::memory::free_memory;
use dlc_util::sandbox::{FLAG, Isolated, TimeLimit, limit_memory, serve};

use crate::Engines;
use crate::onnx::{OnnxNetwork, Sessions};
use crate::text_encoder::Texts;
use crate::torch::lanes;

/// CPU time limit for loading and warming up a model. It grows by one second for every
/// [`FILE_BYTES_PER_SECOND`] of the file.
const TRIAL_TIME: Duration = Duration::from_secs(8);
const TRIAL_BYTES: u64 = 5 << 20;
/// A sandbox may use the available memory divided by this.
const MEMORY_SHARE: u64 = 2;
/// The dry run of a built-in model aborts below this much free memory, to preempt the OOM killer.
const FREE_MIN: u64 = 48 << 20;
const WATCH_PERIOD: Duration = Duration::from_millis(2);
/// Limits for the `text` and `heif` workloads, enough for an image of 64 megapixels.
const FIXED_TIME: Duration = Duration::from_secs(60);
const FIXED_BYTES: u64 = 2 << 30;
/// Batches are split into requests of about this size at most.
const QUESTION_BYTES: usize = 64 << 20;

/// If this process was started as a sandbox, runs its workload and exits. Otherwise returns
/// immediately. `main` must call this first.
pub fn run_if_isolated() {
    let arguments: Vec<_> = std::env::args_os().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(|it| it.to_str().unwrap_or_default()).collect();
    // Every workload returns an error once the node closes the socket.
    let _ = match arguments[..] {
        [FLAG, "onnx", lanes, input] => serve_network(lanes, input),
        [FLAG, "builtin", lanes, length] => serve_own(lanes, length),
        [FLAG, "text", lanes, models] => serve_texts(lanes, models),
        [FLAG, "heif"] => {
            serve_fixed(|file| heif::to_jpeg(&file).map_err(Error::msg)).map_err(Error::from)
        }
        _ => return,
    };
    dlc_util::process::exit(0)
}

fn start_lanes(count: &str) -> Result<()> {
    Ok(rayon::ThreadPoolBuilder::new().num_threads(count.parse()?).build_global()?)
}

fn serve_fixed(work: impl Fn(Vec<u8>) -> Result<Vec<u8>>) -> std::io::Result<()> {
    // Allow for the threads that native libraries spawn, each of which has an 8 MiB stack.
    let stacks = std::thread::available_parallelism()?.get() as u64 * (64 << 20);
    limit_memory(Some(FIXED_BYTES + stacks));
    serve(|question| {
        let _limit = TimeLimit::of_process(FIXED_TIME)?;
        work(question)
    })
}

/// Returns a function that embeds texts in a sandbox, using the text encoder in the directory
/// `models`.
pub fn encoder(models: &Path) -> Encoder {
    let process = Isolated::new(&["text", &lanes().to_string(), &models.to_string_lossy()]);
    let encode = move |text: &String| Ok(pod_collect_to_vec(&process.ask(&[text.as_bytes()])?));
    Box::new(move |texts| texts.iter().map(&encode).collect())
}

fn serve_texts(lanes: &str, models: &str) -> Result<()> {
    start_lanes(lanes)?;
    let texts = Texts::new(models.into());
    Ok(serve_fixed(|text| Ok(cast_slice(&texts.encode(str::from_utf8(&text)?)?).into()))?)
}

/// Checks that a built-in model fits in memory by running it in a sandbox, where running out of
/// memory cannot kill the node.
///
/// # Errors
///
/// Fails if the model does not fit or cannot be loaded.
pub fn try_own(manifest: &Manifest, weights: &[u8]) -> Result<()> {
    let text = manifest.to_bytes();
    let process = Isolated::new(&["builtin", &lanes().to_string(), &text.len().to_string()]);
    match process.ask(&[&text, weights]) {
        Ok(_) => Ok(()),
        Err(why) if process.is_running() => bail!(why),
        Err(_) => bail!(
            "not enough free memory on this machine: close other programs, or use a larger machine \
             or a smaller model"
        ),
    }
}

/// Serves a dry run. The request is a manifest of `length` bytes, followed by the weights.
fn serve_own(count: &str, length: &str) -> Result<()> {
    start_lanes(count)?;
    // Poll instead of setting an rlimit: libtorch reserves much address space that it never uses.
    std::thread::Builder::new().spawn(|| {
        while free_memory().is_none_or(|free| free >= FREE_MIN) {
            std::thread::sleep(WATCH_PERIOD);
        }
        dlc_util::process::exit(1)
    })?;
    Ok(serve(|question| {
        let (manifest, weights) =
            question.split_at_checked(length.parse()?).context("the request has no manifest")?;
        let manifest = Manifest::parse(manifest, "the manifest")?;
        let network = Engines::new("cpu")?.start(&manifest, weights, true)?;
        drop(question);
        // The task size that `classify` uses.
        let images = 4 * lanes();
        let compute = if manifest.layer.is_some() { Network::features } else { Network::classify };
        compute(&*network, &vec![0.5; images * manifest.input.len()], images)
            .map_err(Error::msg)?;
        Ok(Vec::new())
    })?)
}

/// A proxy for an untrusted ONNX model that runs in its own sandbox process.
pub struct IsolatedNetwork {
    process: Isolated,
    input: Input,
}

impl IsolatedNetwork {
    /// Starts a sandbox, and loads and warms up the model in it.
    ///
    /// # Errors
    ///
    /// Fails if the model is invalid, or exceeds the time or memory limit during warm-up.
    pub fn start(file: &[u8], input: Input) -> Result<IsolatedNetwork> {
        let process = Isolated::new(&["onnx", &lanes().to_string(), &toml::to_string(&input)?]);
        match process.ask(&[file]) {
            Ok(_) => Ok(IsolatedNetwork { process, input }),
            Err(why) if process.is_running() => bail!(why),
            Err(why) => bail!("{why}: export a smaller model, or one without loops"),
        }
    }

    fn compute(&self, pixels: &[f32], wants_features: bool) -> Result<Vec<Vec<f32>>, String> {
        let (each, mut rows) = (self.input.len(), Vec::new());
        let images = (QUESTION_BYTES / size_of::<f32>() / each).max(1);
        for part in pixels.chunks(images * each) {
            let answer = self.process.ask(&[cast_slice(part), &[wants_features.into()]]);
            let numbers: Vec<f32> = pod_collect_to_vec(&answer.map_err(|why| {
                format!("{why}. The model passed its warm-up, so report this image to its authors")
            })?);
            let length = numbers.len() / (part.len() / each);
            rows.extend(numbers.chunks(length.max(1)).map(<[f32]>::to_vec));
        }
        Ok(rows)
    }
}

impl Network for IsolatedNetwork {
    fn classify(&self, pixels: &[f32], _: usize) -> Result<Vec<Vec<f32>>, String> {
        self.compute(pixels, false)
    }

    fn features(&self, pixels: &[f32], _: usize) -> Result<Vec<Vec<f32>>, String> {
        self.compute(pixels, true)
    }

    fn has_ended(&self) -> bool {
        !self.process.is_running()
    }
}

fn serve_network(lanes: &str, input: &str) -> Result<()> {
    start_lanes(lanes)?;
    let (input, mut loaded): (Input, _) = (toml::from_str(input)?, None);
    Ok(serve(|mut question| {
        let Some(network): &Option<OnnxNetwork> = &loaded else {
            loaded = Some(try_network(&question, input)?);
            return Ok(Vec::new());
        };
        let wants_features = question.pop().context("the request is empty")? == 1;
        let pixels: Vec<f32> = pod_collect_to_vec(&question);
        let compute = if wants_features { Network::features } else { Network::classify };
        let rows = compute(network, &pixels, pixels.len() / input.len()).map_err(Error::msg)?;
        Ok(cast_slice(&rows.concat()).into())
    })?)
}

/// Loads and warms up a model under generous limits, then tightens them based on the measurements.
fn try_network(file: &[u8], input: Input) -> Result<OnnxNetwork> {
    let share = || free_memory().map(|bytes| bytes / MEMORY_SHARE);
    limit_memory(share());
    let time = TRIAL_TIME + Duration::from_secs(file.len() as u64 / TRIAL_BYTES);
    let limit = TimeLimit::of_thread(time)?;
    let mut sessions = Sessions::start(file, &input)?;
    drop(limit);
    // The other sessions only repeat what the first has done, so they need no limit.
    limit_memory(None);
    sessions.add_lanes(file)?;
    let wanted = sessions.limit() + 4 * QUESTION_BYTES as u64;
    limit_memory(Some(share().map_or(wanted, |share| share.min(wanted))));
    Ok(OnnxNetwork { input, sessions: sessions.into() })
}
