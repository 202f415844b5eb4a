//! LeNet-5: two convolutions and three linear layers, for 28 x 28 images of digits.
//!
//! This is the common modern variant of the architecture in LeCun et al., "Gradient-Based Learning
//! Applied to Document Recognition", 1998, section II.B. It uses ReLU instead of tanh, max pooling
//! instead of trainable subsampling, a second convolution that connects all channels, and a linear
//! output layer.

use tch::{TchError, Tensor};

use crate::layers::Layer;
use crate::module::Module;

pub(super) struct LeNet {
    conv1: Layer,
    conv2: Layer,
    fc1: Layer,
    fc2: Layer,
    fc3: Layer,
}

impl LeNet {
    /// Builds the model by calling `layer` with each layer's name and weight shape. The callback
    /// either loads the parameters or initializes them for training.
    pub(super) fn new<E>(
        mut layer: impl FnMut(&str, &[i64]) -> Result<Layer, E>,
    ) -> Result<LeNet, E> {
        Ok(LeNet {
            conv1: layer("conv1", &[6, 1, 5, 5])?,
            conv2: layer("conv2", &[16, 6, 5, 5])?,
            fc1: layer("fc1", &[120, 400])?,
            fc2: layer("fc2", &[84, 120])?,
            fc3: layer("fc3", &[10, 84])?,
        })
    }
}

impl Module for LeNet {
    fn embed(&self, images: &Tensor) -> Result<Tensor, TchError> {
        // Max pooling and ReLU commute, and pooling first leaves ReLU a quarter of the work.
        let pool = |activations: Tensor| pool_pairs(&pool_pairs(&activations, 2)?, 3)?.f_relu();
        // The arguments of `convolve` are the input, the stride and the padding.
        let activations = pool(self.conv1.convolve(images, 1, 2)?)?;
        let activations = pool(self.conv2.convolve(&activations, 1, 0)?)?;
        let hidden = self.fc1.linear(&activations.f_flatten(1, -1)?)?.f_relu()?;
        self.fc2.linear(&hidden)?.f_relu()
    }

    fn head(&self) -> &Layer {
        &self.fc3
    }

    fn batch_size_max(&self) -> usize {
        16
    }

    fn useful_threads(&self, images: usize) -> usize {
        // LeNet is so small that waking a thread pays only for four images or more.
        (images / 4).max(1)
    }
}

/// Returns the maximum of each two neighbours along `dimension`. For so few channels, two such
/// steps are faster than `max_pool2d`.
fn pool_pairs(activations: &Tensor, dimension: i64) -> Result<Tensor, TchError> {
    let every_other = |first| activations.f_slice(dimension, first, None, 2);
    every_other(0)?.f_maximum(&every_other(1)?)
}
