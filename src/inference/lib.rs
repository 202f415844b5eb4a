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
use dlc_model::backend::{Network, NetworkLoader};
use dlc_model::manifest::{Architecture, Manifest};
use dlc_protocol::types::Digest;
use dlc_util::memory::{has_room_for_network, is_limit_hidden};

use self::onnx::OnnxLoader;
use self::sandboxed::IsolatedNetwork;
pub use self::text_encoder::Texts;
use self::torch::Engine;

/// Loads each model into the backend for its architecture.
pub struct Engines {
    device: tch::Device,
    onnx: OnnxLoader,
}

impl Engines {
    /// Creates a loader. `device` is the value of `--device`: `auto`, `cpu` or `cuda:N`.
    ///
    /// # Errors
    ///
    /// Fails if the device name is invalid or the GPU is not available.
    pub fn new(device: &str) -> Result<Engines> {
        let (device, onnx) = (torch::device(device)?, OnnxLoader::default());
        Ok(Engines { device, onnx })
    }

    /// Loads a model and warms it up. An ONNX model runs in a sandbox unless `is_trusted` is set.
    ///
    /// # Errors
    ///
    /// Fails if the weights are invalid or do not match the manifest.
    pub fn start(
        &mut self,
        manifest: &Manifest,
        weights: &[u8],
        is_trusted: bool,
    ) -> Result<Box<dyn Network>> {
        let digest = Digest::of(weights);
        let wanted = manifest.weights_digest().unwrap_or(digest);
        ensure!(
            wanted == digest,
            "the weights have digest {digest} instead of {wanted}: fetch or train them again"
        );
        let network: Box<dyn Network> = match manifest.architecture {
            Architecture::Onnx if is_trusted => {
                Box::new(self.onnx.load(manifest.input, weights, digest)?)
            }
            Architecture::Onnx => Box::new(IsolatedNetwork::start(weights, manifest.input)?),
            _ => Box::new(Engine::start(manifest, weights, self.device)?),
        };
        checked(network, manifest)
    }
}

/// Runs a model on one blank image, and checks its output against the manifest.
fn checked(network: Box<dyn Network>, manifest: &Manifest) -> Result<Box<dyn Network>> {
    let image = vec![0.0; manifest.input.len()];
    let (wanted, answer) = match &manifest.layer {
        Some(layer) => (layer.weights.columns, network.features(&image, 1)),
        None => (manifest.labels.len(), network.classify(&image, 1)),
    };
    let numbers = answer.map_err(Error::msg)?.concat();
    ensure!(
        numbers.iter().all(|number| number.is_finite()),
        "the output for a blank image contains NaN or infinity: retrain the model, or correct its \
         mean and standard deviation"
    );
    let found = numbers.len();
    ensure!(
        [0, found].contains(&wanted),
        "the manifest expects {wanted} outputs, but the model has {found}: correct the labels, or \
         retrain the linear head"
    );
    Ok(network)
}

impl NetworkLoader for Engines {
    fn load(&mut self, manifest: &Manifest, weights: &[u8]) -> Result<Box<dyn Network>, String> {
        let is_own = manifest.has_own_weights();
        let is_safe = has_room_for_network(weights.len() as u64) && !is_limit_hidden();
        let needs_trial = is_own && !is_safe && !self.onnx.has(&Digest::of(weights));
        let tried = if needs_trial { sandboxed::try_own(manifest, weights) } else { Ok(()) };
        let loaded = tried.and_then(|()| self.start(manifest, weights, is_own));
        loaded.map_err(|error| format!("model {}: {error}", manifest.name))
    }

    fn images_at_once(&self) -> u16 {
        torch::images_at_once(self.device)
    }
}
