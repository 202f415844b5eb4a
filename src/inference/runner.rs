//! The node's handle to a runner, and the messages between the two.
//!
//! The first request is the weights file. Each later one is a *round*: the node copies images into
//! the shared memory, and sends their sizes and the names of the outputs. A task that does not fit
//! takes several rounds. The tensors return over the socket, so that the runner cannot change them
//! while the node reads them.

mod server;
mod tensors;

use std::path::Path;

use bytemuck::cast_slice;
use dlc_model::backend::{Backend, BackendError};
use dlc_model::manifest::{Architecture, InputSpec};
use dlc_model::tensor::{InputTensor, NamedTensors};
use dlc_util::sandbox::{RESPONSE_BYTES_MAX, Sandbox, SandboxError};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

pub use self::server::{Images, Model, serve_model};

/// The workload of a runner. Its argument is the [`RunnerOptions`] as JSON.
pub const MODEL_WORKLOAD: &str = "model";
/// The workload of `torch-runner` that responds with one byte, the number of usable GPUs.
pub const GPU_COUNT_WORKLOAD: &str = "gpu-count";

/// The shared memory holds this many images per compute thread, within the following limits. The
/// lower one exceeds the largest image that a manifest allows.
const ROUND_IMAGES_PER_THREAD: usize = 8;
const SHARED_BYTES_MIN: usize = 32 << 20;
const SHARED_BYTES_MAX: usize = 1 << 30;

/// What a runner is told at its start.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct RunnerOptions {
    /// The format of the weights.
    pub architecture: Architecture,
    /// The shape of one image, or the largest one.
    pub input: InputSpec,
    /// The number of compute threads.
    pub threads: usize,
    /// The index of the GPU, or `None` for the CPU.
    pub gpu: Option<u8>,
}

/// A request to run the model on the images in the shared memory, which follow each other.
#[derive(Serialize, Deserialize)]
struct Round {
    /// The height and width of each image.
    sizes: Vec<[usize; 2]>,
    outputs: Vec<String>,
}

/// A model in a runner process. Concurrent calls take turns.
pub(crate) struct Runner {
    sandbox: Mutex<Sandbox>,
    /// How many images of the largest size the shared memory holds.
    round_images_max: usize,
}

impl Runner {
    /// Starts `program` as a runner, and has it load `weights`.
    ///
    /// # Errors
    ///
    /// Fails if the model is invalid, or if the process cannot start or dies.
    pub(crate) fn start(
        program: &Path,
        options: &RunnerOptions,
        weights: &[u8],
    ) -> Result<Runner, BackendError> {
        let image_bytes = options.input.len() * size_of::<f32>();
        let shared_bytes = (ROUND_IMAGES_PER_THREAD * options.threads * image_bytes)
            .clamp(SHARED_BYTES_MIN, SHARED_BYTES_MAX);
        let options = serde_json::to_string(options).expect("plain values serialize to JSON");
        let mut sandbox = Sandbox::start(program, &[MODEL_WORKLOAD, &options], shared_bytes)?;
        sandbox.request::<BackendError>(&[weights])??;
        let round_images_max = shared_bytes / image_bytes;
        Ok(Runner { sandbox: Mutex::new(sandbox), round_images_max })
    }

    /// Like [`Backend::run`], but keeps the failures of the process apart from the errors that it
    /// reports, which it could forge.
    pub(crate) fn request(
        &self,
        images: &[InputTensor],
        outputs: &[&str],
    ) -> Result<Result<Vec<NamedTensors>, BackendError>, SandboxError> {
        let mut sandbox = self.sandbox.lock();
        let mut tensors = Vec::with_capacity(images.len());
        let mut received_bytes = 0;
        let names: Vec<String> = outputs.iter().map(|name| name.to_string()).collect();
        let mut round = Round { sizes: Vec::new(), outputs: names };
        // Rounds of equal size, so that the last one does not leave cores idle.
        let rounds = images.len().div_ceil(self.round_images_max).max(1);
        for images in images.chunks(images.len().div_ceil(rounds).max(1)) {
            let mut offset = 0;
            for image in images {
                sandbox.write_shared(offset, cast_slice(&image.values));
                offset += size_of_val(&image.values[..]);
            }
            let size = |image: &InputTensor| [image.height as usize, image.width as usize];
            round.sizes = images.iter().map(size).collect();
            let response = match sandbox.request(&[&dlc_protocol::encode(&round)])? {
                Ok(response) => response,
                Err(error) => return Ok(Err(error)),
            };
            received_bytes += response.len();
            if received_bytes > RESPONSE_BYTES_MAX {
                return Ok(Err(BackendError::BatchOutOfMemory));
            }
            let decoded = tensors::decode(&response, images.len(), outputs);
            tensors.extend(decoded.ok_or(SandboxError::MalformedMessage)?);
        }
        Ok(Ok(tensors))
    }
}

impl Backend for Runner {
    fn run(
        &self,
        images: &[InputTensor],
        outputs: &[&str],
    ) -> Result<Vec<NamedTensors>, BackendError> {
        let error = match self.request(images, outputs) {
            Ok(Ok(tensors)) => return Ok(tensors),
            Ok(Err(error @ BackendError::UnknownOutput { .. })) => return Err(error),
            Ok(Err(error)) => error,
            Err(SandboxError::TimedOut) => SandboxError::TimedOut.into(),
            Err(error) => return Err(error.into()),
        };
        Err(BackendError::FailedAfterWarmUp(Box::new(error)))
    }

    fn has_exited(&self) -> bool {
        !self.sandbox.lock().is_running()
    }
}
