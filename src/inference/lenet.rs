//! LeNet-5: two convolutions and three linear layers, for 28 x 28 images of digits.
//!
//! This is the common modern variant of the architecture in LeCun et al., "Gradient-Based Learning
//! Applied to Document Recognition", 1998, section II.B. It uses ReLU instead of tanh, max pooling
//! instead of trainable subsampling, a second convolution that connects all channels, and a linear
//! output layer.

use anyhow::Result;
use tch::{TchError, Tensor};

use crate::layers::{Layer, channels_last};
use crate::torch::Module;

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
    pub(super) fn new(mut layer: impl FnMut(&str, &[i64]) -> Result<Layer>) -> Result<LeNet> {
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
        let halve = |maps: Tensor| maps.f_max_pool2d(2, 2, 0, 1, false)?.f_relu();
        let maps = halve(self.conv1.convolve(&channels_last(images)?, 1, 2)?)?;
        let maps = halve(self.conv2.convolve(&maps, 1, 0)?)?;
        let features = self.fc1.linear(&maps.f_flatten(1, -1)?)?.f_relu()?;
        self.fc2.linear(&features)?.f_relu()
    }

    fn head(&self) -> &Layer {
        &self.fc3
    }

    fn images_together(&self) -> usize {
        16
    }
}
