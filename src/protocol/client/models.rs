//! What a client is told about models.

use serde::{Deserialize, Serialize};

use crate::model::Model;
use crate::scheduler::DeviceName;
use crate::sdfs::LocatedBlob;
use crate::types::{ModelName, NodeId};

/// A model in a node's model directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalModel {
    /// The model's name.
    pub name: ModelName,
    /// Why the model cannot be published; `None` if it can.
    pub problem: Option<String>,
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
