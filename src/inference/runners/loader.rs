//! Loads a model: its reference on the CPU, and the candidates of the [planner].
//!
//! The first candidate starts beside the reference. A later one starts only if a job needs it.

use std::path::Path;
use std::sync::Arc;

use dlc_model::backend::{
    BackendError, BackendLoader, Backends, Candidate, Device, Execution, Obstacle, Processor,
    StartedCandidate, WeightsError,
};
use dlc_model::manifest::Manifest;
use dlc_model::weights::WeightsFile;
use dlc_os::compute_threads;
use dlc_os::memory::oom_kill_count;
use dlc_os::processor::Bfloat16Support;
use dlc_os::terminal::FOR_USER;
use dlc_sandbox::SandboxError;
use dlc_types::model::precision::Precision;

use crate::device::{DeviceError, Gpus};
use crate::launcher::Launcher;
use crate::planner::{self, Hardware, Proposal, Workload};
use crate::runner_pool::RunnerPool;
use crate::starter::{ModelFiles, Starter, has_memory_for, join};
use crate::warm_up::warm_up;

const BFLOAT16_VARIABLE: &str = "DLC_BFLOAT16";
/// How often loading a model is tried if its process is killed meanwhile, as by the OOM killer.
const START_ATTEMPTS: usize = 3;
/// The memory that a model is expected to need on a GPU, apart from its weights.
const GPU_ACTIVATION_BYTES: u64 = 6 << 30;

/// Loads each model into runners, on the device that `--device` selects.
pub struct ModelLoader(Arc<Starter>);

impl ModelLoader {
    /// Creates a loader. `programs` is the directory of `torch-runner`. The calling program must
    /// start with [`run_if_sandboxed`](crate::run_if_sandboxed).
    ///
    /// # Errors
    ///
    /// Fails if `device` names GPUs that cannot be used, or if `DLC_BFLOAT16` is invalid.
    pub fn new(device: Device, programs: &Path) -> Result<ModelLoader, DeviceError> {
        let policy = std::env::var_os(BFLOAT16_VARIABLE).unwrap_or_default();
        let forces_bfloat16 = match &*policy.to_string_lossy() {
            "" => false,
            "always" => true,
            other => return Err(DeviceError::Bfloat16Policy(other.into())),
        };
        Ok(ModelLoader(Arc::new(Starter {
            launcher: Launcher::new(programs),
            gpus: Gpus::select(device)?,
            forces_bfloat16,
            pools: Default::default(),
        })))
    }

    fn plan(&self, model: &ModelFiles, precision: Precision) -> Vec<Proposal> {
        let Manifest { architecture, input, .. } = &model.manifest;
        let gpus = self.0.gpus_for(&model.manifest);
        if let Some(Err(reason)) = gpus {
            warn_of_unused_gpu(&model.manifest, reason);
        }
        let hardware = Hardware {
            gpu_multiprocessors: gpus.and_then(Result::ok).map(|gpus| gpus.multiprocessors),
            bfloat16: Bfloat16Support::of_this_machine(),
            forces_bfloat16: self.0.forces_bfloat16,
        };
        let workload = Workload {
            architecture: *architecture,
            weights_bytes: model.weights.bytes(),
            pixels: input.height as usize * input.width as usize,
        };
        planner::plan(hardware, workload, precision)
    }

    /// Starts the reference, and completes `manifest` with what its warm-up finds.
    fn start_reference(
        &self,
        model: &ModelFiles,
        manifest: &mut Manifest,
    ) -> Result<Arc<RunnerPool>, BackendError> {
        let earlier_oom_kills = oom_kill_count();
        for _ in 0..START_ATTEMPTS {
            let pool = self.0.pool(Execution::REFERENCE, model).and_then(|pool| {
                pool.set_health_check(warm_up(pool.first(), manifest, model.digest)?);
                Ok(pool)
            });
            match pool {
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
                result => return result,
            }
        }
        if oom_kill_count() > earlier_oom_kills {
            return Err(BackendError::ModelOutOfMemory);
        }
        Err(BackendError::KilledInWarmUp)
    }

