//! Trains LeNet on MNIST with `tch`, on a single machine and without a cluster.
//!
//! All randomness comes from libtorch's seeded generator, so the same options reproduce the same
//! weights on the same machine.

use std::f64::consts::PI;
use std::path::{Path, PathBuf};
use std::{fs, io};

use dlc_model::manifest::{Manifest, ManifestError};
use dlc_os::{atomic_file, dirs};
use dlc_runners::one_line;
use dlc_types::Digest;
use tch::nn::{AdamW, OptimizerConfig as _, VarStore};
use tch::vision::dataset::Dataset;
use tch::vision::mnist;
use tch::{Device, TchError, Tensor};

use crate::layers::Layer;
use crate::lenet::LeNet;
use crate::model::set_intra_op_threads;
use crate::module::Module as _;

/// The NCHW shape of a batch of digits.
const BATCH_SHAPE: [i64; 4] = [-1, 1, 28, 28];
const BATCH_SIZE: i64 = 128;
const LEARNING_RATE: f64 = 3e-3;
/// Fraction of the steps used for learning rate warm-up.
const WARM_UP_FRACTION: f64 = 0.05;
/// Maximum rotation, in degrees.
const ROTATION_MAX: f64 = 10.0;
/// Maximum relative change of scale.
const SCALE_CHANGE_MAX: f64 = 0.1;
/// Maximum horizontal shear factor.
const SHEAR_MAX: f64 = 0.1;
/// Maximum translation, in normalized coordinates: 2 of the 14 pixels from the center to the edge.
const TRANSLATION_MAX: f64 = 2.0 / 14.0;

/// Why training failed.
#[derive(Debug, thiserror::Error)]
pub enum TrainError {
    /// `lenet.toml` is missing or invalid.
    #[error(transparent)]
    Manifest(#[from] ManifestError),
    /// The MNIST files are missing or invalid.
    #[error(
        "cannot read MNIST: run `make data`, or specify the directory of its uncompressed files"
    )]
    Dataset(#[source] TchError),
    /// The dataset in this directory is smaller than a batch.
    #[error("{}: training needs at least {BATCH_SIZE} images: add more", .0.display())]
    TooFewImages(PathBuf),
    /// The loss became NaN or infinite.
    #[error(
        "the loss is not finite, so the existing weights were kept: check the images, and `mean` \
         and `std` in lenet.toml"
    )]
    Diverged,
    /// A libtorch operator failed with this diagnostic.
    #[error("libtorch failed: {0}")]
    Libtorch(String),
    /// The weights or the manifest cannot be written.
    #[error("{}: cannot write the weights: check permissions and free space", directory.display())]
    Save {
        /// The model directory.
        directory: PathBuf,
        /// The error of libtorch or of the operating system.
        source: TchError,
    },
}

impl From<TchError> for TrainError {
    fn from(error: TchError) -> TrainError {
        TrainError::Libtorch(one_line(&error.to_string()))
    }
}

/// Options for training LeNet.
#[derive(Clone, Debug, clap::Args)]
pub struct TrainOptions {
    /// Directory that contains the MNIST files
    #[arg(long, default_value = "data/mnist")]
    data: PathBuf,
    /// Directory that contains lenet.toml; the weights are written there
    #[arg(long, default_value = "models")]
    models: PathBuf,
    /// Number of passes over the training images
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u32).range(1..))]
    epochs: u32,
    /// Random seed
    #[arg(long, default_value_t = 1)]
    seed: i64,
    /// Intra-op threads; the resulting weights depend slightly on this number
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=1024))]
    threads: u16,
}

