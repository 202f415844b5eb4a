//! Starts the [runners](crate::runner) of a node, on the device that `--device` selects.
//!
//! The warm-up checks the model against its manifest.

use std::collections::HashMap;
use std::path::Path;
use std::sync::{Arc, Weak};

use dlc_model::backend::{
    Backend, BackendError, BackendLoader, Bfloat16Backend, Bfloat16Obstacle, Device, WeightsError,
};
use dlc_model::manifest::{Architecture, Manifest};
use dlc_model::weights::WeightsFile;
use dlc_os::compute_threads;
use dlc_os::memory::{available_memory, oom_kill_count};
use dlc_os::terminal::FOR_USER;
use dlc_sandbox::SandboxError;
use dlc_types::Digest;
use dlc_types::model::precision::Arithmetic;

use crate::agreement;
use crate::bfloat16::Bfloat16Policy;
use crate::device::{DeviceError, Gpus};
use crate::gpu::Gpu;
use crate::launcher::Launcher;
use crate::runner::{Runner, RunnerOptions};
use crate::runner_pool::RunnerPool;
use crate::warm_up::warm_up;

/// How many images a node wants to compute at once for each of its GPUs. Fewer images leave a GPU
/// partly idle.
const IMAGES_PER_GPU: usize = 32;
/// How often loading a model is tried if its process is killed meanwhile, as by the OOM killer.
const START_ATTEMPTS: usize = 3;

/// What two models must have in common to run in the same processes: the digest of the weights, and
/// the options of the process.
type RunnerKey = (Digest, String);

/// Loads each model into runners. Models that differ only in their linear heads or labels share
/// their runners in float32.
pub struct ModelLoader {
    launcher: Launcher,
    gpus: Option<Gpus>,
    bfloat16_policy: Bfloat16Policy,
    pools: HashMap<RunnerKey, Weak<RunnerPool>>,
}

impl ModelLoader {
    /// Creates a loader. `programs` is the directory of `torch-runner`. The calling program must
    /// start with [`run_if_sandboxed`](crate::run_if_sandboxed).
    ///
    /// # Errors
    ///
    /// Fails if `device` names GPUs that cannot be used, or if `DLC_BFLOAT16` is invalid.
    pub fn new(device: Device, programs: &Path) -> Result<ModelLoader, DeviceError> {
        Ok(ModelLoader {
            launcher: Launcher::new(programs),
            gpus: Gpus::select(device)?,
            bfloat16_policy: Bfloat16Policy::from_environment()?,
            pools: HashMap::new(),
        })
    }

    /// Returns the processes that run the model, after a warm-up. Reuses healthy processes with the
    /// same weights and options.
    fn warm_pool(
        &mut self,
        manifest: &mut Manifest,
        weights: &WeightsFile,
        digest: Digest,
    ) -> Result<Arc<RunnerPool>, BackendError> {
        let key = runner_key(manifest, digest);
        self.pools.retain(|_, pool| pool.strong_count() > 0);
        let pool = match self.pools.get(&key).and_then(Weak::upgrade) {
            Some(pool) if pool.check_health().is_ok() => pool,
            _ => Arc::new(self.start_pool(manifest, weights)?),
        };
        self.pools.insert(key, Arc::downgrade(&pool));
        pool.set_health_check(warm_up(pool.first(), manifest, digest)?);
        Ok(pool)
    }

    /// Starts a model's processes. The model is always loaded on the CPU first, because each GPU
    /// must reproduce the CPU's result for a test image.
    fn start_pool(
        &self,
        manifest: &Manifest,
        weights: &WeightsFile,
    ) -> Result<RunnerPool, BackendError> {
        let on_cpu = self.launcher.start(&options(manifest, None), weights)?;
        let Some(gpus) = &self.gpus else { return Ok(RunnerPool::on_cpu(on_cpu, None)) };
        let runtime = options(manifest, None).runtime();
        if let Some(reason) = self.launcher.gpu_obstacle(runtime, gpus.list[0].provider) {
            warn_of_unused_gpu(manifest, reason);
            return Ok(RunnerPool::on_cpu(on_cpu, Some(reason)));
        }
        let expected = agreement::compute(&on_cpu, manifest)?;
        let launcher = &self.launcher;
        let start = |gpu: Gpu| {
            let runner = launcher.start(&options(manifest, Some(gpu)), weights)?;
            agreement::check(&runner, manifest, &expected).map(|()| runner)
        };
        let runners: Result<Vec<Runner>, BackendError> = std::thread::scope(|scope| {
            let threads = Vec::from_iter(gpus.list.iter().map(|gpu| scope.spawn(|| start(*gpu))));
            threads.into_iter().map(|thread| thread.join().expect("it does not panic")).collect()
        });
        match runners {
            Ok(runners) => Ok(RunnerPool::on_gpus(runners, &gpus.description)),
            Err(error) if gpus.is_optional => {
                warn_of_unused_gpu(manifest, &error.to_string());
                Ok(RunnerPool::on_cpu(on_cpu, Some(&error.to_string())))
            }
            Err(error) => Err(BackendError::OnGpu(error.into())),
        }
    }
}

