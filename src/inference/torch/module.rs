//! The interface that LeNet and ResNet-50 implement.

use tch::{TchError, Tensor};

use crate::layers::Layer;

/// A model architecture: a backbone followed by a linear head.
pub(super) trait Module: Send {
    /// Computes the embeddings of a batch, which are the input of the head.
    ///
    /// Maps `[batch, channels, height, width]` to `[batch, dimensions]`, in the data type of the
    /// weights.
    ///
    /// # Errors
    ///
    /// Fails if the batch does not fit in memory.
    fn embed(&self, images: &Tensor) -> Result<Tensor, TchError>;

    /// Returns the last layer, which maps embeddings to logits.
    fn head(&self) -> &Layer;

    /// Computes the logits of a batch, with the shape `[batch, classes]`.
    fn forward(&self, images: &Tensor) -> Result<Tensor, TchError> {
        self.head().linear(&self.embed(images)?)
    }

    /// Returns the maximum batch size per compute thread. Larger batches amortize the overhead of
    /// each operator, but their activations should fit in the CPU cache.
    fn batch_size_max(&self) -> usize;

    /// Returns the most threads that still speed up a batch of this many images. By default, there
    /// is no limit.
    fn useful_threads(&self, _images: usize) -> usize {
        usize::MAX
    }
}
