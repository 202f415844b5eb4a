//! Starts the runners of a node, on the device that it was given.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use dlc_model::backend::{Backend, BackendError, BackendLoader, WeightsError};
use dlc_model::input_image::Normalization;
use dlc_model::manifest::{Architecture, Manifest};
use dlc_protocol::types::Digest;
use dlc_util::memory::{available_memory, oom_kill_count};
use dlc_util::sandbox::{OWN_PROGRAM, Sandbox, SandboxError};

use crate::runner::{GPU_COUNT_WORKLOAD, Runner, RunnerOptions};
use crate::runner_pool::RunnerPool;
use crate::warm_up::warm_up;

/// The program that links libtorch.
const TORCH_RUNNER: &str = "torch-runner";
/// Without one of these files there is no GPU, and `auto` need not load libtorch to find out.
const GPU_DRIVER_FILES: [&str; 2] = ["/dev/nvidiactl", "/dev/dxg"];
/// The batch size that saturates a GPU.
const GPU_BATCH_SIZE: u16 = 32;
/// How many runners may be killed while they load a model, before the load fails.
const START_ATTEMPTS: usize = 3;

/// Why the value of `--device` cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DeviceError {
    /// The value names neither the CPU nor a usable GPU.
    #[error(
        "device {0:?} does not exist: use auto, cpu, or cuda:N, where N is the index of a GPU that \
         libtorch can use"
    )]
    Unknown(String),
    /// libtorch cannot be asked for its GPUs.
    #[error("cannot use a GPU: {0}")]
    Libtorch(#[from] BackendError),
}

/// What two models must have in common to share a runner: the weights, and its options.
type RunnerKey = (Digest, String);

/// Loads each model into a runner. Models that differ only in their heads or labels share one.
pub struct ModelLoader {
    torch_runner: PathBuf,
    /// The index of the GPU for LeNet and ResNet-50.
    gpu: Option<u8>,
    runners: HashMap<RunnerKey, Weak<RunnerPool>>,
}

impl ModelLoader {
    /// Creates a loader. `device` is the value of `--device`: `auto`, `cpu` or `cuda:N`. `programs`
    /// is the directory of `torch-runner`. The calling program must start with
    /// [`run_if_sandboxed`](crate::run_if_sandboxed).
    ///
    /// # Errors
    ///
    /// Fails if the device name is invalid or the GPU is not available.
    pub fn new(device: &str, programs: &Path) -> Result<ModelLoader, DeviceError> {
        let torch_runner = programs.join(TORCH_RUNNER);
        let gpu = match device {
            "cpu" => None,
            "auto" => first_gpu(&torch_runner),
            _ => match device.strip_prefix("cuda:").and_then(|index| index.parse().ok()) {
                Some(index) if index < count_gpus(&torch_runner)? => Some(index),
                _ => return Err(DeviceError::Unknown(device.into())),
            },
        };
        Ok(ModelLoader { torch_runner, gpu, runners: HashMap::new() })
    }

    /// Returns a runner that has passed the model's warm-up: a running one, or else a new one.
    fn warm_runner(
        &mut self,
        manifest: &mut Manifest,
        weights: &[u8],
        digest: Digest,
    ) -> Result<Arc<RunnerPool>, BackendError> {
        let options = RunnerOptions {
            architecture: manifest.architecture,
            input: manifest.input,
            normalization: Normalization::of(manifest),
            threads: rayon::current_num_threads(),
            gpu: self.gpu.filter(|_| manifest.architecture != Architecture::Onnx),
        };
        let key = (digest, format!("{options:?}"));
        self.runners.retain(|_, runner| runner.strong_count() > 0);
        let runner = match self.runners.get(&key).and_then(Weak::upgrade) {
            Some(runner) if !runner.has_exited() => runner,
            _ => Arc::new(RunnerPool::new(
                vec![self.start_runner(&options, weights)?],
                options.gpu.is_some(),
            )),
        };
        self.runners.insert(key, Arc::downgrade(&runner));
        warm_up(runner.first(), manifest)?;
        Ok(runner)
    }

    fn start_runner(
        &self,
        options: &RunnerOptions,
        weights: &[u8],
    ) -> Result<Runner, BackendError> {
        // A runner holds the file and at least one copy of its tensors.
        if available_memory().is_some_and(|free| free < 2 * weights.len() as u64) {
            return Err(BackendError::ModelOutOfMemory);
        }
        if options.architecture == Architecture::Onnx {
            return Runner::start(OWN_PROGRAM.as_ref(), options, weights);
        }
        Runner::start(&self.torch_runner, options, weights).map_err(blame_libtorch)
    }
}

impl BackendLoader for ModelLoader {
    fn load(
        &mut self,
        manifest: &mut Manifest,
        weights: &[u8],
    ) -> Result<Arc<dyn Backend>, BackendError> {
        let digest = Digest::of(weights);
        if let Some(expected) = manifest.weights_digest().filter(|expected| *expected != digest) {
            return Err(WeightsError::DigestMismatch { expected, actual: digest }.into());
        }
        let earlier_oom_kills = oom_kill_count();
        for _ in 0..START_ATTEMPTS {
            match self.warm_runner(manifest, weights, digest) {
                Err(BackendError::Sandbox(error)) if error.is_kill() => {
                    log::warn!(
                        "the runner of model `{}` was killed while it loaded",
                        manifest.name
                    );
                }
                Err(BackendError::Sandbox(error)) if error.is_death() => {
                    return Err(BackendError::DiedInWarmUp(error));
                }
                result => return Ok(result?),
            }
        }
        if oom_kill_count() > earlier_oom_kills {
            return Err(BackendError::ModelOutOfMemory);
        }
        Err(BackendError::KilledInWarmUp)
    }

    /// The estimate is five times the file size, plus 256 MiB for the process and its images. Returns `true` if the available memory is unknown.
    fn has_room_for(&self, weights_bytes: u64) -> bool {
        let required = (256 << 20) + 5 * weights_bytes;
        available_memory().is_none_or(|free| free >= required)
    }

    fn parallelism(&self) -> u16 {
        let threads = rayon::current_num_threads().try_into().unwrap_or(u16::MAX);
        if self.gpu.is_some() { GPU_BATCH_SIZE } else { threads }
    }
}

/// Returns the device that `auto` selects.
fn first_gpu(torch_runner: &Path) -> Option<u8> {
    if !GPU_DRIVER_FILES.iter().any(|file| Path::new(file).exists()) {
        return None;
    }
    match count_gpus(torch_runner) {
        Ok(1..) => return Some(0),
        Ok(0) => log::info!("libtorch found no usable GPU: models will run on the CPU"),
        Err(error) => log::info!("models will run on the CPU: {error}"),
    }
    None
}

fn count_gpus(torch_runner: &Path) -> Result<u8, BackendError> {
    let sandbox = Sandbox::start(torch_runner, &[GPU_COUNT_WORKLOAD], 0);
    let sandbox = sandbox.map_err(|error| blame_libtorch(error.into()))?;
    let response = sandbox.request::<BackendError>(&[])??;
    Ok(*response.first().ok_or(SandboxError::MalformedMessage)?)
}

/// Explains a failure to start `torch-runner`.
fn blame_libtorch(error: BackendError) -> BackendError {
    match error {
        BackendError::Sandbox(SandboxError::Spawn(reason)) => BackendError::LibtorchMissing(reason),
        error => error,
    }
}
