//! The node's handle to a runner, and the messages between the two.
//!
//! A runner starts with the open file of its weights, and the first request has it load them. Each
//! later request is a *round*: the node copies 8-bit images into the shared memory, and sends their
//! layouts and the names of the outputs. The tensors return over the socket, so that the runner
//! cannot change them while the node reads them.

mod outputs;
mod server;
pub(crate) mod tensors;

use std::ops::Range;
use std::os::fd::AsFd as _;
use std::path::Path;
use std::time::Duration;

use dlc_image::{InputImage, Layout, Normalization};
use dlc_model::backend::{BackendError, Execution, Runtime};
use dlc_model::manifest::{Architecture, InputSpec};
use dlc_model::tensor::NamedTensors;
use dlc_model::weights::WeightsFile;
use dlc_sandbox::{RESPONSE_BYTES_MAX, Sandbox, SandboxError};
use dlc_types::Digest;
use serde::{Deserialize, Serialize};

pub use self::outputs::OutputBatch;
pub use self::server::{Images, Load, Model, serve_model};
use crate::findings::{self, Measurements};
use crate::gpu::Gpu;

/// The argument that makes a sandboxed process run a model. The next argument is the
/// [`RunnerOptions`] as JSON.
pub const MODEL_WORKLOAD: &str = "model";
/// The argument that makes the program `torch-runner` respond with one byte, the number of usable
/// GPUs.
pub const GPU_COUNT_WORKLOAD: &str = "gpu-count";

/// The maximum size of the images in one request to a model's process, in bytes. Only the written
/// part of the shared memory takes physical memory.
const ROUND_BYTES_MAX: usize = 128 << 20;
/// The maximum number of images in one request to a model's process.
const ROUND_IMAGES_MAX: usize = 1_024;

/// The settings of a runner.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RunnerOptions {
    /// The format of the weights.
    pub architecture: Architecture,
    /// The shape of one input image, or the largest shape if the size varies.
    pub input: InputSpec,
    /// The conversion from pixel values to the model's input values.
    pub normalization: Normalization,
    /// The number of compute threads.
    pub threads: usize,
    /// The GPU to run on, or `None` for the CPU.
    pub gpu: Option<Gpu>,
    /// How the model runs.
    pub execution: Execution,
    /// Whether the model can use a GPU. Its runner on the CPU then computes only a few images, and
    /// should start quickly.
    pub is_beside_gpu: bool,
}

impl RunnerOptions {
    pub(crate) fn runtime(&self) -> Runtime {
        Runtime::of(self.architecture, self.execution.arithmetic)
    }
}

/// The first request to a runner.
#[derive(Serialize, Deserialize)]
struct LoadRequest {
    /// Where the weights are in the runner's file.
    range: Range<u64>,
    digest: Digest,
    /// What an earlier runner has measured, so that this one needs no test passes.
    measurements: Option<Measurements>,
}

/// What a runner reports to the node once the model is loaded.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Readiness {
    /// The number of images per request at which the model runs efficiently.
    pub round_images: usize,
    /// How many operators run on the GPU. Present only for an ONNX model on a GPU.
    pub operators: Option<Operators>,
}

/// How ONNX Runtime has divided a graph between an execution provider and its own CPU kernels.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Operators {
    pub(crate) delegated: usize,
    pub(crate) total: usize,
}

/// A request to run the model on the images that lie back to back in the shared memory.
#[derive(Serialize, Deserialize)]
struct Round {
    /// The layout of each image, and its size in bytes.
    images: Vec<(Layout, usize)>,
    outputs: Vec<String>,
    response: Response,
}

/// What a runner returns for a round.
#[derive(Clone, Copy, Serialize, Deserialize)]
enum Response {
    Tensors,
    /// The result of [`Model::time`].
    Time,
}

/// The handle to a runner. Several requests can be under way at once.
pub(crate) struct Runner {
    sandbox: Sandbox,
    pub(crate) readiness: Readiness,
    pub(crate) execution: Execution,
    /// Whether the runner has started with the measurements of an earlier runner, and so ran no
    /// pass.
    pub(crate) was_measured_before: bool,
}

