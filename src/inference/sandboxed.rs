//! The work of an [`Isolated`] process, and its limits.
//!
//! | work | first question | other questions | limits |
//! |---|---|---|---|
//! | `network` | the ONNX file, for a trial | images | follow from what the trial needed |
//! | `own` | one of the project's networks, for a trial where memory is short | | the free memory |
//! | `texts` | | a text | fixed |
//! | `heif` | | a HEIC or AVIF file | fixed |
//!
//! Each network has a process of its own, so that its end costs no other one.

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

/// A trial may compute for this long, and for another second for so many bytes of the file.
const TRIAL_TIME: Duration = Duration::from_secs(8);
const TRIAL_BYTES: u64 = 5 << 20;
/// A process may take this share of the memory that is free.
const MEMORY_SHARE: u64 = 2;
/// The trial of one of the project's networks ends when fewer bytes are free, before the kernel has to end some process.
const FREE_MIN: u64 = 48 << 20;
const WATCH_PERIOD: Duration = Duration::from_millis(2);
/// Limits for a text, and for an image of 64 megapixels.
const FIXED_TIME: Duration = Duration::from_secs(60);
const FIXED_BYTES: u64 = 2 << 30;
/// The pixels of one question take about so many bytes at most.
const QUESTION_BYTES: usize = 64 << 20;

/// Does the work if this is an isolated process, and does not return then. `main` must call it first.
pub fn run_if_isolated() {
    let arguments: Vec<_> = std::env::args_os().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(|it| it.to_str().unwrap_or_default()).collect();
    // Each one ends with an error when the node has gone.
    let _ = match arguments[..] {
        [FLAG, "network", lanes, input] => serve_network(lanes, input),
        [FLAG, "own", lanes, length] => serve_own(lanes, length),
        [FLAG, "texts", lanes, models] => serve_texts(lanes, models),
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
    // Each thread of a library has a stack of 8 MiB.
    let stacks = std::thread::available_parallelism()?.get() as u64 * (64 << 20);
    limit_memory(Some(FIXED_BYTES + stacks));
    serve(|question| {
        let _limit = TimeLimit::of_process(FIXED_TIME)?;
        work(question)
    })
}

/// Has the network for texts in the folder `models` read them.
pub fn encoder(models: &Path) -> Encoder {
    let process = Isolated::new(&["texts", &lanes().to_string(), &models.to_string_lossy()]);
    let encode = move |text: &String| Ok(pod_collect_to_vec(&process.ask(&[text.as_bytes()])?));
    Box::new(move |texts| texts.iter().map(&encode).collect())
}

fn serve_texts(lanes: &str, models: &str) -> Result<()> {
    start_lanes(lanes)?;
    let texts = Texts::new(models.into());
    Ok(serve_fixed(|text| Ok(cast_slice(&texts.encode(str::from_utf8(&text)?)?).into()))?)
}

/// Finds out whether one of the project's networks fits into the memory, without a risk for the node.
pub fn try_own(manifest: &Manifest, weights: &[u8]) -> Result<()> {
    let text = manifest.to_bytes();
    let process = Isolated::new(&["own", &lanes().to_string(), &text.len().to_string()]);
    match process.ask(&[&text, weights]) {
        Ok(_) => Ok(()),
        Err(why) if process.is_running() => bail!(why),
        Err(_) => bail!(
            "it needs more memory than is free on this machine: end other programs, or use a \
             larger machine or a smaller model"
        ),
    }
}

/// The question is a manifest of this `length`, and the weights.
fn serve_own(count: &str, length: &str) -> Result<()> {
    start_lanes(count)?;
    // A limit on addresses would not do: libtorch reserves many that it never uses.
    std::thread::Builder::new().spawn(|| {
        while free_memory().is_none_or(|free| free >= FREE_MIN) {
            std::thread::sleep(WATCH_PERIOD);
        }
        dlc_util::process::exit(1)
    })?;
    Ok(serve(|question| {
        let (manifest, weights) =
            question.split_at_checked(length.parse()?).context("no manifest")?;
        let manifest = Manifest::parse(manifest, "the manifest")?;
        let network = Engines::new("cpu")?.start(&manifest, weights, true)?;
        drop(question);
        // As large as the tasks of `classify`.
        let images = 4 * lanes();
        let compute = if manifest.layer.is_some() { Network::features } else { Network::classify };
        compute(&*network, &vec![0.5; images * manifest.input.len()], images)
            .map_err(Error::msg)?;
        Ok(Vec::new())
    })?)
}

/// A network in a process of its own.
pub struct IsolatedNetwork {
    process: Isolated,
    input: Input,
}

impl IsolatedNetwork {
    /// *Errors*: say why the network has failed its trial.
    pub fn start(file: &[u8], input: Input) -> Result<IsolatedNetwork> {
        let process = Isolated::new(&["network", &lanes().to_string(), &toml::to_string(&input)?]);
        match process.ask(&[file]) {
            Ok(_) => Ok(IsolatedNetwork { process, input }),
            Err(why) if process.is_running() => bail!(why),
            Err(why) => bail!("{why}: export a smaller network, or one without loops"),
        }
    }

    fn compute(&self, pixels: &[f32], wants_features: bool) -> Result<Vec<Vec<f32>>, String> {
        let (each, mut rows) = (self.input.len(), Vec::new());
        let images = (QUESTION_BYTES / size_of::<f32>() / each).max(1);
        for part in pixels.chunks(images * each) {
            let answer = self.process.ask(&[cast_slice(part), &[wants_features.into()]]);
            let numbers: Vec<f32> = pod_collect_to_vec(&answer.map_err(|why| {
                format!("{why}. It worked in its trial, so tell its makers of this image")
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
        let wants_features = question.pop().context("no question")? == 1;
        let pixels: Vec<f32> = pod_collect_to_vec(&question);
        let compute = if wants_features { Network::features } else { Network::classify };
        let rows = compute(network, &pixels, pixels.len() / input.len()).map_err(Error::msg)?;
        Ok(cast_slice(&rows.concat()).into())
    })?)
}

/// Loads a network within generous limits. Its images get limits that follow from what it has needed.
fn try_network(file: &[u8], input: Input) -> Result<OnnxNetwork> {
    let share = || free_memory().map(|bytes| bytes / MEMORY_SHARE);
    limit_memory(share());
    let time = TRIAL_TIME + Duration::from_secs(file.len() as u64 / TRIAL_BYTES);
    let limit = TimeLimit::of_thread(time)?;
    let mut sessions = Sessions::start(file, &input)?;
    drop(limit);
    // The other sessions repeat what the first one has done.
    limit_memory(None);
    sessions.add_lanes(file)?;
    let wanted = sessions.limit() + 4 * QUESTION_BYTES as u64;
    limit_memory(Some(share().map_or(wanted, |share| share.min(wanted))));
    Ok(OnnxNetwork { input, sessions: sessions.into() })
}