    /// Returns a candidate that starts when it is first needed.
    fn candidate(
        &self,
        (execution, obstacle): Proposal,
        model: &ModelFiles,
        reference: &Arc<RunnerPool>,
    ) -> Candidate {
        let starter = self.0.clone();
        let model = model.clone();
        let reference = reference.clone();
        Candidate::new(execution, move || match obstacle {
            Some(obstacle) => Err(obstacle),
            None => start_later(&starter, execution, &model, &reference),
        })
    }
}

fn start_later(
    starter: &Starter,
    execution: Execution,
    model: &ModelFiles,
    reference: &RunnerPool,
) -> Result<StartedCandidate, Obstacle> {
    // The node may have verified the file days ago.
    let verified = model.weights.verify_again();
    verified.map_err(|error| Obstacle::LoadFailed(execution.arithmetic, error))?;
    starter.test(starter.launch(execution, model)?, model, reference)
}

/// Starts the first candidate that works. Fails if none on the GPUs does, and `--device` has named
/// them, as `needs_gpu` says.
fn start_best(
    backends: &Backends,
    manifest: &Manifest,
    needs_gpu: bool,
) -> Result<(), BackendError> {
    let mut gpu_error = None;
    for candidate in &backends.candidates {
        match (candidate.start(), candidate.execution.processor) {
            (Ok(_), _) => return Ok(()),
            (Err(Obstacle::LoadFailed(_, error)), Processor::Gpu) => gpu_error = Some(error),
            (Err(_), _) => {}
        }
    }
    match gpu_error {
        Some(error) if needs_gpu => return Err(BackendError::OnGpu(error.clone().into())),
        Some(error) => warn_of_unused_gpu(manifest, &error.to_string()),
        None => {}
    }
    Ok(())
}

fn warn_of_unused_gpu(manifest: &Manifest, reason: &str) {
    log::warn!(target: FOR_USER, "the GPU is not used for model `{}`: {reason}", manifest.name);
}

impl BackendLoader for ModelLoader {
    fn load(
        &mut self,
        manifest: &mut Manifest,
        weights: &WeightsFile,
        precision: Precision,
    ) -> Result<Backends, BackendError> {
        let digest = weights.digest().map_err(BackendError::unreadable)?;
        if let Some(expected) = manifest.weights_digest().filter(|expected| *expected != digest) {
            return Err(WeightsError::DigestMismatch { expected, actual: digest }.into());
        }
        let model = ModelFiles { manifest: manifest.clone(), weights: weights.clone(), digest };
        let mut proposals = self.plan(&model, precision).into_iter().peekable();
        // A second runner on the CPU would distort what the reference measures about itself.
        let first = proposals.next_if(|(execution, _)| execution.processor == Processor::Gpu);
        let first = first.map(|(execution, _)| execution);
        let (reference, launched) = std::thread::scope(|scope| {
            let starter = &self.0;
            let model = &model;
            let launch = |execution| scope.spawn(move || starter.launch(execution, model));
            let launching = first.map(launch);
            (self.start_reference(model, manifest), launching.map(join))
        });
        let reference = reference?;
        let mut candidates = Vec::new();
        if let Some((execution, launched)) = first.zip(launched) {
            let started = launched.and_then(|launched| self.0.test(launched, &model, &reference));
            candidates.push(Candidate::new(execution, || started));
        }
        candidates.extend(proposals.map(|proposal| self.candidate(proposal, &model, &reference)));
        let needs_gpu = matches!(self.0.gpus_for(manifest), Some(Ok(gpus)) if !gpus.is_optional);
        let backends = Backends { reference, candidates };
        start_best(&backends, manifest, needs_gpu)?;
        Ok(backends)
    }

    fn has_room_for(&self, weights_bytes: u64) -> bool {
        // Asking a GPU takes a second, and is useless if no model could make room on it.
        let gpus = self.0.gpus.as_ref().filter(|_| self.0.uses_gpus());
        let free_on_gpus = gpus.and_then(Gpus::free_bytes);
        has_memory_for(weights_bytes)
            && free_on_gpus.is_none_or(|free| free >= weights_bytes + GPU_ACTIVATION_BYTES)
    }

    fn parallelism(&self) -> u16 {
        compute_threads::count().try_into().unwrap_or(u16::MAX)
    }
}