impl Runner {
    /// Starts `program` in a sandbox, and has it load `weights`. The process searches the directory
    /// `libraries` first for shared libraries.
    ///
    /// # Errors
    ///
    /// Fails if the model is invalid, or if the process cannot start or dies.
    pub(crate) fn start(
        program: &Path,
        libraries: Option<&Path>,
        options: &RunnerOptions,
        weights: &WeightsFile,
    ) -> Result<Runner, BackendError> {
        let json = serde_json::to_string(options).expect("plain values serialize to JSON");
        let digest = weights.digest().map_err(BackendError::unreadable)?;
        let subject = findings::Subject::new("measurements", digest, &json);
        let request =
            LoadRequest { range: weights.range(), digest, measurements: subject.recall() };
        let arguments = [MODEL_WORKLOAD, &json];
        let file = Some(weights.as_fd());
        let sandbox =
            Sandbox::start_with_file(program, &arguments, ROUND_BYTES_MAX, libraries, file)?;
        let response = sandbox.request::<BackendError>(&[&dlc_types::encode(&request)])??;
        let (mut readiness, measurements): (Readiness, Option<Measurements>) =
            dlc_types::decode(&response).map_err(|_| SandboxError::MalformedMessage)?;
        let was_measured_before = request.measurements.is_some();
        if let Some(measurements) = measurements.filter(|_| !was_measured_before) {
            subject.remember(&measurements);
        }
        let fitting = ROUND_BYTES_MAX / InputImage::decoded_bytes_max(&options.input);
        readiness.round_images = readiness.round_images.clamp(1, fitting.min(ROUND_IMAGES_MAX));
        Ok(Runner { sandbox, readiness, execution: options.execution, was_measured_before })
    }

    /// Runs the model, and returns the tensors named in `outputs` for each image. An error may
    /// come from the model's process, so a malicious model could forge it.
    pub(crate) fn request(
        &self,
        mut images: &[InputImage],
        outputs: &[&str],
    ) -> Result<Vec<NamedTensors>, BackendError> {
        let mut tensors = Vec::with_capacity(images.len());
        let mut received_bytes = 0;
        while let Some(batch) = take_round(&mut images) {
            let response = self.send_round(batch, outputs, Response::Tensors)?;
            received_bytes += response.len();
            if received_bytes > RESPONSE_BYTES_MAX {
                return Err(BackendError::BatchOutOfMemory);
            }
            let decoded = outputs::decode(&response, batch.len(), outputs);
            tensors.extend(decoded.ok_or(SandboxError::MalformedMessage)?);
        }
        Ok(tensors)
    }

    /// Runs the model on `images`, which must fit into one round, and returns its
    /// [time](Model::time).
    pub(crate) fn time(
        &self,
        images: &[InputImage],
        outputs: &[&str],
    ) -> Result<Duration, BackendError> {
        let response = self.send_round(images, outputs, Response::Time)?;
        Ok(dlc_types::decode(&response).map_err(|_| SandboxError::MalformedMessage)?)
    }

    fn send_round(
        &self,
        images: &[InputImage],
        outputs: &[&str],
        response: Response,
    ) -> Result<Vec<u8>, BackendError> {
        let round = Round {
            images: images.iter().map(|image| (image.layout, image.bytes.len())).collect(),
            outputs: outputs.iter().map(|name| name.to_string()).collect(),
            response,
        };
        let pixels = Vec::from_iter(images.iter().map(|image| &image.bytes[..]));
        self.sandbox.request_with_shared(&[&dlc_types::encode(&round)], &pixels)?
    }

    /// Returns the total time during which the model's process has had a request in flight.
    pub(crate) fn busy_time(&self) -> Duration {
        self.sandbox.busy_time()
    }

    pub(crate) fn kill(&self) {
        self.sandbox.kill();
    }

    pub(crate) fn has_exited(&self) -> bool {
        !self.sandbox.is_running()
    }
}

/// Removes and returns the longest prefix of `images` that fits in one request, and at least one
/// image. Returns `None` if `images` is empty.
fn take_round<'a, 'b>(images: &mut &'a [InputImage<'b>]) -> Option<&'a [InputImage<'b>]> {
    let mut bytes = 0;
    let mut count: usize = 0;
    for image in images.iter().take(ROUND_IMAGES_MAX) {
        bytes += image.bytes.len();
        if bytes > ROUND_BYTES_MAX {
            break;
        }
        count += 1;
    }
    images.split_off(..count.max(1))
}
