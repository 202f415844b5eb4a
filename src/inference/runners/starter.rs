//! Starts the runners of one [`Execution`], and times the runners of a candidate.
//!
//! A later start takes the timing, or the lack of support, from its [finding](crate::findings).
//! Whether the rows agree is never remembered, because that depends on a job's images.

use std::collections::HashMap;
use std::panic::resume_unwind;
use std::sync::{Arc, Weak};
use std::thread::{self, ScopedJoinHandle};

use dlc_model::backend::{
    Backend as _, BackendError, Execution, GpuError, Obstacle, Processor, StartedCandidate, Timing,
};
use dlc_model::manifest::Manifest;
use dlc_model::weights::WeightsFile;
use dlc_os::compute_threads;
use dlc_os::memory::available_memory;
use dlc_types::Digest;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::device::Gpus;
use crate::findings::Subject;
use crate::gpu::Gpu;
use crate::launcher::Launcher;
use crate::runner::{Runner, RunnerOptions};
use crate::runner_pool::RunnerPool;
use crate::timing;

/// The most threads with which a GPU's runner converts its weights and its batches.
const GPU_RUNNER_THREADS_MAX: usize = 8;

/// What two models must have in common to run in the same processes: the digest of the weights, and
/// the options of the process.
type RunnerKey = (Digest, String);

/// A model whose weights have been verified.
#[derive(Clone)]
pub(crate) struct ModelFiles {
    pub(crate) manifest: Manifest,
    pub(crate) weights: WeightsFile,
    pub(crate) digest: Digest,
}

/// What an earlier start of a candidate has found.
#[derive(Serialize, Deserialize)]
enum Finding {
    Timed(Timing),
    Unsupported(GpuError),
}

/// The runners of a candidate that has not been tested yet. They can start beside the reference.
pub(crate) struct Launched {
    execution: Execution,
    pool: Arc<RunnerPool>,
    speed: Speed,
}

enum Speed {
    Known(Option<Timing>),
    /// The candidate must be timed against these runners on the GPUs.
    Against(Arc<RunnerPool>),
    AgainstReference,
}

/// Starts the runners of one node. Models that differ only in their linear heads or labels share
/// their runners.
pub(crate) struct Starter {
    pub(crate) launcher: Launcher,
    pub(crate) gpus: Option<Gpus>,
    /// Whether `DLC_BFLOAT16=always` skips the timing, so that a processor without AMX can test
    /// the arithmetic.
    pub(crate) forces_bfloat16: bool,
    pub(crate) pools: Mutex<HashMap<RunnerKey, Weak<RunnerPool>>>,
}

impl Starter {
    /// Returns the runners of `execution`. Reuses healthy runners with the same weights and
    /// options.
    pub(crate) fn pool(
        &self,
        execution: Execution,
        model: &ModelFiles,
    ) -> Result<Arc<RunnerPool>, BackendError> {
        let options = self.options(execution, &model.manifest);
        let key = (model.digest, format!("{options:?}"));
        let known = self.pools.lock().get(&key).and_then(Weak::upgrade);
        if let Some(pool) = known.filter(|pool| pool.is_tested() && pool.check_health().is_ok()) {
            return Ok(pool);
        }
        let pool = Arc::new(self.start_pool(options, model)?);
        let mut pools = self.pools.lock();
        pools.retain(|_, pool| pool.strong_count() > 0);
        pools.insert(key, Arc::downgrade(&pool));
        Ok(pool)
    }

    /// Returns whether any model has runners on the GPUs.
    pub(crate) fn uses_gpus(&self) -> bool {
        let pools = self.pools.lock();
        pools.values().filter_map(Weak::upgrade).any(|pool| pool.placement().is_on_gpu)
    }

