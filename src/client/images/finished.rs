//! The result of a run for one file.

use dlc_model::postprocess::embedding;
use dlc_model::vector::normalize;
use dlc_protocol::outcome::Outcome;
use dlc_protocol::types::Digest;

/// What became of a finished file.
#[derive(Clone)]
pub enum FileOutcome {
    /// The image was submitted, or its result was cached.
    Image {
        /// The digest of the file.
        digest: Digest,
        /// The model's output, or the node's error.
        outcome: Outcome,
    },
    /// An image that cannot be submitted, with the reason. It gets an error row.
    Invalid(String),
    /// Not an image, with the reason. It gets no row.
    NotImage(String),
}

impl FileOutcome {
    /// Returns the image's digest and its embedding, scaled to length 1.
    ///
    /// # Errors
    /// Why the file has no embedding, as it would appear in an error row.
    pub fn embedding(&self) -> Result<(Digest, Vec<f32>), &str> {
        match self {
            FileOutcome::Image { digest, outcome } => {
                let mut embedding = embedding::of_row(outcome)?;
                normalize(&mut embedding);
                Ok((*digest, embedding))
            }
            FileOutcome::Invalid(reason) | FileOutcome::NotImage(reason) => Err(reason),
        }
    }
}

/// A file of a run with its outcome.
pub struct FinishedFile {
    /// The index in [`CachedRun::files`](super::run::CachedRun::files).
    pub index: usize,
    /// What became of it.
    pub outcome: FileOutcome,
}
