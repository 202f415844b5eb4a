//! Published models, and their files in SDFS.

pub mod publication;

use dlc_types::encoding::stored::since;
use dlc_types::model::{FileRef, ModelKey, ModelOrigin, OutputKind};
use dlc_types::{Digest, LocatedBlob, ModelName};
use serde::{Deserialize, Serialize};

/// The metadata of a model that is stored in SDFS and registered for use by jobs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Model {
    /// The name that the model is published under.
    pub name: ModelName,
    /// The manifest file.
    pub manifest: FileRef,
    /// The weights file, which for a composite model is that of its first model.
    pub weights: FileRef,
    /// The [digest](Model::digest_of) of the model's files. Nodes reload the model when it changes.
    pub digest: Digest,
    /// Where the model comes from.
    pub origin: ModelOrigin,
    /// The model's default task, which a job may override.
    pub task: OutputKind,
    /// The number of the model's labels; 0 for an embedding model.
    pub labels: u32,
    /// The weights files of the models of `--each-box` and `--also`, in that order. If there are
    /// none, `weights` has them all.
    #[serde(deserialize_with = "since::<5, _, _>")]
    pub further_weights: Vec<FileRef>,
}

impl Model {
    /// Returns the model's key at full precision. A job has its own key in its specification.
    pub fn key(&self) -> ModelKey {
        ModelKey::new(self.name.clone(), self.digest)
    }

    /// Iterates over all files of the model.
    pub fn files(&self) -> impl Iterator<Item = &FileRef> {
        [&self.manifest, &self.weights].into_iter().chain(&self.further_weights)
    }

    /// Computes a model's digest from the digests of its manifest and weights. The manifest of a
    /// composite model has the digests of its further weights.
    pub fn digest_of(manifest: Digest, weights: Digest) -> Digest {
        Digest::of(&[manifest.0, weights.0].concat())
    }
}

/// A model, and where a node can read its files.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModelFiles {
    /// The model, and the precision at which to load it.
    pub key: ModelKey,
    /// The manifest file.
    pub manifest: LocatedBlob,
    /// The weights file.
    pub weights: LocatedBlob,
    /// The files of [`Model::further_weights`].
    pub further_weights: Vec<LocatedBlob>,
}

impl ModelFiles {
    /// Iterates over the weights files of all models, in their order.
    pub fn all_weights(&self) -> impl Iterator<Item = &LocatedBlob> {
        std::iter::once(&self.weights).chain(&self.further_weights)
    }

    /// Returns the size of all weights files together.
    pub fn weights_bytes(&self) -> u64 {
        self.all_weights().map(|file| file.blob.bytes).sum()
    }
}
