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

use anyhow::{Error, Result, ensure};
use dlc_model::backend::{Backend, BackendLoader};
use dlc_model::manifest::{Architecture, Manifest};
use dlc_protocol::types::Digest;
use dlc_util::memory::{has_room_for_model, is_limit_hidden};

use self::onnx::OrtLoader;
use self::sandboxed::SandboxedBackend;
pub use self::text_encoder::TextEncoder;
use self::torch::TorchBackend;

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
    pub fn new(device: &str) -> Result<ModelLoader> {
        let device = torch::device(device)?;
        let onnx = OrtLoader::default();
        Ok(ModelLoader { device, onnx })
    }

    /// Loads a model and warms it up. An ONNX model runs in a sandbox unless `is_trusted` is set.
    ///
    /// # Errors
    ///
    /// Fails if the weights are invalid or do not match the manifest.
    pub fn load_backend(
        &mut self,
        manifest: &Manifest,
        weights: &[u8],
        is_trusted: bool,
    ) -> Result<Box<dyn Backend>> {
        let digest = Digest::of(weights);
        let expected = manifest.weights_digest().unwrap_or(digest);
        ensure!(
            expected == digest,
            "the weights have digest {digest} instead of {expected}: fetch or train them again"
        );
        let backend: Box<dyn Backend> = match manifest.architecture {
            Architecture::Onnx if is_trusted => {
                Box::new(self.onnx.load(manifest.input, weights, digest)?)
            }
            Architecture::Onnx => Box::new(SandboxedBackend::start(weights, manifest.input)?),
            _ => Box::new(TorchBackend::start(manifest, weights, self.device)?),
        };
        warm_up(backend, manifest)
    }
}

/// Runs a model on one blank image, and checks its output against the manifest.
fn warm_up(backend: Box<dyn Backend>, manifest: &Manifest) -> Result<Box<dyn Backend>> {
    let image = vec![0.0; manifest.input.len()];
    let (expected, output) = match &manifest.head {
        Some(layer) => (layer.weights.columns, backend.embed(&image, 1)),
        None => (manifest.labels.len(), backend.classify(&image, 1)),
    };
    let values = output.map_err(Error::msg)?.concat();
    ensure!(
        values.iter().all(|value| value.is_finite()),
        "the output for a blank image contains NaN or infinity: retrain the model, or correct its \
         mean and standard deviation"
    );
    let actual = values.len();
    ensure!(
        [0, actual].contains(&expected),
        "the manifest expects {expected} outputs, but the model has {actual}: correct the labels, \
         or retrain the linear head"
    );
    Ok(backend)
}

impl BackendLoader for ModelLoader {
    fn load(&mut self, manifest: &Manifest, weights: &[u8]) -> Result<Box<dyn Backend>, String> {
        let is_builtin = manifest.is_builtin();
        let has_room = has_room_for_model(weights.len() as u64) && !is_limit_hidden();
        let needs_dry_run = is_builtin && !has_room && !self.onnx.is_loaded(&Digest::of(weights));
        let dry_run =
            if needs_dry_run { sandboxed::dry_run_builtin(manifest, weights) } else { Ok(()) };
        let loaded = dry_run.and_then(|()| self.load_backend(manifest, weights, is_builtin));
        loaded.map_err(|error| format!("model {}: {error}", manifest.name))
    }

    fn parallelism(&self) -> u16 {
        torch::parallelism(self.device)
    }
}
