//! The log commands that begin and end the publication of a model.
//!
//! The cluster deletes the model files that nothing needs. A client uploads a model's files, or
//! finds them in SDFS, and tries the model before it publishes it. The client must announce the
//! files first, so that they are not deleted in the meantime.

use serde::{Deserialize, Serialize};

use crate::types::{FileName, RequestId};

/// The most files that one publication announces.
pub const PUBLICATION_FILES_MAX: usize = 2;

/// A change to the publications in progress. Every member applies it in log order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PublicationCommand {
    /// Allows puts of a model's files, and keeps them until the publication ends.
    Begin {
        /// The id of the publication, which the client chooses.
        id: RequestId,
        /// A manifest and weights, or a job's zero-shot labels. See [`FileName::for_model`].
        files: Vec<FileName>,
    },
    /// Ends a publication, whether or not it has succeeded. The coordinator proposes it for a
    /// client that has vanished.
    End(RequestId),
}