fn runner_key(manifest: &Manifest, weights: Digest) -> RunnerKey {
    (weights, format!("{:?}", options(manifest, None)))
}

fn warn_of_unused_gpu(manifest: &Manifest, reason: &str) {
    log::warn!(target: FOR_USER, "the GPU is not used for model `{}`: {reason}", manifest.name);
}

/// Returns the options for a process that runs the model on `gpu`, or on the CPU for `None`.
fn options(manifest: &Manifest, gpu: Option<Gpu>) -> RunnerOptions {
    let is_builtin_on_gpu = gpu.is_some() && manifest.architecture != Architecture::Onnx;
    RunnerOptions {
        arithmetic: if is_builtin_on_gpu { Arithmetic::Float16 } else { Arithmetic::Float32 },
        architecture: manifest.architecture,
        input: manifest.input.clone(),
        normalization: manifest.normalization(),
        threads: if gpu.is_some() { 1 } else { compute_threads::count() },
        gpu,
    }
}

impl BackendLoader for ModelLoader {
    fn load(
        &mut self,
        manifest: &mut Manifest,
        weights: &WeightsFile,
    ) -> Result<Arc<dyn Backend>, BackendError> {
        let digest = weights.digest().map_err(BackendError::unreadable)?;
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
                // A runner that uses no CPU time is not stuck in a loop of the model.
                Err(error @ BackendError::Sandbox(SandboxError::Unresponsive)) => {
                    return Err(error);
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

    fn load_bfloat16(
        &mut self,
        manifest: &Manifest,
        weights: &WeightsFile,
    ) -> Result<Bfloat16Backend, Bfloat16Obstacle> {
        let digest = weights.digest().map_err(BackendError::unreadable)?;
        let float32 = self.pools.get(&runner_key(manifest, digest));
        let float32 = float32.and_then(Weak::upgrade).expect("the caller holds the loaded model");
        if float32.placement().is_on_gpu {
            return Err(Bfloat16Obstacle::OnGpu);
        }
        let options = RunnerOptions { arithmetic: Arithmetic::Bfloat16, ..options(manifest, None) };
        self.bfloat16_policy.check_processor(options.runtime())?;
        // This runner is optional, so it must not take memory that the job needs.
        if !self.has_room_for(weights.bytes()) {
            return Err(BackendError::ModelOutOfMemory.into());
        }
        let pool = RunnerPool::on_cpu(self.launcher.start(&options, weights)?, None);
        // Only the warm-up in float32 may complete the manifest.
        pool.set_health_check(warm_up(pool.first(), &mut manifest.clone(), digest)?);
        let speedup = self.bfloat16_policy.check_speed(float32.first(), pool.first(), manifest)?;
        Ok(Bfloat16Backend { backend: Arc::new(pool), speedup })
    }

    /// Estimates that a model needs three times its file size while its graph is optimized, plus
    /// 256 MiB for the process and its images. Returns `true` if the available memory is unknown.
    fn has_room_for(&self, weights_bytes: u64) -> bool {
        let required = (256 << 20) + 3 * weights_bytes;
        available_memory().is_none_or(|free| free >= required)
    }

    fn parallelism(&self) -> u16 {
        let images = self.gpus.as_ref().map(|gpus| IMAGES_PER_GPU * gpus.list.len());
        images.unwrap_or_else(compute_threads::count).try_into().unwrap_or(u16::MAX)
    }
}
