//! The layer that LeNet and ResNet-50 consist of: a weight and a bias, on ordinary operators of libtorch.
//!
//! A batch norm is folded into the convolution before it. This gives the same logits with half the memory traffic.
//! The memory layout is channels last, in which libtorch convolves and pools fastest.
//!
//! All operators are the fallible ones (`f_`), so that a batch that does not fit into memory is an error and no panic.
//!
//! *Source*: Jacob et al., "Quantization and Training of Neural Networks for Efficient
//! Integer-Arithmetic-Only Inference", 2017, section 3.2.

use anyhow::Result;
use tch::{TchError, Tensor};

use crate::weights::Weights;

/// What PyTorch's batch norm adds to the variance.
const EPSILON: f64 = 1e-5;

pub(super) struct Layer {
    /// `[outputs, inputs]`, or `[outputs, inputs, kernel, kernel]` for a convolution.
    pub(super) weight: Tensor,
    /// `[outputs]`.
    pub(super) bias: Tensor,
}

impl Layer {
    /// Takes the layer `name`, whose weight has this shape.
    pub(super) fn take(weights: &mut Weights, name: &str, shape: &[i64]) -> Result<Layer> {
        let weight = weights.take(&format!("{name}.weight"), shape)?;
        let bias = weights.take(&format!("{name}.bias"), &weight.size()[..1])?;
        Ok(Layer { weight: weights.to_device(&weight)?, bias: weights.to_device(&bias)? })
    }

    /// Takes the convolution `name`, which has no bias, and folds the batch norm `norm` into it.
    pub(super) fn fold(
        weights: &mut Weights,
        name: &str,
        norm: &str,
        shape: [i64; 4],
    ) -> Result<Layer> {
        let weight = weights.take(&format!("{name}.weight"), &shape)?;
        let mut take = |part: &str| weights.take(&format!("{norm}.{part}"), &shape[..1]);
        let factor = take("weight")? / (take("running_var")? + EPSILON).sqrt();
        let bias = take("bias")? - take("running_mean")? * &factor;
        let weight = channels_last(&(weight * factor.view([-1, 1, 1, 1])))?;
        Ok(Layer { weight: weights.to_device(&weight)?, bias: weights.to_device(&bias)? })
    }

    pub(super) fn convolve(
        &self,
        maps: &Tensor,
        stride: i64,
        padding: i64,
    ) -> Result<Tensor, TchError> {
        let bias = Some(&self.bias);
        if (self.weight.size()[2], stride, padding) == (1, 1, 0) {
            // One product of matrices for all pixels of all images. `conv2d` makes one for each image, which is slower.
            let (pixels, weight) = (maps.f_permute([0, 2, 3, 1])?, self.weight.f_flatten(1, -1)?);
            return pixels.f_linear(&weight, bias)?.f_permute([0, 3, 1, 2]);
        }
        maps.f_conv2d(&self.weight, bias, [stride; 2], [padding; 2], [1, 1], 1)
    }

    pub(super) fn linear(&self, features: &Tensor) -> Result<Tensor, TchError> {
        features.f_linear(&self.weight, Some(&self.bias))
    }
}

/// The same four-dimensional tensor, with its channels innermost in memory.
pub(super) fn channels_last(tensor: &Tensor) -> Result<Tensor, TchError> {
    let pixels = tensor.f_permute([0, 2, 3, 1])?;
    // Unlike `contiguous`, flattening also renews the stride of a single channel, by which libtorch recognises the layout.
    let numbers = pixels.f_flatten(0, -1)?;
    numbers.f_view_as(&pixels)?.f_permute([0, 3, 1, 2])
}
