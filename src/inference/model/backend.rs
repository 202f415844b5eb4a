//! The interface between a node and its inference backends.
//!
//! `dlc_runners` implements these traits, and `bin/node.rs` passes the implementation to the
//! daemon. The daemon's tests use a stub, so they start no runner processes.

mod candidate;
mod device;
mod error;
mod runtime;

use std::time::Duration;

use dlc_image::InputImage;
use dlc_types::model::precision::Precision;

pub use self::candidate::{
    Backends, Candidate, Execution, GraphForm, Obstacle, Processor, StartedCandidate, Timing,
};
pub use self::device::{Device, GpuError, UnknownDevice};
pub use self::error::{BackendError, SignatureError, WeightsError};
pub use self::runtime::Runtime;
use crate::manifest::Manifest;
use crate::tensor::NamedTensors;
use crate::weights::WeightsFile;

/// Creates the [`Backends`] of each model that a node loads.
pub trait BackendLoader: Send {
    /// Loads a model in the ways that `precision` allows, and tests it with a warm-up unless an
    /// earlier load has. Models with the same weights may share their backends. Replaces an
    /// [`Activation::Auto`](crate::manifest::Activation::Auto) in `manifest` if the warm-up shows
    /// whether that output holds logits or probabilities.
    ///
    /// # Errors
    ///
    /// Fails if the weights are invalid, do not match the manifest, or do not fit in memory.
    fn load(
        &mut self,
        manifest: &mut Manifest,
        weights: &WeightsFile,
        precision: Precision,
    ) -> Result<Backends, BackendError>;

    /// Returns whether a model whose weights file has this size is certain to fit in memory,
    /// and in the memory of the GPUs.
    fn has_room_for(&self, weights_bytes: u64) -> bool;

    /// Returns the number of images that this machine's CPU processes in parallel.
    fn parallelism(&self) -> u16;
}

/// Where a loaded model runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placement {
    /// The number of runners: one on the CPU, or one per GPU.
    pub runners: usize,
    /// The number of images with which a call of [`Backend::run`] is efficient. At least 1.
    pub batch_size: usize,
    /// Whether the model runs on GPUs.
    pub is_on_gpu: bool,
    /// A description of the devices, such as `CUDA, 2 x NVIDIA L4`. In messages, it follows the
    /// words "runs on".
    pub description: String,
}

/// A loaded model, ready for inference. Concurrent calls are spread over the subprocesses that run
/// it.
pub trait Backend: Send + Sync {
    /// Runs the model on a batch, and returns the tensors named in `outputs` for each image.
    ///
    /// The manifest lists the names. The shapes and values are untrusted.
    ///
    /// # Errors
    ///
    /// Fails for the whole batch if a name is unknown, if the runtime reports an error, or if the
    /// model exceeds its time or memory limit. The error is untrusted too, and does not say
    /// whether the images are at fault: see [`Backend::check_health`].
    fn run(
        &self,
        images: &[InputImage],
        outputs: &[&str],
    ) -> Result<Vec<NamedTensors>, BackendError>;

    /// Like [`Backend::run`], on the runner with this `index` among the [`Placement::runners`].
    ///
    /// # Errors
    ///
    /// As for [`Backend::run`].
    fn run_on(
        &self,
        _index: usize,
        images: &[InputImage],
        outputs: &[&str],
    ) -> Result<Vec<NamedTensors>, BackendError> {
        self.run(images, outputs)
    }

    /// Runs the test image, which the model has passed in its warm-up, on each runner.
    ///
    /// # Errors
    ///
    /// Fails if a runner is broken. That runner is ended, so that the model must be reloaded.
    fn check_health(&self) -> Result<(), BackendError> {
        Ok(())
    }

    /// Returns the devices that run the model, and its preferred batch size.
    fn placement(&self) -> &Placement;

    /// Returns the time spent on inference so far, averaged over the subprocesses that run the
    /// model.
    fn busy_time(&self) -> Duration {
        Duration::ZERO
    }

    /// Returns whether a subprocess that runs the model has exited, in which case the model must be
    /// reloaded.
    fn has_exited(&self) -> bool {
        false
    }
}
