//! Starts the runners (sandboxed model processes) of a node, on the device that `--device` selects.
//!
//! A model's *manifest* describes its input and outputs. Its *warm-up* is a first run on synthetic
//! images, which checks the model against the manifest.

use std::cell::OnceCell;
use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use dlc_model::backend::{Backend, BackendError, BackendLoader, Device, GPU_UNUSED, WeightsError};
use dlc_model::manifest::{Architecture, Manifest};
use dlc_protocol::types::Digest;
use dlc_sandbox::{OWN_PROGRAM, Sandbox, SandboxError};
use dlc_util::compute_threads;
use dlc_util::fetch::{self, Component};
use dlc_util::memory::{available_memory, oom_kill_count};

use crate::agreement;
use crate::device::{DeviceError, Gpus};
use crate::gpu::{Gpu, Provider};
use crate::runner::{GPU_COUNT_WORKLOAD, Runner, RunnerOptions};
use crate::runner_pool::RunnerPool;
use crate::warm_up::warm_up;

/// The program that links libtorch.
const TORCH_RUNNER: &str = "torch-runner";
/// How many images a node wants to compute at once for each of its GPUs. Fewer images leave a GPU
/// partly idle.
const IMAGES_PER_GPU: usize = 32;
/// How often loading a model is tried if its process is killed meanwhile, as by the OOM killer.
const START_ATTEMPTS: usize = 3;

/// What two models must have in common to run in the same processes: the digest of the weights, and
/// the options of the process.
type RunnerKey = (Digest, String);

/// Loads each model into runners, which are sandboxed processes. Models that differ only in their
/// linear heads or labels share their runners.
pub struct ModelLoader {
    torch_runner: PathBuf,
    gpus: Option<Gpus>,
    /// Whether libtorch can use CUDA. Determined when the first libtorch model is loaded.
    has_torch_gpus: OnceCell<bool>,
    pools: HashMap<RunnerKey, Weak<RunnerPool>>,
}

impl ModelLoader {
    /// Creates a loader. `programs` is the directory of `torch-runner`. The calling program must
    /// start with [`run_if_sandboxed`](crate::run_if_sandboxed).
    ///
    /// # Errors
    ///
    /// Fails if `device` names GPUs that cannot be used.
    pub fn new(device: Device, programs: &Path) -> Result<ModelLoader, DeviceError> {
        Ok(ModelLoader {
            torch_runner: programs.join(TORCH_RUNNER),
            gpus: Gpus::select(device)?,
            has_torch_gpus: OnceCell::new(),
            pools: HashMap::new(),
        })
    }

    /// Returns the processes that run the model, after a trial run on synthetic images. Reuses
    /// running processes with the same weights and options.
    fn warm_pool(
        &mut self,
        manifest: &mut Manifest,
        weights: &[u8],
        digest: Digest,
    ) -> Result<Arc<RunnerPool>, BackendError> {
        let key = (digest, format!("{:?}", options(manifest, None)));
        self.pools.retain(|_, pool| pool.strong_count() > 0);
        let pool = match self.pools.get(&key).and_then(Weak::upgrade) {
            Some(pool) if !pool.has_exited() => pool,
            _ => Arc::new(self.start_pool(manifest, weights)?),
        };
        self.pools.insert(key, Arc::downgrade(&pool));
        warm_up(pool.first(), manifest)?;
        Ok(pool)
    }

