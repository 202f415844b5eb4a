//! The [runners](crate::runner) of one execution: one on the CPU, or one for each GPU.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use dlc_image::InputImage;
use dlc_model::backend::{Backend, BackendError, Placement};
use dlc_model::tensor::NamedTensors;
use parking_lot::Mutex;

use crate::health_check::HealthCheck;
use crate::runner::{Operators, Runner};

pub(crate) struct RunnerPool {
    /// The processes that run the model. Never empty.
    runners: Vec<Runner>,
    /// The device and the batch size with which the model runs.
    placement: Placement,
    /// For each of the model's processes, the number of batches in flight, and the total number of
    /// batches that it has been given.
    loads: Mutex<Vec<(usize, u64)>>,
    /// The test image, from the first warm-up on these runners.
    health_check: OnceLock<Arc<HealthCheck>>,
}

impl RunnerPool {
    /// Creates a pool with one process on the CPU. If the node has GPUs, `reason` says why the
    /// model does not use them.
    pub(crate) fn on_cpu(runner: Runner, reason: Option<&str>) -> RunnerPool {
        let description = reason.map_or("the CPU".into(), |reason| format!("the CPU ({reason})"));
        RunnerPool::new(vec![runner], false, description)
    }

    /// Creates a pool with one process per GPU. `gpus` describes those GPUs to the user.
    pub(crate) fn on_gpus(runners: Vec<Runner>, gpus: &str) -> RunnerPool {
        let description = match runners[0].readiness.operators {
            Some(Operators { delegated, total }) => {
                format!("{gpus} ({delegated} of {total} operators)")
            }
            None => gpus.into(),
        };
        RunnerPool::new(runners, true, description)
    }

    fn new(runners: Vec<Runner>, is_on_gpu: bool, description: String) -> RunnerPool {
        let batch_size = runners.iter().map(|runner| runner.readiness.round_images).min();
        let batch_size = batch_size.expect("there is a runner");
        RunnerPool {
            placement: Placement { runners: runners.len(), batch_size, is_on_gpu, description },
            loads: vec![(0, 0); runners.len()].into(),
            runners,
            health_check: OnceLock::new(),
        }
    }

    pub(crate) fn first(&self) -> &Runner {
        &self.runners[0]
    }

    /// Sets the test image, unless another model with the same weights has set it.
    pub(crate) fn set_health_check(&self, check: HealthCheck) {
        self.health_check.get_or_init(|| check.into());
    }

    /// Runs the test image of the model's `reference` on each runner, and keeps it for later
    /// checks.
    pub(crate) fn adopt_health_check(&self, reference: &RunnerPool) -> Result<(), BackendError> {
        let check = reference.health_check.get().expect("the reference has been warmed up");
        self.health_check.get_or_init(|| check.clone());
        self.check_health()
    }

    /// Returns whether the pool has a test image.
    pub(crate) fn is_tested(&self) -> bool {
        self.health_check.get().is_some()
    }

    /// Assigns a batch to the least loaded of the model's processes, and returns its index.
    fn acquire(&self) -> usize {
        let mut loads = self.loads.lock();
        let index = (0..loads.len()).min_by_key(|index| loads[*index]).unwrap_or_default();
        let (running, total) = &mut loads[index];
        *running += 1;
        *total += 1;
        index
    }
}

impl Backend for RunnerPool {
    fn run(
        &self,
        images: &[InputImage],
        outputs: &[&str],
    ) -> Result<Vec<NamedTensors>, BackendError> {
        let index = self.acquire();
        let response = self.run_on(index, images, outputs);
        self.loads.lock()[index].0 -= 1;
        response
    }

    fn run_on(
        &self,
        index: usize,
        images: &[InputImage],
        outputs: &[&str],
    ) -> Result<Vec<NamedTensors>, BackendError> {
        self.runners[index].request(images, outputs)
    }

    fn check_health(&self) -> Result<(), BackendError> {
        let check = self.health_check.get().expect("a pool that fails its warm-up is dropped");
        for runner in &self.runners {
            check.run(runner).inspect_err(|_| runner.kill())?;
        }
        Ok(())
    }

    fn placement(&self) -> &Placement {
        &self.placement
    }

    fn busy_time(&self) -> Duration {
        self.runners.iter().map(Runner::busy_time).sum::<Duration>() / self.runners.len() as u32
    }

    fn has_exited(&self) -> bool {
        self.runners.iter().any(Runner::has_exited)
    }
}
