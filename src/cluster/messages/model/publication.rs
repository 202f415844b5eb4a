//! The log commands that begin and end the *publication* of a model: storing its files in SDFS, and
//! registering it under a name so that jobs can use it.
//!
//! The cluster deletes the model files that nothing needs. A client uploads a model's files, or
//! finds them in SDFS, and tries the model before it publishes it. The client must name the files
//! in a `Begin` command first, so that they are not deleted in the meantime.

use dlc_types::{FileName, RequestId};
use serde::{Deserialize, Serialize};

/// The maximum number of SDFS files that a client may protect from deletion while it adds one model
/// to the cluster: the manifest and the weights.
pub const PUBLICATION_FILES_MAX: usize = 2;

/// Begins or ends a client's attempt to add a model to the cluster. Every member applies it in log
/// order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PublicationCommand {
    /// Allows puts of a model's files, and keeps them from being deleted as unused until `End`.
    Begin {
        /// The id of this attempt to add a model, which the client chooses.
        id: RequestId,
        /// A manifest and weights, or a job's zero-shot labels. See [`FileName::for_model`].
        files: Vec<FileName>,
    },
    /// Ends an attempt to add a model, whether or not it has succeeded. The coordinator proposes it
    /// for a client that has vanished.
    End(RequestId),
}
