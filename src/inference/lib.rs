//! Networks. Each engine has one task: libtorch trains and runs the project's two networks, LeNet and ResNet-50.
//! ONNX Runtime runs all others: those of strangers in processes of their own.
//!
//! This is a package of its own, so that everything else is compiled without libtorch.
//! Manifests and images are in `dlc_model`.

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

/// Loads each network into its engine.
pub struct Engines {
    device: tch::Device,
    onnx: OnnxLoader,
}

impl Engines {
    /// `device` is the value of `--device`.
    pub fn new(device: &str) -> Result<Engines> {
        let (device, onnx) = (torch::device(device)?, OnnxLoader::default());
        Ok(Engines { device, onnx })
    }

    /// Loads a network, and runs it once. One that `is_trusted` runs in this process.
    ///
    /// *Errors*: say what is wrong with the weights, or does not fit the manifest.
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

/// Runs a network once, and checks that its outputs fit the manifest.
fn checked(network: Box<dyn Network>, manifest: &Manifest) -> Result<Box<dyn Network>> {
    let image = vec![0.0; manifest.input.len()];
    let (wanted, answer) = match &manifest.layer {
        Some(layer) => (layer.weights.columns, network.features(&image, 1)),
        None => (manifest.labels.len(), network.classify(&image, 1)),
    };
    let numbers = answer.map_err(Error::msg)?.concat();
    ensure!(
        numbers.iter().all(|number| number.is_finite()),
        "it returns NaN or infinity for an image of the mean colour: train it again, or correct the mean and the standard deviation"
    );
    let found = numbers.len();
    ensure!(
        [0, found].contains(&wanted),
        "{wanted} labels do not fit its {found} outputs: correct the labels, or train the classes again"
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
        loaded.map_err(|error| format!("network {}: {error}", manifest.name))
    }

    fn images_at_once(&self) -> u16 {
        torch::images_at_once(self.device)
    }
}