/// Trains LeNet, printing the loss of each epoch, and replaces the weights next to `lenet.toml`.
/// Returns the test accuracy, from 0 to 1.
///
/// # Errors
///
/// Fails if the manifest or MNIST cannot be read, if training diverges, or if the weights cannot be
/// written.
pub fn train(options: &TrainOptions) -> Result<f64, TrainError> {
    let path = options.models.join("lenet.toml");
    let manifest = Manifest::read(&path)?;
    let mean = f64::from(manifest.mean[0]);
    let std = f64::from(manifest.std[0]);
    set_intra_op_threads(options.threads.into());
    let digits = read_mnist(&options.data)?;
    tch::manual_seed(options.seed);
    let store = VarStore::new(Device::Cpu);
    let model = LeNet::new::<TchError>(|name, shape| {
        let layer = store.root() / name;
        let weight = layer.f_kaiming_uniform("weight", shape)?;
        let bias = layer.f_zeros("bias", &shape[..1])?;
        Ok(Layer { weight, bias })
    })?;
    let logits = |images: &Tensor| model.forward(&((images - mean) / std));
    let mut optimizer = AdamW::default().beta2(0.99).build(&store, LEARNING_RATE)?;
    let epochs = options.epochs;
    let steps = (digits.train_labels.size()[0] / BATCH_SIZE) as f64;
    for epoch in 0..epochs {
        let mut mean_loss = 0.0;
        for (step, (images, labels)) in digits.train_iter(BATCH_SIZE).shuffle().enumerate() {
            let progress = (f64::from(epoch) + (step + 1) as f64 / steps) / f64::from(epochs);
            optimizer.set_lr(learning_rate(progress));
            let loss = logits(&augment(&images))?.cross_entropy_for_logits(&labels);
            optimizer.backward_step(&loss);
            mean_loss += loss.double_value(&[]) / steps;
        }
        println!("epoch {}/{epochs}: loss {mean_loss:.4}", epoch + 1);
        if !mean_loss.is_finite() {
            return Err(TrainError::Diverged);
        }
    }
    let test_logits = tch::no_grad(|| logits(&digits.test_images))?;
    let accuracy = test_logits.accuracy_for_logits(&digits.test_labels);
    save(&store, &manifest, &path)
        .map_err(|source| TrainError::Save { directory: options.models.clone(), source })?;
    Ok(accuracy.double_value(&[]))
}

/// Loads MNIST. The images have the shape [`BATCH_SHAPE`] and pixel values from 0 to 1.
fn read_mnist(directory: &Path) -> Result<Dataset, TrainError> {
    let mut digits =
        mnist::load_dir(directory).map_err(|error| TrainError::Dataset(error.into()))?;
    digits.train_images = digits.train_images.f_view(BATCH_SHAPE).map_err(TrainError::Dataset)?;
    digits.test_images = digits.test_images.f_view(BATCH_SHAPE).map_err(TrainError::Dataset)?;
    if digits.train_labels.size()[0] < BATCH_SIZE {
        return Err(TrainError::TooFewImages(directory.into()));
    }
    Ok(digits)
}

/// Returns the learning rate at `progress` (0 to 1): linear warm-up, then cosine annealing to 0.
///
/// See Loshchilov and Hutter, "SGDR", 2016, equation 5, without restarts.
fn learning_rate(progress: f64) -> f64 {
    if progress < WARM_UP_FRACTION {
        return LEARNING_RATE * progress / WARM_UP_FRACTION;
    }
    let angle = PI * (progress - WARM_UP_FRACTION) / (1.0 - WARM_UP_FRACTION);
    LEARNING_RATE * (1.0 + angle.cos()) / 2.0
}

/// Applies an independent small random rotation, scale, shear and translation to each image.
fn augment(images: &Tensor) -> Tensor {
    const BILINEAR: i64 = 0;
    const PADDING_ZEROS: i64 = 0;
    let count = images.size()[0];
    let uniform = |limit: f64| Tensor::zeros(count, tch::kind::FLOAT_CPU).uniform_(-limit, limit);
    let angle = uniform(ROTATION_MAX.to_radians());
    let scale = uniform(SCALE_CHANGE_MAX) + 1.0;
    let sine = angle.sin() * &scale;
    let cosine = angle.cos() * &scale;
    let slant = uniform(SHEAR_MAX) * scale - &sine;
    let matrix =
        [&cosine, &slant, &uniform(TRANSLATION_MAX), &sine, &cosine, &uniform(TRANSLATION_MAX)];
    let transforms = Tensor::stack(&matrix, 1).view([count, 2, 3]);
    let grid = Tensor::affine_grid_generator(&transforms, images.size(), false);
    images.grid_sampler(&grid, BILINEAR, PADDING_ZEROS, false)
}

/// Writes the weights next to the manifest at `path`. If the manifest has a digest, it is replaced
/// textually, to preserve comments.
fn save(store: &VarStore, manifest: &Manifest, path: &Path) -> Result<(), TchError> {
    let weights = path.with_file_name(&manifest.weights);
    // libtorch would follow any link, so it writes into a private directory.
    let scratch = dirs::temporary()?;
    let draft = scratch.path().join("weights.safetensors");
    store.save(&draft)?;
    let bytes = fs::read(draft)?;
    atomic_file::write(weights, &bytes).map_err(io::Error::other)?;
    if let Some(old) = &manifest.digest {
        let text = fs::read_to_string(path)?.replace(old, &Digest::of(&bytes).to_string());
        atomic_file::write(path, text.as_bytes()).map_err(io::Error::other)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests;