    /// Starts a model's processes. The model is always loaded on the CPU first, because each GPU
    /// must reproduce the CPU's result for a test image.
    fn start_pool(&self, manifest: &Manifest, weights: &[u8]) -> Result<RunnerPool, BackendError> {
        let on_cpu = start_runner(&self.torch_runner, &options(manifest, None), weights)?;
        let Some(gpus) = &self.gpus else { return Ok(RunnerPool::on_cpu(on_cpu, None)) };
        if manifest.architecture != Architecture::Onnx && !self.can_torch_use(gpus) {
            let reason = "LeNet and ResNet-50 need a libtorch with CUDA";
            log::warn!("{GPU_UNUSED} for model `{}`: {reason}", manifest.name);
            return Ok(RunnerPool::on_cpu(on_cpu, Some(reason)));
        }
        let expected = agreement::compute(&on_cpu, manifest)?;
        let torch_runner = &self.torch_runner;
        let start = |gpu: Gpu| {
            let runner = start_runner(torch_runner, &options(manifest, Some(gpu)), weights)?;
            agreement::check(&runner, manifest, &expected).map(|()| runner)
        };
        let runners: Result<Vec<Runner>, BackendError> = std::thread::scope(|scope| {
            let threads = Vec::from_iter(gpus.list.iter().map(|gpu| scope.spawn(|| start(*gpu))));
            threads.into_iter().map(|thread| thread.join().expect("it does not panic")).collect()
        });
        match runners {
            Ok(runners) => Ok(RunnerPool::on_gpus(runners, &gpus.description)),
            Err(error) if gpus.is_optional => {
                log::warn!("{GPU_UNUSED} for model `{}`: {error}", manifest.name);
                Ok(RunnerPool::on_cpu(on_cpu, Some(&error.to_string())))
            }
            Err(error) => Err(BackendError::OnGpu(error.into())),
        }
    }

    fn can_torch_use(&self, gpus: &Gpus) -> bool {
        if gpus.list[0].provider != Provider::Cuda {
            return false;
        }
        *self.has_torch_gpus.get_or_init(|| {
            let libraries = fetched_libtorch().unwrap_or_default();
            let arguments = [GPU_COUNT_WORKLOAD];
            let sandbox = Sandbox::start(&self.torch_runner, &arguments, 0, libraries.as_deref());
            let count = sandbox.and_then(|sandbox| sandbox.request::<SandboxError>(&[])?);
            // The response is one byte, the number of GPUs.
            count.is_ok_and(|count| count != [0])
        })
    }
}

/// Returns the options for a process that runs the model on `gpu`, or on the CPU for `None`.
fn options(manifest: &Manifest, gpu: Option<Gpu>) -> RunnerOptions {
    RunnerOptions {
        architecture: manifest.architecture,
        input: manifest.input.clone(),
        normalization: manifest.normalization(),
        threads: if gpu.is_some() { 1 } else { compute_threads::count() },
        gpu,
    }
}

fn start_runner(
    torch_runner: &Path,
    options: &RunnerOptions,
    weights: &[u8],
) -> Result<Runner, BackendError> {
    // A runner holds the file and at least one copy of its tensors.
    if available_memory().is_some_and(|free| free < 2 * weights.len() as u64) {
        return Err(BackendError::ModelOutOfMemory);
    }
    if options.architecture == Architecture::Onnx {
        let libraries = match options.gpu {
            Some(gpu) => gpu.provider.libraries()?,
            None => None,
        };
        return Runner::start(OWN_PROGRAM.as_ref(), libraries.as_deref(), options, weights);
    }
    let started = Runner::start(torch_runner, fetched_libtorch()?.as_deref(), options, weights);
    started.map_err(|error| match error {
        BackendError::Sandbox(SandboxError::Spawn(reason)) => BackendError::LibtorchMissing(reason),
        error => error,
    })
}

/// Returns the directory of libtorch's libraries if dlc was installed as a wheel, which downloads
/// them on first use. Otherwise returns `None`, and `torch-runner` finds them by itself.
fn fetched_libtorch() -> Result<Option<PathBuf>, BackendError> {
    let Some(python) = fetch::wheel_python() else { return Ok(None) };
    let prefix = fetch::wait(&python, Component::Libtorch)
        .map_err(|error| BackendError::NotFetched(error.to_string()))?;
    Ok(Some(prefix.join("lib")))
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
            match self.warm_pool(manifest, weights, digest) {
                // A kill comes from outside and need not be the model's fault, so try again.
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

    /// Estimates that a model needs five times its file size, plus 256 MiB for the process and its
    /// images. Returns `true` if the available memory is unknown.
    fn has_room_for(&self, weights_bytes: u64) -> bool {
        let required = (256 << 20) + 5 * weights_bytes;
        available_memory().is_none_or(|free| free >= required)
    }

    fn parallelism(&self) -> u16 {
        let images = self.gpus.as_ref().map(|gpus| IMAGES_PER_GPU * gpus.list.len());
        images.unwrap_or_else(compute_threads::count).try_into().unwrap_or(u16::MAX)
    }
}
