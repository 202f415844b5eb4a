//! The interface between a node and its inference backends.
//!
//! `dlc_inference` implements these traits, and `bin/node.rs` passes the implementation to the
//! daemon. The daemon's tests use a stub, so they do not need libtorch.

use crate::manifest::Manifest;

/// Creates a [`Backend`] for each model that a node loads.
pub trait BackendLoader: Send {
    /// Loads a model and warms it up, so that its first task is as fast as later ones.
    ///
    /// # Errors
    ///
    /// Fails if the weights are invalid, do not match the manifest, or do not fit in memory.
    fn load(&mut self, manifest: &Manifest, weights: &[u8]) -> Result<Box<dyn Backend>, String>;

    /// Returns the number of images that this machine processes in parallel.
    fn parallelism(&self) -> u16;
}

/// A loaded model, ready for inference.
pub trait Backend: Send + Sync {
    /// Returns the class probabilities of each of `count` images.
    ///
    /// `pixels` has the shape `[count, channels, height, width]`.
    ///
    /// # Errors
    ///
    /// Fails for the whole batch if the runtime reports an error, or if a sandboxed model exceeds
    /// its time or memory limit.
    fn classify(&self, pixels: &[f32], count: usize) -> Result<Vec<Vec<f32>>, String>;

    /// Returns the embedding of each of `count` images, that is, the input of the last layer.
    ///
    /// The input and the errors are the same as for [`Backend::classify`].
    fn embed(&self, pixels: &[f32], count: usize) -> Result<Vec<Vec<f32>>, String>;

    /// Returns whether the model's sandbox process has exited, in which case it must be reloaded.
    fn has_exited(&self) -> bool {
        false
    }
}

/// Embeds texts in the image embedding space, one vector per text.
pub type TextEncoderFn = Box<dyn Fn(&[String]) -> Result<Vec<Vec<f32>>, String> + Send + Sync>;
