//! Convolutional and linear layers for LeNet and ResNet-50, built on standard libtorch operators.
//!
//! Each batch norm is folded into the preceding convolution, which gives the same logits with half
//! the memory traffic (Jacob et al., "Quantization and Training of Neural Networks for Efficient
//! Integer-Arithmetic-Only Inference", 2017, section 3.2). ResNet's tensors use the channels-last
//! memory format, in which libtorch's convolution and pooling are fastest.
//!
//! The forward pass uses only the fallible (`f_`) operators, so that running out of memory is an
//! error rather than a panic.

use dlc_model::backend::BackendError;
use tch::{TchError, Tensor};

use crate::torch_error;
use crate::weights::Weights;

/// PyTorch's default `eps` for batch norm.
const EPSILON: f64 = 1e-5;

/// The parameters of a convolutional or linear layer.
pub(super) struct Layer {
    /// The weights, with the shape `[outputs, inputs]`, or `[outputs, inputs, kernel, kernel]` for
    /// a convolution.
    pub(super) weight: Tensor,
    /// The biases, with the shape `[outputs]`.
    pub(super) bias: Tensor,
}

impl Layer {
    /// Loads the layer `name`, whose weight must have the given shape.
    pub(super) fn load(
        weights: &mut Weights,
        name: &str,
        shape: &[i64],
    ) -> Result<Layer, BackendError> {
        let weight = weights.take(&format!("{name}.weight"), shape)?;
        let bias = weights.take(&format!("{name}.bias"), &weight.size()[..1])?;
        Ok(Layer { weight: weights.to_device(&weight)?, bias: weights.to_device(&bias)? })
    }

    /// Loads the bias-free convolution `name`, and folds the batch norm `norm` into it.
    pub(super) fn load_folded(
        weights: &mut Weights,
        name: &str,
        norm: &str,
        shape: [i64; 4],
    ) -> Result<Layer, BackendError> {
        let weight = weights.take(&format!("{name}.weight"), &shape)?;
        let mut take = |part: &str| weights.take(&format!("{norm}.{part}"), &shape[..1]);
        let factor = take("weight")? / (take("running_var")? + EPSILON).sqrt();
        let bias = take("bias")? - take("running_mean")? * &factor;
        let weight = channels_last(&(weight * factor.view([-1, 1, 1, 1]))).map_err(torch_error)?;
        Ok(Layer { weight: weights.to_device(&weight)?, bias: weights.to_device(&bias)? })
    }

    pub(super) fn convolve(
        &self,
        input: &Tensor,
        stride: i64,
        padding: i64,
    ) -> Result<Tensor, TchError> {
        let bias = Some(&self.bias);
        if (self.weight.size()[2], stride, padding) == (1, 1, 0) {
            // Run a 1 x 1 convolution as one matrix product over the whole batch. `conv2d` computes
            // one per image, which is slower.
            let pixels = input.f_permute([0, 2, 3, 1])?;
            let weight = self.weight.f_flatten(1, -1)?;
            return pixels.f_linear(&weight, bias)?.f_permute([0, 3, 1, 2]);
        }
        input.f_conv2d(&self.weight, bias, [stride; 2], [padding; 2], [1, 1], 1)
    }

    pub(super) fn linear(&self, input: &Tensor) -> Result<Tensor, TchError> {
        input.f_linear(&self.weight, Some(&self.bias))
    }
}

/// Converts an NCHW tensor to the channels-last memory format. Its logical shape is unchanged.
pub(super) fn channels_last(tensor: &Tensor) -> Result<Tensor, TchError> {
    let pixels = tensor.f_permute([0, 2, 3, 1])?;
    // Unlike `contiguous`, flattening also resets the stride of a channel dimension of size 1, from
    // which libtorch infers the memory format.
    let flat = pixels.f_flatten(0, -1)?;
    flat.f_view_as(&pixels)?.f_permute([0, 3, 1, 2])
}
