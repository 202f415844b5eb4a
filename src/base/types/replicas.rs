//! The nodes that have a blob.

use serde::{Deserialize, Serialize};

use crate::{Blob, Member, ServerId, View};

/// A file whose upload has finished.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UploadedFile {
    /// The uploaded content.
    pub blob: Blob,
    /// Exactly those servers that have synced the blob to disk.
    pub replicas: Vec<ServerId>,
}

/// A blob and the members that it can be read from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocatedBlob {
    /// The blob's metadata.
    pub blob: Blob,
    /// The live members that hold a replica.
    pub holders: Vec<Member>,
}

impl LocatedBlob {
    /// Locates `blob` at those of its `holders` that are live in `view`.
    pub fn from_holders<'a>(
        blob: &Blob,
        holders: impl IntoIterator<Item = &'a ServerId>,
        view: &View,
    ) -> LocatedBlob {
        let live = holders.into_iter().filter_map(|server| view.live_member(server));
        LocatedBlob { blob: blob.clone(), holders: live.cloned().collect() }
    }
}
