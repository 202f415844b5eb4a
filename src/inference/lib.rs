//! Inference backends. libtorch trains and runs LeNet and ResNet-50. ONNX Runtime runs all other
//! models, and each untrusted one gets its own sandbox process.
//!
//! This is a separate crate so that the rest of the workspace builds without libtorch. Manifests
//! and image preprocessing are in `dlc_model`.

mod error;
mod layers;
mod lenet;
mod onnx;
mod resnet50;
pub mod sandboxed;
mod text_encoder;
pub mod torch;
pub mod training;
mod weights;

use dlc_model::backend::{
    Backend, BackendError, BackendLoader, ModelOutput, SignatureError, WeightsError,
};
use dlc_model::manifest::{Architecture, Manifest};
use dlc_protocol::types::Digest;
use dlc_util::memory::{available_memory, is_limit_hidden};

use self::onnx::OrtLoader;
use self::sandboxed::SandboxedBackend;
pub use self::text_encoder::TextEncoder;
use self::torch::{TorchBackend, UnknownDevice, compute_threads};

/// Loads each model into the backend for its architecture.
pub struct ModelLoader {
    device: tch::Device,
    onnx: OrtLoader,
}

impl ModelLoader {
    /// Creates a loader. `device` is the value of `--device`: `auto`, `cpu` or `cuda:N`.
    ///
    /// # Errors
    ///
    /// Fails if the device name is invalid or the GPU is not available.
    pub fn new(device: &str) -> Result<ModelLoader, UnknownDevice> {
        torch::device(device).map(ModelLoader::on_device)
    }

    fn on_device(device: tch::Device) -> ModelLoader {
        ModelLoader { device, onnx: OrtLoader::default() }
    }

    /// Loads a model and warms it up, without checking first that it fits in memory. An ONNX model
    /// runs in a sandbox unless it is built in.
    ///
    /// # Errors
    ///
    /// Fails if the weights are invalid or do not match the manifest.
    pub fn load_backend(
        &mut self,
        manifest: &Manifest,
        weights: &[u8],
    ) -> Result<Box<dyn Backend>, BackendError> {
        let digest = Digest::of(weights);
        if let Some(expected) = manifest.weights_digest().filter(|it| *it != digest) {
            return Err(WeightsError::DigestMismatch { expected, actual: digest }.into());
        }
        let backend: Box<dyn Backend> = match manifest.architecture {
            Architecture::Onnx if manifest.is_builtin() => {
                Box::new(self.onnx.load(manifest.input, weights, digest)?)
            }
            Architecture::Onnx => Box::new(SandboxedBackend::start(weights, manifest.input)?),
            _ => Box::new(TorchBackend::start(manifest, weights, self.device)?),
        };
        warm_up(backend.as_ref(), manifest)?;
        Ok(backend)
    }
}

/// Runs a model on one blank image, and checks its output against the manifest.
fn warm_up(backend: &dyn Backend, manifest: &Manifest) -> Result<(), BackendError> {
    let image = vec![0.0; manifest.input.len()];
    let output =
        backend.run(&[image], ModelOutput::for_labels(manifest))?.pop().unwrap_or_default();
    let values = if manifest.head.is_some() { output.embedding } else { output.probabilities };
    if !values.iter().all(|value| value.is_finite()) {
        return Err(SignatureError::NotFinite.into());
    }
    let expected = match &manifest.head {
        Some(head) => head.weights.ncols(),
        None => manifest.labels.len(),
    };
    // A manifest without labels accepts any number of outputs.
    if expected != 0 && expected != values.len() {
        return Err(SignatureError::OutputCount { expected, actual: values.len() }.into());
    }
    Ok(())
}

impl BackendLoader for ModelLoader {
    fn load(
        &mut self,
        manifest: &Manifest,
        weights: &[u8],
    ) -> Result<Box<dyn Backend>, BackendError> {
        let has_room = self.has_room_for(weights.len() as u64) && !is_limit_hidden();
        if manifest.is_builtin() && !has_room && !self.onnx.is_loaded(&Digest::of(weights)) {
            sandboxed::dry_run_builtin(manifest, weights)?;
        }
        self.load_backend(manifest, weights)
    }

    /// The estimate is three times the file size, plus the file size per compute thread, plus
    /// 256 MiB for the process and its images. Returns `true` if the available memory is unknown.
    fn has_room_for(&self, weights_bytes: u64) -> bool {
        let required = (256 << 20) + (3 + compute_threads() as u64) * weights_bytes;
        available_memory().is_none_or(|free| free >= required)
    }

    fn parallelism(&self) -> u16 {
        torch::parallelism(self.device)
    }
}
