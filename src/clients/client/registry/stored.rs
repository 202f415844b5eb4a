//! Stores the manifests and weights of models in SDFS.
//!
//! These files are content-addressed, so models with the same weights share them. The cluster
//! deletes them once nothing needs them: see [`dlc_messages::model::publication`].
//!
//! The cluster does not delete the files during their publication, which lasts from the start of
//! the upload to the registration of the model or job that uses them.

use dlc_messages::client::{LocalWeights, Refusal};
use dlc_messages::model::publication::PublicationCommand;
use dlc_model::weights::WeightsFile;
use dlc_types::{Digest, FileName, LocatedBlob, ModelFile};

use super::local;
use crate::transfer::Content;
use crate::{Client, ClientError, transfer};

/// A file to store in SDFS under its digest: a model's manifest or weights, or a job's zero-shot
/// labels or list of inputs.
#[derive(Clone)]
pub(super) enum ModelContent {
    /// Content that SDFS may lack.
    New { name: FileName, content: Content, digest: Digest },
    /// Weights in the node's model directory, which are read only if SDFS lacks them.
    Local { name: FileName, file: ModelFile, weights: LocalWeights },
    /// A file of a model that the cluster already has.
    Stored(LocatedBlob),
}

impl ModelContent {
    pub(super) fn new(bytes: Vec<u8>, extension: &str) -> ModelContent {
        let digest = Digest::of(&bytes);
        let name = FileName::for_model(digest, extension);
        ModelContent::New { name, content: Content::Bytes(bytes.into(), digest), digest }
    }

    /// Refers to an imported ONNX `file`, which has this `digest`.
    pub(super) fn of_onnx(file: WeightsFile, digest: Digest) -> ModelContent {
        let name = FileName::for_model(digest, "onnx");
        ModelContent::New { name, content: Content::Weights(file, digest), digest }
    }

    pub(super) fn name(&self) -> &FileName {
        match self {
            ModelContent::New { name, .. } | ModelContent::Local { name, .. } => name,
            ModelContent::Stored(file) => &file.blob.name,
        }
    }

    /// Uploads the content, unless SDFS has it already.
    pub(super) fn store(self, client: &mut Client) -> Result<LocatedBlob, ClientError> {
        match self {
            ModelContent::Stored(file) => Ok(file),
            ModelContent::New { name, content, digest } => {
                store_if_missing(client, &name, digest, |_| Ok(content))
            }
            ModelContent::Local { name, file, weights } => {
                store_if_missing(client, &name, weights.digest, |client| {
                    Ok(Content::Weights(local::open(client, &file, &weights)?, weights.digest))
                })
            }
        }
    }
}

/// Locates the file `name` with this `digest`. If SDFS lacks it, uploads what `open` returns.
fn store_if_missing(
    client: &mut Client,
    name: &FileName,
    digest: Digest,
    open: impl FnOnce(&mut Client) -> Result<Content, ClientError>,
) -> Result<LocatedBlob, ClientError> {
    let newest = match transfer::locate(client, name, 1) {
        Ok(mut versions) => versions.pop().map(|version| version.file),
        Err(ClientError::Refused(Refusal::NotFound(_))) => None,
        Err(error) => return Err(error),
    };
    // A file whose replicas are all on dead nodes is uploaded again.
    let is_usable = |file: &LocatedBlob| file.blob.digest == digest && !file.holders.is_empty();
    if let Some(file) = newest.filter(is_usable) {
        return Ok(file);
    }
    let content = open(client)?;
    Ok(transfer::put_one(client, content, name)?.file)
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
