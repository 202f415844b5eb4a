//! The interface between a node and its inference backends.
//!
//! `dlc_inference` implements these traits, and `bin/node.rs` passes the implementation to the
//! daemon. The daemon's tests use a stub, so they do not need libtorch.

mod error;

use dlc_protocol::client::TextEmbeddings;

pub use self::error::{BackendError, SignatureError, WeightsError};
use crate::manifest::Manifest;

/// Creates a [`Backend`] for each model that a node loads.
pub trait BackendLoader: Send {
    /// Loads a model and warms it up, so that its first task is as fast as later ones.
    ///
    /// # Errors
    ///
    /// Fails if the weights are invalid, do not match the manifest, or do not fit in memory.
    fn load(
        &mut self,
        manifest: &Manifest,
        weights: &[u8],
    ) -> Result<Box<dyn Backend>, BackendError>;

    /// Returns whether a model whose weights file has this size is certain to fit in memory.
    fn has_room_for(&self, weights_bytes: u64) -> bool;

    /// Returns the number of images that this machine processes in parallel.
    fn parallelism(&self) -> u16;
}

/// A preprocessed image, as a model takes it.
pub type InputTensor = Vec<f32>;

/// What a [`Backend`] computes for each image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ModelOutput {
    /// One probability per class.
    Probabilities,
    /// The input of the last layer. It is not normalized.
    Embeddings,
    /// Both, from one forward pass.
    Both,
}

/// What a [`Backend`] has computed for one image. A part that was not asked for is empty.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ImageOutput {
    /// See [`ModelOutput::Probabilities`].
    pub probabilities: Vec<f32>,
    /// See [`ModelOutput::Embeddings`].
    pub embedding: Vec<f32>,
}

impl ModelOutput {
    /// Returns the output from which a model's labels are computed: embeddings if it has a linear
    /// head.
    pub fn for_labels(manifest: &Manifest) -> ModelOutput {
        if manifest.head.is_some() { ModelOutput::Embeddings } else { ModelOutput::Probabilities }
    }

    /// Computes the parts of a batch of `count` images that this output includes. Each function
    /// returns one vector per image.
    ///
    /// # Errors
    ///
    /// The error of either function.
    pub fn collect<E>(
        self,
        count: usize,
        probabilities: impl FnOnce() -> Result<Vec<Vec<f32>>, E>,
        embeddings: impl FnOnce() -> Result<Vec<Vec<f32>>, E>,
    ) -> Result<Vec<ImageOutput>, E> {
        let nothing = || vec![Vec::new(); count];
        let probabilities = if self == Self::Embeddings { nothing() } else { probabilities()? };
        let embeddings = if self == Self::Probabilities { nothing() } else { embeddings()? };
        let pairs = probabilities.into_iter().zip(embeddings);
        Ok(pairs
            .map(|(probabilities, embedding)| ImageOutput { probabilities, embedding })
            .collect())
    }
}

/// A loaded model, ready for inference.
pub trait Backend: Send + Sync {
    /// Runs the model on a batch, and returns one output per image.
    ///
    /// Each image has the shape `[channels, height, width]`.
    ///
    /// # Errors
    ///
    /// Fails for the whole batch if the runtime reports an error, or if a sandboxed model exceeds
    /// its time or memory limit.
    fn run(
        &self,
        images: &[InputTensor],
        output: ModelOutput,
    ) -> Result<Vec<ImageOutput>, BackendError>;

    /// Returns whether the model's sandbox process has exited, in which case it must be reloaded.
    fn has_exited(&self) -> bool {
        false
    }
}

/// Embeds texts in the image embedding space, one vector per text.
pub type TextEncoderFn =
    Box<dyn Fn(&[String]) -> Result<TextEmbeddings, BackendError> + Send + Sync>;
