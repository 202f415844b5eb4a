//! What a client is told about models.

use dlc_types::{Digest, LocatedBlob, ModelName, NodeId};
use serde::{Deserialize, Serialize};

use crate::model::{Model, ModelFiles};
use crate::scheduler::DeviceName;

/// A model in a node's model directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalModel {
    /// The model's name.
    pub name: ModelName,
    /// Why the model cannot be published; `None` if it can.
    pub problem: Option<String>,
}

/// A weights file in a node's model directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalWeights {
    /// The file's path on the node's machine.
    pub path: String,
    /// The size of the file.
    pub bytes: u64,
    /// The digest of the file.
    pub digest: Digest,
}

/// A published model and the locations of its files.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublishedModel {
    /// The model's metadata.
    pub model: Model,
    /// Counts the models that were registered under this name, from 0.
    pub version: u64,
    /// The manifest file.
    pub manifest: LocatedBlob,
    /// The weights file.
    pub weights: LocatedBlob,
    /// The files of [`Model::further_weights`].
    pub further_weights: Vec<LocatedBlob>,
}

impl PublishedModel {
    /// Returns what a node needs to load the model at full precision.
    pub fn files(&self) -> ModelFiles {
        ModelFiles {
            key: self.model.key(),
            manifest: self.manifest.clone(),
            weights: self.weights.clone(),
            further_weights: self.further_weights.clone(),
        }
    }
}

/// The device on which one node runs a model. The JSON field names are part of `status --json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModelDevice {
    /// The node's name.
    pub node: NodeId,
    /// The model's name.
    pub model: ModelName,
    /// The CPU or the GPUs that run the model.
    pub device: DeviceName,
}