    /// Returns the node's GPUs, or why the model cannot use them. Returns `None` without GPUs.
    pub(crate) fn gpus_for(&self, manifest: &Manifest) -> Option<Result<&Gpus, &'static str>> {
        let gpus = self.gpus.as_ref()?;
        let obstacle = self.launcher.gpu_obstacle(manifest.architecture, gpus.list[0].provider);
        Some(obstacle.map_or(Ok(gpus), Err))
    }

    fn options(&self, execution: Execution, manifest: &Manifest) -> RunnerOptions {
        let threads = compute_threads::count();
        RunnerOptions {
            architecture: manifest.architecture,
            input: manifest.input.clone(),
            normalization: manifest.normalization(),
            threads: match execution.processor {
                Processor::Cpu => threads,
                Processor::Gpu => threads.min(GPU_RUNNER_THREADS_MAX),
            },
            gpu: None,
            execution,
            is_beside_gpu: matches!(self.gpus_for(manifest), Some(Ok(_))),
        }
    }

    fn start_pool(
        &self,
        options: RunnerOptions,
        ModelFiles { manifest, weights, .. }: &ModelFiles,
    ) -> Result<RunnerPool, BackendError> {
        let gpus = self.gpus_for(manifest);
        let (Processor::Gpu, Some(Ok(gpus))) = (options.execution.processor, gpus) else {
            let runner = self.launcher.start(&options, weights)?;
            return Ok(RunnerPool::on_cpu(runner, gpus.and_then(Result::err)));
        };
        let start = |gpu: &Gpu| {
            self.launcher.start(&RunnerOptions { gpu: Some(*gpu), ..options.clone() }, weights)
        };
        let runners: Result<Vec<Runner>, BackendError> = thread::scope(|scope| {
            let threads = Vec::from_iter(gpus.list.iter().map(|gpu| scope.spawn(|| start(gpu))));
            threads.into_iter().map(join).collect()
        });
        Ok(RunnerPool::on_gpus(runners?, &gpus.description))
    }

    /// Starts the runners of a candidate, and the runners of its baseline if it must be timed.
    pub(crate) fn launch(
        &self,
        execution: Execution,
        model: &ModelFiles,
    ) -> Result<Launched, Obstacle> {
        let failed = |error| Obstacle::LoadFailed(execution.arithmetic, error);
        let is_on_cpu = execution.processor == Processor::Cpu;
        let is_forced = is_on_cpu && self.forces_bfloat16;
        let subject = self.subject(execution, model);
        let timing = match subject.recall() {
            Some(Finding::Unsupported(error)) => return Err(failed(error.into())),
            Some(Finding::Timed(timing)) if !is_forced => Some(timing::check(execution, timing)?),
            _ => None,
        };
        // This runner is optional, so it must not take memory that the job needs.
        if is_on_cpu && !has_memory_for(model.weights.bytes()) {
            return Err(failed(BackendError::ModelOutOfMemory));
        }
        let pool = self.pool(execution, model);
        if let Err(BackendError::Gpu(error @ (GpuError::Unsupported(_) | GpuError::NoOperators))) =
            &pool
        {
            subject.remember(&Finding::Unsupported(error.clone()));
        }
        let pool = pool.map_err(failed)?;
        let speed = match execution.baseline().filter(|_| !is_forced && timing.is_none()) {
            None => Speed::Known(timing),
            Some(Execution::REFERENCE) => Speed::AgainstReference,
            // The baseline starts second, so that it gets only the memory that is left on the GPU.
            Some(baseline) => self.pool(baseline, model).map_or(Speed::Known(None), Speed::Against),
        };
        Ok(Launched { execution, pool, speed })
    }

    /// Runs the test image of the `reference` on a candidate, and times it if that is due.
    pub(crate) fn test(
        &self,
        Launched { execution, pool, speed }: Launched,
        model: &ModelFiles,
        reference: &RunnerPool,
    ) -> Result<StartedCandidate, Obstacle> {
        let failed = |error| Obstacle::LoadFailed(execution.arithmetic, error);
        pool.adopt_health_check(reference).map_err(failed)?;
        let baseline = match &speed {
            Speed::Known(timing) => return Ok(StartedCandidate { backend: pool, timing: *timing }),
            Speed::Against(baseline) => baseline.first(),
            Speed::AgainstReference => reference.first(),
        };
        let timing = match timing::measure(baseline, pool.first(), &model.manifest) {
            Ok(timing) => timing,
            // A GPU may have no room for both.
            Err(BackendError::BatchOutOfMemory) if execution.processor == Processor::Gpu => {
                return Ok(StartedCandidate { backend: pool, timing: None });
            }
            Err(error) => return Err(failed(error)),
        };
        self.subject(execution, model).remember(&Finding::Timed(timing));
        Ok(StartedCandidate { timing: Some(timing::check(execution, timing)?), backend: pool })
    }

    fn subject(&self, execution: Execution, model: &ModelFiles) -> Subject {
        let options = self.options(execution, &model.manifest);
        let gpus = self.gpus.as_ref().map(|gpus| (&gpus.description, gpus.driver_version));
        Subject::new("candidate", model.digest, &format!("{options:?} {gpus:?}"))
    }
}

/// Estimates that a model needs three times its file size while its graph is optimized, plus
/// 256 MiB for the process and its images. Returns `true` if the available memory is unknown.
pub(crate) fn has_memory_for(weights_bytes: u64) -> bool {
    let required = (256 << 20) + 3 * weights_bytes;
    available_memory().is_none_or(|free| free >= required)
}

/// Waits for a thread, and passes on its panic.
pub(crate) fn join<T>(thread: ScopedJoinHandle<T>) -> T {
    thread.join().unwrap_or_else(|panic| resume_unwind(panic))
}
