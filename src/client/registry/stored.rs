//! Stores the manifests and weights of models in SDFS.
//!
//! These files are content-addressed, as `models/DIGEST.EXTENSION`, so they never become a version
//! of a user's file, and models with the same weights share them.

use dlc_protocol::client::Refusal;
use dlc_protocol::sdfs::{CatalogCommand, LocatedBlob};
use dlc_protocol::types::{Digest, FileName};

use crate::transfer::Content;
use crate::{Client, ClientError, transfer};

/// Hexadecimal digits of the digest in a file name.
const NAME_DIGITS: usize = 16;

/// The files of one attempt to publish a model.
#[derive(Default)]
pub(super) struct StoredFiles {
    /// Those that did not exist before.
    created: Vec<FileName>,
}

impl StoredFiles {
    /// Uploads `bytes`, unless SDFS has them already.
    pub(super) fn store(
        &mut self,
        client: &mut Client,
        bytes: Vec<u8>,
        extension: &str,
    ) -> Result<LocatedBlob, ClientError> {
        let digest = Digest::of(&bytes);
        let stem = &digest.to_string()[..NAME_DIGITS];
        let name = FileName::new(&format!("models/{stem}.{extension}"))?;
        let newest = match transfer::locate(client, &name, 1) {
            Ok(mut versions) => versions.pop().map(|it| it.file),
            Err(ClientError::Refused(Refusal::NotFound(_))) => None,
            Err(error) => return Err(error),
        };
        let is_new = newest.is_none();
        // A file whose replicas are all on dead nodes is uploaded again.
        let is_usable = |file: &LocatedBlob| file.blob.digest == digest && !file.sources.is_empty();
        if let Some(file) = newest.filter(is_usable) {
            return Ok(file);
        }
        let file = transfer::put_one(client, Content::Bytes(bytes.into(), digest), &name)?.file;
        if is_new {
            self.created.push(name);
        }
        Ok(file)
    }

    /// Deletes the files that this attempt created, and no others.
    pub(super) fn discard(self, client: &mut Client) -> Result<(), ClientError> {
        if self.created.is_empty() {
            return Ok(());
        }
        client.change(CatalogCommand::Delete(self.created)).map(drop)
    }
}
