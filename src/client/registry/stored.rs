//! Stores the manifests and weights of models in SDFS.
//!
//! These files are content-addressed, so models with the same weights share them. The cluster
//! deletes them once nothing needs them: see [`dlc_protocol::model::publication`].
//!
//! The cluster does not delete the files during their publication, which lasts from the start of
//! the upload to the registration of the model or job that uses them.

use std::sync::Arc;

use dlc_protocol::client::Refusal;
use dlc_protocol::model::publication::PublicationCommand;
use dlc_protocol::sdfs::LocatedBlob;
use dlc_protocol::types::{Digest, FileName};

use crate::transfer::Content;
use crate::{Client, ClientError, transfer};

/// A file to store in SDFS under its digest: a model's manifest or weights, or a job's zero-shot
/// labels or list of inputs.
#[derive(Clone)]
pub(super) enum ModelContent {
    /// Bytes that SDFS may lack.
    New { name: FileName, bytes: Arc<Vec<u8>>, digest: Digest },
    /// A file of a model that the cluster already has.
    Stored(LocatedBlob),
}

impl ModelContent {
    pub(super) fn new(bytes: Vec<u8>, extension: &str) -> ModelContent {
        let digest = Digest::of(&bytes);
        ModelContent::with_digest(bytes, digest, extension)
    }

    pub(super) fn with_digest(bytes: Vec<u8>, digest: Digest, extension: &str) -> ModelContent {
        let name = FileName::for_model(digest, extension);
        ModelContent::New { name, bytes: bytes.into(), digest }
    }

    pub(super) fn name(&self) -> &FileName {
        match self {
            ModelContent::New { name, .. } => name,
            ModelContent::Stored(file) => &file.blob.name,
        }
    }

    /// Uploads the content, unless SDFS has it already.
    pub(super) fn store(self, client: &mut Client) -> Result<LocatedBlob, ClientError> {
        let (name, bytes, digest) = match self {
            ModelContent::New { name, bytes, digest } => (name, bytes, digest),
            ModelContent::Stored(file) => return Ok(file),
        };
        let newest = match transfer::locate(client, &name, 1) {
            Ok(mut versions) => versions.pop().map(|version| version.file),
            Err(ClientError::Refused(Refusal::NotFound(_))) => None,
            Err(error) => return Err(error),
        };
        // A file whose replicas are all on dead nodes is uploaded again.
        let is_usable = |file: &LocatedBlob| file.blob.digest == digest && !file.holders.is_empty();
        match newest.filter(is_usable) {
            Some(file) => Ok(file),
            None => Ok(transfer::put_one(client, Content::Bytes(bytes, digest), &name)?.file),
        }
    }
}

/// Runs `work` while the cluster protects the SDFS `files` from garbage collection. Afterwards, the
/// files remain only if one of the cluster's models or an unfinished job needs them.
pub(super) fn during_publication<T>(
    client: &mut Client,
    files: Vec<FileName>,
    work: impl FnOnce(&mut Client) -> Result<T, ClientError>,
) -> Result<T, ClientError> {
    let id = client.next_request_id();
    client.change(PublicationCommand::Begin { id, files })?;
    let result = work(client);
    // If this fails, the protection ends after a timeout.
    let _ = client.change(PublicationCommand::End(id));
    result
}
